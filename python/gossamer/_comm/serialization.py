"""Splits nested state into JSON and raw tensors. Unlike pickle, decoding cannot execute code."""

import base64
import collections
import copy
import json
import pathlib
from collections.abc import Callable, Mapping
from typing import Any

import numpy
import safetensors.torch
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from .._runtime.classes import loaded_class
from .._runtime.errors import ConfigError, Error
from .tensors import as_bytes, is_opaque, is_sharded, local

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, Any] = {
    "Counter": collections.Counter,
    "OrderedDict": collections.OrderedDict,
    "dict": dict,
}
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
_SPARSE_LAYOUTS = {str(layout): layout for layout in (torch.sparse_coo, torch.sparse_csr, torch.sparse_csc)}


def encode(value: Any, path: str, tensors: dict[str, Tensor]) -> Any:
    """Converts ``value`` to a JSON scalar or a ``[type, ...]`` list.

    Args:
        value: Any nesting of containers, scalars, tensors and NumPy arrays.
        path: The value's name, used in tensor names and error messages.
        tensors: Receives the tensors, which are not copied.

    Raises:
        ConfigError: The value contains an unsupported type.
    """
    if isinstance(value, numpy.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Tensor) and is_opaque(value):
        wrapper: Any = value
        if is_sharded(value):
            wrapper = local(value)
        kind = f"{type(wrapper).__module__}.{type(wrapper).__qualname__}"
        if _tensor_subclass(kind) is not type(wrapper):
            raise ConfigError(
                f"cannot serialize {path} of type {kind}; a tensor subclass must be defined at the top level "
                "of a module, with __tensor_flatten__() and __tensor_unflatten__()"
            )
        names, context = wrapper.__tensor_flatten__()
        parts = [{name: getattr(wrapper, name) for name in names}, context, wrapper.shape, wrapper.stride()]
        return ["subclass", kind, encode(parts, path, tensors)]
    if isinstance(value, Tensor) and value.layout == torch.strided:
        while path in tensors:
            path += "_"
        tensor = tensors[path] = local(value)
        return ["tensor", path, str(tensor.dtype), list(tensor.shape), tensor.device.type]
    if isinstance(value, Tensor) and str(value.layout) in _SPARSE_LAYOUTS:
        coo = value.detach().to_sparse_coo().coalesce()
        return ["sparse", str(value.layout), encode([coo.indices(), coo.values(), coo.shape], path, tensors)]
    if isinstance(value, numpy.ndarray) and value.dtype.kind in "biufc":
        return ["ndarray", encode(torch.from_numpy(value.copy()), path, tensors)]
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


def decode(node: Any, read: Callable[[str], Tensor | None], devices: Mapping[str, torch.device]) -> Any:
    """Reverses ``encode()``.

    Args:
        node: The encoded value.
        read: Returns the bytes of a named tensor, on the CPU, or None for a tensor of zeros.
        devices: Where tensors go, by the type of their original device. All others stay on the CPU.
    """
    match node:
        case None | bool() | int() | float() | str():
            return node
        case ["tensor", name, dtype, shape, origin] if dtype in _DTYPES:
            device = devices.get(origin, "cpu")
            if 0 in shape:
                return torch.empty(shape, dtype=_DTYPES[dtype], device=device)
            data = read(name)
            if data is None:
                return torch.zeros(shape, dtype=_DTYPES[dtype], device=device)
            return data.view(_DTYPES[dtype]).view(shape).to(device)
        case ["sparse", layout, parts] if layout in _SPARSE_LAYOUTS:
            indices, values, shape = decode(parts, read, devices)
            coo = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
            return coo.to_sparse(layout=_SPARSE_LAYOUTS[layout])
        case ["subclass", kind, parts]:
            subclass = _tensor_subclass(kind)
            if not subclass:
                raise Error(
                    f"the saved state contains a tensor of type {kind}; import its module before loading"
                )
            inner, context, shape, stride = decode(parts, read, devices)
            return subclass.__tensor_unflatten__(inner, context, torch.Size(shape), stride)
        case ["ndarray", tensor]:
            return decode(tensor, read, devices).numpy()
        case ["bytes", text]:
            return base64.b64decode(text)
        case ["dtype", name] if name in _DTYPES:
            return _DTYPES[name]
        case ["path", text]:
            return pathlib.Path(text)
        case [kind, items] if kind in _MAPPINGS:
            return _MAPPINGS[kind](
                {decode(key, read, devices): decode(value, read, devices) for key, value in items}
            )
        case [kind, items] if kind in _SEQUENCES:
            return _SEQUENCES[kind](decode(item, read, devices) for item in items)
    raise Error(f"the saved state is corrupt or from a newer version: unknown entry {node!r:.80}")


def _tensor_subclass(path: str) -> Any:
    """Returns the class if the script has imported it, and PyTorch can rebuild it from its inner tensors."""
    kind = loaded_class(path)
    is_tensor = isinstance(kind, type) and issubclass(kind, Tensor)
    if is_tensor and hasattr(kind, "__tensor_unflatten__"):
        return kind
    return None


def dumps(value: Any) -> bytes:
    """Serializes a value for a collective."""
    tensors: dict[str, Tensor] = {}
    header = json.dumps(encode(value, "value", tensors)).encode()
    data = {name: as_bytes(tensor).to("cpu", copy=True) for name, tensor in tensors.items() if tensor.numel()}
    message = header + b"\n"  # JSON escapes any other line break
    if data:
        message += safetensors.torch.save(data)
    return message


def loads(message: bytes) -> Any:
    """Reverses ``dumps()``. Tensors are returned on the CPU."""
    header, _, data = message.partition(b"\n")
    tensors = {}
    if data:
        tensors = safetensors.torch.load(data)
    return decode(json.loads(header), lambda name: tensors[name].clone(), {})


def deep_copy(value: Any) -> Any:
    """Like ``copy.deepcopy()``, but also copies tensor subclasses that lack ``clone()``, to the CPU."""
    opaque = [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor) and is_opaque(leaf)]
    return copy.deepcopy(value, {id(tensor): loads(dumps(tensor)) for tensor in opaque})
