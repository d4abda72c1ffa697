"""The order in which an epoch uses a common dataset. All processes draw the same one, without communicating.

DistributedSampler and Lightning deal single samples, whereas Accelerate and Trainer deal whole batches. Each
order is that of its front end under DDP.
"""

import contextlib
import copy
import itertools
import math
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from .._runtime import rng
from .._runtime.classes import loaded_class
from .loaders import samplers_of

_LATER_SEED_STRIDE = 1_000_003  # a sampler adds the epoch to its seed


class Order(Protocol):
    """A sequence of items for each epoch."""

    @property
    def batch_size(self) -> int:
        """The items per batch."""

    @property
    def drop_last(self) -> bool:
        """Whether a batch with fewer items is left out."""

    @property
    def samples_per_item(self) -> int:
        """The usual number, for messages."""

    def count_items(self, processes: int, padded: bool) -> int:
        """Returns the items that DDP uses with that many processes, with or without those that it repeats."""

    def describe(self) -> list[Any]:
        """Returns values that are equal whenever a position means the same samples."""

    def set_epoch(self, epoch: int) -> None:
        """Chooses the epoch of ``draw()``."""

    def draw(self, processes: int, padded: bool) -> list[Any]:
        """Returns the items. Positions beyond their end wrap around."""

    def indices(self, items: list[Any]) -> Any:
        """Returns the dataset's indices for the items of one batch."""

    def seeding_samplers(self) -> contextlib.AbstractContextManager[None]:
        """Makes a pass of the samplers that begins in the block depend only on the seed and the epoch."""


class SampleOrder:
    """The samples of a DistributedSampler. The batch size may therefore change within an epoch.

    Args:
        batches: A BatchSampler around that sampler. It does not matter among how many processes it divides.
    """

    samples_per_item = 1

    def __init__(self, batches: BatchSampler) -> None:
        self._batches = batches
        self.sampler: Any = batches.sampler

    @property
    def batch_size(self) -> int:
        return self._batches.batch_size

    @property
    def drop_last(self) -> bool:
        return self._batches.drop_last

    def count_items(self, processes: int, padded: bool) -> int:
        size = len(self.sampler.dataset)
        per_process = size // processes if self.sampler.drop_last else math.ceil(size / processes)
        # A script may have changed the sampler's length. Only one with drop_last can leave samples out.
        if processes == self.sampler.num_replicas:
            own = self.sampler.num_samples
            per_process = own if self.sampler.drop_last else max(own, per_process)
        if self.drop_last:
            per_process -= per_process % self.batch_size
        if padded or per_process * processes >= size + processes:  # more than padding
            return per_process * processes
        return min(per_process * processes, size)

    def describe(self) -> list[Any]:
        return [len(self.sampler.dataset), self.sampler.shuffle, self.sampler.seed]

    def describe_options(self) -> str:
        """Returns the options that all processes need in common, so that their shares add up to an epoch."""
        order = f"seed {self.sampler.seed}" if self.sampler.shuffle else "not shuffled"
        return f"{order}, drop_last={bool(self.sampler.drop_last)} ({bool(self.drop_last)} in the loader)"

    def set_epoch(self, epoch: int) -> None:
        self.sampler.set_epoch(epoch)

    def draw(self, processes: int, padded: bool) -> list[Any]:
        whole = copy.copy(self.sampler)
        whole.num_replicas, whole.rank = 1, 0
        whole.num_samples = whole.total_size = len(whole.dataset)
        with self.seeding_samplers():
            return list(whole)

    @contextlib.contextmanager
    def seeding_samplers(self) -> Iterator[None]:
        with rng.preserved():  # Lightning's subclass wraps a sampler that may use the global generators
            rng.seed(self.sampler.seed + self.sampler.epoch, with_gpus=False)
            yield

    def indices(self, items: list[Any]) -> Any:
        return items

    def share_of(self, rank: int, processes: int) -> BatchSampler:
        """Returns the batches of one process. A later machine gets a random share of the same size."""
        turn, index = divmod(rank, processes)
        source = self.sampler
        shuffle, seed = source.shuffle or turn > 0, source.seed + turn * _LATER_SEED_STRIDE
        share: DistributedSampler[Any] = DistributedSampler(
            source.dataset, processes, index, shuffle, seed, source.drop_last
        )
        return BatchSampler(share, self.batch_size, self.drop_last)


def iterates_like(value: Any, plain: type, stateful: str) -> bool:
    """Returns whether an object has the ``__iter__()`` of a class of PyTorch, or of torchdata's subclass.

    Any other subclass that has its own might serve other samples.
    """
    kinds: list[Any] = [plain, loaded_class(f"torchdata.stateful_dataloader.{stateful}") or plain]
    return any(getattr(type(value), "__iter__", None) is kind.__iter__ for kind in kinds)


def is_plain_loader(loader: Any) -> bool:
    """Returns whether a loader yields just the batches of its samplers."""
    return iterates_like(loader, DataLoader, "StatefulDataLoader")


def are_distributed(samplers: Sequence[Any], subclass: type | None = None) -> bool:
    """Returns whether nested samplers are a BatchSampler of a DistributedSampler, or of that subclass."""
    if len(samplers) != 2 or not iterates_like(samplers[0], BatchSampler, "sampler.BatchSampler"):
        return False
    return type(samplers[1]) is subclass or iterates_like(
        samplers[1], DistributedSampler, "sampler.StatefulDistributedSampler"
    )


