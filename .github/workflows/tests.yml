name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests create network namespaces and mount file systems, and need an init process to reap orphans.
    container:
      image: gcc:16
      options: --privileged --init --shm-size=4g
    env:
      CCACHE_DIR: /ccache
      TEST_HOST_LACKS: nvcc datasets cgroup-v1
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
        with:
          fetch-depth: 0  # tools/tidy_new.py finds the new files in the history
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830  # v4.3.0
        with:
          path: /ccache
          key: ccache-tests-${{ github.sha }}
          restore-keys: ccache-tests-
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: logs
          path: |
            build/*.log
            build/release/meson-logs

  aarch64:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: gcc:16
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - run: tests/aarch64/run
