"""Tables of means over seeds, as text, HTML and LaTeX."""

from __future__ import annotations

import dataclasses
import html
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import pandas

from .._core import format_bytes, format_duration
from .._runtime.errors import ConfigError
from .._runtime.validate import check_names
from . import latex
from .columns import LOCAL, LOGGED, METRICS, PROGRESS, SETTING, unique_name, unique_names
from .statistics import (
    Combination,
    Metric,
    Runs,
    Source,
    first_text,
    interval,
    label,
    read_curves,
    read_target,
)

_MIN_RELATIVE_INTERVAL = 0.005  # simulated times and bytes barely vary between seeds
_ENDED_EARLY = 0.98  # budgets of bytes and time are rounded to whole steps
_LOCAL_ACCURACY_GAP = 0.05


@dataclasses.dataclass(repr=False)
class Table:
    """A formatted table. ``str()`` gives plain text, and notebooks show it as HTML.

    Attributes:
        name: A short description of the values.
        values: The unrounded means, and the half-widths of their intervals in columns that end in
            ``interval``.
    """

    name: str
    values: pandas.DataFrame
    _head: list[list[str]]  # one row per column axis
    _body: list[list[str]]
    _notes: list[str]
    _best: set[tuple[int, int]] = dataclasses.field(default_factory=set)

    def __repr__(self) -> str:
        head = []
        for spans in self._spans():
            cells = []
            for text, count in spans:
                cells += [text] + [""] * (count - 1)
            head.append(cells)
        widths = [max(map(len, column)) for column in zip(*head, *self._body)]
        rule = ["-" * width for width in widths]
        lines = [_align(row, widths) for row in [*head, rule, *self._body]]
        return "\n".join([*lines, "", *self._notes])

    def _repr_html_(self) -> str:
        rows = []
        for spans in self._spans():
            rows.append("".join(f'<th colspan="{count}">{html.escape(text)}</th>' for text, count in spans))
        for cells in self._body:
            rows.append("".join(f"<td>{html.escape(text)}</td>" for text in cells))
        table = "".join(f"<tr>{row}</tr>\n" for row in rows)
        return (
            f'<table style="text-align: right">{table}</table>'
            f"<p>{'<br>'.join(map(html.escape, self._notes))}</p>"
        )

    def latex(self) -> str:
        """Returns a ``tabular`` for the booktabs package, in which the best value of each column is bold."""

        def escape(text: str) -> str:
            if text == "-":
                return "--"
            return latex.escape(text)

        lines = [rf"\begin{{tabular}}{{l{'r' * (len(self._head[0]) - 1)}}}", r"\toprule"]
        for spans in self._spans()[:-1]:
            headings = [rf" & \multicolumn{{{count}}}{{c}}{{{escape(text)}}}" for text, count in spans[1:]]
            lines.append("".join(headings) + r" \\")
            ends = itertools.accumulate(count for _, count in spans)
            rules = [rf"\cmidrule(lr){{{start + 1}-{end}}}" for start, end in itertools.pairwise(ends)]
            lines.append("".join(rules))
        lines += [" & ".join(map(escape, self._head[-1])) + r" \\", r"\midrule"]
        for r, row in enumerate(self._body):
            cells = [escape(text) for text in row]
            for c, text in enumerate(cells):
                if (r, c) in self._best:
                    cells[c] = rf"\textbf{{{text}}}"
            lines.append(" & ".join(cells) + r" \\")
        comments = [f"% {escape(note)}" for note in self._notes]
        return "\n".join([*comments, *latex.definitions(lines), *lines, r"\bottomrule", r"\end{tabular}", ""])

    def _spans(self) -> list[list[tuple[str, int]]]:
        """Returns the text and width of each heading.

        Columns share a heading if they share those above it.
        """
        spans = []
        for depth in range(1, len(self._head)):
            columns = zip(*self._head[:depth])
            spans.append([(key[-1], len(list(group))) for key, group in itertools.groupby(columns)])
        spans.append([(text, 1) for text in self._head[-1]])
        return spans


