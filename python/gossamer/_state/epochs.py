"""Iterates over a data loader in epochs, and continues at the right batch after resuming or rejoining."""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from .._comm.communicator import Communicator
from .._comm.serialization import check_counts
from .._core import has_foreign_members
from .._data.dealt import Position
from .._data.epoch_position import EpochPosition
from .._data.loaders import data_shape, exact_length, known_length, samplers_of
from .._data.orders import sample_order_of
from .._data.own_pace import OwnPaceLoader
from .._data.readers import EpochReader, OwnPaceReader, choose_reader
from .._data.shard_checks import check_even_shards, check_sampler_spans_job
from .._data.shares import Shares
from .._runtime.errors import ConfigError
from .._runtime.loop import ExplicitLoop, check_total
from .._runtime.peer import logger
from .epoch_start import EpochStart
from .epochs_migration import migrate


class EpochBatches:
    """An iterable over the remaining batches of one epoch, with their number in ``remaining``.

    Attributes:
        remaining: Their number, or None if the loader has no exact length.
        was_measured: Whether the script has called ``len()``.
    """

    def __init__(self, iterate: Callable[[], Iterator[Any]], remaining: int | None) -> None:
        self._iterate, self.remaining = iterate, remaining
        self.was_measured = False

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __len__(self) -> int:
        if self.remaining is None:
            raise TypeError("the data loader has no exact length")
        self.was_measured = True
        return self.remaining


