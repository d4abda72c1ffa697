"""Finds out before the first step whether a GPU has room for Gossamer's state beside what that step needs."""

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


def reserve_first_step(comm: Communicator, optimizers: Iterable[Optimizer], after_backward: bool) -> None:
    """Allocates what the step is certain to need, and leaves it in PyTorch's cache, where the step finds it.

    Unlike a comparison with the free memory, this holds for any allocator, limit or neighbour on the GPU.

    Args:
        comm: The peer's communicator. The runtime has allocated its state.
        optimizers: Those that update the parameters themselves.
        after_backward: Whether the gradients are complete. The parameters without one then need no state.
    """
    if comm.cuda_device is None or not comm.run.checks_memory:
        return
    parameters = {id(each): each for each in comm.flat.parameters if each.requires_grad}
    if after_backward:
        parameters = {key: each for key, each in parameters.items() if each.grad is not None}
    sizes = []
    simultaneous: list[torch.Tensor] = []  # the parameters that have dense gradients at the same time
    for optimizer in optimizers:
        if type(optimizer) in (Adam, AdamW):
            own = [p for group in optimizer.param_groups for p in group["params"] if id(p) in parameters]
            sizes += 2 * [local(each).nbytes for each in own if not optimizer.state.get(each)]
            simultaneous = max(simultaneous, own, key=len)
    if comm.sync_mode.reduces_in_backward:
        simultaneous = list(parameters.values())
    if comm.flat.segmented or not comm.exchange.needs_gradients:  # otherwise, they have a vector already
        sizes += [local(p).numel() * gradient_dtype(p).itemsize for p in simultaneous if p.grad is None]

    purpose = f"{format_bytes(sum(sizes))} of gradients and optimizer state"
    with explaining_shortage(comm, f"{purpose} (check_memory: false skips this check)"):
        _allocate_at_once(sizes, comm.flat.device)


def _allocate_at_once(sizes: list[int], device: torch.device) -> None:
    tensors = []
    try:
        for size in sizes:
            tensors.append(torch.empty(size, dtype=torch.uint8, device=device))
    finally:
        tensors.clear()  # an exception would keep them alive
