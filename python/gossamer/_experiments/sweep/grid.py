"""Expands the axes of a sweep into cells: one per combination of values and seed."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import json
import numbers
import os
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from ..._core import config_keys, read_yaml, shorthand_key
from ..._runtime.errors import ConfigError
from ..._runtime.topology import Topology, size_of, to_config, topology_label
from ..._runtime.validate import check_names, suggest, to_plain
from .. import statistics
from ..columns import COLUMNS
from ..rules.signature import rule_name

# Maps config keys, "network", "faults" and PARAMETER + name to values.
Settings = dict[str, Any]

# The prefix of the parameters of a user's function or command.
PARAMETER = "parameters."
SIMULATOR_KEYS = ("network", "faults")

# A sweep plans all of its runs in memory, and keeps their rows there.
MAX_RUNS = 100_000

# A section that contains one of these keys is replaced as a whole.
_SELECTORS = {"compression": {"codec"}, "topology": {"file", "family", "edges", "graph", "schedule"}}


def check_size(runs: int, what: str, remedy: str) -> None:
    """Raises ConfigError if a sweep has too many runs. ``what`` says how they come about."""
    if runs > MAX_RUNS:
        raise ConfigError(f"{what} {runs:,} runs, but a sweep may have at most {MAX_RUNS:,}; {remedy}")


def as_list(values: Any, origin: str) -> list[Any]:
    """Returns the values of an axis or a tuned key."""
    if isinstance(values, str | Mapping) or not isinstance(values, Iterable):
        raise ConfigError(f"{origin}: expected a list of values, got {values!r}")
    items = list(itertools.islice(values, MAX_RUNS + 1))
    check_size(len(items), f"{origin} has values for at least", "list fewer values")
    if hasattr(values, "tolist"):
        items = values.tolist()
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
    if key == "algorithm" and callable(value):
        return rule_name(value)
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
        matches = self.ending_with(name)
        # "lr" and "kind" match only outer.lr and trainer.schedule.kind, which is not what users mean.
        if len(matches) == 1 and not sections and name not in ("lr", "kind"):
            return matches[0]
        return None

    def require(self, name: Any, origin: str, section: bool = False) -> str:
        if not isinstance(name, str):
            raise ConfigError(f"{origin}: expected the name of a key, got {name!r}")
        if name == "seed":
            raise ConfigError(f"{origin}: a sweep sets the seed itself; use `seeds`")
        key = self.find(name, section)
        if key:
            return key
        matches = self.ending_with(name)
        if matches:
            hint = "specify one of " + ", ".join(f"`{key}`" for key in matches)
        else:
            sections = dict.fromkeys(key.partition(".")[0] for key in self._keys)
            known = [*self._parameters, "peers", *SIMULATOR_KEYS, *sections, *self._keys]
            hint = suggest(name, known) or "run `gossamer keys` to list the keys"
        what = "a config key"
        if self._parameters:
            what += " or a parameter"
        raise ConfigError(f"{origin}: `{name}` is not {what}; {hint}")

    def ending_with(self, name: str) -> list[str]:
        """Returns the config keys that ``name`` could be short for."""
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
        if _SELECTORS.get(key, set()) & set(value) or (key == "topology" and _lists_neighbours(value)):
            return {key: value}
        return self.settings(value, origin, f"{key}.")

    def search_space(self, values: Any, origin: str) -> dict[str, list[Any]]:
        if not isinstance(values, Mapping):
            raise ConfigError(f"{origin} must map keys to their candidates, got {values!r}")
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

    workload: Any  # the Workload that trains it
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

    def parameters(self) -> dict[str, Any]:
        """Returns the settings that are arguments of the user's code."""
        settings = self.settings()
        return {key.removeprefix(PARAMETER): settings[key] for key in settings if key.startswith(PARAMETER)}

    def check_peers(self) -> None:
        """Raises ConfigError if ``peers`` contradicts the size of the graph."""
        stated = [layer["topology.peers"] for _, layer in self.layers() if "topology.peers" in layer]
        if not stated:
            return
        settings = self.settings()
        size = size_of(settings.get("topology.file") or settings.get("topology"))
        peers = len(stated[-1]) if isinstance(stated[-1], list) else stated[-1]
        if size not in (None, peers):
            raise ConfigError(
                f"{self}: the topology has {size} nodes, but `peers` is {peers}; use a graph of that size, "
                "or set `peers` only for the graphs that have no size"
            )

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
    return isinstance(topology, Mapping) and (
        "peers" in topology or "file" in topology or _lists_neighbours(topology)
    )


