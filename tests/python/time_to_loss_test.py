"""Tests the benchmark against DDP, and uses it to check the recipe for slow links."""

import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

from benchmarks.time_to_loss.__main__ import tune  # noqa: E402
from benchmarks.time_to_loss.report import steps_to_target  # noqa: E402
from tests.network.namespaces import missing  # noqa: E402


def benchmark(output, arguments):
    """Returns the log, and the rows of each table by the first word of its title."""
    command = [sys.executable, "-m", "benchmarks.time_to_loss", output, *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if result.returncode == 77:
        pytest.skip(result.stdout)
    assert result.returncode == 0, result.stderr
    blocks, tables = result.stdout.strip().split("\n\n"), {}
    for title, table in zip(blocks[::2], blocks[1::2]):
        rows = [line.strip("| ").split(" | ") for line in table.splitlines()]
        tables[title.split()[0].strip(",")] = {row[0]: row[1:] for row in rows}
    return result.stderr, tables


def test_tuning_brackets_optimum():
    assert sorted(tune(lambda lr: abs(lr - 4), 1)) == [1, 2, 4, 8]
    assert sorted(tune(lambda lr: abs(lr - 2) if lr < 3 else math.nan, 4)) == [1, 2, 4, 8]
    with pytest.raises(RuntimeError, match="at the edge"):
        tune(lambda lr: -lr, 1)


@pytest.mark.parametrize(("target", "steps"), [(5, 10), (3.5, 12.5), (1, 30), (0.5, None)])
def test_steps_to_target(target, steps):
    assert steps_to_target([(10, 4), (20, 2), (30, 1)], target) == steps


@pytest.mark.full
def test_benchmark_runs_and_resumes(tmp_path):
    arguments = "--methods diloco --peers 2 --seeds 1 --steps 12 --width 8 --memory-width 8 --lr 0.5".split()
    arguments += ["--scenarios", "50 ms", "--repeats", "1", "--batch-size", "3"]
    _, tables = benchmark(tmp_path, arguments)
    assert float(tables["Quality"]["Gossamer DiLoCo"][2]) > 5
    # Lower bounds, which load cannot break: an exchange every 12 steps must cross the emulated network.
    assert float(tables["Milliseconds"]["Gossamer DiLoCo"][0].split()[0]) > 40 / 12
    assert "Gossamer DiLoCo" in (tmp_path / "time-to-loss.svg").read_text()
    log, cached = benchmark(tmp_path, arguments)
    assert cached == tables and "Job(" not in log


@pytest.mark.full
def test_peak_memory_counts_reused_heap():
    script = """
import torch
from benchmarks.time_to_loss.runner import Corpus, Job, run_job

torch.set_num_threads(1)
job, corpus = Job("ddp", 2, 256, 4, untimed_steps=1), Corpus()
before = run_job(job, corpus)["mib"]
blocks = [torch.ones(8192) for _ in range(8192)]
del blocks[:-1]  # the last one keeps the heap from shrinking
print(run_job(job, corpus)["mib"] / before)
"""
    if reason := missing():
        pytest.skip(reason)
    assert float(subprocess.check_output([sys.executable, "-c", script], cwd=ROOT)) > 0.8


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_diloco_matches_ddp_with_50_times_less_traffic(tmp_path):
    if not Path(os.environ.get("GOSSAMER_DATA", "."), "tinyshakespeare.txt").exists():
        pytest.skip("needs $GOSSAMER_DATA/tinyshakespeare.txt")
    _, tables = benchmark(tmp_path, ["--methods", "diloco", "--scenarios", "unthrottled"])
    ddp, diloco = tables["Quality"]["DDP"], tables["Quality"]["Gossamer DiLoCo"]
    assert float(diloco[0].split()[0]) <= float(ddp[0].split()[0]) + 0.05
    assert float(diloco[2]) >= 50
