"""Runs the component benchmarks with small inputs."""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch  # noqa: F401 (imported once instead of in every fork)
from launching import launch

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"


def run_script(name, *arguments):
    sys.argv = [name, *arguments]
    runpy.run_path(str(BENCHMARKS / name), run_name="__main__")


def test_exchange(capsys):
    launch(run_script, 4, "exchange.py", "--parameters", "1000", "--rounds", "2")
    output = capsys.readouterr().out
    assert "1.00 x Gossamer" in output and "Gloo all-reduce" in output


@pytest.mark.long
def test_messages(capsys):
    with pytest.raises(SystemExit):  # its status depends on the times
        run_script("messages.py", "--elements=20000", "--repeats=1")
    assert capsys.readouterr().out.count("()` |") == 5


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # so short a run may have a rate of zero
def test_frozen_peer(capsys):
    run_script("frozen_peer.py", "--peers=3", "--step-time=0.005", "--stop-at=60", "--seconds=0.1")
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines() if line.endswith("% |")]
    assert [(row[0], len(row)) for row in rows] == [("| 2", 8), ("| 2", 8), ("| 0", 8)]


@pytest.mark.long
def test_stale_model_has_absences_on_either_side_of_the_limit(capsys, monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    run_script("stale_model.py", "--seeds=1")
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines() if line.endswith(") |")]
    (_, short, _), (_, long, _) = rows[1:]
    assert 0 < int(short) <= 32 < int(long)


def test_memory_of_all_reduce_stays_within_its_limit(capsys):
    """It comes closest to its limit, which holds from the default size of the model on."""
    with pytest.raises(SystemExit) as status:
        run_script("memory.py", "--cases=all-reduce", "--peers=4", "--steps=2")
    assert status.value.code == 0, capsys.readouterr().out


def test_kernels_have_rows_for_torch_equivalents(build_dir, capsys):
    command = [build_dir / "benchmarks/gossamer-bench", "kernels", "--elements", "10000", "--repeat", "1"]
    output = subprocess.check_output([*command, "--threads", "2", "--json"], text=True)
    rows = {row["name"]: row for row in map(json.loads, output.splitlines())}
    mix = rows["mix of 3"]
    assert mix["bytes"] == 4 * 4 * 10000
    assert mix["ratio"] == pytest.approx(mix["bytes"] / mix["seconds"] / mix["limit_bytes_per_second"])
    assert rows["encode top-k 1 %"]["speedup"] > 0
    for kernel in "sketch gradient", "adjust matrices", "encode hop 3", "finish round":
        assert rows[f"fp32 step: {kernel}"]["bytes"] > rows[f"bf16 step: {kernel}"]["bytes"]

    launch(run_script, 1, "torch_kernels.py", "--elements", "10000")
    names = {line[:40].strip() for line in capsys.readouterr().out.splitlines() if line.endswith(" ms")}
    assert len(names) == 5 and names <= set(rows)
