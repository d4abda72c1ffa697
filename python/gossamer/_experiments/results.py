"""The results of real and simulated runs as data frames."""

from __future__ import annotations

import dataclasses
import functools
import importlib.util
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._core import read_summary, read_yaml
from .._runtime.peer import AVERAGED_PREFIX, StrPath
from .columns import (
    COLUMNS,
    DECLARED,
    EVALUATION_COSTS,
    EXCLUDED,
    JOB_COLUMNS,
    JOINED,
    LOCAL,
    LOGGED,
    PEER_COLUMNS,
    RECORDED,
    SETTING,
    unique_names,
)
from .csv_files import read_csv
from .curves import CurveCache
from .records import mark_joins, read_records

if TYPE_CHECKING:
    import pandas

# Holds the labels that a run's config does not contain, such as the arguments of a simulated function.
LABELS_FILE = "gossamer-labels.json"
# In the output directory of sweeps: the list of the files that they have written, and a folder in trials/.
SWEEP_FILES = ".sweep-files.json"
TRIAL_NAME = re.compile("(unfinished-)?[0-9a-f]{32}")

_TOPOLOGY_CHANGED = "topology_changed"  # logged in each step that has replaced the graph


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Results:
    """The results of one or more runs, returned by ``simulate()``, ``launch()`` and ``results()``.

    All three data frames start with the label columns, which identify a run: ``run``, ``algorithm``,
    ``topology``, ``compression``, ``peers``, ``seed`` and whatever was passed to ``simulate()``. A label with
    the name of a measurement, such as ``steps``, gets the suffix ``_setting``. Unknown values are NaN. Times
    are in seconds, and are virtual for simulated runs. Times and traffic are those of training, and include
    the attempts from which the run has resumed. Columns with the prefix ``job_`` also include the start,
    evaluations, absences and the finish.

    With ``algorithm="custom"``, the label ``algorithm`` is the run's ``name``. If the script has called
    ``set_topology()``, the label ``topology`` ends with ``(changed)``. Means over the peers leave out those
    of ``Gossip.exclude()``, except for times and traffic. The column ``excluded`` of ``peers`` and
    ``metrics`` marks them.

    If a rule has declared the ``bits`` of a message, the label ``compression`` ends with ``declared``, and
    all frames have ``bytes_declared``: the part of ``bytes_sent`` that rests on the rule's word.

    Attributes:
        runs: One row per run: ``steps``, ``seconds``, ``bytes_sent`` (mean per peer), the ``test_loss`` and
            ``accuracy`` that ``join(evaluate=...)`` returned for the averaged model, ``consensus_distance``,
            ``parameters``, ``finished``, ``job_seconds``, ``job_bytes_sent``, ``utilization`` (from 0 to 1),
            ``speed_vs_fastest``, and ``config``, a dict of all settings with dotted keys. The other
            final results of ``evaluate`` follow, with the prefix ``averaged_``. All its results are means
            over the peers. ``steps`` is the largest number that a peer has taken, which in an asynchronous
            run can exceed the job's steps. ``first_step`` is 0, unless the run has resumed without the
            records of its earlier steps. Its times and traffic then count from that step.
        peers: One row per run and ``peer``: ``steps``, its ``step_share`` of all peers' steps, ``rounds``,
            ``seconds``, ``compute_s``, ``wait_s``, ``bytes_sent``, ``bytes_received``, the ``test_loss`` and
            ``accuracy`` of the final local model, its ``distance`` from the averaged model, ``finished``, the
            function's return ``value``, and the separate costs ``evaluation_seconds`` and
            ``evaluation_bytes``. ``job_computing_s``, ``job_waiting_s``, ``job_start_s``,
            ``job_evaluation_s``, ``job_absence_s`` and ``job_finish_s`` add up to the run's ``job_seconds``,
            and come with ``job_bytes_sent``, ``job_bytes_received`` and ``job_micro_batches``. The other
            final results of ``evaluate`` follow.
        metrics: One row per run, ``peer`` and recorded ``step``: ``seconds``, ``loss``, ``bytes_sent``,
            ``consensus_distance``, the other columns of ``peer-*.jsonl``, and every logged scalar. A scalar
            with the name of another column gets the suffix ``_logged``. Values of the averaged model have the
            prefix ``averaged_``. A step in which a name was logged several times has a row for each value.
            If a peer has joined or returned to an elastic run, ``joined`` marks its first record.
        labels: The names of the label columns.
        values: The return values of the function, by run and by the rank of its process. A crashed peer has
            None, and so do the runs of ``results()``. If a peer is a node of several processes, ``peers`` has
            no ``value``.
    """

    runs: pandas.DataFrame
    peers: pandas.DataFrame
    metrics: pandas.DataFrame
    labels: tuple[str, ...] = ()
    values: list[Any] = dataclasses.field(default_factory=list)

    @property
    def curves(self) -> pandas.DataFrame:
        """The means over the peers, with one row per run and step. ``gossamer.plot`` draws this table.

        The labels are followed by ``seed``, ``step``, ``seconds``, ``bytes_sent``, the training ``loss``, the
        ``test_loss`` and ``accuracy`` of the averaged model, ``local_test_loss`` and ``local_accuracy`` (what
        the peers logged as ``test_loss`` and ``accuracy``), ``consensus_distance`` and all other metrics.
        Each test result of the local models also has its standard deviation, minimum and maximum over the
        peers, as in ``local_accuracy_std``, ``local_accuracy_min`` and ``local_accuracy_max``.
        ``final`` marks the row with the final results. Where only some peers have measured their local model,
        the others count with their previous value.

        Each run begins with its ``first_step``. ``seconds`` is the time at which the last peer has completed
        the step. In an asynchronous run, a row has each peer's state at that time, interpolated between its
        records, and ``step`` is the mean of their counts of the job's steps.
        """
        return self._cache.get(self.runs, self.peers, self.metrics, list(self.labels))

    @functools.cached_property
    def _cache(self) -> CurveCache:
        return CurveCache()

    def assign(self, **labels: Any) -> Results:
        """Returns a copy with further or changed labels, such as ``method="ours"``. Values are scalars."""
        frames = self.runs, self.peers, self.metrics
        measured = {name for columns in (*frames, COLUMNS) for name in columns} - {"seed", *self.labels}
        names = unique_names(labels, measured, SETTING)
        labels = {names[name]: value for name, value in labels.items()}
        runs, peers, metrics = (frame.assign(**labels) for frame in frames)
        return Results(runs, peers, metrics, (*self.labels, *labels), self.values)._with_labels_first()

    @staticmethod
    def concat(results: Iterable[Results]) -> Results:
        """Combines the results of several runs. Labels that a run lacks are NaN."""
        import pandas

        parts = list(results)
        runs = pandas.concat([part.runs for part in parts], ignore_index=True)
        peers = pandas.concat([part.peers for part in parts], ignore_index=True)
        metrics = pandas.concat([part.metrics for part in parts], ignore_index=True)
        labels = tuple(label for part in parts for label in part.labels)
        values = [value for part in parts for value in part.values]
        return Results(runs, peers, metrics, labels, values)._with_labels_first()

    def _with_labels_first(self) -> Results:
        labels = tuple(dict.fromkeys(self.labels))
        runs, peers, metrics = (
            frame[list(dict.fromkeys([*labels, *frame.columns]))]
            for frame in (self.runs, self.peers, self.metrics)
        )
        return Results(runs, peers, metrics, labels, self.values)

    def __repr__(self) -> str:
        return str(self.runs.drop(columns="config").to_string(index=False, max_rows=60, line_width=120))

    def _repr_html_(self) -> str:
        return str(self.runs.drop(columns="config").to_html(index=False, max_rows=60))


