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


class Origins:
    """The tensors and NumPy arrays that a container had when it was registered, by their places in it.

    Loading changes each entry in the way that the script did. One that the script replaces may begin with
    another type, or share the memory of the model's weights, so it must not be overwritten.
    """

    def __init__(self, entries: Mapping[Any, Any]) -> None:
        self._initial = {key: (weakref.ref(each), _memory_of(each)) for key, each in entries.items()}

    def change_of(self, key: Any, entry: Any) -> _Change:
        if key not in self._initial or self._initial[key][0]() is not entry:
            return _Change.NEW_TENSOR
        return _Change.IN_PLACE if self._initial[key][1] == _memory_of(entry) else _Change.NEW_DATA

    def restore(self, key: Any, entry: Any, value: Any, saved_change: int) -> Any:
        """Returns the entry with the saved value, or a new one that must take its place."""
        change = max(saved_change, self.change_of(key, entry))
        if not isinstance(entry, Tensor):
            if change != _Change.IN_PLACE or entry.shape != value.shape:
                return value
            if entry.flags.writeable:
                entry[...] = value
            return entry
        target = entry if change == _Change.IN_PLACE else torch.empty_like(entry, dtype=value.dtype)
        with torch.no_grad():
            assign(target, local(value))
        if change == _Change.NEW_TENSOR:
            return target.requires_grad_(entry.requires_grad)
        if change == _Change.NEW_DATA:
            entry.data = target
        return entry


class TensorState:
    """Gives a tensor, or a list or dict of tensors, a state. The script may replace their entries."""

    def __init__(self, name: str, tensors: Any) -> None:
        self._name, self._tensors = name, tensors
        self._origins, self._keys = Origins(_entries(tensors)), set(_entries(tensors))

    @staticmethod
    def fits(value: object) -> bool:
        entries = {} if hasattr(value, "state_dict") else _entries(value)
        return bool(entries) and all(isinstance(entry, Tensor) for entry in entries.values())

    @property
    def still_fits(self) -> bool:
        """Whether the script has at most replaced tensors with others."""
        return self.fits(self._tensors) and _entries(self._tensors).keys() == self._keys

    def state_dict(self) -> dict[str, dict[Any, Any]]:
        entries = _entries(self._tensors)
        changes = {key: int(self._origins.change_of(key, tensor)) for key, tensor in entries.items()}
        return {"tensors": entries, "changes": changes}

    def load_state_dict(self, state: Mapping[str, Mapping[Any, Any]]) -> None:
        entries = _entries(self._tensors)
        if entries.keys() != state["tensors"].keys():
            raise ConfigError(
                f"the saved state of '{self._name}' has other tensors than the script; create all of them "
                "before register_state()"
            )
        for key, tensor in entries.items():
            restored = self._origins.restore(key, tensor, state["tensors"][key], state["changes"][key])
            if restored is not tensor:
                self._tensors[key] = restored


def _memory_of(entry: Any) -> tuple[StorageWeakRef, ...]:
    if not isinstance(entry, Tensor):
        return ()
    values = local(entry)
    return (StorageWeakRef(values.untyped_storage()),) if is_dense(values) else ()


def _entries(value: object) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(value)
    return dict(enumerate(value if isinstance(value, list | tuple) else [value]))
