"""Tells the user's own modules from installed ones, and finds those that a piece of code imports.

A name without dots stands for a module, or for a package with all of its modules.
"""

from __future__ import annotations

import dataclasses
import dis
import functools
import importlib.util
import os
import site
import sys
import sysconfig
import warnings
from collections.abc import Iterable
from pathlib import Path
from types import CodeType, ModuleType

# Every interpreter has these of its own.
_NEVER_OWN = ("", "gossamer", "numpy", "torch", "__main__", "__mp_main__", "sitecustomize", "usercustomize")
_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


@dataclasses.dataclass
class Needs:
    """What some code and values need from the process around them."""

    modules: set[str] = dataclasses.field(default_factory=set)  # names without dots
    words: set[str] = dataclasses.field(default_factory=set)  # which may name modules or variables
    computes_imports: bool = False  # so that it may import any module

    def add(self, other: Needs) -> None:
        self.modules |= other.modules
        self.words |= other.words
        self.computes_imports |= other.computes_imports

    def add_code(self, code: CodeType) -> None:
        if _IMPORT_NAME in code.co_code[::2]:
            imports = (each.argval for each in dis.get_instructions(code) if each.opcode == _IMPORT_NAME)
            self.modules.update(map(top_level, imports))
        self.computes_imports |= "import_module" in code.co_names or "__import__" in code.co_names
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self.add_code(constant)
            elif isinstance(constant, str):
                self.words.add(top_level(constant))

    def add_source(self, file: Path) -> None:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self.add_code(compile(file.read_bytes(), file, "exec"))
        except (SyntaxError, ValueError):
            pass  # the process that imports it reports that


def top_level(name: str) -> str:
    return name.partition(".")[0]


def own_search_path() -> list[str]:
    """Returns the entries of ``sys.path`` that are not part of the Python installation."""
    installation = _installation()
    entries = map(os.path.abspath, sys.path)
    return [entry for entry in entries if not any(map(Path(entry).is_relative_to, installation))]


def importable_names() -> set[str]:
    """Returns the modules in that search path, and its directories that contain modules."""
    names = set()
    for directory in map(Path, own_search_path()):
        names |= {file.stem for file in directory.glob("*.py")}
        names |= {file.parent.name for file in directory.glob("*/*.py")}
    return set(filter(str.isidentifier, names))


def own_locations(name: str) -> list[Path]:
    """Returns the file of an own module or the directories of an own package. It need not be loaded."""
    if name in _NEVER_OWN:
        return []
    places: Iterable[str | None]
    if name in sys.modules:
        variables = getattr(sys.modules[name], "__dict__", {})
        places = variables.get("__path__") or [variables.get("__file__")]
    elif spec := importlib.util.find_spec(name):
        places = spec.submodule_search_locations or [spec.origin]
    else:
        return []
    paths = [Path(os.path.abspath(place)) for place in places if place and os.path.exists(place)]
    return [] if any(map(_is_installed, paths)) else paths


def has_compiled_code(path: Path) -> bool:
    return any(path.rglob("*.so")) if path.is_dir() else path.suffix != ".py"


def sources_in(locations: Iterable[Path]) -> list[Path]:
    files = [file for path in locations for file in (sorted(path.rglob("*.py")) if path.is_dir() else [path])]
    return [file for file in files if file.suffix == ".py" and file.is_file() and os.access(file, os.R_OK)]


def loaded_modules(names: Iterable[str]) -> dict[str, ModuleType]:
    """Returns the modules of these names that have a source, in the order in which their imports ended."""
    wanted = set(names)
    modules = {name: module for name, module in list(sys.modules.items()) if top_level(name) in wanted}
    return {
        name: module
        for name, module in modules.items()
        if isinstance(module, ModuleType)
        and module.__name__ == name
        and str(vars(module).get("__file__")).endswith(".py")
    }


@functools.cache
def _installation() -> list[str]:
    return [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]


def _is_installed(path: Path) -> bool:
    if any(map(path.is_relative_to, _installation())):
        return True
    # An installer lists the files beside the package, also in a directory of PYTHONPATH.
    records = (file.read_bytes().splitlines() for file in path.parent.glob("*.dist-info/RECORD"))
    name = os.fsencode(path.name)
    return any(line.startswith((name + b"/", name + b",")) for lines in records for line in lines)
