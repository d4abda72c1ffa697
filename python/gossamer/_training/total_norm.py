"""Gives ``torch.nn.utils.get_total_norm()`` the norms of the peers' mean gradients."""

from collections.abc import Hashable
from typing import Any

import torch
from torch import Tensor

from .._comm.parameters import FlatParameters
from .._comm.tensors import is_sharded, stored_values
from .._optim.mean_norm import MeanNorm


def find_gradients(flat: FlatParameters, tensors: list[Tensor]) -> list[int | None]:
    """Returns the index of the parameter for each tensor that is a gradient, or a view of a whole one."""
    gradients = [(index, p.grad) for index, p in enumerate(flat.parameters) if p.grad is not None]
    by_object = {id(gradient): index for index, gradient in gradients}
    if all(id(tensor) in by_object for tensor in tensors):
        return [by_object[id(tensor)] for tensor in tensors]
    by_memory = {_memory_of(gradient): index for index, gradient in gradients}
    return [by_object.get(id(tensor), by_memory.get(_memory_of(tensor))) for tensor in tensors]


def _memory_of(tensor: Tensor) -> Hashable:
    values = stored_values(tensor)
    if type(values) is not Tensor or values.layout is not torch.strided:  # it may have no memory of its own
        return id(tensor)
    return values.data_ptr(), values.numel()


def stand_ins(
    flat: FlatParameters, norms: MeanNorm, tensors: list[Tensor], unreduced_in: int
) -> list[Tensor]:
    """Replaces the joined gradients with a few small tensors, which have the estimated norm of their mean.

    PyTorch's function then computes a result of its usual type from these and the other tensors. For shards,
    it also combines the processes' estimates in its usual way.

    Args:
        flat: The joined parameters.
        norms: Makes the estimates.
        tensors: The argument of the script's call.
        unreduced_in: See ``MeanNorm.estimate()``.
    """
    others = []
    groups: dict[Hashable, list[tuple[int, Any]]] = {}
    for index, tensor in zip(find_gradients(flat, tensors), tensors, strict=True):
        if index is None:
            others.append(tensor)
        else:
            groups.setdefault(_distribution_of(tensor), []).append((index, tensor))

    results = []
    for group in groups.values():
        _, first = group[0]
        dtype = first.dtype.to_real()
        for other in {tensor.dtype.to_real() for _, tensor in group}:
            dtype = torch.promote_types(dtype, other)
        squared = norms.estimate(_with_missing(flat, group), unreduced_in=unreduced_in)
        results.append(_distributed_like(first, squared.sqrt().to(dtype).reshape(1)))
    return results + others


def _with_missing(flat: FlatParameters, group: list[tuple[int, Any]]) -> list[tuple[int, Any]]:
    """A script that passes all its gradients would, under DDP, also pass those that only other ranks have."""
    given = {index for index, _ in group}
    rest = [(i, p.grad) for i, p in enumerate(flat.parameters) if i not in given and p.requires_grad]
    if flat.sharded or any(gradient is not None for _, gradient in rest):
        return group
    return group + rest


def _distribution_of(tensor: Any) -> Hashable:
    """Returns a key that is equal for tensors of which the same processes hold copies."""
    if not is_sharded(tensor):
        return None
    return tensor.device_mesh, tuple(placement.is_replicate() for placement in tensor.placements)


def _distributed_like(tensor: Any, part: Tensor) -> Tensor:
    if not is_sharded(tensor):
        return part
    from torch.distributed.tensor import DTensor, Shard  # slow to import, unless the script has

    placements = [placement if placement.is_replicate() else Shard(0) for placement in tensor.placements]
    return DTensor.from_local(part, tensor.device_mesh, placements)
