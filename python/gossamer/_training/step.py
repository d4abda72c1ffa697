"""One training step, in the order in which it happens. ``hooks.py`` reports the script's calls to it."""

import contextlib
import math
import weakref
from collections.abc import Callable, Collection, Hashable
from typing import SupportsFloat, cast

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.optim import Optimizer

from .._checks.all_checks import Checks
from .._checks.privacy import reject_shared_norm, require_local_gradients
from .._comm.communicator import Communicator
from .._comm.gpu_memory import reserve_optimizer_state
from .._comm.measures import are_finite
from .._comm.tensors import is_capturing, stored_values
from .._core import Reporter
from .._optim.batch_statistics import Clipping
from .._optim.estimator import Update
from .._optim.estimators import Estimators
from .._optim.groups import known_groups, updated_groups
from .._optim.moments import average_moments
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import parameters_of
from .._runtime.errors import ConfigError
from .._runtime.loop import ExplicitLoop
from .._state.replica import ModelReplica
from .._state.state import TrainingState
from .buffers import BufferSync
from .gradient_sync import GradientSync
from .losses import LogPosition, LossLog
from .model_guard import ModelGuard
from .overflow import OverflowTracker
from .step_state import Phase, StepState

_UNANNOUNCED_SKIP = (
    "the loop has discarded its gradients after clip_grad_norm_(), but the other peers may be waiting for "
    "this step; call gossip.skip_step() in place of optimizer.step(), or iterate with gossip.steps(N)"
)


