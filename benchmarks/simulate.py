#!/usr/bin/env python3
"""Measures the CPU time and the peak memory of four ways to train many small models.

    task      gossamer.simulate() with a gossamer.Task
    function  gossamer.simulate() with a training function
    stacked   the script in stacked.py
    loop      a plain loop over the models and their optimizers, for a model that vmap cannot run

All use one PyTorch thread and batches of 16, and test each peer's final model. Each measurement has its own
process. It covers the whole call, including the start of the peers, the report and loading the results.

The two sides of a comparison take turns for some seconds, so that a change in the machine's load affects
both. The result is the median of their ratios, followed by the range.

The cases `tuned-*` compare the steps of a tuned preset, with AdamW and clipping, with those of the published
algorithm, with AdamW on the same graph and hops.
The case `cores` compares a task's wall time on two cores and on one.
The case `memory` trains 10,000 peers in lockstep, and compares the engine's memory per peer for two sizes.
The case `start` compares the cost per peer of two steps on 1,024 and on 128 peers.
The case `overhead` compares a function with training the same models without communication.
The case `own-rule` compares a function that mixes through exchange() with a plain loop over the models.
Exits with status 1 if a limit is exceeded.
"""

import argparse
import dataclasses
import functools
import json
import math
import multiprocessing
import os
import resource
import statistics
import sys
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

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
SLOW_WITH_STRAGGLER = {
    "nic_bandwidth": "50 Mbit/s",
    "latency": "7 ms",
    "stragglers": [{"peer": 1, "factor": 3}],
}
CHOCO_SGD = {
    "algorithm": "choco-sgd",
    "compression": {"codec": "top-k", "ratio": stacked.TOP_K_RATIO},
    "mixing": {"step_size": stacked.CONSENSUS_STEP},
}

MAX_WALL_TIME = 2 / 3  # on two cores, relative to one
MAX_GROWTH = 2  # of the cost per peer, in the case `start`

# The case `memory`.
MAX_LOCKSTEP_GIGABYTES = 2
MAX_MEMORY_GROWTH = 1.25  # per peer

MAX_TUNED = 3  # relative to the published algorithm
MAX_OWN_RULE = 6  # relative to the plain loop

# The case `overhead`.
IMAGES_PER_BATCH = 32
MAX_OVERHEAD = 1.3
MAX_GIGABYTES = 1.5


def mlp() -> nn.Module:
    """Has 6,634 parameters."""
    return nn.Sequential(nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))


def normalized_mlp() -> nn.Module:
    """Has 10,978 parameters."""
    return nn.Sequential(
        *(nn.Linear(196, 48), nn.LayerNorm(48), nn.GELU()), *(nn.Linear(48, 24), nn.Tanh(), nn.Linear(24, 10))
    )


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


class Attention(nn.Module):
    """One head of self-attention on the 14 rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Linear(14, 3 * 24)
        self.head = nn.Sequential(nn.RMSNorm(24), nn.Flatten(), nn.Linear(14 * 24, 10))

    def forward(self, images: Tensor) -> Any:
        queries, keys, values = self.project(images.unflatten(1, (14, 14))).chunk(3, -1)
        return self.head((queries @ keys.mT / math.sqrt(24)).softmax(-1) @ values)


class Transformer(nn.Module):
    """Two layers on the 14 rows of an image, with 17,898 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Linear(14, 32), nn.Linear(32, 10)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(32, 4, 64, dropout=0, batch_first=True) for _ in range(2)
        )

    def forward(self, images: Tensor) -> Any:
        rows = self.embed(images.unflatten(1, (14, 14)))
        for layer in self.layers:
            rows = layer(rows)
        return self.head(rows.mean(1))


class Branch(nn.Module):
    """Depends on the values of its input, which vmap cannot run."""

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs if inputs[0, 0].isfinite() else inputs.nan_to_num()


def branching_mlp() -> nn.Module:
    return nn.Sequential(Branch(), mlp())


