"""Splits a dataset across peers with the partitioners of the built-in trainer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy

from .._core import partition as native_partition
from .errors import ConfigError

if TYPE_CHECKING:
    from torch.utils.data import Subset

_DIRICHLET = ("dirichlet", "equal-dirichlet")


def partition(
    dataset: Any,
    peers: int,
    scheme: str = "iid",
    *,
    labels: Any = None,
    alpha: float | None = None,
    shards: int | None = None,
    min_samples: int = 1,
    seed: int = 1,
) -> list[Subset]:
    """Assigns every sample of a dataset to exactly one peer.

    The result depends only on the arguments, so each peer can call this and keep its own shard::

        shards = gossamer.partition(data, gossip.world_size, "dirichlet", labels=data.targets, alpha=0.1)
        shard = shards[gossip.rank]
        loader = DataLoader(shard, 32, sampler=RandomSampler(shard, num_samples=len(data) // len(shards)))

    These shards differ in size. The sampler gives all peers epochs of equal length, so that the largest shard
    does not train on alone, and collective calls such as ``averaged_model()`` can follow each epoch.

    Args:
        dataset: A map-style dataset, or anything else with a length that can be indexed.
        peers: Number of shards to return.
        scheme: ``"iid"`` shuffles the samples. ``"dirichlet"`` splits each class by proportions drawn from a
            Dirichlet distribution (Hsu et al., arXiv 1909.06335). ``"equal-dirichlet"`` draws each peer's
            proportions of the classes instead, and fills shards whose sizes differ by at most one.
            ``"by-label"`` sorts the samples by class and deals out equal parts (McMahan et al.,
            arXiv 1602.05629).
        labels: The class of each sample, as integers or strings of shape ``(len(dataset),)``. Required
            except for ``"iid"``.
        alpha: Concentration of the Dirichlet schemes, 0.5 by default. Smaller values give more skew.
        shards: Parts per peer for ``"by-label"``, 2 by default. A peer sees about this many classes.
        min_samples: Samples are moved from the largest shard until every peer has this many.
        seed: Selects the partition.

    Returns:
        One ``torch.utils.data.Subset`` per rank. Its ``indices`` are sorted.

    Raises:
        ConfigError: The labels are missing or invalid, an option does not apply to the scheme, or there are
            too few samples.
    """
    from torch.utils.data import Subset

    for name, value, owners in ("alpha", alpha, _DIRICHLET), ("shards", shards, ("by-label",)):
        if value is not None and scheme not in owners:
            raise ConfigError(
                f"{name} does not apply to scheme={scheme!r}; remove it, or use scheme={owners[0]!r}"
            )
    for name, value in ("peers", peers), ("shards", shards), ("min_samples", min_samples), ("seed", seed):
        if value is not None and value < 0:
            raise ConfigError(f"{name} must not be negative, got {value}")
    if labels is None and scheme in (*_DIRICHLET, "by-label"):
        raise ConfigError(
            f"scheme={scheme!r} needs the class of each sample; pass labels=, such as labels=dataset.targets"
        )
    classes = [] if labels is None else _number_classes(labels, len(dataset))
    indices = native_partition(len(dataset), classes, peers, scheme, alpha, shards, min_samples, seed)
    return [Subset(dataset, shard) for shard in indices]


def _number_classes(labels: Any, samples: int) -> list[int]:
    if hasattr(labels, "tolist"):  # tensors may be on a GPU
        labels = labels.tolist()
    labels = numpy.asarray(labels)
    if labels.shape != (samples,):
        raise ConfigError(
            f"labels has shape {labels.shape}, but the dataset has {samples} samples; pass one class per "
            "sample"
        )
    if labels.dtype.kind == "f" and (labels != labels.round()).any():
        raise ConfigError(
            "labels must be classes, but some are not whole numbers; group them into bins first"
        )
    return numpy.unique(labels, return_inverse=True)[1].tolist()
