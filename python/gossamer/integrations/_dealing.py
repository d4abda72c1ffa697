"""Adapts Accelerate's data loaders, which Trainer uses too, to standalone members and to ``balance``."""

from collections.abc import Callable
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import BatchSamplerShard, DataLoaderAdapter, DataLoaderDispatcher
from accelerate.utils import send_to_device, synchronize_rng_states
from torch.utils.data import DistributedSampler

from .. import ConfigError
from .._framework import FrameworkGossip


def deal(
    gossip: FrameworkGossip, accelerator: Accelerator, loader: Any, nominal: int, seed: int
) -> FrameworkGossip.DealtLoader | None:
    """Collective: like ``FrameworkGossip.deal()``, for a loader that Accelerate may have prepared."""
    base = getattr(loader, "base_dataloader", loader)
    samplers = gossip.samplers_of(base)
    if not samplers or isinstance(loader, DataLoaderDispatcher):
        return None
    if isinstance(samplers[0], BatchSamplerShard):
        if samplers[0].split_batches or samplers[0].num_processes != accelerator.state.num_processes:
            return None
        samplers = samplers[1:]
    elif not (gossip.standalone or isinstance(samplers[-1], DistributedSampler)):
        return None  # nothing says that the processes have the same data
    dealt = gossip.deal(base, samplers, nominal, seed)
    if dealt is not None and isinstance(loader, DataLoaderAdapter) and loader.device is not None:
        dealt.to_device = lambda batch: send_to_device(
            batch, loader.device, non_blocking=loader._non_blocking
        )
    return dealt


def read_as_member(
    gossip: FrameworkGossip, accelerator: Accelerator, loader: Any, used_batches: Callable[[], int]
) -> Any:
    """Like ``FrameworkGossip.read_as_member()``. A prepared loader stays the same object."""
    if not isinstance(loader, DataLoaderAdapter):
        return gossip.read_as_member(loader, used_batches)
    # A dispatcher fetches the batches of all processes from one loader.
    dispatches = isinstance(loader, DataLoaderDispatcher) and not loader.split_batches
    fetches = accelerator.state.num_processes if dispatches else 1
    loader.base_dataloader = gossip.read_as_member(loader.base_dataloader, lambda: fetches * used_batches())
    return loader


def reject_split_batches(gossip: FrameworkGossip, accelerator: Accelerator) -> None:
    """Call for a standalone member. Raises ConfigError if it would take a whole batch of the job."""
    if accelerator.split_batches and gossip.num_nodes > 1:
        raise ConfigError(
            "split_batches divides a batch only within each member, so a step would have more samples than "
            "under DDP; turn it off, and divide the batch size by the job's number of processes"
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
