"""Keeps the members of an elastic run from waiting for a node with an exited or a frozen process."""

import logging
import os
import threading
import time
from collections.abc import Callable

from .._core import ErrorCode, exit_code
from .local_group import NodeCollectives, process_state

_INTERVAL_S = 0.2
_GRACE_S = 2.0


class SiblingWatch:
    """Watches the node's other processes on this host.

    This process may be blocked in a collective with them, and one of NCCL does not even fail if they exit. It
    would still send heartbeats, and all other members would wait for its slice.

    - Soon after another process has exited, this one exits too, unless it notices that by itself.
    - While another one is frozen, this one is withdrawn from the run. The node rejoins if that one wakes.
    """

    def __init__(self, group: NodeCollectives) -> None:
        self._group = group
        self._is_leaving, self._is_closed = threading.Event(), threading.Event()
        self._withdraw: Callable[[str], None] = lambda reason: None
        self._timeout_s = float("inf")
        self._frozen: str | None = None  # describes such a process
        self._has_cpu_clocks = _has_precise_cpu_clocks()
        self._cpu_times: dict[int, int] = {}
        self._idle_s = {rank: 0.0 for rank, pid in group.pids.items() if pid != os.getpid()}
        threading.Thread(target=self._watch, name="gossamer-siblings", daemon=True).start()

    def watch_for_freezes(self, timeout_s: float, withdraw: Callable[[str], None]) -> None:
        """Calls ``withdraw`` with a reason, again and again, once a process has not run for that long."""
        self._timeout_s, self._withdraw = timeout_s, withdraw
        self._group.while_waiting = self._withdraw_if_frozen  # inside a call of the worker, no other may

    def allow_exits(self) -> None:
        self._is_leaving.set()

    def close(self) -> None:
        self._is_leaving.set()
        self._is_closed.set()
        self.watch_for_freezes(float("inf"), lambda reason: None)

    def _watch(self) -> None:
        while not self._is_closed.wait(_INTERVAL_S):
            lost = self._group.find_exited()
            if not lost:
                self._frozen = self._find_frozen()
                self._withdraw_if_frozen()
            elif self._is_leaving.wait(_GRACE_S):
                return
            else:
                logging.getLogger("gossamer").error("gossamer: %s", lost)
                os._exit(exit_code(ErrorCode.PEER_GONE))

    def _withdraw_if_frozen(self) -> None:
        if reason := self._frozen:
            self._withdraw(reason)

    def _find_frozen(self) -> str | None:
        """Counts intervals instead of reading the clock, because this process may have been frozen too."""
        for rank, idle_s in self._idle_s.items():
            self._idle_s[rank] = 0 if self._has_run(self._group.pids[rank]) else idle_s + _INTERVAL_S
        frozen = [rank for rank, idle_s in self._idle_s.items() if idle_s >= self._timeout_s]
        if not frozen:
            return None
        return f"its process with pid {self._group.pids[frozen[0]]} has been frozen for {self._timeout_s:g} s"

    def _has_run(self, pid: int) -> bool:
        """A process that sends heartbeats uses CPU time, whatever its training thread does."""
        if not self._has_cpu_clocks:
            return process_state(pid) not in "Tt"
        previous = self._cpu_times.get(pid)
        try:
            self._cpu_times[pid] = _cpu_time_ns(pid)
        except OSError:  # it has just exited
            return True
        return self._cpu_times[pid] != previous


def _cpu_time_ns(pid: int) -> int:
    return time.clock_gettime_ns(~pid << 3 | 2)  # the result of clock_getcpuclockid(), which Python lacks


def _has_precise_cpu_clocks() -> bool:
    """Sandboxes such as gVisor only sample the CPU time, and would miss a short heartbeat."""
    try:
        return len({_cpu_time_ns(os.getpid()) for _ in range(3)}) == 3
    except OSError:
        return False
