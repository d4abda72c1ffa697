"""Chooses the device of this process."""

import multiprocessing
import os

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import _wrap as spawned_function

from .._core import cluster_launch, load_rdma_libraries, local_rank
from .._runtime.errors import ConfigError


def local_device(device_type: str | None = None) -> torch.device:
    """Returns the device on which this process should train, and makes a GPU the current CUDA device.

    Call it before you create any tensor on a GPU::

        device = gossamer.local_device()
        model = Model().to(device)

    The process's rank on its host, modulo the number of visible GPUs, selects the GPU. That works under
    ``gossamer run``, ``launch()``, torchrun, ``srun``, ``mpirun`` and ``torch.multiprocessing.spawn()``,
    whether a process sees all GPUs of its host or only its own. If you start the processes in another way,
    call ``init_process_group()`` first. If processes end up on the same GPU, ``join()`` logs a warning.

    Args:
        device_type: ``"cuda"`` or ``"cpu"``. The default is a GPU if the job has one, and otherwise
            the CPU.

    Returns:
        A device such as ``cuda:3``, or ``cpu``.

    Raises:
        ConfigError: ``device_type`` is unknown, or it is ``"cuda"`` and PyTorch finds no GPU, or the job has
            GPUs that PyTorch cannot use.
    """
    if device_type not in (None, "cpu", "cuda"):
        raise ConfigError(f"device_type must be 'cuda', 'cpu' or None, got {device_type!r}")
    if device_type == "cpu":
        return torch.device("cpu")
    if not torch.cuda.is_available():
        if _job_has_gpus():
            raise ConfigError(
                f"this job has GPUs, but PyTorch {torch.__version__} cannot use them ({_cuda_error()}); "
                "install a PyTorch that was built for the CUDA version that nvidia-smi shows, or call "
                'local_device("cpu") to train on CPUs'
            )
        if device_type is None:
            return torch.device("cpu")
        raise ConfigError(
            "PyTorch finds no GPU; check nvidia-smi and CUDA_VISIBLE_DEVICES, and under Slurm, request GPUs "
            "with --gpus-per-node"
        )
    device = torch.device("cuda", gpu_index())
    torch.cuda.set_device(device)
    load_rdma_libraries()  # the script may be about to create an NCCL group
    return device


def gpu_index() -> int:
    """Returns the index of this process's GPU among the visible ones, without initializing CUDA."""
    return _rank_on_host() % torch.cuda.device_count()


def _rank_on_host() -> int:
    """The ranks that a script starts by itself inherit their parent's position from its launcher."""
    index = _spawn_index()
    for prefix in ("GOSSAMER_", ""):
        # Among several spawned processes, a local rank that has no siblings can only be the parent's.
        is_inherited = index is not None and os.environ.get(f"{prefix}LOCAL_WORLD_SIZE") == "1"
        if f"{prefix}LOCAL_RANK" in os.environ and not is_inherited:
            return local_rank()
    if index is not None:
        return index
    launch = cluster_launch()
    launched = launch[1] if launch else 1
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > launched:
        return dist.get_rank()  # the ranks of a host are consecutive, so they select different GPUs
    return local_rank()


def _spawn_index() -> int | None:
    """Returns the first argument that ``torch.multiprocessing.spawn()`` has passed to this process."""
    process = vars(multiprocessing.current_process())
    return int(process["_args"][1]) if process.get("_target") is spawned_function else None


def _job_has_gpus() -> bool:
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):  # the user has hidden them
        return False
    if os.environ.get("SLURM_GPUS_ON_NODE", "0") != "0" or os.environ.get("SLURM_JOB_GPUS"):
        return True
    # This count comes from NVML, which also works with a driver that is too old for PyTorch.
    return bool(os.environ.get("SLURM_STEP_GPUS")) or torch.cuda.device_count() > 0


def _cuda_error() -> str:
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (AssertionError, RuntimeError) as error:  # the first if it was built without CUDA
        return str(error)
    return "torch.cuda.is_available() is False"
