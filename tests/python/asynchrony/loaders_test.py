"""Asynchronous peers share the steps of an epoch with every data loader that shuffles."""

import random

import numpy
import pytest
import torch
from helpers.training import scalar_model, sgd
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

import gossamer
from gossamer._data.own_pace import reshuffles
from gossamer._data.shared_pass import SamplerTap, SharedPass

DATA = range(80)


class Permuted:
    """A hand-written sampler. ``shuffle`` takes the indices and the number of completed passes."""

    def __init__(self, shuffle):
        self.shuffle = shuffle
        self.passes = 0

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        indices = list(DATA)
        self.shuffle(indices, self.passes)
        yield from indices
        self.passes += 1


def shuffle_within_buckets(indices, _):
    indices.sort(key=lambda index: (index // 16, numpy.random.random()))


SHUFFLED = {
    "shuffle": lambda: {"shuffle": True},
    "generator": lambda: {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
    "subset": lambda: {"sampler": SubsetRandomSampler(DATA)},
    "weighted": lambda: {"sampler": WeightedRandomSampler([1] * len(DATA), len(DATA))},
    "distributed": lambda: {"sampler": DistributedSampler(DATA, 1, 0)},
    "numpy": lambda: {"sampler": Permuted(lambda indices, _: numpy.random.shuffle(indices))},
    "sorted buckets": lambda: {"sampler": Permuted(shuffle_within_buckets)},
    "counting": lambda: {"sampler": Permuted(lambda indices, passes: random.Random(passes).shuffle(indices))},
}
ORDERED = {
    "sequential": dict,
    "distributed in order": lambda: {"sampler": DistributedSampler(DATA, 1, 0, shuffle=False)},
    "one permutation": lambda: {"sampler": Permuted(lambda indices, _: random.Random(0).shuffle(indices))},
}
LOADERS = SHUFFLED | ORDERED


@pytest.mark.parametrize("kind", LOADERS)
def test_finds_out_whether_a_loader_shuffles_without_changing_its_order(kind):
    def new_loader():
        torch.manual_seed(0)
        numpy.random.seed(0)
        return DataLoader(DATA, **LOADERS[kind]())

    expected = list(new_loader())
    loader = new_loader()
    assert reshuffles(loader) == (kind in SHUFFLED)
    assert list(loader) == expected


def test_does_not_read_an_endless_epoch():
    assert reshuffles(DataLoader(DATA, 4, sampler=RandomSampler(DATA, replacement=True, num_samples=10**15)))


def batches_by_epoch(kind, total=2, directory=None, make_loader=None):
    def run():
        optimizer = sgd(model := scalar_model())
        used = []
        with gossamer.join(model, optimizer, "ad-psgd") as gossip:
            if directory:
                gossip.resume(directory)
            loader = make_loader(gossip.rank) if make_loader else DataLoader(DATA, 4, **LOADERS[kind]())
            for _, batches in gossip.epochs(loader, total):
                used.append([])
                for batch in batches:
                    used[-1].append(batch.tolist())
                    model(torch.ones(1, 1) + gossip.rank).sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return used

    network = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 3}]}
    return gossamer.simulate(run, 2, network=network).values


@pytest.mark.long_except("weighted", "one permutation")
@pytest.mark.parametrize("kind", LOADERS)
def test_fast_peer_takes_over_only_shuffled_batches(kind):
    steps = [sum(map(len, epochs)) for epochs in batches_by_epoch(kind)]
    assert steps == (pytest.approx([60, 20], abs=3) if kind in SHUFFLED else [40, 40])


def test_sampler_that_counts_its_passes_advances_on_a_slow_peer():
    _, slow = batches_by_epoch("counting")
    loader = DataLoader(DATA, 4, **LOADERS["counting"]())
    for batches in slow:
        expected = [batch.tolist() for batch in loader]
        assert all(batch in expected for batch in batches)


def test_equal_generators_stay_equal_across_epochs_and_checkpoints(tmp_path):
    fast, slow = batches_by_epoch("generator", 3)
    assert len({tuple(epoch[0]) for epoch in fast}) == 3
    for many, few in zip(fast, slow, strict=True):
        assert all(batch in many[:20] for batch in few)

    batches_by_epoch("generator", 2, tmp_path)
    for resumed in batches_by_epoch("generator", 3, tmp_path):
        assert resumed[-1][0] in fast[2]


class CountingData:
    def __init__(self, size):
        self.size, self.loaded = size, 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        self.loaded += 1
        return index


class OtherLoader(DataLoader):
    pass


