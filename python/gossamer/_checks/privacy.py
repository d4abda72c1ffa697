"""Keeps the gradients of a model that trains with Opacus in their process until they are private.

Opacus replaces the raw gradient with a clipped and noisy one just before it steps the script's optimizer.
Whatever the optimizer sees may leave the process, as the models and the update rule's samples do, but nothing
earlier. The script may call ``make_private()`` at any time, so each step has to look for it.
"""

import sys

from torch.utils._pytree import tree_leaves

from .._comm.communicator import Communicator
from .._comm.sync_mode import SyncMode
from .._runtime.errors import ConfigError

_ONLY_ONE_RANK_ADDS_NOISE = (
    "Opacus' optimizer for DDP adds noise on rank 0 only, so the other ranks would reveal their data; pass "
    "make_private() the model itself, without a wrapper such as GossipDataParallel"
)


def is_private(comm: Communicator) -> bool:
    """Returns whether Opacus has marked a parameter, and there are other processes to keep it from."""
    if "opacus" not in sys.modules or comm.world_size == 1:
        return False
    for parameter in comm.flat.parameters:  # a generator would cost a call for each in every step
        if hasattr(parameter, "grad_sample") or hasattr(parameter, "summed_grad"):
            return True
    return False


def require_local_gradients(comm: Communicator) -> None:
    """Call before a gradient can leave. Raises ConfigError if it is a raw one of Opacus, and would."""
    if not is_private(comm):
        return
    if any(getattr(parameter, "ddp_hooks", None) for parameter in comm.flat.parameters):
        raise ConfigError(_ONLY_ONE_RANK_ADDS_NOISE)
    remedies = []
    if comm.algorithm_mode is not SyncMode.GOSSIP:
        remedies.append("use the default algorithm with exact_steps=0")
    elif comm.sync_mode is SyncMode.EXACT_START:
        remedies.append("pass exact_steps=0")
    if comm.node_size > 1:
        remedies.append("make each process a peer with node_group=False, and without --nproc-per-node")
    if remedies:
        raise ConfigError(
            "Opacus makes a gradient private only in optimizer.step(), but this run would send it to other "
            f"processes before that; {', and '.join(remedies)}"
        )


def reject_shared_norm(comm: Communicator) -> None:
    """Call before clipping by the norm of the mean. Raises ConfigError if that would send a raw norm."""
    if is_private(comm):
        raise ConfigError(
            "clip_grad_norm_() would send the norm of a gradient that Opacus has not made private yet; "
            "remove the call, because Opacus clips each sample's gradient"
        )


def reject_reduced_gradients(comm: Communicator, arguments: object) -> None:
    """Call before a collective of torch.distributed. Raises ConfigError if it sends a gradient of Opacus."""
    if not is_private(comm):
        return
    require_local_gradients(comm)  # FSDP2 reduces copies, before any hook of the parameters runs
    gradients = {id(parameter.grad) for parameter in comm.flat.parameters if parameter.grad is not None}
    if not gradients.isdisjoint(map(id, tree_leaves(arguments))):
        raise ConfigError(_ONLY_ONE_RANK_ADDS_NOISE)
