# Builds the documentation with the current Doxygen, whereas tests.yml uses Debian's. release.yml publishes the result.
name: Site

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

defaults:
  run:
    shell: bash -el {0}  # a login shell activates the environment

jobs:
  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
        with:
          environment-name: site
          create-args: --channel conda-forge doxygen python=3.12
      - run: tests/python/environment  # has MkDocs and its plugins
      - run: build/python/bin/mkdocs build --strict
      - uses: actions/upload-pages-artifact@56afc609e74202658d3ffba0e8f6dda462b719fa  # v3.0.1
        with:
          path: site
          retention-days: 7  # a release may have to repeat a failed job first
