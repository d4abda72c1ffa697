"""What happens between training steps: the boundaries of the explicit loops, loading and evaluating."""

import contextlib
import math
import warnings
from collections.abc import Callable, Iterator
from typing import TypeVar

from torch import nn
from torch.optim.swa_utils import AveragedModel

from .._checks.all_checks import Checks
from .._comm.communicator import Communicator
from .._comm.local_group import Call
from .._core import Attendance, StateSource, Terminated
from .._optim.estimators import Estimators
from .._optim.moments import average_moments
from .._optim.optimizer_set import OptimizerSet
from .._runtime import rng
from .._runtime.errors import Error
from .._runtime.loop import ExplicitLoop
from .._runtime.peer import WorkerHandle
from .._state.first_batches import FirstBatches
from .._state.learning_rates import LearningRates
from .._state.loads import WeightLoadTracker
from .._state.loop_ends import LoopEnds
from .._state.loop_history import Loop, LoopHistory
from .._state.replica import ModelReplica
from .._state.state import TrainingState
from .._state.unregistered import has_weights_of
from .._state.untrained_job import UntrainedJob
from .._state.weight_averages import WeightAverages, has_compiled
from .buffers import BufferSync
from .evaluation import EvaluationFunction, Evaluations
from .hooks import StepHooks
from .model_guard import ModelGuard
from .step import TrainingStep

_Item = TypeVar("_Item")
_FIRST_ITERATIONS = 5  # of a loop, in which an unregistered object is refused
_MAX_OBSERVED_ITERATIONS = 16  # of a process, whose script may have many short loops


