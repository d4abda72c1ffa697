"""The phases of a training step. This module imports neither torch nor the runtime, and does no I/O.

The picture shows the main path. Gradients are never reduced twice, or applied before they are reduced.

           gradients                   reduce               update                end
  idle ───────────────▶ accumulating ──────────▶ reduced ───────────▶ updating ─────────▶ counted
    ▲                     │   ▲                     │                    │                   │
    └────── discard ──────┘   └─────────────────────┴──── gradients ─────┴───────────────────┘
"""

import enum
from collections.abc import Hashable

from .._optim.turns import OptimizerTurns


class Phase(enum.Enum):
    """How far the current step has come."""

    IDLE = enum.auto()  # there are no gradients: the run has just begun, or the script has discarded them
    ACCUMULATING = enum.auto()  # some gradients have not been reduced
    DEFERRED = enum.auto()  # likewise, but only because their accumulation window expects more passes
    REDUCED = enum.auto()  # the gradients are what an optimizer may see
    CLIPPED = enum.auto()  # the script knows their norm, and has yet to call an optimizer
    UPDATING = enum.auto()  # an optimizer has begun to apply them, and the step has not ended
    COUNTED = enum.auto()  # the step has ended, and the next one has no gradients yet


_REDUCED_PHASES = Phase.REDUCED, Phase.CLIPPED, Phase.UPDATING


class StepState:
    """Everything that is known about the current training step.

    Args:
        turns: The optimizers that the step waits for.
        accumulation_steps: The number of backward passes per reduction.

    Attributes:
        phase: The current phase. Only the methods of this class change it.
        batches: The micro-batches that ``epochs()`` or an integration has given this step, if any.
        declared_passes: Takes the place of ``accumulation_steps`` in this step, unless it is None.
        passes: The training passes whose gradients have been neither applied nor discarded.
        has_backward: Whether the step has had a backward pass. If not, any gradients were assigned.
        reductions: How often the step has reduced gradients.
        has_updated: Whether an optimizer has begun its update in this step.
        shows_updates: Whether the update rule has seen the model before the step's first update, and so has
            to be shown each update, for damping and lookahead.
        overflowed: The optimizers whose turn was counted in advance, because GradScaler is going to skip
            them. None stands for an optimizer that is not yet known.
    """

    def __init__(self, turns: OptimizerTurns, accumulation_steps: int = 1) -> None:
        self.turns = turns
        self.accumulation_steps = accumulation_steps
        self.phase = Phase.IDLE
        self.batches: int | None = None
        self.declared_passes: int | None = None
        self.passes = 0
        self.has_backward = False
        self.reductions = 0
        self.has_updated = False
        self.shows_updates = False
        self.overflowed: set[Hashable] = set()

    @property
    def is_reduced(self) -> bool:
        """Whether an optimizer may apply the current gradients."""
        return self.phase in _REDUCED_PHASES

    @property
    def window(self) -> int:
        """The number of backward passes per reduction in this step."""
        return self.declared_passes or self.accumulation_steps

    @property
    def completes_window(self) -> bool:
        """Whether the running training pass is the last one of an accumulation window."""
        return (self.passes + 1) % self.window == 0

    def is_counted(self, optimizer: Hashable) -> bool:
        """Returns whether an update by ``optimizer`` belongs to a step that was counted without it."""
        is_late = self.phase is Phase.COUNTED and optimizer in self.turns.idle
        return is_late or optimizer in self.overflowed or None in self.overflowed

    def end_backward(self, *, is_training: bool, defers: bool = False) -> None:
        """Records a backward pass.

        Args:
            is_training: Whether it counts toward an accumulation window.
            defers: Whether it would have been reduced if it had completed that window.
        """
        if is_training:
            self.passes += 1
            is_deferred = defers
        else:  # another kind of pass does not change whether the window is open
            is_deferred = self.phase is Phase.DEFERRED
        self.phase = Phase.DEFERRED if is_deferred else Phase.ACCUMULATING
        self.has_backward = True

    def assign_gradients(self) -> None:
        """Records gradients that no backward pass has produced."""
        self.phase = Phase.ACCUMULATING

    def reduce(self) -> None:
        """Records a reduction. Raises AssertionError if the gradients were reduced already."""
        self._require(not self.is_reduced, "REDUCE")
        self.phase = Phase.REDUCED
        self.reductions += 1

    def clip(self) -> None:
        """Records that the script has clipped. Raises AssertionError before the reduction."""
        self._require(self.is_reduced, "CLIP")
        if not (self.has_updated or self.overflowed):
            self.phase = Phase.CLIPPED

    def call_optimizer(self) -> None:
        """Records that the script has called ``step()``, whose closure may replace the gradients."""
        if self.phase is Phase.CLIPPED:
            self.phase = Phase.REDUCED

    def update(self) -> None:
        """Records that an optimizer begins its update. Raises AssertionError before the reduction."""
        self._require(self.is_reduced, "UPDATE")
        self.phase = Phase.UPDATING
        self.has_updated = True
        self.passes = 0

    def update_late(self) -> None:
        """Records an update for which ``is_counted()`` holds."""
        self.passes = 0

    def discard(self) -> None:
        """Records that the script has cleared the gradients, which begins a new accumulation window."""
        if self.phase is not Phase.COUNTED:
            self.phase = Phase.IDLE
        self.has_backward = False
        self.passes = 0

    def end(self) -> None:
        """Ends the step. Overflows outlast it, because the optimizer may still be called."""
        self.phase = Phase.COUNTED
        self.turns.stepped.clear()
        self.batches = self.declared_passes = None
        self.passes = 0
        self.has_backward = False
        self.reductions = 0
        self.has_updated = False
        self.shows_updates = False

    def _require(self, is_allowed: bool, event: str) -> None:
        """Excludes reducing the same gradients twice, and using gradients that have not been reduced."""
        if not is_allowed:
            raise AssertionError(f"a training step cannot {event} in the phase {self.phase.name}")
