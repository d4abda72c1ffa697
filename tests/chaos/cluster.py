"""Runs peers at two NATed sites, restarts them like a cluster scheduler, and injects faults."""

import ctypes
import json
import multiprocessing
import os
import sched
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

import peer
from sites import Sites

import gossamer

RESTART_DELAY_S = 2
OUTAGE_S = 15
BROKEN_LINK_S = 45
REJECTED = 2  # exit code
CLONE_NEWUTS, CLONE_NEWIPC, CLONE_NEWNET = 0x04000000, 0x08000000, 0x40000000


class Cluster:
    """The processes of one job. They are forks, so that a restart does not import PyTorch again.

    Attributes:
        records: The lines that the peers have logged so far.
        exits: The rank and exit code of every process that has ended.
        foreign: The ranks that have the disk of another run, and have not been rejected yet.
    """

    def __init__(self, sites: Sites, directory: Path, script: Callable[[], object]) -> None:
        self.records: list[dict] = []
        self.exits: list[tuple[int, int]] = []
        self.foreign: set[int] = set()
        self.processes: dict[int, multiprocessing.Process] = {}
        self._sites, self._directory, self._script = sites, directory, script
        self._timers = sched.scheduler()
        self._latest: dict[int, dict] = {}  # the last step of each rank
        self._offset = 0
        (directory / "steps.jsonl").touch()

    @property
    def step(self) -> int:
        return max((record["step"] for record in self._latest.values()), default=0)

    @property
    def finished(self) -> bool:
        return any(code == 0 for _, code in self.exits)

    def training(self) -> list[int]:
        """Returns the ranks whose current process is keeping up with the run."""
        return [
            rank
            for rank, process in sorted(self.processes.items())
            if (record := self._latest.get(rank))
            and record["pid"] == process.pid
            and record["time"] > time.time() - RESTART_DELAY_S
        ]

    def start(self, rank: int) -> None:
        if not self.finished:
            process = multiprocessing.get_context("fork").Process(target=self._run_peer, args=[rank])
            process.start()
            self.processes[rank] = process

    def _run_peer(self, rank: int) -> None:
        libc = ctypes.CDLL(None)
        with open(f"/run/netns/{self._sites.hosts[rank]}") as namespace:
            assert libc.setns(namespace.fileno(), CLONE_NEWNET) == 0
        assert libc.unshare(CLONE_NEWUTS | CLONE_NEWIPC) == 0
        socket.sethostname(f"n{rank}")
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.environ.update(self._sites.environment(rank))
        os.environ["GOSSAMER_RENDEZVOUS"] = ",".join(map(self._sites.address, range(4)))
        with open(self._directory / f"peer-{rank}.log", "a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        try:
            self._script()
        except gossamer.Error as error:
            print(f"{time.strftime('%X')} {type(error).__name__}: {error}", flush=True)
            sys.exit(error.exit_code)

    def poll(self) -> None:
        """Reads new records, runs due timers and schedules restarts."""
        self._timers.run(blocking=False)
        for rank, process in list(self.processes.items()):
            if process.exitcode is not None:
                self.exits.append((rank, self.processes.pop(rank).exitcode))
                if process.exitcode == REJECTED and rank in self.foreign:
                    self.foreign.remove(rank)
                    shutil.rmtree(self._directory / f"disk-{rank}")
                self._timers.enter(RESTART_DELAY_S, 0, self.start, [rank])
        with open(self._directory / "steps.jsonl") as file:
            file.seek(self._offset)
            for line in file.read().split("\n")[:-1]:
                self._offset += len(line) + 1
                self.records.append(record := json.loads(line))
                if "step" in record:
                    self._latest[record["rank"]] = record

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.join()

    def _signal(self, number: int, *ranks: int) -> None:
        for rank in ranks:
            if rank in self.processes and self.processes[rank].is_alive():
                os.kill(self.processes[rank].pid, number)

    def _erase_disk(self, rank: int) -> None:
        self._signal(signal.SIGKILL, rank)
        self.processes[rank].join()
        shutil.rmtree(self._directory / f"disk-{rank}", ignore_errors=True)

    def inject(self, fault: str, rank: int) -> None:
        match fault:
            case "kill":
                self._signal(signal.SIGKILL, rank)
            case "preempt":
                self._signal(signal.SIGTERM, rank)
            case "hang":
                self._signal(peer.HANG_SIGNAL, rank)
            case "corrupt-weight":
                self._signal(peer.CORRUPT_SIGNAL, rank)
            case "suspend":
                self._signal(signal.SIGSTOP, rank)
                self._timers.enter(OUTAGE_S, 0, self._signal, [signal.SIGCONT, rank])
            case "reset":
                assert self._sites.reset(rank) > 0
            case "partition":
                self._sites.partition()
                self._timers.enter(OUTAGE_S, 0, self._sites.heal)
            case "break-link":
                self._sites.cut(rank, rank ^ 1)
                self._timers.enter(BROKEN_LINK_S, 0, self._sites.heal)
            case "outage":
                self._sites.isolate_all()
                self._timers.enter(OUTAGE_S, 0, self._sites.heal)
            case "foreign-disk":
                self._erase_disk(rank)
                shutil.copytree(self._directory / "foreign", self._directory / f"disk-{rank}")
                self.foreign.add(rank)
            case "preempt-all":
                self._signal(signal.SIGTERM, *self.processes)
            case "kill-majority":
                self._signal(signal.SIGKILL, *self.processes.keys() - {rank})
            case "lose-disk":  # the others restart too, because a rejoining peer would not read its disk
                self._erase_disk(rank)
                self._signal(signal.SIGTERM, *self.processes)
            case _:
                raise ValueError(f"unknown fault {fault!r}")