def shared_pass(loader, group, steps):
    tap = SamplerTap(loader)
    with tap.installed():
        return SharedPass(iter(loader), tap, len(loader), group, steps)


@pytest.mark.parametrize("group", [1, 2])
@pytest.mark.parametrize("further_pass", [False, True])
def test_pass_samples_all_of_a_long_sorted_order_and_loads_nothing_else(group, further_pass):
    data = CountingData(200_000)
    steps = range(100 if further_pass else 20_000 // group)
    stride = len(steps) // 100
    current = shared_pass(DataLoader(data, 10), group, steps)
    used = torch.cat([batch for step in steps[stride - 1 :: stride] for batch in current.take(step)])
    current.finish()
    assert torch.bincount(used // 2000).tolist() == [10 * group] * 100
    assert data.loaded == len(used)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (DataLoader, {}),
        (DataLoader, {"batch_size": None}),
        (DataLoader, {"num_workers": 1, "persistent_workers": True}),
        (OtherLoader, {}),
    ],
    ids=["plain", "unbatched", "workers", "subclass"],
)
def test_regular_pace_does_not_always_leave_out_the_same_batches(kind, options):
    loader, seen = kind(range(18), **options), set()
    for epoch in range(80):
        steps = range(18 * epoch, 18 * (epoch + 1))
        current = shared_pass(loader, 1, steps)
        used = [int(current.take(step)[0]) for step in steps[2::3]]
        current.finish()
        assert used == sorted(set(used))
        seen.update(used)
    assert seen == set(range(18))


def test_slow_peer_reaches_the_last_sorted_bucket_in_every_epoch(capfd):
    _, slow = batches_by_epoch("sorted buckets", 3)
    assert sum(map(len, slow)) < 40
    assert {batch[0] // 16 for batches in slow for batch in batches} == set(range(5))
    assert all(batches[-1][0] // 16 == 4 for batches in slow)
    assert "% of all steps" in capfd.readouterr().err  # nothing says how the data is divided


@pytest.mark.long_except("0")
@pytest.mark.parametrize("longer", [0, 1])
def test_shards_that_differ_by_one_batch_share_their_steps(longer, capfd):
    def make_loader(rank):
        return DataLoader(range(80 + (rank == longer)), 4, shuffle=True)

    steps = [sum(map(len, epochs)) for epochs in batches_by_epoch(None, make_loader=make_loader)]
    assert steps == pytest.approx([63, 21], abs=3)
    assert "different lengths" not in capfd.readouterr().err


def test_uneven_shares_of_one_dataset_are_not_reported(capfd):
    def make_loader(rank):
        return DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 2, rank))

    (fast,), (slow,) = batches_by_epoch(None, 1, make_loader=make_loader)
    assert len(fast) > 2 * len(slow)
    assert "% of all steps" not in capfd.readouterr().err


@pytest.mark.long_except("6-0")
@pytest.mark.parametrize(("warm_up", "extra_samples"), [(6, 0), (2, 1), (0, 1)])
def test_job_resumes_with_peers_in_different_loops(warm_up, extra_samples, tmp_path):
    def run(fails):
        optimizer = sgd(model := scalar_model())

        def take_step():
            if fails and gossip.rank == 0 and gossip.step >= 6:
                raise RuntimeError("preempted")
            model(torch.ones(1, 1) + gossip.rank).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

        with gossamer.join(model, optimizer, "ad-psgd", checkpoint={"every": "1 steps"}) as gossip:
            gossip.resume(tmp_path)
            resumed_at = gossip.step
            if resumed_at < warm_up:
                for _ in gossip.steps(warm_up):
                    take_step()
            loader = DataLoader(range(40 + extra_samples * gossip.rank), 4, shuffle=True)
            for _, batches in gossip.epochs(loader, 1):
                for _ in batches:
                    take_step()
            return resumed_at, gossip.step

    network = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 3}]}
    with pytest.raises(Exception, match="preempted"):
        gossamer.simulate(lambda: run(True), 2, network=network)
    resumed_at, ended_at = zip(*gossamer.simulate(lambda: run(False), 2, network=network).values, strict=True)
    assert max(resumed_at) > 0 and min(ended_at) >= warm_up + 10


def test_sampler_may_overestimate_its_length():
    class Packed:
        def __len__(self):
            return 10

        def __iter__(self):
            return iter(torch.randperm(8).view(-1, 1).tolist())

    fast, slow = batches_by_epoch(None, 20, make_loader=lambda _: DataLoader(DATA, batch_sampler=Packed()))
    assert len(fast) == len(slow) == 20
    assert sum(map(len, fast + slow)) == pytest.approx(2 * 20 * 10, abs=10)
