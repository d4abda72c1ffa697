#!/usr/bin/env python3
"""Measures the CPU time and the peak memory of three ways to train many small models.

    task      gossamer.simulate() with a gossamer.Task
    function  gossamer.simulate() with a training function
    stacked   the script in stacked.py

All use one PyTorch thread and batches of 16, and test each peer's final model. Each measurement has its own
process. It covers the whole call, including the start of the peers, the report and loading the results.

The two sides of a comparison take turns for some seconds, so that a change in the machine's load affects
both. The result is the median of their ratios, followed by the range.

The case `cores` compares a task's wall time on two cores and on one.
The case `memory` trains 10,000 peers in lockstep, and compares the engine's memory per peer for two sizes.
The case `start` compares the cost per peer of two steps on 1,024 and on 128 peers.
The case `overhead` compares a function with training the same models without communication.
Exits with status 1 if a limit is exceeded.
"""

import argparse
import dataclasses
import functools
import math
import multiprocessing
import os
import resource
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any, TypeVar

import stacked
import torch
from stacked import BATCH_SIZE, LEARNING_RATE
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import gossamer

Value = TypeVar("Value")

TRAIN = torch.randn(32768, 196), torch.randint(10, (32768,))
TEST = torch.randn(256, 196), torch.randint(10, (256,))
SETTINGS = {"algorithm": "d-psgd", "topology": "ring"}
SLOW_LINKS = {"nic_bandwidth": "10 Mbit/s", "latency": "20 ms"}
CHOCO_SGD = {
    "algorithm": "choco-sgd",
    "compression": {"codec": "top-k", "ratio": stacked.TOP_K_RATIO},
    "mixing": {"step_size": stacked.CONSENSUS_STEP},
}

MAX_WALL_TIME = 2 / 3  # on two cores, relative to one
MAX_GROWTH = 2  # of the cost per peer, in the case `start`

# The case `memory`.
MAX_LOCKSTEP_MEMORY = 2e9  # bytes
MAX_MEMORY_GROWTH = 1.25  # per peer

# The case `overhead`.
IMAGES_PER_BATCH = 32
MAX_OVERHEAD = 1.3
MAX_MEMORY = 1.5e9  # bytes


def mlp() -> nn.Module:
    """Has 6,634 parameters."""
    return nn.Sequential(nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))


def cnn() -> nn.Module:
    """Has 56,714 parameters."""
    return nn.Sequential(
        *(nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 16, 3), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(800, 64), nn.ReLU(), nn.Linear(64, 10)),
    )


