#!/usr/bin/env python3
"""Measures a peer's peak memory beyond its model and gradient, in multiples of the fp32 model size.

Peers communicate over loopback TCP, so they share no pages. The peak is the resident-set high-water mark of
the worst peer from join to finish, minus that of the same run with a tiny model. Exits with status 1 if a
case exceeds its limit.
"""

import argparse
import ctypes
import functools
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import gossamer

BASELINE_ELEMENTS = 1 << 14
M_MMAP_THRESHOLD = -3
PR_SET_THP_DISABLE = 41


class Case(NamedTuple):
    """A configuration and its limit in model sizes, which holds for models of at least 64 MiB."""

    limit: float
    algorithm: str
    topology: str
    settings: dict[str, Any] = {}


CASES = {
    "all-reduce": Case(0.5, "all-reduce", "ring"),
    "ring": Case(0.5, "d-psgd", "ring"),
    "complete": Case(0.5, "d-psgd", "complete"),
    "one-peer": Case(0.5, "d-psgd", "one-peer-exponential"),
    "one-peer-bf16": Case(0.5, "d-psgd", "one-peer-exponential", {"compression": "bf16"}),
    "two-hops": Case(0.5, "d-psgd", "one-peer-exponential", {"compression": "bf16", "mixing": {"hops": 2}}),
    "random-matching": Case(0.5, "d-psgd", "random-matching"),
    "delayed": Case(1.5, "d-psgd", "one-peer-exponential", {"compression": "bf16", "overlap": "delayed"}),
    "ad-psgd": Case(2.5, "ad-psgd", "ring"),
    "all-reduce-int8": Case(0.5, "all-reduce", "complete", {"compression": "int8"}),
    "diloco": Case(2.5, "diloco", "complete", {"synchronization": {"local_steps": 2}}),
    "diloco-streaming": Case(
        2.5,
        "diloco",
        "complete",
        {"synchronization": {"local_steps": 6, "fragments": 6}, "overlap": "delayed"},
    ),
    "diloco-gossip": Case(
        2.5, "diloco", "ring", {"synchronization": {"local_steps": 2}, "compression": "bf16"}
    ),
    "choco": Case(3.5, "choco-sgd", "ring"),
    "choco-top-k": Case(3.5, "choco-sgd", "ring", {"compression": {"codec": "top-k", "ratio": 0.01}}),
    "choco-one-peer": Case(5, "choco-sgd", "one-peer-exponential", {"mixing": {"replica_dtype": "bf16"}}),
}


def take_peak() -> int:
    """Returns the peak resident set in bytes since the previous call."""
    kib = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    Path("/proc/self/clear_refs").write_text("5")
    return int(kib) << 10


def run_peer(case: Case, elements: int, steps: int) -> list[int]:
    """Returns the extra bytes at the peaks of joining, training and finishing."""
    # Make the allocator behave as it does for a large model: no cached blocks, no rounding to huge pages.
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 20)
    libc.prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
    model = np.full(elements, 1 + os.getpid() % 64 / 64, np.float32)  # differs, so that it is broadcast
    gradient = np.ones_like(model)
    take_peak()
    start = take_peak()

    settings = {
        "topology": case.topology,
        "transport": {"backend": "ucx", "ucx_tls": "tcp,self"},
        **case.settings,
    }
    settings["timeouts"] = {"heartbeat": "120 s"}  # there may be many more peers than cores
    settings["report"] = {"interval_steps": steps}
    session = gossamer.Session(model, algorithm=case.algorithm, **settings)
    peaks = [take_peak()]
    for _ in range(steps):
        gradient.fill(0.01 * session.rank)
        session.gradient(gradient, 1.0)
        model -= gradient
        session.exchange(model, 1.0)
    peaks.append(take_peak())
    session.finish(model)
    peaks.append(take_peak())
    return [peak - start for peak in peaks]


def measure(case: Case, peers: int, mib: int, steps: int) -> list[float]:
    """Returns the peaks of joining, training and finishing, in model sizes."""

    def peaks(elements: int) -> np.ndarray:
        with tempfile.TemporaryDirectory() as out:  # so that writing the models counts too
            run = functools.partial(run_peer, case, elements, steps)
            return np.array(gossamer.launch(run, peers, out=out).values)

    baseline = peaks(BASELINE_ELEMENTS)
    return list((peaks(mib << 18) - baseline).max(axis=0) / (mib << 20))


def main() -> int:
    """Prints a Markdown table and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--peers", nargs="+", type=int, default=[4, 16])
    parser.add_argument("--mib", type=int, default=64, help="size of the model")
    parser.add_argument("--steps", type=int, default=12)
    args = parser.parse_args()

    print("| Case | Peers | Training | Limit | Join | Finish |\n|---|---|---|---|---|---|", flush=True)
    exceeded = False
    for name in args.cases:
        case = CASES[name]
        for peers in args.peers:
            join, training, finish = measure(case, peers, args.mib, args.steps)
            print(
                f"| {name} | {peers} | {training:.2f} | {case.limit} | {join:.2f} | {finish:.2f} |",
                flush=True,
            )
            exceeded |= max(join, training, finish) > case.limit
    return int(exceeded)


if __name__ == "__main__":
    sys.exit(main())
