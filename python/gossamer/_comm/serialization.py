"""Splits nested state into JSON and raw tensors. Unlike pickle, decoding cannot execute code."""

import base64
import collections
import contextlib
import copy
import dataclasses
import functools
import json
import math
import pathlib
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from .._core import ErrorCode, check_announced_size, check_json_depth, join_pieces
from .._runtime.errors import ConfigError, Error, printable
from .framing import REMEMBERED_HEADER_BYTES, REMEMBERED_HEADERS, FramedTensors, Message, first_line, frame
from .tensors import from_bytes, is_opaque, is_sharded, local

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, Any] = {
    "Counter": collections.Counter,
    "OrderedDict": collections.OrderedDict,
    "dict": dict,
}
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
# A view of plain bytes with one of these types lacks a quantizer, which crashes PyTorch.
_QUANTIZED = {torch.qint8, torch.quint8, torch.qint32, torch.quint4x2, torch.quint2x4}
_CPU = torch.device("cpu")
_SPARSE_LAYOUTS = {str(layout): layout for layout in (torch.sparse_coo, torch.sparse_csr, torch.sparse_csc)}


class MalformedError(Error):
    """Data from a peer or a file is not what this module writes."""

    code = ErrorCode.CORRUPT


@dataclasses.dataclass(eq=False)
class PackedTensor:
    """The parts of a tensor subclass that another member has sent. Only ``Forms`` builds a tensor from them.

    A subclass can report any shape, whatever memory it has, so the sender must not choose the class.
    """

    kind: str
    inner: dict[str, Any]
    context: Any
    shape: torch.Size


@contextlib.contextmanager
def _rejecting_malformed() -> Iterator[None]:
    """Turns any exception of the libraries that validate the data into MalformedError."""
    try:
        yield
    except (Error, MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:
        raise MalformedError(f"the data is corrupt or from a newer version: {error!s:.200}") from None


def to_json(node: Any) -> bytes:
    """Serializes results of ``encode()``. Raises ConfigError if ``from_json()`` would reject them."""
    text = json.dumps(node).encode()
    try:
        check_json_depth(text)
    except Error as error:
        raise ConfigError(f"cannot serialize a value, because {error}; flatten it") from None
    return text


def from_json(text: bytes) -> Any:
    """Reverses ``to_json()``. Raises MalformedError for anything else."""
    try:
        check_json_depth(text)
        return json.loads(text.decode())  # given bytes, it would also accept UTF-16
    except (Error, ValueError) as error:
        raise MalformedError(f"the data is corrupt: {error}") from None


_remembered_json = functools.lru_cache(REMEMBERED_HEADERS)(from_json)  # a Decoder only reads the result


def encode(value: Any, path: str, tensors: dict[str, Tensor]) -> Any:
    """Converts ``value`` to a JSON scalar or a ``[type, ...]`` list.

    Args:
        value: Any nesting of containers, scalars, tensors and NumPy arrays.
        path: The value's name, used in tensor names and error messages.
        tensors: Receives the tensors, which are not copied.

    Raises:
        ConfigError: The value contains an unsupported type.
    """
    if type(value) is Tensor and value.layout is torch.strided:  # most values are, so it comes first
        return _encode_strided(value.data, path, tensors)
    if isinstance(value, numpy.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, PackedTensor):  # it stays packed in this process's own checkpoints
        return ["packed", value.kind, encode([value.inner, value.context, value.shape, None], path, tensors)]
    if isinstance(value, Tensor) and is_opaque(value):
        return _encode_subclass(value, path, tensors)
    if isinstance(value, Tensor) and value.layout == torch.strided:
        return _encode_strided(local(value), path, tensors)
    if isinstance(value, Tensor) and str(value.layout) in _SPARSE_LAYOUTS:
        coo = value.detach().to_sparse_coo().coalesce()
        return ["sparse", str(value.layout), encode([coo.indices(), coo.values(), coo.shape], path, tensors)]
    is_array = isinstance(value, numpy.ndarray) and not isinstance(value, numpy.ma.MaskedArray)
    if is_array and value.dtype.kind in "biufc":
        # Even a contiguous array may have strides that PyTorch rejects, in its dimensions of length 1.
        array: Any = numpy.ndarray(
            value.shape, value.dtype, numpy.require(value, requirements=["C", "W", "A"])
        )
        return ["ndarray", encode(torch.from_numpy(array), path, tensors)]
    if isinstance(value, bytes):
        return ["bytes", base64.b64encode(value).decode()]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value)]
    if isinstance(value, pathlib.Path):
        return ["path", str(value)]
    if isinstance(value, Mapping):
        kind = type(value).__name__
        items = [[encode(k, path, tensors), encode(v, f"{path}/{k}", tensors)] for k, v in value.items()]
        if kind not in _MAPPINGS:  # decoding must not run the constructors of arbitrary classes
            kind = "dict"
        return [kind, items]
    for kind, container in _SEQUENCES.items():
        if isinstance(value, container):
            return [kind, [encode(item, f"{path}/{index}", tensors) for index, item in enumerate(value)]]
    raise ConfigError(
        f"cannot serialize {path} of type {type(value).__name__}; convert it to tensors, numbers, strings, "
        "lists and dicts, for example with its state_dict()"
    )


