"""Starts the processes of one node for ``gossamer run --nproc-per-node N -- COMMAND``.

The processes get the environment of ``torchrun --standalone``, but their store listens only on loopback.

To the launcher (runtime/launcher/launch.h), this program is the wrapper of one peer. The processes stay in
its process group and report to the launcher directly, which therefore stops, kills and restarts them.
"""

import math
import os
import resource
import signal
import socket
import subprocess
import sys
import time
import uuid
from typing import NoReturn

from .._core import ErrorCode, exit_code
from .._runtime.signals import STOP_SIGNALS

_POLL_INTERVAL_S = 0.05
# After one process has failed, the others usually notice that, and exit by themselves.
_TERMINATE_AFTER_S = 5
_KILL_AFTER_S = 35
# After one has succeeded, the others may have work left, or wait for it until PyTorch's timeout.
_NOTICE_AFTER_S = 30
_SAVED = exit_code(ErrorCode.INTERRUPTED, True)
_SECONDARY_FAILURES = {exit_code(ErrorCode.PEER_GONE), exit_code(ErrorCode.ABORTED)}

Processes = list[subprocess.Popen[bytes]]


def main() -> NoReturn:
    """Runs the command in ``sys.argv``, and exits in the same way as the process that has ended the node."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback while PyTorch loads
    try:
        from .store import serve_store
    except ImportError as error:
        _say(f"--nproc-per-node needs PyTorch, which {sys.executable} cannot import: {error}")
        sys.exit(exit_code(ErrorCode.UNSUPPORTED))
    store = serve_store(socket.create_server(("127.0.0.1", 0)))

    processes: Processes = []
    for environment in _environments(int(os.environ["GOSSAMER_NPROC_PER_NODE"]), store.port):
        try:
            processes.append(subprocess.Popen(sys.argv[1:], env=environment))
        except OSError as error:
            _say(
                f"cannot start {sys.argv[1]}: {error.strerror}; name its interpreter, as in `python train.py`"
            )
            sys.exit(exit_code(ErrorCode.INVALID_ARGUMENT))

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher sends it to the whole process group
    for number in STOP_SIGNALS:
        signal.signal(number, lambda received, _: _send(processes, received))
    _exit_like(_root_cause(_wait(processes)))


def _environments(size: int, store_port: int) -> list[dict[str, str]]:
    """Returns the environment of each process."""
    common = {
        **os.environ,
        **dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE"], str(size)),
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store_port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        # The prefix tells the runtime that the store is private.
        "TORCHELASTIC_RUN_ID": f"gossamer.node-{uuid.uuid4()}",
        "TORCHELASTIC_RESTART_COUNT": "0",  # a node that restarts is a new world
        "TORCHELASTIC_MAX_RESTARTS": "0",
    }
    common.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    if size > 1:
        common.setdefault("OMP_NUM_THREADS", "1")
    return [common | dict.fromkeys(["RANK", "LOCAL_RANK", "ROLE_RANK"], str(rank)) for rank in range(size)]


def _wait(processes: Processes) -> list[int]:
    """Returns the return codes in order of exit. Once a process has failed, the others are stopped."""
    codes: dict[int, int] = {}
    failed_at = notice_at = math.inf
    escalation = [(_TERMINATE_AFTER_S, signal.SIGTERM), (_KILL_AFTER_S, signal.SIGKILL)]
    while len(codes) < len(processes):
        time.sleep(_POLL_INTERVAL_S)
        for rank, process in enumerate(processes):
            code = process.poll()
            if code is None:
                continue
            if not codes and code == 0:
                notice_at = time.monotonic() + _NOTICE_AFTER_S
            codes.setdefault(rank, code)

        if time.monotonic() > notice_at:
            notice_at = math.inf
            _say(f"local ranks {sorted(codes)} have exited; waiting for the other processes of this node")

        if set(codes.values()) - {0, _SAVED}:
            failed_at = min(failed_at, time.monotonic())
        if escalation:
            delay_s, number = escalation[0]
            if time.monotonic() - failed_at > delay_s:
                escalation.pop(0)
                _send(processes, number)
    return list(codes.values())


def _root_cause(codes: list[int]) -> int:
    """Takes return codes in order of exit, and prefers a failure to the reactions of the other processes."""
    failures = [code for code in codes if code not in (0, _SAVED)]
    for code in failures:
        if code not in _SECONDARY_FAILURES:
            return code
    if failures:
        return failures[0]
    return _SAVED if _SAVED in codes else 0


def _exit_like(code: int) -> NoReturn:
    """Exits with a return code of ``subprocess``, which is negative for a signal."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # this dump would replace the useful one
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)  # during an orderly shutdown of Python, a late stop signal would replace the code


def _send(processes: Processes, number: int) -> None:
    for process in processes:
        process.send_signal(number)  # does nothing if it has exited


def _say(message: str) -> None:
    sys.stderr.write(f"gossamer: {message}\n")


if __name__ == "__main__":
    main()