def table(
    results: Source,
    value: str | None = None,
    *,
    rows: str | None = None,
    columns: str | Sequence[str] | None = None,
    only: Mapping[str, Any] | None = None,
    at: Mapping[str, Any] | None = None,
    baseline: Mapping[str, Any] | None = None,
    confidence: float = 0.95,
) -> Table:
    """Tabulates the mean of a metric over the seeds, with its confidence interval.

    Args:
        results: As for ``lines()``.
        value: The metric. By default, the accuracy, or else the loss.
        rows: The axis for the rows. By default, the one with the most values.
        columns: The axes for the columns, outermost first. Axes that are left out follow them.
        only: As for ``lines()``.
        at: Reports the state when a column first reaches a value, such as ``{"bytes_sent": "1 MB"}`` or
            ``{"accuracy": 0.9}``, by linear interpolation. By default, the last measurement is reported.
        baseline: Reports the difference from this value of an axis, paired by seed: ``{"method": "D-PSGD"}``.
        confidence: The level of the Student's t intervals.

    Raises:
        ConfigError: An axis, value or metric does not exist, or different runs have the same labels.
    """
    results = read_curves(results)
    runs = Runs(results, only)
    value = value or runs.main_metric()
    metric, rows = runs.metric(value), runs.axis(rows)
    axes = _column_axes(runs, rows, columns)
    target = None
    if at:
        target = read_target(at)
        runs.metric(target[0])
    when = "".join(f" at {name} {amount}" for name, amount in (at or {}).items())
    name = f"{value}{when}"
    if baseline:
        name = f"{value} difference{when}"
    cells, keys = _arrange(runs, rows, axes)
    head = _headings(runs, rows, axes, keys, name)
    title = metric.title
    if metric.unit == "%":
        title += " in %"
    notes = [_caption(runs, f"{title}{when}", baseline, confidence)]
    everything = Runs(results) if baseline else runs  # `only` may hide the baseline

    body = []
    scores = {}  # by row and column, for the cells that may be marked as the best
    numbers: list[dict[str, Any]] = []
    for r, row in enumerate(runs.shown(rows)):
        body.append([row])
        numbers.append({rows: row})
        for c, key in enumerate(keys, 1):
            mean, width = math.nan, math.nan
            markers = {}
            cell = cells.get((row, key))
            if cell:
                mean, width = interval(_values(everything, cell, value, target, baseline), confidence)
                if not math.isnan(mean):
                    markers = _markers(runs, cell, rows, value, target)
                elif not _is_baseline(cell, baseline):
                    reason = cell.error or _missing_curve(cell, target) or f"not every seed has a value{when}"
                    notes.append(f"- {', '.join([row, *key])}: {reason}")
            notes += [f"{sign} {text}" for sign, text in markers.items()]
            body[-1].append(_format(mean, width, metric, bool(baseline)) + "".join(markers))
            column = unique_name(", ".join(line[c] for line in head), numbers[-1], SETTING)
            numbers[-1][column] = mean
            numbers[-1][unique_name(f"{column} interval", numbers[-1], SETTING)] = width
            if metric.sign and not math.isnan(mean) and (not baseline or metric.sign * mean > 0):
                scores[r, c] = metric.sign * mean
    return Table(name, pandas.DataFrame(numbers), head, body, list(dict.fromkeys(notes)), _best_cells(scores))


def _arrange(
    runs: Runs, rows: str, axes: Sequence[str]
) -> tuple[dict[tuple[str, tuple[str, ...]], Combination], list[tuple[str, ...]]]:
    """Returns the combinations by their row and column, and the columns from left to right.

    A row is a value of the axis ``rows``, and a column has one value for each of the ``axes``.
    """
    cells = {}
    for each in runs.combinations:
        column = tuple(each.labels[axis] for axis in axes)
        cells[each.labels[rows], column] = each

    def order(column: tuple[str, ...]) -> list[int]:
        return [runs.axes[axis].index(label) for axis, label in zip(axes, column)]

    return cells, sorted({column for _, column in cells}, key=order)


