"""Starts peers by forking."""

import contextlib
import ctypes
import dataclasses
import functools
import gc
import os
import pickle
import selectors
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, TypeVar

from .._core import ErrorCode, exit_code, temporary_key
from . import clean_exit, rng, torch_ports
from .errors import Error, PeerLostError
from .forks import ModuleSnapshot, by_value, forks_suffice, in_new_interpreter
from .peer import WorkerHandle, close_at_exit

T = TypeVar("T")

_PR_SET_PDEATHSIG = 1
_SAVED, _UNSAVED = exit_code(ErrorCode.INTERRUPTED, saved=True), exit_code(ErrorCode.INTERRUPTED)
# A peer can report the loss of another before that peer reports its own error.
_ROOT_CAUSE_TIMEOUT_S = 2
_POLL_INTERVAL_S = 0.1
_STOP_TIMEOUT_S = 30  # the default of timeouts.stop


@dataclasses.dataclass
class _Outcome:
    """How a child has ended."""

    value: Any = None
    failed: bool = False
    traceback: str = ""
    cause: Exception | None = None  # stands for the exception, which may not be picklable
    lost_peer: bool = False
    stopped: bool = False
    saved: bool = False


@dataclasses.dataclass
class _Pipe:
    """What the parent has read from a child's output, or from the pipe that carries its ``_Outcome``."""

    rank: int
    is_output: bool
    buffer: bytearray = dataclasses.field(default_factory=bytearray)


def run_processes(function: Callable[[], T], peers: int) -> list[T]:
    """Calls a function in several processes on this machine, and returns its values in rank order.

    ``launch()`` describes the processes and the errors. Unlike it, this leaves the arguments of ``join()``
    alone, and the processes derive their random numbers from the state of the caller's generators.
    """
    prepare_to_fork()
    task: Callable[[], Any] = function
    serialize: Callable[[Any], bytes] = pickle.dumps
    forks = forks_suffice()
    if not forks:
        task = ModuleSnapshot().attach_to(task)
        serialize = by_value

    pids: list[int] = []
    outcomes: dict[int, _Outcome] = {}
    with (
        reserve_port() as rendezvous,
        reserve_port() as store,
        _key_variables() as key_variables,
        selectors.DefaultSelector() as pipes,
    ):
        environment = _peer_environment(peers, rendezvous.getsockname()[1], store.getsockname()[1])
        environment |= key_variables
        try:
            for rank in range(peers):
                output_reader, output_writer = os.pipe()
                result_reader, result_writer = os.pipe()
                child: Callable[[], NoReturn] = functools.partial(
                    _run_child, task, serialize, rank, output_writer, result_writer
                )
                if not forks:
                    child = in_new_interpreter(child)
                pids.append(_fork(child, rank, environment))
                os.close(output_writer)
                os.close(result_writer)
                pipes.register(output_reader, selectors.EVENT_READ, _Pipe(rank, is_output=True))
                pipes.register(result_reader, selectors.EVENT_READ, _Pipe(rank, is_output=False))

            outcomes = _collect(pipes, pids)
            if len(outcomes) < peers:  # one has failed, so ask the others to save and stop
                for pid in pids:
                    os.kill(pid, signal.SIGTERM)
                _collect(pipes, pids, time.monotonic() + _STOP_TIMEOUT_S, peers - len(outcomes))
        finally:
            if len(outcomes) < peers or any(outcome.failed for outcome in outcomes.values()):
                _kill_groups(pids)
            for key in pipes.get_map().values():
                os.close(key.fd)
            exit_codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    _raise_unless_finished(outcomes, exit_codes)
    return [outcomes[rank].value for rank in range(peers)]


