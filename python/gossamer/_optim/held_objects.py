"""Saves and loads a state dict that holds live objects, as that of a scheduler around another one does.

Such a state dict is meant for pickle, which would build new objects. Here the owner keeps the objects that
the script has given it, and they load their own states in place.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .._runtime.errors import ConfigError, printable
from .._runtime.generator_state import GeneratorState

_HELD = "gossamer: held object"  # a key of the dict that stands for one, whose value numbers the objects
_SCALARS = {type(None), bool, int, float, str}

_Path = tuple[Any, ...]


def is_stateful(value: object) -> bool:
    """Returns whether an object can be saved by itself."""
    has_methods = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return has_methods and not isinstance(value, type)


def state_of(owner: Any, holders: tuple[Any, ...] = ()) -> Any:
    """Returns ``owner.state_dict()``, with a description in the place of each object that it holds.

    Args:
        owner: Any object with a state dict.
        holders: The objects that hold the owner, and to which it may refer back.
    """
    holders = *holders, owner
    numbers: dict[int, int] = {}

    def describe(held: Any) -> dict[str, Any]:
        part = None if any(held is holder for holder in holders) else _part_with_state(held)
        return {
            _HELD: numbers.setdefault(id(held), len(numbers)),
            "class": type(held).__name__,
            "state": None if part is None else state_of(part, holders),
        }

    return _replace(owner.state_dict(), functools.partial(_is_held, owner), describe)


def load_into(owner: Any, state: Any) -> None:
    """Reverses ``state_of()``.

    Raises:
        ConfigError: The owner lacks an object that it held when it was saved.
    """
    places: dict[int, dict[_Path, Any]] = {}
    for path, description in _find(state, _is_description):
        places.setdefault(description[_HELD], {})[path] = description
    if places:
        objects = _load_held(owner, places)
        state = _replace(state, _is_description, lambda description: objects[description[_HELD]])
    owner.load_state_dict(state)


def held_schedulers(scheduler: LRScheduler) -> list[LRScheduler]:
    """Returns the schedulers that are themselves in the state dict of another one, at any depth."""
    found = [scheduler]
    for holder in found:  # also visits those that the loop appends
        for _, held in _find(holder.state_dict(), lambda value: isinstance(value, LRScheduler)):
            if held not in found:
                found.append(held)
    return found[1:]


def _load_held(owner: Any, places: Mapping[int, Mapping[_Path, Any]]) -> dict[int, Any]:
    """Returns the owner's objects by their saved numbers, after they have loaded their states."""
    own = dict(_find(owner.state_dict(), functools.partial(_is_held, owner)))
    objects: dict[int, Any] = {}
    # An object has several places if an attribute such as `current` points to it. That may point to another
    # object by now, so the objects with fewer places take theirs first.
    for number, paths in sorted(places.items(), key=lambda item: len(item[1])):
        first, saved = next(iter(paths.items()))
        candidates = [own[path] for path in paths if path in own]
        if saved["state"] is not None:
            candidates = [each for each in candidates if type(each).__name__ == saved["class"]]
        if not candidates:
            place = printable(f"a {saved['class']} in '{'.'.join(map(str, first))}'")
            raise ConfigError(
                f"the saved {type(owner).__name__} holds {place}, but the script's does not; create it "
                "before register_state(), or let state_dict() and load_state_dict() convert it"
            )
        free = (each for each in candidates if not any(each is taken for taken in objects.values()))
        held = objects[number] = next(free, candidates[0])
        if saved["state"] is not None and (part := _part_with_state(held)) is not None:
            load_into(part, saved["state"])
    return objects


def _is_held(owner: Any, value: Any) -> bool:
    if isinstance(value, Optimizer):  # a scheduler only refers to it
        return hasattr(owner, "step") and not isinstance(owner, Optimizer)
    if isinstance(value, nn.Module | Mapping | list | tuple):
        return False
    return callable(value) or is_stateful(value) or GeneratorState.fits(value)


def _part_with_state(held: Any) -> Any:
    """Returns what saves and loads a held object, or None if nothing of it belongs to its owner."""
    if isinstance(held, Optimizer | type | functools.partial) or inspect.isroutine(held):
        return None
    if is_stateful(held):
        return held
    return GeneratorState(held) if GeneratorState.fits(held) else _CallableState(held)


class _CallableState:
    """The state of a callable object consists of its attributes, as in ``LambdaLR``."""

    def __init__(self, function: Any) -> None:
        self._attributes = getattr(function, "__dict__", {})

    def state_dict(self) -> dict[str, Any]:
        return dict(self._attributes)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._attributes.update(state)


def _is_description(value: Any) -> bool:
    return isinstance(value, dict) and _HELD in value


def _items(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the entries of a container that may be or contain objects."""
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            if type(item) not in _SCALARS:
                yield key, item


def _find(value: Any, matches: Callable[[Any], bool], path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    if matches(value):
        yield path, value
        return
    for key, item in _items(value):
        yield from _find(item, matches, (*path, key))


def _replace(value: Any, matches: Callable[[Any], bool], replacement: Callable[[Any], Any]) -> Any:
    """Copies only the containers that have a match."""
    if matches(value):
        return replacement(value)
    changed = {}
    for key, item in _items(value):
        if (new := _replace(item, matches, replacement)) is not item:
            changed[key] = new
    if not changed:
        return value
    if isinstance(value, Mapping):
        return {**value, **changed}
    items = [changed.get(index, item) for index, item in enumerate(value)]
    return tuple(items) if isinstance(value, tuple) else items
