name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: Lint, types, unit, integration and cluster tests
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      # With micromamba, the tests take most of Kubernetes from conda-forge instead of building it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Free disk space for torch and the test cluster
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /usr/share/swift /opt/hostedtoolcache/CodeQL
      - name: Install the keys that debootstrap needs for the test images
        run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      # The test cluster's nodes need root. The tests also run actionlint on these workflows.
      - name: Run the tests
        run: sudo env "PATH=$PATH" .ci/run
