#!/usr/bin/env python3
"""Plots GPT validation loss against wall time on slow networks, for DDP, PostLocalSGD and Gossamer.

Runs one process in each of four rate-limited network namespaces. Each method uses its own tuned learning rate
(see docs/measurements.md). Also prints wall and CPU time per step, relative to training without
communication. Measurements are cached as JSON Lines files next to the output SVG.

Requires root, torch and matplotlib.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests" / "network"))

from namespaces import Network, missing  # noqa: E402

EXAMPLE = ROOT / "examples" / "torch" / "gpt.py"
PEERS = 4
BASELINE = "no communication"
METHODS = {  # name: arguments, colour
    "DistributedDataParallel": (["--method", "ddp", "--lr", "16e-3"], "#888888"),
    "PostLocalSGD": (["--method", "post-local-sgd", "--lr", "16e-3"], "#d08a2c"),
    "Gossamer": (["--method", "gossip", "--lr", "8e-3"], "#1f6fb2"),
}


def train(network, args, curve, directory):
    """Writes the measurements of one run, one process in each namespace."""
    partial = curve.with_suffix(".part").absolute()
    rendezvous = {
        "MASTER_ADDR": "10.77.0.1",
        "MASTER_PORT": "29500",
        "GLOO_SOCKET_IFNAME": "eth0",
        "WORLD_SIZE": str(PEERS),
        "GOSSAMER_PEERS": str(PEERS),
        "GOSSAMER_RENDEZVOUS": "10.77.0.1:29411",
        "GOSSAMER_TRANSPORT_INTERFACE": "eth0",
        "GOSSAMER_OVERLAP": "delayed",
        "OMP_NUM_THREADS": "1",
    }
    peers = [
        subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                name,
                "unshare",
                "--ipc",
                sys.executable,
                str(EXAMPLE),
                *args,
                "--curve",
                str(partial),
            ],
            env=os.environ | rendezvous | {"RANK": str(rank), "GOSSAMER_RANK": str(rank)},
            cwd=directory,
            stdout=None if rank == 0 else subprocess.DEVNULL,
        )
        for rank, name in enumerate(network.names)
    ]
    try:
        if any([peer.wait() for peer in peers]):
            sys.exit(f"{' '.join(args)}: a process failed")
    finally:
        for peer in peers:
            peer.kill()
    partial.rename(curve)


def median_per_step(points, key):
    """Uses the median over intervals, because independent processes finish at different times."""
    return statistics.median(
        (after[key] - before[key]) / (after["step"] - before["step"])
        for before, after in zip(points, points[1:])
    )


def draw(output, curves, rates):
    import matplotlib

    matplotlib.use("svg")
    matplotlib.rcParams.update(
        {"svg.hashsalt": "gossamer", "svg.fonttype": "none", "font.family": "sans-serif", "font.size": 10}
    )
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(
        1, len(rates), figsize=(9, 3.4), sharey=True, squeeze=False, layout="constrained"
    )
    for panel, megabits in zip(panels[0], rates):
        for name, (_, colour) in METHODS.items():
            points = curves[megabits, name][:-1]  # the last point uses the full validation set
            x, y = [point["seconds"] / 60 for point in points], [point["loss"] for point in points]
            panel.plot(x, y, color=colour, linewidth=2, label=name)
            panel.plot(x[-1], y[-1], "o", color=colour, markersize=5)
        panel.set(
            title=f"{megabits} Mbit/s" if megabits < 1000 else f"{megabits / 1000:g} Gbit/s",
            xlabel="minutes of training",
            ylim=(1.5, 3.2),
        )
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(axis="y", color="#dddddd", linewidth=0.7)
    panels[0][0].set_ylabel("validation loss")
    panels[0][0].legend(frameon=False)
    figure.savefig(output, metadata={"Date": None})


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("output", type=Path)
    parser.add_argument("--text", help="training text (default: the Python manual)")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--rates", type=int, nargs="+", default=[100, 1000], help="Mbit/s")
    options = parser.parse_args()
    if reason := missing():
        print(f"skipped: {reason}")
        return 77

    curves = {}
    runs = [(options.rates[0], BASELINE, ["--method", "none"])]
    runs += [(megabits, name, args) for megabits in options.rates for name, (args, _) in METHODS.items()]
    for megabits, name, args in runs:
        curve = options.output.with_name(f"{options.output.stem}-{megabits}-{name.replace(' ', '-')}.jsonl")
        if not curve.exists():
            network = Network(PEERS, megabits)
            try:
                with tempfile.TemporaryDirectory() as directory:
                    train(
                        network,
                        [
                            *([os.path.abspath(options.text)] if options.text else []),
                            "--steps",
                            str(options.steps),
                            "--every",
                            str(max(1, options.steps // 12)),
                            *args,
                        ],
                        curve,
                        directory,
                    )
            finally:
                network.close()
        curves[megabits, name] = [json.loads(line) for line in curve.read_text().splitlines()]
    alone = runs[0][:2]
    print(f"{'method':24} {'Mbit/s':>6} {'ms/step':>8} {'ratio':>6} {'cpu ms':>7} {'ratio':>6} {'loss':>7}")
    for key, points in curves.items():
        (time, time_alone), (cpu, cpu_alone) = (
            [1000 * median_per_step(curves[run], key) for run in (key, alone)]
            for key in ("seconds", "cpu_seconds")
        )
        print(
            f"{key[1]:24} {key[0]:6} {time:8.0f} {time / time_alone:6.2f} {cpu:7.1f} {cpu / cpu_alone:6.2f} {points[-1]['loss']:7.3f}"
        )
    draw(options.output, curves, options.rates)
    return 0


if __name__ == "__main__":
    sys.exit(main())
