"""The results of real and simulated runs as data frames."""

from __future__ import annotations

import dataclasses
import importlib.util
import itertools
import json
import math
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._core import read_summary
from .._runtime.peer import AVERAGED_PREFIX, StrPath

if TYPE_CHECKING:
    import pandas

# Holds the labels that a run's config does not contain, such as the arguments of a simulated function.
LABELS_FILE = "labels.json"

PROGRESS = ("step", "seconds", "bytes_sent")
METRICS = ("loss", "test_loss", "accuracy", "local_test_loss", "local_accuracy", "consensus_distance")
# The columns before `seed` identify the settings of a run.
COLUMNS = ("seed", *PROGRESS, *METRICS, "final", "tuned", "error", "directory")

_BATCH_SHARE = "batch_share"  # with `balance`: the weight of a peer's loss in the mean
_EXCLUDED = "excluded"
_TOPOLOGY_CHANGED = "topology_changed"  # logged in each step that has replaced the graph
_LOCAL = {"test_loss": "local_test_loss", "accuracy": "local_accuracy"}
_AVERAGED = {f"{AVERAGED_PREFIX}{name}": name for name in _LOCAL}
_COUNTERS = ("round", "epoch", "bytes_received")
_EVALUATION_COSTS = ["evaluation_seconds", "evaluation_bytes"]
_TIME_WINDOWS = 20

# Columns of `Results.peers`, and their keys in summary.json.
_PEER_COLUMNS = {
    "steps": "steps",
    "step_share": "step_share",
    "rounds": "rounds",
    "seconds": "wall_s",
    "compute_s": "compute_s",
    "wait_s": "wait_s",
    "bytes_sent": "bytes_sent",
    "bytes_received": "bytes_received",
    "test_loss": "loss",
    "accuracy": "accuracy",
    "distance": "distance",
}
# Further columns, and their keys in a machine's account of the whole job.
_JOB_COLUMNS = {
    f"job_{key}": key
    for key in (
        *("computing_s", "waiting_s", "start_s", "evaluation_s", "absence_s", "finish_s"),
        *("bytes_sent", "bytes_received", "micro_batches"),
    )
}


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

    Attributes:
        runs: One row per run: ``steps``, ``seconds``, ``bytes_sent`` (mean per peer), the ``test_loss`` and
            ``accuracy`` that ``join(evaluate=...)`` returned for the averaged model, ``consensus_distance``,
            ``parameters``, ``finished``, ``job_seconds``, ``job_bytes_sent``, ``utilization`` (from 0 to 1),
            ``speed_vs_fastest``, and ``config``, a dict of all settings with dotted keys. The other
            final results of ``evaluate`` follow, with the prefix ``averaged_``. All its results are means
            over the peers.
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
        ``final`` marks the row with the final results. Where only some peers have measured their local model,
        the others count with their previous value. Asynchronous runs have one row per time window.
        """
        return curves(self)

    def assign(self, **labels: Any) -> Results:
        """Returns a copy with further or changed labels, such as ``method="ours"``. Values are scalars."""
        frames = self.runs, self.peers, self.metrics
        measured = {name for frame in frames for name in frame.columns} - set(self.labels)
        labels = {unique_name(name, measured, "_setting"): value for name, value in labels.items()}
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
        ImportError: pandas or PyYAML is not installed.
    """
    require_pandas("results()")
    root = Path(directory)
    if (root / "trials").is_dir():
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


def read_sweep(directory: Path) -> pandas.DataFrame:
    """Returns the table that ``sweep()`` wrote."""
    import pandas

    return pandas.read_csv(directory / "results.csv", keep_default_na=False, na_values=[""])


def require_pandas(caller: str) -> None:
    """Raises ImportError unless the packages that ``read_run()`` needs are installed."""
    if not all(map(importlib.util.find_spec, ["pandas", "yaml"])):
        raise ImportError(f"gossamer.{caller} requires pandas and PyYAML; run `pip install pandas pyyaml`")