def summary(results: Source, baseline: Mapping[str, Any] | None, until: Mapping[str, Any] | None) -> Table:
    """Returns one row per combination. Only the numbers include the metrics that a script has logged."""
    runs = Runs(results)
    main = runs.main_metric()
    axes = [axis for axis in runs.axes if len(runs.axes[axis]) > 1] or list(runs.axes)[:1]
    measured = runs.rows.loc[:, "step":].select_dtypes("number").dropna(axis=1, how="all").columns
    # By title: the metric, the target at which it is read, and the baseline that is subtracted.
    titles = unique_names(measured, ["seeds", *(f"{name}_interval" for name in measured)], LOGGED)
    columns: dict[str, tuple[str, Any, Any]] = {titles[name]: (name, None, None) for name in measured}
    preferred = [main, "local_accuracy", "consensus_distance", "bytes_sent", "seconds"]
    shown = [name for name in dict.fromkeys(preferred) if name in measured]
    for column, amount in (until or {}).items():
        runs.metric(column)
        columns |= {f"{name} to {column} {amount}": (name, read_target(until), None) for name in PROGRESS[1:]}
    if baseline:
        columns[f"vs {', '.join(map(label, baseline.values()))}"] = main, None, baseline
    shown += list(columns)[len(measured) :]
    metrics = {title: runs.metric(columns[title][0]) for title in shown}
    headings = unique_names(
        runs.axes, ["seeds", *columns, *(f"{title}_interval" for title in columns)], SETTING
    )
    has_tuned = bool("tuned" in runs.rows and runs.rows["tuned"].notna().any())

    body = []
    numbers = []
    notes = [_caption(runs, "final results, with accuracies in %", None, 0.95)]
    for each in runs.combinations:
        found = {title: interval(_values(runs, each, *column), 0.95) for title, column in columns.items()}
        names = [each.labels[axis] for axis in axes]
        texts = [_format(*found[title], metrics[title], bool(columns[title][2])) for title in shown]
        row: dict[str, Any] = {headings[axis]: value for axis, value in each.labels.items()}
        row["seeds"] = len(each.runs)
        for title, (mean, width) in found.items():
            row |= {title: mean, f"{title}_interval": width}
        if has_tuned:
            row["tuned"] = first_text(pandas.concat(each.runs.values()), "tuned")
            texts.append(row["tuned"])
        body.append([*names, *texts])
        numbers.append(row | {"error": each.error})
        if each.error:
            notes.append(f"- {', '.join(names)}: {each.error}")
    head = [*axes, *shown]
    if has_tuned:
        head.append("tuned")
    return Table("summary", pandas.DataFrame(numbers), [head], body, notes)


def _align(row: Sequence[str], widths: Sequence[int]) -> str:
    name = row[0].ljust(widths[0])
    values = [text.rjust(width) for text, width in zip(row[1:], widths[1:])]
    return "  ".join([name, *values]).rstrip()


def _column_axes(runs: Runs, rows: str, columns: str | Sequence[str] | None) -> list[str]:
    if isinstance(columns, str):
        columns = [columns]
    axes = [runs.axis(name) for name in columns or []]
    if rows in axes:
        raise ConfigError(f"columns: `{rows}` is already used for the rows; choose another axis")
    return axes + runs.other_axes([rows, *axes])


def _headings(
    runs: Runs, rows: str, axes: Sequence[str], keys: Sequence[tuple[str, ...]], name: str
) -> list[list[str]]:
    """Returns one row of headings per axis. ``keys`` has each column's values of the axes."""
    if not axes:
        return [[rows, name]]
    head = []
    for depth, axis in enumerate(axes):
        head.append(["", *(runs.heading(axis, key[depth]) for key in keys)])
    head[-1][0] = rows
    return head


def _best_cells(scores: Mapping[tuple[int, int], float]) -> set[tuple[int, int]]:
    """Returns the row and column of each cell that has the highest score of its column."""
    highest: dict[int, float] = {}
    for (_, column), score in scores.items():
        highest[column] = max(score, highest.get(column, score))
    return {(row, column) for (row, column), score in scores.items() if score == highest[column]}


def _is_baseline(cell: Combination, baseline: Mapping[str, Any] | None) -> bool:
    if not baseline:
        return False
    return all(cell.labels[axis] == label(value) for axis, value in baseline.items())


