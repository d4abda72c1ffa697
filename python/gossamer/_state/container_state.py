"""Lets ``register_state()`` take lists and dicts of plain values, tensors and objects, in any nesting."""

import collections
import functools
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy
from torch import Tensor

from .._optim.held_objects import is_stateful
from .._runtime.errors import ConfigError
from .._runtime.generator_state import GeneratorState
from .tensor_state import Origins, TensorState

_LISTS = list, collections.deque
_SCALARS = {type(None), bool, int, float, str}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (int, float, str, list, dict, set)}


class ContainerState:
    """The values in a container, which the script may add, replace and remove.

    Loading changes the container and those inside it in place. The ``members()`` are registered by
    themselves, so they are not part of this state, and loading neither adds nor removes any. A dict keeps
    the keys that a script has gained since it was saved.
    """

    def __init__(self, name: str, container: Any) -> None:
        self.source, self._name = container, name
        self._origins = Origins(dict(self._arrays()))
        self._first_keys = list(container) if isinstance(container, Mapping) else []
        self._tensors = TensorState(name, container) if TensorState.fits(container) else None

    @staticmethod
    def fits(value: object) -> bool:
        """Returns whether a value can be restored in place."""
        if isinstance(value, Mapping | tuple) and not isinstance(value, MutableMapping):
            entries = [item for _, item in _entries(value) if item is not None]
            return all(_is_member(item) or _is_array(item) or ContainerState.fits(item) for item in entries)
        return isinstance(value, (MutableMapping, *_LISTS, set)) or _is_array(value)

    def members(self) -> dict[str, Any]:
        """Returns the objects and generators in the container, under names such as ``schedulers.0``."""
        return {path: leaf for path, leaf in _leaves(self.source, self._name) if _is_member(leaf)}

    def state_dict(self) -> dict[str, Any]:
        if self._tensors and self._tensors.still_fits:
            return self._tensors.state_dict()
        changes = {path: int(self._origins.change_of(path, array)) for path, array in self._arrays()}
        return {
            "values": _values(self.source),
            "kinds": dict(_kinds(self.source, self._name)),
            "changes": changes,
            "members": list(self.members()),
            "first_keys": self._first_keys,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._tensors and "tensors" in state:
            self._tensors.load_state_dict(state)
            return
        if "values" not in state or _form_of(state["values"]) != _form_of(self.source):
            raise ConfigError(
                f"the saved state of '{self._name}' has another type or shape than in the script; register "
                "the same value as the run that saved it, or use another name"
            )
        gained = (
            set(self._first_keys).difference(state["first_keys"], state["values"]) if self._first_keys else ()
        )
        kept = {key: self.source[key] for key in gained if key in self.source}
        self._merge(self.source, state["values"], self._name, state)
        for key, value in kept.items():
            self.source[key] = value

    def _arrays(self) -> Iterator[tuple[str, Any]]:
        return ((path, leaf) for path, leaf in _leaves(self.source, self._name) if _is_array(leaf))

    def _merge(self, own: Any, saved: Any, path: str, state: Mapping[str, Any]) -> Any:
        """Returns what belongs in the place of ``own``, which is ``own`` itself where possible."""
        if _is_member(own) or (saved is None and path in state["members"]):
            return own
        if _is_array(own) and _is_array(saved) and isinstance(own, Tensor) == isinstance(saved, Tensor):
            return self._origins.restore(path, own, saved, state["changes"][path])
        if isinstance(own, set) and isinstance(saved, set):
            own.intersection_update(saved)
            own.update(saved)
            return own
        are_mappings = isinstance(own, Mapping) and isinstance(saved, Mapping)
        if not (are_mappings or (isinstance(own, (tuple, *_LISTS)) and isinstance(saved, list | tuple))):
            return _rebuild(saved, path, state.get("kinds", {}))

        old = dict(_entries(own))
        if isinstance(own, collections.defaultdict) and own.default_factory:  # it knows the values' types
            old |= {key: own[key] for key, item in saved.items() if _is_container(item)}
        merged = {
            key: self._merge(old.get(key), item, f"{path}.{key}", state)
            for key, item in _entries(saved)
            if key in old or item is not None or f"{path}.{key}" not in state["members"]
        }
        merged |= {key: item for key, item in old.items() if key not in merged and _has_members(item)}
        return _refill(own, merged)


def _refill(container: Any, entries: dict[Any, Any]) -> Any:
    """Returns a container with these entries, which is a new one only if it is immutable."""
    if isinstance(container, MutableMapping):
        container.clear()
        for key, item in entries.items():  # Counter.update() would add them
            container[key] = item
        return container
    if isinstance(container, Mapping):
        return entries
    items = [entries[index] for index in sorted(entries)]
    if isinstance(container, tuple):
        return getattr(container, "_make", tuple)(items)
    container.clear()
    container.extend(items)
    return container


def _kinds(value: Any, path: str) -> Iterator[tuple[str, tuple[str, Any]]]:
    """Describes the containers whose behaviour ``_values()`` loses."""
    if not _is_container(value):
        return
    if isinstance(value, collections.deque):
        yield path, ("deque", value.maxlen)
    elif isinstance(value, collections.OrderedDict):
        yield path, ("OrderedDict", None)
    elif isinstance(value, collections.defaultdict) and value.default_factory in _FACTORIES.values():
        yield path, ("defaultdict", getattr(value.default_factory, "__name__", None))
    elif isinstance(value, tuple) and hasattr(value, "_fields"):
        yield path, ("namedtuple", (type(value).__name__, value._fields))
    for key, item in _entries(value):
        if type(item) not in _SCALARS:
            yield from _kinds(item, f"{path}.{key}")


def _rebuild(saved: Any, path: str, kinds: Mapping[str, tuple[str, Any]]) -> Any:
    """Reverses ``_values()`` for a container that the script has yet to create."""
    if not _is_container(saved):
        return saved
    entries = {key: _rebuild(item, f"{path}.{key}", kinds) for key, item in _entries(saved)}
    match kinds.get(path):
        case "deque", maxlen:
            return collections.deque(entries.values(), maxlen)
        case "OrderedDict", _:
            return collections.OrderedDict(entries)
        case "defaultdict", factory:
            return collections.defaultdict(_FACTORIES[factory], entries)
        case "namedtuple", (name, fields):
            return _named_tuple(name, fields)(*entries.values())
    return _refill(saved, entries)


@functools.lru_cache
def _named_tuple(name: str, fields: tuple[str, ...]) -> Any:
    """Makes a new class, because a checkpoint must not choose among the script's."""
    return collections.namedtuple(name, fields, rename=True)


def _form_of(value: Any) -> Any:
    if _is_array(value):
        return tuple(value.shape)
    return next((kind for kind in (Mapping, set, (tuple, *_LISTS)) if isinstance(value, kind)), None)


def _is_member(value: object) -> bool:
    return type(value) not in _SCALARS and (is_stateful(value) or GeneratorState.fits(value))


def _has_members(value: object) -> bool:
    return any(_is_member(leaf) for _, leaf in _leaves(value, ""))


def _is_array(value: object) -> bool:
    return isinstance(value, Tensor | numpy.ndarray)


def _is_container(value: object) -> bool:
    return isinstance(value, (Mapping, tuple, *_LISTS)) and not is_stateful(value)


def _entries(container: Any) -> Iterator[tuple[Any, Any]]:
    return iter(container.items()) if isinstance(container, Mapping) else enumerate(container)


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yields what is neither a container nor a scalar."""
    if not _is_container(value):
        yield path, value
        return
    for key, item in _entries(value):
        if type(item) not in _SCALARS:
            yield from _leaves(item, f"{path}.{key}")


def _values(value: Any) -> Any:
    """Copies the containers, with None in the place of each member."""
    if not _is_container(value):
        return None if _is_member(value) else value
    if isinstance(value, Mapping):
        items = {key: _values(item) for key, item in value.items()}
        return collections.Counter(items) if isinstance(value, collections.Counter) else items
    return (tuple if isinstance(value, tuple) else list)(map(_values, value))
