"""Runs a training function as many peers in one process, in virtual time. See simulator/script.h."""

from __future__ import annotations

import collections
import contextlib
import ctypes
import functools
import gc
import os
import signal
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn, TextIO

from .._core import (
    ErrorCode,
    Network,
    Options,
    PeerNames,
    RuleClock,
    Simulation,
    Terminated,
    add_late_values,
    exit_code,
)
from .._core import SimulatedProcess as NativeSimulatedProcess
from .._runtime import rng, rng_swap
from .._runtime.errors import ConfigError, Error, PeerLostError, to_core, use_peer_names
from .._runtime.peer import StrPath, WorkerHandle, close_at_exit, reject_in_simulation
from .._runtime.validate import load_network
from .arguments import PrivateCall
from .results import Results, require_pandas
from .run import Run, import_generators, shows_progress
from .task import Task
from .task_run import TaskRun

_POLL_INTERVAL_S = 0.2
_SHUTDOWN_GRACE_S = 5
_STOP_CODES = exit_code(ErrorCode.INTERRUPTED, saved=True), exit_code(ErrorCode.INTERRUPTED)

_one_simulation = threading.Lock()


def simulate(
    function: Callable[..., Any] | Task,
    peers: int | None = None,
    *,
    params: Mapping[str, Any] | None = None,
    network: StrPath | Mapping[str, Any] | None = None,
    faults: StrPath | Mapping[str, Any] | None = None,
    seed: int | None = None,
    config: StrPath | None = None,
    out: StrPath | None = None,
    force: bool = False,
    progress: bool | None = None,
    **settings: Any,
) -> Results:
    """Runs a training function or a ``Task`` as several peers in this process, over a simulated network.

    The function is the same that ``launch()`` or a cluster would run, and synchronous runs produce bitwise
    the same weights. Each step takes the network's ``compute`` time, and equal calls give equal results::

        results = gossamer.simulate(train, peers=64, topology="ring", network={"bandwidth": "1 Gbit/s"})
        results.metrics.groupby("step").loss.mean()

    The peers take turns on one core. Each has its own copy of ``params``, its own ``RANK`` variable, and its
    own global random number generators of Python, NumPy and PyTorch. Global variables and closures are
    shared. torch.distributed is not available.

    A ``Task`` is many times faster, because one call computes the gradients of many peers, and because a
    synchronous run without faults advances in lockstep, on all cores. Its settings include the section
    ``trainer``. Its ``algorithm`` may be a rule: your own function for one peer, which ``Peer`` describes.

    Args:
        function: Trains one peer, using ``join()``, ``GossipDataParallel`` or ``Session`` once. Or a
            ``Task``.
        peers: Number of peers. The default is the size of the ``topology`` argument if it has one, or else 4.
        params: Keyword arguments for ``function``, or for a task's rule. The peers' copies of an array or CPU
            tensor share its memory until they modify it.
        network: Latencies, bandwidths, step time and stragglers, as a network file or a dict with its keys.
        faults: Message loss, pauses, crashes and restarts, as a faults file or a dict with its keys.
        seed: Seeds the peers' generators, each differently, and sets the config key ``seed``.
        config: A config file that replaces all settings of the function's ``join()`` call.
        out: Directory that keeps the report and the models. The function's own ``out`` is not used.
        force: Whether to overwrite existing results in ``out``.
        progress: Whether to show a status line. By default, it is shown in terminals and notebooks.
        **settings: Config keys that override those of the function, such as ``algorithm="sgp"``,
            ``topology="ring"`` or ``**{"synchronization.local_steps": 4}``.

    Returns:
        The metrics, final results and return values, labelled with the above arguments.

    Raises:
        ConfigError: An argument or setting is invalid, or the function needs separate processes.
        Error: A peer failed, in which case its exception is the cause, or the peers are deadlocked. If
            training has diverged, its attribute ``results`` has the metrics until then.
        ImportError: pandas is not installed.
        SystemExit: With code 130, if all peers have saved and stopped on request. With code 143, if they have
            stopped without a checkpoint.
    """
    reject_in_simulation("simulate()", "start one simulation after the other")
    require_pandas("simulate()")
    conditions = {"network": network or "default", "faults": faults}
    run = Run(function, peers, params, seed, config, out, force, settings, conditions)
    status = _StatusLine(run.peers, sys.stderr if shows_progress(progress) else None)
    if callable(settings.get("algorithm")):
        on_engine = functools.partial(simulate, network=network, faults=faults, progress=progress)
        return run.collect(
            functools.partial(_simulate_rule, run, load_network(network, faults), on_engine, status)
        )
    if isinstance(function, Task):
        task = TaskRun(function, run, simulated=True)
        return run.collect(
            functools.partial(_simulate_task, task, run, load_network(network, faults), status)
        )
    core = Simulation.create(run.peers, load_network(network, faults))

    def train(directory: Path) -> dict[int, Any]:
        with contextlib.closing(PrivateCall(function, run.params)) as call:
            with _ignore_repeated_interrupts(), _isolate(run):
                values = _Simulation(core, run, call, directory).run(status)
        # A process releases its memory when it exits, even if its models are part of reference cycles.
        gc.collect()
        return values

    results = run.collect(train)
    if network and _has_interruptions(results):
        warnings.warn(
            "the simulated times are approximate\n"
            "the peers waited for each other in averaged_model() or in a collective of `evaluate`, while "
            "queued payloads kept moving\n"
            "for exact times, use join(evaluate=..., evaluate_every=...) with a function that does not "
            "communicate",
            stacklevel=2,
        )
    return results


