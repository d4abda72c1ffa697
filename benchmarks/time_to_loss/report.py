"""Formats the results as Markdown tables and an SVG figure."""

import itertools
import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from .methods import METHODS

MARGINS = (0.05, 0.15)  # the target losses, above DDP's final loss


@dataclass
class Result:
    """The measurements of one method at its best learning rate."""

    trials: dict[float, float]  # final loss of the first seed, by learning rate
    losses: list[float]  # final loss by seed
    curve: list[tuple[float, float]]  # step and mean loss
    bytes: float  # per step and rank
    mib: float
    timings: dict[str, list[float]] = field(default_factory=dict)  # seconds per step, by scenario and run

    @property
    def seconds(self) -> dict[str, float]:
        """The median time per step, by scenario."""
        return {scenario: statistics.median(runs) for scenario, runs in self.timings.items()}


def steps_to_target(curve: list[tuple[float, float]], target: float) -> float | None:
    """Returns the interpolated step at which the loss first reaches ``target``, or None."""
    if curve[0][1] <= target:
        return curve[0][0]
    for (start, before), (end, after) in itertools.pairwise(curve):
        if after <= target:
            return start + (end - start) * (before - target) / (before - after)
    return None


def _table(title: str, columns: list[str], rows: Iterable[list[str]]) -> str:
    lines = [["Method", *columns], ["---"] * (len(columns) + 1), *rows]
    return f"{title}\n\n" + "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _scenario_table(title: str, cells: dict[str, dict[str, str]]) -> str:
    scenarios = list(cells["ddp"])
    rows = [[METHODS[name].label, *(row.get(key, "-") for key in scenarios)] for name, row in cells.items()]
    return _table(title, scenarios, rows)


def _times_to_target(result: Result, target: float) -> dict[str, str]:
    steps = steps_to_target(result.curve, target)
    return {key: f"{steps * value:.1f}" if steps else "not reached" for key, value in result.seconds.items()}


def _step_times(result: Result) -> dict[str, str]:
    return {
        key: f"{1000 * result.seconds[key]:.1f} ({1000 * min(runs):.0f} to {1000 * max(runs):.0f})"
        for key, runs in result.timings.items()
    }


def format_tables(results: dict[str, Result]) -> str:
    """Returns the tables. ``results`` must include DDP, which defines the targets."""
    ddp, tables, costs, trials = results["ddp"], [], [], []
    for margin in MARGINS:
        target = ddp.curve[-1][1] + margin
        times = {name: _times_to_target(result, target) for name, result in results.items()}
        tables.append(
            _scenario_table(f"Seconds to a loss of {target:.3f} (DDP's final loss + {margin}):", times)
        )
    times = {name: _step_times(result) for name, result in results.items()}
    tables.append(_scenario_table("Milliseconds per step, median and range:", times))
    rates = sorted({lr for result in results.values() for lr in result.trials})
    for name, result in results.items():
        label = METHODS[name].label
        loss = f"{result.curve[-1][1]:.3f} ({min(result.losses):.3f} to {max(result.losses):.3f})"
        costs.append(
            [
                label,
                loss,
                f"{result.bytes / 1000:.1f}",
                f"{ddp.bytes / result.bytes:.1f}",
                f"{result.mib:.0f}",
            ]
        )
        trials.append([label, *(f"{result.trials[lr]:.3f}" if lr in result.trials else "-" for lr in rates)])
    columns = ["Final loss (range of seeds)", "kB per step and rank", "Reduction", "Peak MiB, wide model"]
    tables.append(_table("Quality, traffic and memory:", columns, costs))
    tables.append(
        _table("Final loss of the first seed, by learning rate:", [f"{lr:g}" for lr in rates], trials)
    )
    return "\n".join(tables)


def draw(results: dict[str, Result], path: Path) -> None:
    """Plots the loss against time, with one panel per scenario other than the unthrottled one."""
    import matplotlib
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    matplotlib.rcParams.update({"svg.hashsalt": "gossamer", "svg.fonttype": "none", "font.size": 9})
    scenarios = [name for name in results["ddp"].seconds if name != "unthrottled"] or ["unthrottled"]
    final = results["ddp"].curve[-1][1]
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    panels = figure.subplots(1, len(scenarios), sharey=True, squeeze=False)[0]
    lines = {}
    for panel, scenario in zip(panels, scenarios):
        for index, (name, result) in enumerate(results.items()):
            if scenario in result.seconds:
                x, y = zip(*((step * result.seconds[scenario], loss) for step, loss in result.curve))
                style, width = ("-", 2) if METHODS[name].package == "gossamer" else ("--", 1.2)
                lines[METHODS[name].label] = panel.plot(x, y, style, color=f"C{9 - index}", lw=width)[0]
        lines["target"] = panel.axhline(final + MARGINS[0], color="black", lw=0.8, ls=":")
        panel.set(title=scenario, xlabel="seconds", xscale="log", ylim=(final - 0.03, final + 0.4))
        panel.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
        panel.xaxis.set_major_formatter("{x:g}")
        panel.xaxis.set_minor_formatter("")
        panel.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("validation loss")
    figure.legend(list(lines.values()), list(lines), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, metadata={"Date": None})
