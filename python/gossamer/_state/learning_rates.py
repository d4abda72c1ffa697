"""Refuses a resumed job whose learning rate does not continue where it was.

A script that assigns its rates has no object that could be found. Whether it computes them from the step, or
from a counter that starts over, shows only in the rates of a resumed job.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

from .._runtime.refusals import Refusals

_KEPT_RATES = 3  # a scheduler that steps after the optimizer leaves the first resumed step its saved rate
_JUMP = 2.5  # relative to the changes in the steps on either side, and to the job's own jumps
_TOLERANCE = 0.25  # of extrapolations from two steps


class LearningRates:
    """Keeps the first different rates of the job and of its *part*, which is the current epoch or loop.

    Args:
        next_rate: Returns the rate that the optimizers have now.
        is_checked: Whether to compare a resumed job at all.
        refusals: Reports rates that do not continue.
    """

    def __init__(self, next_rate: Callable[[], float], is_checked: bool, refusals: Refusals) -> None:
        self._next_rate, self._is_checked, self._refusals = next_rate, is_checked, refusals
        self._of_job: list[float] = []
        self._of_part: list[float] = []
        self._part_step = 0
        self._is_cyclic = False  # whether the job has repeated such rates by itself
        self._earlier = self._latest = math.nan  # of the last two steps
        self._earlier_change = math.nan  # which led to the earlier one
        self._largest_jump = 0.0  # that the job has made by itself, as at a warm restart
        # While a resumed job is compared: the first rates that it must not repeat, and its own.
        self._beginnings: list[list[float]] = []
        self._resumed: list[float] = []
        self._around_resume: list[float] = []  # of the two steps before it, and of those after it

    def state_dict(self) -> dict[str, Any]:
        return {
            "first": [list(self._of_job), list(self._of_part)],
            "part_step": self._part_step,
            "is_cyclic": self._is_cyclic,
            "largest_jump": self._largest_jump,
            "last": [self._earlier, self._latest, self._next_rate()],
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        if not state:
            return
        self._of_job, self._of_part = map(list, state["first"])
        self._part_step, self._is_cyclic = state["part_step"], state["is_cyclic"]
        self._earlier, self._latest, upcoming = state["last"]
        self._earlier_change, self._largest_jump = math.nan, state.get("largest_jump", 0.0)
        if own and self._is_checked:
            self._resumed, self._around_resume = [], [self._earlier, self._latest]
            # If the saved rate is a first one, the stopped job had come back to it.
            beginnings = [list(first) for first in state["first"] if len(first) > 1 and first[0] != upcoming]
            self._beginnings = [] if self._is_cyclic else beginnings

    @property
    def is_comparing(self) -> bool:
        """Whether later rates may still show that the resumed job is wrong."""
        return bool(self._beginnings or self._around_resume) and not math.isnan(self._latest)

    def begin_loop(self) -> None:
        """Call when a new loop begins, which may have a warm-up of its own."""
        self._beginnings = []

    def add(self, rate: float, step: int, part_step: int, told_share: float | None) -> None:
        """Call after each step.

        Args:
            rate: That of the step.
            step: The job's count of steps.
            part_step: The step with which the part began.
            told_share: If the script may compute it from the length of the rest of an epoch: that length,
                relative to the whole epoch's.

        Raises:
            ConfigError: The rates of a resumed job do not follow from those before.
        """
        if math.isnan(rate):
            return
        if part_step != self._part_step:
            if not self._resumed:  # the job has resumed at the end of the saved part
                self._beginnings = [first for first in self._beginnings if first == self._of_job]
            self._part_step, self._of_part = part_step, []
        if self._beginnings:
            self._refuse_repetition(rate)
        if self._around_resume:
            self._refuse_jump(rate, step, told_share)
        else:
            change = abs(self._latest - self._earlier)
            if change > _JUMP * self._earlier_change and change > _JUMP * abs(rate - self._latest):
                self._largest_jump = max(self._largest_jump, change)
            self._earlier_change = change
        for first in self._of_job, self._of_part:
            if first[:2] == [self._latest, rate] != self._resumed:
                self._is_cyclic = True
            if len(first) < _KEPT_RATES and first[-1:] != [rate]:
                first.append(rate)
        self._earlier, self._latest = self._latest, rate

    def _refuse_repetition(self, rate: float) -> None:
        if self._resumed[-1:] == [rate]:
            return
        self._resumed.append(rate)
        for first in self._beginnings:
            if len(self._resumed) == len(first) and self._resumed[-2:] == first[-2:]:
                self._beginnings = []
                self._refusals.refuse(
                    f"the job has resumed, but its learning rate begins again with {first[-2]:.6g} and "
                    f"{first[-1]:.6g}, as it did earlier; compute it from gossip.step instead of a counter "
                    "or enumerate(), or call gossip.register_state(scheduler=scheduler) in a new job"
                )
                break
        if len(self._resumed) == _KEPT_RATES:
            self._beginnings, self._resumed = [], []

    def _refuse_jump(self, rate: float, step: int, told_share: float | None) -> None:
        rates = self._around_resume
        rates.append(rate)
        if len(rates) < 2 + _KEPT_RATES:
            return
        self._around_resume = []
        if told_share is None:
            return
        changes = [abs(new - old) for old, new in itertools.pairwise(rates)]
        for index in 1, 2:
            slope = max(changes[index - 1], changes[index + 1])  # without one, it is a step of a staircase
            is_jump = slope > 0 and changes[index] > _JUMP * max(slope, self._largest_jump)
            if is_jump and not _is_planned_drop(rates[index - 1 : index + 3], step - 2, told_share):
                self._refusals.refuse(
                    "the job has resumed within an epoch, and its learning rate jumps from "
                    f"{rates[index]:.6g} to {rates[index + 1]:.6g}; len(batches) counts only the remaining "
                    "batches, so compute the rate from gossip.step and len(loader)"
                )


def _is_planned_drop(rates: Sequence[float], step: int, told_share: float) -> bool:
    """Returns whether a schedule goes on at a fraction of its rate, and the short length cannot explain that.

    A wrong length moves a schedule to another place, where its relative slope differs. A power of the step
    is the exception, but its jump is the same power of ``told_share``.

    Args:
        rates: Those of the two steps before a jump, and of the two after it.
        step: The step of the jump.
        told_share: See ``LearningRates.add()``.
    """
    if min(rates) <= 0:
        return False
    before, jump, after = (math.log(new / old) for old, new in itertools.pairwise(rates))
    drop = before - jump
    if drop <= 0 or abs(after - before) > min(_TOLERANCE, drop / 2) * abs(before):
        return False
    return not math.isclose(drop, before * step * math.log(told_share), rel_tol=_TOLERANCE)
