name: Sanitizers, fuzzing, RDMA and chaos

on:
  schedule:
    - cron: "43 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  sanitizers:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        sanitizer: [address, thread]
    container:
      image: gcc:16
      options: --privileged --init --shm-size=4g
    env:
      TEST_HOST_LACKS: nvcc datasets cgroup-v1
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - run: tests/run --sanitize ${{ matrix.sanitizer }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: ${{ matrix.sanitizer }}
          path: |
            build/${{ matrix.sanitizer }}/reports
            build/${{ matrix.sanitizer }}/meson-logs

  fuzzing:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: gcc:16
      options: --privileged --init
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - run: tools/setup test
      - run: tests/fuzz/run --seconds 600
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: crashes
          path: build/fuzz/found

  # `vm` is the only suite with RDMA verbs. Both suites create network namespaces.
  suites:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        suite: [vm, chaos]
    container:
      image: gcc:16
      options: --privileged --init --shm-size=4g
    env:
      TEST_HOST_LACKS: nvcc datasets cgroup-v1
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - if: matrix.suite == 'vm'
        run: tools/setup vm
      - if: matrix.suite == 'vm'  # for conda-forge's UCX
        uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
      - run: tests/run --suite ${{ matrix.suite }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: ${{ matrix.suite }}
          path: |
            build/*.log
            build/release/meson-logs
