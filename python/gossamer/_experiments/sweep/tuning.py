"""Hyperparameter search with an equal number of trials per method."""

from __future__ import annotations

import dataclasses
import itertools
import math
import numbers
import random
from collections.abc import Mapping, Sequence
from typing import Any

from ..._runtime.errors import ConfigError
from ..._runtime.validate import check_count, check_names
from ..columns import LOGGED, SETTING, unique_names
from .grid import MAX_RUNS, SIMULATOR_KEYS, Cell, Settings, label_of
from .runner import Outcome, Runner, Trial
from .workloads import Shortening, make_trials

_OPTIONS = ("maximize", "minimize", "trials", "validation", "seeds", "seed", "steps", "halving", "per")


def describe(values: Settings) -> str:
    return ", ".join(f"{key.rpartition('.')[2]} {label_of(value, 'tune')}" for key, value in values.items())


@dataclasses.dataclass
class _Candidate:
    values: Settings
    error: str
    score: float = math.nan  # the value of the metric
    merit: float = -math.inf  # the score, with the sign that makes higher better
    steps: float = 0  # of its longest trial


@dataclasses.dataclass
class _Group:
    """The search for the cells that share their values on the ``per`` axes."""

    cell: Cell
    space: dict[str, list[Any]]
    candidates: list[_Candidate]  # the best first
    size: int  # of the search space, without the rejected candidates


def count_tuning_runs(tune: Mapping[str, Any], cells: Sequence[Cell], code_axis: str | None) -> int:
    """Counts the runs of all searches without planning them. An unsampled candidate counts as one."""
    per = _separate_axes(tune, cells[0], code_axis)
    seeds = check_count(tune.get("seeds", 1), "tune.seeds")
    trials = check_count(tune["trials"], "tune.trials") if "trials" in tune else None
    sizes: dict[tuple[Any, ...], int] = {}  # by method, because checking the keys of every search takes long
    runs = 0
    for cell in _first_cells(cells, per).values():
        settings = cell.settings()
        own = [variant for variant in cell.variants if variant.search_space]
        method = cell.workload, repr(settings.get("algorithm")), *settings, *own
        if method not in sizes:
            space = _search_space(cell, tune)
            sizes[method] = math.prod(map(len, space.values())) if space else 0
        size = sizes[method]
        runs += size + min(size, trials or size) * (seeds - 1)
        if runs > MAX_RUNS:
            break
    return runs


def _separate_axes(tune: Mapping[str, Any], cell: Cell, code_axis: str | None) -> list[str]:
    """Returns the axes whose values are tuned separately."""
    per = tune.get("per", list(cell.labels))
    axes = [per] if isinstance(per, str) else list(per)
    if code_axis and code_axis not in axes:
        axes.append(code_axis)
    check_names(axes, cell.labels, "tune.per")
    return axes


def _search_key(cell: Cell, per: list[str]) -> tuple[Any, ...]:
    # A variant's own search space must not be applied to the other values of its axis.
    return tuple(each for each in cell.variants if each.axis in per or each.search_space)


def _first_cells(cells: Sequence[Cell], per: list[str]) -> dict[tuple[Any, ...], Cell]:
    """Returns the cell that each search runs."""
    first: dict[tuple[Any, ...], Cell] = {}
    for cell in cells:
        first.setdefault(_search_key(cell, per), cell)
    return first


def _rejection(cell: Cell, values: Settings) -> str:
    return cell.workload.rejection(dataclasses.replace(cell, tuned=values))


def _make_group(cell: Cell, space: dict[str, list[Any]]) -> _Group:
    combinations = (dict(zip(space, values)) for values in itertools.product(*space.values()))
    candidates = [_Candidate(values, _rejection(cell, values)) for values in combinations]
    accepted = [candidate for candidate in candidates if not candidate.error]
    return _Group(cell, space, candidates, len(accepted))


def _shared_search_space(cell: Cell, tune: Mapping[str, Any]) -> dict[str, list[Any]]:
    tuned = {name: values for name, values in tune.items() if name not in _OPTIONS}
    return cell.workload.keys.search_space(tuned, "tune")


