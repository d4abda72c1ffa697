"""The ways in which ``epochs()`` reads a loader. ``choose_reader()`` picks one for the whole loop."""

import abc
import math
from typing import Any

from torch.utils.data import DataLoader

from .._runtime.errors import ConfigError
from .dealt import Dealer, DealtLoader, StepSampler
from .epoch_position import EpochPosition
from .loaders import can_skip_indices, exact_length, samplers_of, shares_dataset, with_batch_sampler
from .orders import BatchOrder, SampleOrder, sample_order_of
from .own_pace import OwnPaceLoader, reshuffles
from .shares import Shares


class EpochReader(abc.ABC):
    """Finds the batches of each step. An epoch is ``begin()``, ``seek()`` and ``take()`` per step, ``end()``.

    Args:
        position: The job's, which a checkpoint or a rejoin may change between any two calls.
        passes: The script's loader, with the state that only this rank has.
        shares: Those of the run.

    Attributes:
        nominal: The batches per step under DDP.
        length: The steps of the epoch that has begun, or 0 if they are unknown.
    """

    def __init__(self, position: EpochPosition, passes: OwnPaceLoader, shares: Shares) -> None:
        self._position, self._passes, self._shares = position, passes, shares
        self.nominal, self.length = 1, 0

    def set_nominal(self, batches: int) -> None:
        self.nominal = batches

    @property
    def is_shared(self) -> bool:
        """Whether all processes divide one dataset."""
        return shares_dataset(self._passes.loader, self._shares.processes)

    @property
    def seeks_slowly(self) -> bool:
        """Whether ``seek()`` has to load the batches that it skips."""
        return not can_skip_indices(self._passes.loader)

    def whole_steps(self) -> int:
        """Returns the steps of a whole epoch, or 0 if they are unknown."""
        return math.ceil(exact_length(self._passes.loader) / self.nominal)

    def steps_of_epoch(self) -> int:
        """Returns the steps from the position's first to the end of the epoch, or 0 if they are unknown."""
        return self.whole_steps()

    def steps_after_missing(self, step: int) -> int:
        """Like ``steps_of_epoch()``, for a joining peer that has missed the steps before this one."""
        return self.steps_of_epoch()

    def remaining_steps(self, step: int) -> int | None:
        """Returns the steps from this one to the end of the epoch that has begun, if they are known."""
        return max(self.length - self._position.steps_done(step), 0) if self.length else None

    def shared_total(self) -> int | None:
        """Returns the step up to which fast peers may take over the steps of slow ones, if they may."""
        return None

    def describe_order(self) -> dict[str, Any]:
        """Returns what tells a job with other processes or batches which samples this one has used."""
        return {"order": None, "samples_per_step": None}

    def restore_generators(self) -> None:
        """Gives the loader the random state of a checkpoint, if one has been loaded."""
        self._passes.restore_generators()

    def loader_position(self, step: int) -> dict[str, Any]:
        """Returns the state of a stateful loader that is at this step, and nothing for any other."""
        return {}

    @abc.abstractmethod
    def begin(self, step: int) -> None:
        """Prepares the position's epoch, which will be read from this step on."""

    def measure(self) -> None:
        """Sets ``length``. The script may still adjust its sampler before the epoch's first batch."""
        self._position.length = self.length = self.steps_of_epoch()

    def count_until(self, step: int) -> None:  # noqa: B027
        """Counts the data of the epoch's steps before this one, including those that this peer has missed."""

    def is_complete(self, step: int) -> bool:
        """Returns whether the epoch is known to have ended before this step."""
        return 0 < self.length <= self._position.steps_done(step)

    def seek(self, step: int, may_differ: bool) -> bool:
        """Skips the used batches, which may take long. Returns False if the epoch has to begin again."""
        return True

    @abc.abstractmethod
    def take(self, step: int, may_differ: bool) -> list[Any]:
        """Returns the batches of this step, or none at the end of the epoch."""

    def end_step(self, batches: int) -> None:
        """The script has taken a step with the result of ``take()``, which had this length."""
        self.count_until(self._shares.step)

    @abc.abstractmethod
    def next_first_step(self) -> int:
        """Returns the step with which the next epoch begins, once the batches have run out."""

    def end(self, next_step: int) -> None:
        """Leaves the position's epoch. The next one begins with ``next_step``."""
        self._position.read = {}
        self._passes.move_to_pass(self._position.epoch + 1)

    def restart(self) -> None:
        """Forgets what has been read of the position's epoch."""
        self._position.read = {}
        self._passes.restart_at_pass(self._position.epoch)

    def close(self) -> None:  # noqa: B027
        """The script goes on with another loader."""


