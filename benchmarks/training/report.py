"""Formats the results as Markdown tables and figures."""

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .methods import METHODS
from .quality import Quality
from .stopwatch import MARGIN, PAUSE_SECONDS, Run, Stopwatch

LINKS = "very-slow", "slow", "latency", "fast"
DISTURBANCES = "straggler", "pauses"
COLORS = {  # distinguishable with colour blindness
    "default": "#0072b2",
    "balance": "#56b4e9",
    "alone": "#009e73",
    "ad-psgd": "#cc79a7",
    "fragments": "#56b4e9",
    "fp8": "#cc79a7",
    "streaming": "#d55e00",
    "torchft": "#e69f00",
    "hivemind": "#cc79a7",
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


def _rate(megabits: float) -> str:
    return f"{round(megabits, 1):g} Mbit/s" if megabits < 1000 else f"{megabits / 1000:g} Gbit/s"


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


def describe(watch: Stopwatch, name: str) -> str:
    """Returns what distinguishes the hosts and links of a scenario."""
    scenario = watch.scenarios[name]
    if len(scenario.slowdowns) > 1:
        times = " : ".join(f"{slowdown:g}" for slowdown in (1, *scenario.slowdowns))
        return f"Step times of {times}, {_rate(watch.megabits(name))}"
    if scenario.slowdowns:
        return f"One of {scenario.case.peers} hosts at {1 / scenario.slowdowns[0]:.0%} speed"
    if scenario.pause_interval:
        return f"Pauses of {PAUSE_SECONDS:g} s every {scenario.pause_interval:g} s"
    if scenario.paced:
        return "Undisturbed"
    rate = _rate(watch.megabits(name))
    return f"{rate}, {scenario.round_trip_ms:g} ms round trip" if scenario.round_trip_ms else rate


def _seconds_to(run: Run, target: float) -> str:
    reached = run.reach(target)
    return f"{reached[1]:.1f}" if reached else "not reached"


def _link_table(watch: Stopwatch, name: str) -> str:
    target, rows = watch.target(name), []
    for method, run in _runs(watch, name).items():
        lr, option = watch.hyperparameters[name, method]
        reached, last = run.reach(target), run.curve[-1]
        is_whole = last.step == watch.scenarios[name].case.steps
        rows.append(
            {
                "Method": METHODS[method].label,
                "Learning rate": f"{lr:g}",
                "Rank or interval": str(option.value) if option else "-",
                "Seconds": _seconds_to(run, target),
                "Steps": f"{reached[0]:.0f}" if reached else "-",
                f"Seconds to {target + MARGIN:.3f}": _seconds_to(run, target + MARGIN),
                "Final loss": f"{run.final.loss:.3f}" if is_whole else "-",
                "ms per step": f"{1000 * last.seconds / last.step:.0f}",
                "Bytes after the start": f"{run.traffic():.3f}",
                "Bytes overall": f"{run.final.sent / run.final.step:.3f}",
            }
        )
    compute = watch.pace(name) or watch.compute_seconds(watch.scenarios[name].case)
    title = (
        f"{name} ({describe(watch, name)}): time to a loss of {target:.3f} (DDP's final loss + {MARGIN:g})."
        f" Bytes are per parameter and step. A step without communication takes {1000 * compute:.0f} ms."
    )
    return _table(title, list(rows[0]), [list(row.values()) for row in rows])


def _disturbance_table(watch: Stopwatch, name: str) -> str:
    runs, target, rows = _runs(watch, name), watch.target(name), []
    baseline = runs["ddp"].reach(target) if "ddp" in runs else None
    for method, run in runs.items():
        reached = run.reach(target)
        rows.append(
            {
                "Method": METHODS[method].label,
                "Seconds": _seconds_to(run, target),
                "Relative to DDP": f"{reached[1] / baseline[1]:.2f}" if reached and baseline else "-",
                "Seconds of the whole job": f"{run.final.seconds:.1f}",
                "Final loss": f"{run.final.loss:.3f}",
                "Steps per host": f"{run.steps_taken:.1f}",
                "CPU load": f"{run.cpu_load:.0%}",
                "Late passes": f"{run.late:.0%}",
            }
        )
    title = (
        f"{name} ({describe(watch, name)}): time to a loss of {target:.3f} (DDP's final loss + {MARGIN:g})."
        f" A forward and backward pass takes {1000 * watch.pace(name):.0f} ms."
    )
    return _table(title, list(rows[0]), [list(row.values()) for row in rows])


def stopwatch_tables(watch: Stopwatch) -> str:
    """Returns a table for each scenario that has runs."""
    tables = [_link_table(watch, name) for name in (*LINKS, "unequal") if _runs(watch, name)]
    tables += [
        _disturbance_table(watch, name) for name in ("undisturbed", *DISTURBANCES) if _runs(watch, name)
    ]
    return "\n".join(tables)


def _draw_panel(axes: Any, runs: dict[str, Run], target: float) -> None:
    """Marks where each curve reaches ``target``, and lists the fastest first."""

    def mark(run: Run) -> tuple[bool, float, float]:
        reached = run.reach(target)
        return (False, reached[1], target) if reached else (True, run.final.seconds, run.final.loss)

    for method, run in sorted(runs.items(), key=lambda item: mark(item[1])):
        missed, seconds, loss = mark(run)
        outcome = "not reached" if missed else f"{seconds:.1f} s"
        ours = method in ("default", "balance", "ad-psgd")
        style = {"color": COLORS[method], "zorder": 3 if ours else 2}
        axes.plot(
            [point.seconds for point in run.curve],
            [point.loss for point in run.curve],
            label=f"{METHODS[method].label}: {outcome}",
            linewidth=2.4 if ours else 1.3,
            **style,
        )
        if not missed:
            axes.plot(seconds, loss, "o", markersize=5, **style)
    axes.axhline(target, color="0.5", linestyle="--", linewidth=0.8, zorder=1)
    axes.annotate("target", (0.01, target), xycoords=("axes fraction", "data"), va="bottom", color="0.4")
    axes.set_xlim(left=0)
    axes.set_xlabel("Wall time, s")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper right", framealpha=0.9, edgecolor="none", handlelength=1.2)


def _draw(panels: dict[str, dict[str, Run]], target: float, path: Path) -> None:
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


def draw(watch: Stopwatch, directory: Path, links: Sequence[str] = LINKS) -> None:
    """Plots the loss over time in ``time-to-loss``, ``stragglers`` and ``unequal``, as SVG and PNG."""
    for figure, scenarios in ("time-to-loss", links), ("stragglers", DISTURBANCES), ("unequal", ("unequal",)):
        if names := [name for name in scenarios if _runs(watch, name)]:
            panels = {describe(watch, name): _runs(watch, name) for name in names}
            _draw(panels, watch.target(names[0]), directory / figure)
