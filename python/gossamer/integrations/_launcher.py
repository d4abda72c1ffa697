"""Lets Accelerate, and with it Trainer, run directly under srun and mpirun."""

import os

import torch

from .._comm.device import gpu_index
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


def sharding_remedy(cpu_option: str) -> str:
    """Returns what to do if Accelerate has overlooked the other processes of the run.

    Args:
        cpu_option: How the framework is told to train on CPUs, as in "cpu=True to GossipAccelerator".
    """
    if not torch.cuda.is_available():
        return f"pass {cpu_option} when training without GPUs"
    return (
        "Accelerate needs torchrun's variables, such as LOCAL_RANK; under srun or mpirun, import Gossamer's "
        "integration before you create TrainingArguments or any object of Accelerate"
    )