def _peer_environment(peers: int, rendezvous_port: int, store_port: int) -> dict[str, str]:
    """Returns the environment variables that all peers share."""
    return {
        "GOSSAMER_RENDEZVOUS": f"127.0.0.1:{rendezvous_port}",
        "OMP_NUM_THREADS": "1",  # Accelerate would otherwise raise the thread count again
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store_port),
        **dict.fromkeys(["GOSSAMER_PEERS", "WORLD_SIZE", "LOCAL_WORLD_SIZE"], str(peers)),
    }


@contextlib.contextmanager
def _key_variables() -> Iterator[dict[str, str]]:
    """Yields the variables that give the peers a temporary key, if there is no place for the user's."""
    key = temporary_key()
    if key is None:
        yield {}
        return
    with tempfile.NamedTemporaryFile("w", prefix="gossamer-key-") as file:  # only this user can read it
        file.write(key)
        file.flush()
        yield {"GOSSAMER_KEY_FILE": file.name}


def _kill_groups(pids: list[int]) -> None:
    """Kills the children along with their own processes, such as DataLoader workers."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)


def _raise_unless_finished(outcomes: dict[int, _Outcome], exit_codes: list[int]) -> None:
    """Raises the root cause of a failure, or SystemExit if all peers have stopped on request."""
    for rank, outcome in sorted(outcomes.items(), key=lambda item: item[1].lost_peer):
        if outcome.traceback:
            raise _failure_of(rank, outcome) from outcome.cause
        if outcome.failed:
            raise Error(f"peer {rank} exited without a result (exit code {exit_codes[rank]})")
    if all(outcome.stopped for outcome in outcomes.values()):
        if any(outcome.saved for outcome in outcomes.values()):
            raise SystemExit(_SAVED)
        raise SystemExit(_UNSAVED)


def _failure_of(rank: int, outcome: _Outcome) -> Error:
    message = f"peer {rank} failed:\n{outcome.traceback}"
    if not isinstance(outcome.cause, Error):
        return Error(message)
    failure = type(outcome.cause)(message)
    failure.code = outcome.cause.code
    return failure


def _summarize(error: BaseException) -> Exception:
    """Returns a picklable exception with the message of ``error``, and its nearest known type."""
    if isinstance(error, Error):
        kind = next(kind for kind in type(error).__mro__ if kind.__module__ == "gossamer")
        summary = kind(str(error))
        summary.code = error.code
        return summary
    if isinstance(error, TypeError):
        return TypeError(str(error))
    return RuntimeError(f"{type(error).__name__}: {error}")


def prepare_to_fork() -> None:
    torch = sys.modules.get("torch")
    if torch:
        torch.optim.SGD([torch.zeros(1)], lr=1)  # triggers slow imports once instead of in every child
    sys.stdout.flush()
    sys.stderr.flush()


def die_with_parent(number: int = signal.SIGKILL) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number)


def reserve_port() -> socket.socket:
    """Returns a socket that holds a free TCP port, on which a server with SO_REUSEADDR can still listen."""
    holder = socket.socket()
    holder.bind(("", 0))
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return holder


def _collect(
    pipes: selectors.BaseSelector, pids: list[int], deadline: float | None = None, stopping: int = 0
) -> dict[int, _Outcome]:
    """Forwards the children's output until all have exited or one has failed.

    If ``stopping`` children have been asked to stop, waits for all of them or until ``deadline``.
    """
    outcomes: dict[int, _Outcome] = {}
    while pipes.get_map() and (deadline is None or time.monotonic() < deadline):
        for key, data in _read_pipes(pipes, pids):
            pipe: _Pipe = key.data
            pipe.buffer += data
            if pipe.is_output:
                _forward_output(pipe.buffer, is_complete=not data)
            if data:
                continue

            # The child has finished with this pipe.
            pipes.unregister(key.fd)
            os.close(key.fd)
            if pipe.is_output:
                continue
            outcome = _read_outcome(pipe.buffer)
            outcomes[pipe.rank] = outcome
            if stopping:
                if len(outcomes) >= stopping:
                    deadline = time.monotonic()
            elif outcome.lost_peer:
                deadline = deadline or time.monotonic() + _ROOT_CAUSE_TIMEOUT_S
            elif outcome.failed:
                deadline = time.monotonic()
    return outcomes


def _read_pipes(pipes: selectors.BaseSelector, pids: list[int]) -> list[tuple[selectors.SelectorKey, bytes]]:
    """Waits briefly, and returns what the pipes contain. No bytes mean that a pipe has ended.

    The processes that a child has forked keep its pipes open. An empty pipe therefore also ends once the
    child has exited.
    """
    has_exited = [os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None for pid in pids]
    readable = {key.fd for key, _ in pipes.select(_POLL_INTERVAL_S)}
    contents = []
    for key in pipes.get_map().values():
        if key.fd in readable:
            contents.append((key, os.read(key.fd, 1 << 16)))
        elif has_exited[key.data.rank]:
            contents.append((key, b""))
    return contents


def _forward_output(buffer: bytearray, is_complete: bool) -> None:
    """Writes and removes whole lines, so that those of different children do not mix."""
    end = len(buffer)
    if not is_complete:
        end = buffer.rfind(b"\n") + 1
    sys.stdout.write(buffer[:end].decode(errors="replace"))
    del buffer[:end]


def _read_outcome(buffer: bytearray) -> _Outcome:
    if not buffer:
        return _Outcome(failed=True)
    # Unpickling is safe here: the pipe's only writer is a child of this process.
    return pickle.loads(buffer)


def _fork(child: Callable[[], NoReturn], rank: int, environment: dict[str, str]) -> int:
    """Starts a peer in its own process group, and returns its process ID."""
    pid = os.fork()
    if pid:
        with contextlib.suppress(PermissionError):  # the child has set it and replaced its program
            os.setpgid(pid, pid)  # also set here, in case the child is killed before it runs
        return pid
    try:
        gc.freeze()  # a collection would copy all pages that are shared with the parent
        os.setpgid(0, 0)
        die_with_parent()  # do not outlive a killed notebook kernel
        os.environ.update(environment)
        for name in "RANK", "LOCAL_RANK":
            os.environ[name] = os.environ[f"GOSSAMER_{name}"] = str(rank)
        child()
    finally:
        os._exit(1)


def _run_script(function: Callable[[], Any]) -> Any:
    try:
        return function()
    except Exception as error:
        peer = WorkerHandle.current()
        if peer:
            peer.abort_or_exit(error)
        raise


def _run_child(
    function: Callable[[], Any], serialize: Callable[[Any], bytes], rank: int, output_fd: int, result_fd: int
) -> NoReturn:
    status = 1
    try:
        os.dup2(output_fd, 1)
        os.dup2(output_fd, 2)
        sys.stdout = sys.stderr = os.fdopen(output_fd, "w", buffering=1)
        sys.last_value = None  # an earlier error in the notebook is not this peer's
        torch = sys.modules.get("torch")
        if torch:
            torch.set_num_threads(1)  # OpenMP's thread pool does not survive a fork
        torch_ports.confine()
        rng.branch(rank)  # forks would otherwise all draw the same batches
        try:
            result = serialize(_Outcome(_run_script(function)))
            close_at_exit()
            clean_exit.end_function()
            status = 0
        except BaseException as error:
            close_at_exit(error)
            if isinstance(error, SystemExit) and not error.code:
                clean_exit.end_function()
            if isinstance(error, SystemExit) and error.code in (None, 0, _SAVED, _UNSAVED):
                outcome = _Outcome(stopped=bool(error.code), saved=error.code == _SAVED)
            else:
                lost = isinstance(error, PeerLostError)
                outcome = _Outcome(
                    failed=True, traceback=traceback.format_exc(), cause=_summarize(error), lost_peer=lost
                )
            result = pickle.dumps(outcome)
        sys.stdout.flush()
        with os.fdopen(result_fd, "wb") as pipe:
            pipe.write(result)
    finally:
        os._exit(status)
