"""Statistics over the seeds of a table of curves, shared by figures and tables."""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy
import pandas

from .._core import parse_bytes, parse_seconds, student_t_quantile
from .._runtime.errors import ConfigError
from .._runtime.peer import StrPath
from .._runtime.validate import check_names, to_plain
from .columns import COLUMNS, LOCAL, PROGRESS
from .results import Results, is_sweep, read_sweep, results
from .spread import SPREADS

Source: TypeAlias = pandas.DataFrame | Results | StrPath


class Metric(NamedTuple):
    """How to present a column.

    ``sign`` is 1 if higher is better, -1 if lower is, and 0 if it is not known.
    """

    title: str
    unit: str = ""
    sign: int = 0


_METRICS = {
    "step": Metric("steps per peer"),
    "seconds": Metric("time", "s", -1),
    "bytes_sent": Metric("bytes sent per peer", "B", -1),
    "loss": Metric("training loss", "", -1),
    "test_loss": Metric("test loss of the averaged model", "", -1),
    "accuracy": Metric("accuracy of the averaged model", "%", 1),
    "local_test_loss": Metric("test loss of the local models", "", -1),
    "local_accuracy": Metric("accuracy of the local models", "%", 1),
    "consensus_distance": Metric("consensus distance", "", -1),
}
_METRICS |= {
    name + suffix: Metric(f"{word} {metric.title}", metric.unit, -1 if suffix == "_std" else metric.sign)
    for name, metric in _METRICS.items()
    if name in LOCAL.values()
    for suffix, word in SPREADS.items()
}


def label(value: Any) -> str:
    """Returns the text for a value of an axis, which is the same for 1 and 1.0."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return "none"
    if isinstance(value, float):
        return f"{value:.12g}"
    if isinstance(value, bool | numpy.bool_):
        return str(value).lower()
    return str(value)


def one_or_more(values: Any) -> list[Any]:
    """Accepts a list or a single value."""
    if isinstance(values, list):
        return values
    return [values]


def _read_number(value: Any, name: str) -> float:
    """Accepts a number, or a string with a unit such as ``"90 %"``, ``"8 MB"`` or ``"10 min"``."""
    if isinstance(value, str) and name == "bytes_sent":
        return parse_bytes(value, name)
    if isinstance(value, str) and name == "seconds":
        return parse_seconds(value, name)
    try:
        if str(value).endswith("%"):
            return float(value[:-1]) / 100
        return float(value)
    except (TypeError, ValueError):
        raise ConfigError(f"{name}: expected a number or a percentage, got {value!r}") from None


def read_target(target: Any) -> tuple[str, float]:
    if not isinstance(target, Mapping) or len(target) != 1:
        raise ConfigError(f"expected one column and its value, such as {{accuracy: 0.9}}, got {target!r}")
    [(name, value)] = target.items()
    return name, _read_number(value, name)


def interval(values: Any, confidence: float) -> tuple[Any, Any]:
    """Returns the mean over the first dimension, and the half-width of its t confidence interval."""
    values = numpy.asarray(values, float)
    if len(values) < 2:
        return values.mean(axis=0), numpy.full(values.shape[1:], math.nan)[()]
    quantile = student_t_quantile(len(values) - 1, (1 + confidence) / 2)
    return values.mean(axis=0), quantile * values.std(axis=0, ddof=1) / math.sqrt(len(values))


@dataclasses.dataclass
class Combination:
    """The runs that differ only in their seed."""

    labels: dict[str, str]
    runs: dict[Any, pandas.DataFrame]  # by seed
    error: str  # if one seed failed, a mean of the others would be biased

    def values(self, name: str, at: tuple[str, float] | None = None) -> pandas.Series:
        """Returns each seed's last measurement, or its value when a column reaches a target."""
        if self.error:
            return pandas.Series(dict.fromkeys(self.runs, math.nan))
        return pandas.Series({seed: _value(run, name, at) for seed, run in self.runs.items()})

    def has_curve(self, name: str) -> bool:
        """Whether every seed has measured a column before its last step."""
        return all(_has_curve(run, name) for run in self.runs.values())

    def begins_beyond(self, at: tuple[str, float]) -> bool:
        """Whether a seed has passed a target at an unknown time before its first measurement."""
        column, target = at
        for run in self.runs.values():
            for step, first in run[["step", column]].dropna().to_numpy(float)[:1]:
                if step > 0 and _direction(column, first, target) * (first - target) > 0:
                    return True
        return False

    def curves(self, x: str, y: str) -> tuple[numpy.ndarray, numpy.ndarray]:
        """Returns values of x that all seeds cover, and an array of shape (seeds, points) with y at these."""
        points = [run[[x, y]].dropna().to_numpy(float) for run in self.runs.values()]
        if self.error or not all(map(len, points)):
            return numpy.empty(0), numpy.empty((len(points), 0))
        if all(len(each) == 1 for each in points):
            return numpy.mean(points, axis=0)[:, 0], numpy.array(points)[:, :, 1]
        points = [each[each[:, 0].argsort(kind="stable")] for each in points]
        if all(numpy.array_equal(each[:, 0], points[0][:, 0]) for each in points):
            return points[0][:, 0], numpy.array(points)[:, :, 1]

        # The seeds were measured at different x, so interpolate within the range that all of them cover.
        first = max(each[0, 0] for each in points)
        last = min(each[-1, 0] for each in points)
        grid = numpy.unique(numpy.concatenate(points)[:, 0].clip(first, last))
        # Where x stands still, as the traffic does in local steps, a line arrives and leaves at different y.
        arriving = numpy.array([numpy.interp(-grid, -each[::-1, 0], each[::-1, 1]) for each in points])
        leaving = numpy.array([numpy.interp(grid, *each.T) for each in points])
        stands_still = numpy.concatenate([each[1:, 0][numpy.diff(each[:, 0]) == 0] for each in points])
        jumps = numpy.flatnonzero(numpy.isin(grid, stands_still))
        return numpy.insert(grid, jumps, grid[jumps]), numpy.insert(leaving, jumps, arriving[:, jumps], 1)


