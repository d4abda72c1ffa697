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
from gossamer._state.epochs import reshuffles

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
    "counting": lambda: {"sampler": Permuted(lambda indices, passes: random.Random(passes).shuffle(indices))},
}
ORDERED = {
    "sequential": dict,
    "sorted buckets": lambda: {"sampler": Permuted(shuffle_within_buckets)},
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


def batches_by_epoch(kind, total=2, directory=None):
    def run():
        optimizer = sgd(model := scalar_model())
        used = []
        with gossamer.join(model, optimizer, "ad-psgd") as gossip:
            if directory:
                gossip.resume(directory)
            for _, batches in gossip.epochs(DataLoader(DATA, 4, **LOADERS[kind]()), total):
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
