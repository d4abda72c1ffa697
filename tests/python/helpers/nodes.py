"""Four processes that form two nodes, and the ways to spread a model over a node."""

import pytest
import torch
from launching import launch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gossamer
from helpers.devices import DEVICE


def on_nodes(function, *args):
    """Calls function(node_group, *args) in all four processes."""
    return launch(lambda: function(gossamer.node_group(2), *args), 4)


def replicate(model, node):
    return DistributedDataParallel(model, process_group=node)


needs_fsdp = pytest.mark.skipif(torch.__version__ < "2.7", reason="FSDP2 cannot train on CPUs")


def shard(model, node):
    mesh = DeviceMesh.from_group(node, DEVICE)
    for layer in model:
        if list(layer.parameters()):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def unwrapped(model, node):
    return model