class Runs:
    """A table of curves, grouped into combinations.

    Attributes:
        axes: The values of each axis in order of appearance, including those that ``only`` hides.
    """

    def __init__(self, source: Source, only: Mapping[str, Any] | None = None) -> None:
        rows = read_curves(source)
        if not {"seed", "step"} <= set(rows.columns) or "peer" in rows or rows.empty:
            raise ConfigError(
                "expected the result of sweep(), simulate() or results(), with at least one row"
            )
        rows = _with_axes_first(rows)
        names = list(rows.columns[: rows.columns.get_loc("seed")])
        rows = rows.assign(**{name: rows[name].map(label) for name in names})
        if not names:
            rows, names = rows.assign(run="run"), ["run"]
        self.axes = {name: list(rows[name].unique()) for name in names}
        check_names(only or {}, names, "only")
        for name, values in to_plain(only or {}).items():
            labels = [label(value) for value in one_or_more(values)]
            check_names(labels, self.axes[name], f"only.{name}")
            rows = rows[rows[name].isin(labels)]
        self.rows = rows
        self.combinations: list[Combination] = []
        for key, part in rows.groupby(names, sort=False):
            by_seed = {seed: _single_run(run, names) for seed, run in part.groupby("seed", dropna=False)}
            self.combinations.append(Combination(dict(zip(names, key)), by_seed, first_text(part, "error")))

    def shown(self, axis: str) -> list[str]:
        return list(self.rows[axis].unique())

    def axis(self, name: str | None, used: Collection[str] = ()) -> str:
        """Checks the name of an axis. The default is the axis with the most values that is not ``used``."""
        if name:
            check_names([name], self.axes, "axis")
            return name
        return max(self.axes, key=lambda axis: (axis not in used, len(self.shown(axis))))

    def other_axes(self, used: Iterable[str]) -> list[str]:
        """Returns the further axes that are needed to tell the combinations apart."""
        axes = list(dict.fromkeys(used))
        used_count = len(axes)
        for axis in self.axes:
            if len(self.rows.drop_duplicates([*axes, axis])) > len(self.rows.drop_duplicates(axes)):
                axes.append(axis)
        return axes[used_count:]

    def heading(self, axis: str, value: str) -> str:
        """Omits the name of the axis if its values are words: "IID", but "peers 8"."""
        if all(map(_is_descriptive, self.axes[axis])):
            return value
        return f"{axis} {value}"

    def metric(self, name: str) -> Metric:
        numeric = self.rows.loc[:, "seed":].select_dtypes("number")
        measured = numeric.dropna(axis=1, how="all").columns[1:]  # without the seed itself
        if name not in measured:
            raise ConfigError(f"no run has measured `{name}`; the metrics are {', '.join(measured)}")
        metric = _METRICS.get(name, Metric(name))
        if metric.unit == "%" and self.rows[name].max() > 1:  # scripts may log accuracies in percent
            return metric._replace(unit="")
        return metric

    def main_metric(self, curve: bool = False) -> str:
        """Returns the first measure of quality that the runs have.

        A ``curve`` needs more than final values, if possible in all runs.
        """
        names = ["accuracy", "local_accuracy", "test_loss", "local_test_loss", "loss", "consensus_distance"]
        tables = [self.rows]
        if curve:
            working = [each for each in self.combinations if not each.error]
            for name in names:
                if name in self.rows and working and all(each.has_curve(name) for each in working):
                    return name
            tables.insert(0, self.rows[~self.rows.final])
        for rows in tables:
            for name in names:
                if name in rows and rows[name].notna().any():
                    return name
        return "bytes_sent"


