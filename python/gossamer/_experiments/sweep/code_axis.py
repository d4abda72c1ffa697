"""Finds the functions or tasks of a sweep, which may be one of its axes."""

from __future__ import annotations

import dataclasses
import importlib.util
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, TypeAlias

from ..._runtime.errors import ConfigError
from ..._runtime.validate import check_names
from ..task import Task
from .grid import as_list, check_axis, label_of

# None stands for a built-in model or a command.
Code: TypeAlias = Callable[..., Any] | Task | None


@dataclasses.dataclass(frozen=True)
class Choice:
    """One value of the axis that selects the code, with the other keys of its variant."""

    label: Any
    code: Code
    keys: Any


def find_code_axis(grid: Mapping[str, Any], default: Any) -> tuple[str | None, list[Choice]]:
    """Returns the axis that sets ``function``, if there is one, and its values.

    ``default`` is the sweep's own ``function``, for the variants that have none.
    """
    modules: dict[str, ModuleType] = {}
    default = _read_code(default, modules)
    axes = {}
    for name, values in grid.items():
        if default is None or name != "function":  # otherwise that is a parameter of the function
            variants = _as_variants(name, values)
            if any(isinstance(keys, Mapping) and "function" in keys for _, keys in variants):
                axes[name] = variants
    if not axes:
        return None, [Choice(None, default, {})]
    if len(axes) > 1:
        raise ConfigError(f"grid: the axes {' and '.join(axes)} set `function`; keep it in one of them")
    [(name, variants)] = axes.items()
    check_axis(name, [label for label, _ in variants])
    choices = []
    for label, keys in variants:
        if isinstance(keys, Mapping) and "function" in keys:
            others = {key: value for key, value in keys.items() if key != "function"}
            choices.append(Choice(label, _read_code(keys["function"], modules), others))
        else:
            choices.append(Choice(label, default, keys))
    return name, choices


def _as_variants(name: str, values: Any) -> list[tuple[Any, Any]]:
    """Returns the named variants of an axis. One with only functions or tasks is converted to that form."""
    origin = f"grid.{name}"
    if isinstance(values, Mapping) and values.get("key") == "function":
        check_names(values, ("key", "values"), origin)
        name, values = "function", values.get("values")
    if isinstance(values, Mapping):
        if name == "function" or any(isinstance(value, Task) for value in values.values()):
            return [(label, {"function": value}) for label, value in values.items()]
        return list(values.items())
    has_task = isinstance(values, list | tuple) and any(isinstance(value, Task) for value in values)
    if name == "function" or has_task:
        return [(label_of(value, origin), {"function": value}) for value in as_list(values, origin)]
    return []


def _read_code(value: Any, modules: dict[str, ModuleType]) -> Code:
    if isinstance(value, str):
        return _import_code(value, modules)
    if value is None or callable(value) or isinstance(value, Task):
        return value
    remedy = ""
    if isinstance(value, Iterable):
        remedy = "; to compare several, pass grid={'function': {'name': function, ...}}"
    raise ConfigError(f"function: expected a function or a Task, got a {type(value).__name__}{remedy}")


def _import_code(name: str, modules: dict[str, ModuleType]) -> Code:
    """``modules`` holds the files that have been run so far, by their absolute path."""
    file, _, function = name.rpartition(":")
    path = os.path.abspath(file)
    if path not in modules:
        spec = importlib.util.spec_from_file_location(Path(file).stem, path)
        if not (spec and spec.loader and os.path.isfile(file)):
            raise ConfigError(
                f"function: `{name}` does not name a file and a function in it, as train.py:train does"
            )
        sys.path.insert(0, os.path.dirname(path))
        modules[path] = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(modules[path])
    known = {
        key: value for key, value in vars(modules[path]).items() if callable(value) or isinstance(value, Task)
    }
    check_names([function], known, "function")
    return known[function]
