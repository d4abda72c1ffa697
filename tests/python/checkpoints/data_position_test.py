"""A resumed job uses each sample of an epoch once, or fails before it takes a step."""

import collections
import contextlib
import multiprocessing
import random
import signal
from pathlib import Path

import numpy
import pytest
import torch
from helpers.processes import LOST, run_peers
from helpers.training import raises, sgd
from launching import launch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import gossamer

SAMPLES, EPOCHS, PEERS = 24, 2, 2  # 6 batches of 2 per peer and epoch


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Stream(IterableDataset):
    def __init__(self, gossip, shuffle):
        self.shard, self.shuffle = range(gossip.rank, SAMPLES, gossip.world_size), shuffle
        self.generator = numpy.random.default_rng(gossip.rank)

    def __iter__(self):
        items = list(self.shard)
        if self.shuffle == "global":
            random.shuffle(items)
        if self.shuffle == "own":
            self.generator.shuffle(items)
        while items:  # a shuffle buffer shares its generator with the model's dropout
            yield items.pop(int(torch.randint(len(items), ())) if self.shuffle == "buffer" else 0)


def make_loader(gossip, kind, batch_size=2):
    if kind == "sampler":
        sampler = StatefulDistributedSampler(range(SAMPLES), gossip.world_size, gossip.rank)
        return StatefulDataLoader(range(SAMPLES), batch_size, sampler=sampler)
    if kind == "shuffled":
        return StatefulDataLoader(range(gossip.rank, SAMPLES, gossip.world_size), batch_size, shuffle=True)
    if kind == "floats":
        return DataLoader(Stream(gossip, "own"), batch_size, collate_fn=torch.Tensor)
    return DataLoader(Stream(gossip, kind), batch_size)


@contextlib.contextmanager
def job(stop_after=None, before_step=lambda gossip: None, exact_steps=2):
    """Yields the handle and a function that takes a step and records its samples."""
    model = nn.Sequential(nn.Dropout(), nn.Linear(4, 1))
    optimizer = sgd(model)
    with (
        contextlib.suppress(SystemExit),
        gossamer.join(model, optimizer, out="out", exact_steps=exact_steps) as gossip,
        open(f"samples-{gossip.rank}", "a", buffering=1) as record,
    ):

        def step(epoch, batch):
            before_step(gossip)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
            for sample in (torch.cat(batch) if isinstance(batch, list) else batch).tolist():
                print(epoch, int(sample), file=record)
            if gossip.step == stop_after:
                gossip.request_stop()

        yield gossip, step


def run_epochs(kind, batch_size=2, group=None, repeat=False, **events):
    with job(**events) as (gossip, step):
        loader = make_loader(gossip, kind, batch_size)
        for epoch, batches in gossip.epochs(loader, EPOCHS, batches_per_step=group, repeat_epoch=repeat):
            for batch in batches:
                step(epoch, batch)


def uses():
    lines = (line for file in Path().glob("samples-*") for line in file.read_text().splitlines())
    return collections.Counter(tuple(map(int, line.split())) for line in lines)


def each_once(epochs=EPOCHS):
    return {(epoch, sample): 1 for epoch in range(epochs) for sample in range(SAMPLES)}


@pytest.mark.long_except("4-shuffled")
@pytest.mark.parametrize("kind", ["sampler", "shuffled", "global"])
@pytest.mark.parametrize("group", [None, 4])
def test_job_that_stops_repeatedly_uses_each_sample_once(kind, group):
    for stop_after in (2, 3) if group else (6, 8):  # includes the end of the first epoch
        launch(run_epochs, PEERS, kind, group=group, stop_after=stop_after)
    launch(run_epochs, PEERS, kind, group=group)
    assert uses() == each_once()


def test_stateful_sampler_repeats_a_step_that_failed_in_a_later_epoch():
    arrived = multiprocessing.Barrier(PEERS)

    def fail(gossip):
        if gossip.step == 8:
            arrived.wait()  # a peer that is still in the previous step would save before it
            if gossip.rank == 1:
                raise NameError("a bug")

    with raises("NameError"):
        launch(run_epochs, PEERS, "sampler", before_step=fail, exact_steps=100)
    launch(run_epochs, PEERS, "sampler", exact_steps=100)
    assert uses() == each_once()


@pytest.mark.long_except("global-changes2")
@pytest.mark.parametrize(
    ("kind", "changes"),
    [("own", {}), ("buffer", {}), ("global", {"batch_size": 4}), ("global", {"group": 2})],
)
def test_stream_that_cannot_be_replayed_is_rejected_or_repeated(kind, changes):
    launch(run_epochs, PEERS, kind, stop_after=8)
    before = uses()
    assert SAMPLES < before.total() < 2 * SAMPLES
    with raises("ConfigError", "repeat_epoch=True"):
        launch(run_epochs, PEERS, kind, **changes)
    assert uses() == before
    launch(run_epochs, PEERS, kind, repeat=True, **changes)
    assert uses() - before == {(1, sample): 1 for sample in range(SAMPLES)}


@pytest.mark.quick
def test_other_floating_point_values_are_reported(caplog):
    def warns(**events):
        run_epochs("floats", **events)
        return "other floating-point values" in caplog.text

    assert launch(warns, PEERS, stop_after=8) == [False] * PEERS
    assert launch(warns, PEERS) == [True] * PEERS


def run_steps(resumes_first, **events):
    with job(**events) as (gossip, step):
        loader = make_loader(gossip, "sampler")
        gossip.register_state(loader=loader)
        if resumes_first:
            gossip.resume("out/checkpoints")
        batches = iter(loader)
        for _ in gossip.steps(len(loader)):
            step(0, next(batches))


def test_registered_loader_continues_only_where_its_state_applies():
    launch(run_steps, PEERS, False, stop_after=3)
    with raises("ConfigError", "call resume"):
        launch(run_steps, PEERS, False)
    with raises("ConfigError", "saved by 2 processes"):
        launch(run_steps, PEERS + 1, True)
    launch(run_steps, PEERS, True)
    assert uses() == each_once(epochs=1)


@pytest.mark.full
def test_killed_peer_with_a_shorter_shard_continues_at_the_step_of_the_job():
    lengths = 20, 10

    def run(rank, fails):
        model = nn.Linear(1, 1)
        with gossamer.join(model, optimizer := sgd(model), exact_steps=0, out="out") as gossip:
            for _, batches in gossip.epochs(range(lengths[rank]), 1, allow_uneven=True):
                for batch in batches:
                    assert batch == gossip.step
                    if fails and (rank, batch) == (1, 6):
                        signal.raise_signal(signal.SIGKILL)
                    Path(f"batch-{rank}-{batch}-{fails}").touch()
                    optimizer.step()

    assert run_peers(lambda rank: run(rank, True), 2) == [LOST, -signal.SIGKILL]
    assert run_peers(lambda rank: run(rank, False), 2) == [0, 0]
    assert Path("batch-1-9-False").exists() and not Path("batch-1-0-False").exists()
