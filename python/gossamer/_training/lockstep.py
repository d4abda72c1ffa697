"""Keeps the processes of a node in step, although they may skip steps or exhaust data at different times."""

import contextlib
import math
from collections.abc import Callable, Iterator

import torch

from .._comm.communicator import Communicator
from .._comm.early_gradients import EarlyGradients
from .._comm.local_group import Call, Meeting
from .._comm.node_reducer import NodeReducer
from .._comm.tensors import float_chunks
from .._optim.batch_statistics import BatchStatistics


class Lockstep:
    """Averages the gradients within a node that has no DDP or FSDP2 wrapper. Otherwise it does nothing.

    Each process exchanges a slice of the model, so all must take part in every step of the node. They meet
    before each reduction, step and step boundary. One that has no gradient contributes zeros, as under DDP's
    ``join()``, and receives the updated model from one that has.

    Args:
        comm: The peer's communicator.
        check_model: Runs the collectives that other processes may reach without a backward pass.
        reduce_over_peers: Completes a reduction, once the gradients are the node's mean.
        early: Starts that reduction during the backward pass, if possible.
        statistics: Those of the combined batch.

    Attributes:
        reduces: Whether this object averages the gradients.
    """

    def __init__(
        self,
        comm: Communicator,
        check_model: Callable[[], None],
        reduce_over_peers: Callable[[], None],
        early: EarlyGradients,
        statistics: BatchStatistics,
    ) -> None:
        self._early, self._statistics = early, statistics
        self._comm, self._check_model, self._reduce_over_peers = comm, check_model, reduce_over_peers
        node = comm.node
        self.reduces = node is not None and not node.reduces_gradients
        if node and self.reduces:
            self._group = node.group
            self._reducer = NodeReducer(node.group, comm.flat.parameters, self._complete_pending)
        self._pending: Meeting | None = None  # announces a reduction that has not sent anything yet
        # The buckets of a wrapped submodule could interleave with these in a different order in each process.
        self._overlaps = self.reduces and not (node and node.wrappers)
        # Every call of an elastic node's worker is collective, so its processes cannot stand in for each
        # other.
        self._follows = self._overlaps and not comm.peer.worker.elastic
        self._reduced = False  # this process has its own gradients in the current step
        self._behind = False  # it has missed a reduction of the current step
        self._finishing = False
        self._boundary_step = -1

    def gradient_ready(self, index: int) -> None:
        """Takes a parameter's gradient in a backward pass that will reduce."""
        if self._overlaps:
            self._start()
            self._reducer.gradient_ready(index)
            self._early.take(self._reducer.early_mean)

    def reduce(self) -> None:
        """Averages the gradients within the node, and then runs the algorithm's reduction, if any."""
        if self.reduces:
            with self._comm.peer.guard():
                self._start()
                if self._reducer.finish() & self._early.taken:
                    self._early.discard()
            self._reduced = True
        self._reduce_over_peers()

    def begin_mean(self, name: str) -> None:
        """Call before ``BatchStatistics.mean()``, so that processes that have finished take part in it."""
        if self._follows:
            self._complete_pending()
            if any(self._complete(self._group.start_meeting(Call.MEAN))[1]):
                self._group.all_gather(name)

    def end_step(self) -> None:
        """Call before the exchange. Afterwards, all processes of the node have the same model."""
        if self._follows:
            self._complete_step(self._meet(Call.STEP)[1])

    def enters_boundary(self) -> bool:
        """Returns whether to run the worker's step boundary, which the node's processes do equally often."""
        if not self._follows or self._finishing:
            return True
        previous, self._boundary_step = self._boundary_step, self._comm.peer.worker.steps
        if previous != self._boundary_step:
            self._meet(Call.BOUNDARY)
        return previous != self._boundary_step

    def follow(self, own: Call) -> Iterator[Call]:
        """Yields each call that this process must make for others, until none is short of call ``own``."""
        self._finishing = True
        while self._follows:
            call, behind = self._meet(own)
            if call == own:
                break
            if call == Call.STEP:
                self._complete_step(behind)
            yield call
        self._finishing, self._boundary_step = own == Call.FINISH, self._comm.peer.worker.steps

    def _start(self) -> None:
        if self._reducer.started:
            return
        if self._follows:
            self._check_model()
        # The others may be waiting for this process in a collective of the script's backward pass.
        with self._comm.peer.guard(recoverable=False):
            self._pending = self._announce(Call.GRADIENTS)
        self._begin()

    def _complete_pending(self) -> None:
        meeting, self._pending = self._pending, None
        if meeting:
            with self._comm.peer.guard(recoverable=False):
                self._complete(meeting)

    def _begin(self) -> None:
        # A process without gradients begins too, or its counterparts on other nodes could not overlap.
        if self._overlaps:
            self._early.begin()
        self._reducer.start()

    def _meet(self, own: Call) -> tuple[Call, list[int]]:
        """Takes part in others' reductions, and returns the node's next call and the lagging processes."""
        with self._comm.peer.guard(recoverable=False):
            if self._reducer.started:  # an exception has ended the backward pass
                self._early.discard()
                self._reduce_for_others()
            while True:
                leading, behind = self._complete(self._announce(own))
                if leading == Call.GRADIENTS:
                    self._begin()
                    self._reduce_for_others()
                elif leading == Call.MEAN:
                    name = next(name for name in self._group.all_gather(None) if name is not None)
                    self._statistics.mean(torch.zeros((), device="cpu"), name)
                else:
                    return leading, behind

    def _announce(self, own: Call) -> Meeting:
        return self._group.start_meeting(own, self._behind or self._finishing)

    def _complete(self, meeting: Meeting) -> tuple[Call, list[int]]:
        # The watchdog of the process that is late decides whether it hangs.
        calls, behind = self._group.complete_meeting(
            meeting, lambda: self._comm.peer.extend_timeout(math.inf)
        )
        leading, others = max(calls), set(calls) - {max(calls)}
        may_follow = {Call.FINISH, Call.LOOP_END, *([Call.STEP] if leading == Call.GRADIENTS else [])}
        if leading == Call.COLLECTIVE or others - (may_follow if self._follows else set()):
            raise self._group.mismatch(calls)
        return leading, behind

    def _reduce_for_others(self) -> None:
        self._behind = True
        # The others' gradients include the mean of this step's earlier passes, so this process's must too.
        with contextlib.nullcontext() if self._reduced else self._without_gradients():
            self._reducer.finish()
            self._reduce_over_peers()

    @contextlib.contextmanager
    def _without_gradients(self) -> Iterator[None]:
        parameters = self._comm.flat.parameters
        gradients = [parameter.grad for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.grad = gradient

    def _complete_step(self, behind: list[int]) -> None:
        self._reduced = self._behind = False
        if not any(behind):
            return
        source, flat = behind.index(min(behind)), self._comm.flat
        with self._comm.worker(recoverable=False) as worker:
            flat.read(keep_rounding_error=self._comm.mixes_models)
            for chunk in float_chunks(flat.segments):
                self._group.broadcast(chunk, source)
            flat.write()
            # The processes combine their gradient statistics, and expect each other to have some.
            estimator = self._group.all_gather(worker.save_lr_scale())[source]
            if behind[self._group.rank]:
                worker.load_lr_scale(estimator, True)
            self._statistics.copy_norms(source, bool(behind[self._group.rank]))
