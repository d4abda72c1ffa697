"""Deals one dataset out to the standalone members of a run with ``balance``.

Such members are separate framework jobs, which agree on steps but not on epochs. The epochs therefore form
one endless sequence of batches, and a step may have the end of one and the beginning of the next. The job's
position in it follows from the history of the shares, which every member has.
"""

import sys
from collections.abc import Iterator
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard
from torch.utils.data import BatchSampler, DistributedSampler

from .._runtime.errors import ConfigError
from .._state import later_share
from .._state.dealing import Deal, DealtLoader
from .._state.epochs import exact_length, samplers_of, set_epoch
from ._common import FrameworkGossip
from ._data import reseed
from ._dealing import on_device


def _undivided_samplers(loader: Any) -> list[Any] | None:
    """Returns nested samplers that yield the batches of all processes, or None if that is not possible."""
    if not isinstance(loader, DataLoaderShard) or not exact_length(loader) or loader.batch_sampler is None:
        return None
    samplers = samplers_of(loader)
    if isinstance(samplers[0], BatchSamplerShard):  # it divides the batches within the member
        if samplers[0].split_batches:
            return None
        samplers = samplers[1:]
    if not any(getattr(sampler, "num_replicas", 1) > 1 for sampler in samplers):
        return samplers
    if list(map(type, samplers)) != [BatchSampler, DistributedSampler]:  # a subclass may have other samples
        return None
    batches, part = samplers
    whole: DistributedSampler[Any] = DistributedSampler(part.dataset, 1, 0, *later_share.order_of(part))
    return [BatchSampler(whole, batches.batch_size, batches.drop_last), whole]


def deal_to_members(gossip: FrameworkGossip, loader: Any, index: int = 0) -> "MemberBatches | None":
    """Collective: returns the batches of a standalone member, or None if it has to read at its own pace.

    Args:
        gossip: The member.
        loader: Its prepared training data.
        index: The number of earlier calls that have returned batches.
    """
    if not (gossip.standalone and gossip.shares):
        return None
    gossip.shares.common_data_remedy = (
        "give all members the same dataset with a length, without shard_data=False, dispatch_batches or "
        "split_batches"
    )
    samplers = _undivided_samplers(loader) if gossip.shard_data else None
    return None if samplers is None else MemberBatches(gossip, loader, samplers, index)


class MemberBatches(DealtLoader):
    """This process's batches of each step. Use ``deal_to_members()`` to create it."""

    def __init__(self, gossip: FrameworkGossip, loader: Any, samplers: list[Any], index: int) -> None:
        assert gossip.shares
        super().__init__(loader, Deal(sys.maxsize, 1, False, gossip.shares.ranks_by_peer), gossip.shares)
        self._gossip, self._samplers, self._index = gossip, samplers, index
        self._length = len(samplers[0])
        self._used = 0  # by the job, before the following step
        self._step: int | None = None
        self._is_random = reseed(samplers[-1], 0, index)  # which gives it a seed of its own
        self._agree_on_seed()
        gossip.shares.has_common_data = True

    def _agree_on_seed(self) -> None:
        """The members may have different seeds, and so may a restarted process. The job keeps its first."""
        seeds, sampler = self._shares.seeds, self._samplers[-1]
        seed = 0
        if self._index < len(seeds):
            seed = seeds[self._index]
        elif hasattr(sampler, "initial_seed"):
            seed = sampler.initial_seed
        elif self._is_random:
            seed = sampler.generator.initial_seed()
        if not self._gossip.rejoined:
            seed = self._gossip.all_gather(seed)[0]
        seeds[self._index : self._index + 1] = [seed % 2**62]

    def _draw_order(self, epoch: int) -> list[Any]:
        sampler, seed = self._samplers[-1], self._shares.seeds[self._index]
        set_epoch(self._source, epoch)
        for owner in self._samplers:
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch)
        if hasattr(sampler, "initial_seed"):  # Accelerate's sampler adds the epoch by itself
            sampler.initial_seed = seed
        elif self._is_random:
            sampler.generator = torch.Generator(sampler.generator.device).manual_seed(seed + epoch)
        return list(self._samplers[0])

    def _indices(self, places: list[int]) -> list[Any]:
        epoch, place = divmod(places[0], self._length)
        if epoch != self._epoch or not self._order:
            self._epoch, self._order = epoch, self._draw_order(epoch)
        return super()._indices([place])[0]

    def _count_samples(self, items: int) -> int:
        return items * (getattr(self._samplers[0], "batch_size", None) or 1)

    def of_current_step(self) -> Iterator[Any]:
        """Yields this process's ``micro_batches`` batches."""
        step = self._shares.step
        if step != self._step:
            first = step - 1
            if first != self._step:  # at the start, and after a rejoin
                first, self._used, self.repeats = 0, 0, []
            for earlier in range(first, step):
                self._used = self.advance(self._used, earlier)
            self.note_absences(self._used, step)
            # In its dry run, a process may miss changes of the shares.
            self._step = None if self._gossip.in_dry_run else step
        return on_device(self.load(self._used, step), self._source)

    def take_over(self) -> None:
        """Makes the prepared loader yield these batches."""
        vars(object)["__class__"].__set__(self._source, _MemberLoader)  # Accelerate hides that attribute
        self._source.gossip, self._source.member_batches = self._gossip, self


class _MemberLoader(DataLoaderShard):
    """A pass begins with the current step, and ends with the step that completes the loader's length."""

    gossip: FrameworkGossip
    member_batches: MemberBatches

    def __iter__(self) -> Iterator[Any]:
        gossip, served = self.gossip, 0
        while served < len(self):
            # The number of the step alone may stay the same after a dry run.
            turn = gossip.step, gossip.steps_of_process
            for batch in self.member_batches.of_current_step():
                served += 1
                yield batch
                if (gossip.step, gossip.steps_of_process) != turn:
                    break
            else:
                raise ConfigError(
                    f"with balance, the training data has {gossip.micro_batches} batches for this peer in "
                    "this step, but the script has asked for more; read accelerator.gossip.micro_batches of "
                    "them in each step, and prepare another loader for any other purpose"
                )
