"""The phases of a training step. This module imports neither torch nor the runtime, and does no I/O.

docs/architecture.md has a picture of the transitions.
"""

import enum
from collections.abc import Hashable

from .._optim.turns import OptimizerTurns


class Phase(enum.Enum):
    """How far the current step has come."""

    IDLE = enum.auto()  # there are no gradients: the run has just begun, or the script has discarded them
    ACCUMULATING = enum.auto()  # some gradients have not been reduced
    REDUCED = enum.auto()  # the gradients are what an optimizer may see
    UPDATING = enum.auto()  # an optimizer has begun to apply them, and the step has not ended
    COUNTED = enum.auto()  # the step has ended, and the next one has no gradients yet


class StepEvent(enum.Enum):
    """What moves a step from one phase to another."""

    GRADIENTS = enum.auto()  # a backward pass has ended, or the script has assigned gradients
    REDUCE = enum.auto()
    UPDATE = enum.auto()
    DISCARD = enum.auto()
    END = enum.auto()


# The missing entries are the two mistakes that this class exists to exclude: reducing the same gradients
# twice, and applying gradients that have not been reduced.
_TRANSITIONS = {
    Phase.IDLE: {
        StepEvent.GRADIENTS: Phase.ACCUMULATING,
        StepEvent.REDUCE: Phase.REDUCED,  # other peers may have gradients
        StepEvent.DISCARD: Phase.IDLE,
        StepEvent.END: Phase.COUNTED,
    },
    Phase.ACCUMULATING: {
        StepEvent.GRADIENTS: Phase.ACCUMULATING,
        StepEvent.REDUCE: Phase.REDUCED,
        StepEvent.DISCARD: Phase.IDLE,
        StepEvent.END: Phase.COUNTED,
    },
    Phase.REDUCED: {
        StepEvent.GRADIENTS: Phase.ACCUMULATING,
        StepEvent.UPDATE: Phase.UPDATING,
        StepEvent.DISCARD: Phase.IDLE,
        StepEvent.END: Phase.COUNTED,
    },
    Phase.UPDATING: {
        StepEvent.GRADIENTS: Phase.ACCUMULATING,  # for another optimizer, or in a closure
        StepEvent.UPDATE: Phase.UPDATING,
        StepEvent.DISCARD: Phase.IDLE,
        StepEvent.END: Phase.COUNTED,
    },
    Phase.COUNTED: {
        StepEvent.GRADIENTS: Phase.ACCUMULATING,
        StepEvent.REDUCE: Phase.REDUCED,
        StepEvent.DISCARD: Phase.COUNTED,
        StepEvent.END: Phase.COUNTED,  # a step without gradients
    },
}


class StepState:
    """Everything that is known about the current training step.

    Args:
        turns: The optimizers that the step waits for.
        accumulation_steps: The number of backward passes per reduction.

    Attributes:
        phase: The current phase. Only the methods of this class change it.
        passes: The training passes whose gradients have been neither applied nor discarded.
        has_backward: Whether the step has had a backward pass. If not, any gradients were assigned.
        reductions: How often the step has reduced gradients.
        has_updated: Whether an optimizer has begun its update in this step.
        may_be_skipped: Whether the gradients are meant for an update, so that discarding them skips the step.
        overflowed: The optimizers whose turn was counted in advance, because GradScaler is going to skip
            them. None stands for an optimizer that is not yet known.
    """

    def __init__(self, turns: OptimizerTurns, accumulation_steps: int = 1) -> None:
        self.turns = turns
        self.accumulation_steps = accumulation_steps
        self.phase = Phase.IDLE
        self.passes = 0
        self.has_backward = False
        self.reductions = 0
        self.has_updated = False
        self.may_be_skipped = False
        self.overflowed: set[Hashable] = set()

    @property
    def is_reduced(self) -> bool:
        """Whether an optimizer may apply the current gradients."""
        return self.phase in (Phase.REDUCED, Phase.UPDATING)

    @property
    def completes_window(self) -> bool:
        """Whether the running training pass is the last one of an accumulation window."""
        return (self.passes + 1) % self.accumulation_steps == 0

    def is_counted(self, optimizer: Hashable) -> bool:
        """Returns whether an update by ``optimizer`` belongs to a step that was counted without it."""
        is_late = self.phase is Phase.COUNTED and optimizer in self.turns.idle
        return is_late or optimizer in self.overflowed or None in self.overflowed

    def end_backward(self, *, is_training: bool) -> None:
        """Records a backward pass. Only training passes count toward an accumulation window."""
        self._advance(StepEvent.GRADIENTS)
        self.has_backward = True
        if is_training:
            self.passes += 1

    def assign_gradients(self) -> None:
        """Records gradients that no backward pass has produced."""
        self._advance(StepEvent.GRADIENTS)

    def reduce(self) -> None:
        """Records a reduction. Raises AssertionError if the gradients were reduced already."""
        self._advance(StepEvent.REDUCE)
        self.reductions += 1

    def update(self) -> None:
        """Records that an optimizer begins its update. Raises AssertionError before the reduction."""
        self._advance(StepEvent.UPDATE)
        self.has_updated = True
        self.may_be_skipped = False
        self.passes = 0

    def update_late(self) -> None:
        """Records an update for which ``is_counted()`` holds."""
        self.may_be_skipped = False
        self.passes = 0

    def discard(self) -> None:
        """Records that the script has cleared the gradients, which begins a new accumulation window."""
        self._advance(StepEvent.DISCARD)
        self.has_backward = False
        self.may_be_skipped = False
        self.passes = 0

    def end(self) -> None:
        """Ends the step. Overflows outlast it, because the optimizer may still be called."""
        self._advance(StepEvent.END)
        self.turns.stepped.clear()
        self.passes = 0
        self.has_backward = False
        self.reductions = 0
        self.has_updated = False
        self.may_be_skipped = False

    def _advance(self, event: StepEvent) -> None:
        following = _TRANSITIONS[self.phase].get(event)
        if following is None:
            raise AssertionError(f"a training step cannot {event.name} in the phase {self.phase.name}")
        self.phase = following
