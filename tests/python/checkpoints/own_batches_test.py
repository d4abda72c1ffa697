"""``epochs()`` yields the batches of the script's loader, or refuses the loader before the first step."""

import contextlib
import itertools
import subprocess
import sys

import pytest
import torch
from helpers.loaders import KeepsIterator, Prefetcher
from helpers.training import raises, scalar_model, sgd
from launching import launch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

import gossamer

DATA, PEERS, EPOCHS = range(48), 2, 3


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    optimizer.step()


def read(create, adjust=lambda sampler, epoch: None, stop=None, **options):
    """Returns the epochs and samples of this process's steps. ``create`` returns a loader and its sampler."""
    optimizer, seen = sgd(model := scalar_model()), []
    with contextlib.suppress(SystemExit), gossamer.join(model, optimizer, exact_steps=2) as gossip:
        if stop is not None:
            gossip.resume("checkpoints")
        loader, sampler = create(gossip.rank)
        for epoch, batches in gossip.epochs(loader, EPOCHS, **options):
            adjust(sampler, epoch)
            for batch in batches:
                seen.append((epoch, batch.tolist()))
                take_step(model, optimizer)
                if gossip.step == stop:
                    gossip.request_stop()
    return seen


def read_as_under_ddp(create, rank, adjust=lambda sampler, epoch: None):
    (loader, sampler), seen = create(rank), []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        adjust(sampler, epoch)
        seen += [(epoch, batch.tolist()) for batch in loader]
    return seen


def plain(rank, drop_last=False):
    sampler = DistributedSampler(DATA, PEERS, rank, drop_last=drop_last)
    return DataLoader(DATA, 4, sampler=sampler), sampler


def wrapped(rank):
    loader, sampler = plain(rank)
    return Prefetcher(Prefetcher(loader)), sampler


def with_length(samples):
    def create(rank):
        loader, sampler = plain(rank, drop_last=samples < 24)
        sampler.num_samples, sampler.total_size = samples, samples * PEERS
        return loader, sampler

    return create


def keeping(rank):
    sampler = DistributedSampler(DATA, PEERS, rank)
    return KeepsIterator(DATA, 4, sampler=sampler, num_workers=1), sampler


def rotate(sampler, epoch):
    sampler.rank = (sampler.rank + 1) % PEERS


def grow(sampler, epoch):
    sampler.num_samples = 24 + 4 * epoch
    sampler.total_size = sampler.num_samples * PEERS


@pytest.mark.parametrize(
    ("create", "adjust"),
    [(wrapped, ()), (with_length(10), ()), (with_length(30), ()), (plain, [rotate]), (wrapped, [grow])],
    ids=["wrapped", "shortened", "lengthened", "rotating", "growing"],
)
def test_batches_are_those_of_the_loader(create, adjust):
    seen = gossamer.simulate(lambda: read(create, *adjust), PEERS).values
    assert seen == [read_as_under_ddp(create, rank, *adjust) for rank in range(PEERS)]


@pytest.mark.long_except("14")
@pytest.mark.parametrize("stop", [3, 12, 14])
def test_loader_that_keeps_its_iterator_resumes_with_its_batches(stop):
    before, after = launch(read, PEERS, keeping, stop=stop), launch(read, PEERS, keeping, stop=-1)
    for rank in range(PEERS):
        assert len(before[rank]) == stop
        assert before[rank] + after[rank] == read_as_under_ddp(keeping, rank)


def test_kept_iterator_whose_order_is_lost_is_refused():
    def create(rank):
        return KeepsIterator(DATA[rank::PEERS], 4, shuffle=True, num_workers=1), None

    launch(read, PEERS, create, stop=14)
    with raises("ConfigError", "repeat_epoch=True"):
        launch(read, PEERS, create, stop=-1)


def test_replaced_sampler_is_refused():
    def create(rank):
        loader, _ = plain(rank)
        return loader, loader.batch_sampler

    def replace(batches, epoch):
        batches.sampler = RandomSampler(DATA)

    with raises("replaced the DistributedSampler"):
        gossamer.simulate(lambda: read(create, replace), PEERS)


def test_accepted_data_of_another_length_begins_the_epoch_again(monkeypatch):
    def larger(rank):
        return DataLoader(range(80), 4, sampler=DistributedSampler(range(80), PEERS, rank)), None

    launch(read, PEERS, plain, stop=8)
    monkeypatch.setenv("GOSSAMER_CHECKPOINT_ACCEPT_CHANGED_JOB", "true")
    steps = itertools.chain(*launch(read, PEERS, larger, stop=-1))
    assert sorted(sample for epoch, batch in steps if epoch == 1 for sample in batch) == list(range(80))


def count_steps(batches, epochs=(2, 2), equalizes=False, settings=None, **options):
    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, **settings or {}) as gossip:
            shard = range(batches[gossip.rank])
            sampler = RandomSampler(shard, num_samples=gossip.all_reduce(len(shard), "max"))
            loader = DataLoader(shard, sampler=sampler if equalizes else None)
            for _, steps in gossip.epochs(loader, epochs[gossip.rank], **options):
                for _ in steps:
                    taken[gossip.rank] += 1
                    take_step(model, optimizer)

    taken = [0, 0]
    with contextlib.suppress(gossamer.ConfigError):
        gossamer.simulate(run, PEERS)
    return taken


@pytest.mark.filterwarnings("ignore:all peers appear")
@pytest.mark.parametrize(
    ("batches", "options", "expected"),
    [
        ((4, 6), {}, [0, 0]),
        ((97, 100), {}, [0, 0]),
        ((0, 4), {}, [0, 0]),
        ((4, 5), {}, [8, 10]),
        ((98, 100), {"epochs": (1, 1)}, [98, 100]),
        ((4, 6), {"equalizes": True}, [12, 12]),
        ((4, 6), {"allow_uneven": True}, [8, 12]),
        ((4, 6), {"epochs": (3, 2)}, [12, 12]),
        ((4, 6), {"settings": {"algorithm": "ad-psgd"}}, [8, 12]),
    ],
)
def test_unequal_shards_are_refused_before_the_first_step(batches, options, expected):
    assert count_steps(batches, **options) == expected


def test_error_about_unequal_shards_names_both_remedies():
    with raises(
        "4 steps on rank 0 and 6 on rank 1", "RandomSampler(shard, num_samples=", "allow_uneven=True"
    ):
        gossamer.simulate(lambda: read(lambda rank: (DataLoader(range(4 + 2 * rank)), None)), PEERS)


SCRIPT = """
import gossamer, torch
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gossamer.join(model, optimizer, {settings}) as gossip:
    sampler = DistributedSampler(range(8), {replicas})
    for _, batches in gossip.epochs(DataLoader(range(8), 2, sampler=sampler), 1):
        for batch in batches:
            print("a step", flush=True)
            model(batch[:, None].float()).sum().backward()
            optimizer.step()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "replicas", "steps"),
    [("", "", 0), ("", "gossip.world_size, gossip.rank", 4), ("node_group=gossamer.node_group()", "", 8)],
)
def test_sampler_that_spans_one_machine_needs_one_of_two_remedies(settings, replicas, steps, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.format(settings=settings, replicas=replicas))
    command = [sys.executable, "-m", "gossamer", "run", "--peers=2", "--nproc-per-node=1", "--"]
    done = subprocess.run([*command, sys.executable, "train.py"], capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert (done.returncode == 0, output.count("a step\n")) == (steps > 0, steps), output
    assert steps or ("gossip.world_size, gossip.rank" in output and "node_group=" in output)
