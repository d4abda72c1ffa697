"""The rules of examples/research, against the built-in algorithms and known optima."""

import math
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.training import rank
from torch.nn.utils import vector_to_parameters

import gossamer

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "research"
sys.path.append(str(EXAMPLES))

import a2cid2  # noqa: E402


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def vector(values):
    model = torch.nn.Linear(len(values), 1, bias=False)
    vector_to_parameters(torch.tensor(values, dtype=torch.float32), model.parameters())
    return model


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
    results = runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")["results"]
    assert Path(f"{name}.svg").exists()
    return results


@pytest.mark.long
def test_a2cid2_example():
    runs = run_example("a2cid2").runs.set_index("algorithm")
    assert runs.seconds["A2CiD2"] <= 1.3 * runs.seconds["ad-psgd"] < runs.seconds["d-psgd"] / 4
    assert runs.accuracy.min() > 0.8


@pytest.mark.long
def test_gradient_tracking_example():
    distances = run_example("gradient_tracking").peers.groupby("algorithm").distance_to_optimum
    assert distances.max()["gradient_tracking"] < 1e-12 and distances.min()["gradient_descent"] > 0.01


@pytest.mark.long
def test_learned_graph_example():
    results = run_example("learned_graph")
    accuracy = results.peers.groupby("algorithm").accuracy.mean()
    assert accuracy["learned_graph"] > 0.8 and accuracy["d-psgd"] < 0.6
    chances = torch.stack(results.values[:12])
    assert chances[::2, 1::2].max() < 0.02 and chances[1::2, ::2].max() < 0.02