class StepBoundaries:
    """Owns the explicit loop, and everything that needs the model while no step is in progress.

    Args:
        evaluate: The script's evaluation function, if any.
        evaluate_every: The number of steps between its calls, or None for only the final ones.
        records_start: Whether step 0 of an explicit loop gets a record, which has the consensus distance.
        accumulation_steps: See ``TrainingStep``, which also takes the remaining arguments.

    Attributes:
        guard: Catches up with the script's changes of the model.
        loop: The explicit training loop.
        step: The current training step.
        backward: Observes its backward passes.
        collectives: Inspects the script's calls of ``torch.distributed``.
        evaluations: Runs the script's evaluation function.
        resumes: Whether the job has resumed, or the script has called ``resume()``.
        first_batches: Notices data that starts over.
    """

    def __init__(
        self,
        comm: Communicator,
        optimizers: OptimizerSet,
        estimators: Estimators,
        replica: ModelReplica,
        state: TrainingState,
        loads: WeightLoadTracker,
        buffers: BufferSync,
        checks: Checks,
        *,
        output_dir: str,
        evaluate: EvaluationFunction | None,
        evaluate_every: int | None,
        records_start: bool,
        accumulation_steps: int,
        broadcast_buffers: bool,
        check_overflow: bool | None,
    ) -> None:
        self._comm = comm
        self._peer = comm.peer
        self._refusals = comm.peer.refusals
        self._optimizers = optimizers
        self._estimators = estimators
        self._replica = replica
        self._state = state
        self._loads = loads
        self._buffers = buffers
        self._checks = checks
        self._evaluates = evaluate_every is not None
        self._records_start = records_start
        self.resumes = False
        self.guard = ModelGuard(comm, replica, state, loads)
        self.evaluations = Evaluations(
            evaluate,
            evaluate_every,
            bool(output_dir),
            comm,
            replica,
            buffers,
            checks.local_model,
            self.averaged_model,
            state.registered_modules,
        )
        remedy = "iterate with `for step in gossip.steps(N)` or with gossip.epochs()"
        self.loop = ExplicitLoop(
            comm.peer,
            output_dir,
            remedy,
            self._between_steps,
            self.load,
            self._end_iteration,
            self._barrier_at_loop_end,
            self._begin_iteration,
            flush_log=lambda: self.step.losses.flush(),
            check_result=self._check_result,
        )
        state.loop_total = lambda: self.loop.open_total
        self.step = TrainingStep(
            comm,
            self._peer.reporter,
            optimizers,
            estimators,
            replica,
            state,
            self.guard,
            buffers,
            checks,
            self.loop,
            after_step=self._after_step,
            accumulation_steps=accumulation_steps,
            broadcast_buffers=broadcast_buffers,
            check_overflow=check_overflow,
        )
        state.epochs.declare_batches = self.step.declare_batches
        self._hooks = StepHooks(comm, optimizers, self.step, self.evaluations.check_personal_optimizer)
        self.backward, self.collectives = self._hooks.backward, self._hooks.collectives
        self._ends = LoopEnds(comm, state, lambda: self._is_resumable)
        self._history = LoopHistory(state, optimizers, self._ends, lambda: self.loop.step)
        self.first_batches = FirstBatches(comm)
        self._averages = WeightAverages(comm)
        compares_rates = not (state.changes.accepts or comm.run.asynchronous)
        self._rates = LearningRates(optimizers.lr, compares_rates, self._refusals)
        self._untrained = UntrainedJob(state, optimizers, warns=comm.is_main)
        state.records.update(
            loops=self._history,
            loop_ends=self._ends,
            first_batches=self.first_batches,
            averages=self._averages,
            rates=self._rates,
            clipping_bounds=self._hooks.clipping.bounds,
            earlier_settings=self._untrained,
        )
        state.on_undo = loads.mark
        self._watched = Loop("", 0)  # the latest loop
        self._iterations = 0  # of the latest loop, in this process
        self._has_warned = False  # about an unregistered object
        self._observed = 0  # the iterations in which this process has looked for averages
        self._is_observed = False  # whether the current one is among them
        self._has_unsaved_average = False
        self._has_checkpoints = False  # `_is_resumable`, for the steady steps
        self._is_on_probation = False  # a check may yet refuse the resumed job; see storage/probation.h

    def watch_loop(self, loop: Iterator[_Item], unit: str = "", total: int = 0) -> Iterator[_Item]:
        """Yields the items of ``steps()`` or ``epochs()``, and tells the checks about a ``break``.

        The script's own loops have a ``unit`` and a ``total``, by which a resumed job recognizes them.
        """
        name = Loop(unit, int(total))
        self._iterations, self._watched = 0, name
        self._averages.stop()
        self._state.begin_loop()
        if unit:
            self.loop.continue_run()
        try:
            if not unit or self._history.begin(name):
                if unit and self._history.first_step == self.loop.step:
                    self._rates.begin_loop()
                    if self.loop.step > 0:
                        self._untrained.begin_later_loop()
                yield from loop
            if unit:
                self._history.end(name)
        except GeneratorExit:
            # An abandoned loop may be finalized at any time, also during a call of the worker.
            if WorkerHandle.current() is self._peer:
                with contextlib.suppress(Error, Terminated):
                    if self._watched is name:
                        self._averages.stop()
                    if unit and self._watched is name:
                        self._history.leave(name)
                    for check in self._checks:
                        check.loop_left()
            raise

    def before_collective(self, name: str) -> None:
        """Ends a step that the script has skipped, because the other peers have ended theirs by now."""
        if not self._hooks.in_optimizer:
            self.step.before_collective(name)
        if self._state.is_kept and not (self._replica.is_averaged or self.step.state.passes):
            self._ends.before_collective(name)
        if name == "finish()" and self.loop.has_started:
            self._ends.remove_unused_files()
            self._require_claimed(self._state.unregistered.unclaimed_modules())
            self._check_result()
            self._end_probation()
        for check in self._checks:
            check.collective_starts()

    def _check_result(self) -> None:
        self._untrained.check(has_several_loops=self._history.first_step > 0)

    def skip_step(self) -> None:
        """Implements ``Gossip.skip_step()``."""
        self._hooks.drop_calls()  # the script may skip from inside step(), as in a closure
        self.step.skip()

    def follow_node(self, own: Call = Call.FINISH) -> None:
        """Exchanges this process's slice of the model for as long as the others of its node keep training."""
        for call in self.step.sync.node.follow(own):
            if call == Call.BOUNDARY:
                self.loop.between_steps()
                continue
            if call == Call.LOOP_END:  # this process has left its loop early
                self._all_beyond_total(True)
                with self._comm.guard(recoverable=False):
                    step = self._peer.progress.job_step
                    self._peer.checkpointer.end_loop(step, step, "steps")
                continue
            self._estimators.end_step()
            self._comm.step(self._optimizers.lr(), math.nan)
            self._state.epochs.end_step()
            if self._peer.exchange.optimizer_average_due:
                average_moments(self._comm, self._optimizers)

    def _all_beyond_total(self, own: bool) -> bool:
        if not self._comm.node:
            return own
        return all(self._comm.node.group.all_gather(own))

    def _barrier_at_loop_end(self, beyond_total: bool) -> bool:
        """The processes of a node save together, and the longest of their loops is that of the node."""
        self.follow_node(Call.LOOP_END)
        return self._all_beyond_total(beyond_total)

    def load(self, call: Callable[[], StateSource]) -> StateSource:
        """Makes a call that may load a checkpoint, and returns its result."""
        self.guard.require_local("resume()")
        with self._comm.updating_model(recoverable=False):
            source = call()
        if source == StateSource.NONE and self.step.taken:
            return source
        if source in (StateSource.EXACT, StateSource.AVERAGED):
            self.resumes = True
        self._loads.mark(verify=source == StateSource.NONE)
        self._state.catch_up()
        if source in (StateSource.AVERAGED, StateSource.PEER):
            rng.branch(self._comm.progress.steps)  # do not replay the first batches
        return source

    @contextlib.contextmanager
    def averaged_model(self) -> Iterator[None]:
        """Collective: swaps in the averaged model."""
        self.before_collective("averaged_model()")
        self.step.before_using_model()
        self.guard.check()
        self._comm.check_model()
        with self._averages.paused(), self._peer.evaluation(Attendance.REQUIRED):
            self._buffers.synchronize()
            # An exchange that only one side has applied would bias the mean.
            if self._peer.run.asynchronous and not self._loads.is_final:
                with self._comm.updating_model():
                    self._comm.exchange.flush(self._optimizers.lr())
            with self._checks.local_model.paused(), self._buffers.paused(), self.first_batches.paused():
                with self._replica.averaged(self._loads.was_loaded):
                    yield
                    self._loads.forget_undone_loads()

    def _between_steps(self) -> bool:
        with self._peer.guard(recoverable=False):
            self.guard.require_trainable("the training loop")
        self._state.release_progress()
        self._state.catch_up()
        self._state.continue_random_numbers()
        self._state.file_rank_state()
        if self._is_on_probation and self._has_passed_checks():
            self._end_probation()
        if self._state.is_outline:
            self.step.losses.flush()  # while the metrics still ignore the values of the dry run
        with self._state.following_admission():
            proceed = self.step.sync.node.between_steps(needs_barrier=self._evaluates)
        with self._peer.guard(recoverable=False):
            self._state.catch_up()
        self.step.begin_iteration()
        if proceed and not self._peer.progress.in_dry_run:
            if self._records_start and self.loop.step == 0:
                self.step.record_model(math.nan)
            self._records_start = False
            self.evaluations.between_steps()
        return proceed

    def _begin_iteration(self) -> None:
        if self._iterations < _FIRST_ITERATIONS:
            self._begin_probation()
            self._check_unregistered()
            self._observe_averages()
            self._has_checkpoints = self._is_resumable
        self._iterations += 1
        if not self.first_batches.is_done and self.loop.open_total:
            self._watch_first_batches()
        for check in self._checks:
            check.iteration_started()

    def _end_iteration(self, has_stepped: bool) -> None:
        self.backward.forget_pass()
        self.step.end_iteration(has_stepped)
        if self._is_observed or self._averages.has_suspects:
            self._is_observed = False
            self._has_unsaved_average |= self._averages.has_found_unsaved(self._state.read_saved_tensors)
            if self._iterations == _FIRST_ITERATIONS:  # the next iteration no longer begins with a check
                self._report_average()
        # Loops may or may not advance their schedulers if GradScaler skips a step.
        if self.step.updated_in_iteration:
            self._state.end_iteration()
            if self._has_checkpoints:
                self._note_rate()

    def _after_step(self) -> None:
        self._hooks.end_step()
        self._state.unregistered.end_step()
        if self.step.taken == 2:  # every regular optimizer has been attached by now
            self._state.warn_about_unused()
            if self.loop.in_iteration and (self._peer.run.elastic or self._peer.checkpointer.enabled):
                self._state.check_optimizers()
        if not self.loop.in_iteration:
            self.evaluations.end_plain_step()
        elif self._is_observed:
            self._averages.start()

    # Objects that would start over

    @property
    def _is_resumable(self) -> bool:
        """Whether the loop saves checkpoints, from which a later job would continue."""
        checkpointer = self._peer.checkpointer
        return checkpointer.enabled and (self.resumes or checkpointer.requested or not WorkerHandle.simulated)

    def _begin_probation(self) -> None:
        state = self._state
        if self._is_on_probation or state.changes.accepts or self.loop.rejoined:
            return
        if state.has_loaded_only and self._is_resumable:
            self._is_on_probation = True
            self._peer.checkpointer.begin_probation()

    def _has_passed_checks(self) -> bool:
        unit, total = self._watched
        completed = self._state.epochs.completed if unit == "epochs" else self.loop.step
        has_loop_ended = bool(unit) and completed >= total
        if not has_loop_ended and (self._iterations < _FIRST_ITERATIONS or self._rates.is_comparing):
            return False
        return not self._state.unregistered.unclaimed_modules()

    def _end_probation(self) -> None:
        self._is_on_probation = False
        self._peer.checkpointer.end_probation()

    def _observe_averages(self) -> None:
        """The observer begins only after the step if that may run compiled code."""
        self._averages.stop()  # the script may have left the last iteration
        is_early = self._iterations + 1 < _FIRST_ITERATIONS and self._observed < _MAX_OBSERVED_ITERATIONS
        self._is_observed = is_early and self._is_resumable
        self._observed += self._is_observed
        if self._is_observed and self._iterations > 0 and not has_compiled():
            self._averages.start()

    def _note_rate(self) -> None:
        epochs = self._state.epochs
        # A new total moves a schedule, and one of PyTorch's schedulers may change the rate at any milestone.
        told_share = epochs.told_share
        if told_share and (self._history.has_new_total or self._state.unregistered.scheduled_optimizers()):
            told_share = None
        part_step = max(self._history.first_step, epochs.first_step)
        self._rates.add(self.step.last_lr, self.loop.step, part_step, told_share)

    def _watch_first_batches(self) -> None:
        if not self._is_resumable:
            self.first_batches.is_done = True
            return
        step, state = self.loop.step, self._state
        may_start_over = step == self._history.first_step or state.restores_data or state.changes.accepts
        self.first_batches.begin_iteration(step, self.loop.open_total, may_start_over)

    def _check_unregistered(self) -> None:
        unregistered, run = self._state.unregistered, self._peer.run
        unregistered.has_trained = True
        # A module that the script updates by itself would miss those updates before its next use.
        self._require_claimed(unregistered.unclaimed_modules(before_use=True))
        if self._has_warned or not (self._is_resumable or run.elastic or run.asynchronous):
            return
        if found := unregistered.find():
            self._report_unregistered(*found)
        else:
            self._report_average()

    def _report_unregistered(self, description: str, name: str) -> None:
        """A new job is refused. One that has resumed goes on, because it has progress to lose."""
        remedy = f"call gossip.register_state({name}={name}) before the loop"
        if self._is_resumable and not self._state.has_loaded:
            self._refusals.refuse(
                f"{description} is not registered, so a resumed job would start it over; {remedy}"
            )
            self._has_warned = True
        elif name == "scheduler" or self._state.has_loaded:
            self._has_warned = True
            warnings.warn(
                f"{description} is not registered, so it does not follow the step of a peer that resumes, "
                f"rejoins or runs asynchronously; {remedy}",
                stacklevel=2,
            )

    def _report_average(self) -> None:
        """If the first steps of a resumed job had no average, the script has begun it later."""
        if self._has_warned or not self._has_unsaved_average:
            return
        if self._state.changes.accepts:
            self._averages.is_strict = False
        if self._averages.is_strict and self._state.has_loaded and self.resumes and not self.loop.rejoined:
            self._refusals.refuse(
                "the job has resumed, but a moving average of the weights is not registered, so it has "
                "started over; call gossip.register_state(ema=ema) before the loop, so that later "
                "checkpoints have it"
            )
            self._has_warned = True
        else:
            self._report_unregistered("a moving average of the weights", "ema")

    def _require_claimed(self, classes: list[str]) -> None:
        if not classes:
            return
        if not self._state.changes.accepts:
            self._refusals.refuse(
                f"the checkpoint has an averaged copy of the model ({classes[0]}), which this job has not "
                "restored; call gossip.register_state(ema=ema) before the loop, with several in the order of "
                "their first use"
            )
        self._state.unregistered.forget_modules(classes)

    def before_averaging(self, module: nn.Module) -> None:
        """Call before ``average_module()``, whose argument may be an EMA that the script updates."""
        unregistered = self._state.unregistered
        if not self.loop.has_started:
            return
        is_new = unregistered.is_new(module)
        if unregistered.note_use(module) or not (is_new and self._state.has_loaded and self._is_resumable):
            return
        remedy = "call gossip.register_state(ema=ema) before the loop"
        is_untrained = self._state.has_loaded_only and not has_weights_of(module, self._comm.flat.model)
        if is_untrained and not self._state.changes.accepts:
            self._refusals.refuse(
                f"the job has resumed at step {self.loop.step} without a state for this "
                f"{type(module).__name__}, so it is untrained; {remedy} in a new job"
            )
        elif not isinstance(module, AveragedModel) and self._comm.is_main:
            warnings.warn(
                f"the job has resumed without a state for this {type(module).__name__}, so an average in it "
                f"has started over; {remedy}",
                stacklevel=4,
            )
