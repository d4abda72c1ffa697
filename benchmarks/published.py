"""Measures the figures of the documentation, writes them to published.json, and regenerates their tables.

It needs root, the fake GPUs of `tests/run python-device`, and an idle machine. Finished parts are kept in
OUTPUT under the name of the commit, so the same command continues after an interruption.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from tests.network.namespaces import missing

from .overlap import measure_overlap
from .published_tables import CLUSTERS, PRESETS, RESULTS_FILE, ROOT, SIMULATIONS, update_pages
from .scaling import compare_with_ddp, measure_scaling
from .spice import measure_spice
from .training import report
from .training.cache import Cache
from .training.methods import METHODS
from .training.quality import CASES, SEEDS, Case
from .training.stopwatch import SCENARIOS, Scenario, Stopwatch, with_seed

# Gossamer's method comes first.
TIMED_METHODS = {
    "slow": ("default", "torchft", "ddp-bf16"),
    "fast": ("default", "ddp-bf16", "ddp"),
    "straggler": ("ad-psgd", "ddp"),
}
QUALITY_CASES = "tiny-gpt", "skewed-adamw"
SHORTER_SCHEDULES = 0.85, 0.7, 0.5, 0.35  # of DDP, to find the one that ends at the default's loss
PARTS = "step", "simulation", "quality", "scaling", "overlap", "spice", "times", "projections"
TUNED_CASES = [f"tuned-{preset}-{cluster}" for preset in PRESETS for cluster in CLUSTERS]
SIMULATION_CASES = *SIMULATIONS, *TUNED_CASES, "mlp-128", "cores", "memory", "own-rule", "overhead"


def describe_machine() -> dict[str, Any]:
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=ROOT, text=True)
    [processor, *_] = re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.M)
    cores = len(os.sched_getaffinity(0))
    return {"commit": commit.strip(), "processor": processor, "cores": cores, "torch": torch.__version__}


def measure_times(cache: Cache, scenarios: dict[str, Scenario]) -> list[dict[str, Any]]:
    """Returns a row for each scenario and method. A seed that misses the target has None for its values."""
    watches = [Stopwatch(cache, with_seed(scenarios, seed + 1)) for seed in range(SEEDS)]
    pairs = [(name, method) for name, methods in TIMED_METHODS.items() for method in methods]
    # The methods take turns, so that a change in the machine's speed affects all of them.
    for watch in watches:
        for name, method in pairs:
            if not watch.run(name, method):
                raise RuntimeError(f"{method} has failed in the scenario {name}")
        if watch is watches[0]:
            report.draw(watch, cache.output, ["slow"])
    rows = []
    for name, method in pairs:
        reached = [watch.runs[name, method].reach(watch.target(name)) for watch in watches]
        row = {"scenario": name, "situation": report.describe(watches[0], name), "method": method}
        rows.append(
            row
            | {
                "label": METHODS[method].label,
                "lr": watches[0].hyperparameters[name, method].lr,
                "steps": [point and round(point[0]) for point in reached],
                "seconds": [point and round(point[1], 2) for point in reached],
            }
        )
    return rows


def measure_quality(cache: Cache, cases: dict[str, Case]) -> list[dict[str, Any]]:
    return [
        {"case": name} | compare_with_ddp(cache, "default", case, SEEDS, SHORTER_SCHEDULES)
        for name, case in cases.items()
    ]


def run_benchmark(path: Path, *arguments: str) -> Any:
    """Returns what a benchmark writes with --json. It also does that if it misses a limit."""
    if not path.exists():
        subprocess.run([sys.executable, *arguments, "--json", path], cwd=ROOT)
    return json.loads(path.read_text())


def measure_projections(output: Path) -> Any:
    tables = run_benchmark(output / "projections.json", "-m", "benchmarks.projections", "--measure")
    del tables["Measurements"]  # they are in gpu_counts.json
    return tables


def main() -> int:
    parser = argparse.ArgumentParser("python -m benchmarks.published", description=__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument(
        "--parts", nargs="+", choices=PARTS, default=PARTS, help="the others keep their figures"
    )
    arguments = parser.parse_args()
    if reason := missing():
        parser.error(reason)
    if not Path(os.environ.get("GOSSAMER_DATA", "."), "tinyshakespeare.txt").exists():
        parser.error("$GOSSAMER_DATA must name a directory with tinyshakespeare.txt")
    torch.set_num_threads(1)  # thread pools do not survive fork()
    torch.backends.mkldnn.set_flags(False)  # slower than the native kernels for small tensors

    machine = describe_machine()
    output = arguments.output.resolve() / machine["commit"]
    output.mkdir(parents=True, exist_ok=True)
    parts: dict[str, Callable[[], Any]] = {
        "step": lambda: run_benchmark(output / "small_step.json", "benchmarks/small_step.py"),
        "simulation": lambda: run_benchmark(
            output / "simulate.json", "benchmarks/simulate.py", "--cases", *SIMULATION_CASES
        ),
        "quality": lambda: measure_quality(Cache(output), {name: CASES[name] for name in QUALITY_CASES}),
        "scaling": lambda: measure_scaling(Cache(output)),
        "overlap": lambda: measure_overlap(Cache(output)),
        "spice": lambda: measure_spice(Cache(output)),
        "times": lambda: measure_times(Cache(output), SCENARIOS),
        "projections": lambda: measure_projections(output),  # last, because it reads the scaling
    }
    results = json.loads(RESULTS_FILE.read_text())
    for name in arguments.parts:
        results[name] = parts[name]()
        results["machines"][name] = machine
        RESULTS_FILE.write_text(json.dumps(results, indent=1) + "\n")
    if "times" in arguments.parts:
        shutil.copy(output / "time-to-loss.svg", ROOT / "docs/pictures")
    update_pages()
    return 0


if __name__ == "__main__":
    sys.exit(main())
