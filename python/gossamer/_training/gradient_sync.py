"""Takes the gradients from autograd to the state in which an optimizer may apply them."""

from collections.abc import Collection, Iterable

from torch import Tensor
from torch.optim import Optimizer

from .._checks.all_checks import Checks
from .._checks.privacy import is_private, require_local_gradients
from .._comm.communicator import Communicator
from .._comm.early_gradients import EarlyGradients
from .._comm.measures import measure_magnitudes
from .._comm.ready_gradients import GradientStamps, ReadyGradients
from .._comm.reducer import ExactReducer, Reducer
from .._comm.sync_mode import SyncMode
from .._comm.tensors import stored_values
from .._optim.estimators import Estimators
from .._optim.optimizer_set import OptimizerSet
from .._runtime.errors import ConfigError
from .buffers import BufferSync
from .model_guard import ModelGuard
from .node_barriers import NodeBarriers
from .step_state import Phase, StepState
from .sync_requests import PassKind, SyncRequests


class GradientHistory:
    """Tells what the script has done to the gradients since ``remember()``. PyTorch has no hooks for that."""

    def __init__(self, comm: Communicator) -> None:
        self._parameters = comm.flat.parameters
        self._indices = range(len(self._parameters))
        self._stamps = GradientStamps(self._parameters)
        self.remember()

    def remember(self) -> None:
        self._stamps.renew(self._indices)

    def present(self) -> set[int]:
        """Returns the indices of the parameters that had a gradient."""
        return self._stamps.present()

    def any_written(self) -> bool:
        """Returns whether the script has assigned a gradient, or modified one in place."""
        return bool(self._written())

    def assigned(self, indices: Collection[int]) -> bool:
        """Like ``any_written()``, but ignores the other parameters' gradients if they are merely cleared."""
        written = self._written()
        return not written.isdisjoint(indices) or self._stamps.cleared(written) != written

    def _written(self) -> set[int]:
        changed = self._stamps.changed(self._indices)
        return {index for index in changed if self._parameters[index].grad is not None}

    def replaced(self, indices: Iterable[int]) -> set[int]:
        """Returns those of the parameters whose ``grad`` is another object now."""
        return self._stamps.replaced(indices)

    def cleared(self, accumulated: int | None = None) -> set[int]:
        """Returns the indices of the parameters whose gradients the script has cleared.

        Args:
            accumulated: A parameter that has just received the first gradient of a new backward pass.
        """
        present = self.present()
        others = present - {accumulated}
        cleared = self._stamps.cleared(others)
        if accumulated is None or accumulated not in present:
            return cleared
        # Its old value is gone, but any write besides autograd's shows that it was cleared with the others.
        if (cleared or not others) and self._stamps.changed([accumulated], expected_writes=1):
            cleared.add(accumulated)
        return cleared


