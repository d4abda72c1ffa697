"""Detects decisions that DDP makes identical on all ranks, but that peers with local models make differently.

Each peer tells only the next rank, and none waits for a message. If any two peers disagree, so do two that
are adjacent in rank. In an elastic run, the next rank may be absent, so all compare themselves with the
metrics aggregator instead.

The peers of asynchronous and elastic runs are not in lockstep. They are compared by the step of the job.
"""

import collections
import math
import warnings
from collections.abc import Collection
from typing import NamedTuple

from .._core import Group, LoopExit, Progress, RunSettings, StepRate
from .observer import StepCheck

# By how many steps of the job a common decision may differ between peers that are not in lockstep.
_SLACK = 8

_COMMON_VALUE = "from gossip.all_reduce() or from evaluating inside averaged_model()"


def decision_checks(run: RunSettings, group: Group, progress: Progress, rank: int) -> list[StepCheck]:
    """Returns the checks that suit the run. ``rank`` is that of this process, which the warnings name."""
    if group.size == 1:
        return []
    if run.elastic or run.asynchronous:
        return [
            LearningRateCheck(run, group, progress, rank, _SLACK),
            LooseStopCheck(run, group, progress, rank),
        ]
    return [LearningRateCheck(run, group, progress, rank, 0), LockstepStopCheck(run, group, progress, rank)]


