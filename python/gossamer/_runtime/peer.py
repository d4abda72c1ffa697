"""Lifetime and error handling of the C++ worker, shared by the PyTorch and NumPy front ends."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import faulthandler
import logging
import math
import numbers
import os
import signal
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, NoReturn, Protocol

from .._core import (
    Attendance,
    Checkpointer,
    ErrorCode,
    Exchange,
    Group,
    Options,
    PeerNames,
    Progress,
    Reporter,
    RunSettings,
    ScriptApi,
    StateSource,
    TensorRole,
    Terminated,
    Worker,
    exit_code,
    exit_with_failure_later,
    recorded_name,
    set_topology_function,
)
from .errors import RECOVERABLE, ConfigError, Error, PeerLostError, from_core, to_core, use_peer_names
from .refusals import Refusals
from .validate import check_setting_names, dump_setting

logger = logging.getLogger("gossamer")

StrPath = str | os.PathLike[str]
JobValue = str | float | None

# All ranks usually hit the same ConfigError. This delay lets the launcher stop them after rank 0's traceback.
_DUPLICATE_ERROR_DELAY_S = 2
_LOSS_DETECTION_S = 1
_STACK_DUMP_SIGNAL = signal.SIGRTMAX - 1
_MAX_TIMEOUT_S = 365 * 24 * 3600

# Marks the logged values that describe the averaged model.
AVERAGED_PREFIX = "averaged_"
MAX_LEAD_STEPS: int = Reporter.MAX_LEAD_STEPS  # see kMaxLeadSteps
# The private setting with which an integration says that its framework has resumed the run.
CONTINUES = "_continues"


class PeerGroup(Protocol):
    """Processes that act as one peer."""

    elastic: bool

    def create_worker(self, options: Options) -> Worker:
        """Collective: returns this process's worker."""

    def begin_leaving(self) -> None:
        """From now on, the other processes may exit."""

    @property
    def other_has_stopped(self) -> bool:
        """Whether another process has called ``stop_alone()``."""

    def stop_alone(self) -> None:
        """Fails the calls in which the other processes wait for this one, and tells them why."""

    def describe_peers(self) -> str:
        """Explains the peer numbers in the runtime's messages."""

    def explain_failure(self, error: BaseException) -> PeerLostError | None:
        """Identifies the exited process, if any, that may have caused ``error``."""


class Host(Protocol):
    """Adapts a peer's ``join()`` to the arguments of ``simulate()`` or ``launch()``."""

    def override(
        self, config: StrPath | None, out: StrPath | None, force: bool, settings: dict[str, Any]
    ) -> tuple[StrPath | None, StrPath, bool, dict[str, Any]]:
        """Returns the config file, ``out``, ``force`` and settings that replace those of ``join()``."""

    def configure(self, options: Options) -> None:
        """Makes ``options`` join that run."""


class SimulatedHost(Host, Protocol):
    """Takes the place of a peer's process in ``simulate()``."""

    @property
    def shared(self) -> dict[type, Any]:
        """Objects that all peers of the simulation share, by the class that uses them."""

    @property
    def crashed(self) -> bool:
        """Whether an injected fault has ended the process."""

    def log_late(self, step: int, name: str, value: float) -> None:
        """Adds a value to the record of an earlier step, without sending a message."""

    def claim(self, parameters: Iterable[Any]) -> None:
        """Raises ConfigError if another peer trains one of these tensors or arrays."""


