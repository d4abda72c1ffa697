"""gossamer.launch() runs the same call as gossamer.simulate(), in real processes."""

import os
import random
from pathlib import Path

import numpy
import pytest
import torch
from helpers.training import assert_identical, flat, raises

import gossamer
from gossamer import ConfigError


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(lr=0.1, steps=6, out=""):
    """Draws from every global generator, and seeds none."""
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with gossamer.join(model, optimizer, "d-psgd", "complete", out=out) as gossip:
        for _ in gossip.steps(steps):
            optimizer.zero_grad()
            loss = (model(torch.randn(8, 4)) - numpy.random.rand() - random.random()).square().mean()
            loss.backward()
            optimizer.step()
            gossip.log(loss=loss)
        return flat(model)


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"seed": 5, "topology": "random-matching", "params": {"lr": 0.2}},
        {"seed": 2, "algorithm": "choco-sgd", "topology": "ring", "compression": "qsgd"},
        {"seed": 3, "algorithm": "auto", "exact_steps": 2},
    ],
    ids=str,
)
def test_same_call_gives_the_same_results(arguments):
    simulated, real = (start(train, **arguments) for start in (gossamer.simulate, gossamer.launch))
    assert_identical(real.values, simulated.values)
    assert set(simulated.labels) - set(real.labels) == {"network"}
    columns = ["algorithm", "topology", "compression", "seed", "step", "loss"]
    assert real.curves[columns].equals(simulated.curves[columns])


def test_seed_selects_the_run():
    first, second = (gossamer.launch(train, 2, seed=seed).values[0] for seed in (1, 2))
    assert not torch.equal(first, second)


def test_out_keeps_the_results():
    results = gossamer.launch(train, topology=gossamer.Topology("ring", 3), out="run", params={"lr": 0.2})
    assert len(results.values) == 3 and Path("run/model.safetensors").exists()
    assert gossamer.results("run").curves.equals(results.curves)
    with raises("force"):
        gossamer.launch(train, 3, out="run")
    gossamer.launch(train, 3, out="run", force=True)


def test_function_keeps_its_own_directory():
    params = {"out": "own"}
    gossamer.simulate(train, 2, params=params)
    gossamer.launch(train, 2, params=params, out="other")
    assert not Path("own").exists()

    results = gossamer.launch(train, 2, params=params)
    assert Path("own/model.safetensors").exists()
    assert gossamer.results("own").curves.loss.equals(results.curves.loss)
    with raises("own has the results", "force=True"):
        gossamer.launch(train, 2, params=params)
    assert gossamer.launch(train, 2, params=params | {"steps": 3}, force=True).runs.steps.item() == 3


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_failed_run_is_not_continued_under_other_labels(start):
    def count(checkpoints=None):
        model = torch.nn.Linear(1, 1)
        with gossamer.join(model, None, "d-psgd", checkpoint={"every": "2 steps"}) as gossip:
            if checkpoints:
                gossip.resume(checkpoints)
            first_step = gossip.step
            for step in gossip.steps(8):
                if step == 7 and not checkpoints:
                    raise ValueError("out of data")
                gossip.end_step(0.1)
        return first_step

    with raises("out of data"):
        start(count, 2, out="run")
    for force in False, True:
        with raises("unfinished run", kind=ConfigError):
            start(train, 2, out="run", force=force)
    assert min(start(count, 2, params={"checkpoints": "run/checkpoints"}).values) >= 2


def test_function_need_not_join():
    assert gossamer.launch(lambda: os.environ["RANK"], 3).values == ["0", "1", "2"]


def test_second_run_needs_force():
    def twice():
        return train(steps=2), train(steps=3)

    with raises("second run", "force=True", kind=ConfigError):
        gossamer.launch(twice, 2)
    assert gossamer.launch(twice, 2, force=True).runs.steps.item() == 3


@pytest.mark.parametrize(
    ("arguments", "fragment"),
    [
        ({"network": {"latency": "1 ms"}}, "remove `network`"),
        ({"faults": {"loss": 0.1}}, "remove `faults`"),
        ({"lr": 0.1}, "params={'lr': ...}"),
        ({"peers": 0}, "peers"),
    ],
)
def test_invalid_arguments(arguments, fragment):
    with raises(fragment, kind=ConfigError):
        gossamer.launch(train, **arguments)


def test_is_refused_in_a_simulation():
    with raises("launch()"):
        gossamer.simulate(lambda: gossamer.launch(print))


def test_sweep_can_use_either():
    def returns_the_pid(lr):
        train(lr)
        return {"parent": os.getppid()}

    arguments = {"peers": 2, "grid": {"lr": [0.1, 0.2]}, "seeds": 1, "progress": False}
    simulated, real = (
        gossamer.sweep(returns_the_pid, engine=engine, **arguments) for engine in ("simulate", "run")
    )
    assert real[["lr", "step", "loss"]].equals(simulated[["lr", "step", "loss"]])
    assert set(simulated.parent.dropna()) == {os.getpid()} and os.getpid() not in set(real.parent)
    with raises("remove `network`", kind=ConfigError):
        gossamer.sweep(train, engine="run", network={"latency": "1 ms"}, **arguments)
