"""Tests the benchmark against DDP, and uses it to check the default and the presets."""

import dataclasses
import importlib.util
import math
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

from benchmarks import goodput  # noqa: E402
from benchmarks.training import report, stopwatch  # noqa: E402
from benchmarks.training.cache import Cache  # noqa: E402
from benchmarks.training.methods import METHODS  # noqa: E402
from benchmarks.training.quality import CASES, Case, Quality, QualityBenchmark, Result, batches, train, tune  # noqa: E402
from benchmarks.training.stopwatch import MARGIN, SCENARIOS, Point, Run, Stopwatch  # noqa: E402
from tests.network.namespaces import missing  # noqa: E402

needs_text = pytest.mark.skipif(
    not Path(os.environ.get("GOSSAMER_DATA", "."), "tinyshakespeare.txt").exists(),
    reason="needs $GOSSAMER_DATA/tinyshakespeare.txt",
)


def benchmark(*arguments):
    """Returns the log, and the rows of the first table with each first word in its title, by method."""
    command = [sys.executable, "-m", "benchmarks.training", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if result.returncode == 77:
        pytest.skip(result.stdout)
    assert result.returncode == 0, result.stderr
    blocks, tables = [block for block in result.stdout.strip().split("\n\n") if block], {}
    for title, table in zip(blocks[::2], blocks[1::2]):
        header, _, *lines = (line.strip("| ").split(" | ") for line in table.splitlines())
        rows = [dict(zip(header, line, strict=True)) for line in lines]
        tables.setdefault(title.split()[0], {row["Method"]: row for row in rows})
    return result.stderr, tables


def test_tuning_brackets_optimum():
    assert sorted(tune(lambda lr: abs(lr - 4), 1)) == [1, 2, 4, 8]
    assert sorted(tune(lambda lr: abs(lr - 2) if lr < 3 else math.nan, 4)) == [1, 2, 4, 8]
    with pytest.raises(RuntimeError, match="at the edge"):
        tune(lambda lr: -lr, 1)


def test_tuning_rejects_a_rate_that_only_suits_the_first_seed(tmp_path):
    losses = {0.5: [3, 3, 3], 1: [2, 2, 2], 2: [1.9, 1.9, 2.5]}
    runs = QualityBenchmark(Cache(tmp_path), seeds=1)
    runs.result = lambda method, case, lr, seed: Result(losses[lr][seed - 1], 4, None)
    assert runs.best_lr("ddp", Case("transformer", 2, 1, lr=1)) == 1


def make_run(losses):
    """Has a point every 12 steps. The first 12 cost 10 s and 60 bytes, and later ones 1 s and 6 bytes."""
    curve = [Point(12 * i, i and 9 + i, i and 54 + 6 * i, loss, i) for i, loss in enumerate(losses)]
    return Run(curve, curve[-1], curve[-1].step, 0.5, 0)


@pytest.mark.parametrize(
    ("target", "reached"), [(5, (0, 0)), (3.5, (3, 2.5)), (1.5, (18, 10.5)), (1, (24, 11)), (0.5, None)]
)
def test_time_to_target(target, reached):
    assert make_run([4, 2, 1, 3, 1]).reach(target) == reached


def test_traffic_excludes_the_start():
    assert make_run([4, 3, 2, 1]).traffic() == 0.5


def test_stopwatch_stops_at_the_target_and_survives_a_failure(tmp_path, monkeypatch):
    losses = {
        "DDP": [4, 3, 2, 2],
        "DDP, bf16 hook": [4, 3, 2 + MARGIN / 2, 2],
        "torchft DiLoCo": [4, 3, 3, 3],
    }
    measured = []

    def measure(self, job):
        measured.append(job.method.label)
        penalty = abs(job.scenario.case.lr - case.lr)
        return make_run([loss + penalty for loss in losses[job.method.label][: len(job.marks)]])

    monkeypatch.setattr(Stopwatch, "_measure", measure)
    monkeypatch.setattr(Stopwatch, "compute_seconds", lambda self, case: 0.001)
    case = dataclasses.replace(CASES["tiny-gpt"], peers=4, steps=36)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    watch = Stopwatch(Cache(tmp_path), scenarios)
    runs = [watch.run("slow", method) for method in ("fp8", "ddp-bf16", "torchft")]
    assert [run and run.final.step for run in runs] == [None, 24, 36]
    assert watch.failures == {("slow", "fp8")}
    # A ring of 4 sends 3 bytes per parameter in bf16, which must take four times as long as the computation.
    assert watch.megabits("slow") == round(24 * stopwatch.count_parameters(case) / 0.004 / 1e6)
    assert watch.megabits("very-slow") == watch.megabits("slow") / 16
    tables = report.stopwatch_tables(watch)
    assert f"| torchft DiLoCo | {case.lr} | 12 | not reached | - | not reached | 3.000 |" in tables
    assert f"| DDP, bf16 hook | {case.lr} | - | 11.0 | 24 | 10.9 | - |" in tables

    measured.clear()
    late = Stopwatch(Cache(tmp_path), scenarios, seconds=0)
    assert late.run("slow", "ddp-bf16") == runs[1] and not late.run("latency", "ddp-bf16") and not measured


def test_stopwatch_goes_on_if_the_slow_link_needs_more_steps(tmp_path, monkeypatch):
    def measure(self, job):
        is_fast = job.scenario.megabits == SCENARIOS["fast"].megabits
        losses = [4, 3, 2, 2] if is_fast else [4, 3, 2.5, 2]
        return make_run(losses[: len(job.marks)])

    monkeypatch.setattr(Stopwatch, "_measure", measure)
    monkeypatch.setattr(Stopwatch, "compute_seconds", lambda self, case: 0.001)
    case = dataclasses.replace(CASES["tiny-gpt"], peers=4, steps=36)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    run = Stopwatch(Cache(tmp_path), scenarios).run("slow", "default")
    assert run.final.step == 36 and run.reach(2 + MARGIN)


def test_stopwatch_gives_diloco_the_rate_that_reaches_the_target_first(tmp_path, monkeypatch):
    losses = {4: [4, *[math.nan] * 3], 2: [4, 3, 2, 2], 1: [4, 3, 3, 1]}
    measured = []

    def measure(self, job):
        if job.method.label == "DDP":
            return make_run([4, 3, 2, 2])
        measured.append((job.scenario.case.lr, job.stop))
        return make_run(losses[job.scenario.case.lr][: len(job.marks)])

    monkeypatch.setattr(Stopwatch, "_measure", measure)
    case = dataclasses.replace(CASES["tiny-gpt"], peers=2, steps=36, lr=4)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    watch = Stopwatch(Cache(tmp_path), scenarios)
    assert watch.run("latency", "torchft")
    assert measured == [(2, 36), (4, 36), (1, 36), (2, 24)]
    assert watch.hyperparameters["latency", "torchft"] == (2, ("interval", 12))


def test_stopwatch_searches_the_interval_and_its_learning_rate(tmp_path, monkeypatch):
    """Longer intervals have faster steps, but 24 prefers another rate, and 48 misses the target."""
    points_to_target = {(12, 2): 3, (24, 2): 5, (24, 1): 4}

    def measure(self, job):
        if job.method.label == "DDP":
            return make_run([4, 2])
        interval = job.options["interval"]
        needed = points_to_target.get((interval, job.scenario.case.lr), math.inf)
        run = make_run([2 if index >= needed else 3 for index in range(len(job.marks))])
        return run._replace(curve=[point._replace(seconds=point.step / interval) for point in run.curve])

    monkeypatch.setattr(Stopwatch, "_measure", measure)
    monkeypatch.setattr(Stopwatch, "compute_seconds", lambda self, case: 0.001)
    case = dataclasses.replace(CASES["tiny-gpt"], peers=2, steps=120, lr=4)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    watch = Stopwatch(Cache(tmp_path), scenarios)
    assert watch.run("very-slow", "streaming").final.step == 48
    assert watch.hyperparameters["very-slow", "streaming"] == (1, ("interval", 24))


def test_quality_table():
    def quality(loss, rate):
        return Quality(0.1, [Result(loss + offset, 3, rate) for offset in (-0.5, 0.5)])

    table = report.quality_table({"case": {"DDP": quality(1, 0.2), "Other": quality(1.5, 0.125)}})
    assert table.endswith("| 3.000 | 1.500 | +0.500 (+0.500 to +0.500) | 75.0% | 12.50% | - |\n")


@pytest.mark.long
def test_settings_reach_the_run():
    def loss(method, **settings):
        case = dataclasses.replace(CASES["recommender"], peers=2, steps=40)
        return train(method, case, case.lr, 1, settings).loss

    assert loss("default", exact_steps=40) == pytest.approx(loss("ddp"), rel=1e-5)
    assert loss("default", exact_steps=1) != pytest.approx(loss("ddp"), rel=1e-5)


@pytest.mark.long
def test_balanced_ranks_divide_the_batches_of_ddp():
    case = dataclasses.replace(CASES["unequal-gpt"], steps=6)
    balanced = train("default", case, case.lr, 1, {"balance": [4, 2, 1]})
    assert balanced.loss == pytest.approx(train("ddp", case, case.lr, 1, {}).loss, rel=1e-5)


@pytest.mark.long
def test_stopwatch_with_unequal_hosts(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    case = dataclasses.replace(CASES["unequal-gpt"], steps=6)
    scenarios = {name: dataclasses.replace(scenario, case=case) for name, scenario in SCENARIOS.items()}
    watch = Stopwatch(Cache(tmp_path), scenarios)
    ddp = watch.target("unequal") - MARGIN
    alone = stopwatch.Hyperparameters(case.lr, METHODS["alone"].option._replace(value=1))
    assert watch._cached_run("unequal", "alone", alone, 6).final.loss == pytest.approx(ddp, abs=0.002)
    assert watch.run("unequal", "balance").final.loss == pytest.approx(ddp, abs=0.1)  # on other samples
    assert "Step times of 1 : 2 : 4" in report.stopwatch_tables(watch)


def test_ranks_draw_the_samples_of_one_process():
    case = CASES["transformer-8"]
    alone, ranks = batches(case, 1, 0, 1), [batches(case, 1, rank, 8) for rank in range(8)]
    for _ in range(3):
        assert torch.equal(next(alone)[0], torch.cat([next(rank)[0] for rank in ranks]))


@pytest.mark.long
def test_skewed_shards_have_their_own_classes():
    case = CASES["skewed-sgd"]
    labels = [next(batches(case, 1, rank, 5))[1] for rank in range(5)]
    assert [own.unique().tolist() for own in labels] == [[2 * rank, 2 * rank + 1] for rank in range(5)]
    assert torch.equal(next(batches(case, 1, 0, 1))[1], torch.cat(labels))


@pytest.mark.long_except("powersgd")
@pytest.mark.full
@pytest.mark.parametrize("method", ["ddp", "powersgd"])
def test_linear_methods_equal_one_process(method, monkeypatch):
    case = Case("transformer", 2, 30, lr=0.003)
    alone = train(method, case, case.lr, 1, {})
    monkeypatch.setitem(METHODS, method, dataclasses.replace(METHODS[method], linear=False))
    assert train(method, case, case.lr, 1, {}).loss == pytest.approx(alone.loss, abs=2e-4)


@pytest.mark.long
def test_stopwatch(tmp_path):
    arguments = "--networks slow fast straggler --methods default ddp --peers 2 --steps 6".split()
    _, tables = benchmark("stopwatch", tmp_path, *arguments, "--settings", '{"exact_steps": 6}')
    for table in tables["fast"], tables["straggler"]:
        ddp, default = (float(table[name]["Final loss"]) for name in ("DDP", "Gossamer default"))
        assert default == pytest.approx(ddp, abs=0.002)
    assert float(tables["straggler"]["DDP"]["Steps per host"]) == 6
    assert float(tables["fast"]["DDP"]["Bytes overall"]) == pytest.approx(4, rel=0.15)
    for figure in "time-to-loss", "stragglers":
        assert "Gossamer default" in (tmp_path / f"{figure}.svg").read_text()


@pytest.mark.long
def test_quality_compares_settings(tmp_path):
    exact, gossip = '{"exact_steps": 20}', '{"exact_steps": 0}'
    arguments = "--cases transformer-8 --peers 2 --steps 20 --seeds 1".split()
    log, tables = benchmark("quality", tmp_path, *arguments, "--settings", exact, gossip)
    losses = {
        name.removeprefix("Gossamer default "): float(row["Loss"]) for name, row in tables["Final"].items()
    }
    assert losses[exact] == pytest.approx(losses["DDP"], abs=0.002) != losses[gossip]
    assert log.count("running ddp") == 1


@pytest.mark.long
def test_step_time(tmp_path):
    arguments = "--peers 2 --compute-ms 1 --parameters 200000 --timed-steps 8".split()
    rows = benchmark("step-time", tmp_path, *arguments)[1]["Milliseconds"]
    ddp, default = (
        float(rows[name]["Bytes per parameter"]) for name in ("DDP, bf16 hook", "Gossamer default")
    )
    assert ddp == pytest.approx(2, rel=0.15) and 0.1 < default < 1.4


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
        *((method, "transformer-8", MARGIN) for method in ["choco-sgd", "ad-psgd", "diloco"]),
    ],
)
def test_loss_is_close_to_ddp(output, method, case, limit):
    _, tables = benchmark("quality", output, "--methods", method, "--cases", case, "--tune")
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
    arguments = ["--methods", "ddp", "default", "diloco", "--timed-steps", "96"]
    rows = benchmark("step-time", tmp_path, *arguments)[1]["Milliseconds"]
    traffic = {name: float(row["Bytes per parameter"]) for name, row in rows.items()}
    assert traffic["Gossamer default"] <= 0.48
    assert traffic["DDP"] / traffic["Gossamer DiLoCo"] >= 50


