"""Runs one training job, with a forked process in each network namespace."""

import ctypes
import gc
import math
import multiprocessing
import multiprocessing.connection
import os
import re
import socket
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from benchmarks.workloads import BATCH_SIZE, Corpus, SmallTransformer, make_scheduler
from tests.network.namespaces import Network, enter
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from .methods import METHODS, Rank

CURVE_POINTS = 10
CLONE_NEWUTS, CLONE_NEWIPC = 0x04000000, 0x08000000
FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Scenario:
    """The links between the ranks, and the speed of the last rank."""

    megabits: int | None = None
    round_trip_ms: float = 0
    straggler_ms: float = 0  # added to each step


SCENARIOS = {
    "unthrottled": Scenario(),
    "1 Gbit/s": Scenario(1000),
    "100 Mbit/s": Scenario(100),
    "50 ms": Scenario(1000, round_trip_ms=50),
    "straggler": Scenario(straggler_ms=40),
}


@dataclass(frozen=True)
class Job:
    """A training run. Asynchronous ranks share a budget of ``peers * steps`` batches."""

    method: str
    peers: int
    width: int
    steps: int
    lr: float = 1e-3
    seed: int = 1
    scenario: str = "unthrottled"
    untimed_steps: int = 0  # if positive, the job measures the steady state after these steps, and no loss
    batch_size: int = BATCH_SIZE  # sequences per rank


def _bytes_sent() -> int:
    return int(Path("/proc/self/net/dev").read_text().split("eth0:")[1].split()[8])


def _peak_rss_mib() -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def _learning_rates(job: Job) -> list[float]:
    schedule = make_scheduler(torch.optim.SGD([torch.zeros(1)]), job.steps).lr_lambdas[0]
    return [job.lr * schedule(step) for step in range(job.steps)]


class _Run:
    """The state that the ranks of a job inherit."""

    def __init__(self, job: Job, corpus: Corpus, network: Network, directory: Path) -> None:
        self.job, self.corpus, self.network, self.directory = job, corpus, network, directory
        self.method, self.rates = METHODS[job.method], _learning_rates(job)
        marks = {math.ceil(job.steps * (i + 1) / CURVE_POINTS) for i in range(CURVE_POINTS)}
        self.curve_steps = [] if job.untimed_steps else sorted(marks)
        self.barrier, self.batches = FORK.Barrier(job.peers), FORK.Value("q", 0)

    def isolate(self, index: int) -> None:
        """Makes this process look like a separate host, and redirects its output."""
        with open(self.directory / f"{index}.log", "w") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        enter(self.network.names[index])
        # Within one IPC namespace, Gossamer would bypass the network through shared memory.
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUTS | CLONE_NEWIPC) != 0:
            raise OSError(ctypes.get_errno(), "cannot create UTS and IPC namespaces")
        socket.sethostname(self.network.addresses[index])
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
        # Gloo's I/O thread spins if it preempts the owner of a lock, which penalizes it when ranks share cores.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        torch.backends.mkldnn.set_flags(False)  # slower than the native kernels for small tensors
        gc.freeze()  # a collection would copy the parent's pages

    def train(self, index: int) -> None:
        job = self.job
        self.isolate(index)
        initial_mib = _peak_rss_mib()
        torch.manual_seed(job.seed)
        model = SmallTransformer(self.corpus.vocab_size, job.width)
        delay = SCENARIOS[job.scenario].straggler_ms / 1000 if index == job.peers - 1 else 0
        models: list[torch.Tensor] = []
        with self.method.start(
            Rank(model, index, self.network.addresses, 2 if job.untimed_steps else 50)
        ) as step:
            self.barrier.wait()
            taken = progress = 0
            start, sent = time.monotonic(), _bytes_sent()
            while progress < job.steps:
                if delay:
                    time.sleep(delay)
                step(self.corpus.batch(job.seed, taken, index, job.batch_size), self.rates[progress])
                taken = progress = taken + 1
                if taken == job.untimed_steps:
                    start, sent = time.monotonic(), _bytes_sent()
                if self.method.asynchronous and not job.untimed_steps:
                    with self.batches.get_lock():
                        self.batches.value += 1
                        progress = self.batches.value // job.peers
                while len(models) < len(self.curve_steps) and self.curve_steps[len(models)] <= progress:
                    models.append(parameters_to_vector(model.parameters()).detach())
            result = {
                "start": start,
                "end": time.monotonic(),
                "bytes": _bytes_sent() - sent,
                "mib": _peak_rss_mib() - initial_mib,
                "models": models,
            }
            # Gossamer waits for the other ranks when it exits, and serves them meanwhile.
            if self.method.package != "gossamer":
                self.barrier.wait()
        torch.save(result, self.directory / f"{index}.pt")

    def launch(self) -> list[dict[str, Any]]:
        # Memory that earlier jobs freed is still resident, and the ranks could use it without growing.
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        processes = [FORK.Process(target=self.train, args=(index,)) for index in range(self.job.peers)]
        for process in processes:
            process.start()
        try:
            running = dict(enumerate(processes))
            while running:
                multiprocessing.connection.wait([process.sentinel for process in running.values()])
                for index in [index for index, process in running.items() if not process.is_alive()]:
                    if code := running.pop(index).exitcode:
                        log = (self.directory / f"{index}.log").read_text()[-3000:]
                        raise RuntimeError(f"rank {index} of {self.job} exited with code {code}:\n{log}")
        finally:
            for process in processes:
                process.kill()
                process.join()
        return [torch.load(self.directory / f"{index}.pt") for index in range(self.job.peers)]


def run_job(job: Job, corpus: Corpus) -> dict[str, Any]:
    """Trains, and then evaluates the mean of the ranks' models, so that evaluation is not timed.

    Returns:
        ``seconds`` and ``bytes`` per step and rank, the largest growth of a rank's resident set in ``mib``,
        and a ``curve`` of (step, validation loss) pairs.

    Raises:
        RuntimeError: A rank failed.
    """
    scenario = SCENARIOS[job.scenario]
    network = Network(
        job.peers, scenario.megabits, prefix=f"gsb{os.getpid()}", delay=scenario.round_trip_ms / 2000
    )
    try:
        with tempfile.TemporaryDirectory() as directory:
            run = _Run(job, corpus, network, Path(directory))
            ranks = run.launch()
    finally:
        network.close()
    curve = []
    for point, step in enumerate(run.curve_steps):
        model = SmallTransformer(corpus.vocab_size, job.width)
        vector_to_parameters(
            torch.stack([rank["models"][point] for rank in ranks]).mean(0), model.parameters()
        )
        curve.append((step, corpus.validation_loss(model)))
    steps = job.steps - job.untimed_steps
    return {
        "seconds": (max(rank["end"] for rank in ranks) - max(rank["start"] for rank in ranks)) / steps,
        "bytes": sum(rank["bytes"] for rank in ranks) / job.peers / steps,
        "mib": max(rank["mib"] for rank in ranks),
        "curve": curve,
    }
