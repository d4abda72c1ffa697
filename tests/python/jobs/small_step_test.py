"""Runs benchmarks/small_step.py with few steps. The times themselves mean nothing here."""

import json
import runpy
import statistics
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "benchmarks" / "small_step.py"


@pytest.mark.long
def test_status_and_file_have_the_median_of_the_runs(tmp_path, monkeypatch):
    path = tmp_path / "result.json"
    monkeypatch.setattr(sys, "argv", [SCRIPT.name, "--runs=3", "--blocks=1", "--steps=4", f"--json={path}"])
    with pytest.raises(SystemExit) as caught:
        runpy.run_path(str(SCRIPT), run_name="__main__")
    result = json.loads(path.read_text())
    ratios = [run["gossamer_added_us"] / run["ddp_added_us"] for run in result["runs"]]
    assert len(ratios) == 3 and result["median_ratio"] == statistics.median(ratios)
    assert caught.value.code == (result["median_ratio"] > 1)
