"""Catches the collectives of ``torch.distributed`` that would give a wrong result, leak or hang."""

import contextlib
import dataclasses
import os
import sys
import threading
from typing import Any

import torch
import torch.distributed as dist

from .._checks.privacy import is_private, reject_reduced_gradients
from .._comm.communicator import Communicator
from .._comm.patches import observe_collectives
from .._runtime.peer import WorkerHandle
from .._runtime.refusals import Refusals

# The collectives whose result combines the values of all ranks, and the method of Gossip that replaces each.
_COMBINING = {
    "all_reduce": "all_reduce",
    "reduce": "all_reduce",
    "reduce_scatter": "all_reduce",
    "all_gather": "all_gather",
    "gather": "all_gather",
}
_after_finish = contextlib.ExitStack()


def forget_finished_job() -> None:
    """Call before joining, because the new job decides what the default group is for."""
    _after_finish.close()


@dataclasses.dataclass(frozen=True)
class _Machine:
    """This peer's part of the job. It outlives the job, and so must not refer to the model."""

    size: int
    world_size: int
    reduces_gradients: bool  # with FSDP2 or DDP
    is_sharded: bool
    refusals: Refusals

    def reject_partial_result(self, name: str, group: dist.ProcessGroup, remedy: str) -> None:
        """Raises ConfigError if the script combines values over a default group of only this machine."""
        if group is dist.group.WORLD and group.size() <= self.size and not self._may_be_parallelism(name):
            self.refusals.refuse(
                f"torch.distributed's {name}() covers only this machine, which has {group.size()} of the "
                f"job's {self.world_size} processes; for the whole job, {remedy}; if you mean this machine, "
                "pass node_group=gossamer.node_group() to join()"
            )

    def _may_be_parallelism(self, name: str) -> bool:
        """Returns whether FSDP2 or DDP within the node may be making the call."""
        if not self.reduces_gradients:
            return False
        if self.is_sharded and name in ("all_gather", "reduce_scatter"):
            return True
        return torch._C._current_graph_task_id() != -1


class ForeignCollectives:
    """Inspects the collectives that this process starts while it trains, and afterwards."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._thread = threading.get_ident()  # the worker is not thread-safe
        self._compares_steps = comm.peer.worker.balanced() and comm.group.size > 1 and not comm.run.elastic
        node = comm.node
        self._machine = _Machine(
            comm.node_size,
            comm.world_size,
            reduces_gradients=bool(node and node.reduces_gradients),
            is_sharded=bool(node and node.sharded),
            refusals=comm.peer.refusals,
        )
        launched = os.environ.get("WORLD_SIZE", "")
        self._launched_world = int(launched) if launched.isdecimal() else 0

    @property
    def needs_calls(self) -> bool:
        """Whether ``check()`` may refuse a collective before the next backward pass has ended."""
        if self._compares_steps or self._comm.mistakes_node_for_job:
            return True
        # FSDP2 reduces gradients during the first pass after make_private().
        return "opacus" in sys.modules and (self._machine.is_sharded or is_private(self._comm))

    @property
    def awaits_default_group(self) -> bool:
        """Whether the script may yet create a default group of only this machine, and take it for the job."""
        machine = self._machine
        if self._launched_world > machine.size or machine.world_size == machine.size:
            return False
        return not (self._comm.expects_node_world or dist.is_initialized())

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
            if comm.mistakes_node_for_job and not by_optimizer:
                remedy = (
                    f"use gossip.{_COMBINING[name]}() and gossip.world_size, or gossip.estimate_mean() for a "
                    "token count"
                )
                self._machine.reject_partial_result(name, group, remedy)
        if self._compares_steps and group.size() == comm.world_size:
            self._compare_steps(name)

    def check_after_finish(self) -> None:
        """Goes on refusing a default group of only this machine, until ``forget_finished_job()``."""
        is_partial = self._comm.mistakes_node_for_job or (self._launched_world and self.awaits_default_group)
        if WorkerHandle.simulated or not is_partial:
            return
        machine, caller = self._machine, (os.getpid(), self._thread)

        def check(name: str, group: dist.ProcessGroup, _: Any) -> None:
            if name in _COMBINING and (os.getpid(), threading.get_ident()) == caller:
                remedy = (
                    f"call gossip.{_COMBINING[name]}() before finish(), inside `with "
                    "gossip.averaged_model():` if it measures the final model"
                )
                machine.reject_partial_result(name, group, remedy)

        _after_finish.enter_context(observe_collectives(torch.compiler.disable(check)))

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