def _simulate_task(
    task: TaskRun, run: Run, network: Network, status: _StatusLine, directory: Path
) -> dict[int, Any]:
    with _isolate(run), contextlib.closing(status):
        task.prepare(directory)
        task.simulate(network, directory, status.announce, status.update)
    return {}


def _simulate_rule(
    run: Run, network: Network, on_engine: Callable[..., Results], status: _StatusLine, directory: Path
) -> dict[int, Any]:
    from .rules.run import RuleRun  # imports PyTorch

    rule = RuleRun(run, simulated=True)
    config = rule.prepare(directory)
    if obstacle := RuleClock.obstacle(config, network):
        status.announce(f"simulating each peer by itself on the engine, because {obstacle}")
        return rule.simulate_on_engine(config, on_engine, directory)
    status.announce("simulating in lockstep")
    with _isolate(run), contextlib.closing(status):
        return rule.simulate_in_lockstep(config, network, directory, status.update)


def _has_interruptions(results: Results) -> bool:
    """Returns whether an evaluation took virtual time before the last step."""
    rows = results.metrics
    if "evaluation_seconds" not in rows:
        return False
    return bool(((rows.evaluation_seconds > 0) & (rows.step < rows.step.max())).any())


class SimulatedProcess:
    """One incarnation of a peer: its thread, and its share of the state that a real process has to itself.

    Attributes:
        thread: Runs the training function.
        value: What the function returned.
        stop_code: Its exit code, if it has stopped on request.
        error: What it raised otherwise, unless the simulation terminated it.
        location: If it was terminated, the line of the user's code at which it was.
    """

    def __init__(self, simulation: _Simulation, core: NativeSimulatedProcess) -> None:
        self.core = core
        self.thread = threading.Thread(
            target=core.run, args=(self._run,), name=f"gossamer peer {core.rank}", daemon=True
        )
        self.value: Any = None
        self.stop_code: int | None = None
        self.error: BaseException | None = None
        self.location: str | None = None
        self._simulation = simulation
        self._state: tuple[rng_swap.Generators, WorkerHandle | None, TextIO, TextIO] | None = None

    @property
    def shared(self) -> dict[type, Any]:
        """Objects that all peers of the simulation share, by the class that uses them."""
        return self._simulation.shared

    @property
    def crashed(self) -> bool:
        """Whether an injected fault has ended the process."""
        return self.core.crashed

    def log_late(self, step: int, name: str, value: float) -> None:
        """Adds a value to the record of an earlier step, without sending a message."""
        self._simulation.late_values.append((self.core.rank, step, name, value))

    def override(
        self, config: StrPath | None, out: StrPath | None, force: bool, settings: dict[str, Any]
    ) -> tuple[StrPath | None, StrPath, bool, dict[str, Any]]:
        """Takes the arguments of ``join()``.

        Returns the config file, ``out``, ``force`` and settings to use. The function's directory is meant for
        a real run, so a simulation never writes to it.
        """
        simulation = self._simulation
        if _has_process_group():
            _reject_process_group()
        config, settings = simulation.arguments.override(config, settings, simulation.arguments.out is None)
        is_restarted = self.core.index != self.core.rank  # it must not overwrite the results of this run
        return config, simulation.directory, simulation.arguments.force and not is_restarted, settings

    def configure(self, options: Options) -> None:
        """Makes ``options`` join the simulated run."""
        options.name = self._simulation.arguments.name
        self.core.host(options)

    def claim(self, parameters: Iterable[object]) -> None:
        """Raises ConfigError if another peer trains one of these tensors or arrays."""
        for parameter in parameters:
            owner, _ = self._simulation.owners.setdefault(id(parameter), (self, parameter))
            if owner is not self:
                raise ConfigError(
                    f"peers {owner.core.rank} and {self.core.rank} train the same model object, because "
                    "simulated peers share one process; create the model and optimizer inside the function"
                )

    def activate(self) -> None:
        """Saves the global state of the process that ran last, and installs this one's."""
        previous = WorkerHandle.simulated
        if previous is self:
            return
        if isinstance(previous, SimulatedProcess):
            previous._state = rng_swap.take(), WorkerHandle._current, sys.stdout, sys.stderr
        state = self._state or self._simulation.initial_state
        generators, WorkerHandle._current, sys.stdout, sys.stderr = state
        WorkerHandle.simulated = self
        rng_swap.put(generators)
        if self._state is None:
            rng.branch(self.core.index)  # as in launch()
        os.environ["RANK"] = os.environ["GOSSAMER_RANK"] = str(self.core.rank)

    def _run(self) -> tuple[ErrorCode, bytes] | None:
        try:
            try:
                torch = sys.modules.get("torch")
                if torch:
                    # All peers share a GPU's autograd thread, so none may block in it.
                    torch.autograd.set_multithreading_enabled(False)
                self.value = self._simulation.call()
                close_at_exit()
                return None
            except BaseException as error:
                self.activate()  # Ctrl-C may have interrupted the switch to this process
                if isinstance(error, Terminated):
                    self.location = _user_location(error)
                elif isinstance(error, SystemExit) and error.code in _STOP_CODES:
                    self.stop_code = int(error.code)
                else:
                    self.error = error
                close_at_exit(error)
                return to_core(error)
        finally:
            # The loss of another peer is never the root cause, and may be the effect of an injected fault.
            lost = isinstance(self.error, PeerLostError) or _joined_too_late(self.error)
            if self.error and not lost:
                self._simulation.core.cancel()


