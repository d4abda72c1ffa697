"""Chooses the device of this process."""

import torch

from .._core import local_rank
from .._runtime.errors import ConfigError


def local_device(device_type: str | None = None) -> torch.device:
    """Returns the device on which this process should train, and makes a GPU the current CUDA device.

    Call it before you create any tensor on a GPU::

        device = gossamer.local_device()
        model = Model().to(device)

    The process's rank on its host, modulo the number of visible GPUs, selects the GPU. That works under
    ``gossamer run``, ``launch()``, torchrun, ``srun`` and ``mpirun``, whether a process sees all GPUs of its
    host or only its own. If processes end up on the same GPU, ``join()`` logs a warning.

    Args:
        device_type: ``"cuda"`` or ``"cpu"``. The default is a GPU if PyTorch finds one, and otherwise
            the CPU.

    Returns:
        A device such as ``cuda:3``, or ``cpu``.

    Raises:
        ConfigError: ``device_type`` is unknown, or it is ``"cuda"`` and PyTorch finds no GPU.
    """
    if device_type not in (None, "cpu", "cuda"):
        raise ConfigError(f"device_type must be 'cuda', 'cpu' or None, got {device_type!r}")
    if device_type == "cpu":
        return torch.device("cpu")
    if not torch.cuda.is_available():
        if device_type is None:
            return torch.device("cpu")
        raise ConfigError(
            "PyTorch finds no GPU; check nvidia-smi and CUDA_VISIBLE_DEVICES, and under Slurm, request GPUs "
            "with --gpus-per-node"
        )
    device = torch.device("cuda", gpu_index())
    torch.cuda.set_device(device)
    return device


def gpu_index() -> int:
    """Returns the index of this process's GPU among the visible ones, without initializing CUDA."""
    return local_rank() % torch.cuda.device_count()
