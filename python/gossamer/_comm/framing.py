"""Lays out a message so that neither its sender nor its receiver has to copy a large tensor.

A message begins with a line of JSON. If it has tensors, there follow the length of a table as 8 bytes, that
table as JSON, and the tensors' bytes. The table gives each tensor's ``data_offsets``. This is the layout of
safetensors, except that it has gaps for alignment. Checkpoints contain messages, so it must stay readable.
"""

import functools
import json
import re
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy
import torch
from torch import Tensor
from torch.utils.dlpack import to_dlpack

from .._core import check_json_depth
from .tensors import as_bytes

# The runtime returns a large message as an aligned array, which owns its memory.
Message: TypeAlias = bytes | numpy.ndarray[Any, numpy.dtype[numpy.uint8]]

# A smaller tensor is copied out of its message, whose whole memory it would otherwise keep alive.
_LARGE_TENSOR_BYTES = 64 << 10
# That of PyTorch's allocator. The rounding of some kernels depends on it.
_ALIGNMENT = 64
_LENGTH_BYTES = 8
_DLPACK_TYPES = {torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int64}
# A training loop repeats a few headers, and parsing one takes longer than copying a small model.
REMEMBERED_HEADERS = 16
REMEMBERED_HEADER_BYTES = 64 << 10
_LINE_END = re.compile(b"\n")  # JSON escapes any other line break


def frame(line: bytes, tensors: Mapping[str, Tensor]) -> list[Any]:
    """Returns the pieces of a message, for one call of the runtime.

    They share the memory of the tensors that are contiguous and on the CPU.
    """
    pieces: list[Any] = []
    table, size = {}, 0
    for name, tensor in tensors.items():
        length = tensor.nbytes
        if length >= _LARGE_TENSOR_BYTES and size % _ALIGNMENT:
            pieces.append(bytes(-size % _ALIGNMENT))
            size += len(pieces[-1])
        if length:
            pieces.append(_memory_of(tensor))
            table[name] = {"data_offsets": (size, size + length)}
            size += length
    if not table:
        return [line + b"\n"]
    text = json.dumps(table, separators=(",", ":")).encode()
    if size >= _LARGE_TENSOR_BYTES:
        text += b" " * (-(len(line) + 1 + _LENGTH_BYTES + len(text)) % _ALIGNMENT)
    return [b"%b\n%b%b" % (line, len(text).to_bytes(_LENGTH_BYTES, "little"), text), *pieces]


def _memory_of(tensor: Tensor) -> Any:
    """Returns a DLPack capsule. Unlike ``numpy()``, that leaves the tensor's storage resizable."""
    # In small messages, the operators of as_bytes() would take much of the time.
    if tensor.dtype in _DLPACK_TYPES and tensor.is_cpu and tensor.is_contiguous() and not tensor.is_neg():
        return to_dlpack(tensor)
    return to_dlpack(as_bytes(tensor.resolve_neg()).cpu())


def first_line(message: Message) -> bytes:
    view = memoryview(message) if isinstance(message, bytes) else message.data
    end = _LINE_END.search(view)
    return bytes(view[: end.start() if end else None])


def as_tensor(message: Message) -> Tensor:
    """Returns the bytes of a message that is not empty. Copies them only if they are not an array."""
    if isinstance(message, bytes):
        return torch.frombuffer(bytearray(message), dtype=torch.uint8)
    return torch.from_numpy(message)


def _parse_table(text: bytes, start: int, size: int) -> Mapping[str, tuple[int, int]]:
    """Returns each tensor's range in a message of ``size`` bytes, whose table ends at ``start``."""
    check_json_depth(text)
    ranges = {}
    for name, entry in json.loads(text.decode()).items():
        first, last = entry["data_offsets"]
        ranges[name] = start + first, start + last
    end = start
    for first, last in sorted(ranges.values()):
        if not end <= first < last:
            raise ValueError("its tensors overlap")
        end = last
    if end != size:
        raise ValueError(f"it has {size} bytes instead of {end}")
    return ranges


_remembered_table = functools.lru_cache(REMEMBERED_HEADERS)(_parse_table)


class FramedTensors:
    """The tensors of a message, which may be hostile. Each has a storage of its own.

    Args:
        message: The message. Large tensors keep using its memory, so it may be read only once.
        line: Its ``first_line()``.

    Raises:
        Exception: The message is malformed.
    """

    def __init__(self, message: Message, line: bytes) -> None:
        self._ranges: Mapping[str, tuple[int, int]] = {}
        table_start = len(line) + 1 + _LENGTH_BYTES
        if len(message) <= len(line) + 1:
            return
        start = table_start + int.from_bytes(message[len(line) + 1 : table_start], "little")
        text = bytes(message[table_start:start])
        parse = _remembered_table if len(text) <= REMEMBERED_HEADER_BYTES else _parse_table
        self._ranges = parse(text, start, len(message))
        self._message = message
        self._bytes = as_tensor(message)

    def read(self, name: str) -> Tensor:
        """Returns the bytes of a tensor."""
        first, last = self._ranges[name]
        is_large = last - first >= _LARGE_TENSOR_BYTES
        if is_large and isinstance(self._message, numpy.ndarray):
            data = torch.from_numpy(self._message[first:last])
            if data.data_ptr() % _ALIGNMENT == 0:
                return data
        return self._bytes.narrow_copy(0, first, last - first)
