"""Gives each simulated peer a private copy of the function's arguments, as a fork would."""

from __future__ import annotations

import ctypes
import inspect
import io
import mmap
import os
import pickle
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any

from .._runtime.errors import ConfigError
from .._runtime.memory_file import open_memory_file

# Smaller arrays are simply copied, and their tensors stay resizable.
_MIN_MAPPED_BYTES = 1 << 16
_CODE = (type, types.FunctionType, types.ModuleType)


class PrivateCall:
    """A snapshot of a function and its keyword arguments. Every call receives its own copy of both.

    The arguments include the function's defaults, which would otherwise be shared.
    Large arrays and CPU tensors are mapped copy-on-write, so all copies of a dataset share its memory.
    Functions and classes are not copied, and neither are the global variables and closures that they use.

    Raises:
        ConfigError: An argument cannot be copied.
    """

    def __init__(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        arguments = {**_default_arguments(function), **arguments}
        self._file = open_memory_file("gossamer-arguments")
        self._objects: list[Any] = []  # code and storages, which the pickle refers to by their position
        self._positions: dict[int, int] = {}
        self._storage_ranges: dict[int, slice] = {}  # in the file, by position
        self._array_ranges: list[slice] = []
        self._names = list(arguments)
        stream = io.BytesIO()
        # One pickler keeps objects that occur in several arguments identical.
        pickler = _Pickler(stream, self._refer, self._keeps_in_band)
        named = {"the function": function} | {f"the argument `{k}`": v for k, v in arguments.items()}
        for name, value in named.items():
            try:
                pickler.dump(value)
            except Exception as error:
                self.close()
                raise ConfigError(
                    f"every simulated peer gets its own copy of {name}, but it cannot be copied ({error}); "
                    "create that object inside the function, or share it through a global variable"
                ) from error
        self._file.flush()
        self._pickle = stream.getvalue()

    def __call__(self) -> Any:
        memory = memoryview(b"")
        size = self._file.tell()
        if size:
            memory = memoryview(mmap.mmap(self._file.fileno(), size, access=mmap.ACCESS_COPY))
        storages: dict[int, Any] = {}

        def resolve(reference: tuple[int, Any]) -> Any:
            position, dtype = reference
            if dtype is None:
                return self._objects[position]
            torch = sys.modules["torch"]
            if position not in storages:
                part = self._storage_ranges.get(position)
                if part:
                    storages[position] = torch.frombuffer(memory[part], dtype=torch.uint8).untyped_storage()
                else:
                    storages[position] = self._objects[position].clone()
            return torch.TypedStorage(wrap_storage=storages[position], dtype=dtype, _internal=True)

        unpickler = _Unpickler(self._pickle, resolve, [memory[part] for part in self._array_ranges])
        function = unpickler.load()
        return function(**{name: unpickler.load() for name in self._names})

    def close(self) -> None:
        """Releases the snapshot. Existing copies stay valid."""
        self._file.close()

    def _refer(self, value: Any) -> tuple[int, Any] | None:
        """Returns the position of an object that stays out of the pickle, and the dtype of a storage."""
        if isinstance(value, _CODE) or type(value) is object:
            return self._position(id(value), value), None
        torch = sys.modules.get("torch")
        if not (torch and torch.is_storage(value)):
            return None
        is_typed = isinstance(value, torch.TypedStorage)
        storage = value._untyped_storage if is_typed else value
        position = self._position(storage._cdata, storage)
        is_large = storage.device.type == "cpu" and storage.nbytes() >= _MIN_MAPPED_BYTES
        if is_large and position not in self._storage_ranges:
            data = (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
            self._storage_ranges[position] = self._append(memoryview(data))
        return position, value.dtype if is_typed else torch.uint8

    def _position(self, address: int, value: Any) -> int:
        if address not in self._positions:
            self._positions[address] = len(self._objects)
            self._objects.append(value)
        return self._positions[address]

    def _keeps_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        if buffer.raw().nbytes < _MIN_MAPPED_BYTES:
            return True
        self._array_ranges.append(self._append(buffer.raw()))
        return False

    def _append(self, data: memoryview) -> slice:
        """Writes data at the next page boundary of the file, and returns its range."""
        padding = -self._file.tell() % mmap.PAGESIZE
        start = self._file.seek(padding, os.SEEK_CUR)
        return slice(start, start + self._file.write(data))


def _default_arguments(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        parameters = inspect.signature(function, follow_wrapped=False).parameters.values()
    except ValueError:  # some built-in functions have no signature
        return {}
    return {p.name: p.default for p in parameters if p.default is not p.empty and p.kind != p.POSITIONAL_ONLY}


class _Pickler(pickle.Pickler):
    def __init__(
        self, file: io.BytesIO, refer: Callable[[Any], Any], in_band: Callable[[pickle.PickleBuffer], bool]
    ) -> None:
        super().__init__(file, protocol=5, buffer_callback=in_band)
        self._refer = refer

    def persistent_id(self, value: Any) -> Any:
        return self._refer(value)


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, resolve: Callable[[Any], Any], buffers: list[memoryview]) -> None:
        super().__init__(io.BytesIO(data), buffers=buffers)
        self._resolve = resolve

    def persistent_load(self, reference: Any) -> Any:
        return self._resolve(reference)