class DealtReader(EpochReader):
    """Deals a common dataset out to all processes, with or without ``balance``."""

    def __init__(
        self, position: EpochPosition, passes: OwnPaceLoader, shares: Shares, dealt: DealtLoader
    ) -> None:
        super().__init__(position, passes, shares)
        self._dealt, self._dealer = dealt, dealt.dealer
        dealt.random = passes.random

    def set_nominal(self, batches: int) -> None:
        self.nominal = self._dealer.nominal = batches

    @property
    def is_shared(self) -> bool:
        return self._dealer.spans_job or super().is_shared

    @property
    def seeks_slowly(self) -> bool:
        return False

    def whole_steps(self) -> int:
        return math.ceil(len(self._dealt) / self.nominal)

    def steps_of_epoch(self) -> int:
        counted = self._position.counted
        return self._position.steps_done(counted.step) + self._dealer.remaining_steps(counted)

    def steps_after_missing(self, step: int) -> int:
        self.count_until(step)  # the members may have dealt a lost peer's samples again
        return self.steps_of_epoch()

    def remaining_steps(self, step: int) -> int:
        return super().remaining_steps(step) or 0

    def describe_order(self) -> dict[str, Any]:
        # With balance, the saved offset has the samples of all steps.
        per_step = 0 if self._shares.balanced else self._dealer.nominal_items(self._position.counted)
        return {"order": self._dealer.order.describe(), "samples_per_step": per_step}

    def restore_generators(self) -> None:
        self._dealt.restore_generators(self._position.epoch)

    def begin(self, step: int) -> None:
        if isinstance(self._dealer.order, BatchOrder):
            self._dealer.order.reseeded_epoch = self._position.reseeded_epoch
        self._dealt.begin(self._position.epoch)

    def measure(self) -> None:
        order = self._dealer.order
        if self._dealer.place is not None and isinstance(order, SampleOrder):
            if samplers_of(self._dealt.source)[1:] != [order.sampler]:
                raise ConfigError(
                    "the script has replaced the DistributedSampler of the loader that epochs() is reading; "
                    "end this loop, and call epochs() again with a new DataLoader"
                )
            self._dealer.set_place((order.sampler.rank, order.sampler.num_replicas))
        super().measure()

    def count_until(self, step: int) -> None:
        self._position.counted = self._dealer.advance(self._position.counted, step)

    def is_complete(self, step: int) -> bool:
        return not self._dealer.remaining_steps(self._position.counted)

    def take(self, step: int, may_differ: bool) -> list[Any]:
        if self.is_complete(step):
            return []
        return list(self._dealt.load(self._position.counted, replays=not self._shares.balanced))

    def end_step(self, batches: int) -> None:
        if self._position.counted.step == self._shares.step - 1:  # or this peer has rejoined
            self._dealer.note_absences(self._position.counted)
        super().end_step(batches)

    def next_first_step(self) -> int:
        return self._position.counted.step

    def end(self, next_step: int) -> None:
        self._dealer.report_skipped()
        super().end(next_step)


class OwnPaceReader(EpochReader):
    """Makes one pass over the loader per epoch, with equally many batches in each step."""

    def _index(self, step: int) -> int:
        """Returns how many batches this peer has used before this step."""
        return max(self._position.steps_done(step), 0) * self.nominal

    def loader_position(self, step: int) -> dict[str, Any]:
        return self._passes.position(self._index(step))

    def begin(self, step: int) -> None:
        self._passes.begin_pass(self._index(step))

    def seek(self, step: int, may_differ: bool) -> bool:
        return self._passes.seek(self._index(step), may_differ)

    def take(self, step: int, may_differ: bool) -> list[Any]:
        if self.is_complete(step):
            self._passes.expect_end()
            return []
        return self._passes.take(self.nominal)

    def next_first_step(self) -> int:
        return self._position.step_after(math.ceil(self._passes.reached / self.nominal))


class SharedStepsReader(OwnPaceReader):
    """Spreads an asynchronous peer's pass over the job's steps, of which it takes more or fewer than its own.

    A shard that is one step shorter than the others counts as equally long.
    """

    def _rest(self, step: int) -> range:
        return range(step, self._position.step_after(self.length))

    def whole_steps(self) -> int:
        steps = super().whole_steps()
        return steps + 1 if 0 < steps == self._position.short_length else steps

    def shared_total(self) -> int:
        return self._position.step_after(self.length)

    def is_complete(self, step: int) -> bool:
        return not self._rest(step)

    def seek(self, step: int, may_differ: bool) -> bool:
        if not self.is_complete(step):
            self._passes.seek_shared(self._index(step), self.nominal, self._rest(step))
        return True

    def take(self, step: int, may_differ: bool) -> list[Any]:
        if self.is_complete(step):
            self._passes.end_shared()
            return []
        return self._passes.take_shared(self.nominal, self._rest(step), self.length)

    def next_first_step(self) -> int:
        return self.shared_total()