def first_text(rows: pandas.DataFrame, column: str) -> str:
    """Returns the first value in an optional column, or an empty string."""
    if column not in rows:
        return ""
    return next(iter(rows[column].dropna()), "")


def read_curves(source: Source) -> pandas.DataFrame:
    if isinstance(source, Results):
        return source.curves
    if not isinstance(source, str | os.PathLike):
        return source
    if is_sweep(Path(source)):
        return read_sweep(Path(source))
    return results(source).curves


def _with_axes_first(rows: pandas.DataFrame) -> pandas.DataFrame:
    """Moves the labels that ``assign()`` or ``pandas.concat()`` have appended in front of the seed.

    Metrics are numbers, so any other text that stays the same throughout each run is a label.
    """
    axes = list(rows.columns[: rows.columns.get_loc("seed")])
    for name in rows.columns.drop([*axes, *COLUMNS], errors="ignore"):
        is_text = pandas.api.types.infer_dtype(rows[name]) in (
            "string",
            "categorical",
            "mixed",
            "mixed-integer",
        )
        if is_text and _count_unfinished(rows, [*axes, name]) == _count_unfinished(rows, axes):
            axes.append(name)
    return rows[[*axes, *rows.columns.drop(axes)]]


def _count_unfinished(rows: pandas.DataFrame, axes: list[str]) -> int:
    """Returns how many runs lack a final row, if the ``axes`` and the seed identify them."""
    is_final = rows["final"].astype(bool) if "final" in rows else pandas.Series(True, rows.index)
    if not is_final.any():
        return 0
    runs = is_final.groupby([rows[name].map(label).to_numpy() for name in [*axes, "seed"]])
    return int((~runs.any()).sum())


def _single_run(rows: pandas.DataFrame, axes: list[str]) -> pandas.DataFrame:
    """Takes the rows that have the same labels and seed. Raises ConfigError if they are of different runs."""

    def has_several(rows: pandas.DataFrame) -> bool:
        finals = rows["final"].sum() if "final" in rows else 0
        return bool(finals > 1 if finals else rows["step"].duplicated().any())

    if has_several(rows):
        rows = rows.drop_duplicates([name for name in rows if name != "directory"])  # overlapping sweeps
    if has_several(rows):
        where = ", ".join(f"{name} {rows[name].iloc[0]}" for name in [*axes, "seed"])
        raise ConfigError(
            f"different runs have the same labels ({where}); tell them apart with a column of text, as in "
            "rows.assign(method='ours'), or with any column before `seed`"
        )
    return rows


def _is_descriptive(value: str) -> bool:
    if value in ("none", "auto", "true", "false"):
        return False
    return any(character.isalpha() and character != "e" for character in value)  # 1e-3 is not a word


def _direction(column: str, first: float, target: float) -> float:
    """Returns 1 if a column reaches its target from below, and -1 if it does from above."""
    if column in PROGRESS:
        return 1
    if column in _METRICS:
        return _METRICS[column].sign
    return numpy.sign(target - first)


def _has_curve(run: pandas.DataFrame, name: str) -> bool:
    return bool((run["step"][run[name].notna()] < run["step"].max()).any())


def _value(run: pandas.DataFrame, name: str, at: tuple[str, float] | None) -> float:
    """Returns a run's last value of the column ``name``, or its value when ``at`` is first reached.

    ``at`` is another column and its target. The result is NaN if it cannot be determined.
    """
    points = run
    if at and (name in PROGRESS or at[0] in PROGRESS):  # only these rows are the points of a figure's line
        points = run.dropna(subset=[name, at[0]])

    def measured(column: str) -> tuple[numpy.ndarray, numpy.ndarray]:
        known = points[points[column].notna()]
        return known["step"].to_numpy(float), known[column].to_numpy(float)

    steps, values = measured(name)
    if not len(values):
        return math.nan
    if at is None:
        return float(values[-1])
    column, target = at
    target_steps, reached = measured(column)
    # A final value does not say when it was reached.
    if not len(reached) or not (column in PROGRESS or _has_curve(run, column)):
        return math.nan
    if column in PROGRESS and target < reached[0]:
        return math.nan
    sign = _direction(column, reached[0], target)
    after = numpy.flatnonzero(sign * reached >= sign * target)
    if not after.size:
        if column in PROGRESS:  # the run ended earlier
            return float(values[-1])
        return math.nan
    pair = slice(max(after[0] - 1, 0), after[0] + 1)  # the measurements just before and after the target
    step = numpy.interp(sign * target, sign * reached[pair], target_steps[pair])
    return float(numpy.interp(step, steps, values, left=math.nan))
