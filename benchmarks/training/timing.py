"""Runs ranks on emulated hosts, and measures the step time of a model with an emulated accelerator."""

import ctypes
import gc
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from tests.network.namespaces import Network, enter
from torch import Tensor, nn

import gossamer
from benchmarks.workloads import make_optimizer

from .methods import METHODS, Rank

CLONE_NEWUTS, CLONE_NEWIPC = 0x04000000, 0x08000000
M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4
BLOCKS, LAYERS_PER_BLOCK = 4, 4
START_STEPS = 2  # before compression begins, which PowerSGD cannot do earlier


@dataclass(frozen=True)
class Setup:
    """The size of a timing run."""

    peers: int = 8
    parameters: int = 1_000_000
    compute_ms: int = 90
    timed_steps: int = 24


class EmulatedModel(nn.Module):
    """Sleeps for as long as an accelerator would compute: a third of the time forward, and the rest backward.

    The gradients are real, and become ready block by block, so that methods can overlap their transfer.
    """

    def __init__(self, parameters: int, seconds: float) -> None:
        super().__init__()
        self.width, self.seconds = round((parameters / BLOCKS / LAYERS_PER_BLOCK) ** 0.5), seconds
        self.layers = nn.ModuleList(
            nn.Linear(self.width, self.width) for _ in range(BLOCKS * LAYERS_PER_BLOCK)
        )

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds / 3)
        for index, layer in enumerate(self.layers):
            x = x + layer(x).tanh()
            if (index + 1) % LAYERS_PER_BLOCK == 0:
                x.register_hook(lambda _: time.sleep(2 / 3 * self.seconds / BLOCKS))
        return x.square().mean()


def share_cores() -> None:
    """Keeps Gloo's I/O thread from spinning after it has preempted the owner of a lock."""
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def keep_freed_memory() -> None:
    """Lets malloc reuse the memory of freed gradients without page faults, as a GPU's allocator does."""
    for option, value in (M_MMAP_MAX, 0), (M_TRIM_THRESHOLD, 2**31 - 1):
        ctypes.CDLL(None).mallopt(option, value)


def become_host(network: Network, index: int, local_rank: int = 0, local_ranks: int = 1) -> None:
    """Moves this process to a host of the network, as one of its ranks."""
    enter(network.names[index])
    # Within one IPC namespace, Gossamer would bypass the network through shared memory.
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUTS | CLONE_NEWIPC) != 0:
        raise OSError(ctypes.get_errno(), "cannot create UTS and IPC namespaces")
    socket.sethostname(network.addresses[index])
    os.environ.update(
        GLOO_SOCKET_IFNAME="eth0",
        MASTER_ADDR=network.addresses[0],
        GOSSAMER_RENDEZVOUS=f"{network.addresses[0]}:29411",
        GOSSAMER_LOCAL_RANK=str(local_rank),
        GROUP_RANK=str(index),
        LOCAL_RANK=str(local_rank),
        LOCAL_WORLD_SIZE=str(local_ranks),
    )


def sent_bytes() -> int:
    """Returns the bytes that this host has sent, including headers."""
    return int(Path("/proc/self/net/dev").read_text().split("eth0:")[1].split()[8])


def launch_on_hosts(
    function: Callable[[int], Any], hosts: int, megabits: float, round_trip_ms: float = 0
) -> list[Any]:
    """Returns ``function(rank)`` from a process on each host, whose link sends ``megabits`` per second."""

    def run_rank() -> Any:
        rank = int(os.environ["RANK"])
        become_host(network, rank)
        share_cores()
        keep_freed_memory()
        return function(rank)

    gc.freeze()  # a collection would copy the pages of forked ranks
    network = Network(hosts, megabits, prefix=f"gsb{os.getpid()}", delay=round_trip_ms / 2000, offload=True)
    try:
        return gossamer.launch(run_rank, hosts).values
    finally:
        network.close()


def time_steps(name: str, megabits: int, setup: Setup, settings: dict[str, Any]) -> dict[str, float]:
    """Returns the means of a step after the exact start: ``seconds``, ``cpu_seconds`` and ``bytes``.

    The last two are those of one rank, and the bytes are per parameter.
    """
    method = METHODS[name]
    # Connecting to all neighbours takes log2(peers) exchanges.
    untimed = START_STEPS + (setup.peers - 1).bit_length() * method.period
    timed = method.period * max(2, -(-setup.timed_steps // method.period))
    settings = {"transport": "tcp"} | ({"exact_steps": START_STEPS} if method.exact_start else {}) | settings

    def run_rank(index: int) -> list[tuple[float, int, float]]:
        torch.manual_seed(0)
        model = EmulatedModel(setup.parameters, setup.compute_ms / 1000)
        torch.manual_seed(index)
        rank, marks = (
            Rank(model, [make_optimizer(model, 0)], nn.Module.__call__, untimed + timed, settings),
            [],
        )
        with method.start(rank) as loop:
            for steps in untimed, timed:
                for _ in range(steps):
                    loop.step([torch.randn(1, model.width)], 1e-4)
                marks.append((time.monotonic(), sent_bytes(), time.process_time()))
        return marks

    starts, ends = zip(*launch_on_hosts(run_rank, setup.peers, megabits))
    sent = sum(end[1] - start[1] for start, end in zip(starts, ends))
    cpu_seconds = sum(end[2] - start[2] for start, end in zip(starts, ends))
    parameters = sum(parameter.numel() for parameter in EmulatedModel(setup.parameters, 0).parameters())
    return {
        "seconds": (max(ends)[0] - max(starts)[0]) / timed,
        "cpu_seconds": cpu_seconds / setup.peers / timed,
        "bytes": sent / setup.peers / timed / parameters,
    }
