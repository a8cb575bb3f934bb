# Runs the commands of docs/start/kubernetes.md as written. The runner has Docker, kind, kubectl and Helm.
name: Kubernetes tutorial

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  kind:
    name: Follow the tutorial on kind
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The reader leaves the port forwarding running in another terminal.
      - name: Extract the commands
        run: |
          awk '/^```/ {keep = /console/; next} keep' docs/start/kubernetes.md |
            sed 's/^kubectl port-forward .*/& \& sleep 5/' > "$RUNNER_TEMP/tutorial.sh"
      - name: Run them
        run: bash -ex "$RUNNER_TEMP/tutorial.sh"
      - name: Show the cluster's state
        if: failure()
        run: kubectl describe inferenceensembles,pods --all-namespaces
