# Publishes the release of a tag: the wheels on PyPI and GitHub, and the site on GitHub Pages. Nothing is published
# unless all tests and builds succeed. Started by hand, it only tests and builds. See "Releases" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  notes:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - run: tools/release-notes "$GITHUB_REF_NAME" > notes.md  # fails if the tag is not the version
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  tests:
    uses: ./.github/workflows/tests.yml

  long:
    uses: ./.github/workflows/long.yml

  site:
    uses: ./.github/workflows/site.yml

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.10", "3.11", "3.12"]  # the last wheel also serves later versions
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: tools/wheel ${{ matrix.python }}
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: python -m venv .venv && .venv/bin/pip install wheelhouse/*.whl torch pandas pyyaml
      - run: tests/packaging/check-install
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.python }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  # Only the jobs below can sign or publish. They run no code from the repository or its dependencies.
  pypi:
    needs: [notes, tests, long, site, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      attestations: write
      id-token: write  # identifies this workflow to Sigstore and PyPI, so no API token is stored
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-*
          path: wheelhouse
          merge-multiple: true
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: wheelhouse/*.whl
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheelhouse
          attestations: true
          skip-existing: true  # lets a second attempt complete an interrupted upload

  github:
    needs: pypi
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: notes
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-*
          path: wheelhouse
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" wheelhouse/*.whl --verify-tag --notes-file notes.md

  pages:
    needs: pypi
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