def read_run(directory: Path, name: str, values: Mapping[int, Any] | None = None) -> Results:
    """Reads an output directory. ``values`` holds the return values by rank."""
    import pandas
    import yaml

    summary = json.loads(read_summary(str(directory)), object_hook=_decode_numbers)
    config = dict(_flatten(yaml.safe_load(_read_text(directory / "run.yaml")) or {}))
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

    reserved = {*labels, *_LOCAL.values(), "final", _EXCLUDED}  # columns of the curves
    rows: list[dict[str, Any]] = []
    for rank in range(size):
        rows += _read_rows(directory / f"peer-{rank}.jsonl", reserved)
    metrics = pandas.DataFrame(rows)
    for cost in _EVALUATION_COSTS:
        totals = metrics.groupby("peer")[cost].sum() if cost in metrics else {}
        peers[cost] = peers.peer.map(totals).fillna(0.0)

    # The final results of the script's own `evaluate` function.
    taken = {*reserved, *peers.columns, *COLUMNS, *_COUNTERS}
    finals = pandas.DataFrame([by_rank.get(rank, {}).get("scalars", {}) for rank in range(size)])
    peers = peers.join(finals.rename(columns=lambda column: unique_name(column, taken, "_logged")))
    counted = finals[~peers[_EXCLUDED]]
    run |= {column: counted[column].mean() for column in finals if column.startswith(AVERAGED_PREFIX)}

    arguments = json.loads(_read_text(directory / LABELS_FILE) or "{}")
    if "topology" in arguments and _TOPOLOGY_CHANGED in metrics:  # the summary's own label says so already
        arguments["topology"] = f"{arguments['topology']} (changed)"
    by_process = [values.get(rank) for rank in range(processes)]
    return Results(pandas.DataFrame([run]), peers, metrics, values=by_process).assign(**labels | arguments)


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
        columns = {column: reported.get(key, math.nan) for column, key in _PEER_COLUMNS.items()}
        columns |= {column: machine.get(key, math.nan) for column, key in _JOB_COLUMNS.items()}
        columns["finished"] = has_ended and rank in by_rank
        columns[_EXCLUDED] = reported.get(_EXCLUDED, False)
        records.append({"peer": rank, **columns})

    peers = pandas.DataFrame(records)
    peers["value"] = pandas.Series([None] * size, dtype=object)
    for rank, value in values.items():
        peers["value"].array[rank] = value  # other ways of assigning would unpack lists and arrays
    return peers


def unique_name(name: str, taken: Container[str], suffix: str) -> str:
    """Returns the name of a column, with ``suffix`` if another column has that name."""
    if name in taken:
        return f"{name}{suffix}"
    return name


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


def _read_text(file: Path) -> str:
    return file.read_text() if file.exists() else ""


def _read_rows(file: Path, reserved: set[str]) -> Iterator[dict[str, Any]]:
    for line in _read_text(file).split("\n")[:-1]:  # a live run may be writing the last line
        row = json.loads(line, object_hook=_decode_numbers)
        row.pop("logged_only", None)
        row.setdefault(_EXCLUDED, False)
        scalars, earlier = row.pop("scalars", {}), row.pop("earlier", {})
        taken = reserved.union(row)
        columns = {name: unique_name(name, taken, "_logged") for name in scalars}
        counters = {key: row[key] for key in ("peer", *PROGRESS, *_COUNTERS, _EXCLUDED) if key in row}
        for values in itertools.zip_longest(*earlier.values(), fillvalue=math.nan):
            yield counters | {columns.get(name, name): float(value) for name, value in zip(earlier, values)}
        yield row | {columns[name]: value for name, value in scalars.items()}


def _decode_numbers(row: dict[str, Any]) -> dict[str, Any]:
    decoded = dict(row)
    for key, value in row.items():
        if value is None:
            decoded[key] = math.nan
        elif value in ("Infinity", "-Infinity"):
            decoded[key] = float(value)
    return decoded