class MlpMixer(nn.Module):
    """An MLP-Mixer block on the 14 rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(14, 32)
        self.across_rows = nn.Sequential(nn.Linear(14, 16), nn.GELU(), nn.Linear(16, 14))
        self.within_rows = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 64), nn.GELU(), nn.Linear(64, 32))
        self.head = nn.Sequential(nn.LayerNorm(32), nn.Flatten(), nn.Linear(14 * 32, 10))

    def forward(self, images: Tensor) -> Any:
        rows = self.embed(images.unflatten(1, (14, 14)))
        rows = rows + self.across_rows(rows.mT).mT
        return self.head(rows + self.within_rows(rows))


@dataclasses.dataclass(frozen=True)
class Case:
    """The task may need at most `limit` times the CPU time of the method `baseline`.

    `settings` replace those of D-PSGD on a ring, and `mixer` gives the stacked script the same exchange.
    """

    build: Callable[[], nn.Module]
    peers: int
    steps: int
    baseline: str
    limit: float = math.inf
    settings: dict[str, Any] = dataclasses.field(default_factory=dict)
    mixer: stacked.Mixer = stacked.ring


CASES = {
    "ring": Case(mlp, 1024, 30, "stacked", 1.0),
    "pairs": Case(mlp, 256, 60, "stacked", 1.5, {"topology": "random-matching"}, stacked.random_pairs),
    "complete": Case(mlp, 128, 20, "stacked", 3.0, {"topology": "complete"}, stacked.complete),
    "choco-sgd": Case(mlp, 128, 100, "stacked", settings=CHOCO_SGD, mixer=stacked.ChocoOnRing()),
    # A stacked script cannot be asynchronous, so it averages random pairs in every step.
    "ad-psgd": Case(mlp, 128, 100, "stacked", settings={"algorithm": "ad-psgd"}, mixer=stacked.random_pairs),
    "cnn-16": Case(cnn, 16, 100, "stacked", 1.5),
    "mixer-torus": Case(
        MlpMixer, 100, 40, "stacked", settings={"topology": "torus"}, mixer=stacked.square_torus
    ),
    "mlp-128": Case(mlp, 128, 40, "function", 1 / 4),
    "mlp-128-slow": Case(mlp, 128, 40, "function", 1 / 3, {"network": SLOW_LINKS}),
    "mlp-1024": Case(mlp, 1024, 10, "function", 1 / 4),
    "mlp-1024-slow": Case(mlp, 1024, 10, "function", 1 / 3, {"network": SLOW_LINKS}),
}


def run_task(case: Case) -> None:
    task = gossamer.Task(case.build(), cross_entropy, TRAIN, TEST)
    trainer = {"steps": case.steps, "batch_size": BATCH_SIZE, "optimizer": {"learning_rate": LEARNING_RATE}}
    report = {"evaluate_every_epochs": 0}
    gossamer.simulate(
        task, case.peers, trainer=trainer, report=report, progress=False, **SETTINGS | case.settings
    )


def run_function(case: Case) -> None:
    def evaluate(model: nn.Module) -> dict[str, Tensor]:
        return {"loss": cross_entropy(model(TEST[0]), TEST[1])}

    def train() -> None:
        model = case.build()
        optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
        with gossamer.join(model, optimizer, evaluate=evaluate) as gossip:
            for _ in gossip.steps(case.steps):
                batch = torch.randint(len(TRAIN[0]), (BATCH_SIZE,))
                optimizer.zero_grad()
                cross_entropy(model(TRAIN[0][batch]), TRAIN[1][batch]).backward()
                optimizer.step()

    gossamer.simulate(train, case.peers, progress=False, **SETTINGS | case.settings)


def run_stacked(case: Case) -> None:
    stacked.train(case.build(), case.mixer, case.peers, case.steps, TRAIN, TEST)


METHODS = {"task": run_task, "function": run_function, "stacked": run_stacked}


def train_on_images(images: Tensor, labels: Tensor, steps: int, communicate: bool) -> None:
    model = nn.Sequential(
        *(nn.Conv2d(1, 8, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(8, 16, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(256, 10)),
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    gossip = gossamer.join(model, optimizer) if communicate else None
    loader = DataLoader(TensorDataset(images, labels), IMAGES_PER_BATCH, shuffle=True)
    for _, (x, y) in zip(range(steps), loader, strict=False):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        if gossip:
            gossip.log(loss=loss)
    if gossip:
        gossip.finish()


def cpu_seconds(work: Callable[[], object]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def measure_here(work: Callable[[], object]) -> tuple[float, int]:
    return cpu_seconds(work), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def in_new_process(work: Callable[[], Value]) -> Value:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(work).result()


def measure(work: Callable[[], object]) -> tuple[float, int]:
    """Returns the CPU seconds, and the peak resident bytes of the process, which include PyTorch's own."""
    return in_new_process(functools.partial(measure_here, work))


def in_turns(
    first: Callable[[], Value], second: Callable[[], Value], duration: float
) -> tuple[list[Value], list[Value]]:
    """Calls both at least once, and again for ``duration`` seconds. Returns the values of each."""
    deadline = time.perf_counter() + duration
    firsts, seconds = [first()], [second()]
    while time.perf_counter() < deadline:
        firsts.append(first())
        seconds.append(second())
    return firsts, seconds


def check_ratio(label: str, times: Sequence[float], baselines: Sequence[float], limit: float) -> bool:
    """Prints the median ratio of times from ``in_turns()``, and returns whether it is within the limit."""
    ratios = [each / baseline for each, baseline in zip(times, baselines, strict=True)]
    ratio = statistics.median(ratios)
    spread = f"{min(ratios):.2f} to {max(ratios):.2f} in {len(ratios)} runs"
    print(f"  {label}: {ratio:.2f} ({spread}), limit {limit:.2f}", flush=True)
    return ratio <= limit


def compare_methods(name: str, duration: float) -> bool:
    """Prints the costs of a case, and returns whether they are within its limits."""
    case = CASES[name]
    print(f"{name}: {case.peers} peers, {case.steps} steps")
    methods = "task", case.baseline
    ours, baseline = (functools.partial(measure, functools.partial(METHODS[each], case)) for each in methods)
    times, memory = {}, {}
    for method, runs in zip(methods, in_turns(ours, baseline, duration), strict=True):
        times[method] = [seconds for seconds, _ in runs]
        memory[method] = max(peak for _, peak in runs)
        seconds = statistics.median(times[method])
        per_step = 1e6 * seconds / (case.peers * case.steps)
        print(
            f"  {method:8} {seconds:6.2f} CPU-s, {per_step:5.0f} us per peer and step, "
            f"{memory[method] / 1e9:.2f} GB"
        )
    is_fast = check_ratio(" / ".join(methods), times["task"], times[case.baseline], case.limit)
    return is_fast and (case.baseline != "function" or memory["task"] <= memory["function"])


