# Publishes the images, the chart, the release files and the documentation for a tag such as v0.2.0.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency: release

jobs:
  test:
    uses: ./.github/workflows/test.yml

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
          python-version: "3.11"
      - name: Choose the registry, whose name must be in lower case
        id: registry
        run: echo "name=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_OUTPUT"
      - name: Build
        env:
          REGISTRY: ${{ steps.registry.outputs.name }}
        run: make release docs REGISTRY="$REGISTRY" TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site

  images:
    name: Publish ${{ matrix.image }}${{ matrix.suffix }}
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        include:
          - {image: ensemble-operator, suffix: "", options: --file operator/Dockerfile}
          - {image: ensemble-runtime, suffix: -onnx, options: --file runtime/Dockerfile}
          - {image: ensemble-runtime, suffix: -full, options: --file runtime/Dockerfile --build-arg VARIANT=full}
          - {image: ensemble-runtime, suffix: -cuda12, options: --file runtime/Dockerfile --build-arg VARIANT=cuda12}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space for the image with CUDA
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Build and push
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY: ${{ needs.build.outputs.registry }}
        run: |
          image="$REGISTRY/${{ matrix.image }}:${GITHUB_REF_NAME#v}${{ matrix.suffix }}"
          docker build ${{ matrix.options }} --tag "$image" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker push "$image"

  publish:
    name: Publish the chart and the release files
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
      - name: Push the chart
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          helm push "dist/ensembles-${GITHUB_REF_NAME#v}.tgz" "oci://$REGISTRY/charts"
      - name: Create the GitHub release
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."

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
