"""Implements ``Gossip.all_reduce()``."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .._runtime.errors import ConfigError
from .communicator import Communicator
from .tensors import CHUNK_SIZE, local

# Smaller tensors are gathered. That has a lower latency than a ring, whose headers would outweigh the values.
_RING_MIN_SIZE = 64

# Combines the rows of a tensor.
_Reduction = Callable[[Tensor, int], Tensor]
_REDUCTIONS: dict[str, Any] = {"mean": torch.mean, "sum": torch.sum, "min": torch.amin, "max": torch.amax}


def all_reduce(comm: Communicator, tensor: Tensor, op: str) -> Tensor:
    """Collective: combines a tensor over all processes. The result is bitwise identical on all of them.

    Raises:
        ConfigError: ``op`` is unknown, or the processes pass different shapes.
    """
    if op not in _REDUCTIONS:
        raise ConfigError(f"op must be one of {', '.join(_REDUCTIONS)}, got {op!r}")
    is_large = tensor.numel() >= _RING_MIN_SIZE
    if is_large:
        _require_same_shape(list(comm.all_gather(tuple(tensor.shape), omits_repeats=True).values()))
    if is_large and op == "mean" and tensor.dtype == torch.float32:
        return comm.average(tensor)
    if op == "mean" and not (tensor.is_floating_point() or tensor.is_complex()):
        tensor = tensor.double()
    # A ring cannot survive the loss of a member.
    if is_large and not comm.run.elastic:
        return _reduce_in_ring(comm, local(tensor), op)
    values = list(comm.all_gather(tensor, of_script=True).values())
    _require_same_shape([tuple(value.shape) for value in values])
    result: Tensor = _REDUCTIONS[op](torch.stack(values).to(tensor.device), 0)
    return result


def _reduce_in_ring(comm: Communicator, tensor: Tensor, op: str) -> Tensor:
    """Sends about twice the tensor per peer, whatever their number, and rounds no integer."""
    reduction = _REDUCTIONS["sum" if op == "mean" else op]
    result_dtype = reduction(tensor.new_zeros(1), 0).dtype  # a sum promotes small integers
    result = torch.empty(tensor.shape, dtype=result_dtype, device=tensor.device)
    chunks = zip(tensor.reshape(-1).split(CHUNK_SIZE), result.view(-1).split(CHUNK_SIZE), strict=True)
    for chunk, target in chunks:
        values = chunk.to("cpu", result.dtype)
        if values.is_floating_point() and values.element_size() < 4:  # partial sums need more precision
            values = values.float()
        if comm.node:
            values = _reduce_over_nodes(comm, values, reduction)
        else:
            values = _reduce_over_peers(comm, values, reduction)
        if op == "mean":
            values = values / comm.world_size
        target.copy_(values)
    return result


def _reduce_over_nodes(comm: Communicator, values: Tensor, reduction: _Reduction) -> Tensor:
    """Reduces within the node first, so that each of its processes sends only a slice over the network."""
    node = comm.node
    assert node
    own_slices = [theirs.tensor_split(node.size)[node.local_rank] for theirs in node.all_gather(values)]
    reduced = _reduce_over_peers(comm, reduction(torch.stack(own_slices), 0), reduction)
    return torch.cat(node.all_gather(reduced))


def _reduce_over_peers(comm: Communicator, values: Tensor, reduction: _Reduction) -> Tensor:
    rank, peers = comm.group.rank, comm.group.size
    successor, predecessor = (rank + 1) % peers, (rank - 1) % peers
    parts = list(values.tensor_split(peers))

    def pass_on(index: int) -> Tensor:
        expected = parts[(index - 1) % peers]
        part: Tensor = comm.send_receive(parts[index % peers], [successor], [predecessor], expected)[
            predecessor
        ]
        return part

    # Each part travels around the ring once and collects the values of all peers.
    for hop in range(peers - 1):
        index = (rank - hop - 1) % peers
        parts[index] = reduction(torch.stack([pass_on(rank - hop), parts[index]]), 0)
    # The peer that has completed a part then passes it around again.
    for hop in range(peers - 1):
        parts[(rank - hop) % peers] = pass_on(rank - hop + 1)
    return torch.cat(parts)


def _require_same_shape(shapes: list[tuple[int, ...]]) -> None:
    for shape in shapes:
        if shape != shapes[0]:
            raise ConfigError(
                f"all_reduce() got the shapes {list(shapes[0])} and {list(shape)}; pass the same shape on "
                "all processes, or use all_gather()"
            )