def test_goodput_counts_lost_and_repeated_steps():
    def steps(node, times, numbers):
        return [goodput.Step(time, node, number) for time, number in zip(times, numbers, strict=True)]

    kills = [goodput.Kill(5, 1, 0)]
    start = [-2, 0, 2, 4]
    # Node 0 pauses for 2 s, and node 1 misses four steps.
    elastic = steps(0, [*start, 6, *range(10, 22, 2)], range(3, 14))
    elastic += steps(1, [*start, 16, 18, 20], [3, 4, 5, 6, 11, 12, 13])
    assert goodput.evaluate("torchft", elastic, kills, 21) == (14, 20, 2, 11, 2)
    assert goodput.evaluate("gossamer", elastic, kills, 21).useful == 13
    # Both nodes repeat two steps.
    restarted = [step for node in (0, 1) for step in steps(node, [*start, 16, 18, 20], [3, 4, 5, 6, 5, 6, 7])]
    assert goodput.evaluate("hsdp", restarted, kills, 21) == (6, 20, 2, 11, 10)


@pytest.mark.long
def test_goodput(tmp_path):
    titles = {"gossamer": "Gossamer, elastic", "hsdp": "HSDP, restarted"}
    if importlib.util.find_spec("torchft"):
        titles["torchft"] = "torchft, HSDP"
    arguments = "--kills 1 --interval 20 --startup 0 --step-time 1 --width 32 --checkpoint-steps 5 --systems"
    command = [
        sys.executable,
        ROOT / "benchmarks/goodput.py",
        "--cache",
        tmp_path,
        *arguments.split(),
        *titles,
    ]
    table = subprocess.check_output(command, text=True)
    useful = {line.split("|")[1].strip(): int(line.split("|")[2]) for line in table.splitlines()[2:]}
    assert list(useful) == list(titles.values())
    assert all(0 < steps <= 3 * 21 for steps in useful.values())  # a step sleeps for a second
    assert subprocess.check_output(command, text=True) == table


@pytest.mark.long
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


@pytest.mark.long
def test_cpu_cost_prints_every_row():
    if reason := missing():
        pytest.skip(reason)
    arguments = "--cpu --hosts 2 --parameters 10000 --tensors 8 --steps 1 --rounds 1".split()
    command = [sys.executable, "-m", "benchmarks.network_cost", *arguments]
    result = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True
    )  # its status depends on the times
    assert len(re.findall(r"(\| -?[\d.]+ ){3}\|", result.stdout)) == 4, result.stdout + result.stderr


@pytest.mark.long
def test_link_utilization():
    if reason := missing():
        pytest.skip(reason)
    arguments = "--megabytes 2 --megabits 100 --rounds 3".split()
    command = [sys.executable, ROOT / "benchmarks/link_utilization.py", *arguments]
    result = subprocess.run(command, capture_output=True, text=True)  # a busy machine misses its target
    share = re.search(r"exchange: .* s, ([\d.]+)% of the link", result.stdout)
    assert share and float(share[1]) > 0, result.stdout + result.stderr