class BalancedStreamReader(OwnPaceReader):
    """With ``balance``: gives each step this peer's share of batches, and ends the epoch with the stream."""

    def _index(self, step: int) -> int:
        return self._position.read.get(self._shares.peer, 0)

    def count_until(self, step: int, own: int = 0) -> None:
        """``own`` is the number of batches that this peer has just used, which may be less than its share."""
        position = self._position
        while position.counted.step < step:
            if 0 < position.length <= position.steps_done(position.counted.step):
                return
            counts = self._shares.counts(position.counted.step)
            if own and position.counted.step == step - 1:
                counts[self._shares.peer] = own
            for peer, count in enumerate(counts):
                position.read[peer] = position.read.get(peer, 0) + count
            position.counted = position.counted.moved_to(position.counted.step + 1)

    def take(self, step: int, may_differ: bool) -> list[Any]:
        return self._passes.take(self._shares.own(step))

    def end_step(self, batches: int) -> None:
        self.count_until(self._shares.step, own=batches)

    def next_first_step(self) -> int:
        return self._position.counted.step


class BalancedPassesReader(BalancedStreamReader):
    """With ``balance``: reads a loader with a length as one endless stream, whatever the job's epoch.

    An epoch has as many steps as under DDP, so that all peers end it together. A fast peer therefore begins
    its loader again, and a slow one continues it in the next epoch.
    """

    def loader_position(self, step: int) -> dict[str, Any]:
        return self._passes.position(self._index(step) % exact_length(self._passes.loader))

    def begin(self, step: int) -> None:
        pass

    def seek(self, step: int, may_differ: bool) -> bool:
        self._passes.seek_across_passes(self._index(step), may_differ)
        return True

    def take(self, step: int, may_differ: bool) -> list[Any]:
        if self.is_complete(step):
            return []
        return self._passes.take_across_passes(self._index(step), self._shares.own(step), may_differ)

    def end(self, next_step: int) -> None:
        self.count_until(next_step)  # a peer that has joined may skip the epoch

    def restart(self) -> None:
        self._position.read = {}
        self._passes.restart_at_pass(0)

    def close(self) -> None:
        self._position.read = {}
        self._passes.move_to_pass(0)


def choose_reader(loader: Any, position: EpochPosition, passes: OwnPaceLoader, shares: Shares) -> EpochReader:
    """Returns the reader for a script's loader, and gives ``passes`` that loader."""
    if common := _common_dataset(loader, shares):
        order, place = common
        if not shares.asynchronous:
            loader = DealtLoader(loader, Dealer(order, shares, 1, place))
        elif place is None:  # the script's sampler does not yield this process's share as it is
            loader = with_batch_sampler(loader, order.share_of(shares.rank, shares.processes))

    shares.has_common_data, shares.count_dealt_batches = isinstance(loader, DealtLoader), None
    if isinstance(loader, DealtLoader):  # an integration may have passed one
        passes.use(loader.source)
        return DealtReader(position, passes, shares, loader)

    passes.use(loader)
    if shares.balanced:
        shares.warn_about_own_pace("pass a DataLoader with a DistributedSampler to epochs()")
        kind = BalancedPassesReader if exact_length(loader) else BalancedStreamReader
        return kind(position, passes, shares)
    if shares.asynchronous and not _communicates(loader) and reshuffles(loader):
        return SharedStepsReader(position, passes, shares)
    return OwnPaceReader(position, passes, shares)


def _common_dataset(loader: Any, shares: Shares) -> tuple[SampleOrder, tuple[int, int] | None] | None:
    """Returns the order of a loader whose processes take turns in reading one sequence of samples.

    Returns:
        That order and the ``place`` for its ``Dealer``, or None for any other loader.
    """
    sampler = getattr(loader, "batch_sampler", None)
    if isinstance(sampler, StepSampler) and isinstance(sampler.dealer.order, SampleOrder):
        return sampler.dealer.order, None
    order = sample_order_of(loader)
    # A subclass may have a state, which includes that of its dataset. Only unequal shares make that useless.
    if order is None or not (shares.balanced or type(loader) is DataLoader):
        return None
    rank, replicas = order.sampler.rank, order.sampler.num_replicas
    if shares.rank >= shares.processes and replicas > shares.processes:  # a later machine counts itself
        return order, None
    if shares.balanced:
        return (order, None) if replicas == shares.processes else None
    return order, (rank, replicas)


def _communicates(loader: Any) -> bool:
    """Whether all processes must read the loader together. Accelerate's may broadcast seeds or batches."""
    return bool(getattr(loader, "rng_types", None)) or hasattr(loader, "_fetch_batches")
