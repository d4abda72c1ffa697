"""Adapts Accelerate's data loaders, which Trainer uses too, to ``balance``."""

from collections.abc import Iterator
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, DataLoaderShard
from accelerate.utils import send_to_device, synchronize_rng_states

from .._runtime.errors import ConfigError
from .._state.dealing import Deal, DealtLoader, Shares
from .._state.epochs import samplers_of


class DealtBatches(DealtLoader):
    """Deals out whole batches, as Accelerate does, so that any batch sampler keeps its meaning.

    Args:
        loader: One for which ``can_deal()`` holds.
        shares: Those of the run.
        seed: For a sampler that draws from a generator. It must be the same in all processes.
    """

    def __init__(self, loader: Any, shares: Shares, seed: int) -> None:
        shard, *self._samplers = samplers_of(loader)
        items = min(len(shard.batch_sampler), len(shard) * shard.num_processes)  # without its padding
        super().__init__(loader, Deal(items, 1, False, shares.ranks_by_peer), shares)
        self.seed = seed

    def describe_order(self) -> list[Any]:
        source = self._source
        own_seed = getattr(self._samplers[-1], "initial_seed", None)
        return [len(source.dataset), source.batch_sampler.batch_size, own_seed]

    def seed_sampler(self, epoch: int) -> None:
        """Makes the next order a function of the epoch. Accelerate would broadcast a generator's state."""
        sampler = self._samplers[-1]
        if isinstance(getattr(sampler, "generator", None), torch.Generator):
            sampler.generator = torch.Generator(sampler.generator.device).manual_seed(self.seed + epoch)

    def _draw_order(self, epoch: int) -> list[Any]:
        self.seed_sampler(epoch)
        return list(self._samplers[0])

    def _indices(self, places: list[int]) -> list[Any]:
        return super()._indices(places)[0]

    def load(self, used: int, step: int) -> Iterator[Any]:
        return on_device(super().load(used, step), self._source)


def on_device(batches: Iterator[Any], loader: Any) -> Iterator[Any]:
    """Moves batches to where a prepared loader would."""
    for batch in batches:
        if loader.device is None:
            yield batch
        else:
            yield send_to_device(batch, loader.device, non_blocking=loader._non_blocking)


def can_deal(loader: Any, world_size: int) -> bool:
    """Returns whether Accelerate gives the batches of a loader to all processes of the run in turn."""
    shard = loader.batch_sampler if isinstance(loader, DataLoaderShard) else None
    return (
        isinstance(shard, BatchSamplerShard) and shard.num_processes == world_size and not shard.split_batches
    )


def prepare_own_pace(loader: Any) -> None:
    """Collective: lets each process read a loader without the others, or raises ConfigError."""
    reject_dispatcher(loader)
    if rng_types := getattr(loader, "rng_types", None):  # it would broadcast them in each pass
        synchronize_rng_states(rng_types, loader.synchronized_generator)
        loader.rng_types = None


def reject_dispatcher(loader: Any) -> None:
    """Raises ConfigError if all processes have to read a training loader together."""
    if isinstance(loader, DataLoaderDispatcher):
        raise ConfigError(
            "with balance, the processes read different numbers of batches, so rank 0 cannot broadcast each "
            "one; set dispatch_batches=False, in Trainer's accelerator_config or in Accelerate's "
            "DataLoaderConfiguration"
        )


def collective_in_micro_batch(name: str, remedy: str) -> ConfigError:
    """Returns the error for a collective that every process would call once per micro-batch."""
    return ConfigError(
        f"with balance, the processes take different numbers of micro-batches, so {name} in each of them "
        f"would wait forever; {remedy}"
    )
