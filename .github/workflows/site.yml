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
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: site
          create-args: --channel conda-forge doxygen python=3.12
      - run: tests/python/environment  # has MkDocs and its plugins
      - run: build/python/bin/mkdocs build --strict
      - uses: actions/upload-pages-artifact@v3
        with:
          path: site
          retention-days: 7  # a release may have to repeat a failed job first
