"""Two nodes of two processes each, which use NCCL among themselves."""

import os

import torch
import torch.distributed as dist
import toy
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from toy import DEFAULT, RANK, STEPS, assert_has_learned, assert_same, main, mlp, take_step, weights_of

import gossamer

# NCCL refuses two ranks on one GPU, unless it takes them for two hosts. It then connects them by sockets.
os.environ.update(NCCL_HOSTID=f"host-{RANK}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")


def train_with_sgd(model, **settings):
    """Returns the final weights. Unlike Adam, SGD does not amplify rounding errors."""
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    gossip = gossamer.join(model, optimizer, out=None, **settings) if settings else None
    for step in range(STEPS // 2):
        take_step(model, optimizer, step)
    if gossip:
        gossip.finish()
    return weights_of(model)


def shard(model, node):
    for module in model[0], model[3], model:
        fully_shard(module, mesh=dist.DeviceMesh.from_group(node, "cuda"))
    return model


def nccl():
    dist.init_process_group("nccl")
    node = gossamer.node_group(2)
    layouts = {
        "no wrapper": mlp,
        "DDP": lambda: DistributedDataParallel(mlp(), process_group=node),
        "FSDP2": lambda: shard(mlp(), node),
    }
    expected = train_with_sgd(DistributedDataParallel(mlp()))
    for name, build in layouts.items():
        actual = train_with_sgd(build(), algorithm="all-reduce", node_group=node)
        assert_same(actual, expected, f"{name}, all-reduce against DDP on all processes", 1e-5)
    for name, build in layouts.items():
        toy.train(model := build(), DEFAULT | {"node_group": node})
        assert_has_learned(model, f"{name}, the default")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(nccl)
