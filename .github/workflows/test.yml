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
    name: Lint, types, and the tests that this commit selects
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # the upgrade tests run earlier releases, and the selection reads the latest commits
      - uses: ./.github/actions/prepare-runner
        with:
          cache: system
      # The test cluster's nodes need root. The tests also run actionlint on these workflows.
      - name: Run the tests
        env:
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: sudo env "PATH=$PATH" "CI_BASE=$CI_BASE" .ci/run
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles
