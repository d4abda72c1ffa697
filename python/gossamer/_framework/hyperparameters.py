"""Compares a script's hyperparameters with those of a checkpoint that its framework has loaded."""

from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .._optim.changes import ScriptValues
from .._optim.hyperparameters import hyperparameters
from .._state.state import TrainingState


def script_values(owners: Iterable[Any]) -> list[ScriptValues]:
    """Describes optimizers and schedulers, which may be wrapped, before they load a checkpoint."""
    return [
        ScriptValues(owner)
        for owner in owners
        if isinstance(owner, Optimizer) or isinstance(getattr(owner, "scheduler", owner), LRScheduler)
    ]


class FrameworkHyperparameters:
    """The values with which the job has begun. They are part of the job's record in each checkpoint."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._script: dict[str, ScriptValues] = {}
        self._saved: dict[str, dict[str, str]] = {}

    @property
    def is_declared(self) -> bool:
        return bool(self._script)

    def declare(self, values: list[ScriptValues]) -> None:
        """Takes the ``script_values()`` of the framework's optimizers and schedulers."""
        self._script = {f"{type(each.owner).__name__} {index}": each for index, each in enumerate(values)}

    def record(self) -> dict[str, dict[str, str]]:
        """Until the first step has settled any differences, it keeps the loaded record."""
        if self._saved and not self._state.has_stepped:
            return self._saved
        return {name: values.settings for name, values in self._script.items()}

    def load(self, record: Any) -> None:
        """Takes the ``record()`` of a checkpoint. Raises TypeError or ValueError if it is damaged."""
        self._saved = {name: dict(settings) for name, settings in dict(record).items()}
        if not all(isinstance(text, str) for each in self._saved.values() for text in each.values()):
            raise TypeError("a hyperparameter is not a string")

    def compare(self) -> None:
        """Call when everything is loaded. The first update then raises ConfigError for a changed value."""
        if self._state.has_stepped:  # the script is going back to a checkpoint of its own choice
            return
        for name, values in self._script.items():
            # Without a record, a difference may just be the work of a scheduler.
            saved = self._saved.get(name) or hyperparameters(values.owner)
            self._state.compare_settings(name, values, saved, refuses=name in self._saved)
        self._state.changes.apply()
