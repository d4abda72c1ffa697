"""Finds the state of a ``Task`` that ``torch.vmap`` does not separate between the peers."""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import numbers
import pickle
import random
import sys
import types
from collections.abc import Iterator
from typing import Any

import numpy
import torch
from torch import Tensor, nn

_GENERATORS = (numpy.random.Generator, numpy.random.RandomState, random.Random, torch.Generator)
_REGISTRIES = ("_modules", "_parameters", "_buffers")  # the dicts in which a module keeps those members
# A recurrent layer lists its current parameters in these, and renews them in each pass.
_RECURRENT_CACHES = ("_flat_weights", "_flat_weight_refs")
# Their classes and global variables hold no state of a task, and lead to nearly all objects of the process.
_LIBRARIES = {"torch", "numpy", *sys.stdlib_module_names}


class SharedState:
    """A snapshot of the attributes and variables of a task's parts, and of all generators that they reach."""

    def __init__(self, **parts: Any) -> None:
        self._parts = parts
        self._generators = _find_generators(parts)
        self._generator_states = self._read_generators()
        self._attributes = self._read_attributes()

    def changed_generator(self) -> str | None:
        """Returns the name of a generator that has been used since, other than PyTorch's global ones."""
        return _first_difference(self._generator_states, self._read_generators())

    def changed_attribute(self) -> str | None:
        """Returns the name of an attribute that has been added, replaced or modified since."""
        return _first_difference(self._attributes, self._read_attributes())

    def _read_attributes(self) -> dict[str, Any]:
        holders = {
            name: part if isinstance(part, nn.Module) else _variables_of(part)
            for name, part in self._parts.items()
        }
        return {name: _state_of(value) for name, value in _leaves("", holders)}

    def _read_generators(self) -> dict[str, Any]:
        states = {"`random`": random.getstate(), "NumPy": pickle.dumps(numpy.random.get_state())}
        return states | {
            name: [_state_of(each) for each in found] for name, found in self._generators.items()
        }


def _find_generators(parts: dict[str, Any]) -> dict[str, list[Any]]:
    """Returns the generators that the parts reach through objects, classes and functions, by description."""
    found = collections.defaultdict(list)
    seen: dict[int, Any] = {}  # keeps the objects alive, so that their ids stay unique
    # The search is breadth-first, so a generator gets the name of its nearest owner.
    queue = collections.deque((name, name, leaf) for name, leaf in _leaves("", parts))
    queue += [(f"a generator in {name}", name, part) for name, part in parts.items()]
    while queue:
        description, owner, value = queue.popleft()
        kind = type(value)  # isinstance() would run the code of proxies
        if id(value) in seen or issubclass(kind, types.ModuleType):
            continue
        if issubclass(kind, type) and _is_library(value.__module__):
            continue
        seen[id(value)] = value
        if issubclass(kind, _GENERATORS):
            found[description].append(value)
        elif kind is types.FunctionType:
            queue += [(f"`{name}` in {owner}", owner, each) for name, each in _variables_of(value).items()]
        else:
            queue += [(f"a generator in {owner}", owner, each) for each in gc.get_referents(value)]
    return found


def _first_difference(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    return next((name for name, state in after.items() if before.get(name) != state), None)


def _leaves(name: str, value: Any, parents: tuple[int, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yields all that nested modules and containers hold, with dotted names."""
    if id(value) in parents:
        return
    if isinstance(value, nn.Module):
        skipped = _REGISTRIES + _RECURRENT_CACHES if isinstance(value, nn.RNNBase) else _REGISTRIES
        members = {key: each for key, each in vars(value).items() if key not in skipped}
        members |= value._modules | value._parameters | value._buffers
    elif isinstance(value, dict):
        members = value
    elif isinstance(value, list | tuple | collections.deque):
        members = {str(index): each for index, each in enumerate(value)}
    else:
        yield name, value
        return
    for key, member in members.items():
        yield from _leaves(f"{name}.{key}" if name else key, member, (*parents, id(value)))


def _variables_of(value: Any) -> dict[str, Any]:
    """Returns the outer variables and defaults of a function, or the attributes of another callable."""
    if isinstance(value, types.MethodType):
        return _variables_of(value.__func__) | _variables_of(value.__self__)
    if isinstance(value, functools.partial):
        return _variables_of(value.func) | {"args": value.args} | value.keywords
    if not isinstance(value, types.FunctionType):
        return dict(getattr(value, "__dict__", {}))
    code = value.__code__
    variables = {}
    if not _is_library(value.__globals__.get("__name__")):
        variables = {name: value.__globals__.get(name) for name in _names_in(code)}
    variables |= zip(reversed(code.co_varnames[: code.co_argcount]), reversed(value.__defaults__ or ()))
    variables |= value.__kwdefaults__ or {}
    for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            variables[name] = cell.cell_contents
    return variables


def _is_library(module: str | None) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _names_in(code: types.CodeType) -> Iterator[str]:
    """Yields the global names that code may use, also in its comprehensions and inner functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names_in(constant)


def _state_of(value: Any) -> Any:
    """Returns something that compares equal as long as ``value`` is neither replaced nor modified."""
    if isinstance(value, Tensor):
        return id(value), 0 if value.is_inference() else value._version
    # The default generator is seeded for each pass, and SystemRandom has no state.
    if value is torch.default_generator or isinstance(value, random.SystemRandom):
        return id(value)
    if isinstance(value, torch.Generator):
        return value.get_state().tolist()
    if isinstance(value, (numbers.Number, str, numpy.ndarray, *_GENERATORS)):
        return pickle.dumps(value)
    return id(value)
