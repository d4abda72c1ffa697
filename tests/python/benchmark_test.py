"""Tests the benchmark against DDP, and uses it to check the default and the presets."""

import dataclasses
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import gossamer

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

from benchmarks.training import report  # noqa: E402
from benchmarks.training.__main__ import Benchmark, tune  # noqa: E402
from benchmarks.training.methods import EXACT_STEPS, METHODS  # noqa: E402
from benchmarks.training.quality import CASES, Case, Result, train  # noqa: E402
from tests.network.namespaces import missing  # noqa: E402

needs_text = pytest.mark.skipif(
    not Path(os.environ.get("GOSSAMER_DATA", "."), "tinyshakespeare.txt").exists(),
    reason="needs $GOSSAMER_DATA/tinyshakespeare.txt",
)


# The search for a learning rate takes a dozen runs per method, and has its own tests.
UNTUNED = """
import dataclasses, runpy
from benchmarks.training.quality import CASES
CASES.update({name: dataclasses.replace(case, tuned=False) for name, case in CASES.items()})
runpy.run_module("benchmarks.training", run_name="__main__")
"""


def benchmark(*arguments, tuned=True):
    """Returns the log, and the rows of each table by the first word of its title and by method."""
    command = [sys.executable, *(("-m", "benchmarks.training") if tuned else ("-c", UNTUNED)), *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if result.returncode == 77:
        pytest.skip(result.stdout)
    assert result.returncode == 0, result.stderr
    blocks, tables = [block for block in result.stdout.strip().split("\n\n") if block], {}
    for title, table in zip(blocks[::2], blocks[1::2]):
        header, _, *lines = (line.strip("| ").split(" | ") for line in table.splitlines())
        rows = [dict(zip(header, line, strict=True)) for line in lines]
        tables[title.split()[0]] = {row["Method"]: row for row in rows}
    return result.stderr, tables


def test_tuning_brackets_optimum():
    assert sorted(tune(lambda lr: abs(lr - 4), 1)) == [1, 2, 4, 8]
    assert sorted(tune(lambda lr: abs(lr - 2) if lr < 3 else math.nan, 4)) == [1, 2, 4, 8]
    with pytest.raises(RuntimeError, match="at the edge"):
        tune(lambda lr: -lr, 1)


def test_tuning_rejects_a_rate_that_only_suits_the_first_seed(tmp_path):
    losses = {0.5: [3, 3, 3], 1: [2, 2, 2], 2: [1.9, 1.9, 2.5]}
    runs = Benchmark(tmp_path, seeds=1)
    runs.result = lambda method, case, lr, seed: Result([(1, losses[lr][seed - 1])], 4, None)
    assert runs.best_lr("ddp", Case("transformer", 2, 1, lr=1)) == 1


@pytest.mark.parametrize(("target", "steps"), [(5, 10), (3.5, 12.5), (1, 30), (0.5, None)])
def test_steps_to_target(target, steps):
    assert report.steps_to_target([(10, 4), (20, 2), (30, 1)], target) == steps


@pytest.mark.parametrize(
    ("method", "steps", "seconds"), [("default", 40, 120), ("default", 150, 350), ("ddp", 150, 300)]
)
def test_time_counts_the_exact_start(method, steps, seconds):
    step_times = {"default": 1, "ddp": 2, "exact-start": 3}
    timings = {name: {"net": [{"seconds": value}]} for name, value in step_times.items()}
    assert report.elapsed(timings, method, "net", steps) == seconds


@pytest.mark.parametrize("method", ["default", "choco-sgd", "ad-psgd"])
def test_presets_have_the_exact_start_that_the_benchmark_counts(method):
    def config():
        with gossamer.join(torch.nn.Linear(2, 2), **METHODS[method].settings) as gossip:
            return gossip.config

    assert f"exact_steps: {EXACT_STEPS}\n" in gossamer.simulate(config, 2).peers.value[0]


def test_quality_table():
    def quality(loss, rate):
        return report.Quality(0.1, [Result([(9, loss + offset)], 3, rate) for offset in (-0.5, 0.5)])

    table = report.quality_table({"case": {"ddp": quality(1, 0.2), "default": quality(1.5, 0.125)}})
    assert table.endswith("| 3.000 | 1.500 | +0.500 (+0.500 to +0.500) | 75.0% | 12.50% |\n")


def test_case_sets_the_exact_start():
    def loss(method, exact_steps):
        case = dataclasses.replace(CASES["recommender"], peers=2, steps=40, exact_steps=exact_steps)
        return train(method, case, case.lr, 1, {}).curve[-1][1]

    assert loss("default", 40) == pytest.approx(loss("ddp", 40), rel=1e-5) != loss("default", 1)


@pytest.mark.parametrize("method", ["default", "ad-psgd"])
def test_ranks_take_as_many_batches_as_ddp(method, monkeypatch):
    steps = []
    monkeypatch.setattr("benchmarks.training.quality.lr_factor", lambda step, *_: steps.append(step) or 1)
    train(method, Case("transformer", 2, 6, lr=0.003, exact_steps=2), 0.003, 1, {})
    assert sorted(steps) == sorted([*range(6)] * 2)


@pytest.mark.full
@pytest.mark.parametrize("method", ["ddp", "powersgd"])
def test_linear_methods_equal_one_process(method, monkeypatch):
    case = Case("transformer", 2, EXACT_STEPS + 10, lr=0.003)
    alone = train(method, case, case.lr, 1, {})
    monkeypatch.setitem(METHODS, method, dataclasses.replace(METHODS[method], linear=False))
    assert train(method, case, case.lr, 1, {}).curve[-1][1] == pytest.approx(alone.curve[-1][1], abs=2e-4)


@pytest.mark.full
def test_benchmark_runs_and_resumes(tmp_path):
    arguments = "--methods default --peers 2 --seeds 1 --steps 12 --compute-ms 1 --parameters 200000".split()
    arguments = ["time-to-loss", tmp_path, *arguments, "--scenarios", "50 ms", "--timed-steps", "8"]
    _, tables = benchmark(*arguments, tuned=False)
    ddp, default = (tables["Milliseconds"][name] for name in ("DDP", "Gossamer default"))
    assert float(ddp["Bytes per parameter"]) > 3.5 and 0.8 < float(default["Bytes per parameter"]) < 1.4
    assert float(ddp["50 ms"]) > 40  # a lower bound, which load cannot break
    ddp, default = (tables["Seconds"][name] for name in ("DDP", "Gossamer default"))
    assert float(default["Final loss"]) == pytest.approx(float(ddp["Final loss"]), abs=0.002)
    assert "Gossamer default" in (tmp_path / "time-to-loss.svg").read_text()
    log, cached = benchmark(*arguments, tuned=False)
    assert cached == tables and "running" not in log


@pytest.fixture(scope="module")
def output(tmp_path_factory):
    """Lets the tests share their baselines."""
    return tmp_path_factory.mktemp("benchmark")


@needs_text
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("method", "case", "limit"),
    [
        ("default", "transformer-8", 0.02),
        ("default", "transformer-16", 0.02),
        *((method, "transformer-8", report.MARGIN) for method in ["choco-sgd", "ad-psgd", "diloco"]),
    ],
)
def test_loss_is_close_to_ddp(output, method, case, limit):
    _, tables = benchmark("quality", output, "--methods", method, "--cases", case)
    losses = [float(tables["Final"][METHODS[name].label]["Loss"]) for name in ("ddp", method)]
    assert losses[1] <= losses[0] + limit


