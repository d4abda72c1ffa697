"""Gives each node the place in the topology that names its host, whatever the order of the tasks."""

import torch
import torch.distributed as dist
from torch import nn

from .tensors import local


def order_by_host(nodes: list[list[int]], places: list[list[int]]) -> list[list[int]]:
    """Returns the ranks of each node, sorted by the node's place in the topology.

    Args:
        nodes: The ranks of each node's processes.
        places: For each process, the peers that the topology puts on its host.

    The order stays as it is unless that fills all places. Joining then reports a node on the wrong host.
    """
    placed: dict[int, list[int]] = {}
    for node in nodes:
        free = [place for place in places[node[0]] if place not in placed]
        if free:
            placed[free[0]] = node
    if sorted(placed) != list(range(len(nodes))):
        return nodes
    return [placed[place] for place in range(len(nodes))]


def copy_model(model: nn.Module, source: int, destination: int) -> None:
    """Sends the parameters and buffers between two ranks of torch.distributed. Other ranks do nothing."""
    rank = dist.get_rank()
    if rank not in (source, destination) or source == destination:
        return
    device = "cpu" if "cpu:" in dist.get_backend_config() else "cuda"
    for tensor in map(local, (*model.parameters(), *model.buffers())):
        staged = tensor.to(device).contiguous()
        data = staged.view(-1).view(torch.uint8)
        if rank == source:
            dist.send(data, destination)
        else:
            dist.recv(data, source)
            tensor.copy_(staged)
