"""Measures a training state without collecting it, which would copy tensors and call the script's code."""

from collections.abc import Iterable, Iterator, Mapping

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._comm.tensors import local


def state_bytes(owners: Iterable[object]) -> int:
    """Returns a lower bound on the bytes that a checkpoint needs for tensors, modules and optimizers."""
    sizes = {}
    for tensor in map(local, _tensors(list(owners))):
        # A subclass, such as a quantized tensor, may be smaller than its shape and its type suggest.
        if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided:
            sizes[tensor.data_ptr()] = tensor.nbytes
    return sum(sizes.values())


def _tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, nn.Module):
        yield from value.parameters()
    elif isinstance(value, Optimizer):
        yield from _tensors(value.state)
    elif isinstance(value, Mapping):
        yield from _tensors(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _tensors(item)
