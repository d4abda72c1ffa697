"""Expands the axes of a sweep into cells: one per combination of values and seed."""

from __future__ import annotations

import dataclasses
import itertools
import json
import numbers
import os
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from ..._core import config_keys, parse_yaml, shorthand_key
from ..._runtime.errors import ConfigError
from ..._runtime.topology import Topology, to_config, topology_label
from ..._runtime.validate import check_names, suggest, to_plain, typed
from ..columns import COLUMNS

# Maps config keys, "network", "faults" and PARAMETER + name to values.
Settings = dict[str, Any]

# The prefix of the parameters of a user's function or command.
PARAMETER = "parameters."
SIMULATOR_KEYS = ("network", "faults")

# A section that contains one of these keys is replaced as a whole.
_SELECTORS = {"compression": {"codec"}, "topology": {"file", "family", "edges", "graph", "schedule"}}


def read_yaml(path: str | os.PathLike[str]) -> Any:
    """Reads a file with the parser of config files. All scalars are strings."""
    try:
        return parse_yaml(Path(path).read_text(), os.fspath(path))
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None


def as_list(values: Any, origin: str) -> list[Any]:
    """Returns the values of an axis or a tuned key."""
    if isinstance(values, str | Mapping) or not isinstance(values, Iterable):
        raise ConfigError(f"{origin}: expected a list of values, got {values!r}")
    items = values.tolist() if hasattr(values, "tolist") else list(values)
    if not items:
        raise ConfigError(f"{origin} is empty; list at least one value")
    return items


def label_of(value: Any, origin: str, key: str | None = None) -> Any:
    """Returns what represents a value of ``key`` in the results."""
    if isinstance(value, numbers.Real | str):
        return value
    if value is None:
        return "none"
    if isinstance(value, Topology | os.PathLike):
        return str(value)
    if hasattr(value, "__name__"):
        return value.__name__
    try:
        return json.dumps(to_plain(value)).replace('"', "")
    except TypeError:
        if key == "topology":
            return topology_label(value)
        raise ConfigError(
            f"{origin}: a {type(value).__name__} has no name; name the values, as in {{'mine': value}}"
        ) from None


class Keys:
    """Resolves names to the keys of ``Settings``.

    Args:
        parameters: The parameters of the user's code. They take precedence over config keys.
        built_in: Whether the built-in trainer runs, to which the ``trainer`` section applies.
    """

    def __init__(self, parameters: Collection[str], built_in: bool) -> None:
        self._parameters = parameters
        self._keys = [key for key in config_keys() if built_in or not key.startswith("trainer.")]

    def find(self, name: str, section: bool = False) -> str | None:
        """Accepts a full key or section, or its last components if they are unambiguous."""
        if name == "peers":
            return "topology.peers"
        if name in self._parameters:
            return PARAMETER + name
        if name in SIMULATOR_KEYS:
            return name
        if any(_is_within(key, name) for key in self._keys):
            return name
        sections = {key.split(f".{name}.")[0] + f".{name}" for key in self._keys if f".{name}." in key}
        if section and len(sections) == 1:
            return sections.pop()
        matches = self._matches(name)
        # "lr" and "kind" match only outer.lr and trainer.schedule.kind, which is not what users mean.
        if len(matches) == 1 and not sections and name not in ("lr", "kind"):
            return matches[0]
        return None

    def require(self, name: str, origin: str, section: bool = False) -> str:
        if name == "seed":
            raise ConfigError(f"{origin}: a sweep sets the seed itself; use `seeds`")
        key = self.find(name, section)
        if key:
            return key
        matches = self._matches(name)
        if matches:
            hint = "specify one of " + ", ".join(f"`{key}`" for key in matches)
        else:
            hint = suggest(name, [*self._parameters, *self._keys]) or "run `gossamer keys` to list the keys"
        what = "a config key"
        if self._parameters:
            what += " or a parameter"
        raise ConfigError(f"{origin}: `{name}` is not {what}; {hint}")

    def _matches(self, name: str) -> list[str]:
        return [key for key in self._keys if key.endswith(f".{name}")]

    def settings(self, values: Mapping[str, Any], origin: str, prefix: str = "") -> Settings:
        """Flattens a nested mapping of names."""
        result: Settings = {}
        for name, value in values.items():
            key = self.require(f"{prefix}{name}", origin, section=isinstance(value, Mapping))
            result |= self.assign(key, value, origin)
        return result

    def assign(self, key: str, value: Any, origin: str) -> Settings:
        """Returns the settings that give ``key`` this value."""
        if key.startswith(PARAMETER) or key in SIMULATOR_KEYS:
            return {key: value}
        value = to_plain(value)
        if key == "topology" and not callable(value):
            value = to_config(value)
        if key == "compression" and value is None:
            value = "none"
        if isinstance(value, str | os.PathLike):
            leaf = shorthand_key(key, os.fspath(value))  # as when `topology: ring` sets topology.family
            if leaf:
                value = {leaf: os.fspath(value)}
        if not isinstance(value, Mapping) or key == "topology.graph":
            return {key: value}
        if _SELECTORS.get(key, set()) & set(value):  # it replaces the whole section
            return {key: value}
        return self.settings(value, origin, f"{key}.")

    def search_space(self, values: Mapping[str, Any], origin: str) -> dict[str, list[Any]]:
        return {
            self.require(name, origin): as_list(items, f"{origin}.{name}") for name, items in values.items()
        }


