name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 180 # for the whole matrix of holders
    strategy:
      fail-fast: false
      matrix:
        # A change gets the stages of .ci/run. A nightly or manual run gets those of .ci/run full.
        stage: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request')
          && '["check", "test", "integration", "long", "holders", "packaging", "compatibility"]'
          || '["full check", "full test", "full integration", "full long", "full holders", "full packaging",
          "full compatibility", "full models", "full slow", "full stores", "full deployment", "full runtimes"]') }}
    container:
      image: debian:12
      # Fault tests cut network links and mount file systems. Tests also need an init process that reaps orphans.
      options: --privileged --init --shm-size 2g
    steps:
      - name: Install git
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          git config --system --add safe.directory "$GITHUB_WORKSPACE/.git"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests check out earlier releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}
