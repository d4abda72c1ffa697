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

from .additional_steps import additional_steps, gap, longest_run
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
    "straggler-torus": "A torus with a straggler, slow links and momentum",
    "attention-racks": "Self-attention on an exponential graph, in racks",
    "rule-d-psgd": "D-PSGD as a rule, on a ring",
    "rule-tracking": "Gradient tracking as a rule, on a ring",
    "transformer": "A transformer",
    "loop-transformer": "A transformer without `vmap`, against a plain loop",
}
# Its rows that compare a tuned preset with the published algorithm are named tuned-PRESET-CLUSTER.
PRESETS = {"default": "The default", "d-psgd": "D-PSGD", "choco-sgd": "CHOCO-SGD"}
CLUSTERS = {"256": "256 peers", "1024": "1,024 peers", "racks": "256 peers in racks"}


def median_seconds(row: Row) -> float:
    """Returns the median time to the target. A seed that has missed it counts as the slowest."""
    return float(statistics.median(math.inf if each is None else each for each in row["seconds"]))


def format_seconds(row: Row) -> str:
    seconds = median_seconds(row)
    return f"{seconds:.1f} s" if math.isfinite(seconds) else "not reached"


def situation(row: Row) -> str:
    return SITUATIONS[row["scenario"]].format(row["situation"])


def machine(results: Results) -> str:
    sections: dict[str, list[str]] = {}
    for part, about in results["machines"].items():
        text = "commit `{commit}`, with PyTorch {torch} on {cores} cores of an {processor}".format_map(about)
        sections.setdefault(text, []).append(f"`{part}`")
    return "\n".join(f"- {', '.join(parts)}: {text}" for text, parts in sections.items())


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


def format_gap(row: Row) -> str:
    gaps = [ours - ddp for ours, ddp in zip(row["default"], row["ddp"], strict=True)]
    spread = f" ({min(gaps):+.3f} to {max(gaps):+.3f})" if len(gaps) > 1 else ""
    return f"{statistics.mean(gaps):+.3f}{spread}"


def quality(results: Results) -> str:
    rows = [
        {
            "Case": f"`{row['case']}`",
            "Peers": row["peers"],
            "Steps": row["steps"],
            "DDP's loss": statistics.mean(row["ddp"]),
            "Default minus DDP (range of seeds)": format_gap(row),
            "Additional steps": additional_steps(row),
        }
        for row in results["quality"]
    ]
    return markdown_table(rows)


def scaling(results: Results) -> str:
    """Has a row for each case, kind of hops and length, and a column for each number of peers."""
    columns = {f"{peers} peers": "" for peers in sorted({row["peers"] for row in results["scaling"]})}
    rows: dict[tuple[Any, ...], Row] = {}
    for cell in results["scaling"]:
        labels = {"Case": f"`{cell['case']}`", "Hops": cell["hops"], "Steps": f"{cell['steps']:,}"}
        first = labels | {"Seeds": len(cell["ddp"]), "DDP's loss": statistics.mean(cell["ddp"])} | columns
        row = rows.setdefault((*labels.values(), first["Seeds"]), first)
        row[f"{cell['peers']} peers"] = f"{gap(cell):+.3f}, {additional_steps(cell)}"
    return markdown_table(list(rows.values()))


def overlap(results: Results) -> str:
    rows = [
        {
            "Blocking hops take": f"{row['exchange']:.2g}",
            "DDP in bf16": f"{row['ddp']:.2f}",
            "Blocking": f"{row['blocking']:.2f}",
            "Delayed": f"{row['delayed']:.2f}",
            "The default": f"{row['default']:.2f}, {'blocking' if row['blocks'] else 'delayed'}",
        }
        for row in results["overlap"]
    ]
    return markdown_table(rows)


def spice(results: Results) -> str:
    rows = [
        {"Peers": row["peers"]}
        | {
            title: f"{row[method]['loss']:.3f}, {row[method]['bytes']:.2f} bytes"
            for method, title in {"ddp": "DDP", "default": "The default", "spice": "SPICE"}.items()
        }
        | {"SPICE's rate and momentum": f"{row['spice']['lr']:g}, {row['spice']['momentum']:g}"}
        for row in results["spice"]
    ]
    return markdown_table(rows)


def more_steps(results: Results) -> str:
    """Says which of the runs on many peers the projections use."""
    rows = []
    for hops in "blocking", "delayed":
        runs = {nodes: longest_run(results["scaling"], hops, nodes) for nodes in (8, 32, 128)}
        cells = {
            f"{nodes} nodes": f"{additional_steps(run)}, from {run['steps']:,} steps"
            for nodes, run in runs.items()
        }
        rows.append({"Additional steps": f"With {hops} hops"} | cells)
    return markdown_table(rows)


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


def tuned_simulation(results: Results) -> str:
    ratios = {row["name"]: row["ratio"] for row in results["simulation"]}
    rows = [
        {"Tuned preset": title}
        | {heading: f"{ratios[f'tuned-{preset}-{cluster}']:.1f}" for cluster, heading in CLUSTERS.items()}
        for preset, title in PRESETS.items()
    ]
    return markdown_table(rows)


def projections(results: Results) -> str:
    """Has a row for each model and situation, and a column for each number of nodes."""
    rows: dict[tuple[str, ...], Row] = {}
    for cell in results["projections"]["Seconds per step, and times to a loss"]:
        labels = {name: cell[name] for name in ("Model", "Network", "Step times")}
        row = rows.setdefault(tuple(labels.values()), labels)
        row[f"{cell['Nodes']} nodes"] = f"{cell['Ratio']:.2f}, {cell['Plan'].lower()}"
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
    for table in (
        machine,
        times,
        quality,
        scaling,
        overlap,
        spice,
        more_steps,
        step,
        simulation,
        tuned_simulation,
        projections,
        headlines,
    )
}


def with_figures(page: str, results: Results) -> str:
    return PLACE.sub(lambda place: f"{place[1]}\n{TABLES[place[2]](results)}\n\n{place[3]}", page)


def update_pages() -> None:
    results = json.loads(RESULTS_FILE.read_text())
    for path in PAGES:
        path.write_text(with_figures(path.read_text(), results))


if __name__ == "__main__":
    update_pages()
