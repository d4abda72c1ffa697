"""Converts the position of ``epochs()`` from the earlier forms of checkpoint format 1 to the present one."""

from collections.abc import Mapping
from typing import Any

from .._comm.serialization import check_counts


def migrate(state: Mapping[str, Any], asynchronous: bool) -> Mapping[str, Any]:
    """Returns a state for ``Epochs.load_state_dict()`` in the present form.

    Args:
        state: The saved position.
        asynchronous: Whether the job that loads it is.
    """
    if "unwraps" in state:
        return state
    migrated = {**_migrate_pass(state), "division": dict(state["division"])}
    if "balance" in state:
        migrated["balance"] = {**state["balance"], "reader": _migrate_pass(state["balance"]["reader"])}
    if "seeds" not in state:  # the earliest form
        migrated["seeds"] = []
        if "balance" in state:
            _migrate_balanced(migrated)
        elif state["division"]:
            _migrate_even(migrated, asynchronous)
    return migrated


def _migrate_pass(state: Mapping[str, Any]) -> dict[str, Any]:
    """A pass that has begun keeps the order that it had, when ``set_epoch()`` did not reach into wrappers."""
    return {**state, "unwraps": "global" not in state["random"], "follows_pass": state["epoch"] > 0}


def _migrate_even(state: dict[str, Any], asynchronous: bool) -> None:
    division = state["division"]
    per_step = division["batches"][1]

    # A loader's progress was counted in steps instead of batches.
    check_counts(per_step, state["loader"].get("served", 0), *(steps for steps, _ in state["digests"]))
    state["digests"] = [(steps * per_step, digest) for steps, digest in state["digests"]]
    if state["loader"]:
        state["loader"] = {**state["loader"], "served": state["loader"]["served"] * per_step}

    # An asynchronous peer cannot begin at an offset in the common order, but at the step that reaches it.
    if asynchronous and state["offset"]:
        state["first_step"] -= state["offset"] // division["samples_per_step"]
        state["offset"] = 0

    # Which loaders have a common order has changed in both directions. Their steps' batches have not.
    if asynchronous or division["order"] is None:
        del division["order"], division["samples_per_step"]


def _migrate_balanced(state: dict[str, Any]) -> None:
    saved, order = state["balance"], state["division"].get("order")
    used = saved["offset"]
    state["balance"] = {**saved, "due": used, "origin": [saved["counted"], used, used]}
    state["seeds"] = saved["framework_seeds"]
    if state["seeds"] or saved["seed"] is None:
        return

    # Accelerate's loader had its seed in the order if its sampler is seedable, and otherwise next to it.
    if order and order[2] is None and saved["seed"]:
        order = state["division"]["order"] = [*order[:2], saved["seed"]]
        state["reseeded_epoch"] = state["epoch"]
    seed = order[2] if order else saved["seed"]
    state["seeds"] = [seed] if seed else []
