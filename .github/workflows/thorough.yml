# Runs the tests that take too long for every push.
name: Thorough

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        target: [test-slow, test-hub, test-full-image]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases
      - uses: ./.github/actions/prepare-runner
      - name: Install the servers and clients that only the slow tests use
        run: sudo apt-get install --yes --no-install-recommends default-jre-headless haproxy npm runsc valgrind
      # The test cluster's nodes need root. With CI=true, a test whose requirements are missing fails.
      - name: Run the tests
        run: sudo env "PATH=$PATH" CI=true make ${{ matrix.target }}