@needs_text
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("case", ["minilm", "distilgpt2", "lora", "vit", "recommender"])
def test_default_keeps_the_improvement_and_the_rates_of_ddp(output, case):
    rows = benchmark("quality", output, "--cases", case)[1]["Final"]
    ddp, default = rows["DDP"], rows["Gossamer default"]
    assert float(default["Improvement kept"][:-1]) >= 95
    if ddp["Predicted rate"] != "-":
        assert float(default["Predicted rate"][:-1]) == pytest.approx(
            float(ddp["Predicted rate"][:-1]), rel=0.1
        )


@pytest.mark.long
def test_traffic(tmp_path):
    arguments = ["--methods", "default", "diloco", "--scenarios", "5 Gbit/s", "--timed-steps", "96"]
    rows = benchmark("step-time", tmp_path, *arguments)[1]["Milliseconds"]
    traffic = {name: float(row["Bytes per parameter"]) for name, row in rows.items()}
    assert traffic["Gossamer default"] <= 2.2
    assert traffic["DDP"] / traffic["Gossamer DiLoCo"] >= 50


@pytest.mark.long
def test_goodput():
    arguments = "--peers 3 --kills 1 --interval 30 --startup 0 --checkpoint-steps 5".split()
    command = [sys.executable, ROOT / "benchmarks/goodput.py", *arguments]
    lines = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    useful = {line.split("|")[1].strip(): int(line.split("|")[2]) for line in lines[2:]}
    assert list(useful) == ["Gossamer, elastic", "DDP, checkpoint interval 5"]
    assert all(0 < steps <= 3 * 61 for steps in useful.values())  # steps sleep, so load cannot break this


@pytest.mark.full
def test_network_cost_of_hosts_with_several_ranks():
    if reason := missing():
        pytest.skip(reason)
    arguments = "--hosts 2 --ranks 2 --parameters 1000000 --steps 8".split()
    command = [sys.executable, "-m", "benchmarks.network_cost", *arguments]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    rows = [line for line in lines if line.startswith("| ")][1:]
    sent = {line.split("|")[1].strip(): float(line.split("|")[2]) for line in rows}
    assert sent["Default"] <= 0.65 * sent["DDP, bf16 hook"]
    assert sent["Exact start"] <= 1.5 * sent["DDP"]
