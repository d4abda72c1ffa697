"""Copies of a ``Task``'s model. They all use the memory of the user's frozen parameters."""

from __future__ import annotations

import collections
import contextlib
import copy
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from .._runtime.errors import ConfigError

USE_FUNCTION = "pass a training function instead of the task"

Tensors = dict[str, Tensor]

# A model's weights and buffers of these types are kept in float32 or float64 between its passes.
NARROW_DTYPES = torch.bfloat16, torch.float16

_INTEGERS_BY_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class OwnCopy:
    """A copy with its own trainable parameters and buffers.

    Attributes:
        shared: The parameters that use the memory of the original, by name.
    """

    def __init__(self, original: nn.Module) -> None:
        aliases = {
            id(each): nn.Parameter(each.detach(), requires_grad=False)
            for each in original.parameters()
            if type(each) is nn.Parameter and not each.requires_grad and not each.is_inference()
        }
        self.module = copy.deepcopy(original, dict(aliases))
        shared = set(aliases.values())
        self.shared: Tensors = {name: each for name, each in self.module.named_parameters() if each in shared}

    def changing_modes(self) -> TorchFunctionMode:
        """Returns the context for calls of ``train()`` and ``eval()``."""
        return _CopyOnUse(self.shared)


class _CopyOnUse(TorchFunctionMode):
    """Gives a shared parameter its own memory if ``train()`` uses it, as a LoRA layer does that merges."""

    def __init__(self, shared: Tensors) -> None:
        super().__init__()
        self._shared = shared

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(getattr(function, "__self__", function), "__name__", "")  # also that of a property
        if name not in ("requires_grad", "requires_grad_"):
            used = {id(each) for each in tree_leaves((args, kwargs))}
            for key in [key for key, each in self._shared.items() if id(each) in used]:
                parameter = self._shared.pop(key)
                parameter.data = parameter.data.clone()
        return function(*args, **(kwargs or {}))


class RunningCopy:
    """A copy of only the modules, which computes with the tensors of any peer. It is for one thread."""

    def __init__(self, original: nn.Module) -> None:
        tensors = dict(original.named_parameters()) | dict(original.named_buffers())
        self.module = copy.deepcopy(original, {id(tensor): tensor for tensor in tensors.values()})
        self._tensors = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        self._narrow = {name: each.dtype for name, each in tensors.items() if each.dtype in NARROW_DTYPES}
        names = {tensor: name for name, tensor in self._tensors.items()}
        self._places: dict[str, list[tuple[Any, str]]] = collections.defaultdict(list)  # several if tied
        for module in self.module.modules():
            for registry in module._parameters, module._buffers:
                for key, tensor in registry.items():
                    if tensor is not None:
                        self._places[names[tensor]].append((registry, key))

    @contextlib.contextmanager
    def holding(self, state: Tensors) -> Iterator[None]:
        """Puts these tensors into the modules."""
        try:
            for name, value in state.items():
                self._put(name, value.to(self._narrow[name]) if name in self._narrow else value)
            yield
        finally:
            for name in state:
                self._put(name, self._tensors[name])

    def read_buffers(self, given: Tensors) -> Tensors:
        """Returns what a pass has made of the buffers that ``holding()`` has got."""
        buffers = {}
        for name, old in given.items():
            registry, key = self._places[name][0]
            new = registry[key]
            if new is None or new.shape != old.shape or new.dtype != self._tensors[name].dtype:
                raise ConfigError(f"the task's model changes the shape or type of {name}; {USE_FUNCTION}")
            buffers[name] = new.detach().to(old.dtype)
        return buffers

    def _put(self, name: str, value: Tensor) -> None:
        for registry, key in self._places[name]:
            registry[key] = value


def call_model(module: nn.Module, inputs: Any) -> Any:
    """A tuple has the positional arguments, and a dict the keyword arguments."""
    if isinstance(inputs, Mapping) and not _takes_whole(module, (), inputs):
        return module(**inputs)
    if isinstance(inputs, tuple | list) and not _takes_whole(module, inputs, {}):
        return module(*inputs)
    return module(inputs)


def _takes_whole(module: nn.Module, arguments: Any, keywords: Mapping[str, Any]) -> bool:
    """Whether ``forward()`` has a single parameter, and so cannot take these."""
    try:
        signature = inspect.signature(module.forward)
    except ValueError:  # it is compiled
        return False
    if len(signature.parameters) != 1:
        return False
    try:
        signature.bind(*arguments, **keywords)
    except TypeError:
        return True
    return False


@contextlib.contextmanager
def refusing_changes(parameters: Tensors) -> Iterator[None]:
    """Raises ConfigError if the block changes one of them. Unlike their versions, it notices ``.data``."""
    before = _checksums(parameters)
    yield
    for name, checksum in _checksums(parameters).items():
        if checksum != before[name]:
            raise ConfigError(
                f"the forward pass of the task's model has changed its parameter {name}; make that a buffer, "
                f"or {USE_FUNCTION}"
            )


def _checksums(parameters: Tensors) -> dict[str, float]:
    checksums = {}
    for name, value in parameters.items():
        if type(value) is nn.Parameter and value.layout == torch.strided:
            integers = _INTEGERS_BY_SIZE[value.element_size()]
            checksums[name] = value.detach().view(integers).sum(dtype=integers).item()  # wraps around
    return checksums
