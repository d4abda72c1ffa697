"""Simulated elastic jobs from which rank 0 is absent."""

import warnings

import pytest
import torch
from helpers.training import join, loss_of, mlp, rank, sgd

import gossamer

NETWORK = {"compute": "1 s"}
STEPS = 30


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warnings_of(train, faults):
    """Simulates three peers, and returns the text of each warning with the rank that has issued it."""
    issued = []
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: issued.append((rank(), str(message)))
        gossamer.simulate(train, 3, network=NETWORK, faults=faults)
    return issued


@pytest.mark.parametrize(
    ("membership", "first_members"),
    [
        ({"min_peers": 2}, [1, 2]),
        ({"force_restart": True}, [1, 2]),
        ({"min_peers": 1}, [0, 1, 2]),
        ({"min_peers": 3}, [0, 1, 2]),
    ],
)
def test_job_starts_without_rank_0_if_the_missing_peers_are_too_few_for_a_job(membership, first_members):
    last_call = {"last_call": "10 s"} if "min_peers" in membership else {}

    def train():
        model = mlp(seed=rank())
        optimizer = sgd(model)
        with join(model, optimizer, membership={"mode": "elastic", **last_call, **membership}) as gossip:
            members = {}
            for step in gossip.steps(STEPS):
                loss_of(model, step).backward()
                optimizer.step()
                members[step] = gossip.all_gather(gossip.rank)
        return members

    faults = {"late_starts": [{"peer": 0, "at": "40 s"}]}
    members = gossamer.simulate(train, 3, network=NETWORK, faults=faults).values[1]
    assert members[0] == first_members and members[STEPS - 1] == [0, 1, 2]


def test_first_member_warns_about_identical_batches():
    def train():
        model = mlp()
        optimizer = sgd(model)
        with join(
            model, optimizer, membership={"mode": "elastic", "min_peers": 2, "last_call": "1 s"}
        ) as gossip:
            for step in gossip.steps(STEPS):
                optimizer.zero_grad()
                loss_of(model, step, shard=0).backward()
                optimizer.step()

    issued = warnings_of(train, {"late_starts": [{"peer": 0, "at": "20 s"}]})
    assert [peer for peer, text in issued if "identical batches" in text] == [1]


def test_survivor_takes_over_the_checks():
    def train():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, membership="elastic") as gossip:
            for step in gossip.steps(STEPS):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
                if step == STEPS - 2:
                    with torch.no_grad():
                        loss_of(model.eval(), step)
                    model.train()

    issued = warnings_of(train, {"crashes": [{"peer": 0, "at": "5 s"}]})
    assert [peer for peer, text in issued if "evaluating one peer's local model" in text] == [1]
