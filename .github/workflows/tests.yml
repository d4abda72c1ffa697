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
      image: buildpack-deps:bookworm-scm
      options: --privileged --init --shm-size=4g
    env:
      CCACHE_DIR: /ccache
      TEST_HOST_LACKS: nvcc datasets cgroup-v1
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache@v4
        with:
          path: /ccache
          key: ccache-tests-${{ github.sha }}
          restore-keys: ccache-tests-
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: |
            build/*.log
            build/release/meson-logs

  aarch64:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: buildpack-deps:bookworm-scm
    steps:
      - uses: actions/checkout@v4
      - run: tests/aarch64/run
