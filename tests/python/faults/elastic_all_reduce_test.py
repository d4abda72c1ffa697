"""All-reduce with elastic membership."""

import warnings

import pytest
import torch
from helpers.training import assert_close, flat, raises

import gossamer

ELASTIC = {"algorithm": "all-reduce", "membership": {"mode": "elastic"}}
PEERS = 3


def train(kind, steps, settings=None, directory=None, history=None):
    """Returns the final weights. Without settings, one process trains on the batches of all peers."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 4)
    optimizer = kind(model.parameters(), lr=0.05)

    def backward(step, ranks):
        inputs = torch.randn(PEERS, 4, 8, generator=torch.Generator().manual_seed(step))[ranks]
        optimizer.zero_grad()
        (model(inputs) - inputs[..., :4]).square().mean().backward()

    if settings is None:
        for step in range(steps):
            backward(step, slice(None))
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        return flat(model)
    with gossamer.join(model, optimizer, out=None, **settings) as gossip:
        if directory:
            gossip.resume(directory)
        for step in gossip.steps(steps):
            backward(step, gossip.rank)
            gossip.clip_grad_norm_(0.5)
            optimizer.step()
            if history is not None:
                history.append(gossip.all_gather(flat(model)))
        if directory:
            gossip.save(directory)
    return flat(model)


@pytest.mark.parametrize("kind", [torch.optim.Adadelta, torch.optim.AdamW])
def test_equals_one_process_with_the_combined_batch_across_a_restart(kind, tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        gossamer.simulate(lambda: train(kind, 30, ELASTIC, tmp_path), PEERS)
        results = gossamer.simulate(lambda: train(kind, 40, ELASTIC, tmp_path), PEERS)
    for weights in results.values:
        assert_close(weights, train(kind, 40), 1e-5)


@pytest.mark.parametrize("victim", [0, 2])
def test_replicas_stay_identical_through_a_crash_and_a_return(victim):
    def run():
        history = []
        weights = train(torch.optim.AdamW, 120, ELASTIC, history=history)
        assert all(torch.equal(replica, replicas[0]) for replicas in history for replica in replicas)
        assert_close(weights[:32], torch.eye(4, 8).flatten(), 0.05)
        return list(map(len, history))

    faults = {"crashes": [{"peer": victim, "at": "30 s", "restart_after": "20 s"}]}
    members = gossamer.simulate(run, PEERS, network={"compute": "1 s"}, faults=faults).values[1]
    assert (members[0], min(members), members[-1]) == (PEERS, PEERS - 1, PEERS)


@pytest.mark.parametrize("setting", [{"compression": "bf16"}, {"overlap": "delayed"}], ids=str)
def test_rejects_settings_that_it_would_ignore(setting):
    with raises(*setting, "membership.mode"):
        gossamer.simulate(lambda: train(torch.optim.SGD, 1, ELASTIC | setting), PEERS)
