# The installation without root.
name: Conda

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

defaults:
  run:
    shell: bash -el {0}  # a login shell activates the environment

jobs:
  quickstart:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
        with:
          environment-file: environment.yml
      - run: examples/quickstart
      - run: pip install torch pandas
      - run: tests/packaging/check-install
      - run: CI=false tests/run  # skips the tests that need system packages
