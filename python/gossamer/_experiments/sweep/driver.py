"""Plans and runs a sweep."""

from __future__ import annotations

import math
import os
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import pandas

from ..._core import format_duration, parse_bytes, parse_seconds
from ..._runtime.errors import ConfigError, Error
from ..._runtime.peer import StrPath
from ..._runtime.validate import check_count, check_names
from ..columns import METRICS, PROGRESS, unique_name
from ..run import directory_or_temporary
from ..task import Task
from .grid import PARAMETER, Cell, Keys, as_list, expand, read_axis
from .runner import Outcome, Runner, Trial, claim_directory
from .tuning import Tuning, describe
from .workloads import (
    STREAMS,
    Budget,
    Function,
    LaunchedTask,
    Processes,
    Shortening,
    SimulatedTrainer,
    SweepOptions,
    Workload,
    read_network,
)

_LENGTH_KEYS = ("trainer.steps", "trainer.epochs", "trainer.time", PARAMETER + "steps")


def sweep(
    function: Callable[..., Any] | Task | None = None,
    *,
    grid: Mapping[str, Any] | None = None,
    seeds: int | Mapping[str, Any] = 3,
    tune: Mapping[str, Any] | None = None,
    out: StrPath | None = None,
    depends: Sequence[Any] | None = None,
    jobs: int | None = None,
    force: bool = False,
    progress: bool = True,
    **settings: Any,
) -> pandas.DataFrame:
    """Runs a training function or a ``Task`` for every combination of settings and seeds.

    For example::

        rows = gossamer.sweep(train, peers=16, grid={"topology": ["ring", "torus"], "lr": [0.03, 0.1]})
        gossamer.plot.lines(rows, "local_accuracy", line="topology")

    Each run is a call of ``simulate()``, or of ``launch()`` with ``engine="run"``. It has its own process,
    which starts like those of ``launch()``, so the function may be defined in a notebook.

    A name in ``grid``, ``tune`` or ``settings`` that is a parameter of the function is passed to it. Any
    other name is a config key, ``peers``, ``network`` or ``faults``. The function also receives ``seed`` and
    ``peers`` if it has these parameters. A task has the keys of the section ``trainer`` instead, which may be
    shortened, as in ``steps=100`` or ``learning_rate=0.1``.

    Args:
        function: Trains one peer. If it returns a number or a dict of numbers, they join the final results.
            Or a ``Task``. None selects a built-in model, with the config file ``base``.
        grid: For each axis, a list of values or a dict of named values.
        seeds: Repetitions of each combination, with the seeds 1, 2, and so on.
        tune: The candidate values of each key to tune, and the metric to ``"maximize"`` or ``"minimize"``.
        out: Directory for ``results.csv`` and the cached runs. By default, nothing is kept.
        depends: Everything that the function uses apart from its own source and arguments: functions,
            classes, modules, ``pathlib.Path`` objects and values. Cached runs are reused only if this is
            given.
        jobs: Number of concurrent runs. By default, one per core.
        force: Whether ``out`` may contain unrelated files.
        progress: Whether to write a line per run to standard error.
        **settings: Values that all runs share, and the other keys of a sweep file, such as ``budget``.

    Returns:
        A table like ``Results.curves``, with one column per axis, the ``tuned`` values, and the ``error`` of
        runs that diverged or had incompatible settings. A diverged run keeps its rows until then.

    Raises:
        ConfigError: A name or value is invalid.
        Error: The function raised an exception, or no run succeeded.
    """
    if out is None and (depends is not None or force):
        raise ConfigError("`depends` and `force` apply to the cache; pass out=DIRECTORY, or remove them")
    plan = Sweep(function, grid=grid, seeds=seeds, tune=tune, depends=depends, **settings)
    with directory_or_temporary(out) as directory:
        plan.start(Path(directory).absolute(), jobs, force, log if progress else lambda line: None)
        rows = plan.run()
        if out is not None:
            plan.save(rows)
        else:
            plan.workload.warnings.clear()  # they concern the cache
    for warning in plan.warnings():
        log(f"warning: {warning}")
    plan.check_any_succeeded(rows)
    if out is None:
        return rows.drop(columns="directory")
    return rows


