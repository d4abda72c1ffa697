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
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-file: environment.yml
      - run: examples/quickstart
      - run: pip install torch pandas pyyaml
      - run: tests/packaging/check-install
      - run: CI=false tests/run  # skips the tests that need system packages
