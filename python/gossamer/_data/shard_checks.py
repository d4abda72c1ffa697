"""Refuses shards with which ``epochs()`` would silently train another model than DDP."""

from collections.abc import Mapping, Sequence
from typing import Any

from .._comm.serialization import check_counts
from .._runtime.errors import ConfigError
from .loaders import parts_of
from .shares import Shares

_TOLERATED_SHARE = 0.02  # of the longest shard


def check_even_shards(plans: Mapping[int, Sequence[int]]) -> None:
    """Raises ConfigError if some processes would end their training well before the others.

    Args:
        plans: By rank: the steps per epoch and the number of epochs, or nothing if the former are unknown.
    """
    known = {rank: plan for rank, plan in plans.items() if plan}
    for plan in known.values():
        check_counts(*plan)
    lengths = {rank: steps for rank, (steps, _) in known.items()}
    totals = [steps * epochs for steps, epochs in known.values()]
    if not lengths or _are_even(list(lengths.values())) or _are_even(totals):
        return
    shortest, longest = min(lengths, key=lengths.__getitem__), max(lengths, key=lengths.__getitem__)
    raise ConfigError(
        f"an epoch has {lengths[shortest]} steps on rank {shortest} and {lengths[longest]} on rank "
        f"{longest}, so the latter would train on alone, and the model would forget the smaller shard; give "
        "all ranks the same length with DataLoader(shard, batch_size, sampler=RandomSampler(shard, "
        'num_samples=gossip.all_reduce(len(shard), "max"))), or pass allow_uneven=True to epochs()'
    )


def _are_even(counts: Sequence[int]) -> bool:
    return max(counts) - min(counts) <= max(1, _TOLERATED_SHARE * max(counts))


def check_sampler_spans_job(loader: Any, shares: Shares) -> None:
    """Raises ConfigError if a sampler has taken its replicas from a process group of only this machine."""
    replicas = shares.machine_processes()
    if replicas is None:
        return
    for part in parts_of(loader):
        if getattr(part, "num_replicas", None) == replicas:
            shares.refusals.refuse(
                f"the {type(part).__name__} has num_replicas={replicas}, because torch.distributed spans "
                f"only this machine, but the job has {shares.processes} processes, so all machines would "
                "train on the same batches; use DistributedSampler(dataset, gossip.world_size, gossip.rank) "
                "for the whole job, or pass node_group=gossamer.node_group() to join() if each machine has "
                "its own data"
            )
