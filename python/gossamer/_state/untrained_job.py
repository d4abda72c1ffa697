"""Compares the hyperparameters of a resumed job that has no step left, and so keeps its old result."""

from collections.abc import Mapping
from typing import Any

from .._optim.optimizer_set import OptimizerSet
from .state import TrainingState

_MAX_SETTINGS = 16  # per optimizer; a script may have a loop for every epoch


class UntrainedJob:
    """Keeps the hyperparameters that the optimizers of earlier loops had.

    A script may replace its optimizer for a later loop, which shows only in a step. Without one, the first
    optimizer has loaded the state of its successor, whose other hyperparameters are no change.
    """

    def __init__(self, state: TrainingState, optimizers: OptimizerSet, warns: bool) -> None:
        self._state, self._optimizers, self._warns = state, optimizers, warns
        self._earlier: dict[str, list[dict[str, str]]] = {}  # by the optimizer's name

    def state_dict(self) -> dict[str, Any]:
        return self._earlier

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._earlier = {name: list(history) for name, history in state.items()}

    def begin_later_loop(self) -> None:
        """Call when a loop follows one that has taken steps."""
        for name, optimizer in self._optimizers.by_name().items():
            history, settings = self._earlier.setdefault(name, []), self._optimizers.settings[optimizer]
            if settings not in history and len(history) < _MAX_SETTINGS:
                history.append(settings)

    def check(self, has_several_loops: bool) -> None:
        """Call when the script has ended its training. Raises ConfigError if it has changed a value."""

        def is_of_earlier_loop(name: str, settings: Mapping[str, str]) -> bool:
            # Older checkpoints have no record.
            return settings in self._earlier.get(name, []) or (has_several_loops and not self._earlier)

        if self._state.has_loaded_only:
            self._state.changes.settle_without_steps(is_of_earlier_loop, self._warns)
