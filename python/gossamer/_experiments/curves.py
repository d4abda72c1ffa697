"""Averages the records of the peers into one learning curve per run."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

from .._runtime.peer import AVERAGED_PREFIX
from .columns import (
    COUNTERS,
    DECLARED,
    EVALUATION_COSTS,
    EXCLUDED,
    JOB_COLUMNS,
    JOINED,
    LOCAL,
    LOGGED,
    METRICS,
    NOTES,
    PEER_COLUMNS,
    PROGRESS,
    SETTING,
    unique_name,
    unique_names,
)
from .moments import at_moments
from .spread import spreads_of

if TYPE_CHECKING:
    import pandas

_BATCH_SHARE = "batch_share"  # with `balance`: the weight of a peer's loss in the mean
_AVERAGED = {f"{AVERAGED_PREFIX}{name}": name for name in LOCAL}
_TRAFFIC = "bytes_sent", "bytes_received"
_IS_COMPLETE = " is complete"  # a temporary column
# The config keys and sections in which the repetitions of an experiment may differ. The graph has a label.
_INCIDENTAL = ("name.", "seed.", "seeds.", "topology.", "checkpoint.", "control.", "report.", "transport.")


@dataclasses.dataclass
class CurveCache:
    """Keeps the curves for as long as nobody edits the frames from which they come."""

    _inputs: Sequence[pandas.DataFrame] = ()
    _curves: pandas.DataFrame | None = None

    def get(
        self, runs: pandas.DataFrame, peers: pandas.DataFrame, metrics: pandas.DataFrame, labels: list[str]
    ) -> pandas.DataFrame:
        """Implements ``Results.curves``."""
        # These columns hold arbitrary objects, which may not be comparable.
        inputs = runs.copy(), peers.drop(columns="value"), metrics.drop(columns="staleness", errors="ignore")
        if self._curves is None or not all(new.equals(old) for new, old in zip(inputs, self._inputs)):
            self._curves, self._inputs = _curves(*inputs, labels), inputs
        return self._curves.copy()


def _curves(
    runs: pandas.DataFrame, peers: pandas.DataFrame, metrics: pandas.DataFrame, labels: list[str]
) -> pandas.DataFrame:
    import pandas

    def by_run(frame: pandas.DataFrame) -> dict[tuple[str, ...], pandas.DataFrame]:
        parts = frame.groupby(labels, sort=False, dropna=False)
        return {tuple(map(str, key)): part.drop(columns=labels) for key, part in parts}

    records_by_run = by_run(metrics.rename(columns=unique_names(metrics, NOTES, LOGGED)))
    peers_by_run = by_run(peers)
    if len(peers_by_run) < len(runs):
        raise ValueError(
            "several runs have the same labels; distinguish them with Results.assign(name=value)"
        )
    axes = _axes(runs, labels)
    parts = []
    for key, run, values in zip(peers_by_run, runs.to_dict("records"), axes.to_dict("records")):
        rows = _curve_of_run(run, peers_by_run[key], records_by_run.get(key))
        parts.append(rows.rename(columns=unique_names(rows, values, LOGGED)).assign(**values))
    table = pandas.concat(parts, ignore_index=True)
    first = [*axes, *PROGRESS, *METRICS]
    return table.reindex(columns=[*first, *table.columns.drop([*first, "final"], errors="ignore"), "final"])


def _axes(runs: pandas.DataFrame, labels: list[str]) -> pandas.DataFrame:
    """Returns the columns that identify each run, ending with the seed."""
    import pandas

    names = [label for label in labels if label not in ("run", "seed")]
    # The name of a run is only needed if its settings do not identify it.
    if runs[[*names, "seed"]].map(str).duplicated().any():
        names.insert(0, "run")
    axes = runs[names]
    # Runs that no label tells apart would pass for the seeds of one experiment, whatever their configs.
    configs = pandas.DataFrame(list(runs.config), index=runs.index).map(str)
    experiments = list(axes.map(str).itertuples(index=False, name=None))
    for key in configs:
        refined = list(zip(experiments, configs[key], strict=True))
        is_incidental = f"{key}.".startswith(_INCIDENTAL)
        if len(set(refined)) > len(set(experiments)) and not is_incidental:
            column = configs[key].rename(unique_name(key, axes, SETTING))
            axes, experiments = axes.join(column), refined
    return axes.join(runs["seed"])


def _is_asynchronous(config: dict[str, Any]) -> bool:
    return bool(config.get("synchronization.mode") == "async")


def _is_simulated(config: dict[str, Any]) -> bool:
    return "transport.backend" not in config  # a config lists the keys that apply to its run


def _curve_of_run(
    run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame | None
) -> pandas.DataFrame:
    """Returns the start and the means of the peers' records, followed by the final results."""
    import pandas

    final = _final_results(run, peers, records)
    last = pandas.DataFrame([final])
    rows = pandas.DataFrame({"step": []})
    if records is not None:
        rows = _mean_records(run, peers, records)
    rows = _with_start(rows, run)
    if _reaches_end(rows, final, _is_asynchronous(run["config"])):
        last = last.combine_first(rows.tail(1).reset_index(drop=True))
        rows = rows.iloc[:-1]
    rows = pandas.concat([rows.assign(final=False), last.assign(final=True)], ignore_index=True)
    return without_early_payloads(rows)


