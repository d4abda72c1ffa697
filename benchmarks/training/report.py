"""Formats the results as Markdown tables and figures."""

import statistics
from pathlib import Path
from typing import Any

from .methods import METHODS
from .quality import Quality
from .stopwatch import MARGIN, PAUSE_SECONDS, Run, Stopwatch

LINKS = "slow", "latency", "fast"
DISTURBANCES = "straggler", "pauses"
COLORS = {  # distinguishable with colour blindness
    "default": "#0072b2",
    "ad-psgd": "#cc79a7",
    "fp8": "#56b4e9",
    "torchft": "#e69f00",
    "powersgd": "#009e73",
    "ddp-bf16": "#555555",
    "ddp": "#000000",
}


def _table(title: str, columns: list[str], rows: list[list[str]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows]
    return f"{title}\n\n" + "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _mean_share(values: list[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{statistics.mean(known):.2%}" if known else "-"


def quality_table(cases: dict[str, dict[str, Quality]]) -> str:
    """Takes the results by case and by the method's label. They must include DDP."""
    rows = []
    for case, results in cases.items():
        ddp = results[METHODS["ddp"].label]
        initial = statistics.mean(run.initial_loss for run in ddp.runs)
        for label, result in results.items():
            gaps = [own.loss - other.loss for own, other in zip(result.runs, ddp.runs, strict=True)]
            gap = f"{result.loss - ddp.loss:+.3f} ({min(gaps):+.3f} to {max(gaps):+.3f})"
            kept = (initial - result.loss) / (initial - ddp.loss)
            accuracy = _mean_share([run.accuracy for run in result.runs])
            rate = _mean_share([run.rate for run in result.runs])
            losses = f"{initial:.3f}", f"{result.loss:.3f}"
            rows.append([case, label, f"{result.lr:g}", *losses, gap, f"{kept:.1%}", rate, accuracy])
    columns = [
        "Case",
        "Method",
        "Learning rate",
        "Initial loss",
        "Loss",
        "Difference to DDP (range of seeds)",
    ]
    return _table(
        "Final validation loss:", [*columns, "Improvement kept", "Predicted rate", "Accuracy"], rows
    )


def _rate(megabits: int) -> str:
    return f"{megabits} Mbit/s" if megabits < 1000 else f"{megabits / 1000:g} Gbit/s"


def step_time_table(timings: dict[str, dict[int, list[dict[str, float]]]]) -> str:
    """Takes the results of ``time_steps()`` by method, megabits per second and repetition."""
    rows = []
    for method, links in timings.items():
        seconds = [statistics.median(run["seconds"] for run in runs) for runs in links.values()]
        traffic = statistics.median(run["bytes"] for runs in links.values() for run in runs)
        cpu_seconds = statistics.median(run["cpu_seconds"] for runs in links.values() for run in runs)
        times = [f"{1000 * value:.0f}" for value in (cpu_seconds, *seconds)]
        rows.append([METHODS[method].label, f"{traffic:.2f}", *times, f"{seconds[-1] / seconds[0]:.2f}"])
    rates = map(_rate, next(iter(timings.values())))
    return _table("Milliseconds per step:", ["Method", "Bytes per parameter", "CPU", *rates, "Ratio"], rows)


def _runs(watch: Stopwatch, name: str) -> dict[str, Run]:
    """Returns a scenario's runs by method."""
    return {method: watch.runs[name, method] for method in METHODS if (name, method) in watch.runs}


def _title(watch: Stopwatch, name: str) -> str:
    scenario = watch.scenarios[name]
    if scenario.slowdown > 1:
        return f"One of {scenario.case.peers} hosts at {1 / scenario.slowdown:.0%} speed"
    if scenario.pause_interval:
        return f"Pauses of {PAUSE_SECONDS:g} s every {scenario.pause_interval:g} s"
    if scenario.paced:
        return "Undisturbed"
    return (
        f"{scenario.round_trip_ms:g} ms round trip" if scenario.round_trip_ms else _rate(watch.megabits(name))
    )


def _reached(run: Run | None, target: float, index: int, digits: int) -> str:
    if not run:
        return "-"
    reached = run.reach(target)
    return f"{reached[index]:.{digits}f}" if reached else "not reached"


def _link_tables(watch: Stopwatch) -> list[str]:
    links, whole = [name for name in LINKS if _runs(watch, name)], _runs(watch, "fast")
    titles, tables = [_title(watch, name) for name in links], []
    for margin in MARGIN, 2 * MARGIN:
        target, rows = whole["ddp"].final.loss + margin, []
        for method, run in whole.items():
            times = [_reached(watch.runs.get((name, method)), target, 1, 1) for name in links]
            lr, loss = f"{watch.learning_rates['fast', method]:g}", f"{run.final.loss:.3f}"
            rows.append([METHODS[method].label, lr, loss, _reached(run, target, 0, 0), *times])
        title = f"Seconds to a loss of {target:.3f} (DDP's final loss + {margin:g})."
        title += " The final loss and the steps are those on the fast link:"
        tables.append(_table(title, ["Method", "Learning rate", "Final loss", "Steps", *titles], rows))

    def step_seconds(name: str, method: str) -> float:
        last = watch.runs[name, method].curve[-1]
        return last.seconds / last.step

    rows = []
    for method, run in whole.items():
        traffic = f"{run.traffic():.2f}", f"{run.final.sent / run.final.step:.2f}"
        times = [
            f"{1000 * step_seconds(name, method):.0f}" if (name, method) in watch.runs else "-"
            for name in links
        ]
        rows.append([METHODS[method].label, *traffic, *times])
    title = "Bytes per parameter and step on the fast link, and mean milliseconds per step."
    if ("slow", "ddp-bf16") in watch.runs:
        compute = watch.compute_seconds(watch.scenarios["slow"].case)
        title += (
            f" A step without communication takes {1000 * compute:.0f} ms, so the bf16 hook waits for"
            f" {1 - compute / step_seconds('slow', 'ddp-bf16'):.0%} of its step at {_title(watch, 'slow')}."
        )
    return [*tables, _table(title, ["Method", "Bytes after the start", "Bytes overall", *titles], rows)]


def _disturbance_table(watch: Stopwatch, names: list[str]) -> str:
    rows = []
    for name in names:
        runs = _runs(watch, name)
        for method, run in runs.items():
            ratio = f"{run.final.seconds / runs['ddp'].final.seconds:.2f}" if "ddp" in runs else "-"
            outcome = f"{run.final.seconds:.1f}", ratio, f"{run.final.loss:.3f}", f"{run.steps_taken:.1f}"
            checks = f"{run.cpu_load:.0%}", f"{run.late:.0%}"
            rows.append([_title(watch, name), METHODS[method].label, *outcome, *checks])
    columns = ["Scenario", "Method", "Seconds", "Relative to DDP", "Final loss", "Steps per host"]
    title = f"Whole jobs, with {1000 * watch.pace(names[0]):.0f} ms per forward and backward pass:"
    return _table(title, [*columns, "CPU load", "Late passes"], rows)


def stopwatch_tables(watch: Stopwatch) -> str:
    tables = _link_tables(watch) if ("fast", "ddp") in watch.runs else []
    if names := [name for name in ("undisturbed", *DISTURBANCES) if _runs(watch, name)]:
        tables.append(_disturbance_table(watch, names))
    return "\n".join(tables)


def _draw_panel(axes: Any, runs: dict[str, Run], target: float | None) -> None:
    """Marks where each curve reaches ``target``, or else where it ends, and lists the fastest first."""

    def mark(run: Run) -> tuple[bool, float, float]:
        reached = run.reach(target) if target else None
        return (False, reached[1], target) if reached else (True, run.final.seconds, run.final.loss)

    for method, run in sorted(runs.items(), key=lambda item: mark(item[1])):
        missed, seconds, loss = mark(run)
        outcome = "not reached" if target and missed else f"{seconds:.1f} s"
        ours = method in ("default", "ad-psgd")
        style = {"color": COLORS[method], "zorder": 3 if ours else 2}
        axes.plot(
            [point.seconds for point in run.curve],
            [point.loss for point in run.curve],
            label=f"{METHODS[method].label}: {outcome}",
            linewidth=2.4 if ours else 1.3,
            **style,
        )
        if not (target and missed):
            axes.plot(seconds, loss, "o", markersize=5, **style)
    if target:
        axes.axhline(target, color="0.5", linestyle="--", linewidth=0.8, zorder=1)
        axes.annotate("target", (0.01, target), xycoords=("axes fraction", "data"), va="bottom", color="0.4")
    axes.set_xlim(left=0)
    axes.set_xlabel("Wall time, s")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper right", framealpha=0.9, edgecolor="none", handlelength=1.2)


def _draw(panels: dict[str, dict[str, Run]], target: float | None, path: Path) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context({"svg.hashsalt": "gossamer", "svg.fonttype": "none", "font.size": 9}):
        figure = Figure(figsize=(0.5 + 3.5 * len(panels), 3.6), layout="constrained")
        row = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
        for axes, (title, runs) in zip(row, panels.items()):
            _draw_panel(axes, runs, target)
            axes.set_title(title)
        best = min(run.final.loss for runs in panels.values() for run in runs.values())
        row[0].set(ylabel="Validation loss", ylim=(best - 0.03, best + 0.75))  # omits the first steep drop
        figure.savefig(path.with_suffix(".svg"), metadata={"Date": None})
        figure.savefig(path.with_suffix(".png"), dpi=150)


def draw(watch: Stopwatch, directory: Path) -> None:
    """Plots the loss against wall time in ``time-to-loss`` and ``stragglers``, as SVG and PNG."""
    if ("fast", "ddp") in watch.runs:
        panels = {_title(watch, name): runs for name in LINKS if (runs := _runs(watch, name))}
        panels[_title(watch, "fast")].pop("ddp-bf16", None)  # plain DDP is the baseline there
        _draw(panels, watch.target(), directory / "time-to-loss")
    if panels := {_title(watch, name): runs for name in DISTURBANCES if (runs := _runs(watch, name))}:
        _draw(panels, None, directory / "stragglers")
