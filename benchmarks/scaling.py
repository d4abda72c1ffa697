"""The default's loss on many peers, and its simulated time to that loss. published.py runs this."""

import dataclasses
from typing import Any, NamedTuple

from .training.cache import Cache
from .training.quality import CASES, Case, QualityBenchmark

Row = dict[str, Any]


class Series(NamedTuple):
    """Runs that differ only in their number of peers."""

    case: str
    method: str
    steps: int
    peers: tuple[int, ...]
    seeds: int = 1


# Simulated peers without a network count as one host, where the default takes blocking hops.
SERIES = (
    Series("source-gpt", "default", 600, (4, 8, 24, 32), seeds=3),
    Series("source-gpt", "default", 600, (128,)),
    Series("source-gpt", "default", 2400, (32,)),
    Series("source-gpt", "default", 9600, (32,)),
    Series("source-gpt", "delayed", 600, (8, 32, 128)),
    Series("source-gpt", "delayed", 2400, (32,)),
    Series("source-muon", "default", 600, (8,)),
    Series("fashion-cnn", "default", 600, (8, 32)),
)
SHORTER_SCHEDULES = 0.75, 0.5, 0.25  # of DDP, to find the one that ends at the same loss


def compare_with_ddp(cache: Cache, method: str, case: Case, seeds: int, lengths: tuple[float, ...]) -> Row:
    """Returns the final losses, and DDP's with fewer and fewer steps. Those have only the first seed."""
    benchmark = QualityBenchmark(cache, seeds)
    ddp, ours = (benchmark.quality(each, case) for each in ("ddp", method))
    schedules = [(case.steps, ddp.runs[0].loss)]
    for fraction in lengths:
        if schedules[-1][1] - schedules[0][1] < ours.loss - ddp.loss:
            shorter = dataclasses.replace(case, steps=round(fraction * case.steps))
            schedules.append((shorter.steps, benchmark.result("ddp", shorter, case.lr, seed=1).loss))
    losses = {"ddp": [run.loss for run in ddp.runs], "default": [run.loss for run in ours.runs]}
    return {"peers": case.peers, "steps": case.steps, "schedules": schedules} | losses


def measure_scaling(cache: Cache, series: tuple[Series, ...] = SERIES) -> list[Row]:
    rows = []
    for each in series:
        for peers in each.peers:
            case = dataclasses.replace(CASES[each.case], peers=peers, steps=each.steps)
            hops = "delayed" if each.method == "delayed" else "blocking"
            losses = compare_with_ddp(cache, each.method, case, each.seeds, SHORTER_SCHEDULES)
            rows.append({"case": each.case, "hops": hops} | losses)
    return rows
