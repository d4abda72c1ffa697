"""A sweep compares rules with each other and with the built-in algorithms."""

import functools
import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from helpers.training import raises
from torch import nn
from torch.nn.functional import cross_entropy

import gossamer

SETTINGS = {"topology": "ring", "steps": 6, "batch_size": 4, "seeds": 1}


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    data = [(torch.randn(size, 4), torch.arange(size) % 3) for size in (8, 12, 9, 10)]
    metrics = {"top": lambda outputs, targets: outputs.max()}
    return gossamer.Task(functools.partial(nn.Linear, 4, 3), cross_entropy, data, data, metrics=metrics)


def heavy_ball(peer, x, momentum=0.0, gain=1.0):
    velocity = torch.zeros_like(x)
    for _ in peer.steps():
        velocity = momentum * velocity + peer.gradient(x)
        x = peer.mix(x - gain * peer.lr * velocity)
        peer.report(x)


@pytest.mark.parametrize("where", ["here", "executor", pytest.param("run", marks=pytest.mark.long)])
def test_rule_equals_the_built_in_algorithm(task, where):
    built_in = {"algorithm": "d-psgd", "trainer.optimizer.momentum": 0.5}
    grid = {"method": {"d-psgd": built_in, "heavy_ball": {"algorithm": heavy_ball, "momentum": 0.5}}}
    with ThreadPoolExecutor(1) as executor:
        arguments = {"here": {"points": 2}, "executor": {"executor": executor}, "run": {"engine": "run"}}
        rows = gossamer.sweep(task, grid=grid, learning_rate=0.3, **SETTINGS, **arguments[where])
    rows = rows.set_index(["method", "step"])
    columns = ["test_loss", "local_test_loss", "local_accuracy_min", "top", "top_std", "averaged_top"]
    for step in (3, 6) if where == "here" else (6,):
        expected, actual = (rows.loc[(name, step), columns].tolist() for name in ("d-psgd", "heavy_ball"))
        assert actual == pytest.approx(expected, abs=1e-5)


def test_parameter_is_tuned_only_for_its_rule_and_cached_with_it(task, capfd):
    def sweep(rule):
        grid = {"method": {"theirs": {"algorithm": "d-psgd"}, "ours": {"algorithm": rule}}}
        tune = {"gain": [1e4, 0.1], "minimize": "test_loss"}
        rows = gossamer.sweep(task, grid=grid, tune=tune, out="o", depends=[], **SETTINGS)
        assert rows[rows.final].tuned.fillna("").tolist() == ["", "gain 0.1"]
        return capfd.readouterr().err

    assert "ours" in sweep(heavy_ball)
    assert "ours" not in sweep(heavy_ball)
    log = sweep(functools.partial(heavy_ball, momentum=0.1))
    assert "ours" in log and "theirs" not in log


@pytest.mark.parametrize(
    "budget", [{"bytes": "20 kB"}, {"time": "0.9 s"}, {"bytes": "1 MB", "steps": 30}], ids=str
)
def test_budget_gives_a_rule_the_steps_and_the_schedule_of_the_built_in_algorithm(task, budget):
    settings = {"trainer.schedule.kind": "cosine", "network": {"latency": "3 ms"}, "points": 2}
    grid = {"algorithm": ["d-psgd", heavy_ball]}
    rows = gossamer.sweep(task, grid=grid, budget=budget, topology="ring", seeds=1, **settings)
    theirs, ours = rows[rows.final].to_dict("records")
    assert ours["step"] == theirs["step"] > 24
    assert ours["test_loss"] == pytest.approx(theirs["test_loss"], rel=1e-5)


def with_changing_sizes(peer, x, growth):
    for step in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        if step >= 30:
            x = peer.mix(x, bits=8000 * round(100 * growth ** (step - 30)))
        peer.report(x)


@pytest.mark.long
def test_budget_holds_if_the_costs_change_during_the_run(task):
    rows = gossamer.sweep(
        task,
        grid={"growth": [0.95, 1.02]},
        algorithm=with_changing_sizes,
        budget={"bytes": "3.5 MB"},
        topology="ring",
        seeds=1,
        out="out",
    )
    for row in rows[rows.final].itertuples():
        costs = itertools.accumulate(2 * (100 + 1000 * round(100 * row.growth**i)) for i in range(100))
        assert row.step == 30 + sum(cost <= 3.5e6 for cost in costs)
        assert 0.99 * row.bytes_sent < row.bytes_declared < row.bytes_sent <= 3.5e6
        assert gossamer.results(Path("out", row.directory)).runs.steps.item() == row.step


def test_budget_is_tuned_and_cached_with_the_rule(task):
    def final_step(budget):
        tune = {"gain": [1e40, 0.1], "minimize": "test_loss", "halving": 2}
        settings = {"topology": "ring", "seeds": 1, "points": 1, "depends": [], "out": "out"}
        row = gossamer.sweep(
            task, algorithm=heavy_ball, budget={"bytes": budget}, tune=tune, **settings
        ).iloc[-1]
        assert row.tuned == "gain 0.1"
        return row.step

    assert [final_step(each) for each in ("3200 B", "1 B")] == [10, 1]  # a step sends 2 messages of 160 bytes


@pytest.mark.long
def test_budget_of_bytes_needs_traffic(task):
    def alone(peer, x):
        for _ in peer.steps():
            peer.report(x)

    with pytest.raises(gossamer.Error, match="would never end; add `steps`"):
        gossamer.sweep(task, algorithm=alone, budget={"bytes": "1 kB"}, topology="ring", seeds=1)


def test_time_limit_of_the_trainer_points_to_budgets(task):
    with raises("trainer.time", "a `budget` of time"):
        gossamer.simulate(task, algorithm=heavy_ball, topology="ring", trainer={"time": "1 s"})


def test_parameter_has_no_effect_on_other_algorithms_unless_it_looks_like_a_config_key(task):
    algorithms = {"algorithm": ["d-psgd", heavy_ball]}
    rows = gossamer.sweep(task, grid=algorithms | {"gain": [1, 2]}, **SETTINGS)
    losses = rows[rows.final].test_loss.tolist()
    assert losses[0] == losses[1] == pytest.approx(losses[2], rel=1e-5) != losses[3]
    with raises("`momentum` is a parameter of another algorithm", "trainer.optimizer.momentum"):
        gossamer.sweep(task, grid=algorithms, momentum=0.5, **SETTINGS)


def test_tunes_parameters_without_defaults(task, capfd):
    def rule(peer, x, beta, gain):
        heavy_ball(peer, x, beta, gain)

    tune = {"beta": [0.5], "gain": [1e4, 0.1], "minimize": "test_loss"}
    rows = gossamer.sweep(task, algorithm=rule, tune=tune, **SETTINGS)
    assert rows.tuned.iloc[-1] == "beta 0.5, gain 0.1"
    capfd.readouterr()
    with raises("missing a required argument: 'beta'"):
        gossamer.sweep(task, grid={"algorithm": ["d-psgd", rule]}, tune={"gain": [0.1]}, **SETTINGS)
    assert not capfd.readouterr().err  # nothing has run
