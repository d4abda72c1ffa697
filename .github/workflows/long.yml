# The cases that are too slow for every change.
name: Long tests

on:
  schedule:
    - cron: "23 1 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    # The tests create network namespaces and mount file systems, and need an init process to reap orphans.
    container:
      image: gcc:16
      options: --privileged --init --shm-size=4g
    env:
      CCACHE_DIR: /ccache
      TEST_HOST_LACKS: nvcc datasets cgroup-v1
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache/restore@0057852bfaa89a56745cba8c7296529d2fc39830  # v4.3.0
        with:
          path: /ccache
          key: ccache-tests-${{ github.sha }}
          restore-keys: ccache-tests-
      - run: tests/run --suite long --shard ${{ matrix.shard }}/8
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: logs-${{ matrix.shard }}
          path: |
            build/*.log
            build/release/meson-logs