class _Simulation:
    """The arguments and the threads of one call of ``simulate()``."""

    def __init__(self, core: Simulation, arguments: Run, call: Callable[[], Any], directory: Path) -> None:
        self.core, self.arguments, self.call, self.directory = core, arguments, call, directory
        self.owners: dict[int, tuple[SimulatedProcess, object]] = {}  # the object keeps its id in use
        self.shared: dict[type, Any] = {}
        self.late_values: list[tuple[int, int, str, float]] = []  # each with its rank, step and name
        self._processes: dict[int, SimulatedProcess] = {}
        self._error: BaseException | None = None
        self._done = threading.Event()

    def run(self, status: _StatusLine) -> dict[int, Any]:
        """Returns the function's values by rank. The caller's thread only waits, so that it sees Ctrl-C."""
        rng.seed(self.arguments.seed)
        self.initial_state = rng_swap.take(), None, sys.stdout, sys.stderr
        scheduler = threading.Thread(target=self._schedule, name="gossamer simulator", daemon=True)
        try:
            scheduler.start()
            while not self._done.wait(_POLL_INTERVAL_S):
                status.update(self.core.steps, self.core.seconds)
        except BaseException as interrupt:
            if scheduler.ident:  # it has started
                location = self._interrupt()
                if location:
                    raise interrupt from Error(location)
            raise
        finally:
            status.close()
            if self._done.is_set():
                scheduler.join()
            names = self.shared.get(PeerNames, PeerNames())
            self.owners.clear()
            self.shared.clear()
        try:
            if self.late_values:
                add_late_values(str(self.directory), self.late_values)
        finally:
            self._raise_failure(names)
        return {
            process.core.rank: process.value
            for process in self._processes.values()
            if not process.core.crashed
        }

    def _schedule(self) -> None:
        try:
            self.core.run(self._start_thread, lambda index: self._processes[index].activate())
        except BaseException as error:
            self._error = error
        for process in self._processes.values():
            if process.thread.ident:
                process.thread.join()
        self._done.set()

    def _start_thread(self, core: NativeSimulatedProcess) -> None:
        process = self._processes[core.index] = SimulatedProcess(self, core)
        process.thread.start()

    def _interrupt(self) -> str | None:
        """Ends the simulation. Returns where the running peer was, if it had to be interrupted."""
        running = self.core.running
        self.core.cancel()
        if self._done.wait(_POLL_INTERVAL_S) or running is None or self.core.running != running:
            self._done.wait()
            return None
        # The peer is computing, and may not call the runtime for a long time, so raise in its thread.
        process = self._processes[running]
        ctypes.pythonapi.PyThreadState_SetAsyncExc(
            ctypes.c_ulong(process.thread.ident or 0), ctypes.py_object(Terminated)
        )
        self._done.wait()
        return process.location and f"peer {process.core.rank} was at {process.location}"

    def _raise_failure(self, names: PeerNames) -> None:
        processes = [process for process in self._processes.values() if not process.core.crashed]
        failures = [(process.core.rank, process.error) for process in processes if process.error]
        if failures:
            # The loss of a peer is only the effect of another failure, if there is one.
            rank, error = min(failures, key=lambda failure: isinstance(failure[1], PeerLostError))
            raise use_peer_names(self._failure_of(rank, error), names) from error
        stop_codes = [process.stop_code for process in processes if process.stop_code]
        if processes and len(stop_codes) == len(processes):
            raise SystemExit(min(stop_codes, key=_STOP_CODES.index))  # one checkpoint suffices
        if isinstance(self._error, Error) and self._error.code == ErrorCode.TIMED_OUT:  # a deadlock
            ranks = collections.defaultdict(list)
            for process in processes:
                ranks[process.location or "the end of the function"].append(process.core.rank)
            places = (f"\n  peers {', '.join(map(str, group))} at {where}" for where, group in ranks.items())
            remedy = "a receive() needs another peer's send(), and a collective the same call on all peers"
            raise use_peer_names(Error(f"{self._error}; {remedy}{''.join(places)}"), names)
        if isinstance(self._error, Error):
            raise use_peer_names(self._error, names)
        if self._error:
            raise self._error

    def _failure_of(self, rank: int, error: BaseException) -> Error:
        remedy = self.arguments.misplaced_parameters(error)
        if not isinstance(error, Error):
            _, message = to_core(error)
            return Error(f"peer {rank} failed: {message.decode()}{remedy}")
        failure = type(error)(f"peer {rank} failed: {error}{remedy}")
        failure.code = error.code
        return failure


