"""Runs the formatters and static checkers over the source tree."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]


def check(*command):
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.skipif(not shutil.which("clang-format-14"), reason="clang-format 14 is not installed")
def test_clang_format():
    directories = [ROOT / "examples", *(path.parent for path in ROOT.glob("*/meson.build"))]
    files = [
        path
        for directory in directories
        for path in directory.rglob("*")
        if path.suffix in (".cc", ".h", ".cu", ".cuh")
    ]
    assert files
    check("clang-format-14", "--dry-run", "--Werror", *files)


def test_ruff_check():
    check("ruff", "check", "--no-cache")


def test_ruff_format():
    check("ruff", "format", "--check", "--no-cache")


def test_meson_line_length():
    directories = [path.parent for path in ROOT.glob("*/meson.build")]
    files = [*ROOT.glob("meson*"), *(path for d in directories for path in d.rglob("meson.build"))]
    assert not [
        f"{path.relative_to(ROOT)}:{number}"
        for path in files
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if len(line) > 110
    ]


@pytest.mark.full
def test_mypy(monkeypatch):
    if build := os.environ.get("BUILD_UNDER_TEST"):
        monkeypatch.setenv("MYPYPATH", f"{build}/python")  # has the binding's stub
    check("mypy")


def test_python_layers(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "python"))
    check("lint-imports", "--no-cache")


def test_integrations_do_not_import_the_binding():
    """The import linter enforces the rest of their interface, but does not see extension modules."""
    sources = list(ROOT.glob("python/gossamer/integrations/*.py"))
    assert sources
    assert not [path.name for path in sources if re.search(r"\b_core\b", path.read_text())]


def test_workflows_call_existing_scripts():
    workflows = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    scripts = re.findall(r"- run: (\S+/\S+)", workflows)
    assert scripts
    assert not [script for script in scripts if not os.access(ROOT / script, os.X_OK)]


def test_citation_has_current_version():
    version = re.search(r"^  version: '(.*)'", (ROOT / "meson.build").read_text(), re.M)[1]
    assert f"\nversion: {version}\n" in (ROOT / "CITATION.cff").read_text()