def sample_order_of(loader: Any) -> SampleOrder | None:
    """Returns the order of a DataLoader with a DistributedSampler, and None for any other loader."""
    samplers = samplers_of(loader)
    if is_plain_loader(loader) and are_distributed(samplers) and loader.batch_sampler is not None:
        return SampleOrder(samplers[0])
    return None


class BatchOrder:
    """The whole batches of any batch sampler, so that they keep their meaning, such as similar lengths.

    Args:
        loader: The loader to which the samplers belong.
        samplers: Its nested samplers, from the one that yields the batches of all processes.
        seeds: The job's seeds, which a checkpoint may replace.
        index: The place of this order's seed among them.
        keeps_length: Whether all epochs must be as long as the first, as for a position that follows from the
            job's step.

    Attributes:
        reseeded_epoch: The epoch that a migrated checkpoint has begun with a generator whose seed is the sum
            of the job's and the epoch.
    """

    batch_size = 1
    drop_last = False

    def __init__(
        self, loader: Any, samplers: Sequence[Any], seeds: Sequence[int], index: int, keeps_length: bool
    ) -> None:
        self._samplers, self._seeds, self._index = samplers, seeds, index
        self._kept_length = len(samplers[0]) if keeps_length else None
        self._dataset = loader.dataset
        self._epoch = 0
        self.reseeded_epoch: int | None = None
        self._latest_start: tuple[int, int, torch.Tensor] | None = None  # a seed, an epoch and its state
        # A loader draws the seed of its workers before each pass.
        generator = getattr(samplers[-1], "generator", None)
        self._shares_generator = generator is not None and generator is loader.generator

    @property
    def _samples_per_batch(self) -> int | None:
        return getattr(self._samplers[0], "batch_size", None)

    @property
    def samples_per_item(self) -> int:
        return self._samples_per_batch or 1

    @property
    def _length(self) -> int:
        return self._kept_length or len(self._samplers[0])

    def count_items(self, processes: int, padded: bool) -> int:
        count = self._length
        if getattr(self._samplers[0], "drop_last", False):
            return count - count % processes
        return count + -count % processes if padded else count

    def describe(self) -> list[Any]:
        seed = self._seeds[self._index] if hasattr(self._samplers[-1], "generator") else None
        return [len(self._dataset), self._samples_per_batch, seed]

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def draw(self, processes: int, padded: bool) -> list[Any]:
        with self.seeding_samplers():
            batches = list(self._samplers[0])
        if len(batches) != self._length:
            warnings.warn(
                f"the sampler has {len(batches)} batches in epoch {self._epoch}, but the job has planned "
                f"{self._length} from its len(), so the epoch "
                f"{'misses' if len(batches) > self._length else 'repeats'} some samples\n"
                "to use each sample once, give it an exact __len__ that is the same in all epochs",
                stacklevel=1,
            )
        size = self._samples_per_batch
        if not (padded and size and batches) or getattr(self._samplers[0], "drop_last", False):
            return batches
        # Like Accelerate, fill the last batches of all processes with the first samples.
        spare = itertools.cycle(itertools.chain.from_iterable(batches[:processes]))
        batches[-1] = [*batches[-1], *itertools.islice(spare, max(size - len(batches[-1]), 0))]
        return batches + [list(itertools.islice(spare, size)) for _ in range(-len(batches) % processes)]

    def indices(self, items: list[Any]) -> Any:
        return items[0]

    @contextlib.contextmanager
    def seeding_samplers(self) -> Iterator[None]:
        sampler, seed = self._samplers[-1], self._seeds[self._index]
        for owner in self._samplers:
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(self._epoch)
        with contextlib.ExitStack() as scope:
            scope.enter_context(rng.preserved())
            rng.seed(seed + self._epoch, with_gpus=False)  # for a sampler that uses the global generators
            if hasattr(sampler, "initial_seed"):  # Accelerate's sampler adds the epoch by itself
                scope.callback(setattr, sampler, "initial_seed", sampler.initial_seed)
                sampler.initial_seed = seed
            elif has_torch_generator(sampler):
                scope.callback(setattr, sampler, "generator", sampler.generator)
                self._replay_generator(sampler, seed)
            yield

    def _replay_generator(self, sampler: Any, seed: int) -> None:
        """Gives the sampler a generator that has drawn all earlier epochs, as it has under DDP."""
        device = torch.get_default_device() if sampler.generator is None else sampler.generator.device
        generator = sampler.generator = torch.Generator(device).manual_seed(seed)
        if self._epoch == self.reseeded_epoch:
            generator.manual_seed(seed + self._epoch)
            return
        first = 0
        if self._latest_start and self._latest_start[0] == seed and self._latest_start[1] <= self._epoch:
            _, first, state = self._latest_start
            generator.set_state(state)
        for epoch in range(first, self._epoch + 1):
            self._latest_start = seed, epoch, generator.get_state()
            if self._shares_generator:
                torch.empty((), dtype=torch.int64).random_(generator=generator)
            if epoch < self._epoch:
                list(sampler)


def has_torch_generator(sampler: Any) -> bool:
    """Returns whether a sampler draws from its attribute ``generator``, which may be None so far."""
    generator = getattr(sampler, "generator", False)
    return generator is None or isinstance(generator, torch.Generator)


def seed_of(sampler: Any) -> int | None:
    """Returns the seed that the script or its framework has given a random sampler, if any."""
    if hasattr(sampler, "initial_seed"):
        return sampler.initial_seed
    if has_torch_generator(sampler) and sampler.generator is not None:
        return sampler.generator.initial_seed()
    return None
