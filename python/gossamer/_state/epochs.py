"""Iterates over a data loader in epochs, and continues at the right batch after resuming or rejoining."""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader

from .._comm.serialization import check_counts
from .._core import has_foreign_members
from .._data.dealt import Dealer, DealtLoader, Position, StepSampler
from .._data.loaders import (
    RandomStart,
    can_skip_indices,
    data_shape,
    exact_length,
    samplers_of,
    shares_dataset,
    with_batch_sampler,
)
from .._data.orders import SampleOrder, sample_order_of
from .._data.own_pace import OwnPaceLoader, reshuffles
from .._data.shares import Shares
from .._runtime.errors import ConfigError
from .._runtime.loop import ExplicitLoop, check_total
from .._runtime.peer import logger


class EpochBatches:
    """An iterable over the remaining batches of one epoch, with their number in ``remaining``.

    Attributes:
        remaining: Their number, or None if the loader has no exact length.
    """

    def __init__(self, iterate: Callable[[], Iterator[Any]], remaining: int | None) -> None:
        self._iterate, self.remaining = iterate, remaining

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __len__(self) -> int:
        if self.remaining is None:
            raise TypeError("the data loader has no exact length")
        return self.remaining


class Epochs:
    """The position of an epoch loop, which is part of the training state.

    The loop deals a common dataset out, and reads any other loader at this peer's own pace. In both cases, an
    epoch has as many steps as under DDP, so that all peers end it together. With ``balance``, a fast peer
    therefore begins a loader of its own again, and a slow one continues it in the next epoch. The epoch of a
    stream ends with the stream.

    The batches follow from the number of steps since the epoch began. A joining peer's step count can lie
    beyond the epoch of its state. It then passes through empty epochs, so that their final code runs once.
    If that code has a collective, in which the peer would be alone, it skips those epochs instead.

    Args:
        shares: Those of the run.
        elastic: Whether the run is elastic.
        registered: A view of the objects of ``register_state()``.
        all_gather: Collective: returns a value of each process, by rank.

    Attributes:
        ending: The epoch whose batches have run out, until the script asks for the next one.
        left_at: The last ``position()`` of this rank's previous process, until the loader receives it.
        skip_schedules: Advances the schedulers past an epoch. Returns False if that is not possible.
        declare_batches: Receives the length of each list of batches before its step, and the usual length.
    """

    def __init__(
        self,
        shares: Shares,
        elastic: bool,
        registered: Collection[Any],
        all_gather: Callable[[int], Mapping[int, int]],
    ) -> None:
        self._shares, self._registered, self._all_gather = shares, registered, all_gather
        self._elastic = elastic
        self.ending: int | None = None
        self.left_at: dict[str, Any] = {}
        self.skip_schedules: Callable[[int], bool] = lambda epoch: False
        self.declare_batches: Callable[[int, int], None] = lambda count, per_step: None

        # The job's position.
        self._epoch = 0  # the number of completed epochs
        self._first_step: int | None = None  # of that epoch; None until there is an epoch loop
        self._length = 0  # its number of steps, if it has begun and that is known
        self._division: dict[str, Any] = {}  # how the epoch was divided between the processes when it began
        self._counted = Position.first(0, 0)  # the step up to which the data is counted, and the dealt items
        self._read: dict[int, int] = {}  # with balance, the batches that each peer has read at its own pace
        self._short_length = 0  # the steps per epoch of the processes that have one less than the others
        self._regular_steps = 0  # per epoch on the first machines, until a later one has compared its own

        # The two ways to read the script's loader.
        self._loader: Any = None
        self._nominal = 1  # its batches per step under DDP
        self._random = RandomStart()
        self._dealt: DealtLoader | None = None
        self._own = OwnPaceLoader(shares.rank, elastic, self._random)  # unless it is dealt
        self._own_length = 0  # its batches per pass, or 0
        self._shares_steps = False  # whether fast peers may take over the steps of slow ones with it

        # The script's place in the loop.
        self._open: int | None = None  # the epoch whose batches it is reading
        self._batches_in_step = 0  # 0 between the iterations
        self._is_at_start = True  # this process has neither taken a step nor loaded the shards' lengths
        self._completed = 0  # the largest total that run() has reached

    @property
    def in_use(self) -> bool:
        return self._first_step is not None

    @property
    def is_leaving_epoch(self) -> bool:
        """Whether a rejoin has moved to another epoch, while the script has yet to end the current one."""
        return self._open not in (None, self._epoch)

    def owns(self, value: Any) -> bool:
        """Returns whether an object's state is part of this one's, even if the script has registered it."""
        return value is self._loader

    def end_step(self) -> None:
        """A step that the script takes outside of the batches does not advance the epoch."""
        self._is_at_start = False
        self._shares.end_step()
        if self._batches_in_step:
            if self._dealt is not None and self._counted.step == self._shares.step - 1:  # or it has rejoined
                self._dealt.dealer.note_absences(self._counted)
            self._count_until(self._shares.step)
            self._own.end_step()
        elif self._first_step is not None:
            self._first_step += 1
            self._counted = self._counted.moved_to(self._counted.step + 1)

    # The state

    def state_dict(self) -> dict[str, Any]:
        shares, counted, own = self._shares, self._counted, self._own.state_dict()
        state = {
            **own,
            "epoch": self._epoch,
            "first_step": self._first_step,
            "length": self._length,
            "short_length": self._short_length,
            "regular_steps": self._regular_steps,
            "process": [shares.rank, shares.processes],
            "division": self._division,
            "offset": counted.origin[1],  # the items before `first_step`, if the epoch was divided again
            "seeds": list(shares.seeds),
        }
        if shares.balanced:
            # A job without balance continues in the epoch's plain order.
            state.update(offset=max(counted.used - counted.repeated, 0), digests=[], loader={})
            read = list(self._read.items())
            state["balance"] = {**counted.state_dict(), "counted": counted.step, "read": read, "reader": own}
        return state

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        """Loads the job's position and, if the state is this rank's ``own``, that of its loader.

        Raises:
            MalformedError: The position does not consist of integers. Another member may have sent it.
        """
        seeds = state.get("seeds", [])
        check_counts(state["epoch"], state["offset"], *seeds)
        check_counts(state["length"], state["short_length"], state["regular_steps"])
        if state["first_step"] is not None:  # an epoch that was divided again may begin before step 0
            check_counts(abs(state["first_step"]))
        self._epoch, self._first_step, self._length = state["epoch"], state["first_step"], state["length"]
        self._division, self._read = state["division"], {}
        self._short_length, self._regular_steps = state["short_length"], state["regular_steps"]
        self._shares.seeds[: len(seeds)] = seeds
        self._counted = Position.first(self._epoch, self._first_step or 0, state["offset"])
        has_same_processes = state["process"][1] == self._shares.processes
        if has_same_processes:
            self._is_at_start = False
        reader = state
        if self._shares.balanced and (saved := state.get("balance")):
            self._counted, reader = Position.load(self._epoch, saved["counted"], saved), saved["reader"]
            if has_same_processes:
                read = dict(saved["read"])
                check_counts(*read, *read.values())
                self._read = read
        elif self._shares.balanced:
            self._counted = self._counted.moved_to(max(self._counted.step, 0))
        self._own.load_state_dict(reader, own=own and has_same_processes)

    def position(self, step: int) -> dict[str, Any]:
        """Returns where a stateful loader is within its epoch at this step, and nothing between epochs."""
        if self._dealt is None:
            index = self._own_index(step)
            if position := self._own.position(index % self._own_length if self._spans_passes else index):
                return {**position, "division": self._division}
        return self.left_at or self._own.left_at

    # The loop

    def run(
        self, loop: ExplicitLoop, loader: Iterable[Any], total: int, group: int | None, repeat: bool
    ) -> Iterator[tuple[int, EpochBatches]]:
        """Implements ``Gossip.epochs()``."""
        if self._shares.balanced and group is None:
            raise ConfigError(
                "with balance, each peer has its own number of batches per step; pass their mean to epochs() "
                "as batches_per_step, and accumulate the gradients of each list"
            )
        check_total("epochs", total, min(self._completed, self._epoch))
        self._check_owner(loader)
        is_first_loop = not loop.has_started
        loop.start()
        if self._first_step is None:
            self._start_at(loop.step)
        self._nominal = group or 1
        if loader is not self._loader:
            self._choose_way(loader)
        if self._dealt is not None:
            self._dealt.dealer.nominal = self._nominal
        self._declare_data(loop)
        if loop.asynchronous and is_first_loop and self._is_at_start and not loop.rejoined:
            self._compare_lengths()
        if loop.asynchronous:
            loop.set_shares_dataset(shares_dataset(self._own.loader, self._shares.processes))
        # A peer knows which epochs it has missed only once it is admitted, so it cannot seek before then.
        skips_epochs = loop.skips_missed_epochs and self._own_length > 0
        if self._dealt is None and not skips_epochs and not can_skip_indices(loader):
            loop.begin_seeking()
        while True:
            self._open = self.ending = None
            loop.between_steps()
            if loop.skips_missed_epochs:
                self._skip_missed_epochs(loop, total)
            if self._epoch <= total:
                self._restore_generators()
            if not loop.continues(self._epoch, total, "epochs"):
                self._completed = max(self._completed, total)
                loop.end(self._epoch + (self._steps_done(loop.step) > 0), total, "epochs")
                return
            if not loop.confirm_epoch():
                return
            epoch = self._open = self._epoch
            batches = self._begin(loop, group, repeat)
            loop.set_planned_steps(self._planned_steps(total))
            yield epoch, batches
            if self._open == self._epoch:  # the script has left the epoch early
                loop.set_total(None)
                self._end(loop.step)

    def _check_owner(self, loader: Any) -> None:
        """Raises ConfigError if something else would restore the position too."""
        for part in *samplers_of(loader), getattr(loader, "dataset", None):
            if any(part is value for value in self._registered):
                raise ConfigError(
                    f"both epochs() and the registered {type(part).__name__} would restore the data "
                    "position; do not pass it to register_state(), or use a loader with state_dict(), such "
                    "as torchdata's StatefulDataLoader"
                )

    def _choose_way(self, loader: Any) -> None:
        """Decides whether a loader is dealt, or read at this peer's own pace."""
        shares = self._shares
        if self._loader is not None and self._spans_passes:
            self._read = {}
            self._own.move_to_pass(0)
        self._loader, self._dealt = loader, None
        if isinstance(loader, DealtLoader):  # from an integration
            self._dealt = loader
        elif common := _common_dataset(loader, shares):
            order, place = common
            if not shares.asynchronous:
                self._dealt = DealtLoader(loader, Dealer(order, shares, self._nominal, place))
            elif place is None:  # the script's sampler does not yield this process's share as it is
                loader = with_batch_sampler(loader, order.share_of(shares.rank, shares.processes))

        shares.has_common_data, shares.count_dealt_batches = self._dealt is not None, None
        if self._dealt is not None:
            self._dealt.random, loader = self._random, self._dealt.source
        else:
            shares.warn_about_own_pace("pass a DataLoader with a DistributedSampler to epochs()")
        self._own.use(loader)
        self._own_length = exact_length(loader)
        self._shares_steps = shares.asynchronous and not _communicates(loader) and reshuffles(loader)

    def _declare_data(self, loop: ExplicitLoop) -> None:
        """Lets the run compare the batch, and the length of a dataset that all processes share.

        As under DDP, the processes of a fixed job may have their own batch sizes for their own data. Members
        are started separately, so a difference between them is more likely a mistake.
        """
        samples, batch_size = data_shape(self._own.loader)
        is_dealt_to_all = self._dealt is not None and self._dealt.dealer.spans_job
        is_shared = is_dealt_to_all or shares_dataset(self._own.loader, self._shares.processes)
        if is_shared or self._elastic:
            order = self._compared_order() if is_shared else None
            loop.declare_data(samples if is_shared else None, batch_size, self._nominal, order)

    def _compared_order(self) -> str | None:
        """Returns the options of the script's DistributedSampler, unless they may differ as under DDP."""
        if not (self._elastic or has_foreign_members() or self._shares.balanced):
            return None
        order = sample_order_of(self._loader)  # None if an integration deals, with a seed that all agree on
        return order.describe_options() if order else None

    @property
    def _spans_passes(self) -> bool:
        """Whether this peer's passes over its loader are independent of the job's epochs."""
        return self._shares.balanced and self._dealt is None and self._own_length > 0

    def _restore_generators(self) -> None:
        if self._dealt is not None:
            self._dealt.restore_generators(self._epoch)
        else:
            self._own.restore_generators()

    def _start_at(self, step: int, used: int = 0) -> None:
        """Makes the epoch, or its rest after ``used`` dealt items, begin at this step."""
        self._first_step, self._counted = step, Position.first(self._epoch, step, used)

    def _steps_done(self, step: int) -> int:
        """Returns the epoch's steps before this one."""
        return step - (self._first_step or 0)

    def _compare_lengths(self) -> None:
        """Finds out whether the shards differ by one step, as those of an even split can.

        Collective. Only at the start are all asynchronous peers at the same place, so one that resumes or
        joins later loads the result.
        """
        lengths = self._all_gather(math.ceil(self._own_length / self._nominal)).values()
        self._short_length = min(lengths) if max(lengths) == min(lengths) + 1 else 0

    def _whole_steps(self) -> int:
        """Returns the steps of a whole epoch, or 0. A short shard is padded if the peers share the steps."""
        batches = exact_length(self._own.loader) if self._dealt is None else len(self._dealt)
        steps = math.ceil(batches / self._nominal)
        if self._shares_steps and 0 < steps == self._short_length:
            return steps + 1
        return steps

    def _steps_of_epoch(self) -> int:
        """Returns the steps from ``_first_step`` to the end of the epoch, or 0 if that is unknown."""
        if self._dealt is None:
            return self._whole_steps()
        return self._steps_done(self._counted.step) + self._dealt.dealer.remaining_steps(self._counted)

    def _planned_steps(self, total: int) -> int:
        """Returns the step at which ``total`` epochs will end, or 0 if the loader has no exact length."""
        if not self._length:
            return 0
        later_steps: int = (total - self._epoch - 1) * self._division["steps"]
        return (self._first_step or 0) + self._length + later_steps

    def _skip_missed_epochs(self, loop: ExplicitLoop, total: int) -> None:
        while self._epoch < total:
            if self._dealt is not None:
                self._count_until(loop.step)
            length = self._steps_of_epoch()
            if not 0 < length <= self._steps_done(loop.step) or not self.skip_schedules(self._epoch):
                return
            logger.warning(
                "epoch %d ended while rank %d was joining; it advances its registered schedulers, but skips "
                "the script's code for the end of that epoch, which makes a collective call",
                self._epoch,
                self._shares.rank,
            )
            self._end((self._first_step or 0) + length)

    def _begin(self, loop: ExplicitLoop, group: int | None, repeat: bool) -> EpochBatches:
        epoch = self._epoch
        self._own_length = exact_length(self._own.loader)
        if self._dealt is not None:
            self._dealt.begin(epoch)
        elif not self._spans_passes:
            self._own.begin_pass(self._own_index(loop.step))
            self._own_length = exact_length(self._own.loader)  # it may depend on the epoch
        self._divide(loop.step, repeat)
        left_at, self.left_at = self.left_at, {}
        if left_at.get("division") == self._division:
            self._own.left_at = left_at

        self._length = length = self._steps_of_epoch()
        remaining = None
        if length or self._dealt is not None:
            remaining = max(length - self._steps_done(loop.step), 0)
        if not (length and self._shares_steps):
            loop.set_total(None)
        return EpochBatches(lambda: self._iterate(loop, epoch, length, group, repeat), remaining)

    def _end(self, next_step: int) -> None:
        if self._dealt is not None:
            self._dealt.dealer.report_skipped()
        elif self._shares.balanced:
            self._count_until(next_step)  # a peer that has joined may skip the epoch
        self._epoch, self._length, self._division, self._open = self._epoch + 1, 0, {}, None
        self._start_at(next_step)
        if not self._spans_passes:
            self._read = {}
            self._own.move_to_pass(self._epoch)

    # A job that resumes with other processes or batches

    def _describe_division(self) -> dict[str, Any]:
        division = {
            "processes": self._shares.processes,
            "steps": self._whole_steps(),
            "batches": [getattr(self._own.loader, "batch_size", None), self._nominal],
            "order": None,
            "samples_per_step": None,
        }
        if self._shares.balanced:
            division["balanced"] = True
        if self._dealt is not None:  # only then is it known which samples the other processes have used
            dealer = self._dealt.dealer
            division["order"] = dealer.order.describe()
            # With balance, the saved offset has those of all steps.
            division["samples_per_step"] = 0 if self._shares.balanced else dealer.nominal_items(self._counted)
        return division

    def _divide(self, step: int, repeat: bool) -> None:
        """Finds the rest of an interrupted epoch if the number of processes or of batches has changed."""
        old, done = self._division, self._steps_done(step)
        self._division = new = self._describe_division()
        self._check_later_machine(new["steps"])
        if not old or old == new or not (done or self._counted.used):
            return
        has_same_processes = old["processes"] == new["processes"]
        both_balanced = old.get("balanced") and new.get("balanced")
        if both_balanced and has_same_processes and old["order"] == new["order"]:
            if self._dealt is not None:  # the position holds, but the history no longer leads to it
                self._counted = self._counted.moved_to(self._counted.step)
        elif new["order"] and new["order"] == old["order"]:
            # All processes read one sequence of samples, so the new ones can divide the rest of it.
            used = self._counted.used - self._counted.repeated
            if not old.get("balanced"):
                used = self._counted.origin[1] + done * old["samples_per_step"]
            self._start_at(step, max(used, 0))
            self._random.states = {}
        elif has_same_processes and not (self._random.states or old.get("balanced") or new.get("balanced")):
            # The position is that of another peer, whose shard has another size. All began the first epoch
            # at the same step, so there it is this peer's too. Otherwise, it gives an estimate.
            is_common = self._epoch == 0 and old["batches"] == new["batches"]
            if not is_common and old["steps"] and new["steps"]:
                self._start_at(step - round(done * new["steps"] / old["steps"]))
        elif repeat:
            self._repeat(step)
        else:
            raise ConfigError(
                f"epoch {self._epoch} was interrupted with {old['processes']} processes and "
                f"{old['steps'] or 'an unknown number of'} steps per epoch, and this loader cannot divide "
                "its remaining samples in another way, as a DataLoader with a DistributedSampler can; resume "
                f"with the same processes and batch size, {'with' if old.get('balanced') else 'without'} "
                "balance, or pass repeat_epoch=True to epochs()"
            )

    def _check_later_machine(self, steps: int) -> None:
        """A machine with a spare rank must not reach the end of an epoch, and its collectives, by itself."""
        is_later = self._shares.rank >= self._shares.processes
        regular, self._regular_steps = self._regular_steps, 0 if is_later else steps
        if is_later and steps and regular and steps != regular:
            raise ConfigError(
                f"this machine has joined after the others divided the data, so its epochs have {steps} "
                f"steps and theirs {regular}; use a DataLoader with a DistributedSampler, iterate with "
                "steps(), or restart the job with more --peers"
            )

    def _repeat(self, step: int) -> None:
        self._start_at(step)
        self._read = {}
        self._own.restart_at_pass(0 if self._spans_passes else self._epoch)

    # The steps of an epoch

    def _iterate(
        self, loop: ExplicitLoop, epoch: int, length: int, group: int | None, repeat: bool
    ) -> Iterator[Any]:
        while self._open == self._epoch == epoch:
            if length and self._shares_steps:
                loop.set_total((self._first_step or 0) + length)
            # The boundary after the last batch follows the script's end-of-epoch code.
            if not self._is_complete(loop.step, length):
                loop.between_steps()
                if self._epoch != epoch:
                    return
            self._count_until(loop.step)
            if self._dealt is None:
                self._seek_own(loop.step, length, repeat)
            if loop.end_seeking():
                continue
            batches = self._take(loop.step, length, repeat)
            if not batches:
                self._end(self._last_step(length))
                self.ending = epoch
            elif not loop.confirm_iteration():
                return
            else:
                yield from self._serve(loop, batches, group)

    def _serve(self, loop: ExplicitLoop, batches: list[Any], group: int | None) -> Iterator[Any]:
        """Runs the iteration of a batch or, with a ``group``, of a list of batches."""
        if group:
            self.declare_batches(len(batches), group)
        self._batches_in_step = len(batches)
        try:
            yield from loop.iteration(batches if group else batches.pop())
        finally:
            self._batches_in_step = 0

    def _is_complete(self, step: int, length: int) -> bool:
        """Returns whether the epoch is known to have ended before this step."""
        if self._dealt is not None:
            return not self._dealt.dealer.remaining_steps(self._counted)
        return 0 < length <= self._steps_done(step)

    def _last_step(self, length: int) -> int:
        """Returns the step with which the next epoch begins, once the batches have run out."""
        if self._dealt is not None or self._shares.balanced:
            return self._counted.step
        if length and self._shares_steps:
            return (self._first_step or 0) + length
        return (self._first_step or 0) + math.ceil(self._own.reached / self._nominal)

    def _count_until(self, step: int) -> None:
        """Counts the data of the epoch's steps before this one, including those that this peer has missed."""
        if self._dealt is not None:
            self._counted = self._dealt.dealer.advance(self._counted, step)
        elif self._shares.balanced:
            while self._counted.step < step and not self._is_complete(self._counted.step, self._length):
                counts = self._shares.counts(self._counted.step)
                if self._batches_in_step and self._counted.step == step - 1:
                    counts[self._shares.peer] = self._batches_in_step
                for peer, count in enumerate(counts):
                    self._read[peer] = self._read.get(peer, 0) + count
                self._counted = self._counted.moved_to(self._counted.step + 1)

    def _own_index(self, step: int) -> int:
        """Returns how many batches of its own this peer has used before this step."""
        if self._shares.balanced:
            return self._read.get(self._shares.peer, 0)
        return max(self._steps_done(step), 0) * self._nominal

    def _seek_own(self, step: int, length: int, repeat: bool) -> None:
        """Skips the used batches, which may take long."""
        index = self._own_index(step)
        if self._spans_passes:
            self._own.seek_across_passes(index, repeat)
        elif length and self._shares_steps:
            if not self._is_complete(step, length):
                self._own.seek_shared(index, self._nominal, range(step, (self._first_step or 0) + length))
        elif not self._own.seek(index, may_differ=repeat):
            self._repeat(step)
            self._own.seek(0, may_differ=repeat)

    def _take(self, step: int, length: int, repeat: bool) -> list[Any]:
        """Returns the batches of this step, or none at the end of the epoch."""
        shares, is_complete = self._shares, self._is_complete(step, length)
        if self._dealt is not None:
            return [] if is_complete else list(self._dealt.load(self._counted, replays=not shares.balanced))
        count = shares.own(step) if shares.balanced else self._nominal
        if self._spans_passes:
            if is_complete:
                return []
            return self._own.take_across_passes(self._own_index(step), count, repeat)
        if length and self._shares_steps:
            if is_complete:
                self._own.end_shared()
                return []
            return self._own.take_shared(count, range(step, (self._first_step or 0) + length), length)
        if is_complete:
            self._own.expect_end()
            return []
        return self._own.take(count)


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