def wall_seconds(cores: list[int], case: Case) -> float:
    os.sched_setaffinity(0, cores)
    started = time.perf_counter()
    run_task(case)
    return time.perf_counter() - started


def measure_cores(duration: float) -> bool:
    """Prints the wall times on one core and on two, and returns whether their ratio is within the limit."""
    cores = sorted(os.sched_getaffinity(0))
    case = dataclasses.replace(CASES["ring"], steps=100)
    print(f"cores: {case.peers} peers, {case.steps} steps")
    on_one, on_two = (
        functools.partial(in_new_process, functools.partial(wall_seconds, cores[:count], case))
        for count in (1, 2)
    )
    one, two = in_turns(on_one, on_two, 2 * duration)
    print(f"  {statistics.median(one):.1f} s on one core, {statistics.median(two):.1f} s on two")
    return check_ratio("two / one", two, one, MAX_WALL_TIME)


def measure_memory() -> bool:
    """Prints the peak memory of large runs, and returns whether it is within the limits."""

    def peak(peers: int, **settings: Any) -> int:
        case = dataclasses.replace(CASES["ring"], peers=peers, steps=3, settings=settings)
        return measure(functools.partial(run_task, case))[1]

    lockstep = peak(10_000)
    print(f"memory: 10,000 peers in lockstep {lockstep / 1e9:.2f} GB, limit {MAX_LOCKSTEP_MEMORY / 1e9:.2f}")
    on_engine = functools.partial(peak, network={"in_order": False})
    fixed = on_engine(4)
    few, many = ((on_engine(peers) - fixed) / peers for peers in (512, 4096))
    print(
        f"  the engine needs {few / 1e3:.0f} kB per peer for 512 peers, and {many / 1e3:.0f} kB for 4,096: "
        f"{many / few:.2f}, limit {MAX_MEMORY_GROWTH:.2f}",
        flush=True,
    )
    return lockstep <= MAX_LOCKSTEP_MEMORY and many <= MAX_MEMORY_GROWTH * few


def measure_start() -> bool:
    """Prints the cost of starting and ending, and returns whether it is about linear in the peers."""
    print("start: CPU-ms per peer for two steps")
    growths = []
    for method in "task", "function":
        costs = []
        for peers in 128, 1024:
            case = dataclasses.replace(CASES["mlp-128"], peers=peers, steps=2)
            seconds, _ = measure(functools.partial(METHODS[method], case))
            costs.append(1e3 * seconds / peers)
        growths.append(costs[1] / costs[0])
        print(f"  {method:8} {costs[0]:5.1f} on 128 peers, {costs[1]:5.1f} on 1,024", flush=True)
    return max(growths) <= MAX_GROWTH


def measure_overhead(peers: int = 64, steps: int = 50) -> bool:
    """Prints the cost of a function with a larger step, and returns whether it is within the limits."""
    samples = steps * IMAGES_PER_BATCH
    data = {
        "images": torch.randn(samples, 1, 28, 28),
        "labels": torch.randint(10, (samples,)),
        "steps": steps,
    }

    def train_alone() -> None:
        for _ in range(peers // 2):
            train_on_images(**data, communicate=False)

    # The baseline surrounds the simulation, so that a change in the machine's load affects both.
    baseline = cpu_seconds(train_alone)
    simulated, memory = measure_here(
        lambda: gossamer.simulate(train_on_images, peers, params=data | {"communicate": True}, **SETTINGS)
    )
    baseline += cpu_seconds(train_alone)
    print(f"overhead: {peers} peers, {steps} steps")
    print(f"  without communication {baseline:6.1f} CPU-s")
    print(f"  function              {simulated:6.1f} CPU-s, {memory / 1e9:.2f} GB")
    print(f"  ratio: {simulated / baseline:.2f}, limit {MAX_OVERHEAD:.2f}")
    return simulated <= MAX_OVERHEAD * baseline and memory <= MAX_MEMORY


def main() -> int:
    names = [*CASES, "cores", "memory", "start", "overhead"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", nargs="+", choices=names, default=names)
    parser.add_argument("--seconds", type=float, default=10, help="how long to repeat each comparison")
    arguments = parser.parse_args()
    chosen = arguments.cases
    torch.set_num_threads(1)
    for run in METHODS.values():  # imports everything before the measurements
        run(dataclasses.replace(CASES["cnn-16"], peers=4, steps=2))
    passed = [compare_methods(name, arguments.seconds) for name in CASES if name in chosen]
    if "cores" in chosen:
        passed.append(measure_cores(arguments.seconds))
    if "memory" in chosen:
        passed.append(measure_memory())
    if "start" in chosen:
        passed.append(measure_start())
    if "overhead" in chosen:  # last, because it runs in this process
        passed.append(measure_overhead())
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
