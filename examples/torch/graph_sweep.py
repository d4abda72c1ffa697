#!/usr/bin/env python3
"""Compares five graphs on 1,024 simulated peers with skewed shards of Fashion-MNIST, with three seeds.

    python graph_sweep.py [DIRECTORY]

DIRECTORY contains the data set's four files. The default is that of the Debian package dataset-fashion-mnist.
The script prints a table, and draws graph-sweep.svg.
"""

import argparse
import os
import sys
from pathlib import Path

import torch
from fashion import load_dataset
from torch import nn

import gossamer

GRAPHS = {
    "ring": "ring",
    "torus": "torus",
    "random 4-regular": {"family": "random-regular", "degree": 4},
    "one-peer exponential": "one-peer-exponential",
    "Base-4": {"family": "base", "k": 3},
}


def load_samples(directory, split):
    """Returns the images at half their resolution as vectors, and their labels."""
    images, labels = load_dataset(directory, split).tensors
    pixels = nn.functional.avg_pool2d(images, 2).flatten(1)
    return (pixels - 0.29) / 0.33, labels  # the mean and the standard deviation of the training set


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", nargs="?", type=Path, default="/usr/share/datasets/fashion-mnist")
    parser.add_argument("--peers", type=int, default=1024)
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--jobs", type=int, help="concurrent runs; by default, one per core")
    options = parser.parse_args()
    try:
        train, test = load_samples(options.directory, "train"), load_samples(options.directory, "t10k")
    except FileNotFoundError as error:
        sys.exit(f"{error.filename} is missing: `apt install dataset-fashion-mnist` installs it")

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))
    rows = gossamer.sweep(
        gossamer.Task(model, nn.functional.cross_entropy, train, test),
        grid={"topology": GRAPHS},
        seeds=3,
        peers=options.peers,
        algorithm="d-psgd",
        network={"nic_bandwidth": "100 Mbit/s", "latency": "5 ms"},
        partition={"scheme": "equal-dirichlet", "alpha": 0.1},
        steps=options.steps,
        batch_size=16,
        learning_rate=0.2,
        schedule={"kind": "cosine"},
        points=10,
        jobs=options.jobs,
    )
    for metric in "local_accuracy", "accuracy":
        print(gossamer.plot.table(rows, metric))
    gossamer.plot.lines(rows, "local_accuracy", line="topology").savefig("graph-sweep.svg")
    times = os.times()
    print(f"the runs took {(times.children_user + times.children_system) / 60:.1f} CPU-minutes")


if __name__ == "__main__":
    main()