class _DecisionCheck(StepCheck):
    """Sends messages to the peers that compare themselves with this one, and warns at most once."""

    def __init__(self, run: RunSettings, group: Group, progress: Progress, rank: int, topic: str) -> None:
        self._elastic = run.elastic
        self._group = group
        self._progress = progress
        self._rank = rank
        self._topic = topic
        self._has_warned = False

    def keeps_watching(self) -> bool:
        return True  # any single step may be the one that differs

    def _send(self, message: StepRate | LoopExit) -> None:
        for rank in self._receivers():
            self._group.send(rank, self._topic, message.serialize())

    def _receivers(self) -> list[int]:
        if not self._elastic:
            return [(self._group.rank + 1) % self._group.size]
        aggregator = self._group.aggregator
        if aggregator is None:
            return []
        if aggregator != self._group.rank:
            return [aggregator]
        return [rank for rank in range(self._group.size) if rank != self._group.rank]

    def _receive(self) -> list[bytes]:
        return [data for _, data in self._group.receive(self._topic)]

    def _warn(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(message, stacklevel=1)


class LearningRateCheck(_DecisionCheck):
    """Warns if the peers' learning rates differ, as when a scheduler follows the loss of a local model.

    A peer reports its rate whenever that has moved by a tenth, so a smooth schedule causes few messages.

    Args:
        slack: By how many steps the peers may differ in when they change their rate.
    """

    _CHANGE = 0.09
    _TOLERANCE = 0.01
    _HISTORY = 256  # steps; a peer that is further behind is not compared

    def __init__(self, run: RunSettings, group: Group, progress: Progress, rank: int, slack: int) -> None:
        super().__init__(run, group, progress, rank, "learning-rate")
        self._slack = slack
        self._reported = math.nan
        self._skipped = 0
        self._history: collections.deque[StepRate] = collections.deque(maxlen=self._HISTORY)
        self._waiting: list[StepRate] = []  # of steps that this peer has not reached

    def step_ending(self, lr: float, has_updated: bool) -> None:
        if math.isnan(lr):
            return
        if not has_updated:
            self._skipped += 1
            return
        step = self._progress.job_step
        own = StepRate(step, step - self._skipped, lr, self._rank)
        self._history.append(own)
        if not math.isclose(lr, self._reported, rel_tol=self._CHANGE):
            self._reported = lr
            self._send(own)

    def step_ended(self, gossiped: bool) -> None:
        self._compare()

    def training_ended(self) -> None:
        self._compare()

    def _compare(self) -> None:
        self._waiting += [StepRate.parse(data) for data in self._receive()]
        while self._waiting and self._history and self._has_passed(self._waiting[0]):
            theirs = self._waiting.pop(0)
            rates = self._rates_to_compare(theirs)
            if not rates:
                continue
            lowest = min(own.lr for own in rates) * (1 - self._TOLERANCE)
            highest = max(own.lr for own in rates) * (1 + self._TOLERANCE)
            if not lowest <= theirs.lr <= highest:
                nearest = min(rates, key=lambda own: abs(own.step - theirs.step))
                self._warn(
                    f"the learning rate at step {theirs.step} is {theirs.lr:.3g} on rank {theirs.rank}, but "
                    f"{nearest.lr:.3g} on rank {self._rank}; use the same schedule on all ranks, pass "
                    "the scheduler to register_state(), and give a scheduler such as ReduceLROnPlateau the "
                    f"same metric everywhere, {_COMMON_VALUE}"
                )

    def _has_passed(self, theirs: StepRate) -> bool:
        return min(_lead(self._history[-1], theirs)) >= self._slack

    def _rates_to_compare(self, theirs: StepRate) -> list[StepRate]:
        """Returns this peer's rates around that step, or nothing if they do not show what it had there."""
        matching = [own for own in self._history if 0 in _lead(own, theirs)]  # by either way of counting
        if not self._slack:
            return matching
        # A slow peer omits step numbers, so the interval extends to the nearest ones that it has had.
        history = list(self._history)
        before = [index for index, own in enumerate(history) if max(_lead(own, theirs)) <= -self._slack]
        after = [index for index, own in enumerate(history) if min(_lead(own, theirs)) >= self._slack]
        first = max(before, default=0)
        last = min(index for index in after if index >= first)
        around = history[first : last + 1]
        is_constant = bool(before) and len({own.lr for own in around}) == 1
        if matching or is_constant:
            return matching + around
        return []


def _lead(own: StepRate, theirs: StepRate) -> tuple[int, int]:
    """Returns how far ``own`` is ahead of ``theirs``, counted in steps and counted in updates.

    Both matter, because only some loops advance their scheduler in a step that GradScaler skips.
    """
    return own.step - theirs.step, own.updates - theirs.updates


class _LoopPosition(NamedTuple):
    """How far a peer has come in ``steps()`` or ``epochs()``. Later positions compare as greater."""

    iteration: int  # the number of steps before the latest one
    has_stepped: bool  # whether that iteration has begun its update, or has skipped it


class LockstepStopCheck(_DecisionCheck):
    """Warns if a peer breaks out of its loop while another goes on, as when it stops on a local metric.

    The one that goes on may be waiting for the other by the time that the message arrives, and would never
    end its step. It therefore also looks for messages while the runtime blocks.
    """

    def __init__(self, run: RunSettings, group: Group, progress: Progress, rank: int) -> None:
        super().__init__(run, group, progress, rank, "left-loop")
        self._position = _LoopPosition(-1, False)
        self._own_exits: set[_LoopPosition] = set()
        self._their_exits: list[tuple[_LoopPosition, int]] = []  # each with its rank
        group.set_monitor(self._while_blocked)

    def iteration_started(self) -> None:
        self._position = _LoopPosition(self._progress.steps, False)

    def gradients_final(self, indices: Collection[int]) -> None:
        self._position = _LoopPosition(self._position.iteration, True)

    def step_ending(self, lr: float, has_updated: bool) -> None:
        self._position = _LoopPosition(self._position.iteration, True)
        self._collect()
        self._compare()

    def loop_left(self) -> None:
        self._own_exits.add(self._position)
        self._send(LoopExit(self._rank, self._position.iteration, self._position.has_stepped))

    def training_ended(self) -> None:
        self._collect()
        self._compare()

    def _while_blocked(self) -> None:
        # An exception also leaves the loop. New messages wait for the next call, to let it arrive first.
        self._compare()
        self._collect()

    def _collect(self) -> None:
        for theirs in map(LoopExit.parse, self._receive()):
            self._their_exits.append((_LoopPosition(theirs.iteration, theirs.has_stepped), theirs.rank))

    def _compare(self) -> None:
        while self._their_exits and self._their_exits[0][0] < self._position:
            position, rank = self._their_exits.pop(0)
            if position not in self._own_exits:
                step = position.iteration
                if position.has_stepped:
                    step += 1
                self._warn(
                    f"rank {rank} left its training loop at step {step}, but rank {self._rank} goes on, "
                    "and has to wait until that rank calls finish(); to stop early, decide from a value that "
                    f"is the same on all ranks, {_COMMON_VALUE}; if a rank has less data, pass its own total "
                    "to steps()"
                )


class LooseStopCheck(_DecisionCheck):
    """Warns if a peer of an asynchronous or elastic run breaks out of its loop while another goes on.

    Nobody waits for such a peer, so the job would silently train on without it. Peers that decide alike
    leave at slightly different steps, but none completes an iteration well after the one that another left.
    """

    def __init__(self, run: RunSettings, group: Group, progress: Progress, rank: int) -> None:
        super().__init__(run, group, progress, rank, "left-loop")
        self._iteration: int | None = None  # None after an exit
        self._completed = -1  # the latest iteration after which the script went on
        self._own_exits: list[int] = []
        self._unsent: LoopExit | None = None
        self._their_exits: list[LoopExit] = []

    def iteration_started(self) -> None:
        self._announce()
        step = self._progress.job_step
        if self._iteration is not None:
            self._completed = min(self._iteration, step)  # a collective call can take a peer back
        self._iteration = step
        self._compare()

    def collective_starts(self) -> None:
        self._announce()
        self._completed = -1  # peers that decide together may meet in iterations with different numbers

    def loop_left(self) -> None:
        if self._iteration is None:
            return
        self._own_exits.append(self._iteration)
        self._unsent = LoopExit(self._rank, self._iteration, number=len(self._own_exits))
        self._iteration = None
        self._completed = -1
        # An exception also leaves the loop. An elastic run survives it, so wait until the script goes on.
        if not self._elastic:
            self._announce()

    def _announce(self) -> None:
        """Sends the message about an exit that ``loop_left()`` has held back."""
        if self._unsent:
            self._send(self._unsent)
            self._unsent = None

    def _compare(self) -> None:
        exits = self._their_exits + [LoopExit.parse(data) for data in self._receive()]
        self._their_exits = [theirs for theirs in exits if not self._has_left_too(theirs)]
        for theirs in self._their_exits:
            if self._completed >= theirs.iteration + _SLACK:
                self._warn(
                    f"rank {theirs.rank} left its training loop in step {theirs.iteration}, but rank "
                    f"{self._rank} trains on without it; to stop early, decide from a value that is the "
                    f"same on all ranks, {_COMMON_VALUE}, and compare step numbers with >="
                )

    def _has_left_too(self, theirs: LoopExit) -> bool:
        """Returns whether this peer has made the same exit.

        The exits are matched by their count or by their step, because a late joiner has left fewer loops.
        """
        return theirs.number <= len(self._own_exits) or theirs.iteration in self._own_exits
