"""Tests gossamer.partition()."""

import numpy
import pytest
import torch
from torch.utils.data import TensorDataset

import gossamer

LABELS = torch.arange(4000) % 10
DATA = TensorDataset(torch.arange(4000), LABELS)


def class_counts(shards):
    return numpy.array([numpy.bincount(LABELS[shard.indices], minlength=10) for shard in shards])


@pytest.mark.quick
@pytest.mark.parametrize("scheme", ["iid", "by-label", "dirichlet", "equal-dirichlet"])
def test_assigns_every_sample_once(scheme):
    def split(seed, labels=LABELS):
        shards = gossamer.partition(DATA, 7, scheme, labels=labels, seed=seed)
        return [[int(index) for index, _ in shard] for shard in shards]

    assert sorted(sum(split(1), [])) == list(range(4000))
    assert split(1) == split(1, [f"class {label}" for label in LABELS.tolist()]) != split(2)


def test_by_label_limits_classes_per_peer():
    counts = class_counts(gossamer.partition(DATA, 10, "by-label", labels=LABELS, shards=1))
    assert sorted(counts.max(axis=1)) == [400] * 10


@pytest.mark.parametrize("alpha", [0.1, 1, 10])
def test_dirichlet_shares_have_the_variance_of_the_distribution(alpha):
    peers = 8
    splits = [
        gossamer.partition(DATA, peers, "dirichlet", labels=LABELS, alpha=alpha, seed=s) for s in range(20)
    ]
    shares = numpy.array([class_counts(shards) / 400 for shards in splits])
    assert shares.var() == pytest.approx((peers - 1) / peers**2 / (peers * alpha + 1), rel=0.15)


@pytest.mark.parametrize("alpha", [0.1, 1, 10])
def test_equal_dirichlet_shards_have_one_size_and_the_skew_of_the_distribution(alpha):
    labels = torch.arange(40_000) % 5
    shards = gossamer.partition(labels, 199, "equal-dirichlet", labels=labels, alpha=alpha)
    assert set(map(len, shards)) == {201, 202}
    shares = numpy.array([numpy.bincount(labels[s.indices], minlength=5) / len(s) for s in shards])
    generator = numpy.random.default_rng(0)
    expected = generator.multinomial(201, generator.dirichlet([alpha] * 5, 10_000)) / 201
    assert shares.var() == pytest.approx(expected.var(), rel=0.15)


def test_equal_dirichlet_with_a_tiny_alpha_mixes_classes_only_when_they_run_out():
    labels = torch.arange(40_000) % 5
    shards = gossamer.partition(labels, 199, "equal-dirichlet", labels=labels, alpha=1e-4)
    assert numpy.mean([numpy.bincount(labels[s.indices]).max() / len(s) for s in shards]) > 0.8


def test_guarantees_min_samples():
    shards = gossamer.partition(DATA, 50, "dirichlet", labels=LABELS, alpha=0.01, min_samples=32)
    assert min(map(len, shards)) == 32


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"scheme": "dirichlet"}, "pass labels="),
        ({"scheme": "dirichlet", "labels": LABELS[:10]}, "one class per sample"),
        ({"scheme": "dirichlet", "labels": LABELS / 3}, "not whole numbers"),
        ({"alpha": 0.1}, "alpha does not apply"),
        ({"scheme": "skewed"}, "choose one of"),
        ({"min_samples": 2000}, "too few"),
    ],
)
def test_rejects_invalid_arguments(arguments, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        gossamer.partition(DATA, 4, **arguments)