class Epochs:
    """The loop of ``epochs()`` and its position, which is part of the training state.

    An ``EpochReader`` provides the batches, which follow from the number of steps since the epoch began. A
    joining peer's step count can lie beyond the epoch of its state. It then passes through empty epochs, so
    that their final code runs once. If that code has a collective, in which the peer would be alone, it skips
    those epochs instead.

    Args:
        shares: Those of the run.
        elastic: Whether the run is elastic.
        registered: A view of the objects of ``register_state()``.
        comm: For the comparison of the shards.
        start: Watches the script's code before the batches of each epoch.

    Attributes:
        ending: The epoch whose batches have run out, until the script asks for the next one.
        left_at: The last ``position()`` of this rank's previous process, until the loader receives it.
        random: The random state with which the current pass has begun.
        skip_schedules: Advances the schedulers past an epoch. Returns False if that is not possible.
        declare_batches: Receives the length of each list of batches before its step, and the usual length.
    """

    def __init__(
        self,
        shares: Shares,
        elastic: bool,
        registered: Collection[Any],
        comm: Communicator,
        start: EpochStart,
    ) -> None:
        self._shares, self._registered, self._comm = shares, registered, comm
        self._elastic, self._epoch_start = elastic, start
        self.ending: int | None = None
        self.left_at: dict[str, Any] = {}
        self.skip_schedules: Callable[[int], bool] = lambda epoch: False
        self.declare_batches: Callable[[int, int], None] = lambda count, per_step: None

        # A state is loaded before the script names its loader, so the first two outlast the readers.
        self._at = EpochPosition()
        self._passes = OwnPaceLoader(shares.rank, elastic, shares.refusals)
        self.random = self._passes.random
        self._reader: EpochReader = OwnPaceReader(self._at, self._passes, shares)
        self._loader: Any = None

        # The script's place in the loop.
        self._open: int | None = None  # the epoch whose batches it is reading
        self._rest: EpochBatches | None = None  # its batches, if it was resumed after its first step
        self._steps_before_rest = 0
        self._batches_in_step = 0  # 0 between the iterations
        self._is_at_start = True  # this process has neither taken a step nor loaded the shards' lengths
        self._completed = 0  # the largest total that run() has reached

    @property
    def in_use(self) -> bool:
        return self._at.first_step is not None

    @property
    def completed(self) -> int:
        """The job's epochs, including one that has begun."""
        return self._at.epoch + bool(self._at.division)

    @property
    def first_step(self) -> int:
        """That of the epoch that is being read, or 0."""
        return (self._at.first_step or 0) if self._open is not None else 0

    @property
    def told_share(self) -> float | None:
        """If the script has called ``len()`` on the rest of an interrupted epoch: its share of the epoch."""
        rest = self._rest
        if rest is None or not (rest.was_measured and rest.remaining):
            return None
        return rest.remaining / (self._steps_before_rest + rest.remaining)

    @property
    def is_leaving_epoch(self) -> bool:
        """Whether a rejoin has moved to another epoch, while the script has yet to end the current one."""
        return self._open not in (None, self._at.epoch)

    def owns(self, value: Any) -> bool:
        """Returns whether an object's state is part of this one's, even if the script has registered it."""
        return value is self._loader

    def end_step(self) -> None:
        """A step that the script takes outside of the batches does not advance the epoch."""
        at = self._at
        self._is_at_start = False
        self._shares.end_step()
        if self._batches_in_step:
            self._reader.end_step(self._batches_in_step)
            self._passes.end_step()
        elif at.first_step is not None:
            at.first_step += 1
            at.counted = at.counted.moved_to(at.counted.step + 1)

    # The state

    def state_dict(self) -> dict[str, Any]:
        shares, at, own = self._shares, self._at, self._passes.state_dict()
        counted = at.counted
        state = {
            **own,
            "epoch": at.epoch,
            "first_step": at.first_step,
            "length": at.length,
            "short_length": at.short_length,
            "regular_steps": at.regular_steps,
            "process": [shares.rank, shares.processes],
            "division": at.division,
            "offset": counted.origin[1],  # the items before `first_step`, if the epoch was divided again
            "seeds": list(shares.seeds),
        }
        if at.reseeded_epoch == at.epoch:
            state["reseeded_epoch"] = at.epoch
        if shares.balanced:
            # A job without balance continues in the epoch's plain order.
            state.update(offset=max(counted.used - counted.repeated, 0), digests=[], loader={})
            read = list(at.read.items())
            state["balance"] = {**counted.state_dict(), "counted": counted.step, "read": read, "reader": own}
        return state

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        """Loads the job's position and, if the state is this rank's ``own``, that of its loader.

        Raises:
            MalformedError: The position does not consist of integers. Another member may have sent it.
        """
        state = migrate(state, self._shares.asynchronous)
        at, seeds = self._at, state["seeds"]
        check_counts(state["epoch"], state["offset"], *seeds)
        check_counts(state["length"], state["short_length"], state["regular_steps"])
        if state["first_step"] is not None:  # an epoch that was divided again may begin before step 0
            check_counts(abs(state["first_step"]))
        at.epoch, at.first_step, at.length = state["epoch"], state["first_step"], state["length"]
        at.division, at.read = state["division"], {}
        at.short_length, at.regular_steps = state["short_length"], state["regular_steps"]
        at.reseeded_epoch = state.get("reseeded_epoch")
        self._shares.seeds[: len(seeds)] = seeds
        at.counted = Position.first(at.epoch, at.first_step or 0, state["offset"])
        has_same_processes = state["process"][1] == self._shares.processes
        if has_same_processes:
            self._is_at_start = False
        passes = state
        if self._shares.balanced and (saved := state.get("balance")):
            at.counted, passes = Position.load(at.epoch, saved["counted"], saved), saved["reader"]
            if has_same_processes:
                read = dict(saved["read"])
                check_counts(*read, *read.values())
                at.read = read
        elif self._shares.balanced:
            at.counted = at.counted.moved_to(max(at.counted.step, 0))
        self._passes.load_state_dict(passes, own=own and has_same_processes)

    def position(self, step: int) -> dict[str, Any]:
        """Returns where a stateful loader is within its epoch at this step, and nothing between epochs."""
        if position := self._reader.loader_position(step):
            return {**position, "division": self._at.division}
        return self.left_at or self._passes.left_at

    # The loop

    def run(
        self,
        loop: ExplicitLoop,
        loader: Iterable[Any],
        total: int,
        group: int | None,
        repeat: bool,
        allow_uneven: bool = False,
    ) -> Iterator[tuple[int, EpochBatches]]:
        """Implements ``Gossip.epochs()``."""
        at = self._at
        if self._shares.balanced and group is None:
            raise ConfigError(
                "with balance, each peer has its own number of batches per step; pass their mean to epochs() "
                "as batches_per_step, and accumulate the gradients of each list"
            )
        check_total("epochs", total, min(self._completed, at.epoch))
        self._check_owner(loader)
        check_sampler_spans_job(loader, self._shares)
        self._start(loop, loader, group or 1)
        is_lockstep = not (loop.asynchronous or self._elastic or self._shares.balanced)
        if is_lockstep and loop.step == 0 and total > 0 and not allow_uneven:
            # For a shared dataset, the comparison of the job names the setting that differs.
            is_compared = known_length(self._passes.loader) is not None and not self._reader.is_shared
            with self._comm.peer.calling("epochs() without allow_uneven=True"):
                plans = self._comm.all_gather([self._reader.whole_steps(), total] if is_compared else [])
            check_even_shards(plans)
        while True:
            self._open = self.ending = None
            loop.between_steps()
            if loop.skips_missed_epochs:
                self._skip_missed_epochs(loop, total)
            if at.epoch <= total:
                self._reader.restore_generators()
            if not loop.continues(at.epoch, total, "epochs"):
                self._completed = max(self._completed, total)
                loop.end(at.epoch + (at.steps_done(loop.step) > 0), total, "epochs")
                return
            if not loop.confirm_epoch():
                return
            epoch = self._open = at.epoch
            batches = self._begin(loop, group, repeat)
            loop.set_planned_steps(self._planned_steps(total))
            self._epoch_start.begin(epoch)
            try:
                yield epoch, batches
            finally:
                self._epoch_start.end()
            if self._open == at.epoch:  # the script has left the epoch early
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

    def _start(self, loop: ExplicitLoop, loader: Any, nominal: int) -> None:
        """Resumes the job, chooses the reader, and tells the run about the data."""
        is_first_loop = not loop.has_started
        loop.start()
        if self._at.first_step is None:
            self._at.start_at(loop.step)
        if loader is not self._loader:
            # A resumed script passes through its earlier loops, but the position is that of a later one.
            if self._shares.steps_of_process or self.completed <= self._completed:
                self._reader.close()
            self._loader, self._reader = loader, choose_reader(loader, self._at, self._passes, self._shares)
        self._reader.set_nominal(nominal)
        self._declare_data(loop)
        if loop.asynchronous:
            if is_first_loop and self._is_at_start and not loop.rejoined:
                self._compare_lengths()
            loop.set_shares_dataset(self._reader.is_shared)
        # A peer knows which epochs it has missed only once it is admitted, so it cannot seek before then.
        skips_epochs = loop.skips_missed_epochs and self._reader.whole_steps() > 0
        if self._reader.seeks_slowly and not skips_epochs:
            loop.begin_seeking()

    def _declare_data(self, loop: ExplicitLoop) -> None:
        """Lets the run compare the batch, and the length of a dataset that all processes share.

        As under DDP, the processes of a fixed job may have their own batch sizes for their own data. Members
        are started separately, so a difference between them is more likely a mistake.
        """
        samples, batch_size = data_shape(self._passes.loader)
        is_shared = self._reader.is_shared
        if is_shared or self._elastic:
            order = self._compared_order() if is_shared else None
            loop.declare_data(samples if is_shared else None, batch_size, self._reader.nominal, order)

    def _compared_order(self) -> str | None:
        """Returns the options of the script's DistributedSampler, unless they may differ as under DDP."""
        if not (self._elastic or has_foreign_members() or self._shares.balanced):
            return None
        order = sample_order_of(self._loader)  # None if an integration deals, with a seed that all agree on
        return order.describe_options() if order else None

    def _compare_lengths(self) -> None:
        """Finds out whether the shards differ by one step, as those of an even split can.

        Collective. Only at the start are all asynchronous peers at the same place, so one that resumes or
        joins later loads the result.
        """
        steps = math.ceil(exact_length(self._passes.loader) / self._reader.nominal)
        with self._comm.peer.calling("epochs()"):
            lengths = self._comm.all_gather(steps).values()
        self._at.short_length = min(lengths) if max(lengths) == min(lengths) + 1 else 0

    def _planned_steps(self, total: int) -> int:
        """Returns the step at which ``total`` epochs will end, or 0 if the loader has no exact length."""
        at = self._at
        if not at.length:
            return 0
        return at.step_after(at.length + (total - at.epoch - 1) * at.division["steps"])

    def _skip_missed_epochs(self, loop: ExplicitLoop, total: int) -> None:
        at = self._at
        while at.epoch < total:
            length = self._reader.steps_after_missing(loop.step)
            if not 0 < length <= at.steps_done(loop.step) or not self.skip_schedules(at.epoch):
                return
            logger.warning(
                "epoch %d ended while rank %d was joining; it advances its registered schedulers, but skips "
                "the script's code for the end of that epoch, which makes a collective call",
                at.epoch,
                self._shares.rank,
            )
            self._end(at.step_after(length))

    def _begin(self, loop: ExplicitLoop, group: int | None, repeat: bool) -> EpochBatches:
        at, reader, epoch = self._at, self._reader, self._at.epoch
        reader.begin(loop.step)
        self._divide(loop.step, repeat, self._shares.accepts_changed_job)
        left_at, self.left_at = self.left_at, {}
        if left_at.get("division") == at.division:
            self._passes.left_at = left_at
        reader.measure()
        if reader.shared_total() is None:
            loop.set_total(None)
        remaining = reader.remaining_steps(loop.step)
        batches = EpochBatches(lambda: self._iterate(loop, epoch, group, repeat), remaining)
        self._steps_before_rest = at.steps_done(loop.step)
        self._rest = batches if self._steps_before_rest > 0 else None
        return batches

    def _end(self, next_step: int) -> None:
        at = self._at
        self._reader.end(next_step)
        at.epoch, at.length, at.division, self._open = at.epoch + 1, 0, {}, None
        at.start_at(next_step)

    # The steps of an epoch

    def _iterate(self, loop: ExplicitLoop, epoch: int, group: int | None, repeat: bool) -> Iterator[Any]:
        reader = self._reader
        self._epoch_start.end()
        if self._open == self._at.epoch == epoch:
            reader.measure()
        while self._open == self._at.epoch == epoch:
            if (total := reader.shared_total()) is not None:
                loop.set_total(total)
            # The boundary after the last batch follows the script's end-of-epoch code.
            if not reader.is_complete(loop.step):
                loop.between_steps()
                if self._at.epoch != epoch:
                    return
            reader.count_until(loop.step)
            if not reader.seek(loop.step, repeat):
                self._repeat(loop.step)
                reader.seek(loop.step, repeat)
            if loop.end_seeking():
                continue
            batches = reader.take(loop.step, repeat)
            if not batches:
                self._end(reader.next_first_step())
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

    # A job that resumes with other processes or batches

    def _describe_division(self) -> dict[str, Any]:
        division = {
            "processes": self._shares.processes,
            "steps": self._reader.whole_steps(),
            "batches": [getattr(self._passes.loader, "batch_size", None), self._reader.nominal],
            **self._reader.describe_order(),
        }
        if self._shares.balanced:
            division["balanced"] = True
        return division

    def _divide(self, step: int, repeat: bool, accepts_change: bool) -> None:
        """Finds the rest of an interrupted epoch if the number of processes or of batches has changed."""
        at, random = self._at, self.random
        old, done = at.division, at.steps_done(step)
        at.division = new = self._describe_division()
        self._check_later_machine(new["steps"])
        if not old or not (done or at.counted.used):
            return
        if {**new, "balanced": None, **old} == {"balanced": None, **new}:  # a migrated one may lack the order
            return
        has_same_processes = old["processes"] == new["processes"]
        has_same_steps = all(old.get(key) == new.get(key) for key in ("processes", "balanced"))
        has_other_data = has_same_steps and old.get("batches", new["batches"]) == new["batches"]
        both_balanced = old.get("balanced") and new.get("balanced")
        if both_balanced and has_same_processes and old["order"] == new["order"]:
            # The position holds, but the history no longer leads to it.
            at.counted = at.counted.moved_to(at.counted.step)
        elif new["order"] and new["order"] == old.get("order"):
            # All processes read one sequence of samples, so the new ones can divide the rest of it.
            used = at.counted.used - at.counted.repeated
            if not old.get("balanced"):
                used = at.counted.origin[1] + done * old["samples_per_step"]
            at.start_at(step, max(used, 0))
            random.states = {}
        elif has_same_processes and not (random.states or old.get("balanced") or new.get("balanced")):
            # The position is that of another peer, whose shard has another size. All began the first epoch
            # at the same step, so there it is this peer's too. Otherwise, it gives an estimate.
            is_common = at.epoch == 0 and old["batches"] == new["batches"]
            if not is_common and old["steps"] and new["steps"]:
                at.start_at(step - round(done * new["steps"] / old["steps"]))
        elif repeat or (has_other_data and accepts_change):
            self._repeat(step)
        elif has_other_data or (new["order"] and old.get("order")):
            raise ConfigError(
                f"epoch {at.epoch} was interrupted, and the data now has another length or order, so its "
                "remaining samples cannot be found; resume with the same data and the same seed in the "
                "sampler, or pass repeat_epoch=True to epochs()"
            )
        else:
            raise ConfigError(
                f"epoch {at.epoch} was interrupted with {old['processes']} processes and "
                f"{old['steps'] or 'an unknown number of'} steps per epoch, and this loader cannot divide "
                "its remaining samples in another way, as a DataLoader with a DistributedSampler can; resume "
                f"with the same processes and batch size, {'with' if old.get('balanced') else 'without'} "
                "balance, or pass repeat_epoch=True to epochs()"
            )

    def _check_later_machine(self, steps: int) -> None:
        """A machine with a spare rank must not reach the end of an epoch, and its collectives, by itself."""
        is_later = self._shares.rank >= self._shares.processes
        regular, self._at.regular_steps = self._at.regular_steps, 0 if is_later else steps
        if is_later and steps and regular and steps != regular:
            raise ConfigError(
                f"this machine has joined after the others divided the data, so its epochs have {steps} "
                f"steps and theirs {regular}; use a DataLoader with a DistributedSampler, iterate with "
                "steps(), or restart the job with more --peers"
            )

    def _repeat(self, step: int) -> None:
        self._at.start_at(step)
        self._reader.restart()
