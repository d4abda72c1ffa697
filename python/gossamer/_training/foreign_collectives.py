"""Catches the collectives of ``torch.distributed`` that would give a wrong result, leak or hang."""

import threading
from typing import Any

import torch
import torch.distributed as dist

from .._checks.privacy import reject_reduced_gradients
from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError

# The collectives whose result combines the values of all ranks, and the method of Gossip that replaces each.
_COMBINING = {
    "all_reduce": "all_reduce",
    "reduce": "all_reduce",
    "reduce_scatter": "all_reduce",
    "all_gather": "all_gather",
    "gather": "all_gather",
}


class ForeignCollectives:
    """Inspects the collectives that this process starts while it trains."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._thread = threading.get_ident()  # the worker is not thread-safe
        self._compares_steps = comm.peer.worker.balanced() and comm.group.size > 1 and not comm.run.elastic

    def check(self, name: str, group: dist.ProcessGroup, arguments: Any, by_optimizer: bool) -> None:
        """Call before a collective. Raises ConfigError if it must not run.

        Args:
            name: That of its function in ``torch.distributed``.
            group: The processes that take part.
            arguments: Its tensors, nested in any containers.
            by_optimizer: Whether an optimizer's own code makes the call.
        """
        comm = self._comm
        if comm.peer.finishing or comm.peer.aborting or threading.get_ident() != self._thread:
            return
        if name in _COMBINING:
            reject_reduced_gradients(comm, arguments)
            is_partial = group is dist.group.WORLD and comm.mistakes_node_for_job
            if is_partial and not (by_optimizer or self._belongs_to_parallelism(name)):
                raise ConfigError(
                    f"torch.distributed's {name}() covers only this machine, which has {group.size()} of the "
                    f"job's {comm.world_size} processes; for the whole job, use gossip.{_COMBINING[name]}() "
                    "and gossip.world_size, or gossip.estimate_mean() for a token count; if you mean this "
                    "machine, pass node_group=gossamer.node_group() to join()"
                )
        if self._compares_steps and group.size() == comm.world_size:
            self._compare_steps(name)

    def _belongs_to_parallelism(self, name: str) -> bool:
        """Returns whether FSDP2 or DDP within the node may be making the call."""
        node = self._comm.node
        if not (node and node.reduces_gradients):
            return False
        if node.sharded and name in ("all_gather", "reduce_scatter"):
            return True
        return torch._C._current_graph_task_id() != -1

    def _compare_steps(self, name: str) -> None:
        """Keeps a run with ``balance`` from hanging, with a barrier of the runtime that compares the steps.

        Balanced peers take different numbers of micro-batches in a step. A script that makes a collective
        call after every Nth batch, which is safe under DDP, therefore makes it in different steps. The first
        peer would wait in ``torch.distributed``, where the runtime cannot see it, and the others would wait
        for its next exchange.
        """
        peer = self._comm.peer
        # Any other barrier would let this peer go on to wait for a collective that nobody has called.
        call = f"torch.distributed's {name}()"
        with peer.calling(call), peer.guard():
            peer.group.barrier(f"{call} at step {peer.progress.job_step}")
