"""Four processes that form two nodes, and the ways to spread a model over a node."""

import os

import pytest
import torch
import torch.distributed as dist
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


def on_machines(function, size, directory):
    """Calls the function in two machines with that many processes, each with a world of its own."""

    def run():
        machine, local_rank = divmod(int(os.environ["RANK"]), size)
        os.environ.update(GOSSAMER_RANK=str(machine), GOSSAMER_PEERS="2", GOSSAMER_NPROC_PER_NODE=str(size))
        os.environ.update(RANK=str(local_rank), WORLD_SIZE=str(size))
        os.environ.update(LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE=str(size))
        store = dist.FileStore(str(directory / f"store-{machine}"), size)
        dist.init_process_group("gloo", store=store, rank=local_rank, world_size=size)
        return function()

    return launch(run, 2 * size)
