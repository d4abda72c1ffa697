"""Implements ``gossamer.plot``."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

import numpy
import pandas

from .._runtime.errors import ConfigError
from .._runtime.validate import check_names
from .columns import PROGRESS
from .statistics import Combination, Metric, Runs, Source, interval
from .table import Table, table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Table", "dots", "lines", "scatter", "table"]

Scale: TypeAlias = Literal["linear", "log"]

_PANEL_WIDTH, _PANEL_HEIGHT = 3.4, 2.9  # inches
_LOG_RATIO = 10
_MARKS_PER_LINE = 3
_STRAIGHT_RATIO = 1.05  # a logarithmic axis hardly bends a piece of a line whose ends differ by this factor


def lines(
    results: Source,
    y: str | None = None,
    x: str | Sequence[str] = PROGRESS,
    *,
    line: str | None = None,
    only: Mapping[str, Any] | None = None,
    xscale: Scale | None = None,
    yscale: Scale | None = None,
) -> Figure:
    """Draws learning curves, with one panel for each ``x`` and each combination of the other axes.

    Bars show the range of the seeds. Between two measurements, a line has the values that ``table()``
    interpolates, so it bends on a logarithmic axis.

    Args:
        results: The runs to compare.
        y: The metric. By default, the accuracy, or else the loss.
        x: One or more of ``"step"``, ``"seconds"`` and ``"bytes_sent"``. Seeds are averaged at equal x.
            Alternatively a swept setting, such as ``"alpha"``, against which the final results are drawn.
        line: The axis whose values get a line each. By default, the one with the most values.
        only: Restricts axes to a value or a list of values. The remaining lines keep their colours.
        xscale: ``"linear"`` or ``"log"``. By default, the axis is logarithmic if the runs differ tenfold.
        yscale: The same for y. By default, only the consensus distance is logarithmic. A logarithmic axis
            omits the points that are not positive.

    Raises:
        ConfigError: An axis, value or metric does not exist.
        ImportError: matplotlib is not installed.
    """
    from .figure import format_axis, literal

    runs = Runs(results, only)
    xs = [x] if isinstance(x, str) else list(x)
    swept = [name for name in xs if name in runs.axes]
    if swept and len(xs) > 1:
        raise ConfigError(f"x: the setting `{swept[0]}` needs a figure of its own; pass only that name")
    y = y or runs.main_metric(curve=not swept)
    line = runs.axis(line, swept)

    groups = _group(runs, runs.other_axes([line, *swept]))
    panels = [(title, name) for title in groups for name in xs]
    columns = len(xs)
    if columns <= 1:
        columns = _columns(runs, [line, *swept])
    figure, grid = _panels(y, [title for title, _ in panels], columns)
    for axes, (title, name) in zip(grid, panels):
        x_metric = Metric(name) if swept else runs.metric(name)
        y_metric = runs.metric(y)
        if swept:
            positions = _positions(runs.shown(name))
            curves = _final_results(groups[title], line, name, positions, y)
            ends = list(positions.values()) if min(positions.values()) > 0 else []
        else:
            curves = {each.labels[line]: each.curves(name, y) for each in groups[title]}
            ends = [at[-1] for at, _ in curves.values() if len(at)]
        axes.set_xscale(_scale(xscale, _spans_decade(ends)))
        axes.set_yscale(_scale(yscale, y == "consensus_distance" and runs.rows[y].max() > 0))
        for value, (at, seeds) in curves.items():
            _draw_curve(axes, runs, line, value, at, seeds, marks_every_point=bool(swept))
        format_axis(axes.xaxis, x_metric)
        if swept:
            axes.set_xticks(list(positions.values()), list(map(literal, positions)))
            axes.set_xticks([], minor=True)
        format_axis(axes.yaxis, y_metric, titled=axes.get_subplotspec().is_first_col())
    if line not in swept:
        _add_legend(figure, runs, line, lines=True)
    return figure


def dots(
    results: Source,
    x: str | None = None,
    *,
    row: str | None = None,
    line: str | None = None,
    only: Mapping[str, Any] | None = None,
    confidence: float = 0.95,
    xscale: Scale | None = None,
) -> Figure:
    """Draws final results with their confidence intervals, in one row for each value of an axis.

    Args:
        results: As for ``lines()``.
        x: The metric. By default, the accuracy, or else the loss.
        row: The axis for the rows. By default, the one with the most values.
        line: The axis whose values get a colour each. By default, that of the rows.
        only: As for ``lines()``.
        confidence: The level of the Student's t intervals.
        xscale: As for ``lines()``.
    """
    from .figure import format_axis, literal, style

    runs = Runs(results, only)
    x = x or runs.main_metric()
    row = runs.axis(row)
    line = runs.axis(line or row)
    metric = runs.metric(x)
    names = runs.shown(row)

    groups = _group(runs, runs.other_axes([row, line]))
    colours = runs.shown(line) if line != row else []
    height = 0.9 + len(names) * max(0.22, 0.12 * len(colours))
    figure, grid = _panels(x, list(groups), _columns(runs, [row, line]), height, share_x=True)
    figure.set_figwidth(figure.get_figwidth() + 0.06 * max(map(len, names)))
    means = [each.values(x).mean() for each in runs.combinations]
    for axes, combinations in zip(grid, groups.values()):
        axes.set_xscale(
            _scale(xscale, metric.unit != "%" and _spans_decade(means) and numpy.nanmin(means) > 0)
        )
        for each in combinations:
            mean, width = interval(each.values(x), confidence)
            ends = numpy.array([mean - width, mean + width])
            if metric.unit == "%":
                ends = ends.clip(0, 1)
            position: float = names.index(each.labels[row])
            if colours:  # spreads the dots of one row over 70 % of its height
                position += 0.7 * ((colours.index(each.labels[line]) + 0.5) / len(colours) - 0.5)
            look = style(runs.axes[line].index(each.labels[line])) | {"linestyle": ""}
            axes.plot(mean, position, **look)
            axes.hlines(position, *ends, color=look["color"], linewidth=1.1)
        axes.set_yticks(range(len(names)), [literal(runs.heading(row, name)) for name in names])
        axes.set_ylim(len(names) - 0.5, -0.5)
        format_axis(axes.xaxis, metric)
    if colours:
        _add_legend(figure, runs, line, lines=False)
    return figure


def scatter(
    results: Source,
    y: str | None = None,
    x: str = "bytes_sent",
    *,
    line: str | None = None,
    panel: str | None = None,
    only: Mapping[str, Any] | None = None,
    xscale: Scale | None = None,
    yscale: Scale | None = None,
) -> Figure:
    """Draws one final result against another, such as accuracy against traffic.

    Args:
        results: As for ``lines()``.
        y: A metric. By default, the accuracy, or else the loss.
        x: Another metric.
        line: The axis whose values get a colour each. By default, the one with the most values.
        panel: The axis whose values get a panel each. The values of other axes are written next to the
            points.
        only: As for ``lines()``.
        xscale: As for ``lines()``.
        yscale: The same for y, which is linear by default.
    """
    from .figure import format_axis, literal, style

    runs = Runs(results, only)
    y = y or runs.main_metric()
    line = runs.axis(line)
    panels = [runs.axis(panel)] if panel else []
    x_metric, y_metric = runs.metric(x), runs.metric(y)
    groups, others = _group(runs, panels), runs.other_axes([line, *panels])
    figure, grid = _panels(f"{y} by {x}", list(groups), 3, share_x=True)
    is_wide = _spans_decade([each.values(x).mean() for each in runs.combinations])
    for axes, combinations in zip(grid, groups.values()):
        axes.set_xscale(_scale(xscale, is_wide))
        axes.set_yscale(_scale(yscale, False))
        for each in combinations:
            point = each.values(x).mean(skipna=False), each.values(y).mean(skipna=False)
            look = style(runs.axes[line].index(each.labels[line])) | {"linestyle": "", "markersize": 6}
            axes.plot(*point, **look)
            text = literal(_title(runs, each, others))
            if text:
                axes.annotate(text, point, (4, 3), textcoords="offset points", fontsize=7)
        axes.margins(0.12)
        format_axis(axes.xaxis, x_metric)
        format_axis(axes.yaxis, y_metric, titled=axes.get_subplotspec().is_first_col())
    _add_legend(figure, runs, line, lines=False)
    return figure


def _draw_curve(
    axes: Any,
    runs: Runs,
    line: str,
    value: str,
    at: numpy.ndarray,
    seeds: numpy.ndarray,
    marks_every_point: bool,
) -> None:
    """Draws the mean of the seeds for one ``value`` of the axis ``line``, with bars for their range.

    ``seeds`` has one row per seed, and one column per x coordinate in ``at``.
    """
    from .figure import style

    is_log = numpy.array([axes.get_xscale(), axes.get_yscale()]) == "log"
    points = numpy.column_stack([at, seeds.mean(axis=0)])
    visible = numpy.flatnonzero((points[:, is_log] > 0).all(axis=1))
    if not len(visible):
        return
    if marks_every_point:  # there is nothing between two values of a setting
        path, positions = points[visible], numpy.arange(len(visible))
        marks = positions
    else:
        path, positions = _linear_path(points, visible, is_log)
        shown = runs.shown(line)
        marks = _staggered_marks(len(visible), shown.index(value), len(shown))

    look = style(runs.axes[line].index(value))
    axes.plot(*path.T, markevery=list(positions[marks]), label=value, **look)
    if len(seeds) > 1:
        marked = visible[marks]
        low, high = seeds[:, marked].min(axis=0), seeds[:, marked].max(axis=0)
        axes.vlines(at[marked], low, high, color=look["color"], linewidth=0.8, alpha=0.7)


def _linear_path(
    points: numpy.ndarray, visible: numpy.ndarray, is_log: numpy.ndarray
) -> tuple[numpy.ndarray, numpy.ndarray]:
    """Returns vertices that interpolate linearly between the ``visible`` points, and the positions of those.

    ``points`` has a row for each, and ``is_log`` says which of its two axes are logarithmic.
    """
    path, positions = [points[visible[0]]], [0]
    for previous, index in itertools.pairwise(visible):
        start, end = points[previous], points[index]
        if index > previous + 1:
            path.append(numpy.full(2, math.nan))  # leaves a gap
        else:
            shares = {share for pair in zip(start[is_log], end[is_log]) for share in _bends(*pair)}
            path += [start + share * (end - start) for share in sorted(shares)]
        positions.append(len(path))
        path.append(end)
    return numpy.array(path), numpy.array(positions)


def _bends(start: float, end: float) -> list[float]:
    """Returns the shares of the way between two positive numbers at which a line needs further vertices."""
    if math.isinf(start + end):
        return []
    pieces = math.ceil(abs(math.log(end) - math.log(start)) / math.log(_STRAIGHT_RATIO))
    return [(value - start) / (end - start) for value in numpy.geomspace(start, end, pieces + 1)[1:-1]]


def _staggered_marks(points: int, line: int, line_count: int) -> numpy.ndarray:
    """Returns the points to mark. Each line has other ones, so that the marks do not hide each other."""
    shift = (line + 1) / line_count
    fractions = (numpy.arange(_MARKS_PER_LINE) + shift) / _MARKS_PER_LINE
    return numpy.unique((fractions * (points - 1)).round().astype(int))


def _positions(values: Sequence[str]) -> dict[str, float]:
    """Places the values of a setting on an axis: numbers by their size, and anything else in order."""
    numbers = pandas.to_numeric(pandas.Series(values), errors="coerce")
    if numpy.isfinite(numbers).all():
        return dict(zip(values, numbers))
    return {value: index for index, value in enumerate(values)}


def _final_results(
    combinations: Sequence[Combination], line: str, setting: str, positions: Mapping[str, float], y: str
) -> dict[str, tuple[numpy.ndarray, numpy.ndarray]]:
    """Returns the points of each line, like ``Combination.curves()``. A point needs results of all seeds."""
    points: dict[str, dict[float, pandas.Series]] = {}
    for each in combinations:
        owner = combinations[0] if line == setting else each
        line_points = points.setdefault(owner.labels[line], {})
        line_points[positions[each.labels[setting]]] = each.values(y)
    tables = {name: pandas.DataFrame(values).sort_index(axis=1) for name, values in points.items()}
    return {name: (rows.columns.to_numpy(float), rows.to_numpy(float)) for name, rows in tables.items()}


def _title(runs: Runs, combination: Combination, axes: Sequence[str]) -> str:
    return ", ".join(runs.heading(axis, combination.labels[axis]) for axis in axes)


def _group(runs: Runs, axes: Sequence[str]) -> dict[str, list[Combination]]:
    """Returns the combinations of each panel, by its title."""
    groups: dict[str, list[Combination]] = {}
    for each in runs.combinations:
        groups.setdefault(_title(runs, each, axes), []).append(each)
    return groups


def _columns(runs: Runs, used: Sequence[str]) -> int:
    """Returns a number of panels per row with which no row spans two values of an outer axis."""
    others = runs.other_axes(used)
    if not others:
        return 1
    count = len(runs.shown(others[-1]))
    if count <= 3:
        return count
    if count % 2 == 0 and count % 3 != 0:
        return 2
    return 3


def _panels(
    name: str, titles: Sequence[str], columns: int, height: float = _PANEL_HEIGHT, share_x: bool = False
) -> tuple[Any, list[Any]]:
    from .figure import Figure, decorate

    columns = min(columns, len(titles))
    rows = math.ceil(len(titles) / columns)
    figure = Figure(name, max(_PANEL_WIDTH * columns, 4.6), height * rows)
    grid = list(figure.subplots(rows, columns, sharex=share_x, sharey=True, squeeze=False).flat)
    for axes in grid[len(titles) :]:
        axes.remove()
    for axes, title in zip(grid, titles):
        decorate(axes, title)
        axes.tick_params(labelbottom=True)
    return figure, grid[: len(titles)]


def _add_legend(figure: Any, runs: Runs, axis: str, lines: bool) -> None:
    if len(runs.axes[axis]) < 2:
        return
    succeeded = {each.labels[axis] for each in runs.combinations if not each.error}
    styles = {}
    for value in runs.shown(axis):
        name = runs.heading(axis, value)
        if value not in succeeded:
            name += " (no result)"
        styles[name] = runs.axes[axis].index(value)
    figure.add_legend(styles, lines)


def _spans_decade(values: Sequence[float]) -> bool:
    positive = [value for value in values if value > 0]
    return bool(positive) and max(positive) >= _LOG_RATIO * min(positive)


def _scale(chosen: Scale | None, is_log: bool) -> str:
    if chosen is not None:
        check_names([chosen], get_args(Scale), "scale")
        return chosen
    return "log" if is_log else "linear"
