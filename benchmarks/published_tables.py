"""Writes the figures of published.json into the documentation. Run it as a module after changing a table.

A page marks each place with `<!-- figures: NAME -->` and `<!-- end of figures -->`.
"""

import itertools
import json
import math
import re
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .projections import markdown_table

Results = dict[str, Any]
Row = dict[str, Any]

ROOT = Path(__file__).resolve().parents[1]
RESULTS_FILE = ROOT / "benchmarks/published.json"
PAGES = ROOT / "README.md", ROOT / "docs/concepts/benchmark.md"
PLACE = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end of figures -->)", re.S)
SITUATIONS = {"slow": "A slow link, {}", "fast": "A fast link, {}", "straggler": "{}"}
# The rows of benchmarks/simulate.py that compare CPU times with those of a stacked script.
SIMULATIONS = {
    "ring": "A ring",
    "pairs": "Random pairs",
    "complete": "The complete graph",
    "choco-sgd": "CHOCO-SGD with top-k on a ring",
    "ad-psgd": "AD-PSGD, against synchronous pairs",
    "mixer-torus": "An MLP-Mixer on a torus",
    "rule-d-psgd": "D-PSGD as a rule, on a ring",
    "rule-tracking": "Gradient tracking as a rule, on a ring",
}


def median_seconds(row: Row) -> float:
    """Returns the median time to the target. A seed that has missed it counts as the slowest."""
    return float(statistics.median(math.inf if each is None else each for each in row["seconds"]))


def format_seconds(row: Row) -> str:
    seconds = median_seconds(row)
    return f"{seconds:.1f} s" if math.isfinite(seconds) else "not reached"


def situation(row: Row) -> str:
    return SITUATIONS[row["scenario"]].format(row["situation"])


def steps_of_ddp(row: Row) -> float | None:
    """Interpolates the length of the schedule with which DDP ends at the default's loss, if any does."""
    target = statistics.mean(row["default"])
    if target <= row["schedules"][0][1]:
        return float(row["steps"])
    for (longer, lower), (shorter, higher) in itertools.pairwise(row["schedules"]):
        if lower < target <= higher:
            return float(longer + (shorter - longer) * (target - lower) / (higher - lower))
    return None


def additional_steps(row: Row) -> str:
    steps = steps_of_ddp(row)
    percent = 100 * (row["steps"] / (steps or row["schedules"][-1][0]) - 1)
    return f"{percent:.0f} %" if steps else f"over {percent:.0f} %"


def machine(results: Results) -> str:
    text = "The figures describe commit `{commit}`, with PyTorch {torch} on {cores} cores of an {processor}."
    return text.format_map(results["machine"])


def times(results: Results) -> str:
    rows = []
    for row in results["times"]:
        reached = [step for step in row["steps"] if step is not None]
        seeds = ", ".join("-" if seconds is None else f"{seconds:.1f}" for seconds in row["seconds"])
        rows.append(
            {
                "Situation": situation(row),
                "Method": row["label"],
                "Learning rate": f"{row['lr']:g}",
                "Steps": round(statistics.mean(reached)) if reached else "-",
                "Median time": format_seconds(row),
                "Each seed": seeds,
            }
        )
    return markdown_table(rows)


def quality(results: Results) -> str:
    rows = []
    for row in results["quality"]:
        gaps = [ours - ddp for ours, ddp in zip(row["default"], row["ddp"], strict=True)]
        spread = f"{statistics.mean(gaps):+.3f} ({min(gaps):+.3f} to {max(gaps):+.3f})"
        rows.append(
            {
                "Case": f"`{row['case']}`",
                "Peers": row["peers"],
                "Steps": row["steps"],
                "DDP's loss": statistics.mean(row["ddp"]),
                "Default minus DDP (range of seeds)": spread,
                "Additional steps": additional_steps(row),
            }
        )
    return markdown_table(rows)


