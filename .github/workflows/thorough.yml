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
    name: All tests that CI selects from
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
        run: sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" CI=true make --keep-going test typecheck test-compatibility test-integration
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles

  slow:
    name: Slow tests in ${{ matrix.tests }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300  # all parts together take about four hours on two cores
    strategy:
      fail-fast: false
      matrix:
        tests:
          - tests/cluster
          - tests/integration/integrations tests/smoke tests/unit
          - tests/integration/runtime
          - tests/integration --ignore=tests/integration/integrations --ignore=tests/integration/runtime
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
        run: sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" ENSEMBLES_TEST_UPDATES=50 CI=true make test-slow TESTS="${{ matrix.tests }}"
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles

  hub:
    name: Long tests that need Hugging Face or PyPI
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-runner
      - run: make venv
      - name: Run the tests
        run: |
          sudo env "PATH=$PATH" "ENSEMBLES_SEED=$ENSEMBLES_SEED" CI=true .venv/bin/pytest tests/cluster tests/integration tests/smoke tests/unit -m hub
      - name: Run the compatibility tests
        if: ${{ !cancelled() }}
        run: sudo env "PATH=$PATH" CI=true .venv/bin/pytest tests/compatibility -m "slow or hub"

  large-images:
    name: The images with torch and nnU-Net
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-runner
      - run: make venv
      - name: Run the tests
        run: |
          sudo env "PATH=$PATH" CI=true .venv/bin/pytest tests/cluster/slow_full_image.py
          sudo env "PATH=$PATH" .venv/bin/python tests/support/downloads.py full-image
          sudo env "PATH=$PATH" CI=true .venv/bin/python tests/support/testbed/enclosure.py \
            .venv/bin/pytest tests/cluster/machines/slow_nnunet_image.py