class TrainingStep:
    """Owns the current step, from its first gradient to the exchange of the model.

    The main path is ``begin_backward()``, ``end_backward()``, ``clip()``, ``begin_optimizer()``,
    ``before_update()``, ``after_update()``, ``end_optimizer()`` and ``_end_step()``. The methods after it
    cover steps that no optimizer ends. All of them lead to ``_end_step()``.

    Args:
        after_step: Called at the very end of each step.
        accumulation_steps: See ``Gossip``, which also describes the remaining arguments.

    Attributes:
        state: The phase of the step.
        sync: Reduces the gradients.
        losses: Attributes logged values to their steps.
        taken: The steps that this process has ended, unlike the worker's count.
        discards: How often a backward pass or an iteration has found the earlier gradients cleared.
        optimizer_calls: How often the script has called ``step()``, also in vain.
        updated_in_iteration: Whether an optimizer has run in this iteration of an explicit loop.
    """

    def __init__(
        self,
        comm: Communicator,
        reporter: Reporter,
        optimizers: OptimizerSet,
        estimators: Estimators,
        replica: ModelReplica,
        saved_state: TrainingState,
        guard: ModelGuard,
        buffers: BufferSync,
        checks: Checks,
        loop: ExplicitLoop,
        *,
        after_step: Callable[[], None],
        accumulation_steps: int,
        broadcast_buffers: bool,
        check_overflow: bool | None,
    ) -> None:
        self._comm = comm
        self._reporter = reporter
        self._optimizers = optimizers
        self._estimators = estimators
        self._replica = replica
        self._saved_state = saved_state
        self._guard = guard
        self._buffers = buffers
        self._checks = checks
        self._loop = loop
        self._after_step = after_step
        self.state = StepState(optimizers.turns, accumulation_steps)
        self.sync = GradientSync(
            comm, self.state, optimizers, estimators, guard, buffers, checks, broadcast_buffers
        )
        self._overflows = OverflowTracker(comm, self.state, optimizers, check_overflow)
        self.losses = LossLog(comm.peer)
        self.taken = 0
        self.discards = 0
        self.optimizer_calls = 0
        self.updated_in_iteration = False
        self._script_mixed = False  # it has exchanged values with its neighbours after the last step
        self._last_lr = math.nan
        self._with_memory: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # those whose state fits
        self._balanced = comm.peer.worker.balanced()
        self._joined_with = accumulation_steps
        self._asked_for_count_in: int | None = None  # the value of ``taken`` at the last micro_batches()

    @property
    def last_lr(self) -> float:
        """The largest learning rate of the last step, or NaN."""
        return self._last_lr

    @property
    def estimators(self) -> Estimators:
        """What this peer knows about the gradients of the others."""
        return self._estimators

    # The step's micro-batches

    def micro_batches(self) -> int:
        """Implements ``Gossip.micro_batches``."""
        self._asked_for_count_in = self.taken
        return self.state.batches or self._planned_batches()

    @property
    def nominal_batches(self) -> int:
        """The ``gradient_accumulation_steps`` of ``join()``."""
        return self._joined_with

    def _planned_batches(self) -> int:
        """A dealt dataset deviates from this peer's share so that its epochs keep their number of steps."""
        count_dealt_batches = self._saved_state.shares.count_dealt_batches
        if count_dealt_batches is not None:
            return count_dealt_batches()
        return self._comm.peer.worker.micro_batches()

    def set_batches_per_step(self, count: int) -> None:
        """With ``balance``, makes ``count`` the nominal one. Raises ConfigError if ``join()`` had another."""
        if not self._balanced:
            return
        if self._joined_with not in (1, count):
            raise ConfigError(
                f"with balance, all steps need the same mean number of micro-batches, but the loop uses "
                f"{count} and gradient_accumulation_steps is {self._joined_with}; make them equal"
            )
        with self._comm.guard():
            self._comm.peer.worker.set_nominal_micro_batches(count)

    def declare_batches(self, count: int, per_step: int) -> None:
        """This step has received ``count`` batches, of which a step has ``per_step`` on average."""
        self.state.batches = count
        # With another gradient_accumulation_steps, the script has said that its passes are not the batches.
        if self._balanced or self._joined_with in (1, per_step):
            self.state.declared_passes = count

    def _require_own_count(self) -> None:
        """A loop that ignores its count would get the weight and the time of another batch."""
        if not self._balanced or self.state.batches:
            return
        passes, count = self.state.passes, self._planned_batches()
        if self._asked_for_count_in is not None and passes == count:
            return
        # The script may have combined the micro-batches into one pass, or may assign its gradients.
        if self._asked_for_count_in == self.taken and passes <= 1:
            return
        raise ConfigError(
            f"with balance, the loop must follow gossip.micro_batches, which is {count} in this step, but it "
            f"has run {passes} backward passes without doing so; accumulate in `for _ in "
            "range(gossip.micro_batches)` with one backward pass each, and keep dividing the loss by "
            "gradient_accumulation_steps"
        )

    # The backward pass

    def before_scaling(self, scaler: GradScaler) -> None:
        """GradScaler is about to scale a loss, so it may skip an optimizer from now on."""
        self._overflows.note_scaler()
        if not is_capturing(self._comm.flat.device):  # every replay would load the saved scale again
            self._saved_state.scalers.before_scaling(scaler)

    def begin_backward(self, first: int, is_nested: bool, is_last: bool) -> Callable[[int], None] | None:
        """A pass has accumulated its first gradient. Returns what to call with the index of each, if needed.

        Args:
            first: The index of that parameter.
            is_nested: Whether another pass has begun and not ended, as with reentrant checkpointing.
            is_last: False if further passes may add to the gradients before ``end_backward()``.
        """
        require_local_gradients(self._comm)
        if not is_nested:
            self._notice_discarded_gradients(first)
        if self._balanced:
            self.state.accumulation_steps = self._planned_batches()
        takes_gradients = self.sync.begin_backward(is_last)
        if self._checks.per_gradient:
            return self.on_gradient
        return self.sync.gradient_ready if takes_gradients else None

    @property
    def reads_gradients_in_backward(self) -> bool:
        """Whether the calls for a sharded gradient may need its values before the pass has ended."""
        return bool(self._checks.per_gradient) or not self._comm.peer.active

    def on_gradient(self, index: int) -> None:
        """Passes on a new gradient while some checks still look at single ones."""
        for check in self._checks.per_gradient:
            check.gradient_accumulated(index)
        self.sync.gradient_ready(index)
        for check in self._checks.per_gradient:
            check.gradient_collected(index)

    def end_backward(self, indices: Collection[int]) -> None:
        """A backward pass has ended. It has given gradients to the parameters with these indices."""
        for check in self._checks:
            check.backward_ended(indices)
        self.sync.end_backward(self.sync.pass_kind())
        self._end_overflowed_turns(indices)

    def before_unscaling(self, scaler: GradScaler, optimizer: Optimizer) -> None:
        """GradScaler is about to look for overflows. It must see them all, even if the window was short."""
        if scaler.is_enabled():
            self._overflows.note_scaler()  # a CUDA graph may have scaled the loss
        self.end_replays()
        self._end_short_window()
        if scaler.is_enabled():
            self._saved_state.scalers.before_unscaling(scaler, optimizer)

    def end_replays(self) -> None:
        """Does what the end of a backward pass would have done, if the script has replayed a CUDA graph.

        A graph runs no hooks. The script announces it with a ``no_sync()`` block that has no visible pass.
        """
        flat = self._comm.flat
        if flat.device.type != "cuda" or not self.sync.requests.take_replay():
            return
        indices = range(len(flat.parameters))
        if not self._have_gradients(indices):
            return
        if self.sync.history.any_written():  # as after the passes that warm up for a capture
            self.state.discard()
        self.sync.assign_gradients()
        for optimizer in list(self.state.overflowed):  # that was in the previous step
            self._overflows.forget(optimizer)
        self.sync.ensure_reduced()
        self._end_overflowed_turns(indices)

    def _end_short_window(self) -> None:
        """Does what the last backward pass of a full window would have done."""
        if self.state.phase is Phase.DEFERRED:
            self.sync.ensure_reduced()
            self._end_overflowed_turns(())

    def _end_overflowed_turns(self, indices: Collection[int]) -> None:
        for optimizer in self._overflows.after_backward(indices, self.sync.has_final_values):
            self._require_trainable()
            self.sync.finalize_skipped()
            self.sync.mark_skipped()
            self._end_turns([optimizer])

    # Statistics of the combined batch

    def estimate_mean(self, value: Tensor, name: str) -> Tensor:
        """Implements ``Gossip.estimate_mean()``."""
        self.sync.node.begin_mean(name)
        mean = self._estimators.statistics.mean(value, name)
        for check in self._checks:
            check.mean_estimated(mean)
        return mean.value

    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Tensor:
        """Implements ``Gossip.clip_grad_norm_()``, and PyTorch's function under the update rule."""
        reject_shared_norm(self._comm)
        statistics = self._estimators.statistics
        indices = statistics.validate_clipping(parameters, norm_type)
        self.end_replays()
        self._end_short_window()
        if not self._belong_to_counted_step(indices):
            self._reduce_for_clipping(indices)
        in_step = self.state.phase is not Phase.COUNTED
        has_overflowed = not in_step and bool(self.state.overflowed)
        clipping = statistics.clip(
            indices, max_norm, norm_type, in_step=in_step, has_overflowed=has_overflowed
        )
        self.sync.history.remember()
        self.note_clipping(clipping)
        return clipping.norm

    def note_clipping(self, clipping: Clipping) -> None:
        """Tells the checks that this change of the gradients is not the script's own."""
        for check in self._checks:
            check.gradients_clipped(clipping)

    def _reduce_for_clipping(self, indices: list[int]) -> None:
        history = self.sync.history
        if not self.state.has_backward and self._must_announce_skip():
            previous = history.present()
            if previous and history.replaced(previous) == previous:  # assigned anew
                raise ConfigError(_UNANNOUNCED_SKIP)
        self._notice_assigned_gradients(indices)
        if self.state.phase is Phase.COUNTED and self._have_gradients(indices):
            self.sync.clip_leftovers(indices)
            return
        # A process without gradients of its own clips those that it gets from others.
        if self.state.phase in (Phase.IDLE, Phase.COUNTED) and not self.sync.communicates:
            return
        self.sync.ensure_reduced()
        self.state.clip()

    # optimizer.step()

    def only_creates_state(self, optimizer: Optimizer) -> bool:
        """Returns whether a call is not a step at all, as when distributed checkpointing makes it."""
        if self.state.passes or self.state.turns.stepped:
            return False
        for updater in self._optimizers.updaters_in(optimizer):
            if any(group.get("lr") for group in updater.param_groups):
                return False
        for parameter in parameters_of(optimizer):
            if parameter.requires_grad and (parameter.grad is None or stored_values(parameter.grad).any()):
                return False
        return True

    def begin_optimizer(self, optimizer: Optimizer, has_closure: bool) -> None:
        """The script has called ``step()``, and none of the optimizer's hooks has run yet."""
        if torch._C._current_graph_task_id() != -1 and self.sync.needs_all_gradients:
            raise ConfigError(
                "optimizer.step() runs during backward(), before the gradients are reduced; step after "
                "backward(), or use an algorithm that only mixes models, with exact_steps=0 and "
                "node_group=False"
            )
        if has_closure:
            self._reject_unannounced_skip()
        self._require_trainable()
        self.admit(optimizer)
        if self._loop.has_stepped and not (self.updated_in_iteration or self.state.is_counted(optimizer)):
            raise ConfigError(
                "an iteration of the training loop took a second step after its first was counted as "
                "skipped, by skip_step(), an overflow or a collective after zero_grad(); call collectives "
                "before zero_grad() or after optimizer.step(), and run backward passes that are not for "
                "training under no_sync()"
            )
        self.updated_in_iteration = True
        self.optimizer_calls += 1
        self.state.call_optimizer()
        if not has_closure:
            self.reduce_for(optimizer)

    def admit(self, optimizer: Optimizer) -> None:
        """Makes sure that the step knows an optimizer. Raises ConfigError if that does not suit the run."""
        self._checks.note_optimizer(optimizer)
        if self._optimizers.admit(optimizer):
            self._estimators.lr_scale.validate()

    def reduce_for(self, optimizer: Optimizer) -> None:
        """The gradients for that call exist now: at once without a closure, and otherwise after it."""
        self.end_replays()
        if optimizer not in self._with_memory:
            self._with_memory.add(optimizer)
            reserve_optimizer_state(self._comm, self._optimizers.updaters_in(optimizer))
        indices = self._optimizers.indices(optimizer)
        if self.state.is_counted(optimizer):
            is_late = self.state.phase is Phase.COUNTED and not self.state.overflowed
            if is_late and self.sync.history.replaced(indices):
                self.sync.reduce_now()
            return
        self._notice_assigned_gradients(indices)
        if optimizer in self.state.turns.stepped:
            # It steps a second time, so those that have not stepped have missed the previous step.
            self.state.turns.stop_waiting()
            self._end_step()
        self.sync.ensure_reduced(indices)

    def before_update(
        self, optimizer: Optimizer, is_outermost: bool, has_closure: bool, is_compiled: bool
    ) -> Update | None:
        """The optimizer's own code is about to run, after its hooks and its closure.

        Args:
            optimizer: The optimizer that the script has called, or one that is stepped inside that call.
            is_outermost: Whether it is the former.
            has_closure: Whether the optimizer may compute further gradients.
            is_compiled: Whether it runs under ``torch.compile()``.

        Returns:
            The argument for ``after_update()``. It is None for a container, whose parts have their own.
        """
        if is_outermost:
            indices = self._optimizers.indices(optimizer)
            for check in self._checks:
                check.gradients_final(indices)
            is_late = self.state.is_counted(optimizer)
            if is_late:
                self.state.update_late()
            else:
                if not self.state.has_updated:
                    self._require_own_count()
                self.sync.ensure_reduced()  # a hook may have run another backward pass
                self.sync.finalize(optimizer, indices)
                if not self.state.has_updated:
                    is_last = not has_closure and self.state.turns.awaited() == [optimizer]
                    self.state.shows_updates = self._begin_updates(is_last)
                self.state.update()
            self.sync.mark_applied(indices)
            if optimizer not in self.state.overflowed:
                self._estimators.spikes.mark_applied(indices, is_late)
            for check in self._checks:
                check.optimizer_starts(optimizer)
        if self._optimizers.parts(optimizer):
            return None
        has_fragments = self.state.shows_updates and self._comm.rule.fragments > 1
        update = Update(optimizer, has_fragments=has_fragments, is_compiled=is_compiled)
        try:
            self._estimators.before_update(update)
            # Rarely used rows and parameters may appear in any step, so all checks must see them.
            observers = self._checks.everyone if update.tables or update.parameters else self._checks
            for check in observers:
                check.update_prepared(update)
        except BaseException:
            self._estimators.cancel_update(update)
            raise
        return update

    def _begin_updates(self, is_last: bool) -> bool:
        """Shows the runtime the model before the step's first update, if possible. Returns whether it has."""
        comm = self._comm
        if not comm.rule.sees_update:
            return False
        if torch._C._current_graph_task_id() != -1:  # the backward pass is still using the weights
            return False
        # Until the step ends, only the process that owns a slice has its correction. An optimizer that copies
        # weights between the processes of the node, as ZeRO does, would erase it.
        if comm.node and not comm.node.sharded and not self._optimizers.are_built_in():
            return False
        groups = known_groups(comm.flat, self._optimizers.updaters, comm.rule.fragments > 1)
        if not comm.rule.has_effect_on(groups):
            return False
        if not self.sync.node.all_update(self._share_corrections, is_last):
            return False
        with self._replica.copies.following(), comm.updating_slice():
            comm.rule.begin_update(groups)
        return True

    def _share_corrections(self) -> None:
        """Collective within a node: gives all processes what the step has applied to each slice."""
        with self._replica.copies.following(), self._comm.guard(recoverable=False):
            self._comm.push_model()
            self._comm.pull_model()

    def cancel_update(self, optimizer: Optimizer, update: Update | None, is_outermost: bool) -> None:
        """Undoes ``before_update()``, because the optimizer has failed or runs its closure again."""
        if update:
            self._estimators.cancel_update(update)
        if is_outermost:
            for check in self._checks:
                check.optimizer_interrupted(optimizer)

    def after_update(self, optimizer: Optimizer, update: Update | None, is_outermost: bool) -> None:
        """The optimizer's own code has run. Its hooks follow, and may step a scheduler."""
        if update:
            self._estimators.after_update(update)
        if is_outermost:
            for check in self._checks:
                check.optimizer_finished(optimizer)
        if update and self.state.shows_updates:
            groups = updated_groups(self._comm.flat, update)
            with self._replica.copies.following(), self._comm.updating_slice():
                self._comm.rule.end_update(groups, update.scaled)

    def end_optimizer(self, optimizers: list[Optimizer]) -> None:
        """The script's call of ``step()`` returns. It has stepped its optimizer, and maybe some others."""
        self.sync.history.remember()  # the optimizer may have written to the gradients
        uncounted: list[Hashable] = [item for item in optimizers if not self.state.is_counted(item)]
        was_expected_to_skip = bool(self.state.overflowed)
        for optimizer in optimizers:
            self.state.turns.idle.discard(optimizer)
            self._overflows.forget(optimizer)
        self._overflows.forget(None)
        if uncounted:
            self._end_turns(uncounted)
        elif was_expected_to_skip:  # the step is over, so nothing else would check the result
            self._comm.check_model()

    def _end_turns(self, optimizers: list[Hashable]) -> None:
        """A step ends with the turn of the last optimizer that it waits for."""
        self.state.turns.stepped.update(optimizer for optimizer in optimizers if optimizer is not None)
        if not self.state.turns.awaited():
            self._end_step()

    # The end of the step

    def _end_step(self) -> None:
        """Counts the step and exchanges the model. Nothing else ends a step."""
        comm = self._comm
        has_updated = self.state.has_updated
        self.sync.end_step()
        self.state.end()
        self._loop.count_step()
        self.taken += 1
        self._guard.mark_trained()
        self._script_mixed = False
        self._last_lr = self._optimizers.lr()
        loss, *further_losses = self.losses.end_step() or [math.nan]
        for check in self._checks:
            check.step_ending(self._last_lr, has_updated)

        # The processes of a node agree on one model, and the estimates travel with the exchange.
        self._estimators.end_updates()
        self.sync.node.end_step(has_updated)
        self._estimators.end_step()

        gossips = comm.has_local_model and comm.sync_mode.gossips
        mixes = comm.next_step_mixes
        with self._replica.copies.following() if mixes else contextlib.nullcontext():
            comm.step(self._last_lr, loss)
        if comm.exchange.optimizer_average_due:
            average_moments(comm, self._optimizers)

        for loss in further_losses:
            self._reporter.log("loss", loss)
        self._estimators.lr_scale.log()
        self._buffers.end_step()
        self._saved_state.end_step()
        self._checks.end_step(gossips)
        self._after_step()

    # Steps that no optimizer ends

    def end_manual_step(self, lr: float) -> None:
        """Implements ``Gossip.end_step()``."""
        if not self._loop.in_iteration:
            raise ConfigError("end_step() needs a loop; call it inside `for step in gossip.steps(N)`")
        if self._optimizers.attached:
            raise ConfigError("end_step() is for models without an optimizer; optimizer.step() ends the step")
        self._estimators.lr_scale.validate()
        algorithm = self._comm.run.algorithm
        if self._comm.algorithm_mode.exchanges_in_step:
            raise ConfigError(
                f"{algorithm} processes the gradients inside optimizer.step() with these settings; put the "
                "update into a torch.optim.Optimizer, or use d-psgd or plain all-reduce"
            )
        if not (self._comm.mixes_models or self.state.is_reduced):
            raise ConfigError(f"{algorithm} has no gradients to reduce; call backward() before the update")
        for check in self._checks:
            check.updated_by_hand()
        self._require_trainable()
        self._require_own_count()
        self._optimizers.manual_lr = lr
        self.updated_in_iteration = True
        if None in self.state.overflowed:  # the backward pass has already counted the step
            self.state.update_late()
            self._overflows.forget(None)
            self._comm.check_model()
        else:
            self.state.has_updated = True
            indices = range(len(self._comm.flat.parameters))
            self.sync.mark_applied(indices)
            self._estimators.spikes.mark_applied(indices, is_late=False)
            self._end_step()

    def skip(self) -> None:
        """Implements ``Gossip.skip_step()``."""
        is_counted = bool(self.state.overflowed) and not self.state.turns.stepped
        if is_counted or self._loop.has_stepped:
            return
        # A script that announces its skips is worth waiting for. Otherwise, its next step could end before
        # the next announcement, which would then count as a step of its own.
        self._skip(keeps_waiting=True)

    def _skip(self, keeps_waiting: bool = False) -> None:
        """Ends a step in which some or all optimizers were skipped.

        Args:
            keeps_waiting: Whether later steps wait for an optimizer that has missed this one.
        """
        if self.state.turns.stepped:
            if not keeps_waiting:
                self.state.turns.stop_waiting()
        else:
            has_reduced = self.state.reductions > 0 and self._comm.sync_mode.reduces_in_backward
            if not (self._comm.mixes_models or has_reduced):
                raise ConfigError(
                    "an iteration of the training loop did not reduce gradients, but this algorithm needs "
                    "them from all peers in every step; call backward() and optimizer.step() in every "
                    "iteration"
                )
            self._require_trainable()
            self.sync.finalize_skipped()
        self.sync.mark_skipped()
        self._end_step()

    def before_collective(self, name: str) -> None:
        """Call outside of optimizers. In an explicit loop, a step ends here if it has no gradients left."""
        if self._replica.is_averaged or torch._C._current_graph_task_id() != -1:
            return
        state = self.state
        if not self._loop.in_iteration:
            if name != "finish()":  # which accepts any number of steps
                self._reject_unannounced_skip()
            return
        if self._loop.has_stepped or state.overflowed or not self._comm.mixes_models:
            return
        is_applied = state.phase is Phase.UPDATING and state.turns.stepped
        is_pending = (state.is_reduced and not is_applied) or state.phase is Phase.DEFERRED
        if is_pending and self._covers_optimizers(self.sync.history.cleared()):
            self._skip()

    def before_using_model(self) -> None:
        """Call before a collective that belongs between steps, so that no optimizer of this step follows."""
        if not self._loop.in_iteration or self._loop.has_stepped:
            return
        if self.updated_in_iteration and self.state.turns.stepped:
            self._skip()

    def begin_iteration(self) -> None:
        """Call between the iterations of an explicit loop."""
        self.updated_in_iteration = False
        self.state.batches = self.state.declared_passes = None
        self._notice_discarded_gradients(None)

    def end_iteration(self, has_stepped: bool) -> None:
        """Each iteration of an explicit loop is one step, whatever the script has done in it."""
        if not has_stepped:
            if self.state.passes and not self.state.turns.stepped and self._has_usable_gradients():
                raise ConfigError(
                    "an iteration of the training loop left gradients without a step, and a checkpoint would "
                    "lose them; accumulate within one iteration, as with epochs(batches_per_step=N), and "
                    "step after each list of batches, also a shorter last one, or call zero_grad() to skip "
                    "the step; after a hand-written update, call gossip.end_step(lr)"
                )
            self._skip()
        # A custom algorithm may also change the model in a step in which it sends and receives nothing.
        self._script_mixed |= self._comm.run.algorithm == "custom"
        self._record_mixed_model()

    def _has_usable_gradients(self) -> bool:
        flat = self._comm.flat
        gradients = [parameter.grad for parameter in flat.parameters if parameter.grad is not None]
        return all(are_finite(gradients)) and any(stored_values(g).any() for g in gradients)

    # What the script has done to the gradients

    def _notice_assigned_gradients(self, indices: list[int]) -> None:
        """Call before the gradients of these parameters are used.

        After a backward pass, a change only processes the reduced gradient, as it does under DDP.
        """
        if self.state.has_backward:
            return
        # A CUDA graph leaves no trace in the tensors, so the script announces its gradients with no_sync().
        is_announced = self.state.phase is Phase.COUNTED and self.sync.requests.was_disabled
        if is_announced or self.sync.history.assigned(indices):
            self.sync.assign_gradients()

    def _have_gradients(self, indices: Collection[int]) -> bool:
        return any(self._comm.flat.parameters[index].grad is not None for index in indices)

    def _notice_discarded_gradients(self, accumulated: int | None) -> None:
        """Call before new gradients arrive. See ``GradientHistory.cleared()`` for the argument."""
        if self.state.phase in (Phase.IDLE, Phase.COUNTED):
            return
        cleared = self.sync.history.cleared(accumulated)
        if not cleared:
            return
        if accumulated is not None:
            self._reject_unannounced_skip(accumulated)
        self.state.discard()
        self.discards += 1
        self._estimators.spikes.mark_discarded(cleared)
        self.sync.node.note_discarded()
        for check in self._checks:
            check.gradients_discarded()

    def _must_announce_skip(self) -> bool:
        """Returns whether the script has to call ``skip_step()`` if it gives up the current gradients.

        The norm is often the reason to skip a step, and under gossip each peer has its own. A plain loop has
        no iterations that could be counted, so that peer would fall out of step with the others.
        """
        if self.state.phase is not Phase.CLIPPED or self._loop.in_iteration:
            return False
        return self._comm.sync_mode.gossips

    def _reject_unannounced_skip(self, accumulated: int | None = None) -> None:
        if self._must_announce_skip() and self._covers_optimizers(self.sync.history.cleared(accumulated)):
            raise ConfigError(_UNANNOUNCED_SKIP)

    def _covers_optimizers(self, cleared: set[int]) -> bool:
        """Returns whether no optimizer has a gradient left, now that these parameters have lost theirs."""
        remaining = self.sync.history.present() - cleared
        if not cleared or not self._optimizers.updaters:
            return bool(cleared) and not remaining
        return all(remaining.isdisjoint(self._optimizers.indices(item)) for item in self._optimizers.updaters)

    def _belong_to_counted_step(self, indices: list[int]) -> bool:
        """Returns whether these gradients are known to be those of the step that has ended."""
        if self.state.phase is not Phase.COUNTED:
            return False
        replaced = self.sync.history.replaced(indices)
        if self._loop.has_stepped:  # the next step begins with the next iteration
            return not self._have_gradients(replaced)
        if replaced:
            return False
        if self.state.overflowed:  # GradScaler has unscaled them since, but they are not new
            return True
        active = self.state.turns.awaited()  # the gradients of the others are for a late update
        owned: set[int] = set()
        for optimizer in active:
            owned.update(self._optimizers.indices(cast(Optimizer, optimizer)))
        return bool(active) and owned.isdisjoint(indices)

    # Metrics

    def log_loss(self, loss: SupportsFloat) -> None:
        """Records a training loss for the step to which it belongs."""
        if self._loop.has_stepped:
            position = LogPosition.AFTER_STEP
        elif self._loop.in_iteration:
            position = LogPosition.IN_STEP
        elif self.state.phase is Phase.COUNTED:
            position = LogPosition.BETWEEN_STEPS
        elif self.state.phase is Phase.IDLE and not self.taken:
            position = LogPosition.START
        else:
            position = LogPosition.IN_STEP
        self.losses.add(loss, position)

    def script_exchanged(self) -> None:
        """Call after the script has exchanged values with other peers, or has changed which ones count."""
        if self._loop.in_iteration or self.state.phase is Phase.COUNTED:
            self._script_mixed = True
        self.script_communicated()

    def script_communicated(self) -> None:
        """Adds the cost of the script's messages to the record of the step that they follow, if any."""
        if self._loop.has_stepped if self._loop.in_iteration else self.state.phase is Phase.COUNTED:
            self._reporter.update_costs()

    def _record_mixed_model(self) -> None:
        """The metrics of a built-in rule describe the mixed model, so those of the script's rule must too."""
        if self._script_mixed and self._reporter.record_due:
            self.record_model(self._last_lr)
        elif self._script_mixed and self._reporter.is_observed:
            with self._comm.guard():
                self._comm.push_model()
                self._reporter.show_model()
        self._script_mixed = False

    def record_model(self, lr: float) -> None:
        """Makes the metrics record of the last step from the model as it is now."""
        self._guard.check()
        with self._comm.guard():
            self._comm.push_model()
            self._reporter.record(lr)

    def _require_trainable(self) -> None:
        self._guard.require_trainable("optimizer.step()")
        if not self._loop.in_iteration:  # this is the last moment at which a plain loop has the mixed model
            self._record_mixed_model()
