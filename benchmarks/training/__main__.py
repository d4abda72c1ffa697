"""Compares the time to a target loss, model quality and step time of Gossamer, DDP and their alternatives.

Every finished run is kept in OUTPUT/runs/METHOD, so a later command continues from there. Delete a method's
directory after changing its code. Timing requires root, iproute2 and an idle machine.
"""

import argparse
import dataclasses
import itertools
import json
import math
import sys
from pathlib import Path
from typing import Any

import torch
from tests.network.namespaces import missing

from . import report
from .cache import Cache
from .methods import METHODS, import_package
from .quality import CASES, SEEDS, Case, Quality, QualityBenchmark
from .stopwatch import SCENARIOS, Stopwatch
from .timing import Setup, time_steps

STEP_TIME_MEGABITS = 5000, 100


def installed(methods: list[str]) -> list[str]:
    """Returns those of ``methods`` whose package can be imported."""
    names = []
    for name in dict.fromkeys(methods):
        try:
            import_package(METHODS[name].package)
            names.append(name)
        except ImportError as error:
            print(f"skipping {name}: {error}", file=sys.stderr)
    return names


def resized(case: Case, args: argparse.Namespace) -> Case:
    return dataclasses.replace(case, peers=args.peers or case.peers, steps=args.steps or case.steps)


def run_stopwatch(args: argparse.Namespace) -> int:
    scenarios = {
        name: dataclasses.replace(scenario, case=resized(scenario.case, args))
        for name, scenario in SCENARIOS.items()
    }
    watch = Stopwatch(Cache(args.output, args.settings), scenarios, 60 * args.minutes)
    methods = installed(args.methods)
    for name in args.networks:
        for method in scenarios[name].methods:
            if method in methods:
                watch.run(name, method)
    print(report.stopwatch_tables(watch), flush=True)
    report.draw(watch, args.output)
    for name, method in sorted(watch.failures):
        print(f"failed: {name}, {METHODS[method].label}; repeat the command to retry", file=sys.stderr)
    return 1 if watch.failures else 0


def run_quality(args: argparse.Namespace) -> int:
    results: dict[str, dict[str, Quality]] = {name: {} for name in args.cases}
    for name, method, settings in itertools.product(
        args.cases, installed(["ddp", *args.methods]), args.settings
    ):
        label = METHODS[method].label
        if settings and METHODS[method].configurable:
            label += f" {json.dumps(settings)}"
        if label not in results[name]:
            benchmark = QualityBenchmark(Cache(args.output, settings), args.seeds, args.tune)
            results[name][label] = benchmark.quality(method, resized(CASES[name], args))
            print(f"result: {name}, {label}: loss {results[name][label].loss:.4f}", file=sys.stderr)
    print(report.quality_table(results))
    return 0


def run_step_time(args: argparse.Namespace) -> int:
    setup = Setup(*(getattr(args, field.name) for field in dataclasses.fields(Setup)))
    cache, methods = Cache(args.output, args.settings), installed(args.methods)

    def measure(method: str, megabits: int, repeat: int) -> dict[str, float]:
        key = ["step-time", megabits, *dataclasses.astuple(setup), repeat]
        return cache.get(method, key, lambda settings: time_steps(method, megabits, setup, settings))

    timings: dict[str, dict[int, list[Any]]] = {method: {} for method in methods}
    # The methods take turns, so that a change in the machine's speed affects all of them.
    for repeat, megabits, method in itertools.product(range(args.repeats), STEP_TIME_MEGABITS, methods):
        timings[method].setdefault(megabits, []).append(measure(method, megabits, repeat))
    print(report.step_time_table(timings))
    return 0


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parse_args(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.training", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    stopwatch = commands.add_parser("stopwatch", help="loss against wall time; draws figures in OUTPUT")
    quality = commands.add_parser("quality", help="final validation losses")
    step_time = commands.add_parser("step-time", help="step times and traffic after the exact start")
    for command, run in (stopwatch, run_stopwatch), (quality, run_quality), (step_time, run_step_time):
        command.add_argument("output", type=Path)
        command.set_defaults(run=run)
    for command in stopwatch, step_time:
        command.add_argument("--settings", type=json.loads, default={}, help="arguments of join(), as JSON")
    for command in stopwatch, quality:
        command.add_argument("--steps", type=positive, help="overrides the length of a training run")
        command.add_argument("--peers", type=positive, help="overrides the number of peers")

    timed = sorted({method for scenario in SCENARIOS.values() for method in scenario.methods})
    stopwatch.add_argument("--networks", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    stopwatch.add_argument("--methods", nargs="+", choices=timed, default=timed)
    stopwatch.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time")

    quality.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    quality.add_argument("--methods", nargs="+", choices=METHODS, default=["default"], help="besides ddp")
    quality.add_argument(
        "--settings",
        nargs="+",
        type=json.loads,
        default=[{}],
        help="arguments of join(), as JSON, per variant",
    )
    quality.add_argument("--seeds", type=positive, default=SEEDS, help="number of seeds")
    quality.add_argument("--tune", action="store_true", help="search for the best learning rates")

    step_time.add_argument("--methods", nargs="+", choices=METHODS, default=["ddp-bf16", "default"])
    step_time.add_argument("--repeats", type=positive, default=1, help="number of timing runs")
    for field in dataclasses.fields(Setup):
        step_time.add_argument("--" + field.name.replace("_", "-"), type=positive, default=field.default)
    return parser.parse_args(arguments)


def main(arguments: list[str] | None = None) -> int:
    args = parse_args(arguments)
    torch.set_num_threads(1)  # thread pools do not survive fork()
    torch.backends.mkldnn.set_flags(False)  # slower than the native kernels for small tensors
    if args.command != "quality" and (reason := missing()):
        print(f"skipped: {reason}")
        return 77
    return args.run(args)


if __name__ == "__main__":
    sys.exit(main())