def results(directory: StrPath) -> Results:
    """Loads the settings, metrics and final results of runs, including those that are still in progress.

    Args:
        directory: The output directory of a run, or a directory that contains runs at any depth. Their
            paths within it become the label ``run``. The runs of a sweep are labelled with its axes.

    Raises:
        FileNotFoundError: The directory contains no run.
        ImportError: pandas is not installed.
    """
    require_pandas("results()")
    root = Path(directory)
    if is_sweep(root):
        finished = read_sweep(root).dropna(subset="directory").query("final")
        return Results.concat(
            read_run(root / row["directory"], row["directory"]).assign(**row.loc[:"seed"])
            for _, row in finished.iterrows()
        )
    runs = []
    for run in _find_runs(root):
        if run == root:
            name = root.resolve().name
        else:
            name = run.relative_to(root).as_posix()
        runs.append(read_run(run, name))
    if not runs:
        raise FileNotFoundError(f"no peer-*.jsonl in or below {root}; pass the output directory of a run")
    return Results.concat(runs)


def is_sweep(directory: Path) -> bool:
    """Returns whether ``sweep()`` has written its table to a directory, whose other files may be a user's."""
    has_trials = any(TRIAL_NAME.fullmatch(path.name) for path in directory.glob("trials/*"))
    return (directory / "results.csv").exists() and (has_trials or (directory / SWEEP_FILES).exists())


