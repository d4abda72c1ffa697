"""The room that an invited elastic job keeps for later machines."""

import contextlib
import json
import time
from pathlib import Path

import numpy
import pytest
import torch
from helpers.elastic_job import Job, read, records, wait_until
from helpers.training import mlp, sgd
from launching import launch
from torch.utils.data import DataLoader, DistributedSampler

import gossamer

TIMEOUTS = {"heartbeat_interval": "100 ms"}
SAMPLES, BATCH_SIZE = 24, 2


@pytest.fixture(autouse=True)
def invited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_INVITED", "1")


@pytest.fixture
def job():
    with contextlib.ExitStack() as cleanup:
        yield Job(cleanup)


@pytest.mark.long_except("3-one-bit-gossip")
@pytest.mark.parametrize("algorithm", ["one-bit-gossip", "choco-sgd", "d-psgd"])
@pytest.mark.parametrize("peers", [2, 3, 5])
def test_unused_room_changes_nothing(algorithm, peers):
    def train(membership):
        model = numpy.zeros(1000, "float32")
        settings = {"preset": "tuned", "exact_steps": 2, "timeouts": TIMEOUTS, "out": None}
        session = gossamer.Session(
            model, algorithm=algorithm, membership={"mode": "elastic", **membership}, **settings
        )
        random = numpy.random.default_rng(session.rank)
        for _ in session.steps(12):
            model += random.standard_normal(model.size, "float32")
            session.exchange(model, 0.1)
        local = model.tolist()
        session.finish(model)
        return f"max_peers: {2 * peers}" in session.config, session.world_size, local

    with_room, without = (launch(train, peers, membership) for membership in ({}, {"max_peers": 0}))
    for own, expected in zip(with_room, without, strict=True):
        assert own[:2] == (True, peers) and expected[:2] == (False, peers)
        numpy.testing.assert_allclose(own[2], expected[2], atol=1e-5)  # a hop without edges may round again
    assert not numpy.allclose(with_room[0][2], with_room[1][2], atol=0.1)


def test_asynchronous_peers_do_not_make_up_the_steps_of_unused_room():
    def train(total):
        model = numpy.zeros(8, "float32")
        settings = {"membership": "elastic", "exact_steps": 2, "timeouts": TIMEOUTS, "out": None}
        session = gossamer.Session(model, algorithm="ad-psgd", **settings)
        session.resume("saved")
        taken = 0
        for _ in session.steps(total):
            time.sleep(0.005)
            session.exchange(model, 0.1)
            taken += 1
        session.finish(model)
        return taken

    for total in 60, 120:  # the second job resumes
        assert numpy.mean(launch(train, 3, total)) == pytest.approx(60, abs=6)


def train_in_epochs(make_loader, algorithm="auto"):
    """Records the samples of each epoch and its members, until the file "done" exists."""
    model = mlp()
    optimizer = sgd(model)
    settings = {"membership": "elastic", "preset": "tuned", "exact_steps": 0, "timeouts": TIMEOUTS}
    with gossamer.join(model, optimizer, algorithm, out=None, **settings) as gossip:
        for epoch, batches in gossip.epochs(make_loader(gossip.rank, gossip.world_size), 10**6):
            samples = []
            for batch in batches:
                samples += batch.tolist()
                optimizer.zero_grad()
                model(torch.randn(4, 6)).square().mean().backward()
                optimizer.step()
                time.sleep(0.02)
            members, done = zip(*gossip.all_gather((gossip.rank, Path("done").exists())), strict=True)
            with open(f"epochs-{gossip.rank}", "a") as file:
                file.write(json.dumps([epoch, members, samples]) + "\n")
            if any(done):
                break


def add_third_machine(job):
    job.start(0, 1, peers=2)
    wait_until(lambda: read("epochs-0"))
    job.start(2, peers=3, GOSSAMER_INITIAL_PEERS=2)


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
def test_later_machine_has_epochs_of_the_same_length_with_its_own_samples(job, algorithm):
    def make_loader(rank, world_size):
        data = range(SAMPLES)
        return DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data, world_size, rank))

    job.function = lambda: train_in_epochs(make_loader, algorithm)
    add_third_machine(job)
    wait_until(lambda: len(records("epochs-2")) >= 4)
    Path("done").touch()
    assert job.exit_codes() == [0, 0, 0]

    first, second, later = ({epoch: rest for epoch, *rest in records(f"epochs-{rank}")} for rank in range(3))
    assert max(first) == max(later) and first[max(first)][0] == [0, 1, 2]
    if algorithm != "ad-psgd":  # there, fast peers take over the batches of slow ones
        assert all(sorted(first[epoch][1] + second[epoch][1]) == list(range(SAMPLES)) for epoch in first)
        own = later[max(later)][1]
        assert len(own) == SAMPLES // 2 and own not in (first[max(later)][1], second[max(later)][1])


def test_later_machine_gets_its_share_of_a_balanced_epoch(job):
    samples = 240

    def train():
        model = mlp()
        optimizer = sgd(model)
        settings = {"membership": "elastic", "balance": "auto", "exact_steps": 0, "timeouts": TIMEOUTS}
        with gossamer.join(model, optimizer, out=None, **settings) as gossip:
            sampler = DistributedSampler(range(samples), gossip.world_size, gossip.rank)
            loader = DataLoader(range(samples), BATCH_SIZE, sampler=sampler)
            for epoch, lists in gossip.epochs(loader, 10**6, batches_per_step=4):
                used = []
                for batches in lists:
                    optimizer.zero_grad()
                    for batch in batches:
                        used += batch.tolist()
                        model(torch.randn(4, 6)).square().mean().div(4).backward()
                        time.sleep(0.005)
                    optimizer.step()
                with open(f"epochs-{gossip.rank}", "a") as file:
                    file.write(json.dumps([epoch, used]) + "\n")
                if any(gossip.all_gather(Path("done").exists())):
                    break

    job.function = train
    add_third_machine(job)
    wait_until(lambda: len(records("epochs-2")) >= 6)
    Path("done").touch()
    assert job.exit_codes() == [0, 0, 0]

    first, second, later = (dict(records(f"epochs-{rank}")) for rank in range(3))
    assert sorted(first[0] + second[0]) == list(range(samples))
    last = max(later)
    assert later[last] and sorted(first[last] + second[last] + later[last]) == list(range(samples))


@pytest.mark.long
def test_later_machine_with_shorter_epochs_is_refused(job, capfd):
    job.function = lambda: train_in_epochs(
        lambda rank, size: DataLoader(range(rank, SAMPLES, size), BATCH_SIZE)
    )
    add_third_machine(job)
    wait_until(lambda: not job.processes[2].is_alive())
    Path("done").touch()
    assert job.exit_codes() == [0, 0, 1]
    assert "its epochs have 4 steps and theirs 6" in capfd.readouterr().err
