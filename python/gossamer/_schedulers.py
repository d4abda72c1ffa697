"""Keeps learning-rate schedulers in line with a step count that jumps.

A run continues while a joining peer receives its state, and a checkpoint that is saved inside
``optimizer.step()`` precedes that step's ``scheduler.step()``. Either way, the restored scheduler is behind.
"""

import warnings
from collections.abc import Iterable, Mapping

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

# A scheduler counts as per-step once it has advanced in this many consecutive steps, and until it has not.
_STEPS_TO_DETECT = 2


class SchedulerSync:
    """Detects the registered schedulers that advance in every step, and fast-forwards restored ones.

    Attributes:
        per_step: Names of those schedulers, which are saved with the state.
        offsets: The number of steps that each scheduler has not counted, for example during a separate
            warm-up. They are saved too, and are not made up for.
    """

    def __init__(self) -> None:
        self.per_step: set[str] = set()
        self.offsets: dict[str, int] = {}
        self._lagging: set[str] = set()
        self._history: dict[str, list[int]] = {}  # last_epoch in the latest steps

    def restored(self, lagging: Iterable[str], per_step: Iterable[str], offsets: Mapping[str, int]) -> None:
        """Loads the saved attributes. ``lagging`` names the objects whose state may be a few steps old."""
        self._lagging, self.per_step, self.offsets = set(lagging), set(per_step), dict(offsets)
        self._history.clear()

    def end_step(self, objects: Mapping[str, object], steps: int) -> None:
        """Call when step number ``steps`` ends, before the script steps its schedulers."""
        for name, scheduler in _schedulers_in(objects).items():
            epoch = scheduler.last_epoch
            history = self._history.get(name, [])[-_STEPS_TO_DETECT:]
            if history == list(range(epoch - _STEPS_TO_DETECT, epoch)):
                self.per_step.add(name)
            elif history == [epoch] * _STEPS_TO_DETECT:
                self.per_step.discard(name)
                self._lagging.discard(name)
            if name not in self._lagging:
                self.offsets[name] = steps - 1 - epoch
            self._history[name] = [*history, epoch]
        self.advance(objects, steps - 1)

    def advance(self, objects: Mapping[str, object], steps: int) -> None:
        """Steps the lagging per-step schedulers to where they would be after ``steps`` steps."""
        for name, scheduler in _schedulers_in(objects).items():
            if name in self._lagging and name in self.per_step:
                self._lagging.remove(name)
                with warnings.catch_warnings():
                    warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                    for _ in range(scheduler.last_epoch + self.offsets.get(name, 0), steps):
                        scheduler.step()


def _schedulers_in(objects: Mapping[str, object]) -> dict[str, LRScheduler]:
    return {
        name: value
        for name, value in objects.items()
        if isinstance(value, LRScheduler)
        and not isinstance(value, ReduceLROnPlateau)
        and hasattr(value, "last_epoch")
    }
