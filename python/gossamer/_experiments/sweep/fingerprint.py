"""Hashes what determines the result of a run. "Caching" in docs/guides/experiments.md lists the rules."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import glob
import hashlib
import inspect
import io
import os
import pickle
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from ..._core import __file__ as native_file
from ..._core import read_yaml
from ..._runtime.errors import ConfigError
from ..._runtime.topology import Topology

_DATACLASS_METHODS = (
    *("__init__", "__repr__", "__hash__", "__setattr__", "__delattr__"),
    *("__eq__", "__lt__", "__le__", "__gt__", "__ge__"),
)
_FIELD_OPTIONS = "name", "default", "default_factory", "init", "repr", "hash", "compare", "kw_only"


class UnknownCodeError(Exception):
    """A value cannot be identified reliably, so results that depend on it must not be reused."""


def fingerprint(value: Any) -> str:
    """Returns a hash of a value. Paths stand for their contents, and functions for their source."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except (pickle.PicklingError, TypeError, ValueError, AttributeError, RuntimeError, OSError) as error:
        raise UnknownCodeError(f"a parameter or dependency cannot be hashed ({error})") from None
    return hashlib.sha256(buffer.getvalue()).hexdigest()[:32]


def runtime() -> str:
    """Identifies the installed build of Gossamer."""
    return fingerprint([Path(native_file), sorted(Path(__file__).parents[2].rglob("*.py"))])


def named_files(value: Any, directory: Path = Path(), seen: frozenset[Path] = frozenset()) -> list[Path]:
    """Returns the existing files that the strings in a value name, also through YAML files."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [file for item in value for file in named_files(item, directory, seen)]
    if not isinstance(value, str | os.PathLike) or not os.path.isfile(directory / value):
        return []
    file = directory / value
    if file.suffix in (".yaml", ".yml") and file.resolve() not in seen:
        with contextlib.suppress(ConfigError):  # a script's own files may use other features of YAML
            return [file, *named_files(read_yaml(str(file)), file.parent, seen | {file.resolve()})]
    return [file]


def listed_paths(depends: Any) -> list[Path]:
    """Returns the files and directories that ``depends`` names, by paths, strings or glob patterns."""
    if isinstance(depends, Mapping):
        depends = list(depends.values())
    if isinstance(depends, set | frozenset):
        depends = sorted(depends, key=str)
    if isinstance(depends, list | tuple):
        return [path for item in depends for path in listed_paths(item)]
    if not isinstance(depends, str | os.PathLike) or "\0" in (name := os.fsdecode(depends)):
        return []
    name = os.path.expanduser(name)
    matches = [name] if os.path.exists(name) else sorted(glob.glob(name, recursive=True))
    return [path for match in matches for path in named_files(match) or [Path(match)]]


def listed_sources(depends: Any) -> list[Path]:
    """Returns the files of the packages in ``depends``. A run may import one that is not loaded yet."""
    if isinstance(depends, list | tuple):
        return [file for item in depends for file in listed_sources(item)]
    if not isinstance(depends, ModuleType):
        return []
    return [file for folder in vars(depends).get("__path__", ()) for file in Path(folder).rglob("*.py")]


def check_loaded_sources(paths: Sequence[Path]) -> None:
    """Raises UnknownCodeError if one of these files has changed since this process imported it."""
    modules = (vars(each) for each in list(sys.modules.values()) if isinstance(each, ModuleType))
    sources = {file.resolve() for path in paths for file in files_in(path) if file.suffix == ".py"}
    names = {file.name for file in sources}
    for file in (str(variables.get("__file__")) for variables in modules):
        if os.path.basename(file) in names and Path(file).resolve() in sources:
            _loaded_source(file)


class FileWatch:
    """Tells whether files still are as they were when they were first added."""

    def __init__(self) -> None:
        self._versions: dict[Path, dict[Path, tuple[int, ...] | None]] = {}  # of the files in each path

    def add(self, paths: Sequence[Path]) -> None:
        for path in paths:
            if path not in self._versions:
                self._versions[path] = {file: _version_of(file) for file in files_in(path)}

    def first_changed(self, paths: Sequence[Path]) -> Path | None:
        versions = (entry for path in paths for entry in self._versions[path].items())
        return next((file for file, version in versions if _version_of(file) != version), None)


def files_in(path: Path, parents: Sequence[Path] = ()) -> Iterator[Path]:
    """Yields a file itself, or the files in and below a directory, also through symbolic links."""
    if path.is_file() and path.suffix != ".pyc":
        yield path
    elif path.is_dir() and path.resolve() not in parents:
        for child in sorted(path.iterdir()):
            yield from files_in(child, [*parents, path.resolve()])


class _Pickler(pickle.Pickler):
    """Replaces the objects that pickle would identify only by their name or address."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=4)
        self.fast = True  # the output must not depend on which objects are identical
        self._visiting: list[Any] = []
        self._parameters: dict[Any, int] = {}  # numbered in order of appearance, which shows tied weights

    def persistent_id(self, value: Any) -> str | None:
        if isinstance(value, os.PathLike) and not isinstance(value, type):
            return _hash_path(Path(os.fsdecode(value)))
        if isinstance(value, Topology):
            config = value.to_config()
            return fingerprint([config, named_files(config)])
        if isinstance(value, set | frozenset):
            return str(sorted(map(fingerprint, value)))
        torch = sys.modules.get("torch")
        if torch and isinstance(value, torch.Tensor):
            data = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
            traits = [value.dtype, value.shape, value.device.type, value.requires_grad]
            if isinstance(value, torch.nn.Parameter):
                traits.append(self._parameters.setdefault(value, len(self._parameters)))
            return f"{traits} {hashlib.sha256(data).hexdigest()}"
        if isinstance(value, CodeType):
            return fingerprint([value.co_code, value.co_names, value.co_consts])
        if isinstance(value, FunctionType | type | ModuleType) or _is_named_wrapper(value):
            if any(value is each for each in self._visiting):
                return "recursive"
            buffer = io.BytesIO()
            inner = _Pickler(buffer)
            inner._visiting = [*self._visiting, value]
            inner.dump(_describe_code(value))
            return hashlib.sha256(buffer.getvalue()).hexdigest()
        return None