def log(line: str) -> None:
    sys.stderr.write(f"gossamer: {line}\n")
    sys.stderr.flush()


class Sweep:
    """A validated sweep. The arguments are the keys of a sweep file, except those that concern the report."""

    def __init__(
        self,
        function: Callable[..., Any] | Task | None = None,
        *,
        grid: Mapping[str, Any] | None = None,
        seeds: int | Mapping[str, Any] = 3,
        tune: Mapping[str, Any] | None = None,
        depends: Sequence[Any] | None = None,
        base: StrPath = "",
        budget: Mapping[str, Any] | None = None,
        points: int | None = None,
        engine: str = "simulate",
        command: Sequence[str] = (),
        **settings: Any,
    ) -> None:
        for name, value in ("grid", grid), ("tune", tune), ("budget", budget):
            if not isinstance(value, Mapping | None):
                raise ConfigError(f"{name} must be a mapping, got {value!r}")
        grid = grid or {}
        numbers, vary = _read_seeds(seeds, function)
        options = SweepOptions(os.fspath(base), _read_budget(budget or {}), vary, depends)
        self.workload = _choose_workload(options, function, command, engine, points, grid)
        keys = Keys(self.workload.parameters, self.workload.built_in)
        fixed = keys.settings(settings, "sweep")
        self.axes = {name: read_axis(keys, name, values) for name, values in grid.items()}
        self.cells = expand(fixed, self.axes.values(), numbers)
        self.errors = self._find_rejections(numbers[0])
        if len(self.errors) == len(self.cells):
            raise ConfigError(f"every combination is rejected; {self.cells[0]}: {self.errors[self.cells[0]]}")
        self.tuning = Tuning(tune or {}, keys, self._accepted(), self.workload)
        self._early_warnings = self._replaced_settings(fixed) + self.tuning.warnings(ranked=False)
        self._ranked = False

    def _find_rejections(self, first_seed: int) -> dict[Cell, str]:
        errors = {}
        error = ""
        for cell in self.cells:
            if cell.seed == first_seed:  # the cells of the other seeds follow, and share the result
                self._check(cell)
                error = self.workload.rejection(cell)
            if error:
                errors[cell] = error
        return errors

    def _replaced_settings(self, fixed: Mapping[str, Any]) -> list[str]:
        """Returns a warning for each axis or shared setting that another one replaces."""
        overrides = dict.fromkeys(text for cell in self.cells for text in cell.overrides())
        warnings = [f"{text}, so its results do not depend on that axis" for text in overrides]
        for key in fixed:
            if all(cell.replaces(key) for cell in self.cells):
                name = key.removeprefix(PARAMETER)
                warnings.append(f"the shared setting {name} has no effect, because every run replaces it")
        return warnings

    def _check(self, cell: Cell) -> None:
        settings = cell.settings()
        keys = [key for key in _LENGTH_KEYS if key in settings]
        if keys and self.workload.options.budget != Budget():
            raise ConfigError(
                f"budget conflicts with {keys[0]}, which also sets the length; remove one of them"
            )
        try:
            read_network(settings)
        except ConfigError as error:
            if "network" in self.axes or "network" not in cell.fixed:
                raise
            raise ConfigError(f"{error} (to compare networks, make `network` an axis of the grid)") from None

    def _accepted(self) -> list[Cell]:
        return [cell for cell in self.cells if cell not in self.errors]

    def select_shard(self, index: int, count: int) -> None:
        """Keeps one of ``count`` parts. Cells that share a hyperparameter search stay together."""
        has_user_code = not self.workload.built_in or self.workload.task is not None
        if has_user_code and self.workload.options.depends is None:
            raise ConfigError(
                "shards share their results through the cache; add `depends`, which may be empty"
            )
        numbers: dict[Any, int] = {}
        kept = []
        for cell in self._accepted():
            number = numbers.setdefault(self.tuning.shard_key(cell), len(numbers))
            if number % count == index:
                kept.append(cell)
        self.cells = kept
        self.errors = {}
        self.tuning.restrict(self.cells)

    def start(self, out: Path, jobs: int | None, force: bool, log: Callable[[str], None]) -> None:
        """Opens the cache. Call this before the methods below."""
        processes = max(map(self.workload.processes, self._accepted()), default=1)
        if jobs is None:
            jobs = max(1, len(os.sched_getaffinity(0)) // processes)
        else:
            jobs = check_count(jobs, "jobs")
        self._out, self._log = out, log
        self._runner = Runner(claim_directory(out, force), jobs, log)

    def plan(self, estimate: bool = False) -> str:
        """Describes the remaining work. Estimating its duration may take a few short runs."""
        tuning = self.tuning.run(self._runner, only_cached=True)
        # Until tuning has finished, the first candidates stand in for the best.
        cells = [cell for cell, error in map(self.tuning.apply, self._accepted()) if not error]
        trials = self._trials(cells)
        runs = self._runner.missing(trials)
        text = f"{len(self.cells)} cells, {len(self.errors)} rejected; "
        if tuning:
            text += f"{len(tuning)} tuning trials and "
        text += f"{len(runs)} runs to do, {self._runner.jobs} at a time"
        if estimate and runs and self.workload.built_in:
            count = len(tuning) + len(runs)
            seconds = self._seconds_per_run(cells) * count / min(count, self._runner.jobs)
            text += f", about {format_duration(seconds)}"
        return text

    def _seconds_per_run(self, cells: list[Cell]) -> float:
        """Estimates the duration of a run by extrapolating from short runs of up to four cells."""
        sample = cells[:: math.ceil(len(cells) / 4)]
        elapsed = []
        for divisor in 20, 10:  # two lengths separate out the cost of starting
            trials = self.workload.trials(
                [(cell, Shortening(divisor=divisor)) for cell in sample], self._runner
            )
            quiet = Runner(self._runner.directory, self._runner.jobs, lambda line: None)
            quiet.run(trials)
            elapsed.append(statistics.mean(quiet[trial].elapsed_s for trial in trials))
        seconds_per_twentieth = max(elapsed[1] - elapsed[0], 0)
        return elapsed[0] + 19 * seconds_per_twentieth

    def _trials(self, cells: Sequence[Cell]) -> list[Trial]:
        return self.workload.trials([(cell, None) for cell in cells], self._runner)

    def run(self) -> pandas.DataFrame:
        """Tunes and runs all cells, and returns the results."""
        self._log(self.plan())
        self.tuning.run(self._runner)
        self._ranked = True
        cells = [self._tuned(cell) for cell in self.cells]
        accepted = [cell for cell, error in cells if not error]
        trials = dict(zip(accepted, self._trials(accepted)))
        self._runner.run(trials.values())
        rows = []
        for cell, error in cells:
            if error:
                rows += self._rows_of(cell, Outcome(error=error), None)
            else:
                trial = trials[cell]
                rows += self._rows_of(cell, self._runner[trial], f"trials/{trial.key}/run")
        table = pandas.DataFrame(rows)
        first = [*self.axes, "seed", *PROGRESS, *METRICS]
        last = ["final", "tuned", "error", "directory"]
        others = table.columns.drop([*first, *last], errors="ignore")
        return table.reindex(columns=[*first, *others, *last])

    def _tuned(self, cell: Cell) -> tuple[Cell, str]:
        """Returns the cell with its best values, and an error if it cannot run."""
        if cell in self.errors:
            return cell, self.errors[cell]
        return self.tuning.apply(cell)

    def _rows_of(self, cell: Cell, outcome: Outcome, directory: str | None) -> list[dict[str, Any]]:
        measured = outcome.rows
        if outcome.error:
            # A failed run ends with an empty row, so that its last values are not mistaken for its result.
            measured = [*measured, {}]
            directory = None
        notes = {
            "tuned": describe(cell.tuned) or None,
            "error": outcome.error or None,
            "directory": directory,
        }
        taken = {*self.axes, "seed", "final", *notes}
        rows = []
        for row in measured:
            values = {unique_name(name, taken, "_logged"): value for name, value in row.items()}
            rows.append({**cell.labels, "seed": cell.seed, **values, "final": row is measured[-1], **notes})
        return rows

    def save(self, rows: pandas.DataFrame) -> None:
        (self._out / "tuning.csv").unlink(missing_ok=True)
        for name, table in ("results.csv", rows), ("tuning.csv", pandas.DataFrame(self.tuning.rows())):
            if len(table):
                table.to_csv(self._out / f"{name}.tmp", index=False)
                (self._out / f"{name}.tmp").replace(self._out / name)

    def warnings(self) -> list[str]:
        late = []
        if self._ranked:
            late = self._runner.warnings() + self.tuning.warnings(ranked=True)
        return list(
            dict.fromkeys(
                [*self._early_warnings, *self.workload.setting_warnings, *late, *self.workload.warnings]
            )
        )

    def check_any_succeeded(self, rows: pandas.DataFrame) -> None:
        if rows.error.notna().all():
            raise Error(f"every run failed; {self.cells[0]}: {rows.error.iloc[0]}")


def _read_seeds(
    seeds: int | Mapping[str, Any], function: Callable[..., Any] | Task | None
) -> tuple[range, list[str]]:
    if not isinstance(seeds, Mapping):
        seeds = {"count": seeds}
    known = ["count", "first"]
    if not callable(function):
        known.append("vary")
    streams = list(STREAMS)
    if isinstance(function, Task):
        streams.remove("model")  # a task brings its initial weights
    check_names(seeds, known, "seeds")
    first = check_count(seeds.get("first", 1), "seeds.first", minimum=0)
    vary = as_list(seeds.get("vary", [name for name in streams if name != "split"]), "seeds.vary")
    check_names(vary, streams, "seeds.vary")
    return range(first, first + check_count(seeds.get("count", 3), "seeds")), vary


def _read_budget(budget: Mapping[str, Any]) -> Budget:
    check_names(budget, ("steps", "bytes", "time"), "budget")
    limits: dict[str, Any] = {}
    if "steps" in budget:
        limits["steps"] = check_count(budget["steps"], "budget.steps")
    if "bytes" in budget:
        limits["bytes"] = check_count(parse_bytes(str(budget["bytes"]), "budget.bytes"), "budget.bytes")
    if "time" in budget:
        limits["seconds"] = parse_seconds(str(budget["time"]), "budget.time")
    return Budget(**limits)


def _choose_workload(
    options: SweepOptions,
    function: Callable[..., Any] | Task | None,
    command: Sequence[str],
    engine: str,
    points: int | None,
    grid: Mapping[str, Any],
) -> Workload:
    check_names([engine], ("simulate", "run"), "engine")
    if not isinstance(options.depends, list | tuple | None) or isinstance(command, str):
        raise ConfigError("`depends` and `command` must be lists")
    task = function if isinstance(function, Task) else None
    if task and command:
        raise ConfigError("a sweep trains either a task or a `command`; remove one of them")
    if not function and not command:
        if not options.base:
            raise ConfigError("nothing to train; set `function`, `command`, or the config file `base`")
        if options.depends:
            raise ConfigError("`depends` applies only to a `function` or `command`; remove it")
    if not callable(function) and not command and engine == "simulate":
        if points is None:
            points = 20
        return SimulatedTrainer(options, check_count(points, "points"), task)
    if points is not None or options.budget.bytes or options.budget.seconds:
        raise ConfigError(
            "`points` and budgets of bytes or time apply only to the simulated built-in trainer; remove "
            "them, and compare the runs at equal cost with a table's `at`"
        )
    if task:
        return LaunchedTask(options, task)
    if function and (command or options.base):
        raise ConfigError("a function takes its settings from the sweep; remove `command` and `base`")
    if callable(function):
        return Function(options, function, simulated=engine == "simulate")
    if engine != "run":
        raise ConfigError("a command cannot be simulated; add engine: run, or sweep a `function`")
    return Processes(options, command, grid, str(resources.files("gossamer") / "bin" / "gossamer"))
