"""Measures the time to a target loss, traffic and peak memory of Gossamer, DDP and their alternatives.

Requires root, iproute2, torch and matplotlib. torchft and decent-dp are included if they are installed.
Finished jobs are cached in the output directory, so an interrupted benchmark can be resumed.
"""

import argparse
import dataclasses
import importlib
import itertools
import json
import math
import re
import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from benchmarks.workloads import BATCH_SIZE, STEPS, Corpus, read_text
from tests.network.namespaces import missing

from .methods import METHODS
from .report import Result, draw, format_tables
from .runner import SCENARIOS, Job, run_job

MAX_TRIALS = 6


def tune(final_loss: Callable[[float], float], lr: float) -> dict[float, float]:
    """Doubles or halves ``lr`` until both neighbours of the best value are worse, and returns all losses.

    Raises:
        RuntimeError: MAX_TRIALS values do not bracket an optimum.
    """
    trials: dict[float, float] = {}
    while len(trials) < MAX_TRIALS:
        loss = final_loss(lr)
        trials[lr] = loss if math.isfinite(loss) else math.inf
        best = min(sorted(trials), key=trials.__getitem__)
        untried = [value for value in (2 * best, best / 2) if value not in trials]
        if not untried:
            return trials
        lr = untried[0]
    raise RuntimeError(f"the best learning rate is at the edge of {sorted(trials)}; change --lr")


class Benchmark:
    """Runs the jobs that are not yet in the output directory."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.corpus = args, Corpus()
        self.cache = args.output / f"jobs-{zlib.crc32(read_text().encode()):08x}"
        self.cache.mkdir(parents=True, exist_ok=True)

    def run(self, method: str, **fields: Any) -> dict[str, Any]:
        args = self.args
        job = Job(method, args.peers, args.width, args.steps, batch_size=args.batch_size)
        job = dataclasses.replace(job, **fields)
        path = self.cache / (re.sub("[ /]", "-", "_".join(map(str, dataclasses.astuple(job)))) + ".json")
        if not path.exists():
            print(job, file=sys.stderr, flush=True)
            path.with_suffix(".part").write_text(json.dumps(run_job(job, self.corpus)))
            path.with_suffix(".part").rename(path)
        return json.loads(path.read_text())

    def train(self, name: str) -> tuple[dict[float, float], list[dict[str, Any]]]:
        """Returns the tuning trials, and the runs of all seeds at the best learning rate."""
        scenario = "straggler" if METHODS[name].asynchronous else "unthrottled"
        trials = tune(lambda lr: self.run(name, lr=lr, scenario=scenario)["curve"][-1][1], self.args.lr)
        lr = min(trials, key=trials.__getitem__)
        return trials, [
            self.run(name, lr=lr, seed=seed + 1, scenario=scenario) for seed in range(self.args.seeds)
        ]

    def step_seconds(self, name: str, scenario: str, repeat: int) -> float:
        """Times whole periods, after enough of them to connect to all neighbours."""
        period = METHODS[name].period
        untimed = 4 * period
        timed = (
            6 * period
            if SCENARIOS[scenario].round_trip_ms
            else period * math.ceil(self.args.timed_steps / period)
        )
        result = self.run(
            name, scenario=scenario, seed=repeat + 1, steps=untimed + timed, untimed_steps=untimed
        )
        return result["seconds"]

    def peak_mib(self, name: str) -> float:
        """Uses a wider model, because the libraries dwarf a small one."""
        return self.run(
            name, width=self.args.memory_width, steps=3 * METHODS[name].period + 1, untimed_steps=1
        )["mib"]

    def measure(self, names: list[str]) -> dict[str, Result]:
        results = {}
        for name in names:
            trials, runs = self.train(name)
            results[name] = Result(
                trials=trials,
                losses=[run["curve"][-1][1] for run in runs],
                curve=np.mean([run["curve"] for run in runs], axis=0).tolist(),
                bytes=runs[0]["bytes"],
                mib=self.peak_mib(name),
            )
            if METHODS[name].asynchronous:  # the loss depends on timing, so other scenarios do not apply
                results[name].timings["straggler"] = [run["seconds"] for run in runs]
        # The methods take turns, so that a change in the machine's speed affects all of them.
        for repeat, scenario, name in itertools.product(range(self.args.repeats), self.args.scenarios, names):
            if not METHODS[name].asynchronous:
                seconds = self.step_seconds(name, scenario, repeat)
                results[name].timings.setdefault(scenario, []).append(seconds)
        return results


def parse_args(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.time_to_loss", description=__doc__)
    parser.add_argument("output", type=Path, help="directory for the tables, the figure and the cache")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS), help="besides ddp")
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--lr", type=float, default=0.005, help="first learning rate of the search")
    parser.add_argument("--steps", type=int, default=STEPS, help="length of a training run")
    parser.add_argument("--batch-size", type=int, default=BATCH_SIZE, help="sequences per rank and step")
    parser.add_argument("--timed-steps", type=int, default=96, help="length of a timing run")
    parser.add_argument("--repeats", type=int, default=3, help="number of timing runs")
    parser.add_argument("--width", type=int, default=96, help="embedding size of the model")
    parser.add_argument("--memory-width", type=int, default=512, help="embedding size for the memory run")
    args = parser.parse_args(argv)
    numbers = args.seeds, args.lr, args.steps, args.batch_size, args.timed_steps, args.repeats
    if min(args.peers - 1, *numbers) <= 0:
        parser.error("--peers must be at least 2, and all other numbers positive")
    return args


def main() -> int:
    args = parse_args()
    if reason := missing():
        print(f"skipped: {reason}")
        return 77
    torch.set_num_threads(1)  # thread pools do not survive fork()
    names = []
    for name in dict.fromkeys(["ddp", *args.methods]):
        try:
            importlib.import_module(METHODS[name].package)
        except ImportError as error:
            print(f"skipping {name}: {error}", file=sys.stderr)
            continue
        names.append(name)
    results = Benchmark(args).measure(names)
    tables = format_tables(results)
    print(tables)
    (args.output / "results.md").write_text(tables)
    draw(results, args.output / "time-to-loss.svg")
    return 0


if __name__ == "__main__":
    sys.exit(main())