def read_sweep(directory: Path) -> pandas.DataFrame:
    """Returns the table that ``sweep()`` wrote."""
    read = functools.partial(read_csv, directory / "results.csv")
    rows = read(low_memory=False)
    # A label such as "1.10" only looks like a number, and differs from "1.1".
    for axis, texts in read(usecols=range(rows.columns.get_loc("seed")), dtype=str).items():
        if (rows[axis].map(str) != texts).any():
            rows[axis] = texts
    return rows


def require_pandas(caller: str) -> None:
    """Raises ImportError unless pandas is installed, which ``read_run()`` needs."""
    if not importlib.util.find_spec("pandas"):
        raise ImportError(f"gossamer.{caller} requires pandas; run `pip install pandas`")


def read_run(directory: Path, name: str, values: Mapping[int, Any] | None = None) -> Results:
    """Reads an output directory. ``values`` holds the return values by rank."""
    import pandas

    summary = json.loads(read_summary(str(directory)), object_hook=_decode_numbers)
    config = _read_config(directory / "run.yaml")
    by_rank = {peer["peer"]: peer for peer in summary["peers"]}
    size = _count_peers(config, by_rank)
    labels = {
        "run": name,
        "algorithm": summary["algorithm"],
        "topology": summary["topology"],
        "compression": summary["codec"],
        "peers": size,
        "seed": summary["seed"],
    }
    run = _run_totals(summary, config)
    values = values or {}
    processes = max(size, max(values, default=-1) + 1)
    peers = _peer_totals(summary, size, values if processes == size else {})

    reserved = {*labels, *LOCAL.values(), "final", JOINED}  # columns of the curves
    metrics = read_records((directory / f"peer-{rank}.jsonl" for rank in range(size)), reserved)
    metrics = mark_joins(metrics, directory / "incidents.jsonl")
    for cost in EVALUATION_COSTS:
        totals = metrics.groupby("peer")[cost].sum() if cost in metrics else {}
        peers[cost] = peers.peer.map(totals).fillna(0.0)

    # The final results of the script's own `evaluate` function.
    taken = {*reserved, *peers.columns, *COLUMNS, *RECORDED}
    finals = pandas.DataFrame([by_rank.get(rank, {}).get("scalars", {}) for rank in range(size)])
    peers = peers.join(finals.rename(columns=unique_names(finals, taken, LOGGED)))
    counted = finals[~peers[EXCLUDED]]
    run |= {column: counted[column].mean() for column in finals if column.startswith(AVERAGED_PREFIX)}

    arguments = json.loads(_read_text(directory / LABELS_FILE) or "{}")
    if "topology" in arguments and _TOPOLOGY_CHANGED in metrics:  # the summary's own label says so already
        arguments["topology"] = f"{arguments['topology']} (changed)"
    labels |= arguments
    if DECLARED in metrics:
        run[DECLARED] = peers[DECLARED].mean() if DECLARED in peers else math.nan
        codec = labels["compression"]
        labels["compression"] = "declared" if codec == "none" else f"{codec} and declared"
    by_process = [values.get(rank) for rank in range(processes)]
    return Results(pandas.DataFrame([run]), peers, metrics, values=by_process).assign(**labels)


