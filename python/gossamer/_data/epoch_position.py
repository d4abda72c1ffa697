"""Where a job is in its epochs. Checkpoints keep it, and the readers advance it."""

import dataclasses
from typing import Any

from .dealt import Position


@dataclasses.dataclass
class EpochPosition:
    """The job's position, which any peer's copy describes.

    Attributes:
        epoch: The number of completed epochs.
        first_step: The step with which the next one begins. None until there is an epoch loop.
        length: Its number of steps, if it has begun and that is known.
        division: How it was divided between the processes when it began.
        counted: The step up to which the data is counted, and the dealt items.
        read: With ``balance``, the batches that each peer has read at its own pace.
        short_length: The steps per epoch of the asynchronous processes that have one less than the others.
        regular_steps: Those of the first machines, until a later one has compared its own.
        reseeded_epoch: See ``BatchOrder``.
    """

    epoch: int = 0
    first_step: int | None = None
    length: int = 0
    division: dict[str, Any] = dataclasses.field(default_factory=dict)
    counted: Position = dataclasses.field(default_factory=lambda: Position.first(0, 0))
    read: dict[int, int] = dataclasses.field(default_factory=dict)
    short_length: int = 0
    regular_steps: int = 0
    reseeded_epoch: int | None = None

    def start_at(self, step: int, used: int = 0) -> None:
        """Makes the epoch, or its rest after ``used`` dealt items, begin at this step."""
        self.first_step, self.counted = step, Position.first(self.epoch, step, used)

    def steps_done(self, step: int) -> int:
        """Returns the epoch's steps before this one."""
        return step - (self.first_step or 0)

    def step_after(self, steps: int) -> int:
        """Returns the step that follows this many of the epoch."""
        return (self.first_step or 0) + steps
