"""Hashes what determines the result of a run. "Caching" in docs/reference/sweep.md lists the rules."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import io
import os
import pickle
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ..._core import __file__ as native_file
from ..._runtime.errors import ConfigError
from ..._runtime.topology import Topology
from .grid import read_yaml


class UnknownCodeError(Exception):
    """A value cannot be identified reliably, so results that depend on it must not be reused."""


def fingerprint(value: Any) -> str:
    """Returns a hash of a value. Paths stand for their contents, and functions for their source."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except (pickle.PicklingError, TypeError, ValueError, AttributeError, RecursionError) as error:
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
    file = (directory / value).resolve()
    if file.suffix in (".yaml", ".yml") and file not in seen:
        with contextlib.suppress(ConfigError):  # a script's own files may use other features of YAML
            return [file, *named_files(read_yaml(file), file.parent, seen | {file})]
    return [file]


class _Pickler(pickle.Pickler):
    """Replaces the objects that pickle would identify only by their name or address."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=4)
        self.fast = True  # the output must not depend on which objects are identical
        self._visiting: list[Any] = []
        self._parameters: dict[Any, int] = {}  # numbered in order of appearance, which shows tied weights

    def persistent_id(self, value: Any) -> str | None:
        if isinstance(value, Path):
            return _hash_path(value)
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
        if isinstance(value, FunctionType | type | ModuleType):
            if any(value is each for each in self._visiting):
                return "recursive"
            buffer = io.BytesIO()
            inner = _Pickler(buffer)
            inner._visiting = [*self._visiting, value]
            inner.dump(_describe_code(value))
            return hashlib.sha256(buffer.getvalue()).hexdigest()
        return None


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
    if module is not None and module.__name__ != "__main__":
        file = getattr(module, "__file__", None)
        return [*parts, module.__name__, file and _loaded_source(file)]
    # The main script or notebook also holds the grid and the figures, which must not invalidate the cache.
    if isinstance(code, type):
        members = {}
        for key, member in vars(code).items():
            if isinstance(member, FunctionType) or not key.startswith(("__", "_abc_")):
                getter = getattr(member, "fget", member)  # of a property
                members[key] = getattr(member, "__func__", getter)  # of a static or class method
        return [*parts, code.__bases__, members]
    try:
        file = inspect.getfile(code)
        if os.path.isfile(file):
            _loaded_source(file)  # raises if the file was edited after it was loaded
        return [*parts, inspect.getsource(code)]
    except (OSError, TypeError):
        raise UnknownCodeError(f"the source of {name} is not available") from None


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
        files = sorted(file for file in path.rglob("*") if file.is_file() and file.suffix != ".pyc")
        return fingerprint([(str(file.relative_to(path)), file) for file in files])
    if not path.exists():
        return f"missing {path}"
    status = path.stat()
    return _hash_file(path.resolve(), (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))


@functools.cache
def _hash_file(path: Path, version: tuple[int, ...]) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        for block in iter(lambda: file.read(1 << 20), b""):
            digest.update(block)
    return digest.hexdigest()
