"""Lets ``register_state()`` take plain tensors, in which scripts often keep a moving average."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from .._runtime.errors import ConfigError
from .replica import assign


class TensorState:
    """Gives a tensor, or a list or dict of tensors, a state. The script may replace their entries."""

    def __init__(self, name: str, tensors: Any) -> None:
        self._name, self._tensors = name, tensors

    @staticmethod
    def fits(value: object) -> bool:
        entries = {} if hasattr(value, "state_dict") else _entries(value)
        return bool(entries) and all(isinstance(entry, Tensor) for entry in entries.values())

    def state_dict(self) -> dict[Any, Tensor]:
        return _entries(self._tensors)

    def load_state_dict(self, state: Mapping[Any, Tensor]) -> None:
        entries = _entries(self._tensors)
        if entries.keys() != state.keys():
            raise ConfigError(
                f"the saved state of '{self._name}' has other tensors than the script; create all of them "
                "before register_state()"
            )
        with torch.no_grad():
            for key, tensor in entries.items():
                assign(tensor, state[key])


def _entries(value: object) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(value)
    return dict(enumerate(value if isinstance(value, list | tuple) else [value]))
