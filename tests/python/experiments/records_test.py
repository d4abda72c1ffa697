"""Tests what the records of a simulated run say about its neighbours, and where results() finds them."""

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import gossamer
from gossamer._experiments.statistics import read_curves

PEERS, STEPS = 8, 30
# The others' payloads reach the straggler before it has begun their round.
NETWORK = {"stragglers": [{"peer": 2, "factor": 3}]}
# A drift that is too small to change any time, but which only the engine simulates.
NEEDS_ENGINE = {"clocks": {"drift": 1e-15}}


def simulate(topology="ring", **arguments):
    task = gossamer.Task(nn.Linear(3, 1), mse_loss, *[(torch.ones(64, 3), torch.ones(64, 1))] * 2)
    trainer = {"steps": STEPS, "batch_size": 4, "optimizer": {"learning_rate": 0.01}}
    return gossamer.simulate(task, PEERS, algorithm="d-psgd", topology=topology, trainer=trainer, **arguments)


@pytest.mark.parametrize("network", [NETWORK, NETWORK | NEEDS_ENGINE], ids=["lockstep", "engine"])
def test_staleness_counts_the_rounds_since_each_neighbour_sent(network):
    metrics = simulate("one-peer-hypercube", network=network).metrics
    assert len(metrics) == PEERS * (1 + STEPS)
    for row in metrics.itertuples():
        # In round r, a peer's partner differs from it in bit r mod 3.
        expected = {str(row.peer ^ (1 << (past % 3))): row.round - 1 - past for past in range(row.round)}
        assert row.staleness == expected, row


def test_staleness_on_a_random_graph_lists_only_the_latest_senders():
    lockstep, engine = (
        simulate("random-matching", network=network).metrics for network in (NETWORK, NETWORK | NEEDS_ENGINE)
    )
    assert list(lockstep.staleness) == list(engine.staleness)
    senders = lockstep.query("step > 0").set_index(["step", "peer"]).staleness
    for (step, peer), staleness in senders.items():
        (partner,) = staleness
        assert senders[step, int(partner)] == {str(peer): 0}


@pytest.mark.parametrize("name", ["first", "0123456789abcdef" * 2])
def test_folder_called_trials_does_not_make_a_sweep(name, tmp_path):
    simulate(out=tmp_path / "trials" / name)
    assert list(gossamer.results(tmp_path).runs.run) == [f"trials/{name}"]
    assert read_curves(tmp_path).step.max() == STEPS