def without_early_payloads(rows: pandas.DataFrame) -> pandas.DataFrame:
    """A peer that is behind may already have payloads which their senders count towards a later row."""
    return rows.assign(bytes_received=rows.bytes_received.clip(upper=rows.bytes_sent))


def _start(run: dict[str, Any]) -> dict[str, float]:
    """Returns what is known of a run's first step without a measurement."""
    start: dict[str, float] = dict.fromkeys([*PROGRESS, *COUNTERS], 0)
    if run["first_step"] > 0:
        return start | {"step": run["first_step"], "epoch": math.nan}
    if "trainer.task" in run["config"]:  # a function's peers may begin with different weights
        start["consensus_distance"] = 0
    return start


def _with_start(rows: pandas.DataFrame, run: dict[str, Any]) -> pandas.DataFrame:
    import pandas

    start = _start(run)
    if rows.empty:
        return pandas.DataFrame([start])
    if rows.step.iloc[0] > start["step"]:
        return pandas.concat([pandas.DataFrame([start]), rows], ignore_index=True)
    return rows.fillna({name: pandas.Series([value]) for name, value in start.items()})


def _reaches_end(rows: pandas.DataFrame, final: dict[str, Any], is_async: bool) -> bool:
    if rows.step.iloc[-1] == final["step"]:
        return True
    return is_async and rows.seconds.iloc[-1] >= final["seconds"]


def _final_results(
    run: dict[str, Any], peers: pandas.DataFrame, records: pandas.DataFrame | None
) -> dict[str, Any]:
    counted = peers[~peers[EXCLUDED]]
    final = _other_results(counted).mean().dropna().drop(list(_AVERAGED), errors="ignore").to_dict()
    for name in "seconds", "bytes_sent", "test_loss", "accuracy", "consensus_distance":
        final[name] = run[name]
    final |= peers.filter(["bytes_received", DECLARED]).mean().to_dict()
    final |= counted[list(LOCAL)].mean().rename(LOCAL).to_dict()
    final["step"] = _final_step(run, peers, records)
    for name, values in _local_results(counted).items():
        spreads = spreads_of(name, values.to_frame().T, final)
        final |= {column: each.item() for column, each in spreads.items()}
    return final


def _other_results(peers: pandas.DataFrame) -> pandas.DataFrame:
    """Returns the final values of the user's own metrics."""
    own = *PEER_COLUMNS, *JOB_COLUMNS, "peer", "finished", EXCLUDED, DECLARED, *EVALUATION_COSTS
    return peers.drop(columns=peers.columns.intersection(own))


def _local_results(peers: pandas.DataFrame) -> pandas.DataFrame:
    """Returns all final results of the peers' own models, with their names in the curves."""
    own = [name for name in _other_results(peers) if not name.startswith(AVERAGED_PREFIX)]
    return peers[[*LOCAL, *own]].rename(columns=LOCAL)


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
    finished = peers.query("finished").set_index("peer")
    records, finished = _separate_memberships(records, finished, len(peers))
    metrics = records.select_dtypes("number").drop(columns=EVALUATION_COSTS, errors="ignore")
    metrics = metrics.rename(columns=LOCAL).rename(columns=_AVERAGED)
    is_excluded = records[EXCLUDED].astype(bool)
    for name in metrics.columns.difference(["peer", *PROGRESS, *COUNTERS, DECLARED, "consensus_distance"]):
        metrics[name] = metrics[name].mask(is_excluded)
    metrics[EXCLUDED] = is_excluded.astype(float)
    metrics[_IS_COMPLETE] = _are_complete(run["config"], records).astype(float)
    # A name such as `distance` has a suffix only among the final results, which have a column of that name.
    local = {each for name in _local_results(peers) for each in (name, name.removesuffix(LOGGED))}
    by_step = _one_per_step(metrics)
    if _is_asynchronous(run["config"]):
        return _mean_by_time(by_step, set(finished.index), local, run, len(peers))
    return _mean_by_step(by_step, finished, run["steps"], local)


def _separate_memberships(
    records: pandas.DataFrame, finished: pandas.DataFrame, size: int
) -> tuple[pandas.DataFrame, pandas.DataFrame]:
    """Adds ``size`` to a peer's number whenever it joins, so that no row counts it while it is away."""
    if JOINED not in records:
        return records, finished
    joins = records[JOINED].eq(True).groupby(records.peer).cumsum()
    numbers = records.peer + size * joins
    return records.assign(peer=numbers), finished.rename(index=numbers.groupby(records.peer).max())