def _search_space(cell: Cell, tune: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Returns the candidates of the keys that apply to a cell."""
    fixed = cell.settings()
    shared = {key: values for key, values in _shared_search_space(cell, tune).items() if key not in fixed}
    # Methods share one search space, although some of its keys exist only for some of them.
    return {
        key: values
        for key, values in (shared | _own_search_space(cell)).items()
        if not all(_rejection(cell, {key: value}) for value in values)
    }


def _own_search_space(cell: Cell) -> dict[str, list[Any]]:
    """Returns the candidates that the cell's named variants list under their own ``tune`` keys."""
    space: dict[str, list[Any]] = {}
    for variant in cell.variants:
        space |= variant.search_space
    return space


class Tuning:
    """Chooses values for the accepted ``cells``. It does nothing if no key is tuned.

    The values of the ``code_axis`` are always tuned separately, because each has its own parameters.
    """

    def __init__(self, tune: Mapping[str, Any], cells: Sequence[Cell], code_axis: str | None) -> None:
        options = {name: value for name, value in tune.items() if name in _OPTIONS}
        self._per = _separate_axes(tune, cells[0], code_axis)
        self._groups: dict[tuple[Any, ...], _Group] = {}
        self._create_groups(cells, tune)
        if not self._groups:
            if tune:
                raise ConfigError("tune: nothing is tuned; list the candidates of a key")
            return

        self._read_options(options, {cell.seed for cell in cells})
        sizes = [group.size for group in self._groups.values() if group.size > 1]
        self._trials = check_count(options.get("trials", min(sizes, default=1)), "tune.trials")
        # Each stage of successive halving keeps one in `halving` candidates for the next, longer one.
        self._stages = 1
        while self._halving and self._trials // self._halving ** (self._stages - 1) > self._halving:
            self._stages += 1
        self._sample_candidates()

    def _create_groups(self, cells: Sequence[Cell], tune: Mapping[str, Any]) -> None:
        """Creates the searches that have anything to tune. Raises ConfigError if a key is in none."""
        unused: set[str] = set()
        for key, cell in _first_cells(cells, self._per).items():
            self._groups[key] = _make_group(cell, _search_space(cell, tune))
            unused |= {*_shared_search_space(cell, tune), *_own_search_space(cell)}

        self._groups = {key: group for key, group in self._groups.items() if group.space}
        for group in self._groups.values():
            unused -= set(group.space)
        if unused:
            raise ConfigError(
                f"tune: every method sets or rejects {min(unused)}, so it cannot be tuned; remove it"
            )

    def _sample_candidates(self) -> None:
        """Limits all searches to the same number of trials. Rejected candidates stay at the end."""
        for group in self._groups.values():
            accepted = [candidate for candidate in group.candidates if not candidate.error]
            rejected = [candidate for candidate in group.candidates if candidate.error]
            chosen = random.Random(self._seeds[0]).sample(range(group.size), min(group.size, self._trials))
            group.candidates = [accepted[index] for index in sorted(chosen)] + rejected

    def _read_options(self, options: dict[str, Any], reported_seeds: set[int]) -> None:
        workloads = [group.cell.workload for group in self._groups.values()]
        built_in = all(workload.built_in for workload in workloads)
        first = check_count(options.get("seed", 100), "tune.seed", minimum=0)
        self._seeds = range(first, first + check_count(options.get("seeds", 1), "tune.seeds"))
        if reported_seeds.intersection(self._seeds):
            raise ConfigError("tune: shares seeds with the reported runs; change tune.seed")
        self._steps = self._halving = 0
        if "steps" in options:
            self._steps = check_count(options["steps"], "tune.steps")
        if "halving" in options:
            self._halving = check_count(options["halving"], "tune.halving", minimum=2)
        if self._steps or self._halving:
            for workload in workloads:
                workload.check_shortening()
        self._validation = options.get("validation", 0.2)
        if not (isinstance(self._validation, float) and 0 < self._validation < 1):
            raise ConfigError(f"tune.validation must be between 0 and 1, got {self._validation!r}")
        self._goals = [
            (options[name], sign) for name, sign in (("maximize", 1), ("minimize", -1)) if name in options
        ]
        if len(self._goals) > 1 or not (self._goals or built_in):
            raise ConfigError(
                "tune: set one of `maximize` and `minimize` to a metric that your code measures on "
                "validation data"
            )
        self._goals = self._goals or [("local_accuracy", 1), ("test_loss", -1)]
        if "validation" in options and not any(workload.built_in for workload in workloads):
            raise ConfigError(
                "tune.validation applies only to the built-in trainer; hold out data in your code"
            )
        if any("split" in workload.options.vary for workload in workloads):
            raise ConfigError(
                "tune: would validate on the test samples of other seeds; remove `split` from seeds.vary"
            )

    def _group_key(self, cell: Cell) -> tuple[Any, ...]:
        return _search_key(cell, self._per)

    def shard_key(self, cell: Cell) -> Any:
        """Returns equal keys for cells that may share tuning trials."""
        key = self._group_key(cell)
        if key not in self._groups:
            return cell
        return tuple(each for each in key if each.axis not in SIMULATOR_KEYS)

    def restrict(self, cells: Sequence[Cell]) -> None:
        """Drops the searches that ``cells`` do not need."""
        needed = set(map(self._group_key, cells))
        self._groups = {key: group for key, group in self._groups.items() if key in needed}

    def run(self, runner: Runner, only_cached: bool = False) -> list[Trial]:
        """Ranks the candidates. With ``only_cached``, stops at the first stage that has missing trials.

        Returns:
            The missing trials.
        """
        if not self._groups:
            return []
        factor = self._halving or 1
        for stage in range(self._stages):
            count = max(1, self._trials // factor**stage)
            divisor = factor ** (self._stages - 1 - stage)
            candidates, runs = self._plan_stage(count, divisor)
            trials = make_trials(runs, runner)
            if only_cached:
                missing = runner.missing(trials)
                if missing:
                    return missing
            runner.run(dataclasses.replace(trial, label=f"tuning {trial.label}") for trial in trials)

            seeds = len(self._seeds)
            for index, candidate in enumerate(candidates):
                own_trials = trials[index * seeds : (index + 1) * seeds]
                self._score(candidate, [runner[trial] for trial in own_trials])
            for group in self._groups.values():
                group.candidates[:count] = sorted(group.candidates[:count], key=lambda each: -each.merit)
        return []

    def _plan_stage(self, count: int, divisor: int) -> tuple[list[_Candidate], list[tuple[Cell, Shortening]]]:
        """Returns the best ``count`` candidates of every search, and their runs, with one per seed.

        The runs are ``divisor`` times shorter than those of the last stage.
        """
        candidates: list[_Candidate] = []
        runs: list[tuple[Cell, Shortening]] = []
        for group in self._groups.values():
            best = [candidate for candidate in group.candidates[:count] if not candidate.error]
            cells = []
            for candidate, seed in itertools.product(best, self._seeds):
                cells.append(dataclasses.replace(group.cell, seed=seed, tuned=candidate.values))
            period = max(map(group.cell.workload.period, cells), default=1)
            shortening = Shortening(self._steps, divisor, period, self._validation)
            candidates += best
            runs += [(cell, shortening) for cell in cells]
        return candidates, runs

    def _score(self, candidate: _Candidate, outcomes: list[Outcome]) -> None:
        candidate.error = next((outcome.error for outcome in outcomes if outcome.error), "")
        candidate.score, candidate.merit = math.nan, -math.inf
        if candidate.error:
            return
        scores, merits = [], []
        for outcome in outcomes:
            last = {}
            for row in outcome.rows:
                last.update({name: value for name, value in row.items() if not math.isnan(value)})
            for name, sign in self._goals:  # the first goal that was measured counts
                column = name if name in last else name + LOGGED  # as for a script's `error`
                if column in last:
                    scores.append(last[column])
                    merits.append(sign * last[column])
                    break
            candidate.steps = last["step"]
        if len(scores) < len(outcomes):
            candidate.error = (
                f"no value of {self._goals[-1][0]} was measured; the metrics are {', '.join(last)}"
            )
        else:
            candidate.score, candidate.merit = sum(scores) / len(scores), sum(merits) / len(merits)

    def apply(self, cell: Cell) -> tuple[Cell, str]:
        """Returns the cell with the best values, and an error if it cannot run."""
        group = self._groups.get(self._group_key(cell))
        if not group:
            return cell, ""
        best, fixed = group.candidates[0], cell.settings()
        if best.error:
            return cell, f"every tuning trial failed: {best.error}"
        own = _own_search_space(cell)
        tuned = {key: value for key, value in best.values.items() if key in own or key not in fixed}
        cell = dataclasses.replace(cell, tuned=tuned)
        return cell, cell.workload.rejection(cell)

    def warnings(self, ranked: bool) -> list[str]:
        """Returns the reasons why the search may be unfair.

        The best values are only known once ``ranked``.
        """
        problems: dict[str, list[str]] = {}
        for key, group in self._groups.items():
            found = []
            tried = min(group.size, self._trials)
            if tried < group.size:
                found.append(
                    f"only {tried} of {group.size} combinations are tried; set tune: {{trials: {group.size}}}"
                )
            elif 1 < tried < self._trials:
                found.append(f"the search space has only {tried} of {self._trials} trials; add more values")
            if ranked and not group.candidates[0].error:
                found += filter(None, (_boundary_problem(group, name) for name in group.space))
            for problem in found:
                problems.setdefault(problem, []).append(", ".join(map(str, key)))
        warnings = []
        for problem, where in problems.items():
            text = f"tuning: {problem}"
            if len(where) != len(self._groups):
                text += f" ({'; '.join(where)})"
            warnings.append(text)
        return warnings

    def rows(self) -> list[dict[str, Any]]:
        """Returns one row per candidate."""
        rows = []
        columns = unique_names(self._per, ("steps", "score", "chosen", "error"), SETTING)
        for group in self._groups.values():
            for candidate in group.candidates:
                row = {columns[axis]: group.cell.labels[axis] for axis in self._per}
                row |= {key: label_of(value, "tune") for key, value in candidate.values.items()}
                row["steps"] = candidate.steps
                row["score"] = candidate.score
                row["chosen"] = candidate is group.candidates[0] and not candidate.error
                row["error"] = candidate.error
                rows.append(row)
        return rows


def _boundary_problem(group: _Group, key: str) -> str:
    """Returns a warning if the best value of a key is its smallest or largest, or else an empty string."""
    if not all(isinstance(value, numbers.Real) for value in group.space[key]):
        return ""
    tried = {candidate.values[key] for candidate in group.candidates}
    if len(tried) < 3:  # with two values, the best is always at an end
        return ""
    best = group.candidates[0].values[key]
    for extreme, word, direction in (min, "smallest", "smaller"), (max, "largest", "larger"):
        if best == extreme(tried):
            remedy = f"try {direction} values" if best == extreme(group.space[key]) else "increase `trials`"
            return f"the best {key} is the {word} value tried, {best}; {remedy}"
    return ""