class _StatusLine:
    """Shows the progress on one line, which terminals and notebooks overwrite after a carriage return."""

    def __init__(self, peers: int, stream: TextIO | None) -> None:
        self._peers, self._stream = peers, stream
        self._started = self._updated = time.monotonic()
        self._width = 0

    def announce(self, text: str) -> None:
        """Shows a line that stays."""
        if self._stream:
            self._stream.write(f"{text}\n")

    def update(self, steps: int, seconds: float) -> None:
        """Takes the steps of all peers together, and the virtual time."""
        now = time.monotonic()
        if now - self._updated < _POLL_INTERVAL_S:
            return
        self._updated = now
        self._write(
            f"simulating {self._peers} peers: step {steps // self._peers}, "
            f"{seconds:.4g} s of virtual time in {now - self._started:.0f} s"
        )

    def close(self) -> None:
        if self._width:
            self._write("")

    def _write(self, text: str) -> None:
        if self._stream:
            line = "\r" + text.ljust(self._width)
            if not text:
                line += "\r"
            self._stream.write(line)
            self._stream.flush()
            self._width = len(text)


@contextlib.contextmanager
def _ignore_repeated_interrupts() -> Iterator[None]:
    """Gives the block a few seconds to clean up after Ctrl-C, in which further ones have no effect.

    Peers that outlive the call change the caller's global state, and abort the process at its exit. A later
    Ctrl-C is still the way out if a peer is stuck in native code.
    """
    previous = signal.getsignal(signal.SIGINT)
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        yield  # Ctrl-C raises nothing in this thread
        return
    ignore_until = 0.0

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal ignore_until
        if time.monotonic() < ignore_until:
            return
        ignore_until = time.monotonic() + _SHUTDOWN_GRACE_S
        previous(number, frame)
        ignore_until = 0.0  # the script's own handler has let the block continue

    try:
        signal.signal(signal.SIGINT, handle)
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