def _encode_strided(tensor: Tensor, path: str, tensors: dict[str, Tensor]) -> Any:
    while path in tensors:
        path += "_"
    tensors[path] = tensor
    return ["tensor", path, str(tensor.dtype), list(tensor.shape), tensor.device.type]


def class_path(value: object) -> str:
    """Returns the name under which the class of a tensor is stored."""
    return f"{type(value).__module__}.{type(value).__qualname__}"


def _encode_subclass(value: Tensor, path: str, tensors: dict[str, Tensor]) -> Any:
    """Encodes a tensor with its own data format, such as a quantized one, through the tensors inside it."""
    wrapper: Any = value
    if is_sharded(value):
        wrapper = local(value)
    kind = class_path(wrapper)
    if _tensor_subclass(kind) is not type(wrapper):
        raise ConfigError(
            f"cannot serialize {path} of type {kind}; a tensor subclass must be defined at the top level "
            "of a module, with __tensor_flatten__() and __tensor_unflatten__()"
        )
    names, context = wrapper.__tensor_flatten__()
    inner = {name: getattr(wrapper, name) for name in names}
    return ["subclass", kind, encode([inner, context, wrapper.shape, wrapper.stride()], path, tensors)]


class Decoder:
    """Reverses ``encode()`` for the values of one message or state, which may be hostile.

    Args:
        read: Returns the bytes of a named tensor, on the CPU, or None for a tensor of zeros.
        is_foreign: Whether another member of an invited job has sent the data. Each tensor subclass then
            becomes a ``PackedTensor``.
    """

    def __init__(self, read: Callable[[str], Tensor | None], is_foreign: bool = False) -> None:
        self._read = read
        self._is_foreign = is_foreign
        self._used_names: set[str] = set()

    def decode(self, node: Any, devices: Mapping[str, torch.device]) -> Any:
        """Returns the value.

        Args:
            node: The encoded value.
            devices: Where tensors go, by the type of their original device. All others stay on the CPU.

        Raises:
            Error: The value is malformed, exceeds the available memory, or needs a module to be imported.
        """
        with _rejecting_malformed():
            return self._value(node, devices)

    def _value(self, node: Any, devices: Mapping[str, torch.device]) -> Any:
        match node:
            case ["tensor", str(name), dtype, list(shape), origin]:
                return self._tensor(name, _DTYPES[dtype], torch.Size(shape), devices.get(origin, _CPU))
            case None | bool() | int() | float() | str():
                return node
            case ["sparse", layout, parts]:
                indices, values, shape = self._value(parts, devices)
                return _sparse_tensor(indices, values, torch.Size(shape), _SPARSE_LAYOUTS[layout])
            case ["subclass" | "packed" as tag, str(kind), parts] if self._is_foreign or tag == "packed":
                inner, context, shape, _ = self._value(parts, devices)
                return PackedTensor(kind, dict(inner), context, torch.Size(shape))
            case ["subclass", str(kind), parts]:
                subclass = _tensor_subclass(kind)
                if not subclass:
                    raise Error(
                        f"the saved state contains a tensor of type {kind}; import its module before loading"
                    )
                inner, context, shape, stride = self._value(parts, devices)
                return subclass.__tensor_unflatten__(inner, context, torch.Size(shape), stride)
            case ["ndarray", tensor]:
                return self._value(tensor, devices).numpy()
            case ["bytes", text]:
                return base64.b64decode(text)
            case ["dtype", name]:
                return _DTYPES[name]
            case ["path", text]:
                return pathlib.Path(text)
            case [kind, list(items)] if kind in _MAPPINGS:
                return _MAPPINGS[kind](
                    {self._value(key, devices): self._value(value, devices) for key, value in items}
                )
            case [kind, list(items)] if kind in _SEQUENCES:
                return _SEQUENCES[kind]([self._value(item, devices) for item in items])
        raise ValueError(f"unknown entry {node!r:.80}")

    def _tensor(self, name: str, dtype: torch.dtype, shape: torch.Size, device: torch.device) -> Tensor:
        if dtype in _QUANTIZED or min(shape, default=0) < 0:
            raise ValueError(f"tensor '{name}' has an invalid type or shape")
        if 0 in shape:
            return torch.empty(shape, dtype=dtype, device=device)
        if name in self._used_names:  # each use makes a copy, so a short list could fill the memory
            raise ValueError(f"tensor '{name}' appears twice")
        self._used_names.add(name)
        data = self._read(name)
        if data is not None:
            tensor = from_bytes(data, dtype, shape)
            return tensor if device is _CPU and data.is_cpu else tensor.to(device)
        if device.type == "cpu":
            check_announced_size(math.prod(shape) * dtype.itemsize, f"tensor '{name}'")
        return torch.zeros(shape, dtype=dtype, device=device)


