"""The simulated time to the loss of the GPT on 32 peers, for each kind of hops. published.py runs this.

The time of a step comes from a simulated network, and the number of steps from a run with the same plan.
"""

import dataclasses
from typing import Any

from .additional_steps import step_ratio
from .scaling import SHORTER_SCHEDULES, compare_with_ddp
from .simulated_plan import WARM_UP_STEPS, Plan, simulate_plan
from .training.cache import Cache
from .training.quality import CASES

CASE = dataclasses.replace(CASES["source-gpt"], peers=32, steps=2400)
PARAMETERS = 10**8  # of the model whose messages the network carries
BLOCKING_BYTES = 5 * 34 / 256  # that a peer sends per parameter and step
ALL_REDUCE_BYTES = 2 * 2 * 31 / 32  # likewise, in bf16
# The time of the blocking hops, in units of the computation. With the third, DDP's all-reduce takes 4.
EXCHANGES = 0.05, 0.3, 4 * BLOCKING_BYTES / ALL_REDUCE_BYTES, 1
SETTINGS: dict[str, dict[str, Any]] = {
    "default": {},
    "blocking": {"overlap": "none"},
    "delayed": {"overlap": "delayed"},
}
TIMED_STEPS = 64  # the fragments have reached their number before the last quarter


def simulate(exchange: float, settings: dict[str, Any]) -> Plan:
    network = {
        "nic_bandwidth": f"{8 * BLOCKING_BYTES * PARAMETERS / exchange / 1e6} Mbit/s",
        "compute": "1 s",
        "emulated_model": {"parameters": PARAMETERS},
    }
    return simulate_plan(CASE.peers, network, TIMED_STEPS, **settings)


def steps_to_the_loss(cache: Cache, plan: Plan) -> float:
    """Returns the steps that a run with this plan needs for the loss of DDP's CASE.steps."""
    settings: dict[str, Any] = {}
    # Blocking plans are credited with the steps of a run with its warm-up, which favours them.
    if not plan.blocks and plan.settings["exact_steps"] != WARM_UP_STEPS:
        settings["exact_steps"] = 0  # a plan that shortens the warm-up keeps at most three steps
    if (fragments := plan.settings["synchronization"]["fragments"]) != 1:
        settings["synchronization"] = {"fragments": fragments}
    method = "default" if plan.blocks else "delayed"
    return CASE.steps * step_ratio(
        compare_with_ddp(Cache(cache.output, settings), method, CASE, 1, SHORTER_SCHEDULES)
    )


def measure_overlap(cache: Cache) -> list[dict[str, Any]]:
    """Returns a row for each exchange, with times in units of the computation of DDP's steps."""
    rows = []
    for exchange in EXCHANGES:
        plans = {name: simulate(exchange, settings) for name, settings in SETTINGS.items()}
        times = {
            name: plan.seconds(steps_to_the_loss(cache, plan)) / CASE.steps for name, plan in plans.items()
        }
        # The backward pass, which is two thirds of the computation, hides what it can of an all-reduce.
        ddp = max(1, 1 / 3 + exchange * ALL_REDUCE_BYTES / BLOCKING_BYTES)
        rows.append({"exchange": exchange, "blocks": plans["default"].blocks, "ddp": ddp} | times)
    return rows
