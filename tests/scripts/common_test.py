"""Tests the shell helpers in tools/common.sh."""

import subprocess
from pathlib import Path

import pytest

COMMON = Path(__file__).resolve().parents[2] / "tools/common.sh"
# Logs a line, and ends when it has been shown as progress.
SHOW_PROGRESS = """
set -euo pipefail
. "$1"
sleep() { command sleep 0.05; }
work() { echo "$1"; until [ -s shown ]; do sleep; done; }
logged log installing work "$2" > shown
"""


@pytest.mark.parametrize("indent", range(3))
def test_shortened_progress_is_valid_text(indent, tmp_path):
    line = " " * indent + "torch " + "\N{BOX DRAWINGS HEAVY HORIZONTAL}" * 200
    subprocess.run(["bash", "-c", SHOW_PROGRESS, "bash", COMMON, line], cwd=tmp_path, check=True, timeout=60)
    assert "torch" in (tmp_path / "shown").read_text(encoding="utf-8")