class StateProvider(Protocol):
    """Gives the worker access to the training state. Its methods run inside calls of the worker."""

    def update_model(self) -> None:
        """Brings the arrays of ``Worker.set_model()`` up to date for an automatic checkpoint."""

    def model_changed(self) -> None:
        """Copies the flat model back, after a checkpoint has changed it and was then given up."""

    def measure_state(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Returns (name, largest magnitude, is_buffer) for the buffers and the optimizers' state.

        ``recent`` marks the check of every STATE_CHECK_INTERVAL-th step, which may be one step late.
        """

    def export_state(
        self, with_parameters: bool
    ) -> tuple[bytes, list[tuple[str, str, list[int], Any, bool, TensorRole]]]:
        """Returns metadata and, for each tensor, (name, safetensors dtype, shape, bytes, is_model, role)."""

    def saved_bytes(self) -> int:
        """Returns a lower bound on the size of ``export_state(True)``, without side effects."""

    def model_file(self) -> tuple[list[tuple[str, str, list[int]]], Callable[[int], Any], dict[str, str]]:
        """Returns the contents of a model file.

        These are the name, safetensors dtype and shape of each tensor, a function for the bytes of one of
        them on the CPU, and the metadata.
        """

    def import_state(
        self,
        metadata: bytes,
        source: StateSource,
        reset_momentum: bool,
        omitted: list[str],
        is_outline: bool,
        is_foreign: bool,
    ) -> None:
        """Loads saved state, whose tensors ``Checkpointer.read_tensor()`` returns.

        ``reset_momentum`` says that the optimizers' momentum is another peer's, and should start from zero.
        ``omitted`` names the tensors that were left out, because they are such a momentum, or because the
        state ``is_outline``. The process then keeps its own values of them: for a dry run if it has not taken
        a step yet, and otherwise for good, because its absence was short.
        ``is_foreign`` says that another member of an invited job has sent the state.
        """


@dataclasses.dataclass
class Ending:
    """The parts of ``Worker.finish()`` that only a front end can provide.

    See FinishOptions in runtime/worker/worker.h. The functions may call the worker, but must not close it.

    Attributes:
        test: The script's evaluation.
        export: Runs once the final model is in place, while collectives are still possible.
        failure: The exception of ``test``, which waits until the final model is saved.
    """

    after_rounds: Callable[[], None] = lambda: None
    combine_buffers: Callable[[int | None], None] = lambda source: None
    test: Callable[[], tuple[float, float]] = lambda: (math.nan, math.nan)
    export: Callable[[], None] = lambda: None
    failure: Exception | None = None

    def evaluate(self) -> tuple[float, float] | None:
        """Returns the loss and the accuracy, or None if the evaluation has failed."""
        if self.failure is None:
            try:
                return self.test()
            except Exception as error:
                self.failure = error
        return None


def make_options(
    api: ScriptApi, /, config: StrPath | None, out: StrPath | None, force: bool, **settings: Any
) -> Options:
    """Converts the arguments of ``join()`` and ``Session`` to worker options.

    This is the first stage of joining, so it also installs the exception hook.
    """
    from .topology import to_native  # imports NumPy, which the `gossamer` command does not need

    if WorkerHandle.current():
        raise ConfigError(
            "this process has already joined a run; call finish() first, or combine several models in one "
            "torch.nn.ModuleList"
        )
    host = WorkerHandle.simulated or WorkerHandle.launched
    if host:
        config, directory, force, settings = host.override(config, out, force, settings)
        if not os.environ.get("GOSSAMER_OUT"):  # that replaces the directory, and `out` then names the job
            out = directory
    if not WorkerHandle.simulated and not isinstance(sys.excepthook, _ExceptHook):
        sys.excepthook = _ExceptHook()
    topology = settings["topology"]
    options = Options()
    options.api = api
    options.continues = settings.pop(CONTINUES, False)
    if callable(topology):
        set_topology_function(options, lambda round, peers: to_native(topology(round), peers))
    script = getattr(sys.modules["__main__"], "__file__", None)
    options.name = options.fingerprints.script_name = os.path.basename(script or "notebook")
    if script and os.path.isfile(script):
        options.fingerprints.script = zlib.crc32(b"\n".join(Path(script).read_bytes().splitlines()))
    options.config_file = os.fspath(config or "")
    options.arguments = to_arguments(settings)
    options.output_dir = None if out is None else os.fspath(out)
    options.force = force
    if host:
        host.configure(options)
    return options


def job_facts(job: Mapping[str, JobValue] | None) -> dict[str, str]:
    """Converts the argument ``job`` to text. Entries that are None are left out."""
    if job is None:
        return {}
    if not isinstance(job, Mapping):
        raise ConfigError(f"job must be a dict, such as {{'context': 512}}, got {job!r:.80}")
    for name, value in job.items():
        # The text of any other object may differ between equal ones, or hide how they differ.
        if not (isinstance(name, str) and isinstance(value, str | numbers.Real | None)):
            raise ConfigError(
                f"job must map names to strings or numbers, got {name!r:.80}: {value!r:.80}; declare a "
                "checksum of a file or another object"
            )
    return {
        name: str(value).encode(errors="backslashreplace").decode()  # a file name need not be UTF-8
        for name, value in job.items()
        if value is not None
    }


def to_arguments(settings: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Converts keyword arguments to config keys with JSON values."""
    from .topology import to_config

    settings = dict(settings)
    settings["topology"] = to_config(settings.get("topology"), settings.get("topology.weights"))
    compression = settings.get("compression", "auto")
    if compression is None:
        settings["compression"] = "none"
    elif compression == "auto":
        settings["compression"] = None
    check_setting_names(
        key for key, value in settings.items() if value is None
    )  # the runtime sees the others
    keys = sorted(settings, key=lambda key: key.count("."))  # a section would replace the keys before it
    return [(key, dump_setting(key, settings[key])) for key in keys if settings[key] is not None]


def reject_in_simulation(feature: str, remedy: str) -> None:
    """Raises ConfigError if a simulated peer uses a feature that needs processes."""
    if WorkerHandle.simulated:
        raise ConfigError(
            f"{feature} is not available in simulate(), whose peers share one process; {remedy}"
        )


@contextlib.contextmanager
def _stack_dumps(options: Options) -> Iterator[None]:
    """Lets the runtime's watchdog read the Python stacks after a hang."""
    with tempfile.TemporaryFile() as file:
        faulthandler.register(_STACK_DUMP_SIGNAL, file)
        options.set_stack_dump(_STACK_DUMP_SIGNAL, file.fileno())
        try:
            yield
        finally:
            faulthandler.unregister(_STACK_DUMP_SIGNAL)


@contextlib.contextmanager
def _exit_if_ended() -> Iterator[None]:
    """Raises SystemExit if the run has stopped on request, or has finished without this peer."""
    try:
        yield
    except Error as error:
        if error.code == ErrorCode.INTERRUPTED:
            raise SystemExit(error.exit_code) from error
        if error.code != ErrorCode.FINISHED or WorkerHandle.simulated:
            raise
        logger.warning("gossamer: %s", error)
        raise SystemExit(error.exit_code) from error


def _stop_error() -> Error:
    return from_core(ErrorCode.INTERRUPTED, b"asked to stop")


class WorkerHandle:
    """Owns the worker and notifies the other peers if this process fails.

    Other objects may keep the worker's parts, from ``run`` to ``reporter``. These stay valid when the peer
    rejoins, and raise Error once it has left the run.

    Attributes:
        run: What the config and the launcher have decided.
        group: The ranks, messages and collectives of the peers.
        exchange: What the algorithm does with gradients and models.
        progress: The step counts.
        checkpointer: Saves and resumes.
        reporter: Records the metrics.
        finishing: Whether the worker's ``finish()`` is running.
        aborting: Whether ``abort()`` has been called.
        failure: The error that ``abort()`` has reported.
        has_stopped: Whether that error means that this peer or another one has stopped on request.
        was_out_of_step: Whether it means that balanced peers made a collective call in different steps.
        saved_for_exit: Whether ``abort()`` has left a checkpoint from which the job can resume.
        loss_remedy: Added to a PeerLostError if this peer has no checkpoint directory to save to.
        mismatch_remedies: For the names in ``calling()``: what to add to an error that mentions the call,
            which another peer may have made.
        refusals: Reports the mistakes that a check has inferred from the script's behaviour.
        cleanup: Callbacks that run when the peer leaves the run for any reason.
        earlier_step: While a simulated peer evaluates the averaged model of an earlier step: that step.
        simulated: During ``simulate()``, the simulated process whose turn it is.
        launched: In a process of ``launch()``, the arguments of that call.
        checkpoint_root: In a run of a sweep, the directory that contains all of its checkpoint directories.
    """

    checkpoint_root: ClassVar[Path | None] = None
    simulated: ClassVar[SimulatedHost | None] = None
    launched: ClassVar[Host | None] = None
    _current: ClassVar[WorkerHandle | None] = None

    def __init__(self, options: Options, node: PeerGroup | None = None) -> None:
        self.aborting = False
        self.failure: BaseException | None = None
        self.loss_remedy = ""
        self.mismatch_remedies: dict[str, str] = {}
        self.earlier_step: int | None = None
        self.evaluating = False
        self.finishing = False
        self._deferred_abort: BaseException | None = None
        self._node = node
        self._has_caller = False
        self.has_stopped = False
        self.was_out_of_step = False
        self.saved_for_exit = False
        self._is_interrupted = False
        self._pid = os.getpid()
        self._closed_message = "this peer has left the run"
        self._final_stats: dict[str, Any] | None = None
        self._final_plan = ""
        with _exit_if_ended(), contextlib.ExitStack() as cleanup:
            if not WorkerHandle.simulated:
                cleanup.enter_context(_stack_dumps(options))
            worker = node.create_worker(options) if node else Worker(options, None)
            self.cleanup = cleanup.pop_all()
        self._worker: Worker | None = worker
        self.run = RunSettings(worker)
        self.group = Group(worker)
        self.exchange = Exchange(worker)
        self.progress = Progress(worker)
        self.checkpointer = Checkpointer(worker)
        self.refusals = Refusals(self.run, self.checkpointer)
        self.cleanup.callback(self.refusals.release_worker)
        self.reporter = Reporter(worker)
        self._peer_names = self.reporter.peer_names
        if WorkerHandle.simulated:
            WorkerHandle.simulated.shared[PeerNames] = self._peer_names
        WorkerHandle._current = self
        atexit.register(close_at_exit)
        if self.run.standalone:
            logger.warning(
                "training with a single peer; to start more, use `gossamer run --peers 4 -- python train.py`"
            )

    @classmethod
    def current(cls) -> WorkerHandle | None:
        """Returns this process's active peer. A peer inherited through fork() does not count."""
        if cls._current and cls._current._pid == os.getpid():
            return cls._current
        return None

    @property
    def active(self) -> bool:
        return self._worker is not None

    @property
    def worker(self) -> Worker:
        if self._worker is None:
            raise Error(self._closed_message)
        return self._worker

    def stats(self) -> dict[str, Any]:
        return dict(self._final_stats or self.reporter.stats())

    def plan(self) -> str:
        return self._final_plan or self.exchange.plan

    def guard(self, *, recoverable: bool = True) -> Guard:
        """Returns a context manager that yields the worker, and aborts the run if the block fails.

        Args:
            recoverable: Whether the peer remains usable after an error of a ``RECOVERABLE`` type.
        """
        return Guard(self, recoverable)

    def fail(self, error: BaseException, recoverable: bool) -> NoReturn:
        """Handles an error inside ``guard()``. Raises it, or the exit that it stands for."""
        if isinstance(error, Error):
            use_peer_names(error, self._peer_names)
        for call, remedy in self.mismatch_remedies.items():
            if isinstance(error, Error) and call in str(error) and remedy not in str(error):
                error.args = (f"{error}; {remedy}",)
        if self._node and self.active and isinstance(error, PeerLostError):
            error.args = (f"{error} ({self._node.describe_peers()})",)
        unsaved = self.loss_remedy and self.active and not self.checkpointer.directory
        if not (recoverable and isinstance(error, RECOVERABLE)) or (
            self.active and self.worker.is_out_of_step
        ):
            self.abort(error)
        if self.has_stopped and isinstance(error, Error):
            raise SystemExit(exit_code(ErrorCode.INTERRUPTED, self.saved_for_exit)) from error
        if unsaved and isinstance(error, PeerLostError):
            error.args = (f"{error}; {self.loss_remedy}",)
        with _exit_if_ended():
            raise error

    def interrupt(self, saves_now: bool) -> NoReturn:
        """Ends the script from a signal handler, because a stop is overdue.

        Args:
            saves_now: Whether to call ``abort()``. If not, the worker may be running, and it follows later.
        """
        self._is_interrupted = True
        if saves_now:
            self.fail(_stop_error(), recoverable=False)
        if self._node:
            self._node.stop_alone()
        raise SystemExit(exit_code(ErrorCode.INTERRUPTED))

    @contextlib.contextmanager
    def calling(self, name: str) -> Iterator[None]:
        """Attributes the block's collectives to the script's call ``name``. The outermost block decides."""
        if self._has_caller or not self.active:
            yield
            return
        self.group.set_caller(name)
        self._has_caller = True
        try:
            yield
        finally:
            self._has_caller = False
            with contextlib.suppress(Error):  # the block may have ended the run
                self.group.set_caller("")

    @contextlib.contextmanager
    def extend_timeout(self, seconds: float) -> Iterator[None]:
        if not seconds >= 0:
            raise ConfigError(f"seconds must not be negative, got {seconds}")
        previous = 0.0
        if self.active:
            previous = self.worker.extend_hang_timeout(min(seconds, _MAX_TIMEOUT_S))
        try:
            yield
        finally:
            if self.active:
                self.worker.extend_hang_timeout(previous)

    def log(self, name: str, value: float, averaged: bool = False) -> None:
        """Records the script's value for the local model, or for the ``averaged`` one, at the last step."""
        self.log_measurement(recorded_name(AVERAGED_PREFIX + name if averaged else name), value)

    def log_measurement(self, name: str, value: float) -> None:
        """Records a value at the last step, under exactly this name."""
        if not self.active:
            raise Error(
                f"{self._closed_message}, so log() cannot add to its report; log before finish(), or pass "
                "`evaluate` to join() to test the final model"
            )
        if WorkerHandle.simulated and self.earlier_step is not None:
            WorkerHandle.simulated.log_late(self.earlier_step, name, value)
        else:
            self.reporter.log(name, value)

    @contextlib.contextmanager
    def evaluation(self, attendance: Attendance) -> Iterator[bool]:
        """Keeps the block's time and traffic out of those of training. Yields whether all peers attend."""
        if self.evaluating:
            yield False
            return
        self.evaluating = True
        try:
            with self.guard():
                is_joint = self.reporter.begin_evaluation(attendance)
            yield is_joint
        except BaseException as error:
            if WorkerHandle.current() is self and not isinstance(error, Terminated):
                with contextlib.suppress(Error):
                    self.reporter.end_evaluation(False)
            raise
        finally:
            self.evaluating = False
        if self.active:
            with self.guard():
                self.reporter.end_evaluation(True)

    @contextlib.contextmanager
    def setting_up(self) -> Iterator[None]:
        """Keeps the block out of the training time, whose clock has run since the worker's start."""
        start, waited = self.reporter.seconds(), self.stats()["waited_s"]
        yield
        self.reporter.leave_out_setup(self.reporter.seconds() - start, self.stats()["waited_s"] - waited)

    def checkpoint_path(self, directory: StrPath) -> str:
        """Returns where the checkpoints for ``directory`` go. The runs of a sweep must not share any."""
        root, path = WorkerHandle.checkpoint_root, Path(directory).resolve()
        if root is None or path.is_relative_to(root):
            return os.fspath(directory)
        return str(root / "checkpoints" / path.relative_to(path.anchor))

    def resume(self, directory: StrPath, read_only: bool = False) -> StateSource:
        """Loads the newest checkpoint. Unless ``read_only``, the directory also receives the next ones."""
        if read_only:
            return self.checkpointer.resume_read_only(os.fspath(directory))
        path = self.checkpoint_path(directory)
        self.checkpointer.claim(path)
        source = self.checkpointer.resume(path)
        if (
            WorkerHandle.simulated
            and self.group.rank == self.group.aggregator
            and self.progress.steps
            and not self.progress.rejoined
        ):
            logger.warning(  # a simulation hides the runtime's own message
                "the simulation continues from step %d in %s; to start from step 0, use another directory",
                self.progress.job_step,
                path,
            )
        return source

    def finish(self, lr: float, ending: Ending, *, saves_replicas: bool = False) -> None:
        """Ends the run and leaves it. Call it inside ``guard()``."""
        if self.finishing:
            raise ConfigError("finish() is in progress; do not call it from `evaluate`")
        self.finishing = True
        self._begin_leaving()
        if sys.exc_info()[1]:  # as in a `finally` block
            self.checkpointer.interrupt_loop()
        try:
            self.worker.finish(lr, ending, saves_replicas)
        except Error:
            if ending.failure is None:
                raise
        finally:
            self.finishing = False
        failure = ending.failure or self._deferred_abort
        if failure:
            raise failure
        ending.export()
        self.leave()

    def leave(self, message: str | None = None, *, unchanged: bool = False) -> None:
        """Leaves the run normally. Later calls raise an error with ``message``.

        ``unchanged`` takes the place of ``finish()`` in a job that had already finished.
        """
        self._begin_leaving()
        self._final_stats = self.stats()
        self._final_plan = self.plan()
        if unchanged:
            self.worker.leave_unchanged()
        else:
            self.worker.leave()
        self._closed_message = message or self._closed_message
        self._close()
        if isinstance(sys.excepthook, _ExceptHook):
            sys.excepthook = sys.excepthook.previous

    def abort(self, error: BaseException) -> None:
        """Reports ``error`` to the other peers and leaves the run."""
        if WorkerHandle.current() is not self:
            return
        if self.finishing:  # the worker is on the stack
            self._deferred_abort = error
            return
        self._begin_leaving()
        self.aborting, self.failure = True, error
        self.was_out_of_step = self.worker.is_out_of_step
        try:
            if self._node and self._node.other_has_stopped:
                self.worker.request_stop()
                if isinstance(self._node.explain_failure(error) or error, PeerLostError):
                    error = _stop_error()
            elif self._node and self._node.elastic:
                # The members count the failures of their program, and the loss of a process is not one.
                error = self._node.explain_failure(error) or error
            if isinstance(error, SystemExit) and not self._is_interrupted:
                if not error.code:
                    self._report_missing_finish()
                    self.worker.keep_weights_on_abort()
                    error = SystemExit("the script exited without finish(); call finish() after training")
                with contextlib.suppress(Error):
                    self.checkpointer.drain()
            if not isinstance(error, Terminated):  # like a killed process, it tells nobody
                if self._node and (self._is_interrupted or self.worker.stops_alone):
                    self._node.stop_alone()  # first, because the others have no time to wait for this disk
                reason, self.saved_for_exit = self.worker.abort(*to_core(error))
                self.has_stopped = reason == ErrorCode.INTERRUPTED and isinstance(error, Error)
        finally:
            self._close()

    def abort_or_exit(self, error: BaseException) -> None:
        """Like ``abort()``, but raises SystemExit if ``error`` is only the consequence of a stop request."""
        if self.active:
            self.abort(error)
            if self.has_stopped:
                raise SystemExit(exit_code(ErrorCode.INTERRUPTED, self.saved_for_exit)) from error

    def find_lost_peer(self, error: BaseException) -> PeerLostError | None:
        """Returns the failure of another peer of a fixed run, if one may have caused ``error``.

        A collective of ``torch.distributed`` reports that as a RuntimeError, maybe before the worker knows.
        """
        if not self.active or isinstance(error, Error) or not isinstance(error, RuntimeError):
            return None
        if self._node:
            lost = self._node.explain_failure(error)
            if lost:
                return lost
        deadline = time.monotonic() + _LOSS_DETECTION_S
        try:
            while self.group.size > 1 and time.monotonic() < deadline:
                self.group.check_peers()
                time.sleep(0.01)
        except Error as found:
            if isinstance(found, PeerLostError):
                return found
        return None

    def _begin_leaving(self) -> None:
        if self._node:
            self._node.begin_leaving()

    def _report_missing_finish(self) -> None:
        directory = self.reporter.output_dir
        if directory and not WorkerHandle.simulated:
            logger.error(
                "the script exited without finish(), so %s has no final model; call finish() after training",
                directory,
            )
            exit_with_failure_later()
        elif not self.run.averages_gradients:  # otherwise the models are equal
            logger.warning(
                "the script exited without finish(), or Accelerate's end_training(), so the models were not "
                "averaged"
            )

    def _close(self) -> None:
        self.worker.close(self._closed_message)
        self._worker = WorkerHandle._current = None
        atexit.unregister(close_at_exit)
        self.cleanup.close()


class Guard:
    """The result of ``WorkerHandle.guard()``.

    It is a class because every step enters several guards, and ``contextlib.contextmanager`` is far slower.
    """

    def __init__(self, peer: WorkerHandle, recoverable: bool) -> None:
        self._peer = peer
        self._recoverable = recoverable

    def __enter__(self) -> Worker:
        return self._peer.worker

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self._peer.fail(error, self._recoverable)


def close_at_exit(error: BaseException | None = None) -> None:
    """Aborts a run that the process is about to abandon."""
    peer = WorkerHandle.current()
    if peer:
        peer.abort(error or getattr(sys, "last_value", None) or SystemExit())


class _ExceptHook:
    """Reports the loss of another peer with one line and a specific exit code instead of a traceback.

    Launchers use the exit code to find the peer that failed first and to decide whether to restart the job.
    The hook is installed on joining and removed on leaving normally.
    """

    def __init__(self) -> None:
        self.previous = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        peer = WorkerHandle.current()
        if peer and peer._node:
            lost = peer._node.explain_failure(error)
            if lost:
                with contextlib.redirect_stderr(sys.__stderr__):  # the script's own error may be the cause
                    sys.__excepthook__(kind, error, trace)
                error = lost
        close_at_exit(error)
        if peer and peer.has_stopped:
            sys.exit(exit_code(ErrorCode.INTERRUPTED, peer.saved_for_exit))
        is_secondary = os.environ.get("GOSSAMER_RANK", "0") != "0"
        if isinstance(error, ConfigError) and is_secondary:
            time.sleep(_DUPLICATE_ERROR_DELAY_S)
        if isinstance(error, KeyboardInterrupt) and is_secondary:
            sys.exit(exit_code(ErrorCode.INTERRUPTED))  # rank 0 prints the traceback
        if isinstance(error, PeerLostError):
            # torch.distributed's hook buffers sys.stderr and would lose the message at sys.exit().
            with contextlib.redirect_stderr(sys.__stderr__):
                logger.error("gossamer: %s", error)
            sys.exit(error.exit_code)
        self.previous(kind, error, trace)
        if isinstance(error, Error) and error.code == ErrorCode.DIVERGED:
            sys.exit(error.exit_code)  # tells a batch script that a restart does not help
