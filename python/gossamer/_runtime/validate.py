"""Checks and serializes dictionaries of options."""

import difflib
import json
import os
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import Any

from .._core import Network, config_keys
from .errors import ConfigError


def suggest(name: Any, known: Iterable[Any]) -> str:
    """Returns a question that proposes the closest known name, or an empty string."""
    close = difflib.get_close_matches(str(name), [str(each) for each in known], n=1)
    return f"did you mean `{close[0]}`?" if close else ""


def check_names(names: Iterable[Any], known: Collection[Any], origin: str) -> None:
    """Raises ``ConfigError`` if one of ``names`` is not ``known``."""
    for name in names:
        if name not in known:
            hint = suggest(name, known) or f"choose from: {', '.join(map(str, known))}"
            raise ConfigError(f"{origin}: unknown name `{name}`; {hint}")


def check_setting_names(names: Iterable[str]) -> None:
    """Raises ``ConfigError`` if one of ``names`` is neither a config key nor a section."""
    keys = config_keys()
    for name in names:
        if not any(f"{key}.".startswith(f"{name}.") for key in keys):
            known = {*keys, *(key.partition(".")[0] for key in keys)}
            raise ConfigError(
                f"{name}: unknown key; {suggest(name, known) or '`gossamer keys` lists the keys'}"
            )


def check_count(value: Any, origin: str, minimum: int = 1) -> int:
    """Returns ``value`` if it is a whole number of at least ``minimum``."""
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigError(f"{origin} must be a whole number of at least {minimum}, got {value!r}")
    return value


def to_plain(value: Any) -> Any:
    """Converts nested mappings and sequences of any type, such as Hydra's, to dicts and lists."""
    if isinstance(value, Mapping) and not isinstance(value, Set):  # networkx's views are both
        return {key: to_plain(item) for key, item in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [to_plain(item) for item in value]
    return value


def dump_setting(key: str, value: Any) -> str:
    """Returns the value of a config key as JSON."""
    try:
        return json.dumps(value, default=to_json, ensure_ascii=False)
    except ConfigError as error:
        raise ConfigError(f"{key}: {error}") from None


def to_json(value: Any) -> Any:
    """Converts paths, arrays, containers and views like ``graph.edges`` for ``json.dumps(default=...)``."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)  # their order can differ between processes
    if isinstance(value, Set | Sequence) and not isinstance(value, bytes):
        return list(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise ConfigError(
        f"a {type(value).__name__} is not a valid setting; use strings, numbers, lists and dicts"
    )


def load_network(network: Any, faults: Any = None) -> Network:
    """Reads the settings of the simulator. Each is a path, a mapping or None."""

    def source(value: Any) -> tuple[bool, str]:
        if isinstance(value, str | os.PathLike):
            return True, os.fspath(value)
        return False, json.dumps(dict(value or {}), default=to_json, ensure_ascii=False)

    return Network.load(source(network), source(faults))
