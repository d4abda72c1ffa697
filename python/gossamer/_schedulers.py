"""Keeps learning-rate schedulers in line with a step count that jumps.

A run continues while a joining peer receives its state, and a checkpoint that is saved inside
``optimizer.step()`` precedes that step's ``scheduler.step()``. Either way, the restored scheduler is behind.
"""

import warnings
from collections.abc import Mapping, Sequence

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

# A scheduler counts as per-step once it has advanced in this many consecutive steps.
_STEPS_TO_DETECT = 2


class SchedulerSync:
    """Detects the registered schedulers that advance in every step, and fast-forwards restored ones.

    Attributes:
        per_step: Names of those schedulers, which are saved with the state.
    """

    def __init__(self) -> None:
        self.per_step: set[str] = set()
        self._lagging: set[str] = set()
        self._history: dict[str, list[int]] = {}  # last_epoch in the latest steps

    def restored(self, names: Sequence[str], per_step: Sequence[str]) -> None:
        """Records that the named objects have loaded state that may be a few steps old."""
        self._lagging = set(names)
        self.per_step.update(per_step)

    def end_step(self, objects: Mapping[str, object], steps: int) -> None:
        """Call when step number ``steps`` ends, before the script steps its schedulers."""
        for name, scheduler in _schedulers_in(objects).items():
            epoch = scheduler.last_epoch
            history = self._history.get(name, [])[-_STEPS_TO_DETECT:]
            if history == list(range(epoch - _STEPS_TO_DETECT, epoch)) and (
                epoch == steps - 1 or (name in self._lagging and history[0] <= _STEPS_TO_DETECT)
            ):
                self.per_step.add(name)
            self._history[name] = [*history, epoch]
        self.advance(objects, steps - 1)

    def advance(self, objects: Mapping[str, object], steps: int) -> None:
        """Steps the lagging per-step schedulers until they have counted ``steps``."""
        for name, scheduler in _schedulers_in(objects).items():
            if name in self._lagging and name in self.per_step:
                self._lagging.remove(name)
                with warnings.catch_warnings():
                    warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                    for _ in range(scheduler.last_epoch, steps):
                        scheduler.step()


def _schedulers_in(objects: Mapping[str, object]) -> dict[str, LRScheduler]:
    return {
        name: value
        for name, value in objects.items()
        if isinstance(value, LRScheduler)
        and not isinstance(value, ReduceLROnPlateau)
        and hasattr(value, "last_epoch")
    }
