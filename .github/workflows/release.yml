# Publishes the images, the chart, the release files and the documentation for a tag such as v0.2.0.
# A manual run on a branch is a rehearsal: it builds and checks everything, and publishes nothing.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

concurrency: release

jobs:
  test:
    name: Check that the tests passed on this commit
    runs-on: ubuntu-24.04
    permissions:
      actions: read
    steps:
      - if: github.ref_type == 'tag'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          passed=$(gh run list --repo "$GITHUB_REPOSITORY" --workflow test.yml --commit "$GITHUB_SHA" \
            --status success --json databaseId --jq length)
          if [ "$passed" = 0 ]; then
            echo "::error::Push this commit to main, wait for the Test workflow to pass, and run this one again."
            exit 1
          fi

  test-all:
    name: Run all the tests, of which the Test workflow runs a selection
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
        run: sudo env "PATH=$PATH" CI=true make --keep-going test typecheck test-compatibility test-integration
      - name: Let the runner save the cache
        run: sudo chown -R "$USER" ~/.cache/ensembles

  build:
    name: Build the release files and the documentation
    runs-on: ubuntu-24.04
    outputs:
      registry: ${{ steps.registry.outputs.name }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Choose the registry, whose name must be in lower case
        id: registry
        run: echo "name=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_OUTPUT"
      - name: Install the release tools, which need no torch
        run: pip install --no-deps --require-hashes --requirement requirements/release.lock
      - name: Build
        env:
          REGISTRY: ${{ steps.registry.outputs.name }}
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
        run: |
          python tools/release.py --registry "$REGISTRY" ${TAG:+--tag "$TAG"}
          mkdocs build --strict
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site

  # Each image is pushed under a tag of its commit. The version's tags are created only after all images have succeeded.
  images:
    name: Build ${{ matrix.image }}${{ matrix.suffix }} for ${{ matrix.arch }}
    needs: [test, test-all, build]
    runs-on: ${{ matrix.arch == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    permissions:
      contents: read
      packages: write
    strategy:
      fail-fast: false
      matrix:
        include:
          - {image: ensemble-operator, suffix: "", arch: amd64, imports: kopf}
          - {image: ensemble-operator, suffix: "", arch: arm64, imports: kopf}
          - {image: ensemble-runtime, suffix: -onnx, arch: amd64, imports: "onnxruntime, lightgbm, xgboost"}
          - {image: ensemble-runtime, suffix: -onnx, arch: arm64, imports: "onnxruntime, lightgbm, xgboost"}
          - {image: ensemble-runtime, suffix: -full, arch: amd64, imports: "torch, onnxruntime"}
          - {image: ensemble-runtime, suffix: -cuda12, arch: amd64, imports: "torch, onnxruntime"}
    env:
      IMAGE: ${{ matrix.image }}
      SUFFIX: ${{ matrix.suffix }}
      STAGED: ${{ needs.build.outputs.registry }}/${{ matrix.image }}:${{ github.sha }}${{ matrix.suffix }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space for the images with CUDA
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /usr/share/swift /opt/hostedtoolcache
      - name: Build
        run: |
          docker build --file "${IMAGE#ensemble-}/Dockerfile" ${SUFFIX:+--build-arg "VARIANT=${SUFFIX#-}"} --tag "$STAGED" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
      - name: Check that it starts, and imports its libraries
        run: |
          docker run --rm "$STAGED" --version
          docker run --rm --entrypoint python "$STAGED" -c "import ${{ matrix.imports }}"
      - name: Push
        if: github.ref_type == 'tag'
        env:
          GH_TOKEN: ${{ github.token }}
        # The registry ends an upload after ten minutes, which a layer with CUDA can exceed on a slow connection.
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker push "$STAGED" || docker push "$STAGED" || docker push "$STAGED"

  publish:
    name: Publish the images, the chart and the release files
    if: github.ref_type == 'tag'
    needs: [build, images]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      REGISTRY: ${{ needs.build.outputs.registry }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Give the images the version's tags
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          tag_image() {
            local image="$REGISTRY/$1" suffix="$2" sources=()
            for arch in "${@:3}"; do
              sources+=("$image:$GITHUB_SHA$suffix-$arch")
            done
            docker buildx imagetools create --tag "$image:${GITHUB_REF_NAME#v}$suffix" "${sources[@]}"
          }
          tag_image ensemble-operator "" amd64 arm64
          tag_image ensemble-runtime -onnx amd64 arm64
          tag_image ensemble-runtime -full amd64
          tag_image ensemble-runtime -cuda12 amd64
      - name: Push the chart
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          helm push "dist/ensembles-${GITHUB_REF_NAME#v}.tgz" "oci://$REGISTRY/charts"
      - name: Create the GitHub release
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."

  pypi:
    name: Publish the wheel and the sdist on PyPI
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      id-token: write # trusted publishing
    environment: pypi
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: mkdir packages && mv dist/ensemblectl-* packages/
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: packages

  docs:
    name: Publish the documentation
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
