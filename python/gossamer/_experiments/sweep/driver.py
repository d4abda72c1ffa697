"""Plans and runs a sweep."""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Any

import pandas

from ..._core import format_duration, parse_bytes, parse_seconds
from ..._runtime.errors import ConfigError, Error
from ..._runtime.peer import StrPath
from ..._runtime.validate import check_count, check_names
from ..columns import LOGGED, METRICS, NOTES, PROGRESS, unique_names
from ..csv_files import write_csv
from ..run import directory_or_temporary
from ..statistics import label
from ..task import Task, builds_model
from .code_axis import Choice, Code, find_code_axis
from .fingerprint import listed_sources
from .grid import PARAMETER, Cell, as_list, check_size, expand, read_axis, read_named_variant
from .outputs import OutputFiles, claim_directory, lock_directory
from .remote import Remote
from .runner import Backend, Forks, Outcome, Runner, Trial
from .tuning import Tuning, count_tuning_runs, describe
from .with_rules import WithRules, find_rules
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
    make_trials,
    read_network,
)

_LENGTH_KEYS = ("trainer.steps", "trainer.epochs", "trainer.time", PARAMETER + "steps")
_POINTS = 20


def sweep(
    function: Callable[..., Any] | Task | None = None,
    *,
    grid: Mapping[str, Any] | None = None,
    seeds: int | Mapping[str, Any] = 3,
    tune: Mapping[str, Any] | None = None,
    out: StrPath | None = None,
    depends: Sequence[Any] | None = None,
    jobs: int | None = None,
    executor: Executor | None = None,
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
    shortened, as in ``steps=100`` or ``learning_rate=0.1``. Its ``algorithm`` may be a rule, which receives
    the names that are its parameters.

    Args:
        function: Trains one peer. If it returns a number or a dict of numbers, they join the final results.
            Or a ``Task``. None selects a built-in model, with the config file ``base``.
        grid: For each axis, a list of values or a dict of named values. The axis ``function`` compares
            several functions or tasks, which take the place of the first argument.
        seeds: Repetitions of each combination, with the seeds 1, 2, and so on.
        tune: The candidate values of each key to tune, and the metric to ``"maximize"`` or ``"minimize"``.
        out: Directory for ``results.csv`` and the cached runs. By default, nothing is kept.
        depends: Everything that the function uses apart from its own source and arguments: functions,
            classes, modules, the names of files and directories, and values. Cached runs are reused only if
            this is given.
        jobs: Number of concurrent runs. By default, one per core, or as many as the executor takes.
        executor: Takes the runs in place of this machine, as ``client.get_executor()`` of Dask does. Its
            workers need the same build of Gossamer, but no shared file system.
        force: Whether ``out`` may contain unrelated files.
        progress: Whether to write a line per run to standard error.
        **settings: Values that all runs share, and the other keys of a sweep file, such as ``budget``.

    Returns:
        A table like ``Results.curves``, with one column per axis, the ``tuned`` values, and the ``error`` of
        runs that diverged or had incompatible settings. A diverged run keeps its rows until then.

    Raises:
        ConfigError: A name or value is invalid, there are more than 100,000 runs, or another sweep is running
            in ``out``.
        Error: The function raised an exception, no run succeeded, or the executor lost a run.
    """
    if out is None and (depends is not None or force):
        raise ConfigError("`depends` and `force` apply to the cache; pass out=DIRECTORY, or remove them")
    plan = Sweep(function, grid=grid, seeds=seeds, tune=tune, depends=depends, **settings)
    with directory_or_temporary(out) as directory, plan.lock(Path(directory).absolute(), force):
        plan.start(Path(directory).absolute(), jobs, force, log if progress else lambda line: None, executor)
        rows = plan.run()
        if out is not None:
            plan.save(rows)
        else:
            for workload in plan.workloads:
                workload.warnings.clear()  # they concern the cache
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
        function: Code | str = None,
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
        code_axis, choices = find_code_axis(grid, function)
        workloads: dict[int, Workload] = {}  # by the identity of their code
        self.cells: list[Cell] = []
        for choice in choices:
            numbers, vary = _read_seeds(seeds, choice.code)
            if id(choice.code) not in workloads:
                options = SweepOptions(os.fspath(base), _read_budget(budget or {}), vary, depends)
                workload = _choose_workload(options, choice.code, command, engine, points, grid)
                if workload.task and (rules := list(find_rules([grid, settings, tune]))):
                    workload = WithRules(workload, workload.task, rules, points or _POINTS)
                workloads[id(choice.code)] = workload
            self.cells += _expand_choice(
                workloads[id(choice.code)], grid, code_axis, choice, settings, numbers, len(choices)
            )
        check_size(
            len(self.cells) + count_tuning_runs(tune or {}, self.cells, code_axis),
            "with every combination of the tuned values, the sweep has at least",
            "list fewer candidates, or lower tune.seeds",
        )
        self.workloads = list(workloads.values())
        # The labels of each axis.
        self.axes = {name: list(dict.fromkeys(cell.labels[name] for cell in self.cells)) for name in grid}
        self.errors = self._find_rejections()
        if len(self.errors) == len(self.cells):
            raise ConfigError(f"every combination is rejected; {self.cells[0]}: {self.errors[self.cells[0]]}")
        self.tuning = Tuning(tune or {}, self._accepted(), code_axis)
        self._early_warnings = self._replaced_settings() + self.tuning.warnings(ranked=False)
        self._ranked = False
        self._shard: int | None = None

    def _find_rejections(self) -> dict[Cell, str]:
        errors = {}
        error = ""
        for cell in self.cells:
            if cell.seed == self.cells[0].seed:  # the cells of the other seeds follow, and share the result
                self._check(cell)
                error = cell.workload.rejection(cell)
            if error:
                errors[cell] = error
        return errors

    def _replaced_settings(self) -> list[str]:
        """Returns a warning for each axis or shared setting that another one replaces."""
        overrides = dict.fromkeys(text for cell in self.cells for text in cell.overrides())
        warnings = [f"{text}, so its results do not depend on that axis" for text in overrides]
        for key in dict.fromkeys(key for cell in self.cells for key in cell.fixed):
            if all(cell.replaces(key) for cell in self.cells if key in cell.fixed):
                name = key.removeprefix(PARAMETER)
                warnings.append(f"the shared setting {name} has no effect, because every run replaces it")
        return warnings

    def _check(self, cell: Cell) -> None:
        settings = cell.settings()
        keys = [key for key in _LENGTH_KEYS if key in settings]
        if keys and cell.workload.options.budget != Budget():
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
        if any(each.options.depends is None and (each.task or not each.built_in) for each in self.workloads):
            raise ConfigError(
                "shards share their results through the cache; add `depends`, which may be empty"
            )
        numbers: dict[Any, int] = {}
        kept = []
        for cell in self._accepted():
            number = numbers.setdefault(self.tuning.shard_key(cell), len(numbers))
            if number % count == index:
                kept.append(cell)
        self.cells, self._shard = kept, index
        self.errors = {}
        self.tuning.restrict(self.cells)

    def lock(self, out: Path, force: bool) -> contextlib.AbstractContextManager[None]:
        """Keeps other sweeps out of the directory."""
        claim_directory(out, force)
        return lock_directory(out, self._shard)

    def start(
        self,
        out: Path,
        jobs: int | None,
        force: bool,
        log: Callable[[str], None],
        executor: Executor | None = None,
    ) -> None:
        """Opens the cache. Call this before the methods below."""
        if jobs is not None:
            check_count(jobs, "jobs")
        processes = max((cell.workload.processes(cell) for cell in self._accepted()), default=1)
        backend: Backend = Forks(jobs or max(1, len(os.sched_getaffinity(0)) // processes))
        if executor is not None:
            backend = Remote(executor, jobs)
        self._log = log
        self.files = OutputFiles(out)
        self.files.check("results.csv")  # before the runs, whose results would have nowhere to go
        sources = listed_sources([workload.options.depends for workload in self.workloads])
        self._runner = Runner(claim_directory(out, force), backend, log, sources)

    def plan(self, estimate: bool = False) -> str:
        """Describes the remaining work. Estimating its duration may take a few short runs."""
        tuning = self.tuning.run(self._runner, only_cached=True)
        # Until tuning has finished, the first candidates stand in for the best.
        cells = [cell for cell, error in map(self.tuning.apply, self._accepted()) if not error]
        trials = self._trials(cells)
        runs, backend = self._runner.missing(trials), self._runner.backend
        text = f"{len(self.cells)} cells, {len(self.errors)} rejected; "
        if tuning:
            text += f"{len(tuning)} tuning trials and "
        text += f"{len(runs)} runs to do, {backend}"
        if estimate and runs and isinstance(backend, Forks) and all(each.built_in for each in self.workloads):
            count = len(tuning) + len(runs)
            seconds = self._seconds_per_run(cells) * count / min(count, backend.jobs)
            text += f", about {format_duration(seconds)}"
        return text

    def _seconds_per_run(self, cells: list[Cell]) -> float:
        """Estimates the duration of a run by extrapolating from short runs of up to four cells."""
        sample = cells[:: math.ceil(len(cells) / 4)]
        elapsed = []
        for divisor in 20, 10:  # two lengths separate out the cost of starting
            trials = make_trials([(cell, Shortening(divisor=divisor)) for cell in sample], self._runner)
            quiet = Runner(
                self._runner.directory, self._runner.backend, lambda line: None, self._runner.sources
            )
            quiet.run(trials)
            elapsed.append(statistics.mean(quiet[trial].elapsed_s for trial in trials))
        seconds_per_twentieth = max(elapsed[1] - elapsed[0], 0)
        return elapsed[0] + 19 * seconds_per_twentieth

    def _trials(self, cells: Sequence[Cell]) -> list[Trial]:
        return make_trials([(cell, None) for cell in cells], self._runner)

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
        table = _to_table(rows, self.axes)
        first = [*self.axes, "seed", *PROGRESS, *METRICS]
        others = table.columns.drop([*first, *NOTES], errors="ignore")
        return table.reindex(columns=[*first, *others, *NOTES])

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
        columns = unique_names(
            (name for row in measured for name in row), [*self.axes, "seed", *NOTES], LOGGED
        )
        rows = []
        for row in measured:
            values = {columns[name]: value for name, value in row.items()}
            rows.append({**cell.labels, "seed": cell.seed, **values, "final": row is measured[-1], **notes})
        return rows

    def save(self, rows: pandas.DataFrame) -> None:
        self.files.remove("tuning.csv")
        candidates = self.tuning.rows()
        labels = {name for row in candidates for name in row} - {"steps", "score"}
        for name, table in ("results.csv", rows), ("tuning.csv", _to_table(candidates, labels)):
            if len(table):
                temporary = self._runner.directory / f"{name}.tmp"
                write_csv(table, temporary)
                temporary.replace(self.files.add(name))

    def warnings(self) -> list[str]:
        late = []
        if self._ranked:
            late = self._runner.warnings() + self.tuning.warnings(ranked=True)
        of_settings = [text for workload in self.workloads for text in workload.setting_warnings]
        of_cache = [text for workload in self.workloads for text in workload.warnings]
        return list(dict.fromkeys([*self._early_warnings, *of_settings, *late, *of_cache]))

    def check_any_succeeded(self, rows: pandas.DataFrame) -> None:
        if rows.error.notna().all():
            raise Error(f"every run failed; {self.cells[0]}: {rows.error.iloc[0]}")


def _to_table(rows: list[dict[str, Any]], labels: Iterable[str]) -> pandas.DataFrame:
    """Keeps the values of the columns ``labels`` apart. pandas rounds large integers among floats."""
    table = pandas.DataFrame(rows)
    for name in table.columns.intersection(list(labels)):
        given = pandas.Series([row.get(name) for row in rows], dtype=object)
        if not given.map(label).equals(table[name].map(label)):
            table[name] = given
    return table


def _expand_choice(
    workload: Workload,
    grid: Mapping[str, Any],
    code_axis: str | None,
    choice: Choice,
    settings: Mapping[str, Any],
    seeds: range,
    choices: int,
) -> list[Cell]:
    """Returns the cells of one of ``choices`` functions or tasks, whose parameters are among the names."""
    keys = workload.keys
    try:
        fixed = keys.settings(settings, "sweep")
        axes = [
            [read_named_variant(keys, name, choice.label, choice.keys)]
            if name == code_axis
            else read_axis(keys, name, values)
            for name, values in grid.items()
        ]
    except ConfigError as error:
        if code_axis is None:
            raise
        raise ConfigError(f"{code_axis} {choice.label}: {error}") from None
    combinations, count = choices * math.prod(map(len, axes)), seeds.stop - seeds.start
    check_size(
        combinations * count,
        f"the grid's combinations ({combinations:,}) times the seeds ({count:,}) make",
        "shorten the axes, or lower `seeds`, which is the number of seeds",
    )
    return expand(workload, fixed, axes, seeds)


def _read_seeds(seeds: int | Mapping[str, Any], function: Code) -> tuple[range, list[str]]:
    if not isinstance(seeds, Mapping):
        seeds = {"count": seeds}
    known = ["count", "first"]
    if not callable(function):
        known.append("vary")
    streams = list(STREAMS)
    if isinstance(function, Task) and not builds_model(function):
        streams.remove("model")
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
    function: Code,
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
            points = _POINTS
        return SimulatedTrainer(options, check_count(points, "points"), task)
    if points is not None or options.budget.bytes or options.budget.seconds:
        raise ConfigError(
            "`points` and budgets of bytes or time apply only to simulated tasks and built-in models; remove "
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
    return Processes(options, command, grid)
