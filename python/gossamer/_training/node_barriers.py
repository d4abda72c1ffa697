"""Keeps the processes of a node in step, although they may skip steps or exhaust data at different times."""

import contextlib
import enum
import math
from collections.abc import Callable, Iterator

import torch

from .._comm.communicator import Communicator
from .._comm.early_gradients import EarlyGradients
from .._comm.local_group import Call
from .._comm.node_messages import Gathering
from .._comm.node_reducer import NodeReducer
from .._comm.ready_gradients import ReadyGradients
from .._comm.tensors import float_chunks
from .._optim.estimators import Estimators
from .._runtime.errors import ConfigError
from .model_guard import ModelGuard

_OTHER_PASSES = "run backward passes that are not for training under no_sync()"


class _Status(enum.IntFlag):
    """What a process tells the others about its current step."""

    CONTRIBUTED = 1  # a reduction has had its own gradients
    DISCARDED = 2  # the script has cleared the result of that reduction
    SKIPPED = 4  # it ends the step without an update
    MISSED = 8  # it has had no gradients for a reduction, or has finished training
    LAST = 16  # its update ends the step


_NO_STATUS = _Status(0)


class NodeBarriers:
    """Averages the gradients within a node that has no DDP or FSDP2 wrapper. Otherwise it does nothing.

    Each process exchanges a slice of the model, so all must take part in every step of the node. A barrier
    precedes each reduction and update. A process that has no gradient contributes zeros, as under DDP's
    ``join()``, and receives the updated model from one that has.

    Args:
        comm: The peer's communicator.
        guard: Runs the collectives that other processes may reach without a backward pass.
        ready: The gradients of the running backward pass.
        early: Starts the average over the peers during that pass, if possible.
        estimators: Those of this process.
        reduce_for_others: Completes a reduction that other processes have begun, after the node's mean.

    Attributes:
        reduces: Whether this object averages the gradients.
    """

    def __init__(
        self,
        comm: Communicator,
        guard: ModelGuard,
        ready: ReadyGradients,
        early: EarlyGradients,
        estimators: Estimators,
        reduce_for_others: Callable[[], None],
    ) -> None:
        self._comm = comm
        self._guard = guard
        self._early = early
        self._estimators = estimators
        self._reduce_over_peers = reduce_for_others
        self.reduces = False
        self._follows = False  # whether a process can stand in for the others, and reduce during its pass
        node = comm.node
        if node and not node.reduces_gradients:
            self.reduces = True
            self._group = node.group
            self._reducer = NodeReducer(node.group, comm.flat.parameters, ready, self._complete_pending)
            # The buckets of a wrapped submodule could interleave with these differently in each process.
            self._follows = not node.wrappers
        self._pending: Gathering | None = None  # announces a reduction that has not sent anything yet
        self._status = _NO_STATUS
        self._share_corrections: Callable[[], None] | None = None  # set while only their owners have them
        self._finishing = False
        self._last_boundary: tuple[int, int] | None = None

    def gradient_ready(self, index: int) -> None:
        """Takes a parameter's gradient in a backward pass that will reduce."""
        if not self._follows:
            return
        if not self._reducer.started:
            self._start()
        self._reducer.send_complete_buckets(index)
        if self._early.missing:
            self._early.take(self._reducer.early_mean)

    def reduce(self) -> None:
        """Replaces the gradients with their mean over the node."""
        if not self.reduces:
            return
        with self._comm.peer.guard():
            if not self._reducer.started:
                self._start()
            revised = self._reducer.finish()
            if revised & self._early.taken:
                self._early.discard()
        self._complete_lookahead()
        self._status = (self._status | _Status.CONTRIBUTED) & ~_Status.DISCARDED

    def note_discarded(self) -> None:
        """Call when the script has cleared gradients in the middle of a step."""
        if _Status.CONTRIBUTED in self._status:
            self._status |= _Status.DISCARDED

    def begin_mean(self, name: str) -> None:
        """Call before ``BatchStatistics.mean()``, so that processes that have finished take part in it."""
        if not self._follows:
            return
        self._complete_pending()
        _, statuses = self._complete(self._group.start_barrier(Call.MEAN))
        if any(statuses):  # only the followers announce a status
            self._group.all_gather(name)

    def all_update(self, share_corrections: Callable[[], None], is_last: bool) -> bool:
        """Returns whether all processes are about to make the same update. Call it before a lookahead.

        If they are not, none of them may look ahead. ``end_step()`` then copies one process's model to the
        others, which would erase their corrections. A process would also wait for other nodes, while those
        wait for the rest of its own node.

        Args:
            share_corrections: Gathers the corrected slices in all processes. It is called if the step has
                another reduction, because a process that misses that one causes such a copy too.
            is_last: Whether the step ends with this update. If it does for all, no further barrier follows.
        """
        if not self._follows:
            return True
        calls, statuses = self._barrier(Call.UPDATE, _Status.LAST if is_last else _NO_STATUS)
        if set(calls) != {Call.UPDATE} or any(_Status.MISSED in status for status in statuses):
            return False
        self._share_corrections = share_corrections
        if all(_Status.LAST in status for status in statuses):
            self._group.enter_section(Call.UPDATE)
        return True

    def _complete_lookahead(self) -> None:
        share, self._share_corrections = self._share_corrections, None
        if share:
            share()

    def end_step(self, has_updated: bool) -> None:
        """Call before the exchange. Afterwards, all processes of the node have the same model."""
        # If the section is still open, all processes have agreed before the update that it ends the step.
        if self._follows and self._group.leave_section():
            self._share_corrections = None
        elif self._follows:
            if not has_updated:
                self._status |= _Status.SKIPPED
            _, statuses = self._barrier(Call.STEP)
            self._copy_model_to_lagging(statuses)
        self._status = _NO_STATUS

    def between_steps(self, needs_barrier: bool) -> bool:
        """Runs the worker's step boundary, and returns whether training goes on.

        Processes that have finished must take part in its collectives. They learn of it from the first one.

        Args:
            needs_barrier: Whether they are needed even if there is none, as for an evaluation.
        """
        if not self._follows or self._finishing:
            return self._comm.between_steps()
        if self._position() == self._last_boundary and not self._comm.progress.in_dry_run:
            return True
        self._last_boundary = self._position()
        if needs_barrier or self._comm.run.elastic:
            self._barrier(Call.BOUNDARY)
            return self._comm.between_steps()
        self._group.enter_section(Call.BOUNDARY, self._without_timeout)
        try:
            return self._comm.between_steps()
        finally:
            self._group.leave_section()

    def follow(self, own: Call) -> Iterator[Call]:
        """Yields each call that this process must make for the others, until all have reached ``own``."""
        self._finishing = True
        while self._follows:
            calls, statuses = self._barrier(own)
            call = max(calls)
            if call == own:
                break
            if call == Call.STEP:
                self._copy_model_to_lagging(statuses)
                self._status = _NO_STATUS
            yield call
        self._finishing = own == Call.FINISH
        self._last_boundary = self._position()

    def _position(self) -> tuple[int, int]:
        """Identifies a step boundary. A node that rejoins may return to an earlier step."""
        return self._comm.progress.rejoins, self._comm.progress.steps

    def _start(self) -> None:
        """Announces a reduction."""
        if self._follows:
            self._guard.check_in_backward()
        # This does not wait, because the others may be blocked in a collective of the script's backward pass.
        with self._comm.peer.guard(recoverable=False):
            self._pending = self._announce(Call.GRADIENTS)
        self._begin()

    def _complete_pending(self) -> None:
        barrier = self._pending
        self._pending = None
        if barrier:
            with self._comm.peer.guard(recoverable=False):
                self._complete(barrier)

    def _begin(self) -> None:
        # A process without gradients begins too, or its counterparts on other nodes could not overlap.
        if self._follows:
            self._early.begin()
        self._reducer.start()

    def _barrier(self, own: Call, extra: _Status = _NO_STATUS) -> tuple[list[Call], list[_Status]]:
        """Takes part in others' reductions. Returns the next call and the status of each process."""
        with self._comm.peer.guard(recoverable=False):
            # Another node must not wait for this process to clip, because this one may be waiting for it.
            self._comm.rule.enter_barrier()
            if self._reducer.started:  # an exception has ended the backward pass
                self._early.discard()
                self._reduce_for_others()
            while True:
                calls, statuses = self._complete(self._announce(own, extra))
                leading = max(calls)
                if leading == Call.GRADIENTS:
                    self._begin()
                    self._reduce_for_others()
                elif leading == Call.MEAN:
                    name = next(name for name in self._group.all_gather(None) if name is not None)
                    self._estimators.statistics.mean(torch.zeros((), device="cpu"), name)
                elif leading != Call.UPDATE or own == Call.UPDATE:
                    return calls, statuses

    def _announce(self, own: Call, extra: _Status = _NO_STATUS) -> Gathering:
        status = self._status | extra
        if self._finishing:
            status |= _Status.MISSED
        return self._group.start_barrier(own, int(status))

    def _without_timeout(self) -> contextlib.AbstractContextManager[None]:
        """The watchdog of the process that is late decides whether it hangs."""
        return self._comm.peer.extend_timeout(math.inf)

    def _complete(self, barrier: Gathering) -> tuple[list[Call], list[_Status]]:
        """Returns the call and the status of each process. Raises ConfigError if the calls cannot be matched.

        The greatest call leads: it runs first, and the processes with other calls wait for it.
        """
        calls, values = self._group.complete_barrier(barrier, self._without_timeout)
        statuses = [_Status(value) for value in values]
        leading = max(calls)
        may_wait = {leading}
        if self._follows:
            may_wait |= {Call.FINISH, Call.LOOP_END}
        if self._follows and leading in (Call.GRADIENTS, Call.UPDATE):
            may_wait |= {Call.STEP, Call.UPDATE}
        if leading == Call.COLLECTIVE or not may_wait.issuperset(calls):
            error = self._group.mismatch(calls)
            if Call.GRADIENTS in calls:
                raise ConfigError(f"{error}; {_OTHER_PASSES}")
            raise error
        if leading == Call.GRADIENTS:
            self._reject_mixed_passes(calls, statuses)
        return calls, statuses

    def _reject_mixed_passes(self, calls: list[Call], statuses: list[_Status]) -> None:
        """A pass that one process has discarded was not for training, so no other may keep its gradients."""
        discarding, keeping = [], []
        for rank, call, status in zip(self._group.ranks, calls, statuses, strict=True):
            if call == Call.GRADIENTS and _Status.DISCARDED in status:
                discarding.append(rank)
            elif status & ~_Status.LAST == _Status.CONTRIBUTED:
                keeping.append(rank)
        if discarding and keeping:
            raise ConfigError(
                f"rank {discarding[0]} has discarded a backward pass, but its gradients were averaged with "
                f"those that rank {keeping[0]} trains on; {_OTHER_PASSES}, and call gossip.skip_step() to "
                "skip a step"
            )

    def _reduce_for_others(self) -> None:
        with contextlib.ExitStack() as stack:
            # The others' gradients include the mean of this step's earlier passes, so these must too.
            if _Status.CONTRIBUTED not in self._status:
                stack.enter_context(self._without_gradients())
            self._status |= _Status.MISSED
            self._reducer.finish()
            self._complete_lookahead()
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

    def _copy_model_to_lagging(self, statuses: list[_Status]) -> None:
        """Gives all processes the model and the estimates of the first one that has done the most."""
        self._share_corrections = None  # the exchange gathers the slices
        lags = [status & (_Status.SKIPPED | _Status.MISSED) for status in statuses]
        if set(lags) in ({_NO_STATUS}, {_Status.SKIPPED}):  # all have done the same
            return
        source, flat = lags.index(min(lags)), self._comm.flat
        with self._comm.guard(recoverable=False):
            flat.read(keep_rounding_error=self._comm.mixes_models)
            for chunk in float_chunks(flat.segments):
                self._group.broadcast(chunk, source)
            flat.write()
            self._estimators.copy_within_node(source, lags[self._group.rank] != lags[source])
