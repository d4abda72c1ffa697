"""The rules of examples/research, against NumPy and the built-in algorithms."""

import math
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.training import flat, rank
from torch.nn.utils import vector_to_parameters

import gossamer

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "research"
sys.path.append(str(EXAMPLES))

import a2cid2  # noqa: E402
import clipped_gossip  # noqa: E402
import teleportation  # noqa: E402

PEERS, STEPS, LR = 8, 10, 0.2
OPTIMA = np.random.default_rng(0).normal(size=(PEERS, 3))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def vector(values):
    model = torch.nn.Linear(len(values), 1, bias=False)
    vector_to_parameters(torch.tensor(values, dtype=torch.float32), model.parameters())
    return model


def descend(model):
    """Takes a gradient step on this peer's quadratic."""
    with torch.no_grad():
        model.weight -= LR * (model.weight - torch.tensor(OPTIMA[rank()]).float())


def test_teleportation_equals_numpy():
    active = 4

    def peer():
        with gossamer.join(model := vector([0, 0, 0]), algorithm="custom") as gossip:
            rule = teleportation.Teleportation(gossip, active)
            for step in gossip.steps(STEPS):
                if rule.move(step):
                    descend(model)
                gossip.end_step(LR)
                rule.mix()
            local = flat(model)
        return local, flat(model)

    ring = (np.eye(active) + np.roll(np.eye(active), 1, 0) + np.roll(np.eye(active), -1, 0)) / 3
    models = np.zeros((active, 3))
    for step in range(STEPS):
        holders = np.random.default_rng(step).permutation(PEERS)[:active]
        models = ring @ (models - LR * (models - OPTIMA[holders]))
    local, averaged = map(np.stack, zip(*gossamer.simulate(peer, PEERS).values))
    np.testing.assert_allclose(local[holders], models, atol=1e-6)
    np.testing.assert_allclose(averaged, [models.mean(0)] * PEERS, atol=1e-6)


@pytest.mark.parametrize("sent", [50.0, math.inf])
def test_clipped_gossip_equals_numpy(sent):
    radius, attackers = 0.3, [2, 5]

    def peer():
        with gossamer.join(model := vector([0, 0, 0]), None, "custom", "complete") as gossip:
            attack = (lambda x: torch.full_like(x, sent)) if gossip.rank in attackers else None
            for step in gossip.steps(STEPS):
                descend(model)
                gossip.end_step(LR)
                clipped_gossip.mix(gossip, step, radius, attack)
            return flat(model)

    honest = np.delete(np.arange(PEERS), attackers)
    models = np.zeros((len(honest), 3))
    for _ in range(STEPS):
        models -= LR * (models - OPTIMA[honest])
        messages = np.vstack([models, np.full((len(attackers) * math.isfinite(sent), 3), sent)])
        differences = messages - models[:, None]
        lengths = np.linalg.norm(differences, axis=2, keepdims=True)
        models += (differences * radius / np.maximum(lengths, radius)).sum(1) / PEERS
    np.testing.assert_allclose(np.stack(gossamer.simulate(peer, PEERS).values)[honest], models, atol=1e-6)


def test_asynchronous_rule_keeps_up_with_ad_psgd():
    seconds = {
        algorithm: gossamer.simulate(
            lambda algorithm=algorithm: a2cid2.train(algorithm, steps=40), 4, network=a2cid2.NETWORK
        ).runs.seconds.item()
        for algorithm in ("A2CiD2", "AD-PSGD")
    }
    assert seconds["A2CiD2"] <= 1.3 * seconds["AD-PSGD"]


@pytest.mark.long
def test_momentum_of_a2cid2_speeds_up_consensus():
    def peer(has_momentum):
        model = vector([math.cos(2 * math.pi * rank() / 16) + 1])
        with gossamer.join(model, None, "custom", "ring", init_sync=False, synchronization="async") as gossip:
            rule = a2cid2.A2CiD2(gossip)
            if not has_momentum:
                rule.alpha = 1 / 2
            for _ in gossip.steps(120):
                gossip.end_step(0)
                rule.mix()
            rule.settle()
            return model.weight.item()

    plain, accelerated = (
        np.array(
            gossamer.simulate(peer, 16, params={"has_momentum": flag}, network={"latency": "1 ms"}).values
        )
        for flag in (False, True)
    )
    assert plain.mean() == pytest.approx(1, abs=1e-5)
    assert accelerated.mean() == pytest.approx(1, abs=0.01)
    assert accelerated.std() < plain.std() / 4


def test_asynchronous_rule_runs_in_real_processes():
    results = gossamer.launch(a2cid2.train, 2, params={"algorithm": "A2CiD2", "steps": 100})
    assert results.runs.accuracy.item() > 0.6 and results.runs.bytes_sent.item() > 0


def run_example(name):
    """Returns the final results by algorithm."""
    results = runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")["results"]
    assert Path(f"{name}.svg").exists()
    return results.runs.set_index("algorithm")


@pytest.mark.long
def test_a2cid2_example():
    runs = run_example("a2cid2")
    assert runs.seconds["A2CiD2"] <= 1.3 * runs.seconds["ad-psgd"] < runs.seconds["d-psgd"] / 4
    assert runs.accuracy.min() > 0.8


@pytest.mark.long
def test_teleportation_example():
    runs = run_example("teleportation")
    assert runs.bytes_sent["Teleportation"] < runs.bytes_sent["d-psgd"] / 3
    assert runs.accuracy["Teleportation"] > 0.8


@pytest.mark.long
def test_clipped_gossip_example():
    accuracy = run_example("clipped_gossip").accuracy
    assert accuracy["no defence"] < 0.3 and accuracy["ClippedGossip"] > accuracy["no attack"] - 0.05