def branching_transformer() -> nn.Module:
    return nn.Sequential(Branch(), Transformer())


def racks(peers: int, size: int = 16) -> dict[str, Any]:
    """Returns a network whose racks have as much bandwidth to the others as four of their peers."""
    switches = [
        {"peers": f"{first}-{first + size - 1}", "uplink": "4 Gbit/s", "latency": "1 ms"}
        for first in range(0, peers, size)
    ]
    return {"nic_bandwidth": "1 Gbit/s", "racks": switches}


def d_psgd(peer: gossamer.Peer, x: Tensor) -> None:
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)


def gradient_tracking(peer: gossamer.Peer, x: Tensor) -> None:
    y = previous = torch.zeros_like(x)
    for _ in peer.steps():
        g = peer.gradient(x)
        y, previous = y + g - previous, g
        x, y = peer.mix(x - peer.lr * y, y)
        peer.report(x)


@dataclasses.dataclass(frozen=True)
class Case:
    """The task may need at most `limit` times the CPU time of the method `baseline`.

    `settings` replace those of D-PSGD on a ring, and `mixer` gives the stacked script the same exchange.
    `correct` does to its gradients what the algorithm and the `optimizer` do.
    """

    build: Callable[[], nn.Module]
    peers: int
    steps: int
    baseline: str
    limit: float = math.inf
    settings: dict[str, Any] = dataclasses.field(default_factory=dict)
    mixer: stacked.Mixer = stacked.ring
    correct: stacked.Mixer | None = None
    optimizer: dict[str, Any] = dataclasses.field(default_factory=dict)


CASES = {
    "ring": Case(mlp, 1024, 30, "stacked", 1.0),
    "rule-d-psgd": Case(mlp, 1024, 30, "stacked", 1.3, {"algorithm": d_psgd}),
    "rule-tracking": Case(
        mlp,
        1024,
        30,
        "stacked",
        1.3,
        {"algorithm": gradient_tracking},
        correct=stacked.GradientTracker(stacked.ring),
    ),
    "pairs": Case(mlp, 256, 60, "stacked", 1.5, {"topology": "random-matching"}, stacked.random_pairs),
    "complete": Case(mlp, 128, 20, "stacked", 3.0, {"topology": "complete"}, stacked.complete),
    "choco-sgd": Case(mlp, 128, 100, "stacked", settings=CHOCO_SGD, mixer=stacked.ChocoOnRing()),
    # A stacked script cannot be asynchronous, so it averages random pairs in every step.
    "ad-psgd": Case(mlp, 128, 100, "stacked", settings={"algorithm": "ad-psgd"}, mixer=stacked.random_pairs),
    "cnn-16": Case(cnn, 16, 100, "stacked", 1.5),
    "mixer-torus": Case(
        MlpMixer, 100, 40, "stacked", settings={"topology": "torus"}, mixer=stacked.square_torus
    ),
    "straggler-torus": Case(
        normalized_mlp,
        400,
        40,
        "stacked",
        1.2,
        {"topology": "torus", "network": SLOW_WITH_STRAGGLER},
        stacked.square_torus,
        stacked.Momentum(),
        {"momentum": stacked.MOMENTUM},
    ),
    # The simulator has not been optimized for this model, graph or network.
    "attention-racks": Case(
        Attention,
        192,
        40,
        "stacked",
        settings={
            "topology": "static-exponential",
            "network": racks(192, 12) | {"compute": {"lognormal": "10 ms", "sigma": 0.2}},
        },
        mixer=stacked.static_exponential,
    ),
    "transformer": Case(Transformer, 32, 30, "stacked", 1.2),
    "rule-transformer": Case(Transformer, 32, 30, "stacked", 1.2, {"algorithm": d_psgd}),
    "loop-mlp": Case(branching_mlp, 64, 100, "loop", 1.2),
    "loop-transformer": Case(branching_transformer, 32, 20, "loop", 1.2),
    "rule-loop-mlp": Case(branching_mlp, 64, 100, "loop", 1.2, {"algorithm": d_psgd}),
    "rule-loop-transformer": Case(branching_transformer, 32, 20, "loop", 1.2, {"algorithm": d_psgd}),
    "mlp-128": Case(mlp, 128, 40, "function", 1 / 4),
    "mlp-128-slow": Case(mlp, 128, 40, "function", 1 / 3, {"network": SLOW_LINKS}),
    "mlp-1024": Case(mlp, 1024, 10, "function", 1 / 4),
    "mlp-1024-slow": Case(mlp, 1024, 10, "function", 1 / 3, {"network": SLOW_LINKS}),
}

