# Runs every test that needs no GPU, and the property tests with a new seed. A push runs only a selection.
name: Thorough

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Each run draws other examples and fleet histories. A repeated attempt draws the same ones.
  ENSEMBLES_SEED: ${{ github.run_id }}

jobs:
  all:
    name: make test-all
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases
      - uses: ./.github/actions/prepare-runner
        with:
          cache: system
      - name: Run the tests
        run: sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" CI=true make --keep-going test-all
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles

  slow:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300  # all parts together take about four hours on two cores
    strategy:
      fail-fast: false
      matrix:
        target: [test-slow-image-python, test-slow-cluster, test-slow-integrations, test-slow-runtime, test-slow-toolkit]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases
      - uses: ./.github/actions/prepare-runner
        with:
          cache: slow
      - name: Install the servers and clients that only the slow tests use
        run: sudo apt-get install --yes --no-install-recommends default-jre-headless haproxy runsc valgrind
      # The test cluster's nodes need root. With CI=true, a test whose requirements are missing fails.
      - name: Run the tests
        run: sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" ENSEMBLES_TEST_UPDATES=50 CI=true make ${{ matrix.target }}
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles

  other:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [test-hub, test-full-image]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases
      - uses: ./.github/actions/prepare-runner
      - name: Run the tests
        run: sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" CI=true make ${{ matrix.target }}
