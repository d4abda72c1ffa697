"""Finds out before the first update whether a GPU has room for a step beside Gossamer's state."""

import contextlib
from collections.abc import Iterable, Iterator

import torch
from torch.optim import Adam, AdamW, Optimizer

from .._core import format_bytes
from .communicator import Communicator
from .tensors import gradient_dtype, local


@contextlib.contextmanager
def explaining_shortage(comm: Communicator, purpose: str) -> Iterator[None]:
    """Replaces PyTorch's out-of-memory error by one that lists the settings that need less."""
    try:
        yield
    except torch.OutOfMemoryError:
        with comm.peer.guard(recoverable=False) as worker:
            worker.raise_out_of_memory(f"GPU {comm.flat.device.index} has no room for {purpose}")


def reserve_gradients(comm: Communicator) -> None:
    """Call after joining. An exact average needs all gradients at once, also unused and sparse ones."""
    if comm.sync_mode.reduces_in_backward and (comm.flat.segmented or not comm.exchange.needs_gradients):
        missing = [each for each in comm.flat.parameters if each.grad is None]
        _reserve(comm, [local(each).numel() * gradient_dtype(each).itemsize for each in missing], "gradients")


def reserve_optimizer_state(comm: Communicator, optimizers: Iterable[Optimizer]) -> None:
    """Call before their first update, when it is known which parameters have gradients."""
    sizes = []
    for optimizer in optimizers:
        if type(optimizer) in (Adam, AdamW):
            parameters = [each for group in optimizer.param_groups for each in group["params"]]
            new = [each for each in parameters if each.grad is not None and not optimizer.state.get(each)]
            sizes += 2 * [local(each).nbytes for each in new]
    _reserve(comm, sizes, "optimizer state")


def _reserve(comm: Communicator, sizes: list[int], content: str) -> None:
    """Allocates tensors, and leaves their memory in PyTorch's cache, where the step finds it.

    Unlike a comparison with the free memory, this holds for any allocator, limit or neighbour on the GPU.
    """
    if comm.cuda_device is None or not comm.run.checks_memory:
        return
    purpose = f"{format_bytes(sum(sizes))} of {content} (check_memory: false skips this check)"
    tensors = []
    with explaining_shortage(comm, purpose):
        try:
            for size in sizes:
                tensors.append(torch.empty(size, dtype=torch.uint8, device=comm.flat.device))
        finally:
            tensors.clear()  # an exception would keep them alive
