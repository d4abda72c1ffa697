"""Prepares a process for the process group of its framework."""

import os

import torch

from .._comm.device import gpu_index
from .._core import cluster_launch, store_address
from .._runtime import torch_ports

_TORCHRUN_VARIABLES = {"RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"}


def export_torchrun_variables() -> None:
    """Describes a process of srun or mpirun in the variables of torchrun, which Accelerate needs.

    Without them, each process would train alone on GPU 0. Starting torchrun from srun would supply them too,
    but hide the exit codes on which a batch script requeues the job. Under any other launcher, this does
    nothing. Variables that are all set already are kept. Finding rank 0's address waits for all processes.
    """
    launch = cluster_launch()
    if launch is None:
        return
    torch_ports.confine()
    if os.environ.keys() >= _TORCHRUN_VARIABLES:
        return
    rank, world_size, local_rank, local_world_size = launch
    if not {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys():
        host, _, port = store_address().rpartition(":")
        os.environ.setdefault("MASTER_ADDR", host.strip("[]"))
        os.environ.setdefault("MASTER_PORT", port)
    # Accelerate uses LOCAL_RANK as the index of a GPU, and Slurm may show each task only its own.
    device_index = gpu_index() if torch.cuda.device_count() > 0 else local_rank
    os.environ.update(
        RANK=str(rank),
        WORLD_SIZE=str(world_size),
        LOCAL_RANK=str(device_index),
        LOCAL_WORLD_SIZE=str(local_world_size),
        GOSSAMER_LOCAL_RANK=str(local_rank),
        GOSSAMER_LOCAL_WORLD_SIZE=str(local_world_size),
    )