# The settings that the tuned preset and the published algorithm share.
PRESETS: dict[str, dict[str, Any]] = {
    "default": {"algorithm": "one-bit-gossip", "topology": "matchings", "mixing": {"hops": 4}},
    "d-psgd": {"algorithm": "d-psgd", "topology": "one-peer-exponential", "mixing": {"hops": 3}},
    "choco-sgd": {"algorithm": "choco-sgd", "topology": "torus"},
}
CLUSTERS: dict[str, tuple[int, dict[str, Any]]] = {
    "256": (256, {}),
    "1024": (1024, {}),
    "racks": (256, racks(256)),
}
TUNED_CASES = {
    f"tuned-{preset}-{cluster}": Case(
        mlp,
        peers,
        20,
        "published",
        MAX_TUNED,
        settings | {"network": network},
        optimizer={"name": "adamw", "learning_rate": 0.003},
    )
    for preset, settings in PRESETS.items()
    for cluster, (peers, network) in CLUSTERS.items()
}


def run_task(case: Case) -> None:
    task = gossamer.Task(case.build(), cross_entropy, TRAIN, TEST)
    optimizer = {"learning_rate": LEARNING_RATE} | case.optimizer
    trainer = {"steps": case.steps, "batch_size": BATCH_SIZE, "optimizer": optimizer}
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
    stacked.train(case.build(), case.mixer, case.peers, case.steps, TRAIN, TEST, case.correct)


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


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    batch = torch.randint(len(TRAIN[0]), (BATCH_SIZE,))
    optimizer.zero_grad()
    cross_entropy(model(TRAIN[0][batch]), TRAIN[1][batch]).backward()
    optimizer.step()


@torch.no_grad()
def mix_with_two(model: nn.Module, neighbours: Iterable[list[Tensor]]) -> None:
    for parameter, left, right in zip(model.parameters(), *neighbours, strict=True):
        parameter.add_(left).add_(right).div_(3)


def run_own_rule(case: Case) -> None:
    def train() -> None:
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
        with gossamer.join(model, optimizer, "custom", "ring") as gossip:
            for step in gossip.steps(case.steps):
                take_step(model, optimizer)
                edges = gossip.neighbours(step)
                own = [parameter.detach() for parameter in model.parameters()]
                mix_with_two(model, gossip.exchange(own, edges.send_to, edges.receive_from).values())

    gossamer.simulate(train, case.peers, progress=False)


def run_plain_loop(case: Case) -> list[nn.Module]:
    models = [case.build() for _ in range(case.peers)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=LEARNING_RATE) for model in models]
    for _ in range(case.steps):
        for model, optimizer in zip(models, optimizers, strict=True):
            take_step(model, optimizer)
        sent = [[parameter.detach().clone() for parameter in model.parameters()] for model in models]
        for rank, model in enumerate(models):
            mix_with_two(model, [sent[rank - 1], sent[(rank + 1) % case.peers]])
    return models


def run_loop_and_test(case: Case) -> None:
    for model in run_plain_loop(case):
        with torch.no_grad():
            cross_entropy(model.eval()(TEST[0]), TEST[1])


METHODS = {"task": run_task, "function": run_function, "stacked": run_stacked, "loop": run_loop_and_test}


class Cost(NamedTuple):
    """The CPU time of some work, and the peak memory of its process, which includes PyTorch's own."""

    seconds: float
    gigabytes: float


