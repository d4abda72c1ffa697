"""What happens before, at the end of and between training steps. ``StepHooks`` decides when."""

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import SupportsFloat

from .._comm.communicator import Communicator
from .._comm.local_group import Call
from .._core import Attendance, StateSource, Worker
from .._optim.batch_statistics import BatchStatistics
from .._optim.lr_scale import LrScale
from .._optim.moments import average_moments
from .._optim.optimizer_set import OptimizerSet
from .._runtime import rng
from .._runtime.errors import ConfigError
from .._runtime.loop import Loop
from .._state.loads import WeightLoadTracker
from .._state.replica import Replica
from .._state.state import TrainingState
from .assumptions import LocalModelCheck, PerStepCollectiveCheck
from .evaluation import EvaluationFunction, Evaluations
from .hooks import StepHooks
from .losses import LossLog, Position


class Steps:
    """Runs the checks and the communication of each training step.

    Args:
        collectives_remedy: What to do about ``torch.distributed`` collectives in every step.
        evaluate: See ``Evaluations``, as for ``evaluate_every``.
        accumulation_steps: See ``StepHooks``, which also takes the remaining arguments.

    Attributes:
        loop: The explicit training loop.
        resumes: Whether the job has resumed, or the script has called ``resume()``.
    """

    def __init__(
        self,
        comm: Communicator,
        optimizers: OptimizerSet,
        lr_scale: LrScale,
        statistics: BatchStatistics,
        replica: Replica,
        state: TrainingState,
        anchor: WeightLoadTracker,
        *,
        output_dir: str,
        collectives_remedy: str,
        evaluate: EvaluationFunction | None,
        evaluate_every: int | None,
        accumulation_steps: int,
        broadcast_buffers: bool,
        check_overflow: bool | None,
    ) -> None:
        self._comm, self._peer = comm, comm.peer
        self._optimizers, self._lr_scale, self._statistics = optimizers, lr_scale, statistics
        self._replica, self._state, self._anchor = replica, state, anchor
        self._taken = 0  # by this process, unlike the worker's count
        self.resumes = False
        self._script_mixed = False  # it has exchanged values with its neighbours after the last step
        self._last_lr = math.nan
        self.losses = LossLog(comm.peer)
        self.local_model_check = LocalModelCheck(comm)
        self._collective_check = PerStepCollectiveCheck(comm, collectives_remedy)
        self.evaluations = Evaluations(
            evaluate,
            evaluate_every,
            bool(output_dir),
            comm,
            replica,
            self.local_model_check,
            self.averaged_model,
            state.registered_modules,
        )
        self.hooks = StepHooks(
            comm,
            optimizers,
            lr_scale,
            statistics,
            accumulation_steps=accumulation_steps,
            broadcast_buffers=broadcast_buffers,
            check_overflow=check_overflow,
            check_model=self._check_model_in_backward,
            check_blocks=anchor.needs_collective,
            before_update=self._before_update,
            look_ahead=self._look_ahead,
            end_step=self._end_step,
            personal_step=self.evaluations.check_personal_optimizer,
        )
        remedy = "iterate with `for step in gossip.steps(N)` or with gossip.epochs()"
        self.loop = Loop(
            comm.peer,
            output_dir,
            remedy,
            self._between_steps,
            self.load,
            self._end_iteration,
            self._meet_at_loop_end,
        )

    def check_model(self) -> None:
        """Handles whatever the script has done to the model since the last check."""
        self._comm.flat.validate()
        if self._replica.is_averaged:
            return
        self._state.check_progress()
        self._anchor.check()

    def _check_model_in_backward(self) -> None:
        # Straight-through quantization, for example, swaps the weights out until the pass has ended.
        with self._comm.flat.sparing_aliases():
            self.check_model()

    def require_local_model(self, operation: str) -> None:
        if self._replica.is_averaged:
            raise ConfigError(f"{operation} is not allowed inside averaged_model(); exit the block first")
        self.check_model()

    def follow_node(self, own: Call = Call.FINISH) -> None:
        """Exchanges this process's slice of the model for as long as the others of its node keep training."""
        for call in self.hooks.lockstep.follow(own):
            if call == Call.BOUNDARY:
                self.loop.between_steps()
                continue
            if call == Call.LOOP_END:  # this process has left its loop early
                self._all_beyond_total(True)
                with self._comm.worker(recoverable=False) as worker:
                    worker.end_loop(worker.job_step, worker.job_step, "steps")
                continue
            self._statistics.end_step()
            self._comm.step(self._optimizers.lr(), math.nan)
            self._state.epochs.end_step()
            if self._peer.worker.optimizer_average_due:
                average_moments(self._comm, self._optimizers)

    def _all_beyond_total(self, own: bool) -> bool:
        return all(self._comm.node.group.all_gather(own)) if self._comm.node else own

    def _meet_at_loop_end(self, beyond_total: bool) -> bool:
        """The processes of a node save together, and the longest of their loops is that of the node."""
        self.follow_node(Call.LOOP_END)
        return self._all_beyond_total(beyond_total)

    def load(self, call: Callable[[Worker], StateSource]) -> StateSource:
        """Makes a call of the worker that may load a checkpoint, and returns its result."""
        self.require_local_model("resume()")
        with self._comm.updating_model(recoverable=False) as worker:
            source = call(worker)
        if source == StateSource.NONE and self._taken:
            return source
        self.resumes |= source in (StateSource.EXACT, StateSource.AVERAGED)
        self._anchor.mark(verify=source == StateSource.NONE)
        self._state.catch_up()
        if source in (StateSource.AVERAGED, StateSource.PEER):
            rng.branch(worker.steps)  # do not replay the first batches
        return source

    @contextlib.contextmanager
    def averaged_model(self) -> Iterator[None]:
        """Collective: swaps in the averaged model."""
        self.check_model()
        self._comm.check_model()
        with self._peer.evaluation(Attendance.REQUIRED):
            # An exchange that only one side has applied would bias the mean.
            if self._peer.worker.asynchronous and not self._anchor.is_final:
                with self._comm.updating_model() as worker:
                    worker.flush(self._optimizers.lr())
            with self.local_model_check.paused(), self._replica.averaged(self._anchor.was_loaded):
                yield
                self._anchor.forget_undone_loads()

    def end_manual_step(self, lr: float) -> None:
        if not self.loop.in_iteration:
            raise ConfigError("end_step() needs a loop; call it inside `for step in gossip.steps(N)`")
        if self._optimizers.attached:
            raise ConfigError("end_step() is for models without an optimizer; optimizer.step() ends the step")
        self._lr_scale.check([])
        self._optimizers.manual_lr = float(lr)
        self.hooks.end_manual_step()

    def log_loss(self, loss: SupportsFloat) -> None:
        if self.loop.in_iteration:
            position = Position.AFTER_STEP if self.loop.has_stepped else Position.IN_STEP
        elif self.hooks.is_between_steps:
            position = Position.BETWEEN_STEPS
        else:
            position = Position.IN_STEP if self._taken or self.hooks.has_seen_backward else Position.START
        self.losses.add(loss, position)

    def script_exchanged(self) -> None:
        """Call after the script has exchanged values with its neighbours."""
        self._script_mixed |= self.loop.in_iteration or self.hooks.is_between_steps

    def _record_mixed_model(self) -> None:
        """The metrics of a built-in rule describe the mixed model, so those of the script's rule must too."""
        if self._script_mixed and self._peer.worker.record_due:
            self.check_model()
            with self._comm.worker() as worker:
                self._comm.push_model()
                worker.record(self._last_lr)
        self._script_mixed = False

    def _before_update(self) -> None:
        self.require_local_model("optimizer.step()")
        self._anchor.require_trainable()
        if not self.loop.in_iteration:  # this is the last moment at which a plain loop has that model
            self._record_mixed_model()

    def _look_ahead(self) -> None:
        """Applies the previous exchange just before the step's first update, so that it sees that alone."""
        if self._peer.worker.looks_ahead:
            with self._replica.copies.following():
                self._comm.begin_update(self._optimizers.momenta())

    def _between_steps(self) -> bool:
        with self._peer.guard(recoverable=False):
            self.require_local_model("the training loop")
            self._anchor.require_trainable()
        self._state.release_progress()
        self._state.catch_up()
        proceed = not self.hooks.lockstep.enters_boundary() or self._comm.between_steps()
        with self._peer.guard(recoverable=False):
            self._state.catch_up()
        self.hooks.updated = False
        if proceed:
            self.evaluations.between_steps()
        return proceed

    def _end_iteration(self, stepped: bool) -> None:
        if not stepped:
            self.hooks.complete_step()
        self._record_mixed_model()
        if self.hooks.updated:  # loops may or may not advance their schedulers if GradScaler skips a step
            self._state.end_iteration()

    def _end_step(self) -> None:
        self.loop.count_step()
        loss, *further_losses = self.losses.end_step() or [math.nan]
        self._taken += 1
        self._anchor.trained = True
        self._last_lr, self._script_mixed = self._optimizers.lr(), False
        if self._taken == 2:  # every regular optimizer has been attached by now
            self._state.warn_about_unused()
            may_jump = self.resumes or self._peer.worker.asynchronous
            if self._peer.worker.elastic or (may_jump and self.loop.in_iteration):
                self._state.warn_about_unregistered_scheduler()
        self._lr_scale.end_step()
        self.hooks.lockstep.end_step()
        self._statistics.end_step()
        worker = self._peer.worker
        if self._taken == 2 and self.loop.in_iteration and (worker.elastic or worker.saves_checkpoints):
            self._state.check_optimizers()
        gossips = self._comm.has_local_model and not worker.in_exact_start
        mixes = self._comm.has_local_model and worker.next_step_reads_model
        with self._replica.copies.following() if mixes else contextlib.nullcontext():
            self._comm.step(self._last_lr, loss)
        for loss in further_losses:
            worker.log("loss", loss)
        if gossips:
            self.local_model_check.end_step()
            self._collective_check.end_step()
        self._lr_scale.log()
        if self._peer.worker.optimizer_average_due:
            average_moments(self._comm, self._optimizers)
        self._state.end_step()
        if not self.loop.in_iteration:
            self.evaluations.end_plain_step()