def _lists_neighbours(topology: Mapping[Any, Any]) -> bool:
    """Whether a topology maps ranks to their neighbours, instead of keys to values."""
    return any(isinstance(key, numbers.Integral) for key in topology)


def substitute(text: str, values: Mapping[str, Any]) -> str:
    """Replaces placeholders such as ``{peers}``, and keeps other braces."""
    return re.sub(r"\{([^{}]+)\}", lambda match: str(values.get(match[1], match[0])), text)


def check_axis(name: Any, labels: list[Any]) -> None:
    """Raises ConfigError unless the results can tell an axis and its values from all others."""
    if not isinstance(name, str):
        raise ConfigError(f"grid: expected the name of an axis, got {name!r}")
    if name in COLUMNS:
        raise ConfigError(f"grid.{name}: this name is a column of the results; rename the axis")
    for text, count in collections.Counter(map(statistics.label, labels)).items():
        if count > 1:
            raise ConfigError(
                f"grid.{name}: `{text}` is listed twice; remove one, or name the values in a mapping"
            )


def read_axis(keys: Keys, name: str, values: Any) -> list[Variant]:
    origin = f"grid.{name}"
    check_axis(name, [])
    key = keys.find(name)
    if isinstance(values, Mapping) and _names_its_key(keys, values):
        check_names(values, ("key", "values"), origin)
        key, values = keys.require(values["key"], origin, section=True), values.get("values")
    if isinstance(values, Mapping):
        named = as_list(values.items(), origin)
    else:
        key = key or keys.require(name, "grid")
        named = [(label_of(value, origin, key), value) for value in as_list(values, origin)]
    check_axis(name, [label for label, _ in named])
    variants: list[Variant] = []
    for label, value in named:
        if key is None:
            variants.append(read_named_variant(keys, name, label, value))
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


def _names_its_key(keys: Keys, axis: Mapping[Any, Any]) -> bool:
    """Whether an axis has the form ``{key, values}``, even if one of those two words is misspelt."""
    if "key" in axis and "values" in axis:
        return True
    has_key = any(isinstance(value, str) and keys.find(value, section=True) for value in axis.values())
    has_values = any(isinstance(value, Iterable) and not isinstance(value, str) for value in axis.values())
    return ("key" in axis or "values" in axis) and has_key and has_values


def read_named_variant(keys: Keys, axis: str, label: Any, value: Any) -> Variant:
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
        document = read_yaml(os.fspath(path))
        if not isinstance(document, dict):
            raise ConfigError(f"{origin}: {path} must be a mapping of config keys")
        # The sweep's base replaces the file's, so that all variants train the same task.
        config = {key: item for key, item in document.items() if key not in ("base", "name")}
        settings = keys.settings(config, os.fspath(path))
    search_space = keys.search_space(value.pop("tune", {}), f"{origin}.tune")
    return Variant(axis, label, settings | keys.settings(value, origin), True, search_space)


def expand(workload: Any, fixed: Settings, axes: Iterable[list[Variant]], seeds: Iterable[int]) -> list[Cell]:
    """Returns all cells. The last axis varies fastest, apart from the seed."""
    combinations = itertools.product(*axes)
    return [
        Cell(workload, fixed, variants, seed) for variants, seed in itertools.product(combinations, seeds)
    ]