def _is_asynchronous(config: dict[str, Any]) -> bool:
    return bool(config.get("synchronization.mode") == "async")


def _flatten(section: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in section.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def curves(results: Results) -> pandas.DataFrame:
    """Implements ``Results.curves``."""
    import pandas

    labels = list(results.labels)

    def by_run(frame: pandas.DataFrame) -> dict[tuple[str, ...], pandas.DataFrame]:
        keys = [frame[label].map(str) for label in labels]
        return {key: part.drop(columns=labels) for key, part in frame.groupby(keys, sort=False)}

    records, peers = by_run(results.metrics), by_run(results.peers)
    if len(peers) < len(results.runs):
        raise ValueError(
            "several runs have the same labels; distinguish them with Results.assign(name=value)"
        )
    # The name of a run is only needed if its settings do not identify it.
    names = [label for label in labels if label not in ("run", "seed")]
    if results.runs[[*names, "seed"]].map(str).duplicated().any():
        names.insert(0, "run")
    parts = []
    for key, run in zip(peers, results.runs.to_dict("records")):
        rows = _curve_of_run(run, peers[key], records.get(key))
        parts.append(rows.assign(**{name: run[name] for name in [*names, "seed"]}))
    table = pandas.concat(parts, ignore_index=True)
    first = [*names, "seed", *PROGRESS, *METRICS]
    return table.reindex(columns=[*first, *table.columns.drop([*first, "final"], errors="ignore"), "final"])


def _curve_of_run(
    run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame | None
) -> pandas.DataFrame:
    """Returns the means of the peers' records, followed by the final results."""
    import pandas

    final = _final_results(run, peers, records)
    last = pandas.DataFrame([final])
    rows = pandas.DataFrame({"step": []})
    if records is not None:
        rows = _mean_records(run, peers, records)
    if _reaches_end(rows, final, _is_asynchronous(run["config"])):
        last = last.combine_first(rows.tail(1).reset_index(drop=True))
        rows = rows.iloc[:-1]
    return pandas.concat([rows.assign(final=False), last.assign(final=True)], ignore_index=True)


def _reaches_end(rows: pandas.DataFrame, final: dict[str, Any], is_async: bool) -> bool:
    if not len(rows):
        return False
    if rows.step.iloc[-1] == final["step"]:
        return True
    return is_async and rows.seconds.iloc[-1] >= final["seconds"]


def _final_results(
    run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame | None
) -> dict[str, Any]:
    counted = peers[~peers[_EXCLUDED]]
    others = counted.drop(
        columns=[*_PEER_COLUMNS, *_JOB_COLUMNS, "peer", "finished", _EXCLUDED, "value", *_EVALUATION_COSTS]
    )
    final = others.mean().dropna().drop(list(_AVERAGED), errors="ignore").to_dict()
    for name in "seconds", "bytes_sent", "test_loss", "accuracy", "consensus_distance":
        final[name] = run[name]
    final |= counted[list(_LOCAL)].mean().rename(_LOCAL).to_dict()
    final["step"] = _final_step(run, peers, records)
    return final


def _final_step(run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame | None) -> float:
    if not _is_asynchronous(run["config"]):
        return run["steps"]
    if records is None:
        return peers.steps.mean()
    # The records have the job's step, which the peers' own counts only approximate.
    last_steps = records.groupby("peer").step.max()
    stayed = last_steps.index.isin(peers.query("finished").peer)
    if stayed.any():
        last_steps = last_steps[stayed]
    return last_steps.mean()


def _mean_records(
    run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame
) -> pandas.DataFrame:
    metrics = records.select_dtypes("number").drop(columns=_EVALUATION_COSTS, errors="ignore")
    metrics = metrics.rename(columns=_LOCAL).rename(columns=_AVERAGED)
    is_excluded = records[_EXCLUDED].astype(bool)
    for name in metrics.columns.difference(["peer", *PROGRESS, *_COUNTERS, "consensus_distance"]):
        metrics[name] = metrics[name].mask(is_excluded)
    metrics[_EXCLUDED] = is_excluded.astype(float)
    finished = peers.query("finished").set_index("peer")
    if _is_asynchronous(run["config"]):
        return _mean_by_time(metrics, set(finished.index))
    return _mean_by_step(metrics, finished, run["steps"])


def _mean_of_peers(records: pandas.DataFrame, finished: set[int]) -> pandas.DataFrame:
    """Averages records whose index is a position and a peer.

    Peers may log at different positions, and a mean of only some would jump with their choice. A measurement
    of a local model therefore counts until its peer has the next one, is excluded, or has left without
    finishing.
    """
    rows = records.groupby(level=0).mean().drop(columns=_EXCLUDED)
    has_left = records["seconds"].unstack().bfill().isna()
    has_left.loc[:, has_left.columns.isin(finished)] = False
    has_left |= records[_EXCLUDED].unstack().ffill() > 0
    common = {*PROGRESS, *_COUNTERS, *_AVERAGED.values(), "consensus_distance"}
    for name in rows:
        if name not in common and not name.startswith(AVERAGED_PREFIX):
            latest = records[name].unstack().ffill().mask(has_left)  # one column per peer
            rows[name] = latest.mean(axis=1).where(rows[name].notna())
    if _BATCH_SHARE in records and "loss" in records:
        losses = records["loss"].unstack().ffill().mask(has_left)
        shares = records[_BATCH_SHARE].unstack().ffill().fillna(1).where(losses.notna())
        weighted_mean = (losses * shares).sum(axis=1) / shares.sum(axis=1)
        rows["loss"] = weighted_mean.where(rows["loss"].notna())
    return rows


def _mean_by_step(metrics: pandas.DataFrame, finished: pandas.DataFrame, last_step: int) -> pandas.DataFrame:
    """Averages the peers' records of each step. ``finished`` has the totals of finished peers, by rank."""
    by_step = metrics.groupby(["step", "peer"])
    records = by_step.mean()
    evaluated = records.columns.intersection([*_LOCAL, *_LOCAL.values()])
    records[evaluated] = by_step[evaluated].last()
    rows = _mean_of_peers(records, set(finished.index))
    # A peer that finishes early takes part in the remaining rounds, without recording them.
    early = finished[finished.steps < last_step]
    for name in records.columns.intersection(["bytes_sent", "bytes_received"]):
        counts = records[name].unstack().reindex(rows.index.union([last_step]))
        counts.loc[last_step] = counts.loc[last_step].fillna(early[name])
        rows[name] = counts.interpolate("index", limit_area="inside").mean(axis=1)
    return rows.reset_index()


def _mean_by_time(metrics: pandas.DataFrame, finished: set[int]) -> pandas.DataFrame:
    """Asynchronous peers reach a step at different times, so this averages their last records in a window."""
    import pandas

    windows = pandas.cut(metrics.seconds, _TIME_WINDOWS, labels=False).rename("window")
    latest = metrics.groupby([windows, "peer"]).last()
    rows = _mean_of_peers(latest, finished)
    rows["seconds"] = latest.seconds.groupby("window").max()
    # A peer without a record in the window has not advanced.
    rows["bytes_sent"] = latest.bytes_sent.unstack().ffill().fillna(0).mean(axis=1)
    recorded = latest.step.unstack()
    steps = recorded.ffill().fillna(0)
    if finished:  # the job has gone on without the peers that had left
        for peer in set(recorded.columns) - finished:
            steps[peer] = steps[peer].where(recorded[peer].bfill().notna())
    rows["step"] = steps.mean(axis=1)
    return rows.reset_index(drop=True)
