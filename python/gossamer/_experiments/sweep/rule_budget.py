"""Finds the steps with which a rule uses up a budget of bytes or time, in the process of its trial.

As for a built-in algorithm, the budget sets the length of the run, so the schedule of the learning rate ends
with it. But a rule's costs can depend on its data and on that schedule, so only whole runs can measure them.
"""

from __future__ import annotations

import itertools
import math
import shutil
from pathlib import Path
from typing import Any

from ..._core import TrialConfig
from ..._runtime.errors import ConfigError
from ..simulate import simulate
from ..task import Task
from .runner import Outcome
from .training import run_task, write_config
from .workloads import Budget, Shortening, steps_within

_FIRST_STEPS = 24  # a multiple of the periods of most schedules
_MAX_FREE_STEPS = 1440  # a rule that has spent nothing by then is taken to spend nothing at all
_TOLERANCE = 1.01  # a run is long enough if no more than this many times its steps would fit
# After these numbers of runs, the search no longer relies on their curves.
_RUNS_BEFORE_DOUBLING, _RUNS_BEFORE_BISECTING = 3, 6


def shortened(budget: Budget, shortening: Shortening) -> Budget:
    """Returns the budget of a tuning trial."""
    divisor = shortening.divisor
    return Budget(shortening.apply(budget.steps), budget.bytes / divisor, budget.seconds / divisor)


def run_within(
    budget: Budget, task: Task, text: str, peers: int, arguments: dict[str, Any], points: int, out: Path
) -> Outcome:
    """Like ``run_task()``. Keeps the longest run that fits, or else one of a single step."""
    config = TrialConfig.load(str(write_config(text, out)), [], False, True)
    attempt, points = out.with_name("attempt"), max(points, 2)  # an estimate needs a slope
    limit = budget.steps or math.inf
    best, fitting, exceeding = Outcome(), 0, math.inf
    steps = min(limit, _FIRST_STEPS)
    for runs in itertools.count(1):
        config.steps = int(steps)
        outcome = run_task(simulate, task, config.to_yaml(), peers, arguments, points, attempt)
        fits = not any(_exceeds(budget, row) for row in outcome.rows)
        if fits or steps == 1:
            best, fitting = outcome, config.steps
            shutil.rmtree(out, ignore_errors=True)
            attempt.rename(out)
            if outcome.error or not fits or steps == limit:
                break
        else:
            exceeding = steps
            shutil.rmtree(attempt)

        steps = min(_estimate(budget, outcome), exceeding - 1, limit)
        most = steps if fits else exceeding - 1
        if most <= fitting * _TOLERANCE and most != limit:
            break
        if exceeding == math.inf:
            if runs >= _RUNS_BEFORE_DOUBLING:
                steps = min(max(steps, 2 * fitting), limit)
        elif steps <= fitting or runs >= _RUNS_BEFORE_BISECTING:
            steps = (fitting + exceeding) // 2
    return best


def _exceeds(budget: Budget, row: dict[str, float]) -> bool:
    return 0 < budget.bytes < row["bytes_sent"] or 0 < budget.seconds < row["seconds"]


def _estimate(budget: Budget, outcome: Outcome) -> int:
    """Returns the steps that would fit, according to one run."""
    rows = outcome.rows[:-1] if outcome.error else outcome.rows  # a failed run has no final costs
    try:
        return steps_within(budget, rows, local_steps=1, exact_steps=0)
    except ConfigError:  # its costs have not grown so far
        if rows[-1]["step"] >= _MAX_FREE_STEPS:
            raise
        return 4 * int(rows[-1]["step"])
