"""Finds the state of a ``Task`` that ``torch.vmap`` does not separate between the peers."""

from __future__ import annotations

import collections
import contextlib
import inspect
import numbers
import pickle
import random
from collections.abc import Iterator
from typing import Any

import numpy
import torch
from torch import Tensor, nn

_GENERATORS = (numpy.random.Generator, numpy.random.RandomState, random.Random, torch.Generator)
_REGISTRIES = ("_modules", "_parameters", "_buffers")  # the dicts in which a module keeps those members


class SharedState:
    """A snapshot of the attributes of modules, and of the generators that they and functions refer to."""

    def __init__(self, **parts: Any) -> None:
        self._parts = parts
        self._generators = self._read_generators()
        self._attributes = self._read_attributes()

    def changed_generator(self) -> str | None:
        """Returns the name of a generator that has been used since, other than PyTorch's global ones."""
        return _first_difference(self._generators, self._read_generators())

    def changed_attribute(self) -> str | None:
        """Returns the name of an attribute that has been added, replaced or modified since."""
        return _first_difference(self._attributes, self._read_attributes())

    def _read_attributes(self) -> dict[str, Any]:
        return {name: _state_of(value) for name, value in _leaves("", self._parts)}

    def _read_generators(self) -> dict[str, Any]:
        states = {"`random`": random.getstate(), "NumPy": pickle.dumps(numpy.random.get_state())}
        for name, leaf in _leaves("", self._parts):
            for variable, value in {name: leaf, **_variables_of(leaf)}.items():
                if isinstance(value, _GENERATORS):
                    states[f"`{variable}` in {name}" if value is not leaf else name] = _state_of(value)
        return states


def _first_difference(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    return next((name for name, state in after.items() if before.get(name) != state), None)


def _leaves(name: str, value: Any, parents: tuple[int, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yields all that nested modules and containers hold, with dotted names."""
    if id(value) in parents:
        return
    if isinstance(value, nn.Module):
        members = {key: each for key, each in vars(value).items() if key not in _REGISTRIES}
        members |= value._modules | value._parameters | value._buffers
        members["forward"] = getattr(value.forward, "__func__", None)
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
    """Returns the outer variables that a function uses, or the attributes of another callable object."""
    if not inspect.isfunction(value):
        return dict(getattr(value, "__dict__", {})) if callable(value) else {}
    code = value.__code__
    variables = {name: value.__globals__.get(name) for name in code.co_names}
    for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            variables[name] = cell.cell_contents
    return variables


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
