name: Prepare the runner
description: Installs Python, Go and the Debian packages that the tests need, and restores their caches.

inputs:
  cache:
    description: The name under which programs, environments and trained models are kept. Without it, none are.
    default: ""

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    # With micromamba, the tests take most of Kubernetes from conda-forge instead of building it.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Free disk space for torch and the test cluster
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /usr/share/swift /opt/hostedtoolcache/CodeQL
    - name: Install the keys that debootstrap needs for the test images
      shell: bash
      run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
    - name: Install the Debian packages
      shell: bash
      run: sudo env "PATH=$PATH" .ci/install-packages
    # The archives of the images are useless without buildah's storage, and depend on the source code.
    - uses: actions/cache@v4
      if: inputs.cache != ''
      with:
        path: |
          ~/.cache/ensembles/*
          !~/.cache/ensembles/images
        key: >-
          ${{ inputs.cache }}-${{ hashFiles('requirements/dev.lock', 'tests/cluster/**/go.mod', 'tests/support/downloads.py',
          'tests/support/third_party.py', 'tests/support/testbed/binaries.py', 'tests/support/testbed/packages.py') }}
    - name: Share the cache with root, who runs the tests
      shell: bash
      run: |
        mkdir -p ~/.cache/ensembles
        sudo mkdir -p /root/.cache
        sudo ln -s ~/.cache/ensembles /root/.cache/ensembles