def _values(
    runs: Runs, cell: Combination, name: str, at: tuple[str, float] | None, baseline: Mapping[str, Any] | None
) -> pandas.Series:
    values = cell.values(name, at)
    if not baseline:
        return values
    check_names(baseline, runs.axes, "baseline")
    for axis, value in baseline.items():
        check_names([label(value)], runs.axes[axis], "baseline")
    shared = runs.other_axes(baseline)
    for other in runs.combinations:
        if _is_baseline(other, baseline) and all(other.labels[axis] == cell.labels[axis] for axis in shared):
            if other.labels != cell.labels:
                return values - other.values(name, at)
    return values * math.nan


def _missing_curve(cell: Combination, at: tuple[str, float] | None) -> str:
    """Returns why it is unknown when the runs have reached a target, or an empty string."""
    if not at or at[0] in PROGRESS or cell.has_curve(at[0]):
        return ""
    advice = f"; use {LOCAL[at[0]]}, or a sweep" if at[0] in LOCAL else ""
    return f"{at[0]} was not measured before the end{advice}"


def _markers(
    runs: Runs, cell: Combination, rows: str, name: str, at: tuple[str, float] | None
) -> dict[str, str]:
    """Returns the footnotes of a cell, by their signs."""
    markers = {}
    if at and at[0] in PROGRESS and (cell.values(at[0]) < _ENDED_EARLY * at[1]).any():
        markers["*"] = "the run ended earlier; its final value is shown"
    if at and at[0] not in PROGRESS and cell.begins_beyond(at):
        markers["§"] = f"the first measurement of {at[0]} had already passed the target; its state is shown"
    for axis in runs.other_axes([rows]):
        if _is_independent_of(axis, runs, cell, name):
            markers["†"] = f"{rows} {cell.labels[rows]} does not depend on {axis}"
    uses_accuracy = name == "accuracy" or (at is not None and at[0] == "accuracy")
    if uses_accuracy and runs.metric("accuracy").unit == "%":
        of_local_models = cell.values("local_accuracy", at).mean()
        of_averaged_model = cell.values("accuracy", at).mean()
        if of_local_models < of_averaged_model - _LOCAL_ACCURACY_GAP:
            markers["‡"] = f"the local models are worse by more than {100 * _LOCAL_ACCURACY_GAP:g} points"
    return markers


def _is_independent_of(axis: str, runs: Runs, cell: Combination, name: str) -> bool:
    """Returns whether there are cells that differ only on ``axis``, and all have this cell's results."""
    other_labels = cell.labels | {axis: ""}
    neighbours = [
        other
        for other in runs.combinations
        if other is not cell and other.labels | {axis: ""} == other_labels
    ]
    columns = runs.rows.columns.intersection([name, runs.main_metric(), *METRICS, *PROGRESS])
    for other, column in itertools.product(neighbours, columns):
        if not other.values(column).equals(cell.values(column)):
            return False
    return bool(neighbours)


def _caption(runs: Runs, what: str, baseline: Mapping[str, Any] | None, confidence: float) -> str:
    if baseline:
        what += f", difference from {', '.join(map(label, baseline.values()))} paired by seed"
    seeds = runs.rows["seed"].nunique()
    if seeds > 1:
        what += f": mean and {100 * confidence:g} % confidence interval over {seeds} seeds"
    return f"{what[0].upper()}{what[1:]}."


def _format(mean: float, width: float, metric: Metric, signed: bool) -> str:
    if math.isnan(mean):
        return "-"
    text = _format_amount(abs(mean), metric.unit, digits=4)
    if mean < 0:
        text = f"-{text}"
    elif signed:
        text = f"+{text}"
    is_negligible = metric.unit in ("B", "s") and width < _MIN_RELATIVE_INTERVAL * abs(mean)
    if math.isnan(width) or is_negligible:
        return text
    return f"{text} ± {_format_amount(width, metric.unit, digits=2)}"


def _format_amount(amount: float, unit: str, digits: int) -> str:
    """``digits`` is the precision of a number without a unit."""
    if unit == "B":
        return format_bytes(amount)
    if unit == "s":
        return format_duration(amount)
    if unit == "%":
        return f"{100 * amount:.1f}"
    return f"{amount:.{digits}g}"