def _are_complete(config: dict[str, Any], records: pandas.DataFrame) -> pandas.Series:
    """Returns whether each record has all measurements of its step, so that a missing one was NaN.

    A rule's peers all report the same names, and a task's evaluation computes all metrics. A function can log
    each name at other steps.
    """
    is_task = config.get("trainer.task") == "pytorch"
    is_rule = is_task and config["algorithm"] == "custom"
    return (records.reindex(columns=list(LOCAL)).notna().any(axis=1) & is_task) | is_rule


def _is_local(name: str) -> bool:
    """Returns whether a column of the curves is what each peer has measured by itself."""
    common = (
        *PROGRESS,
        *COUNTERS,
        DECLARED,
        *_AVERAGED.values(),
        "consensus_distance",
        EXCLUDED,
        _IS_COMPLETE,
    )
    return name not in common and not name.startswith(AVERAGED_PREFIX)


def _mean_of_peers(records: pandas.DataFrame, finished: set[int], local: Collection[str]) -> pandas.DataFrame:
    """Averages records whose index is a position and a peer. The columns ``local`` also get their spread.

    Peers may log at different positions, and a mean of only some would jump with their choice. A measurement
    of a local model therefore counts until its peer has the next one, is excluded, or has left without
    finishing.
    """
    rows = records.groupby(level=0).mean().drop(columns=[EXCLUDED, _IS_COMPLETE])
    has_left = records["seconds"].unstack().bfill().isna()
    has_left.loc[:, has_left.columns.isin(finished)] = False
    has_left |= records[EXCLUDED].unstack().ffill() > 0
    for name in list(rows):
        if _is_local(name):
            latest = records[name].unstack().ffill().mask(has_left)  # one column per peer
            is_undefined = records[name].isna() & (records[_IS_COMPLETE] > 0)
            latest = latest.mask(is_undefined.unstack(fill_value=False)).where(rows[name].notna(), axis=0)
            rows[name] = latest.mean(axis=1)
            if name in local:
                rows = rows.assign(**spreads_of(name, latest, records.columns))
    if _BATCH_SHARE in records and "loss" in records:
        losses = records["loss"].unstack().ffill().mask(has_left)
        shares = records[_BATCH_SHARE].unstack().ffill().fillna(1).where(losses.notna())
        weighted_mean = (losses * shares).sum(axis=1) / shares.sum(axis=1)
        rows["loss"] = weighted_mean.where(rows["loss"].notna())
    return rows


def _one_per_step(metrics: pandas.DataFrame) -> pandas.DataFrame:
    """Combines the values that a peer has logged in one step. The index is the step and the peer."""
    by_step = metrics.groupby(["step", "peer"])
    records = by_step.mean()
    evaluated = records.columns.intersection([*LOCAL, *LOCAL.values()])
    records[evaluated] = by_step[evaluated].last()
    return records


def _mean_by_step(
    records: pandas.DataFrame, finished: pandas.DataFrame, last_step: int, local: Collection[str]
) -> pandas.DataFrame:
    """Averages the peers' records of each step. ``finished`` has the totals of finished peers, by rank."""
    rows = _mean_of_peers(records, set(finished.index), local)
    rows["seconds"] = records.seconds.groupby("step").max().cummax()
    # A peer that finishes early takes part in the remaining rounds, without recording them.
    early = finished[finished.steps < last_step]
    for name in _TRAFFIC:
        counts = records[name].unstack().reindex(rows.index.union([last_step]))
        counts.loc[last_step] = counts.loc[last_step].fillna(early[name])
        rows[name] = counts.interpolate("index", limit_area="inside").mean(axis=1)
    return rows.reset_index()


def _mean_by_time(
    records: pandas.DataFrame, finished: set[int], local: Collection[str], run: dict[str, Any], size: int
) -> pandas.DataFrame:
    """Asynchronous peers reach a step at different times, so this averages their states at common moments."""
    import pandas

    start = _start(run)
    measurements = list(filter(_is_local, records))
    counters = records.columns.intersection([*COUNTERS, "bytes_sent"]).tolist()
    records = records.reset_index()
    first = records.groupby("peer", as_index=False).step.min()
    starts = first[(first.step > start["step"]) & (first.peer < size)].assign(
        **{name: start[name] for name in (*PROGRESS, *counters)}
    )
    records = pandas.concat([starts, records], ignore_index=True)
    is_complete = records[_IS_COMPLETE] > 0
    records[_IS_COMPLETE] = records[_IS_COMPLETE].where(is_complete)

    latest = at_moments(records, counters, measurements, is_complete, _is_simulated(run["config"]))
    rows = _mean_of_peers(latest, finished, local)
    rows["seconds"] = rows.index
    for name in "step", *counters:
        recorded = latest[name].unstack()
        counts = recorded.ffill().fillna(dict.fromkeys(range(size), start[name]))
        if finished:  # the job has gone on without the peers that had left
            counts = counts.where(recorded.bfill().notna() | recorded.columns.isin(finished))
        rows[name] = counts.mean(axis=1)
    return rows.reset_index(drop=True)
