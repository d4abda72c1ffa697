"""Keeps the code between a script's loops from changing a state that was saved in a later one.

A resumed script runs from its beginning. Its loops up to the saved one take no step, but the code after each
of them runs again, and may reset a layer that has been trained since. The state is therefore kept when such a
loop ends, and put back before anything uses it.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from .._optim.optimizer_set import GroupNumbers, OptimizerSet
from .loop_ends import LoopEnds
from .state import TrainingState


class Loop(NamedTuple):
    """Identifies a call of ``steps()`` or ``epochs()``."""

    unit: str
    total: int

    def __str__(self) -> str:
        return f"{self.total}-{self.unit}"


class LoopHistory:
    """The loops that the job has run, which checkpoints keep.

    Args:
        state: Provides the snapshots.
        optimizers: The attached ones.
        ends: Has the weights for the code after a skipped loop.
        step: Returns the job's step.

    Attributes:
        first_step: That of the latest loop.
        has_new_total: Whether the job has resumed in a loop whose total the script has changed.
    """

    def __init__(
        self, state: TrainingState, optimizers: OptimizerSet, ends: LoopEnds, step: Callable[[], int]
    ) -> None:
        self._state, self._optimizers, self._ends, self._step = state, optimizers, ends, step
        self._earlier: dict[Loop, bool] = {}  # whether each has reached its total, or was left
        self._latest: Loop | None = None
        self._has_ended = False  # whether the latest one has reached its total
        self.first_step = 0
        self.has_new_total = False
        self._follows_same = False  # whether the loop before it had the same total
        # The groups at the start of the first loop, at the end of the previous one and at the start of the
        # latest one, at the end of that, and in the loaded state.
        self._at_start: GroupNumbers = {}
        self._gap: tuple[GroupNumbers, GroupNumbers] = {}, {}
        self._at_end: GroupNumbers = {}
        self._loaded: GroupNumbers = {}
        # The random state at the end of the previous loop, and of the latest one.
        self._random_before_gap: dict[str, Any] = {}
        self._random_at_end: dict[str, Any] = {}
        self._is_behind = False  # the script has yet to reach the loop of the loaded state
        self._is_skipping = False  # it is in one of the loops before that
        self._saved_latest: Loop | None = None

    def state_dict(self) -> dict[str, Any]:
        return {
            "earlier": [[*loop, has_ended] for loop, has_ended in self._earlier.items()],
            "latest": list(self._latest or ()),
            "first_step": self.first_step,
            "random": self._random_before_gap,
            "follows_same": self._follows_same,
            "groups": [self._at_start, *self._gap, self._optimizers.group_numbers()],
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._is_behind = True
        if not state:
            return
        self._earlier = {Loop(unit, total): has_ended for unit, total, has_ended in state["earlier"]}
        self._latest = self._saved_latest = Loop(*state["latest"]) if state["latest"] else None
        self.first_step, self._follows_same = state["first_step"], state["follows_same"]
        self._at_start, before, after, self._loaded = state["groups"]
        self._gap = before, after
        self._random_before_gap = state["random"] if own else {}

    def begin(self, loop: Loop) -> bool:
        """Call once the job has resumed. Returns False if it had left this loop for a later one."""
        self._ends.end_repeat()
        self._at_start = self._at_start or self._optimizers.group_numbers()
        self._is_behind &= not self._state.has_stepped
        self._is_skipping = self._is_behind and loop != self._latest and loop in self._earlier
        if not self._is_behind:
            self._begin_new(loop)
            return True
        edited = {} if self._is_skipping else self._edited_values()
        self._state.undo_changes(is_final=True)
        self._optimizers.assign_numbers(edited)
        if self._is_skipping:
            return self._earlier[loop]
        self.has_new_total = loop != self._latest
        self._latest, self._is_behind, self._has_ended = loop, False, False
        return True

    def _begin_new(self, loop: Loop) -> None:
        self._ends.begin_loop()
        if self._latest is not None and self._latest != loop:
            self._earlier[self._latest] = self._has_ended
        self._gap, self._at_end = (self._at_end, self._optimizers.group_numbers()), {}
        self._random_before_gap, self._random_at_end = self._random_at_end, {}
        self._follows_same = self._latest == loop
        self._latest, self._has_ended, self.first_step = loop, False, self._step()

    def end(self, loop: Loop) -> None:
        """Call when a loop has no steps left, or was not begun."""
        if self._is_skipping or self._is_before_saved_state(loop):
            self._keep_state(loop)
        else:
            self._has_ended = True
            self._note_end(loop)

    def leave(self, loop: Loop) -> None:
        """Call when the script breaks out of the loop that has begun last."""
        if self._follows_same and loop == self._saved_latest and self._state.has_loaded_only:
            self._keep_state(loop)  # the saved loop has the same total, but would have taken a step
        else:
            self._note_end(loop)

    def _note_end(self, loop: Loop) -> None:
        self._at_end, self._random_at_end = self._optimizers.group_numbers(), self._state.random_state()
        self._ends.save(str(loop))

    def _keep_state(self, loop: Loop) -> None:
        self._is_behind, self._is_skipping = True, False
        self._optimizers.assign_numbers(self._replaced_by_setup())
        self._state.keep_for_later_loop(has_begun=self._step() > self.first_step)
        if self._saved_latest is None:  # without a record, any value that the script sets next applies
            self._gap = self._optimizers.group_numbers(), self._optimizers.group_numbers()
        # A change such as `lr *= 0.1` then has the same result as before.
        self._optimizers.assign_numbers(self._gap[0])
        if self._random_before_gap:  # and so has a random split of the data
            self._state.set_random_state(self._random_before_gap)
        self._ends.begin_repeat(str(loop))

    def _replaced_by_setup(self) -> GroupNumbers:
        """Returns the loaded values that the script may have replaced with those for its first loop."""
        replaced: GroupNumbers = {}
        for name, groups in self._optimizers.group_numbers().items():
            records = (record.get(name, []) for record in (self._loaded, self._at_start, *self._gap))
            replaced[name] = []
            for now, loaded, first, before, after in zip(groups, *records, strict=False):
                keys = {key for key, value in now.items() if value == first.get(key)}
                if "initial_lr" not in now and not self._state.changes.accepts:
                    keys.update(key for key, value in after.items() if value != before.get(key))
                replaced[name].append({key: loaded[key] for key in keys & loaded.keys()})
        return replaced

    def _is_before_saved_state(self, loop: Loop) -> bool:
        """Recognizes an earlier loop that is not on record, as in an older checkpoint."""
        completed = self._state.epochs.completed if loop.unit == "epochs" else self._step()
        return self._state.has_loaded_only and completed > loop.total and loop != self._saved_latest

    def _edited_values(self) -> GroupNumbers:
        """Returns the values that the code before the saved loop now sets differently than it did."""
        if not self._state.is_kept:
            return {}
        edited: GroupNumbers = {}
        for name, groups in self._optimizers.group_numbers().items():
            before, after = (gap.get(name, []) for gap in self._gap)
            edited[name] = [
                {key: value for key, value in now.items() if value not in (old.get(key), new.get(key, value))}
                for now, old, new in zip(groups, before, after, strict=False)
            ]
            for new, values in zip(after, edited[name], strict=False):
                new.update(values)
        return edited
