"""Lets ``register_state()`` take plain tensors, in which scripts often keep a moving average."""

import enum
import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from .._comm.tensors import assign, is_dense, local
from .._runtime.errors import ConfigError


class _Change(enum.IntEnum):
    """What the script has done with an entry since it has registered it."""

    IN_PLACE = 0
    NEW_DATA = 1  # it has assigned ``.data``
    NEW_TENSOR = 2


class TensorState:
    """Gives a tensor, or a list or dict of tensors, a state. The script may replace their entries.

    Loading changes each entry in the way that the script did. One that the script replaces may begin with
    another type, or share the memory of the model's weights, so it must not be overwritten.
    """

    def __init__(self, name: str, tensors: Any) -> None:
        self._name, self._tensors = name, tensors
        self._initial = {
            key: (weakref.ref(each), _memory_of(each)) for key, each in _entries(tensors).items()
        }

    @staticmethod
    def fits(value: object) -> bool:
        entries = {} if hasattr(value, "state_dict") else _entries(value)
        return bool(entries) and all(isinstance(entry, Tensor) for entry in entries.values())

    def state_dict(self) -> dict[str, dict[Any, Any]]:
        entries = _entries(self._tensors)
        changes = {key: int(self._change_of(key, tensor)) for key, tensor in entries.items()}
        return {"tensors": entries, "changes": changes}

    def load_state_dict(self, state: Mapping[str, Mapping[Any, Any]]) -> None:
        entries = _entries(self._tensors)
        if entries.keys() != state["tensors"].keys():
            raise ConfigError(
                f"the saved state of '{self._name}' has other tensors than the script; create all of them "
                "before register_state()"
            )
        for key, tensor in entries.items():
            value, change = state["tensors"][key], max(state["changes"][key], self._change_of(key, tensor))
            target = tensor if change == _Change.IN_PLACE else torch.empty_like(tensor, dtype=value.dtype)
            with torch.no_grad():
                assign(target, local(value))
            if change == _Change.NEW_TENSOR:
                self._tensors[key] = target.requires_grad_(tensor.requires_grad)
            elif change == _Change.NEW_DATA:
                tensor.data = target

    def _change_of(self, key: Any, tensor: Tensor) -> _Change:
        if key not in self._initial or self._initial[key][0]() is not tensor:
            return _Change.NEW_TENSOR
        return _Change.IN_PLACE if self._initial[key][1] == _memory_of(tensor) else _Change.NEW_DATA


def _memory_of(tensor: Tensor) -> tuple[StorageWeakRef, ...]:
    values = local(tensor)
    return (StorageWeakRef(values.untyped_storage()),) if is_dense(values) else ()


def _entries(value: object) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(value)
    return dict(enumerate(value if isinstance(value, list | tuple) else [value]))
