"""Refuses a ``Task`` whose peers' models cannot fit, and explains allocations that fail nevertheless."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch

from .._core import ErrorCode, TaskConfig, check_memory_need, format_bytes
from .._runtime.errors import Error, from_core
from .task_model import TaskModel

_REMEDY = "use a smaller model or fewer peers"
# On a CPU, PyTorch raises a plain RuntimeError.
_ALLOCATOR_ERRORS = "DefaultCPUAllocator: ", "std::bad_alloc"


def check_models_fit(model: TaskModel, peers: int, device: torch.device, config: TaskConfig) -> None:
    """Raises Error unless ``device`` has room for the weights, gradients and buffers of that many peers.

    It counts only what every algorithm needs, so that it never refuses a run that would fit.
    """
    if not config.checks_memory:
        return
    buffers = sum(value.nbytes for value in model.buffers.values())
    needed = peers * (2 * model.size * model.dtype.itemsize + buffers)
    work = f"training {peers} models of {model.size:,} parameters"
    if device.type == "cpu":
        check_memory_need(needed, work, _REMEDY)
        return
    # Unlike a comparison with the free memory, an allocation respects PyTorch's cache and its limits.
    try:
        torch.empty(needed, dtype=torch.uint8, device=device)
    except torch.OutOfMemoryError:
        raise _out_of_memory(
            f"{work} needs at least {format_bytes(needed)}, which {device} does not have; {_REMEDY}"
        ) from None


@contextlib.contextmanager
def explaining_failed_allocations() -> Iterator[None]:
    """Raises Error in place of a failed allocation, or of any exception that one has caused."""
    try:
        yield
    except Exception as error:
        if not (failure := _failed_allocation(error)):
            raise
        raise _out_of_memory(
            "an allocation for the task failed; use a smaller model, smaller batches or fewer peers"
        ) from failure


def _failed_allocation(error: BaseException | None) -> BaseException | None:
    """Searches ``error`` and its causes."""
    while error is not None:
        if isinstance(error, MemoryError | torch.OutOfMemoryError):
            return error
        if type(error) is RuntimeError and any(words in str(error) for words in _ALLOCATOR_ERRORS):
            return error
        error = error.__cause__
    return None


def _out_of_memory(details: str) -> Error:
    return from_core(ErrorCode.UNSUPPORTED, f"out of memory: {details}".encode())
