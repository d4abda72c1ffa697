"""The explicit training loop, shared by the PyTorch and NumPy front ends. The worker owns its policy."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import TypeVar

from .._core import ErrorCode, StateSource, exit_code, locate_other_job
from . import clean_exit, rng
from .errors import ConfigError, Error, FinishedJobError, PeerLostError
from .peer import StrPath, WorkerHandle, logger
from .signals import Place, StopSignalHandler

_Item = TypeVar("_Item")


class ExplicitLoop:
    """The loop behind ``steps()`` and ``epochs()``, in which each iteration is one training step.

    Between two iterations, it runs the worker's *step boundary*, at which checkpoints are saved, peers rejoin
    and stop requests take effect. A *plain loop* is one that the script writes without these methods, and
    that therefore has no boundary.

    Args:
        peer: A peer that has started.
        output_dir: Receives the automatic checkpoints if the script has not chosen a directory.
        remedy: What to do if a plain loop needs the step boundary.
        boundary: Calls ``Worker.between_steps()`` and returns its result.
        load: Calls a function that may load a checkpoint, and returns the result.
        end_iteration: Called after each iteration with whether it took a step. If not, it must take one.
        barrier_at_end: Waits for the loops of the peer's other processes. It takes whether this one is beyond
            its total, and returns whether all are.
        begin_iteration: Called before each iteration.
        flush_log: Passes any logged values that the front end still holds to the worker, before a stop.
        is_unchanged: Whether the state is known to be that with which the iteration began. For any thread.
        check_result: Raises ConfigError if the result of a finished job is not that of this script.
    """

    def __init__(
        self,
        peer: WorkerHandle,
        output_dir: str,
        remedy: str,
        boundary: Callable[[], bool],
        load: Callable[[Callable[[], StateSource]], StateSource],
        end_iteration: Callable[[bool], None],
        barrier_at_end: Callable[[bool], bool] = bool,
        begin_iteration: Callable[[], None] = lambda: None,
        flush_log: Callable[[], None] = lambda: None,
        is_unchanged: Callable[[], bool] = lambda: False,
        check_result: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_unchanged, self._check_result = is_unchanged, check_result
        self._begin_iteration = begin_iteration
        self._flush_log = flush_log
        self._remedy, self._barrier_at_end = remedy, barrier_at_end
        self._peer, self._output_dir = peer, output_dir
        self._checkpointer = peer.checkpointer
        self._progress = peer.progress
        self._boundary, self._load, self._end_iteration = boundary, load, end_iteration
        # Simulations always have an output directory, but are rarely meant to be continued.
        self._continues = not WorkerHandle.simulated or peer.checkpointer.requested
        # Identifies the latest iteration; abandoned ones may be finalized at any time.
        self._iteration: object = None
        self._stepped: bool | None = None  # None outside of an iteration
        self._stopped = self._has_read_other_run = self._has_framework_loop = False
        self._is_seeking = False
        self._asks_to_resume = False  # if so, the script handles a finished job itself
        self._framework_directory = ""  # in which a framework has resumed on its behalf
        self._own_source = StateSource.NONE  # what resume() has found in the job's own directory
        self._completed = 0  # the largest total that steps() has run to
        self.open_total = 0  # of the steps() loop that is running
        self.has_started = False  # whether this process has begun any loop, even one without iterations
        self.request_stop = peer.worker.request_stop
        self._signals = StopSignalHandler(
            self.request_stop, peer.run.stop_timeout_s, self._can_interrupt, self._interrupt_script
        )
        self.note_stop_signal = self._signals.note_signal
        self._has_checkpoints = False  # of a loop that has begun
        self._installs_signals = False  # at the next step; until then, a signal loses no work
        peer.cleanup.callback(self._close_signals)
        peer.cleanup.callback(clean_exit.end_job)

    def keep_weights_on_stop(self, directory: str, usage: str, remedy: str = "") -> None:
        """Makes a stop request save the weights if the loop has no checkpoints.

        Args:
            directory: Receives the weights. If it is empty, nothing changes.
            usage: How to load the file.
            remedy: How to get checkpoints, if not by giving the loop a step boundary.
        """
        if directory and not WorkerHandle.simulated:
            self._peer.worker.keep_weights_on_stop(directory, usage, remedy or self._remedy)
            self._installs_signals = True

    @property
    def _saves_checkpoint(self) -> bool:
        return self._has_checkpoints or self._has_framework_loop

    def _can_interrupt(self, place: Place) -> bool:
        """Whether an overdue stop can save here, as it could after the loss of a peer. For any thread."""
        peer = self._peer
        if not peer.active or peer.aborting:
            return False
        if not self._saves_checkpoint:  # unlike a checkpoint, the weights are usable at any time
            return True
        if place is Place.PACKAGE or peer.finishing:
            return False
        if self._signals.expects_kill and (place is Place.FORWARD_PASS or self._is_unchanged()):
            return True  # neither an update nor a framework's checkpoint is half done
        is_between_updates = self.has_stepped or not self.in_iteration or peer.evaluating
        return is_between_updates and not self._has_framework_loop

    def _interrupt_script(self) -> None:
        """Runs in a signal handler if a stop is overdue, as during a long step or evaluation."""
        self._peer.interrupt(saves_now=self._saves_checkpoint)

    def _close_signals(self) -> None:
        # A launcher answers the exit of one peer with SIGTERM, which must not end the others as they save.
        saves_later = self._has_framework_loop and self._peer.aborting
        self._signals.close(self._is_stopping or saves_later)

    @property
    def _is_stopping(self) -> bool:
        return self._stopped or self._peer.has_stopped or self._signals.received

    @property
    def step(self) -> int:
        return self._progress.job_step

    @property
    def asynchronous(self) -> bool:
        return self._peer.run.asynchronous

    @property
    def rejoined(self) -> bool:
        """Whether this peer has joined a run in progress."""
        return self._progress.rejoined

    @property
    def in_iteration(self) -> bool:
        return self._stepped is not None

    @property
    def has_stepped(self) -> bool:
        """Whether the current iteration has taken its step."""
        return bool(self._stepped)

    def steps(self, total: int, confirms: bool = True) -> Iterator[int]:
        """Yields the number of completed steps until it reaches ``total``.

        Unless it ``confirms`` each iteration, the caller calls ``confirm_iteration()`` itself.
        """
        check_total("steps", total, min(self._completed, self.step))
        self.start()
        self.set_total(total)
        self.set_planned_steps(total)
        self.open_total = total
        try:
            self.between_steps()
            while self.continues(self.step, total, "steps"):
                if confirms and not self.confirm_iteration():
                    return
                yield from self.iteration(self.step)
                self.between_steps()
        finally:
            self.open_total = 0
        self._completed = max(self._completed, total)
        self.end(self.step, total, "steps")

    def names_step(self, directory: StrPath) -> bool:
        """Collective: whether ``directory`` is one step of a run, which ``resume()`` can only read."""
        with self._peer.guard(recoverable=False):
            return self._checkpointer.names_step(self._locate(directory))

    def resume(self, directory: StrPath, read_only: bool) -> StateSource:
        """Implements ``resume()``.

        The job's own checkpoints take precedence over those that it only reads.
        """
        self._asks_to_resume = True
        if not read_only:
            self._continues = True
            self._own_source = self._load(lambda: self._peer.resume(directory))
            return self._own_source
        path = self._locate(directory)
        self._check_source(path)
        source = self.continue_run()
        if source != StateSource.NONE:
            return source
        if self._own_source != StateSource.NONE and self._checkpointer.is_at_resumed_step:
            return self._own_source
        source = self._load(lambda: self._peer.resume(path, read_only=True))
        self._has_read_other_run = True
        return source

    def _locate(self, directory: StrPath) -> str:
        """Under ``--out``, the script's other jobs have not written to their own ``out``."""
        return locate_other_job(os.environ.get("GOSSAMER_OUT", ""), self._output_dir, os.fspath(directory))

    def _check_source(self, path: str) -> None:
        default = f"{self._output_dir}/checkpoints" if self._output_dir else ""
        with self._peer.guard(recoverable=False):
            self._checkpointer.check_source(path, default)

    def start_from(self, directory: StrPath) -> bool:
        """Implements ``start_from()``."""
        path = self._locate(directory)
        self._check_source(path)
        self.continue_run()
        source = self._load(
            lambda: StateSource.WEIGHTS if self._checkpointer.start_from(path) else StateSource.NONE
        )
        return source == StateSource.WEIGHTS

    def start_at(self, step: int) -> bool:
        """Implements ``start_at()``."""
        self._asks_to_resume = True
        self.continue_run()
        return self.continue_at(step)

    def continue_at(self, step: int) -> bool:
        """Like ``start_at()``, but ignores the checkpoints of the output directory."""
        source = self._load(
            lambda: StateSource.AVERAGED if self._checkpointer.start_at(step) else StateSource.NONE
        )
        return source == StateSource.AVERAGED

    def continue_run(self) -> StateSource:
        """Resumes from the output directory, unless the script has chosen where to save."""
        if not self._output_dir or self._checkpointer.directory or not self._continues:
            return StateSource.NONE
        directory = f"{self._output_dir}/checkpoints"
        if self._progress.rejoined:  # it already has the newest state
            with self._peer.guard(recoverable=False):
                return self._checkpointer.continue_in(directory)
        return self._load(lambda: self._checkpointer.continue_in(directory))

    def set_total(self, total: int | None) -> None:
        """Lets asynchronous peers share the steps up to ``total``. With None, each takes all of its own."""
        if total is not None:
            total = min(total, sys.maxsize)
        self._progress.set_total(total)

    def set_shares_dataset(self, shares: bool) -> None:
        """Declares whether one dataset is dealt out to all peers, whose shares of steps may differ."""
        self._progress.set_shares_dataset(shares)

    def set_planned_steps(self, total: float) -> None:
        """Sets the total that the status line shows. One that is infinite or not positive is unknown."""
        self._progress.set_planned_steps(int(total) if 0 < total < sys.maxsize else 0)

    def start(self) -> None:
        """Continues the run, enables automatic checkpoints, and handles stop signals until leaving."""
        self.has_started = True
        self.continue_run()
        if self._progress.rejoined:
            rng.branch(self._progress.steps)  # the script's setup may have seeded as it did for step 0
        self.set_total(None)
        self.end_seeking()
        with self._peer.guard():
            if self._output_dir and not self._checkpointer.directory:
                self._checkpointer.claim(f"{self._output_dir}/checkpoints")
            if self._checkpointer.requested and not self._checkpointer.enabled:
                raise ConfigError(
                    "checkpoint.every is set, but checkpoints have no directory; call resume(directory) "
                    "before the loop, or set `out`"
                )
            if self._checkpointer.enabled:
                self._has_checkpoints = True
                self._signals.install()

    def between_steps(self) -> None:
        """Lets checkpoints, rejoins and stop requests take effect. A stop raises SystemExit."""
        if self.in_iteration:  # the script has left it, but something still holds the iterator
            self._leave_iteration()
        if not self._boundary():
            self._stop()

    def between_framework_steps(self, save: Callable[[], None]) -> None:
        """The boundary of a loop that a framework saves. A stop calls ``save`` and raises SystemExit."""
        if not self._has_framework_loop:
            self._has_framework_loop = True
            self._checkpointer.let_framework_save()
            self._signals.install()
        with self._peer.guard(recoverable=False):
            stops = self._checkpointer.agree_to_stop()
        if stops:
            save()
            self._stop()

    def abort_framework_loop(self, error: BaseException, save: Callable[[], bool]) -> None:
        """Leaves the run after ``error``. If others are the cause, calls ``save``, which must be local.

        ``save`` returns whether the job has a checkpoint of this step.

        Raises:
            SystemExit: ``error`` is another exception, but only the consequence of a stop request.
        """
        peer = self._peer
        try:
            lost = None
            if self._has_framework_loop or self._signals.received:
                lost = peer.find_lost_peer(error)
            peer.abort(lost or error)
            saved = peer.saved_for_exit
            is_intact = peer.has_stopped or peer.was_out_of_step or isinstance(peer.failure, PeerLostError)
            if self._has_framework_loop and is_intact:
                saved = save() or saved
            if peer.has_stopped:
                code = exit_code(ErrorCode.INTERRUPTED, saved)
                if not isinstance(error, SystemExit):
                    raise SystemExit(code) from error
                error.code, error.args = code, (code,)  # the framework's other handlers still have to run
        finally:
            self._signals.close(self._is_stopping)

    def _stop(self) -> None:
        self._stopped = True
        with self._peer.guard(recoverable=False):
            self._flush_log()
            self._peer.leave("the run has stopped on request")
        raise SystemExit(exit_code(ErrorCode.INTERRUPTED, saved=True))

    def continues(self, completed: int, total: int, unit: str) -> bool:
        """Returns whether the loop goes on. If not, call ``end()``.

        Raises:
            ConfigError: The loop differs from that of the other members, or of the resumed checkpoint.
        """
        if not self._continues:
            return completed < total
        with self._peer.guard(recoverable=False):
            return self._checkpointer.continues_loop(completed, min(total, sys.maxsize), unit)

    def declare_data(
        self, shared_samples: int | None, micro_batch_size: int | None, micro_batches: int, order: str | None
    ) -> None:
        """Describes the data of the next loop, for ``continues()`` to compare."""
        self._progress.set_loop_data(shared_samples, micro_batch_size, micro_batches, order)

    def end(self, completed: int, total: int, unit: str) -> None:
        """Saves the checkpoint of a loop that has reached its total. Call it after ``between_steps()``.

        Raises:
            SystemExit: This is the last loop of a script whose job had already finished.
            FinishedJobError: The same in a script with several jobs.
            ConfigError: The same in a notebook, a function of ``launch()`` or a framework, or in any
                script whose hyperparameters have changed since.
        """
        if self._has_read_other_run or (self._continues and self._checkpointer.directory):
            with self._peer.guard(recoverable=False):
                if self._barrier_at_end(completed > total):
                    self._checkpointer.end_loop(completed, total, unit)
                else:
                    self._checkpointer.end_loop(0, 0, unit)
            self.end_if_finished()

    def resume_for_framework(self, directory: str) -> None:
        """Call after a framework has called ``resume()``, which is then not the script's request."""
        self._asks_to_resume, self._framework_directory = False, directory

    def end_if_finished(self) -> None:
        """Keeps the code after a loop from running again, because it would overwrite the job's results."""
        if not self._checkpointer.repeats_finished_job:
            return
        if self._asks_to_resume:
            with self._peer.guard(recoverable=False):
                self._check_result()
            return
        is_first = self._peer.group.rank == self._peer.group.aggregator
        # Code 0 would hide that such a script does not reach its other jobs, some of which may be new.
        has_other_jobs = clean_exit.is_one_of_several_jobs(self._checkpointer.directory)
        message = self._describe_finished_job(has_other_jobs)
        with self._peer.guard(recoverable=False):
            self._peer.leave("the job had already finished", unchanged=True)
        self._check_result()
        if has_other_jobs:
            raise FinishedJobError(message)
        if self._framework_directory or clean_exit.program() is not clean_exit.Program.SCRIPT:
            raise ConfigError(message)
        if is_first:
            logger.warning("gossamer: the script ends at its last loop, because %s", message)
        raise SystemExit(0)

    def _describe_finished_job(self, has_other_jobs: bool) -> str:
        if self._framework_directory:
            return clean_exit.describe_finished_job(self._framework_directory, "the model that it has saved")
        result = f"{self._output_dir}/model.safetensors"
        remedies = (
            " or force=True (--force); to run the rest of the script all the same, call "
            f'resume("{self._checkpointer.directory}") before the loop'
        )
        if has_other_jobs:
            remedies += (
                ", and to skip the jobs that have finished, put each one and its export into `with "
                "contextlib.suppress(gossamer.FinishedJobError):`"
            )
        return clean_exit.describe_finished_job(self._output_dir, result, remedies)

    def confirm_iteration(self) -> bool:
        """Returns False if this peer has joined late, and has to follow the members out of their loop."""
        if not self._peer.run.elastic:
            return True
        with self._peer.guard(recoverable=False):
            return self._progress.confirm_iteration()

    def confirm_epoch(self) -> bool:
        """Like ``confirm_iteration()``, before the script's code for the beginning of an epoch."""
        with self._peer.guard(recoverable=False):
            return self._progress.confirm_epoch()

    @property
    def skips_missed_epochs(self) -> bool:
        """Whether the script ends an epoch with a collective, in which a joining peer would be alone."""
        return self._progress.rejoined and self._progress.epochs_end_with_collectives

    def begin_seeking(self) -> None:
        """Keeps a dry run going until ``end_seeking()``, so that nobody waits while it skips used data."""
        self._is_seeking = self._progress.in_dry_run
        self._progress.set_seeking_data(self._is_seeking)

    def end_seeking(self) -> bool:
        """Returns whether that has postponed the admission, in which case the boundary must be repeated."""
        if not self._is_seeking:
            return False
        self._is_seeking = False
        self._progress.set_seeking_data(False)
        return True

    def iteration(self, item: _Item) -> Iterator[_Item]:
        """Yields ``item`` to the script, and then completes the step."""
        iteration = object()
        self._iteration = iteration
        self._stepped = False
        self._peer.worker.begin_step()
        self._begin_iteration()
        try:
            yield item
            self._end_iteration(bool(self._stepped))
            self._progress.end_iteration()
        finally:
            if self._iteration is iteration:
                self._leave_iteration()

    def _leave_iteration(self) -> None:
        self._stepped = None
        with contextlib.suppress(Error):  # the iteration may have ended the run
            self._progress.abandon_iteration()

    def count_step(self) -> None:
        """Call before ``Worker.step()``. Raises ConfigError if the step lacks a boundary that it needs."""
        if self._installs_signals:
            self._installs_signals = False
            self._signals.install()
        if self._stepped:
            raise ConfigError(
                "an iteration of the training loop took a second step; step each optimizer at most once per "
                "iteration, and choose by the step number which of them runs"
            )
        if self._stepped is not None:
            self._stepped = True
            return
        requirement = self._peer.worker.loop_requirement
        if requirement:
            raise ConfigError(f"{requirement} has no effect in this training loop; {self._remedy}")


def check_total(unit: str, total: int, completed: int) -> None:
    """Raises ConfigError if a loop would be empty because an earlier loop of the script has covered it."""
    if 0 < total <= completed:
        raise ConfigError(
            f"{unit}() takes the number of {unit} in the whole run, and an earlier loop has already run to "
            f"{completed}; to add {total} {unit}, pass {completed + total}"
        )


def check_count(name: str, value: int, minimum: int = 1) -> None:
    """Raises ConfigError unless ``value`` is an integer of at least ``minimum``, which is 0 or 1."""
    if not hasattr(value, "__index__") or value < minimum:
        kind = "positive" if minimum else "non-negative"
        raise ConfigError(f"{name} must be a {kind} integer, got {value!r}")
