"""Prepares a process for the process group of its framework."""

import os
import socket

import torch
import torch.distributed as dist

from .._comm.device import gpu_index
from .._comm.store import CONNECT_TIMEOUT, serve_store
from .._core import cluster_launch


def export_torchrun_variables() -> None:
    """Describes a process of srun or mpirun in the variables of torchrun, which Accelerate needs.

    Without them, each process would train alone on GPU 0. Starting torchrun from srun would supply them too,
    but hide the exit codes on which a batch script requeues the job. Under any other launcher, and if the
    variables are set already, this does nothing.
    """
    launch = cluster_launch()
    if launch is None:
        return
    rank, world_size, local_rank, local_world_size, address = launch
    host, _, port = address.rpartition(":")
    # Accelerate uses LOCAL_RANK as the index of a GPU, and Slurm may show each task only its own.
    device_index = gpu_index() if torch.cuda.device_count() > 0 else local_rank
    os.environ.setdefault("MASTER_ADDR", host.strip("[]"))
    os.environ.setdefault("MASTER_PORT", port)
    os.environ.update(
        RANK=str(rank),
        WORLD_SIZE=str(world_size),
        LOCAL_RANK=str(device_index),
        LOCAL_WORLD_SIZE=str(local_world_size),
        GOSSAMER_LOCAL_RANK=str(local_rank),
        GOSSAMER_LOCAL_WORLD_SIZE=str(local_world_size),
    )


def open_loopback_store(port: int, serves: bool) -> "dist.TCPStore":
    """Returns a store for ``init_process_group()`` on the loopback address. One process serves it."""
    address = "127.0.0.1", port
    if serves:
        return serve_store(socket.create_server(address))
    return dist.TCPStore(*address, timeout=CONNECT_TIMEOUT)