def _sparse_tensor(indices: Any, values: Any, shape: torch.Size, layout: torch.layout) -> Tensor:
    if any(type(part) is not Tensor or part.layout != torch.strided for part in (indices, values)):
        raise ValueError("the parts of a sparse tensor must be dense")
    # Without elements, the indices could announce any number of entries.
    if indices.numel() == 0 and len(values) > 1:
        raise ValueError("a sparse tensor has no indices")
    if layout != torch.sparse_coo:  # it has an offset for each row or column, even for the empty ones
        lines = shape[0] if layout == torch.sparse_csr else shape[1]
        check_announced_size(lines * torch.int64.itemsize, "a sparse tensor")
    coo = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
    return coo.to_sparse(layout=layout)


def _tensor_subclass(path: str) -> Any:
    """Returns the class if the script has imported it, and PyTorch can rebuild it from its inner tensors."""
    module, _, name = path.rpartition(".")
    # With getattr(), the data could make a lazy module import code.
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    is_tensor = isinstance(kind, type) and issubclass(kind, Tensor)
    if is_tensor and hasattr(kind, "__tensor_unflatten__"):
        return kind
    return None


def check_text(value: Any) -> None:
    """Raises MalformedError if a decoded value has control characters, which PyTorch's errors would quote."""
    if isinstance(value, Mapping):
        check_text(list(value.items()))
    elif isinstance(value, list | tuple | set):
        for item in value:
            check_text(item)
    elif isinstance(value, str | pathlib.Path) and printable(str(value)) != str(value):
        raise MalformedError(
            f"the loaded state has control characters in {value!r:.80}; store such text as bytes"
        )


def check_counts(*counts: Any) -> None:
    """Raises MalformedError unless all are natural numbers. A loop that starts far below 0 would not end."""
    if not all(isinstance(count, int) and count >= 0 for count in counts):
        raise MalformedError(f"the loaded state is corrupt: it has the counts {counts!r:.80}")


def lend(value: Any) -> list[Any]:
    """Serializes a value for one call of the runtime, without copying its tensors. See ``frame()``."""
    tensors: dict[str, Tensor] = {}
    return frame(to_json(encode(value, "value", tensors)), tensors)


def dumps(value: Any) -> bytes:
    """Returns the message of ``lend()`` in one piece."""
    return bytes(join_pieces(lend(value)))


def loads(message: Message, is_foreign: bool = False) -> Any:
    """Reverses ``lend()`` and ``dumps()``. See ``Decoder`` for the flag and the errors.

    Tensors are returned on the CPU. The large ones of a message that is an array take over its memory.
    """
    line = first_line(message)
    node = _remembered_json(line) if len(line) <= REMEMBERED_HEADER_BYTES else from_json(line)
    with _rejecting_malformed():
        tensors = FramedTensors(message, line)
    return Decoder(tensors.read, is_foreign).decode(node, {})


def deep_copy(value: Any) -> Any:
    """Like ``copy.deepcopy()``, but also copies tensor subclasses that lack ``clone()``, to the CPU."""
    opaque = [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor) and is_opaque(leaf)]
    return copy.deepcopy(value, {id(tensor): loads(join_pieces(lend(tensor))) for tensor in opaque})
