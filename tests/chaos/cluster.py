"""Runs peers at two sites, restarts them like a cluster scheduler, and injects faults."""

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
import torch
from sites import Sites

import gossamer

RESTART_DELAY_S = 2
OUTAGE_S = 15
BROKEN_LINK_S = 45
REJECTED, PEER_LOST = 2, 5  # exit codes
PROCESS_FAULTS = ["kill", "preempt", "hang", "suspend", "corrupt-weight"]
CLONE_NEWUTS, CLONE_NEWIPC, CLONE_NEWNET = 0x04000000, 0x08000000, 0x40000000


def send_signal(number: int, processes: list[multiprocessing.Process]) -> None:
    for process in processes:
        if process.is_alive():
            os.kill(process.pid, number)


class Cluster:
    """The processes of one job. They are forks, so that a restart does not import PyTorch again.

    Attributes:
        node_size: The number of processes of each peer.
        nodes: The processes of each rank, until all of them have ended.
        records: The lines that the peers have logged so far.
        exits: The rank and exit code of every process that has ended.
        foreign: The ranks that have the disk of another run, and have not been rejected yet.
    """

    def __init__(self, sites: Sites, directory: Path, script: Callable[[], object], node_size: int) -> None:
        self.node_size = node_size
        self.records: list[dict] = []
        self.exits: list[tuple[int, int]] = []
        self.foreign: set[int] = set()
        self.nodes: dict[int, list[multiprocessing.Process]] = {}
        self._sites, self._directory, self._script = sites, directory, script
        self._timers = sched.scheduler()
        self._latest: dict[int, dict] = {}  # the last step of each process ID
        self._failing: set[int] = set()  # the ranks that have lost some of their processes
        self._offset = 0
        (directory / "steps.jsonl").touch()

    @property
    def step(self) -> int:
        return max((record["step"] for record in self._latest.values()), default=0)

    @property
    def finished(self) -> bool:
        """Whether to stop restarting peers. A process that started now would begin another job."""
        is_saved = (self._directory / "out/model.safetensors").exists()
        return is_saved or any(code == 0 for _, code in self.exits)

    def training(self) -> list[int]:
        """Returns the ranks whose current processes are keeping up with the run."""
        return [rank for rank, node in sorted(self.nodes.items()) if all(map(self._keeps_up, node))]

    def _keeps_up(self, process: multiprocessing.Process) -> bool:
        record = self._latest.get(process.pid)
        return bool(record) and record["time"] > time.time() - RESTART_DELAY_S and process.is_alive()

    def start(self, rank: int) -> None:
        if not self.finished:
            self.nodes[rank] = [
                multiprocessing.get_context("fork").Process(target=self._run_process, args=[rank, local_rank])
                for local_rank in range(self.node_size)
            ]
            for process in self.nodes[rank]:
                process.start()

    def _torchrun_environment(self, local_rank: int) -> dict[str, str]:
        """Returns the variables that ``torchrun --standalone`` would set."""
        return {
            **dict.fromkeys(["RANK", "LOCAL_RANK"], str(local_rank)),
            **dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE"], str(self.node_size)),
            "GROUP_RANK": "0",
            "GROUP_WORLD_SIZE": "1",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": "29500",
            "TORCHELASTIC_RUN_ID": "standalone",
        }

    def _run_process(self, rank: int, local_rank: int) -> None:
        libc = ctypes.CDLL(None)
        with open(f"/run/netns/{self._sites.hosts[rank]}") as namespace:
            assert libc.setns(namespace.fileno(), CLONE_NEWNET) == 0
        assert libc.unshare(CLONE_NEWUTS | CLONE_NEWIPC) == 0
        socket.sethostname(f"n{rank}")
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # Replaces the parent's thread pool. Autograd's threads would race to do that, which can abort.
        torch.set_num_threads(1)
        os.environ.update(self._sites.environment(rank))
        os.environ["GOSSAMER_RENDEZVOUS"] = ",".join(map(self._sites.address, range(4)))
        if self.node_size > 1:
            os.environ.update(self._torchrun_environment(local_rank))
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"  # like NVLink, it is safe from faults of the network
            del os.environ["GOSSAMER_CONTROL_PORT"]  # as on a cluster without a firewall
        with open(self._directory / f"peer-{rank}.log", "a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        try:
            self._script()
        except gossamer.Error as error:
            print(f"{time.strftime('%X')} {type(error).__name__}: {error}", flush=True)
            sys.exit(error.exit_code)
        except RuntimeError as error:
            if "gloo/transport" not in str(error):
                raise
            print(f"{time.strftime('%X')} FSDP2 has lost a process: {error}", flush=True)
            sys.exit(PEER_LOST)

    def poll(self) -> None:
        """Reads new records, runs due timers and schedules restarts."""
        self._timers.run(blocking=False)
        for rank, node in list(self.nodes.items()):
            codes = [process.exitcode for process in node]
            if None not in codes:
                self._schedule_restart(rank, codes)
            elif any(codes) and rank not in self._failing:
                self._failing.add(rank)
                send_signal(signal.SIGTERM, node)  # as torchrun does, but no SIGKILL follows to hide a hang
        with open(self._directory / "steps.jsonl") as file:
            file.seek(self._offset)
            for line in file.read().split("\n")[:-1]:
                self._offset += len(line) + 1
                self.records.append(record := json.loads(line))
                if "step" in record:
                    self._latest[record["pid"]] = record

    def _schedule_restart(self, rank: int, codes: list[int]) -> None:
        del self.nodes[rank]
        self._failing.discard(rank)
        self.exits += [(rank, code) for code in codes]
        if REJECTED in codes and rank in self.foreign:
            self.foreign.remove(rank)
            shutil.rmtree(self._directory / f"disk-{rank}")
        self._timers.enter(RESTART_DELAY_S, 0, self.start, [rank])

    def close(self) -> None:
        for process in self._processes(*self.nodes):
            process.kill()
            process.join()

    def _processes(self, *ranks: int) -> list[multiprocessing.Process]:
        return [process for rank in ranks for process in self.nodes[rank]]

    def _erase_disk(self, rank: int) -> None:
        send_signal(signal.SIGKILL, self.nodes[rank])
        for process in self.nodes[rank]:
            process.join()
        shutil.rmtree(self._directory / f"disk-{rank}", ignore_errors=True)

    def _wait_until_forgotten(self, rank: int) -> None:
        """A restart would be refused without the disk of a peer that still counted as a member."""
        paths = [self._directory / f"disk-{other}/members/{other}.json" for other in self.training()]
        deadline = time.monotonic() + OUTAGE_S
        while time.monotonic() < deadline:
            if all(rank not in json.loads(path.read_text())["ranks"] for path in paths if path.exists()):
                return
            time.sleep(0.05)

    def inject(self, fault: str, rank: int, local_rank: int | None = None) -> None:
        """With ``local_rank``, one of ``PROCESS_FAULTS`` hits only that process of the node."""
        targets = self.nodes[rank] if local_rank is None else [self.nodes[rank][local_rank]]
        match fault:
            case "kill":
                send_signal(signal.SIGKILL, targets)
            case "preempt":
                send_signal(signal.SIGTERM, targets)
            case "hang":
                send_signal(peer.HANG_SIGNAL, targets)
            case "corrupt-weight":
                send_signal(peer.CORRUPT_SIGNAL, targets)
            case "suspend":
                send_signal(signal.SIGSTOP, targets)
                self._timers.enter(OUTAGE_S, 0, send_signal, [signal.SIGCONT, targets])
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
                send_signal(signal.SIGTERM, self._processes(*self.nodes))
            case "kill-majority":
                send_signal(signal.SIGKILL, self._processes(*self.nodes.keys() - {rank}))
            case "lose-disk":  # the others restart too, because a rejoining peer would not read its disk
                self._erase_disk(rank)
                self._wait_until_forgotten(rank)
                send_signal(signal.SIGTERM, self._processes(*self.nodes))
            case _:
                raise ValueError(f"unknown fault {fault!r}")
