"""A sweep compares rules with each other and with the built-in algorithms."""

import functools
from concurrent.futures import ThreadPoolExecutor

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


def test_budget_of_bytes_is_refused(task):
    with raises("need a built-in algorithm"):
        gossamer.sweep(task, algorithm=heavy_ball, budget={"bytes": "1 kB"})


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
