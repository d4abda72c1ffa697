"""Keeps another member's data from the ``set_extra_state()`` of modules inside registered objects.

That method may unpickle its argument. A placeholder takes the place of the data as soon as it arrives,
because a state may pass through this process's own checkpoints before its object is registered.
"""

from collections.abc import Iterator, MutableMapping
from typing import Any

_KEY_SUFFIX = "_extra_state"  # of the entries in nn.Module.state_dict()
_WITHHELD = "gossamer: withheld"

_Path = tuple[Any, ...]


def withhold(state: Any) -> bool:
    """Replaces the extra states in a decoded state with placeholders. Returns whether there were any."""
    entries = list(_entries(state))
    for path, mapping in entries:
        mapping[path[-1]] = _WITHHELD
    return bool(entries)


def fill_in(state: Any, owner: Any) -> None:
    """Replaces the placeholders with the values that the ``state_dict()`` of ``owner`` has now."""
    withheld = [(path, mapping) for path, mapping in _entries(state) if _is_placeholder(mapping[path[-1]])]
    if not withheld:
        return
    own = dict(_entries(owner.state_dict()))
    for path, mapping in withheld:
        key = path[-1]
        if path in own:
            mapping[key] = own[path][key]
        else:
            del mapping[key]


def _is_placeholder(value: Any) -> bool:
    return isinstance(value, str) and value == _WITHHELD


def _entries(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, MutableMapping[Any, Any]]]:
    """Yields the keys that lead to each extra state, and the mapping that contains it."""
    if isinstance(value, MutableMapping):
        for key, item in value.items():
            if isinstance(key, str) and key.endswith(_KEY_SUFFIX):
                yield (*path, key), value
            else:
                yield from _entries(item, (*path, key))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _entries(item, (*path, index))
