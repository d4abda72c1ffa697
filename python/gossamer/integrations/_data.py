"""Gives each member of an elastic run, or of one across sites, its own training data.

Every member is a separate framework job, so the framework shards the data only within a member.
"""

import copy
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader

from .._state.epochs import samplers_of


@dataclass(frozen=True)
class Shard:
    """Selects one batch from each group of ``stride``, from ``start`` on and counting through all epochs."""

    start: int
    stride: int

    def position(self, served: int, epoch_length: int) -> int:
        """Returns the position of the batch that follows ``served`` others. An unknown length is 0."""
        group, offset = divmod(self.start + served * self.stride, self.stride)
        first = group * self.stride
        if epoch_length:
            # Rotate whenever the assignment would repeat, so that every batch reaches every member in turn.
            # Otherwise, nobody would ever train on the batches of an absent member.
            repeats = first // math.lcm(epoch_length, self.stride)
            offset += repeats % math.gcd(epoch_length, self.stride)
        return first + offset % self.stride


class ShardedBatches:
    """A member's part of a sequence of batches that is the same on all members.

    An iteration yields as many batches as one epoch of the source, and so spans several of its epochs. The
    length therefore stays the one from which the framework has computed the number of epochs.

    Args:
        source: A batch sampler, or the batches themselves. Its attributes remain accessible.
        shard: Called at the start of each iteration.
        seeded: The objects whose ``set_epoch()``, if they have one, determines the order of ``source``.
        exact_length: Whether ``len(source)`` is reliable. That of a stream may be an estimate.
    """

    def __init__(
        self, source: Any, shard: Callable[[], Shard], seeded: Iterable[Any], exact_length: bool = False
    ) -> None:
        self._source, self._shard, self._seeded = source, shard, list(seeded)
        self._epoch_length = len(source) if exact_length else 0  # 0 if unknown
        self._first_length = self._epoch_length  # the members agree on it even if later epochs differ

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._source, name)

    def __len__(self) -> int:
        return len(self._source)

    def __iter__(self) -> Iterator[Any]:
        shard = self._shard()
        epoch = epoch_start = served = 0
        length = _length_of(self._source)
        while True:
            wanted = shard.position(served, self._first_length)
            if self._epoch_length:
                skipped = (wanted - epoch_start) // self._epoch_length
                epoch, epoch_start = epoch + skipped, epoch_start + skipped * self._epoch_length
            for value in self._seeded:
                if hasattr(value, "set_epoch"):
                    value.set_epoch(epoch)
            count = 0
            for count, batch in enumerate(self._source, 1):
                if epoch_start + count - 1 == wanted:
                    yield batch
                    served += 1
                    if served == length:
                        return
                    wanted = shard.position(served, self._first_length)
            self._epoch_length, length = count, length or count
            self._first_length = self._first_length or count
            if count == 0 or served >= length:
                return
            epoch, epoch_start = epoch + 1, epoch_start + count


def reseed(sampler: Any, offset: int, loader_index: int) -> bool:
    """Adds ``offset`` to the seed of a random sampler. Returns False for any other sampler.

    ``loader_index`` keeps unseeded samplers independent. Those that the script has given equal seeds stay
    aligned, because it may rely on that to pair their samples.
    """
    generator = getattr(sampler, "generator", False)
    if generator is not None and not isinstance(generator, torch.Generator):
        return False
    if hasattr(sampler, "initial_seed"):  # Accelerate's sampler reseeds its generator in every epoch
        sampler.initial_seed = (sampler.initial_seed + offset) % 2**63
        return True
    if generator is None:  # the script may still give the global generator the same seed on all members
        generator = sampler.generator = torch.Generator(torch.get_default_device())
        generator.manual_seed((torch.initial_seed() + loader_index) % 2**63)
    generator.manual_seed((generator.initial_seed() + offset) % 2**63)
    return True


def shard_in_place(loader: DataLoader[Any], shard: Callable[[], Shard]) -> None:
    """Makes a data loader yield only one member's batches, without changing its attributes or base class.

    Args:
        loader: The data loader. Its sampler and data set are not modified.
        shard: Called at the start of each iteration.
    """
    vars(loader)["_iterator"] = None  # persistent workers have the previous sampler
    if samplers := samplers_of(loader):  # skips indices, so the batches of other members are not loaded
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        vars(loader)[name] = ShardedBatches(samplers[0], shard, samplers, _length_of(samplers[0]) > 0)
        return
    stream = ShardedBatches(copy.copy(loader), shard, [loader.dataset])

    class Sharded(type(loader)):  # type: ignore[misc]
        def __iter__(self) -> Iterator[Any]:
            return iter(stream)

    loader.__class__ = Sharded


def _length_of(source: Any) -> int:
    try:
        return len(source)
    except (TypeError, NotImplementedError):
        return 0
