"""The functions that run in the process of a trial. Each takes its output directory as the last argument."""

from __future__ import annotations

import dataclasses
import functools
import numbers
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import numpy
import pandas

from ..._core import TaskConfig, TaskPlan, TrialConfig, recorded_name
from ..._runtime.errors import Error
from ..._runtime.launch import die_with_parent
from ..._runtime.peer import WorkerHandle
from ..._runtime.validate import dump_setting, load_network
from ..columns import COLUMNS, LOGGED, QUALITY, RECORDED, unique_names
from ..curves import without_early_payloads
from ..results import Results, has_records, results
from ..run import Run
from ..spread import spreads_of
from ..task import Task
from ..variables import config_variables
from .grid import PARAMETER, SIMULATOR_KEYS, Settings
from .runner import Outcome

_EVERY_RECORD = 1e-9  # epochs


def repeat(outcome: Outcome, out: Path) -> Outcome:
    return outcome


def simulate_trainer(
    task: Task | None,
    text: str,
    data: Settings,
    contents: str,
    conditions: list[Any],
    points: int,
    evaluate: bool,
    keep: bool,
    out: Path,
) -> Outcome:
    """Runs the built-in trainer. ``contents`` is a hash of the files in ``data``."""
    config = TrialConfig.load(str(write_config(text, out)), [("sweep", to_sets(data))], False, True)
    if keep:
        out.mkdir()
        (out / "run.yaml").write_text(text)
    arguments = load_network(*conditions), points, evaluate, str(out) if keep else ""
    if task is None:
        points_of_curve, error, diverged = config.with_data(contents).simulate(*arguments)
    else:
        from ..task_trainer import open_task  # imports PyTorch

        if not evaluate:  # a probe has too few test samples for some metrics
            task = dataclasses.replace(task, metrics=None)
        with open_task(task, config.task_config(), simulated=True) as model:
            points_of_curve, error, diverged = config.simulate(*arguments, model)
    return Outcome(_summarize_peers(points_of_curve), error, would_recur=diverged)


def _summarize_peers(points: list[tuple[dict[str, float], dict[str, list[float]]]]) -> list[dict[str, float]]:
    """Takes the values of the run and of each peer's model, and returns rows like those of the curves."""
    if not points:
        return []
    rows = without_early_payloads(pandas.DataFrame([of_run for of_run, _ in points]))
    names = dict.fromkeys(name for _, of_peers in points for name in of_peers)
    for name in names:
        values = pandas.DataFrame([of_peers.get(name, []) for _, of_peers in points], dtype=float)
        rows = rows.assign(**{name: values.mean(axis=1)}, **spreads_of(name, values, names))
    return list(rows.to_dict("records"))


def run_processes(text: str, data: Settings, words: list[str], out: Path) -> Outcome:
    executable = str(resources.files("gossamer") / "bin" / "gossamer")
    command = [executable, "run", str(write_config(text, out)), "--out", str(out), "--quiet"]
    for key, value in to_sets(data):
        command += ["--set", f"{key}={value}"]
    if words:
        command += ["--", *words]

    def prepare() -> None:
        die_with_parent(signal.SIGTERM)
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    if subprocess.run(command, stdin=subprocess.DEVNULL, preexec_fn=prepare).returncode != 0:
        lines = out.with_name("log").read_text(errors="replace").splitlines()
        rows = _rows_of(results(out)) if has_records(out) else []
        return Outcome(rows, error=lines[-1] if lines else "`gossamer run` failed")
    return _outcome_of(out)


def run_function(
    start: Callable[..., Results],
    function: Callable[..., Any],
    arguments: dict[str, Any],
    peers: int,
    seed: int,
    settings: Settings,
    out: Path,
) -> Outcome:
    """``start`` is ``simulate()`` or ``launch()``."""
    WorkerHandle.checkpoint_root = out.resolve()
    Run.graph_seed = seed
    bound = functools.partial(function, **arguments)
    bound.__name__ = getattr(function, "__name__", "function")  # type: ignore[attr-defined]
    try:
        return _outcome_of(out, start(bound, peers, seed=seed, out=out, progress=False, **settings))
    except Error as error:
        if error.results is None:
            raise
        return Outcome(_rows_of(error.results), error=str(error.__cause__ or error))


def run_task(
    start: Callable[..., Results],
    task: Task,
    text: str,
    peers: int,
    arguments: dict[str, Any],
    points: int,
    out: Path,
) -> Outcome:
    """``start`` is ``simulate()`` or ``launch()``. Unless ``points`` is 0, it says how often to evaluate."""
    file = write_config(text, out)
    if points:
        from ..task_data import describe_samples  # imports PyTorch

        config = TaskConfig.load(str(file), [], peers, simulated=True, checks=False)
        interval = max(TaskPlan.create(config, describe_samples(task)).steps // points, 1)
        arguments = arguments | {
            "report.interval_steps": interval,
            "report.evaluate_every_epochs": _EVERY_RECORD,
        }
    try:
        return _outcome_of(out, start(task, peers, config=file, out=out, progress=False, **arguments))
    except Error as error:
        if error.results is None:
            raise
        return Outcome(_rows_of(error.results), error=str(error.__cause__ or error))


def to_sets(settings: Settings) -> list[tuple[str, str]]:
    return [
        (key, dump_setting(key, value))
        for key, value in settings.items()
        if key not in SIMULATOR_KEYS and not key.startswith(PARAMETER)
    ]


def write_config(text: str, out: Path) -> Path:
    """Returns a file with the config of the trial that runs in this process."""
    file = out.with_name("config.yaml")
    file.write_text(text)
    for name in config_variables():  # the file contains their values, unless the grid overrides them
        del os.environ[name]
    return file


def _outcome_of(out: Path, run: Results | None = None) -> Outcome:
    """Returns the curve of a finished run, which is read from ``out`` unless it is given.

    The means of the peers' return values join its final results.
    """
    if not (out / "summary.json").exists():
        return Outcome(error="the training code wrote no results; it must join the run and call finish()")
    run = run or results(out)
    rows = _rows_of(run)
    returned = {recorded_name(name): mean for name, mean in _mean_values(_counted_values(run)).items()}
    columns = unique_names(returned, {*COLUMNS, *RECORDED} - set(QUALITY), LOGGED)
    rows[-1] |= {columns[name]: mean for name, mean in returned.items()}
    return Outcome(rows)


def _rows_of(run: Results) -> list[dict[str, float]]:
    return run.curves.loc[:, "step":].drop(columns="final").to_dict("records")


def _counted_values(run: Results) -> list[Any]:
    """Returns the function's values, without those of the processes of excluded peers."""
    per_peer = len(run.values) // len(run.peers)
    return [value for value, excluded in zip(run.values, run.peers.excluded.repeat(per_peer)) if not excluded]


def _mean_values(values: Sequence[Any]) -> dict[str, float]:
    """Averages the numbers that the peers returned, alone or in dicts."""
    columns: dict[str, list[float]] = {}
    for value in values:
        if not isinstance(value, Mapping):
            value = {"value": value}
        for name, number in value.items():
            if isinstance(number, numbers.Real) or getattr(number, "ndim", None) == 0:
                columns.setdefault(str(name), []).append(float(number))
    return {name: float(numpy.mean(column)) for name, column in columns.items()}
