"""Restricts Accelerate's FSDP2 to one node, whereas its process group and data loaders span the job."""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from accelerate import Accelerator, ParallelismConfig
from torch import nn
from torch.distributed.checkpoint import default_planner
from torch.distributed.device_mesh import DeviceMesh

from .. import ConfigError, node_group


def sharding_group(accelerator: Accelerator, requested: Any) -> dist.ProcessGroup:
    """Collective: returns the processes over which this node shards its model.

    Args:
        accelerator: An accelerator that uses FSDP2.
        requested: The setting ``node_group``.

    Raises:
        ConfigError: The setting contradicts the accelerator's parallelism.
    """
    if requested is False:
        raise ConfigError("the processes that share a sharded model are one peer; remove node_group=False")
    is_group = isinstance(requested, dist.ProcessGroup)
    if accelerator.parallelism_config is None:
        return requested if is_group else node_group()
    group: dist.ProcessGroup = accelerator.torch_device_mesh["dp_shard"].get_group()
    if is_group and dist.get_process_group_ranks(requested) != dist.get_process_group_ranks(group):
        raise ConfigError(
            f"dp_shard_size makes each {group.size()} consecutive ranks a node, but node_group has other "
            "processes; remove one of the two"
        )
    return group


def shard_within(accelerator: Accelerator, group: dist.ProcessGroup) -> None:
    """Makes ``accelerator.prepare()`` shard models over ``group``, and replicate them nowhere."""
    prepare = accelerator.prepare
    parallelism = ParallelismConfig(dp_replicate_size=1, dp_shard_size=group.size())
    names = tuple(parallelism.fsdp_dim_names)
    mesh = DeviceMesh.from_group(group, accelerator.device.type, mesh_dim_names=names)

    def prepare_within_node(*items: Any, **kwargs: Any) -> Any:
        if not any(isinstance(item, nn.Module) for item in items):  # data loaders need the job's mesh
            return prepare(*items, **kwargs)
        state = accelerator.state
        original = state.parallelism_config, state.device_mesh
        state.parallelism_config, state.device_mesh = parallelism, mesh
        try:
            return prepare(*items, **kwargs)
        finally:
            state.parallelism_config, state.device_mesh = original

    accelerator.prepare = prepare_within_node


@contextlib.contextmanager
def saving_from_first_node() -> Iterator[None]:
    """Makes a sharded checkpoint take all tensors from node 0.

    The planner regards the nodes as replicas, and would combine one node's momentum with another's variance.
    """
    original: Any = default_planner.DefaultSavePlanner

    class FirstNodePlanner(original):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **{**kwargs, "dedup_save_to_lowest_rank": True})

    vars(default_planner)["DefaultSavePlanner"] = FirstNodePlanner  # Accelerate has no argument for it
    try:
        yield
    finally:
        vars(default_planner)["DefaultSavePlanner"] = original