def without_run(values: Mapping[int, Any]) -> Results:
    """Returns the results of a function that has not joined a run. ``values`` are those of all ranks."""
    import pandas

    peers = _peer_totals({"peers": []}, len(values), values).assign(finished=True)
    runs = pandas.DataFrame([{"finished": True, "config": {}}])
    by_process = [values[rank] for rank in range(len(values))]
    return Results(runs, peers, pandas.DataFrame(), values=by_process).assign(peers=len(values))


def has_records(directory: Path) -> bool:
    """Returns whether the run in an output directory has recorded a step."""
    return any(file.stat().st_size for file in directory.glob("peer-*.jsonl"))


def _run_totals(summary: dict[str, Any], config: dict[str, Any]) -> dict[str, Any]:
    """Returns the row of ``Results.runs`` for the contents of a summary.json."""
    import pandas

    job = summary.get("job", {})
    bytes_by_machine = [machine["bytes_sent"] for machine in job.get("machines", [])]
    return {
        "steps": max((peer["steps"] for peer in summary["peers"]), default=0),
        "first_step": summary.get("first_step", 0),
        "seconds": summary["wall_s"],
        "bytes_sent": summary["bytes_sent_per_peer"],
        "test_loss": summary["mean_model"]["loss"],
        "accuracy": summary["mean_model"]["accuracy"],
        "consensus_distance": summary["consensus_distance"],
        "parameters": summary["parameters"] or math.nan,
        "finished": summary.get("ended", True),
        "job_seconds": job.get("wall_s", math.nan),
        "job_bytes_sent": pandas.Series(bytes_by_machine, dtype=float).mean(),
        "utilization": job.get("utilization", math.nan),
        "speed_vs_fastest": job.get("speed_vs_fastest", math.nan),
        "config": config,
    }


def _peer_totals(summary: dict[str, Any], size: int, values: Mapping[int, Any]) -> pandas.DataFrame:
    """Returns the rows of ``Results.peers``. A peer that is missing from the summary has NaN."""
    import pandas

    by_rank = {peer["peer"]: peer for peer in summary["peers"]}
    machines = {machine["peer"]: machine for machine in summary.get("job", {}).get("machines", [])}
    has_ended = summary.get("ended", True)
    records = []
    for rank in range(size):
        reported = by_rank.get(rank, {})
        machine = machines.get(rank, {})
        columns = {column: reported.get(key, math.nan) for column, key in PEER_COLUMNS.items()}
        columns |= {column: machine.get(key, math.nan) for column, key in JOB_COLUMNS.items()}
        columns["finished"] = has_ended and rank in by_rank
        columns[EXCLUDED] = reported.get(EXCLUDED, False)
        records.append({"peer": rank, **columns})

    peers = pandas.DataFrame(records)
    peers["value"] = pandas.Series([None] * size, dtype=object)
    for rank, value in values.items():
        peers["value"].array[rank] = value  # other ways of assigning would unpack lists and arrays
    return peers


def _count_peers(config: dict[str, Any], ranks: Iterable[int]) -> int:
    peers = config.get("topology.peers")
    if isinstance(peers, list):
        return len(peers)
    return peers or max(ranks, default=-1) + 1


def _find_runs(directory: Path) -> Iterator[Path]:
    """Does not look inside a run, whose subdirectories hold its checkpoints and earlier attempts."""
    files = list(directory.glob("peer-*.jsonl"))
    if (files and (directory / "summary.json").exists()) or has_records(directory):
        yield directory
    elif not files:
        for child in sorted(directory.iterdir()):
            if child.is_dir():
                yield from _find_runs(child)


def _read_config(file: Path) -> dict[str, Any]:
    return dict(_flatten(read_yaml(str(file)) or {})) if file.exists() else {}


def _read_text(file: Path) -> str:
    return file.read_text(encoding="utf-8") if file.exists() else ""


def _decode_numbers(row: dict[str, Any]) -> dict[str, Any]:
    decoded = dict(row)
    for key, value in row.items():
        if value is None:
            decoded[key] = math.nan
        elif value in ("Infinity", "-Infinity"):
            decoded[key] = float(value)
    return decoded


def _flatten(section: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in section.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
