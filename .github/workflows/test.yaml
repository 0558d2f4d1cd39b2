# Runs the layers of .ci/run as separate jobs, with kind as the cluster. See docs/development/testing.md.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  local:
    name: Checks and tests without a cluster
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make test PARTS='lint unit gloo local server'
      - run: make test-all PARTS='check unit gloo local gpu server'

  kind:
    name: Tests on kind
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      DISTTRAIN_CLUSTER: kind
      KIND_VERSION: v0.33.0
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - name: Free disk space for torch and the images
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /usr/local/.ghcup
      - name: Install kind
        run: |
          GOBIN="$RUNNER_TEMP/bin" go install "sigs.k8s.io/kind@$KIND_VERSION"
          echo "$RUNNER_TEMP/bin" >> "$GITHUB_PATH"
      - run: make test-all PARTS=cluster
      - name: Collect the cluster's logs
        if: failure()
        run: kind export logs --name disttrain "$RUNNER_TEMP/kind-logs"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: failure()
        with:
          name: kind-logs
          path: ${{ runner.temp }}/kind-logs
          retention-days: 7
