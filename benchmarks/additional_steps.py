"""Converts a gap in the final loss into steps, with the rows of scaling.compare_with_ddp()."""

import itertools
import statistics
from typing import Any

Row = dict[str, Any]


def gap(row: Row) -> float:
    return float(statistics.mean(row["default"]) - statistics.mean(row["ddp"]))


def steps_of_ddp(row: Row) -> float | None:
    """Interpolates the length of the schedule with which DDP ends at the default's loss, if any does.

    A default that ends below DDP gets no credit for that.
    """
    target = row["schedules"][0][1] + gap(row)
    if gap(row) <= 0:
        return float(row["steps"])
    for (longer, lower), (shorter, higher) in itertools.pairwise(row["schedules"]):
        if lower < target <= higher:
            return float(longer + (shorter - longer) * (target - lower) / (higher - lower))
    return None


def step_ratio(row: Row) -> float:
    """Returns the default's steps over DDP's. It is a lower bound if no schedule of DDP was short enough."""
    return float(row["steps"] / (steps_of_ddp(row) or row["schedules"][-1][0]))


def additional_steps(row: Row) -> str:
    percent = f"{100 * (step_ratio(row) - 1):.0f} %"
    return percent if steps_of_ddp(row) else f"over {percent}"


def longest_run(scaling: list[Row], hops: str, peers: int) -> Row:
    """Returns the longest run of the GPT with AdamW on the fewest peers that are at least `peers`."""
    rows = [row for row in scaling if row["case"] == "source-gpt" and row["hops"] == hops]
    largest = max(row["peers"] for row in rows)
    if peers > largest:
        raise ValueError(f"the loss has been measured on at most {largest} peers, and not on {peers}")
    return min((row for row in rows if row["peers"] >= peers), key=lambda row: (row["peers"], -row["steps"]))
