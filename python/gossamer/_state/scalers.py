"""Saves the GradScalers that step the model's optimizers, which the script need not register."""

import weakref
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch.amp import GradScaler
from torch.amp.grad_scaler import OptState
from torch.optim import Optimizer

from .._comm.serialization import MalformedError, check_counts
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import parameters_of


class Scalers:
    """The optimizers that a scaler steps identify it in a checkpoint.

    A scaler must have its scale before it meets an optimizer. It therefore begins with the first saved one,
    and if that was another scaler's, its first gradients are converted to the right scale.

    Args:
        optimizers: Those of the model.
        registered: A view of the objects of ``register_state()``.
    """

    def __init__(self, optimizers: OptimizerSet, registered: Collection[Any]) -> None:
        self._optimizers, self._registered = optimizers, registered
        self._scalers: dict[str, GradScaler] = {}  # by the key of an optimizer
        self._keys: weakref.WeakKeyDictionary[Optimizer, str] = weakref.WeakKeyDictionary()
        self._pending: list[Mapping[str, Any]] = []
        self._started: weakref.WeakSet[GradScaler] = weakref.WeakSet()  # those used since loading

    def state_dict(self) -> list[Mapping[str, Any]]:
        entries: list[Mapping[str, Any]] = []
        for scaler in dict.fromkeys(self._scalers.values()):
            if scaler.is_enabled() and not any(scaler is value for value in self._registered):
                keys = [key for key, other in self._scalers.items() if other is scaler]
                state = scaler.state_dict()
                entries.append(
                    {"optimizers": keys, "scale": state["scale"], "steps": state["_growth_tracker"]}
                )
        return [*entries, *self._pending]

    def load_state_dict(self, state: Sequence[Mapping[str, Any]]) -> None:
        """Raises MalformedError for anything but the result of ``state_dict()``."""
        for entry in state:
            check_counts(entry["steps"])
            if not (isinstance(entry["scale"], int | float) and isinstance(entry["optimizers"], list)):
                raise MalformedError("the loaded state of a GradScaler is corrupt")
        self._pending, self._scalers = list(state), {}
        self._started.clear()

    def before_scaling(self, scaler: GradScaler) -> None:
        """Call before an enabled scaler scales a loss."""
        if self._pending and scaler not in self._started and scaler not in self._scalers.values():
            self._started.add(scaler)
            _load(scaler, self._pending[0])

    def before_unscaling(self, scaler: GradScaler, optimizer: Optimizer) -> None:
        """Call before an enabled scaler unscales or steps an optimizer."""
        if optimizer not in self._keys:
            if not self._optimizers.trains_model(optimizer):
                return
            self._keys[optimizer] = self._optimizers.key(optimizer)
        key = self._keys[optimizer]
        self._scalers[key] = scaler
        entry = next((entry for entry in self._pending if key in entry["optimizers"]), None)
        if entry is None:
            return
        self._pending.remove(entry)
        self._scalers |= dict.fromkeys(entry["optimizers"], scaler)
        if (scale := scaler.get_scale()) and scale != entry["scale"]:
            others = [
                each
                for each in self._optimizers.attached
                if self._optimizers.key(each) in entry["optimizers"]
            ]
            _multiply_scaled_gradients(scaler, [optimizer, *others], entry["scale"] / scale)
        _load(scaler, entry)


def _load(scaler: GradScaler, entry: Mapping[str, Any]) -> None:
    """The scaler keeps the settings that the script has given it."""
    scaler.load_state_dict(
        {**scaler.state_dict(), "scale": entry["scale"], "_growth_tracker": entry["steps"]}
    )


@torch.no_grad()
def _multiply_scaled_gradients(scaler: GradScaler, optimizers: list[Optimizer], factor: float) -> None:
    # The unscale_() of a subclass is not observed, so it may have run.
    done = {
        key for key, state in scaler._per_optimizer_states.items() if state["stage"] is not OptState.READY
    }
    for parameter in {p for each in optimizers if id(each) not in done for p in parameters_of(each)}:
        if parameter.grad is not None:
            parameter.grad.mul_(factor)
