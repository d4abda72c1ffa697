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


@pytest.mark.parametrize(
    ("line", "is_warning"),
    [
        ("../../base/log.cc:3:7: warning: unused variable 'x' [-Wunused-variable]", True),
        ('kernels.cu(12): warning #177-D: variable "x" was declared but never referenced', True),
        ("[3/80] Compiling C++ object runtime/control/warnings.cc.o", False),
    ],
)
def test_warnings_in_the_build_log_are_errors(line, is_warning, tmp_path):
    (tmp_path / "log").write_text(line + "\n")
    command = ["bash", "-c", '. "$1"; reject_warnings log', "bash", COMMON]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (result.returncode != 0) == is_warning
    assert (line in result.stderr) == is_warning