class GradientSync:
    """Reduces the gradients within the node, and over the peers if the step's ``SyncMode`` asks for that.

    A gradient is reduced once. It stays so until it is applied, skipped or replaced by a new one, even if a
    step ends in the meantime: a plain loop reveals that an optimizer has missed a step only in the next one.

    Args:
        broadcast_buffers: Whether an exact average carries rank 0's buffers.

    Attributes:
        requests: Which backward passes reduce.
        history: What the script has done to the gradients.
        node: Keeps the processes of a node in step.
    """

    def __init__(
        self,
        comm: Communicator,
        state: StepState,
        optimizers: OptimizerSet,
        estimators: Estimators,
        guard: ModelGuard,
        buffers: BufferSync,
        checks: Checks,
        broadcast_buffers: bool,
    ) -> None:
        self._comm = comm
        self._state = state
        self._optimizers = optimizers
        self._guard = guard
        self._buffers = buffers
        self._checks = checks
        self._norms = estimators.norms
        self.requests = SyncRequests()
        self.history = GradientHistory(comm)

        self._ready = ReadyGradients(comm.flat.parameters)
        self._exact_reducer = ExactReducer(comm, self._ready, broadcast_buffers)
        self._algorithm_reducer: Reducer = self._exact_reducer
        # The runtime averages the gradients of a plain all-reduce in the same way as those of an exact start.
        if comm.mixes_models or not comm.exchange.averages_exactly:
            self._algorithm_reducer = Reducer(comm, self._ready)
        comm.peer.cleanup.callback(self._algorithm_reducer.release)
        comm.peer.cleanup.callback(self._exact_reducer.buffers.release)
        self._early = EarlyGradients(comm, self._ready, self._exact_reducer.header_size)
        self.node = NodeBarriers(comm, guard, self._ready, self._early, estimators, self._reduce_for_others)

        self._sends = False  # whether the running backward pass sends gradients before its end
        self._sends_own = False  # whether these go to an exact average, and not to the node's sum
        self._collects = False  # whether the algorithm's reducer takes each gradient of that pass
        self._exchanged = False  # whether the algorithm has had this step's gradients; see SyncMode
        self._reported: set[Optimizer] = set()  # the optimizers whose gradients the runtime has compared
        self._unapplied: set[int] = set()  # the parameters whose reduced gradients still await their update
        self._clipped_leftovers = False  # whether the script has clipped the previous step's gradients

    @property
    def _reducer(self) -> Reducer:
        if self._comm.sync_mode is SyncMode.EXACT_START:
            return self._exact_reducer
        return self._algorithm_reducer

    @property
    def communicates(self) -> bool:
        """Whether a reduction involves other processes."""
        return self._comm.sync_mode.reduces_in_backward or self.node.reduces

    @property
    def needs_all_gradients(self) -> bool:
        """Whether an update must wait for the end of the backward pass."""
        return self._comm.sync_mode is not SyncMode.GOSSIP or self._comm.node is not None

    @property
    def has_final_values(self) -> bool:
        """Whether an optimizer could get the gradients as they are. Any window may turn out to be short."""
        return self._state.is_reduced or (self._state.phase is Phase.DEFERRED and not self.communicates)

    # During a backward pass

    def pass_kind(self) -> PassKind:
        """Returns the purpose of the running backward pass."""
        kind = self.requests.kind(self.communicates)
        node = self._comm.node
        if kind is PassKind.SYNCED and node:
            if not all(wrapper.require_backward_grad_sync for wrapper in node.wrappers):
                return PassKind.LOCAL
        return kind

    def begin_backward(self, is_last: bool) -> bool:
        """Returns whether the pass must call ``gradient_ready()``. See ``TrainingStep.begin_backward()``."""
        self._sends = self._sends_own = self._collects = False
        if not self.needs_all_gradients:
            return False
        reduces = self.communicates and self.pass_kind() is PassKind.SYNCED and self._state.completes_window
        # A hook must not wait for peers that may be blocked in a collective of their own backward pass.
        self._sends = reduces and is_last and not self._guard.may_block()
        if self._reducer is self._exact_reducer:
            self._sends_own = self._sends and not self._comm.node
        else:
            self._collects = self._algorithm_reducer.collects_gradients
        return self._sends or self._collects

    def gradient_ready(self, index: int) -> None:
        """Takes a parameter's new gradient. If the pass is going to reduce, sends what is complete."""
        if self._sends:
            self._ready.add(index)
            self.node.gradient_ready(index)
        if self._collects:
            self._algorithm_reducer.collect_gradient(index, self._sends)
        elif self._sends_own:
            self._early.begin()
            self._early.take(self._early.own_gradient)

    def end_backward(self, kind: PassKind) -> None:
        """Records the pass, and reduces the gradients if it completes an accumulation window."""
        completes_window = self._state.completes_window
        defers = kind is PassKind.SYNCED and not completes_window
        self._state.end_backward(is_training=kind is not PassKind.OTHER, defers=defers)
        self._forget_old_gradients()
        self.requests.end_backward()
        if kind is PassKind.SYNCED and completes_window:
            self.ensure_reduced()
        else:
            self.history.remember()
        self._reducer.end_backward()

    # Outside of a backward pass

    def assign_gradients(self) -> None:
        """Records new gradients that no backward pass has produced."""
        self._state.assign_gradients()
        self._forget_old_gradients()

    def _forget_old_gradients(self) -> None:
        self._unapplied.clear()
        self._clipped_leftovers = False

    def clip_leftovers(self, indices: Collection[int]) -> None:
        """Call before clipping gradients that the step which has ended has reduced, as to log their norm."""
        if not self._await_update(indices):
            self._clipped_leftovers = True

    def _await_update(self, indices: Collection[int]) -> bool:
        """Returns whether the step that has ended has reduced these gradients, and left them to the next."""
        if self._state.phase is not Phase.COUNTED or not indices:
            return False
        return self._unapplied.issuperset(indices) and not self.history.replaced(indices)

    # The reduction

    def ensure_reduced(self, indices: Collection[int] = ()) -> None:
        """Reduces the gradients, unless that has been done and there are no new ones since.

        The end of a backward pass, unscaling, clipping and ``optimizer.step()`` all call it.

        Args:
            indices: The parameters of the optimizer that needs the gradients, if any.

        Raises:
            ConfigError: The script has changed gradients that it could expect to be reduced already.
        """
        if self._state.is_reduced:
            return
        if not self._await_update(indices):
            self._reject_changes_in_short_window()
            self._reject_clipped_leftovers()
            self.reduce_now()
        self._state.reduce()

    def reduce_now(self) -> None:
        """Reduces the gradients without changing the phase, as a late update needs for assigned ones."""
        require_local_gradients(self._comm)
        if self.communicates:
            self._ready.note_unused()
            self.node.reduce()
            self._reduce_over_peers(is_first=self._state.reductions == 0)
            for check in self._checks:
                check.gradients_reduced()
        else:
            self._observe(self._sample())
        self._reported.clear()
        self._unapplied = set(range(len(self._comm.flat.parameters)))
        self.history.remember()

    def _reject_clipped_leftovers(self) -> None:
        """Raises ConfigError if gradients that were clipped as those of the last step turn out to be new."""
        if not (self._clipped_leftovers and self.communicates and self._comm.world_size > 1):
            return
        if self.history.present() - self.history.cleared():
            raise ConfigError(
                "clip_grad_norm_() saw no new gradients since the last step and so did not reduce them, but "
                "an optimizer now applies them; if a CUDA graph or a write through .data produces the "
                "gradients, run it under no_sync()"
            )

    def _reject_changes_in_short_window(self) -> None:
        if self._state.phase is not Phase.DEFERRED:
            return
        if self.communicates and self._comm.world_size > 1 and self.history.any_written():
            raise ConfigError(
                "this step has fewer backward passes than gradient_accumulation_steps or batches_per_step "
                f"declares ({self._state.window}), so the script has clipped or scaled gradients that were "
                "still local; call gossip.clip_grad_norm_() before anything else changes them, or remove "
                "that argument and run all passes of a step but the last under no_sync()"
            )

    def _reduce_for_others(self) -> None:
        self._reduce_over_peers(is_first=None)

    def _reduce_over_peers(self, is_first: bool | None) -> None:
        reducer = self._reducer
        if reducer is self._exact_reducer:
            if not self._comm.node and self._ready.any_outdated(self._early.taken):
                self._early.discard()
            self._early.reset()
            self._guard.check_in_backward()  # other peers may reach its collectives without a backward pass
        own = self._sample()
        if self._comm.sync_mode.reduces_in_backward:
            buffers = reducer.reduce(is_first)
            if buffers is not None:
                self._buffers.receive(buffers)
        self._observe(own)
        self._ready.clear()

    def _sample(self) -> Tensor | None:
        """Samples the gradients for the estimates of their norm, unless they must stay in this process."""
        if not self._norms.is_enabled or is_private(self._comm):
            return None
        return self._norms.read_samples()

    def _observe(self, own: Tensor | None) -> None:
        """Call after a reduction, with the samples of this peer's gradients."""
        if own is None:
            return
        mean = self._sample() if self._comm.sync_mode.reduces_in_backward else None
        self._norms.observe(own, mean, accumulates=self._state.passes > 1)

    # Around the update

    def mark_applied(self, indices: Collection[int]) -> None:
        """Call when an optimizer begins to update these parameters. Another step needs new gradients."""
        self._unapplied.difference_update(indices)
        self._norms.mark_applied(indices)

    def mark_skipped(self) -> None:
        """Call when the script gives up the gradients that no optimizer has applied."""
        self._unapplied.clear()

    def finalize(self, optimizer: Optimizer, indices: Collection[int]) -> None:
        """Shows the runtime the gradients that an optimizer is about to apply. A retry does not repeat it."""
        if self._comm.sync_mode.exchanges_in_step:
            self._exchange(optimizer)
        if self._comm.exchange.compares_gradients and optimizer not in self._reported:
            self._reported.add(optimizer)
            groups = []
            for index in indices:
                gradient = self._comm.flat.parameters[index].grad
                groups.append([] if gradient is None else [stored_values(gradient)])
            self._comm.exchange.applied_gradient(measure_magnitudes(groups)())

    def _exchange(self, optimizer: Optimizer) -> None:
        algorithm = self._comm.run.algorithm
        if self._exchanged and self._state.passes:
            raise ConfigError(
                f"{algorithm} processes gradients once per step with these settings; finish all backward "
                "passes before the first optimizer.step(), or use d-psgd or plain all-reduce"
            )
        if getattr(optimizer, "grad_scale", None) is not None:
            raise ConfigError(f"{algorithm} needs unscaled gradients; call scaler.unscale_() before step()")
        if self._exchanged:
            return
        lr = self._optimizers.lr()
        relative_lrs = []
        if self._comm.sync_mode is SyncMode.CORRECTED_GOSSIP:
            relative_lrs = self._optimizers.relative_lrs(lr)
        self._reducer.exchange_for_step(lr, relative_lrs)
        self._exchanged = True
        self.history.remember()

    def finalize_skipped(self) -> None:
        """Gives an algorithm that needs gradients in every step zeros instead."""
        if self._comm.sync_mode.exchanges_in_step and not self._exchanged:
            self._reducer.exchange_zeros()
            self._exchanged = True

    def end_step(self) -> None:
        self._clipped_leftovers = False
        self.requests.end_step(self._state.has_backward)
        self._exchanged = False
        self._reported.clear()
        self._early.reset()
        if self._reducer is not self._exact_reducer:
            self._exact_reducer.buffers.release()
        if not self.node.reduces:  # a node has yet to complete the reduction of a pass that has failed
            self._ready.clear()