@dataclasses.dataclass(eq=False)
class Variant:
    """One value of an axis."""

    axis: str
    label: Any
    settings: Settings
    is_named: bool  # named variants may set any keys, and take precedence over axes of a single key
    search_space: dict[str, list[Any]] = dataclasses.field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.axis} {self.label}"


@dataclasses.dataclass(frozen=True, eq=False)
class Cell:
    """One run of a sweep."""

    fixed: Settings
    variants: tuple[Variant, ...]  # one per axis
    seed: int
    tuned: Settings = dataclasses.field(default_factory=dict)

    @property
    def labels(self) -> dict[str, Any]:
        return {variant.axis: variant.label for variant in self.variants}

    def __str__(self) -> str:
        return ", ".join(map(str, self.variants)) or "the run"

    def layers(self) -> list[tuple[str, Settings]]:
        """Returns the origin and the settings of each layer. Later layers take precedence."""
        variants = sorted(self.variants, key=lambda variant: variant.is_named)
        layers = [
            ("sweep", self.fixed),
            *((str(each), each.settings) for each in variants),
            ("tune", self.tuned),
        ]
        return [(origin, self._expand_layer(layer)) for origin, layer in layers]

    def settings(self) -> Settings:
        """Merges the layers. A section replaces its keys, except for the number of peers."""
        merged: Settings = {}
        for _, layer in self.layers():
            for key, value in layer.items():
                for old in list(merged):
                    if _is_within(old, key) and (old != "topology.peers" or has_peers(value)):
                        del merged[old]
                merged[key] = value
        return merged

    def replaces(self, key: str) -> bool:
        """Whether another setting takes the place of the shared setting ``key``."""
        return key not in self.settings() or any(key in variant.settings for variant in self.variants)

    def overrides(self) -> list[str]:
        """Describes the axes whose value another axis replaces."""
        merged = self.settings()
        found = []
        for loser, winner in itertools.permutations(self.variants, 2):
            for key, value in loser.settings.items():
                if not any(_is_within(key, own) for own in winner.settings):
                    continue
                if key not in merged or repr(merged[key]) not in (repr(value), repr(self._expand(value))):
                    found.append(f"{winner} has its own {loser.axis}")
        return found

    def _expand_layer(self, layer: Settings) -> Settings:
        expanded = dict(layer)
        for key, value in layer.items():
            if not key.startswith(PARAMETER):
                expanded[key] = self._expand(value)
        return expanded

    def _expand(self, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: self._expand(item) for key, item in value.items()}
        if isinstance(value, str):
            return substitute(value, self.labels)
        return value


def _is_within(key: str, section: str) -> bool:
    """Whether ``key`` is ``section`` itself or one of its keys."""
    return f"{key}.".startswith(f"{section}.")


def has_peers(topology: Any) -> bool:
    """Whether a topology section determines the number of peers."""
    return isinstance(topology, Mapping) and ("peers" in topology or "file" in topology)


def substitute(text: str, values: Mapping[str, Any]) -> str:
    """Replaces placeholders such as ``{peers}``, and keeps other braces."""
    return re.sub(r"\{([^{}]+)\}", lambda match: str(values.get(match[1], match[0])), text)


def read_axis(keys: Keys, name: str, values: Any) -> list[Variant]:
    origin = f"grid.{name}"
    if name in COLUMNS:
        raise ConfigError(f"{origin}: this name is a column of the results; rename the axis")
    key = keys.find(name)
    if isinstance(values, Mapping) and {"key", "values"} <= set(values):
        check_names(values, ("key", "values"), origin)
        key, values = keys.require(values["key"], origin, section=True), values["values"]
    if isinstance(values, Mapping):
        named = as_list(values.items(), origin)
    else:
        key = key or keys.require(name, "grid")
        named = [(label_of(value, origin, key), value) for value in as_list(values, origin)]
    variants: list[Variant] = []
    for label, value in named:
        if any(str(other.label) == str(label) for other in variants):
            raise ConfigError(
                f"{origin}: `{label}` is listed twice; remove one, or name the values in a mapping"
            )
        if key is None:
            variants.append(_read_named_variant(keys, name, label, value))
            continue
        try:
            variants.append(
                Variant(name, label, keys.assign(key, value, f"{origin}.{label}"), is_named=False)
            )
        except ConfigError as error:
            raise ConfigError(
                f"{error} (this axis can set only `{key}`; rename it to set other keys)"
            ) from None
    return variants


def _read_named_variant(keys: Keys, axis: str, label: Any, value: Any) -> Variant:
    origin = f"grid.{axis}.{label}"
    if isinstance(value, str | os.PathLike):
        value = {"base": value}
    if not isinstance(value, Mapping):
        raise ConfigError(
            f"{origin}: `{axis}` is not a config key, so each value must be a mapping of keys, such as "
            "{algorithm: choco-sgd}, or the path of a config file"
        )
    value = dict(value)
    settings: Settings = {}
    path = value.pop("base", None)
    if path:
        # The sweep's base replaces the file's, so that all variants train the same task.
        config = {key: item for key, item in typed(read_yaml(path)).items() if key not in ("base", "name")}
        settings = keys.settings(config, os.fspath(path))
    search_space = keys.search_space(value.pop("tune", {}), f"{origin}.tune")
    return Variant(axis, label, settings | keys.settings(value, origin), True, search_space)


def expand(fixed: Settings, axes: Iterable[list[Variant]], seeds: Iterable[int]) -> list[Cell]:
    """Returns all cells. The last axis varies fastest, apart from the seed."""
    combinations = itertools.product(*axes)
    return [Cell(fixed, variants, seed) for variants, seed in itertools.product(combinations, seeds)]
