"""Tests tools/release-notes, which decides whether a tag is published."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = """\
# Changelog

## Unreleased

Later work.

## 1.2.30

Another version.

## 1.2.3

A summary.

### Fixes

- A fix.

## 1.2.2

Earlier work.
"""


def release_notes(root, tag):
    return subprocess.run([root / "tools/release-notes", tag], capture_output=True, text=True)


@pytest.fixture
def tree(tmp_path):
    """Returns a source tree of version 1.2.3."""
    shutil.copytree(ROOT / "tools", tmp_path / "tools")
    (tmp_path / "meson.build").write_text("project('p',\n  version: '1.2.3',\n  meson_version: '>=1.0',\n)\n")
    (tmp_path / "CHANGELOG.md").write_text(CHANGELOG)
    return tmp_path


def test_prints_only_the_section_of_the_version(tree):
    result = release_notes(tree, "v1.2.3")
    assert (result.returncode, result.stdout) == (0, "A summary.\n\n### Fixes\n\n- A fix.\n")


@pytest.mark.parametrize("tag", ["v1.2.2", "v1.2.30", "v1.2", "1.2.3"])
def test_rejects_another_tag(tree, tag):
    result = release_notes(tree, tag)
    assert result.returncode == 1
    assert f"the tag is {tag}, but the version in meson.build is 1.2.3" in result.stderr


def test_rejects_a_version_without_notes(tree):
    (tree / "CHANGELOG.md").write_text(CHANGELOG.replace("## 1.2.3\n", "## 1.2.3 (unreleased)\n"))
    result = release_notes(tree, "v1.2.3")
    assert result.returncode == 1
    assert "no text under the heading '## 1.2.3'" in result.stderr


def test_this_tree_can_be_released():
    version = re.search(r"^version: (.*)", (ROOT / "CITATION.cff").read_text(), re.M)[1]
    result = release_notes(ROOT, f"v{version}")
    assert result.returncode == 0, result.stderr