def more_steps(results: Results) -> str:
    """Repeats the last column of the table of quality, for readers who look only at the projections."""
    return "\n".join(
        f"- {additional_steps(row)} more steps than DDP for `{row['case']}` on {row['peers']} peers"
        for row in results["quality"]
    )


def step(results: Results) -> str:
    columns = {
        "plain_us": "Without communication",
        "ddp_added_us": "DDP adds",
        "gossamer_added_us": "The default adds",
    }
    runs = results["step"]["runs"]
    row = {title: f"{statistics.median(run[key] for run in runs):.0f} µs" for key, title in columns.items()}
    return markdown_table([row | {"Ratio": f"{results['step']['median_ratio']:.2f}"}])


def simulation(results: Results) -> str:
    measured = {row["name"]: row for row in results["simulation"]}
    rows = []
    for name, title in SIMULATIONS.items():
        row = measured[name]
        rows.append(
            {
                "Run": title,
                "Peers": f"{row['peers']:,}",
                "Steps": row["steps"],
                "`simulate()`": f"{row['ours']:.2f} s",
                "Stacked script": f"{row['alternative']:.2f} s",
                "Ratio (range)": f"{row['ratio']:.2f} ({min(row['ratios']):.2f} to {max(row['ratios']):.2f})",
            }
        )
    names = "cores", "memory", "mlp-128", "own-rule", "overhead"
    cores, memory, task, own_rule, overhead = (measured[name] for name in names)
    return (
        f"{markdown_table(rows)}\n\n"
        f"On the ring, two cores need {cores['ratio']:.2f} of one core's wall time."
        f" {memory['peers']:,} peers train the MLP in {memory['ours']:.1f} GB.\n\n"
        "A training function needs a thread and a PyTorch step for each peer. Its CPU time is:\n\n"
        f"- {1 / task['ratio']:.1f} times that of a task, on a ring of {task['peers']} peers\n"
        f"- {own_rule['ratio']:.1f} times that of a plain loop over the models, if it mixes them by itself\n"
        f"- {overhead['ratio']:.2f} times that of training small CNNs without any communication"
    )


def projections(results: Results) -> str:
    """Has a row for each model and situation, and a column for each number of nodes."""
    rows: dict[tuple[str, ...], Row] = {}
    for cell in results["projections"]["Seconds per step"]:
        labels = {name: cell[name] for name in ("Model", "Network", "Step times")}
        row = rows.setdefault(tuple(labels.values()), labels)
        row[f"{cell['Nodes']} nodes"] = f"{cell['Ratio']:.2f} of {cell['All-reduce, bf16']:.3f} s"
    return markdown_table(list(rows.values()))


def headlines(results: Results) -> str:
    """Compares Gossamer with the fastest alternative in each situation."""
    rows = []
    for _, group in itertools.groupby(results["times"], key=lambda row: row["scenario"]):
        ours, *others = group
        best = min(others, key=median_seconds)
        rows.append((situation(ours), format_seconds(ours), f"{best['label']}: {format_seconds(best)}"))
    [ring] = [row for row in results["simulation"] if row["name"] == "ring"]
    script = f"A stacked `vmap` script: {ring['alternative']:.1f} s"
    rows.append((f"Simulating {ring['peers']:,} peers", f"{ring['ours']:.1f} s", script))
    titles = "Situation", "Gossamer", "Fastest alternative"
    return markdown_table([dict(zip(titles, row, strict=True)) for row in rows])


TABLES: dict[str, Callable[[Results], str]] = {
    table.__name__: table
    for table in (machine, times, quality, more_steps, step, simulation, projections, headlines)
}


def with_figures(page: str, results: Results) -> str:
    return PLACE.sub(lambda place: f"{place[1]}\n{TABLES[place[2]](results)}\n\n{place[3]}", page)


def update_pages() -> None:
    results = json.loads(RESULTS_FILE.read_text())
    for path in PAGES:
        path.write_text(with_figures(path.read_text(), results))


if __name__ == "__main__":
    update_pages()
