"""The epochs of a machine that has joined an invited job with a spare rank.

The first machines have divided all data among them. A later one has a larger ``world_size``, so its share
would be shorter than theirs. It would reach the end of each epoch, and any collective there, before them.
"""

from typing import Any

from torch.utils.data import DistributedSampler

from .._runtime.errors import ConfigError

_ORIGINAL_ORDER = "_gossamer_order"
_SEED_STRIDE = 1_000_003  # a sampler adds the epoch to its seed


def adapt(sampler: DistributedSampler[Any] | None, rank: int, processes: int) -> None:
    """On a later machine, makes the sampler draw a random share as large as those of the first machines.

    Args:
        sampler: It stays as it is unless it divides the data among more than ``processes``.
        rank: Index of this process.
        processes: The number of processes on the first machines.
    """
    if sampler is None or rank < processes or sampler.num_replicas <= processes:
        return
    original = order_of(sampler)
    turn, share = divmod(rank, processes)
    seed = sampler.seed + turn * _SEED_STRIDE
    adapted: DistributedSampler[Any] = DistributedSampler(
        sampler.dataset, processes, share, shuffle=True, seed=seed, drop_last=sampler.drop_last
    )
    vars(sampler).update(vars(adapted) | {_ORIGINAL_ORDER: original})


def order_of(sampler: DistributedSampler[Any]) -> tuple[bool, int]:
    """Returns the ``shuffle`` and the ``seed`` that the script has chosen, which all processes share."""
    return getattr(sampler, _ORIGINAL_ORDER, (sampler.shuffle, sampler.seed))


def check_length(steps: int, regular_steps: int) -> None:
    """Raises ConfigError if a later machine's epoch has other ``steps`` than the job's. 0 means unknown."""
    if steps and regular_steps and steps != regular_steps:
        raise ConfigError(
            f"this machine has joined after the others divided the data, so its epochs have {steps} steps "
            f"and theirs {regular_steps}; use a DataLoader with a DistributedSampler, iterate with steps(), "
            "or restart the job with more --peers"
        )
