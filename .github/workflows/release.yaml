# Publishes the images, the chart and the wheel of a tag such as v1.2.3. docs/development/testing.md lists the settings.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}

env:
  IMAGE_REGISTRY: ${{ vars.IMAGE_REGISTRY }}

jobs:
  build:
    name: Check the versions and build the wheel and the chart
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make dist TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: dist
          path: dist
          if-no-files-found: error

  test:
    needs: build
    permissions:
      contents: read
    uses: ./.github/workflows/test.yaml

  push:
    name: Push the images and the chart
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - name: Free disk space for the CUDA image
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /usr/local/.ghcup
      - name: Build the images
        run: |
          for target in operator trainer; do
            docker build --target "$target" --tag "$IMAGE_REGISTRY/$target:${GITHUB_REF_NAME#v}" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
              --label "org.opencontainers.image.revision=$GITHUB_SHA" \
              --label "org.opencontainers.image.version=${GITHUB_REF_NAME#v}" .
          done
      # The chart comes last, so that a published chart never refers to a missing image.
      - name: Push
        env:
          REGISTRY_USERNAME: ${{ secrets.REGISTRY_USERNAME }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          : "${REGISTRY_USERNAME:?set this secret in the environment release}"
          : "${REGISTRY_PASSWORD:?set this secret in the environment release}"
          host="${IMAGE_REGISTRY%%/*}"
          version="${GITHUB_REF_NAME#v}"
          docker login "$host" --username "$REGISTRY_USERNAME" --password-stdin <<< "$REGISTRY_PASSWORD"
          helm registry login "$host" --username "$REGISTRY_USERNAME" --password-stdin <<< "$REGISTRY_PASSWORD"
          docker push "$IMAGE_REGISTRY/operator:$version"
          docker push "$IMAGE_REGISTRY/trainer:$version"
          helm push "dist/disttrain-$version.tgz" "oci://$IMAGE_REGISTRY"

  # The only job that may write to the repository. It runs none of the project's code.
  release:
    name: Create the GitHub release
    needs: push
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - name: Attach the wheel and the chart
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*.tgz dist/SHA256SUMS
          --verify-tag --title "$GITHUB_REF_NAME" --notes-file dist/notes.md