@dataclasses.dataclass(frozen=True)
class Row:
    """One comparison. ``label`` names its two sides, and ``ratios`` are those of the single turns."""

    name: str
    label: str
    peers: int
    steps: int
    ours: float
    alternative: float
    ratio: float
    limit: float
    unit: str
    ratios: tuple[float, ...] = ()

    def to_json(self) -> dict[str, Any]:
        return dataclasses.asdict(self) | {"limit": self.limit if math.isfinite(self.limit) else None}

    def __str__(self) -> str:
        text = (
            f"{self.name:22} {self.peers:5} peers {self.steps:3} steps  {self.label} = "
            f"{self.ours:.3g} / {self.alternative:.3g} {self.unit}: {self.ratio:.2f}"
        )
        if len(self.ratios) > 1:
            text += f" ({min(self.ratios):.2f} to {max(self.ratios):.2f} in {len(self.ratios)} turns)"
        if math.isfinite(self.limit):
            text += f", {'within' if self.ratio <= self.limit else 'ABOVE'} the limit {self.limit:.2f}"
        return text


def cpu_seconds(work: Callable[[], object]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def measure_here(work: Callable[[], object]) -> Cost:
    return Cost(cpu_seconds(work), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9)


def in_new_process(work: Callable[[], Value]) -> Value:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(work).result()


def measure(work: Callable[[], object]) -> Cost:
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


def compare_turns(
    name: str, label: str, case: Case, turns: tuple[list[float], list[float]], limit: float, unit: str
) -> Row:
    ours, others = turns
    ratios = tuple(each / other for each, other in zip(ours, others, strict=True))
    own, other, ratio = map(statistics.median, (ours, others, ratios))
    return Row(name, label, case.peers, case.steps, own, other, ratio, limit, unit, ratios)


def compare_once(
    name: str, label: str, case: Case, ours: float, other: float, limit: float, unit: str
) -> Row:
    return compare_turns(name, label, case, ([ours], [other]), limit, unit)


def compare_methods(name: str, duration: float) -> Iterator[Row]:
    case = CASES[name]
    ours, others = in_turns(
        functools.partial(measure, functools.partial(run_task, case)),
        functools.partial(measure, functools.partial(METHODS[case.baseline], case)),
        duration,
    )
    label = f"task / {case.baseline}"
    seconds = [each.seconds for each in ours], [each.seconds for each in others]
    yield compare_turns(name, label, case, seconds, case.limit, "CPU-s")
    peaks = [each.gigabytes for each in ours], [each.gigabytes for each in others]
    limit = 1 if case.baseline == "function" else math.inf
    yield compare_turns(f"{name}-memory", label, case, peaks, limit, "GB")


def seconds_of_steps(case: Case) -> float:
    """Returns the CPU time of the case's steps without the start and the end of the run."""
    short, long = (dataclasses.replace(case, steps=2 + steps) for steps in (0, case.steps))
    return (
        measure(functools.partial(run_task, long)).seconds
        - measure(functools.partial(run_task, short)).seconds
    )


def compare_presets(name: str, duration: float) -> Iterator[Row]:
    published = TUNED_CASES[name]
    tuned = dataclasses.replace(
        published,
        settings=published.settings | {"preset": "tuned", "exact_steps": 0},
        optimizer=published.optimizer | {"clip": 1.0},
    )
    turns = in_turns(lambda: seconds_of_steps(tuned), lambda: seconds_of_steps(published), duration)
    yield compare_turns(name, "tuned / published", published, turns, published.limit, "CPU-s")


def wall_seconds(cores: list[int], case: Case) -> float:
    os.sched_setaffinity(0, cores)
    started = time.perf_counter()
    run_task(case)
    return time.perf_counter() - started


def compare_cores(duration: float) -> Iterator[Row]:
    cores = sorted(os.sched_getaffinity(0))
    case = dataclasses.replace(CASES["ring"], steps=100)
    turns = in_turns(
        functools.partial(in_new_process, functools.partial(wall_seconds, cores[:2], case)),
        functools.partial(in_new_process, functools.partial(wall_seconds, cores[:1], case)),
        2 * duration,
    )
    yield compare_turns("cores", "two cores / one", case, turns, MAX_WALL_TIME, "s")


def compare_memory() -> Iterator[Row]:
    def peak(case: Case) -> float:
        return measure(functools.partial(run_task, case)).gigabytes

    case = dataclasses.replace(CASES["ring"], peers=10_000, steps=3)
    yield compare_once("memory", "lockstep / allowed", case, peak(case), MAX_LOCKSTEP_GIGABYTES, 1, "GB")

    case = dataclasses.replace(case, peers=4096, settings={"network": {"in_order": False}})
    fixed = peak(dataclasses.replace(case, peers=4))
    many, few = (
        1e6 * (peak(dataclasses.replace(case, peers=peers)) - fixed) / peers for peers in (case.peers, 512)
    )
    yield compare_once(
        "engine-memory", "4,096 peers / 512", case, many, few, MAX_MEMORY_GROWTH, "kB per peer"
    )


def compare_start() -> Iterator[Row]:
    large, small = (dataclasses.replace(CASES["ring"], peers=peers, steps=2) for peers in (1024, 128))
    for method in "task", "function":
        many, few = (
            1e3 * measure(functools.partial(METHODS[method], case)).seconds / case.peers
            for case in (large, small)
        )
        label = "1,024 peers / 128"
        yield compare_once(f"start-{method}", label, large, many, few, MAX_GROWTH, "CPU-ms per peer")


def compare_own_rule(duration: float) -> Iterator[Row]:
    case = dataclasses.replace(CASES["ring"], peers=64, steps=40)
    turns = in_turns(
        lambda: measure(functools.partial(run_own_rule, case)).seconds,
        lambda: measure(functools.partial(run_plain_loop, case)).seconds,
        2 * duration,
    )
    yield compare_turns("own-rule", "function / plain loop", case, turns, MAX_OWN_RULE, "CPU-s")


def compare_overhead(peers: int = 64, steps: int = 50) -> Iterator[Row]:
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
    simulated = measure_here(
        lambda: gossamer.simulate(train_on_images, peers, params=data | {"communicate": True}, **SETTINGS)
    )
    baseline += cpu_seconds(train_alone)
    for name, label, ours, other, limit, unit in (
        ("overhead", "function / no communication", simulated.seconds, baseline, MAX_OVERHEAD, "CPU-s"),
        ("overhead-memory", "function / allowed", simulated.gigabytes, MAX_GIGABYTES, 1, "GB"),
    ):
        yield Row(name, label, peers, steps, ours, other, ours / other, limit, unit)


def compare(name: str, duration: float) -> Iterator[Row]:
    if name in CASES:
        return compare_methods(name, duration)
    if name in TUNED_CASES:
        return compare_presets(name, duration)
    if name == "cores":
        return compare_cores(duration)
    if name == "own-rule":
        return compare_own_rule(duration)
    return {"memory": compare_memory, "start": compare_start, "overhead": compare_overhead}[name]()


def main() -> int:
    # The last one runs in this process.
    names = [*CASES, *TUNED_CASES, "cores", "memory", "start", "own-rule", "overhead"]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", nargs="+", choices=names, default=names)
    parser.add_argument("--seconds", type=float, default=10, help="how long to repeat each comparison")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the rows to this file")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "torch.vmap cannot run|There is a performance drop")
    for run in METHODS.values():  # imports everything before the measurements
        run(dataclasses.replace(CASES["cnn-16"], peers=4, steps=2))

    rows = []
    for name in sorted(arguments.cases, key=names.index):
        for row in compare(name, arguments.seconds):
            print(row, flush=True)
            rows.append(row)
    if arguments.json:
        arguments.json.write_text(json.dumps([row.to_json() for row in rows], indent=1) + "\n")
    return int(any(row.ratio > row.limit for row in rows))


if __name__ == "__main__":
    sys.exit(main())
