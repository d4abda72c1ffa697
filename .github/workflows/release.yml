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
    outputs:  # unlike an artifact, an output cannot be replaced by another job
      text: ${{ steps.notes.outputs.text }}
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - run: tools/release-notes "$GITHUB_REF_NAME" > notes.md  # fails if the tag is not the version
      - id: notes
        run: echo "text=$(base64 --wrap=0 notes.md)" >> "$GITHUB_OUTPUT"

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
    # Any job of this workflow could replace an artifact, but only this one can set these checksums.
    outputs:
      cp310: ${{ steps.checksum.outputs.cp310 }}
      cp311: ${{ steps.checksum.outputs.cp311 }}
      cp312: ${{ steps.checksum.outputs.cp312 }}
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
      - run: tools/wheel ${{ matrix.python }}
      - id: checksum
        env:
          VERSION: ${{ matrix.python }}
        run: echo "cp${VERSION/./}=$(sha256sum wheelhouse/*.whl)" >> "$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: wheel-${{ matrix.python }}
          path: wheelhouse/*.whl
          if-no-files-found: error

  # It runs the newest releases of many packages, so it gets only a copy of the wheel, on another machine.
  install:
    needs: wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.10", "3.11", "3.12"]
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262  # v4.4.0
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-${{ matrix.python }}
          path: wheelhouse
      - uses: actions/setup-python@a26af69be951a213d495a4c3e4e4022e16d87065  # v5.6.0
        with:
          python-version: ${{ matrix.python }}
      - run: python -m venv .venv && .venv/bin/pip install wheelhouse/*.whl torch pandas
      - run: tests/packaging/check-install

  # Only the jobs below can sign or publish. They run no code from the repository or its dependencies.
  pypi:
    needs: [notes, tests, long, site, wheel, install]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      attestations: write
      id-token: write  # identifies this workflow to Sigstore and PyPI, so no API token is stored
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.10
          path: wheelhouse
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.11
          path: wheelhouse
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.12
          path: wheelhouse
      - name: Check that these are exactly the wheels that were built
        env:
          CHECKSUMS: |
            ${{ needs.wheel.outputs.cp310 }}
            ${{ needs.wheel.outputs.cp311 }}
            ${{ needs.wheel.outputs.cp312 }}
        run: diff <(find wheelhouse ! -type d -exec sha256sum {} + | sort) <(printf %s "$CHECKSUMS" | sort)
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a  # v3.0.0
        with:
          subject-path: wheelhouse/*.whl
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheelhouse
          attestations: true
          skip-existing: true  # lets a second attempt complete an interrupted upload

  github:
    needs: [notes, wheel, pypi]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.10
          path: wheelhouse
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.11
          path: wheelhouse
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093  # v4.3.0
        with:
          name: wheel-3.12
          path: wheelhouse
      - name: Check that these are exactly the wheels that were built
        env:
          CHECKSUMS: |
            ${{ needs.wheel.outputs.cp310 }}
            ${{ needs.wheel.outputs.cp311 }}
            ${{ needs.wheel.outputs.cp312 }}
        run: diff <(find wheelhouse ! -type d -exec sha256sum {} + | sort) <(printf %s "$CHECKSUMS" | sort)
      - env:
          NOTES: ${{ needs.notes.outputs.text }}
        run: base64 --decode <<< "$NOTES" > notes.md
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
        uses: actions/deploy-pages@d6db90164ac5ed86f2b6aed7e0febac5b3c0c03e  # v4.0.5
