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
from .results import METRICS, PROGRESS
from .statistics import Combination, Metric, Runs, Source, interval, label, read_target

_MIN_RELATIVE_INTERVAL = 0.005  # simulated times and bytes barely vary between seeds
_ENDED_EARLY = 0.98  # budgets of bytes and time are rounded to whole steps
_LOCAL_ACCURACY_GAP = 0.05
_LATEX = {"±": r"$\pm$", "*": r"$^*$", "†": r"$^\dagger$", "‡": r"$^\ddagger$", "\\": r"\textbackslash{}"}
_LATEX |= {"~": r"\textasciitilde{}", "^": r"\textasciicircum{}", **{sign: f"\\{sign}" for sign in "&%$#_{}"}}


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
        head = [[text * (i == 0) for text, count in spans for i in range(count)] for spans in self._spans()]
        widths = [max(map(len, column)) for column in zip(*head, *self._body)]
        lines = [
            "  ".join(
                text.rjust(width) if i else text.ljust(width)
                for i, (text, width) in enumerate(zip(row, widths))
            )
            for row in [*head, ["-" * width for width in widths], *self._body]
        ]
        return "\n".join([*(line.rstrip() for line in lines), "", *self._notes])

    def _repr_html_(self) -> str:
        rows = [
            "".join(f'<th colspan="{count}">{html.escape(text)}</th>' for text, count in spans)
            for spans in self._spans()
        ]
        rows += ["".join(f"<td>{html.escape(text)}</td>" for text in row) for row in self._body]
        table = "".join(f"<tr>{row}</tr>\n" for row in rows)
        return (
            f'<table style="text-align: right">{table}</table>'
            f"<p>{'<br>'.join(map(html.escape, self._notes))}</p>"
        )

    def latex(self) -> str:
        """Returns a ``tabular`` for the booktabs package, in which the best value of each column is bold."""

        def escape(text: str) -> str:
            return "--" if text == "-" else "".join(_LATEX.get(character, character) for character in text)

        lines = [f"% {escape(note)}" for note in self._notes]
        lines += [rf"\begin{{tabular}}{{l{'r' * (len(self._head[0]) - 1)}}}", r"\toprule"]
        for spans in self._spans()[:-1]:
            ends = list(itertools.accumulate(count for _, count in spans))
            lines.append(
                "".join(rf" & \multicolumn{{{count}}}{{c}}{{{escape(text)}}}" for text, count in spans[1:])
                + r" \\"
            )
            lines.append(
                "".join(rf"\cmidrule(lr){{{start + 1}-{end}}}" for start, end in itertools.pairwise(ends))
            )
        lines += [" & ".join(map(escape, self._head[-1])) + r" \\", r"\midrule"]
        for r, row in enumerate(self._body):
            cells = (
                rf"\textbf{{{escape(text)}}}" if (r, c) in self._best else escape(text)
                for c, text in enumerate(row)
            )
            lines.append(" & ".join(cells) + r" \\")
        return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", ""])

    def _spans(self) -> list[list[tuple[str, int]]]:
        """Returns the text and width of each heading.

        Columns share a heading if they share those above it.
        """
        return [
            [(key[-1], len(list(group))) for key, group in itertools.groupby(zip(*self._head[: depth + 1]))]
            for depth in range(len(self._head) - 1)
        ] + [[(text, 1) for text in self._head[-1]]]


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
        ConfigError: An axis, value or metric does not exist.
    """
    runs = Runs(results, only)
    value = value or runs.main_metric()
    metric, rows = runs.metric(value), runs.axis(rows)
    axes = [runs.axis(name) for name in ([columns] if isinstance(columns, str) else columns or [])]
    if rows in axes:
        raise ConfigError(f"columns: `{rows}` is already used for the rows; choose another axis")
    axes += runs.other_axes([rows, *axes])
    target = read_target(at) if at else None
    if target:
        runs.metric(target[0])
    when = "".join(f" at {name} {amount}" for name, amount in (at or {}).items())
    name = f"{value}{' difference' * bool(baseline)}{when}"
    cells = {
        (each.labels[rows], tuple(each.labels[axis] for axis in axes)): each for each in runs.combinations
    }
    keys = sorted(
        {key for _, key in cells}, key=lambda key: [runs.axes[a].index(v) for a, v in zip(axes, key)]
    )
    head = [["", *(runs.heading(axis, key[depth]) for key in keys)] for depth, axis in enumerate(axes)] or [
        ["", name]
    ]
    head[-1][0] = rows
    notes = [_caption(runs, f"{metric.title}{' in %' * (metric.unit == '%')}{when}", baseline, confidence)]
    everything = Runs(results) if baseline else runs
    body, means = [], {}
    numbers: list[dict[str, Any]] = []
    for r, row in enumerate(runs.shown(rows)):
        body.append([row])
        numbers.append({rows: row})
        for c, key in enumerate(keys, 1):
            cell, mean, width = cells.get((row, key)), math.nan, math.nan
            if cell:
                mean, width = interval(_values(everything, cell, value, target, baseline), confidence)
            markers = _markers(runs, cell, rows, value, target) if cell and not math.isnan(mean) else {}
            if cell and math.isnan(mean) and not _is_baseline(cell, baseline):
                notes.append(
                    f"- {', '.join([row, *key])}: {cell.error or f'not every seed has a value{when}'}"
                )
            notes += [f"{sign} {text}" for sign, text in markers.items()]
            body[-1].append(_format(mean, width, metric, bool(baseline)) + "".join(markers))
            column = ", ".join(line[c] for line in head)
            numbers[-1] |= {column: mean, f"{column} interval": width}
            if metric.sign and not math.isnan(mean) and (not baseline or metric.sign * mean > 0):
                means[r, c] = metric.sign * mean
    best = {
        (r, c)
        for (r, c), mean in means.items()
        if all(mean >= other for (_, d), other in means.items() if d == c)
    }
    return Table(name, pandas.DataFrame(numbers), head, body, list(dict.fromkeys(notes)), best)


def summary(results: Source, baseline: Mapping[str, Any] | None, until: Mapping[str, Any] | None) -> Table:
    """Returns one row per combination. Only the numbers include the metrics that a script has logged."""
    runs = Runs(results)
    main = runs.main_metric()
    axes = [axis for axis in runs.axes if len(runs.axes[axis]) > 1] or list(runs.axes)[:1]
    measured = runs.rows.loc[:, "step":].select_dtypes("number").dropna(axis=1, how="all").columns
    columns: dict[str, tuple[str, Any, Any]] = {name: (name, None, None) for name in measured}
    shown = [
        name
        for name in dict.fromkeys([main, "local_accuracy", METRICS[-1], *PROGRESS[:0:-1]])
        if name in measured
    ]
    for column, amount in (until or {}).items():
        runs.metric(column)
        columns |= {f"{name} to {column} {amount}": (name, read_target(until), None) for name in PROGRESS[1:]}
    if baseline:
        columns[f"vs {', '.join(map(label, baseline.values()))}"] = main, None, baseline
    shown += list(columns)[len(measured) :]
    metrics = {title: runs.metric(columns[title][0]) for title in shown}
    has_tuned = bool("tuned" in runs.rows and runs.rows["tuned"].notna().any())
    body, numbers, notes = [], [], [_caption(runs, "final results, with accuracies in %", None, 0.95)]
    for each in runs.combinations:
        found = {title: interval(_values(runs, each, *column), 0.95) for title, column in columns.items()}
        tuned = (
            [next(iter(pandas.concat(each.runs.values())["tuned"].dropna()), "")] * has_tuned
            if has_tuned
            else []
        )
        names = [each.labels[axis] for axis in axes]
        body.append(
            [
                *names,
                *(_format(*found[title], metrics[title], bool(columns[title][2])) for title in shown),
                *tuned,
            ]
        )
        row: dict[str, Any] = each.labels | {"seeds": len(each.runs)}
        for title, (mean, width) in found.items():
            row |= {title: mean, f"{title}_interval": width}
        numbers.append(row | dict(zip(["tuned"], tuned)) | {"error": each.error})
        if each.error:
            notes.append(f"- {', '.join(names)}: {each.error}")
    return Table("summary", pandas.DataFrame(numbers), [[*axes, *shown, *["tuned"] * has_tuned]], body, notes)


def _is_baseline(cell: Combination, baseline: Mapping[str, Any] | None) -> bool:
    return bool(baseline) and all(
        cell.labels[axis] == label(value) for axis, value in (baseline or {}).items()
    )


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


def _markers(
    runs: Runs, cell: Combination, rows: str, name: str, at: tuple[str, float] | None
) -> dict[str, str]:
    markers = {}
    if at and at[0] in PROGRESS and (cell.values(at[0]) < _ENDED_EARLY * at[1]).any():
        markers["*"] = "the run ended earlier; its final value is shown"
    for axis in runs.other_axes([rows]):
        same = [
            other
            for other in runs.combinations
            if other.labels | {axis: ""} == cell.labels | {axis: ""} and other is not cell
        ]
        columns = runs.rows.columns.intersection([name, runs.main_metric(), *METRICS, *PROGRESS])
        if same and all(other.values(each).equals(cell.values(each)) for other in same for each in columns):
            markers["†"] = f"{rows} {cell.labels[rows]} does not depend on {axis}"
    if "accuracy" in (name, at and at[0]) and runs.metric("accuracy").unit == "%":
        if (
            cell.values("local_accuracy", at).mean()
            < cell.values("accuracy", at).mean() - _LOCAL_ACCURACY_GAP
        ):
            markers["‡"] = f"the local models are worse by more than {100 * _LOCAL_ACCURACY_GAP:g} points"
    return markers


def _caption(runs: Runs, what: str, baseline: Mapping[str, Any] | None, confidence: float) -> str:
    if baseline:
        what += f", difference from {', '.join(map(label, baseline.values()))} paired by seed"
    if (seeds := runs.rows["seed"].nunique()) > 1:
        what += f": mean and {100 * confidence:g} % confidence interval over {seeds} seeds"
    return f"{what[0].upper()}{what[1:]}."


def _format(mean: float, width: float, metric: Metric, signed: bool) -> str:
    if math.isnan(mean):
        return "-"
    sign = "+" if signed and mean >= 0 else "-" if mean < 0 else ""
    formats: dict[str, Any] = {
        "B": format_bytes,
        "s": format_duration,
        "%": lambda x: f"{100 * x:.1f}",
    }
    if metric.unit in ("B", "s") and not width >= _MIN_RELATIVE_INTERVAL * abs(mean):
        width = math.nan
    text = sign + formats.get(metric.unit, lambda x: f"{x:.4g}")(abs(mean))
    return text if math.isnan(width) else f"{text} ± {formats.get(metric.unit, lambda x: f'{x:.2g}')(width)}"
