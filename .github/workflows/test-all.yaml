# Runs each part of `make test-all` and `make test-release` as a job. See docs/development/testing.md.
name: Test all

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-all-${{ github.ref }}

jobs:
  part:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        include:
          - {level: all, part: check}
          - {level: all, part: unit}
          - {level: all, part: gloo}
          - {level: all, part: local}
          - {level: all, part: gpu}
          - {level: all, part: server}
          - {level: all, part: cluster}
          - {level: release, part: libraries}
          - {level: release, part: recipes}
          - {level: release, part: oldest-torch}
          - {level: release, part: torch-2.14}
          - {level: release, part: torch-2.15}
          - {level: release, part: lowest}
          - {level: release, part: newest}
          - {level: release, part: server-1.37}
          - {level: release, part: cluster-1.37}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          fetch-depth: 0 # The test of an upgrade builds the last release.
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - name: Free disk space for torch and the images
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /usr/local/.ghcup
      # The local cluster, and the tests that mount volumes or partition the network, need root.
      - name: Run the part
        env:
          LEVEL: ${{ matrix.level }}
          PART: ${{ matrix.part }}
        run: |
          chmod o+x "$HOME" # Some tests run the code as another user.
          sudo env "PATH=$PATH" CI=true DISTTRAIN_CLUSTER=local make "test-$LEVEL" PARTS="$PART"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: always()
        with:
          name: reports-${{ matrix.part }}
          path: build/tests/*/*.xml
          retention-days: 14