def _is_named_wrapper(value: Any) -> bool:
    """Whether pickle stores only the name of a callable object, as of the result of ``functools.cache``."""
    if not callable(value) or isinstance(value, BuiltinFunctionType) or not hasattr(value, "__wrapped__"):
        return False
    return isinstance(value.__reduce_ex__(4), str)


def _describe_code(code: Any) -> list[Any]:
    """Returns values that change whenever a function, class or module does."""
    module = code if isinstance(code, ModuleType) else sys.modules.get(code.__module__)
    name = getattr(code, "__qualname__", code.__name__)
    parts: list[Any] = [name]
    if isinstance(code, FunctionType):
        parts += [
            code.__code__,  # lambdas have the same name, and may share their file or line
            code.__defaults__,
            code.__kwdefaults__,
            [cell.cell_contents for cell in code.__closure__ or ()],
        ]
    elif isinstance(code, type):
        parts.append(code.__bases__)
    elif not isinstance(code, ModuleType):
        return [*parts, code.__wrapped__]
    if module is not None and module.__name__ != "__main__":
        return [*parts, module.__name__, _sources_of(module, with_submodules=module is code)]
    # The main script or notebook also holds the grid and the figures, which must not invalidate the cache.
    if isinstance(code, type):
        return [*parts, _members_of(code)]
    try:
        file = inspect.getfile(code)
        if os.path.isfile(file):
            _loaded_source(file)  # raises if the file was edited after it was loaded
        return [*parts, inspect.getsource(code)]
    except (OSError, TypeError):
        raise UnknownCodeError(f"the source of {name} is not available") from None


def _members_of(kind: type) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for key, member in vars(kind).items():
        if isinstance(member, FunctionType) or not key.startswith(("__", "_abc_")):
            members[key] = _functions_of(member)
    if not dataclasses.is_dataclass(kind):
        return members
    # The fields stand for the methods that were generated from them, which have no source.
    fields = [
        {
            name: getattr(field, name)
            for name in _FIELD_OPTIONS
            if getattr(field, name) is not dataclasses.MISSING
        }
        for field in dataclasses.fields(kind)
    ]
    written = {key: member for key, member in members.items() if not _is_generated(key, member)}
    return written | {
        "__dataclass_fields__": fields,
        "__dataclass_params__": repr(vars(kind).get("__dataclass_params__")),
    }


def _is_generated(name: str, member: Any) -> bool:
    """The file's name alone does not tell, because all code of ``python -c`` has it too."""
    if name not in _DATACLASS_METHODS:
        return False
    return isinstance(member, FunctionType) and inspect.unwrap(member).__code__.co_filename == "<string>"


def _functions_of(member: Any) -> Any:
    """Returns the functions behind a descriptor in a class, or else the member itself."""
    if isinstance(member, property):
        return member.fget, member.fset
    if isinstance(member, functools.cached_property):
        return member.func
    return getattr(member, "__func__", member)  # of a static or class method


def _sources_of(module: ModuleType, with_submodules: bool) -> list[Path]:
    files = [file] if (file := vars(module).get("__file__")) else []
    if with_submodules:
        for directory in vars(module).get("__path__", ()):
            files += sorted(map(str, Path(directory).rglob("*.py")))
        if not files and module.__name__ not in sys.builtin_module_names:
            raise UnknownCodeError(f"the source of {module.__name__} is not available")
    return list(map(_loaded_source, files))


def _loaded_source(file: str) -> Path:
    """Returns a source file, if it is certain to contain the code that this process has loaded."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()  # those after the command's name
    start_ticks = int(fields[19]) + 1  # `starttime` in proc(5), rounded up
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    if os.stat(file).st_mtime > time.time() - age:
        raise UnknownCodeError(f"{file} has changed since Python started; restart Python")
    return Path(file)


def _hash_path(path: Path) -> str:
    if path.is_dir():
        return fingerprint([(str(file.relative_to(path)), file) for file in files_in(path)])
    if not path.exists():
        return f"missing {path}"
    if not path.is_file():
        raise UnknownCodeError(f"{path} is not a regular file")
    return _hash_file(path.resolve(), _version_of(path))


def _version_of(file: Path) -> tuple[int, ...] | None:
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


@functools.cache
def _hash_file(path: Path, version: tuple[int, ...] | None) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        for block in iter(lambda: file.read(1 << 20), b""):
            digest.update(block)
    return digest.hexdigest()
