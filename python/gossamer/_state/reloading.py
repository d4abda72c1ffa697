"""Loads a state into an object that is no longer new.

Some objects load by advancing: ``load_state_dict()`` adds the saved count to their own, or repeats that many
steps. That is right once, after the constructor. But a peer that rejoins has trained, and the code between a
resumed script's loops may move an object that has already loaded its state.
"""

import collections
import copy
import numbers
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeGuard

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from .._comm.serialization import PackedTensor, encode
from .._comm.tensors import as_bytes
from .._optim.held_objects import state_of
from .._runtime.errors import ConfigError

_MAX_DEPTH = 4
_MAX_ITEMS = 64  # a longer container holds data

_Path = tuple[Any, ...]


class _Counter(NamedTuple):
    """A small value, and the dict of attributes or the container that has it under the end of its path."""

    parent: Any
    value: Any  # a copy


class Reloader:
    """Puts the attributes that loading changes back to their first values, before the object loads again.

    The other attributes stay, so the script keeps whatever it has configured since.
    """

    def __init__(self, owner: Any) -> None:
        self._owner = owner
        self._initial = {path: counter.value for path, counter in self._counters().items()}
        self._loaded: set[_Path] = set()  # the attributes that loading is known to change

    @staticmethod
    def is_needed(owner: Any) -> bool:
        """PyTorch's own classes replace their state."""
        return not (getattr(owner.load_state_dict, "__module__", None) or "").startswith("torch.")

    def load(self, state: Any, load: Callable[[Any], None]) -> None:
        """Passes ``state`` to ``load``, which calls the owner's ``load_state_dict()``."""
        if self._loaded:
            state = _copy_counters(state)  # they may be the owner's own
            self._reset()
        before = self._counters()
        moved = {path for path in before.keys() & self._initial if _differ(before[path], self._initial[path])}
        spare = _copy_counters(state) if moved else None  # load_state_dict() may take its argument apart
        load(state)
        after = self._counters()
        changed = {path for path in before.keys() & after if _differ(after[path], before[path].value)}
        self._loaded |= changed & self._initial.keys()
        if moved & changed and not is_same_state(state_of(self._owner), spare):
            self._reset()  # only this load has shown which attributes it adds to
            load(spare)

    def _reset(self) -> None:
        counters = self._counters()
        for path in self._loaded & counters.keys():
            parent, initial = counters[path].parent, self._initial[path]
            present = parent[path[-1]]
            if isinstance(present, list | collections.deque) and type(initial) is type(present):
                present.clear()
                present.extend(initial)
            elif isinstance(present, Tensor) and isinstance(initial, Tensor):
                present.data.fill_(initial.item())
            else:
                parent[path[-1]] = copy.copy(initial)

    def _counters(self) -> dict[_Path, _Counter]:
        return dict(_counters_in(getattr(self._owner, "__dict__", {}), (), {id(self._owner)}))


def _counters_in(parent: Any, path: _Path, seen: set[int]) -> Iterator[tuple[_Path, _Counter]]:
    for key, value in list(parent.items() if isinstance(parent, dict) else enumerate(parent)):
        if _is_number(value) or value is None or _is_list_of_numbers(value):
            yield (*path, key), _Counter(parent, copy.copy(value))
        elif _is_scalar(value):
            yield (*path, key), _Counter(parent, value.detach().clone())
        elif len(path) < _MAX_DEPTH and id(value) not in seen and (inner := _inside(value)):
            seen.add(id(value))
            yield from _counters_in(inner, (*path, key), seen)


def _inside(value: Any) -> Any:
    """Returns the entries or attributes of a part of an object. Models and optimizers load by themselves."""
    if isinstance(value, Tensor | nn.Module | Optimizer | type | types.ModuleType):
        return None
    if isinstance(value, dict | list):
        is_group = isinstance(value, dict) and "params" in value  # of an optimizer
        return None if is_group or len(value) > _MAX_ITEMS else value
    return getattr(value, "__dict__", None)


def _is_number(value: object) -> bool:
    return isinstance(value, numbers.Number)


def _is_scalar(value: object) -> TypeGuard[Tensor]:
    return type(value) is Tensor and value.dim() == 0 and not value.is_meta


def _is_list_of_numbers(value: object) -> bool:
    return isinstance(value, list | collections.deque) and all(map(_is_number, value))


def _differ(counter: _Counter, value: Any) -> bool:
    if isinstance(counter.value, Tensor) and isinstance(value, Tensor):  # their devices may differ
        return counter.value.item() != value.item()
    return type(counter.value) is not type(value) or bool(counter.value != value)


def _copy_counters(state: Any) -> Any:
    """Copies a state apart from its large tensors and arrays."""
    arrays = [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor | numpy.ndarray | PackedTensor)]
    return copy.deepcopy(
        state, {id(each): each.detach().clone() if _is_scalar(each) else each for each in arrays}
    )


def is_same_state(state: Any, other: Any) -> bool:
    """Returns whether checkpoints of two states would be equal, apart from the devices of their tensors."""
    tensors: dict[str, Tensor] = {}
    others: dict[str, Tensor] = {}
    try:
        if _without_devices(encode(state, "", tensors)) != _without_devices(encode(other, "", others)):
            return False
    except ConfigError:
        return False
    return all(torch.equal(as_bytes(tensors[name]).cpu(), as_bytes(others[name]).cpu()) for name in tensors)


def _without_devices(node: Any) -> Any:
    match node:
        case ["tensor", str(), str(), list(), str()]:
            return node[:-1]
        case list():
            return list(map(_without_devices, node))
    return repr(node)  # NaN does not equal itself