@contextlib.contextmanager
def _isolate(run: Run) -> Iterator[None]:
    """Gives the block the environment of a launched peer, and then restores the caller's global state."""
    torch = import_generators()
    if not _one_simulation.acquire(blocking=False):
        raise ConfigError("another thread is running a simulation; use one process per simulation")
    with contextlib.ExitStack() as restore:
        restore.callback(_one_simulation.release)
        restore.enter_context(rng.preserved())
        for owner, name in (
            (WorkerHandle, "simulated"),
            (WorkerHandle, "_current"),
            (sys, "stdout"),
            (sys, "stderr"),
        ):
            restore.callback(setattr, owner, name, getattr(owner, name))

        environment = _peer_environment(run)
        restore.callback(_set_environment, {name: os.environ.get(name) for name in environment})
        _set_environment(environment)
        if torch:
            restore.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(1)  # as in launch(); every peer would otherwise start a pool of threads
        if torch and torch.distributed.is_available():
            # init_process_group() would block the only running peer until the others call it.
            handlers = sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
            restore.callback(handlers.update, dict(handlers))
            handlers.update(dict.fromkeys(handlers, _reject_process_group))
        yield


def _peer_environment(run: Run) -> dict[str, str | None]:
    """Returns the changes to the environment that a simulated peer needs. None removes a variable."""
    return {
        **dict.fromkeys(run.hidden_variables()),
        **dict.fromkeys(["RANK", "GOSSAMER_RANK", "LOCAL_RANK", "GOSSAMER_LOCAL_RANK"], "0"),
        **dict.fromkeys(["WORLD_SIZE", "GOSSAMER_PEERS"], str(run.peers)),
        "LOCAL_WORLD_SIZE": "1",  # every peer is a host
        # Frameworks ask for these before they call init_process_group(), which explains the problem.
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "0",
        "OMP_NUM_THREADS": "1",
    }


def _set_environment(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _has_process_group() -> bool:
    distributed = sys.modules.get("torch.distributed")
    return bool(distributed and distributed.is_available() and distributed.is_initialized())


def _reject_process_group(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "a torch.distributed process group, which Trainer, Accelerate and Lightning also create, cannot be "
        "used in simulate(), whose peers share one process; use launch(), or the rank, world_size and "
        "collectives of the object that join() returns"
    )


def _joined_too_late(error: BaseException | None) -> bool:
    return isinstance(error, Error) and error.code == ErrorCode.FINISHED


def _user_location(error: BaseException) -> str:
    """Returns the innermost line of the traceback outside Gossamer, PyTorch or the standard library."""
    package = os.path.dirname(os.path.dirname(__file__)) + os.sep
    libraries = tuple(
        os.path.dirname(module.__file__ or "") + os.sep
        for module in (contextlib, sys.modules.get("torch"))
        if module
    )
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if not frame.filename.startswith((package, *libraries))] or frames
    return f"{own[-1].filename}:{own[-1].lineno}: {own[-1].line}"
