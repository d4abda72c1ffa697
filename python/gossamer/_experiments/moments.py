"""Chooses the moments at which the curve of an asynchronous run has its rows, and the peers' values there."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import numpy

from .._runtime.peer import MAX_LEAD_STEPS
from .columns import EXCLUDED

if TYPE_CHECKING:
    import pandas

_DISTANCE = "consensus_distance"
_ROUNDING = 1e-6  # of a number of steps


def at_moments(
    records: pandas.DataFrame,
    counters: list[str],
    local: list[str],
    is_complete: pandas.Series,
    is_simulated: bool,
) -> pandas.DataFrame:
    """Returns the peers' values at common moments. The index is a moment, in seconds, and a peer.

    The step and the ``counters`` describe a peer at any time. Each other column is a measurement, which has a
    moment at the end of each turn. Counters and ``local`` measurements are interpolated between a peer's
    records, and other values go to the next moment. Peers that keep the same pace thus get the rows of a
    synchronous run. A value that is missing from a record which ``is_complete`` was undefined.
    """
    import pandas

    records = records.sort_values("step")
    records = records.assign(seconds=_times_of_steps(records)).sort_values("seconds", kind="stable")
    states = ["step", "seconds", EXCLUDED, *counters]
    distances = _distances(records, is_simulated)
    moments = {records.seconds.max(), *distances.seconds}
    columns = [_latest_at(distances.seconds, distances, [_DISTANCE])]
    for name in records.columns.drop([*states, "peer", _DISTANCE]):
        measured = records[records[name].notna()]
        ends = measured.seconds.groupby(_turns(measured.peer)).max()
        moments.update(ends)
        columns.append(_latest_at(ends, measured, [name]))
    latest = pandas.concat([_latest_at(moments, records, states), *columns], axis=1)

    steps = _completed_steps(records, sorted(moments))
    estimates = {name: _interpolate(records, "step", name, steps).stack() for name in ("step", *counters)}
    for name in local:
        is_listed = latest[name].notna().groupby(level=0).any()
        known = records.loc[records[name].notna() | is_complete | (records[EXCLUDED] > 0)]
        estimates[name] = _interpolate(known, "step", name, steps.loc[is_listed]).stack()
    estimated = pandas.DataFrame(estimates).dropna(how="all")
    return estimated.combine_first(latest)[latest.columns].sort_index()


def _times_of_steps(records: pandas.DataFrame) -> pandas.Series:
    """Returns the times of records that are ordered by step.

    Those of one step all get the time of the last, if their peers keep the same pace: they come from the same
    step, and none has completed MAX_LEAD_STEPS further ones by then.
    """
    by_step = records.groupby("step").seconds
    ends = by_step.max()
    previous = records.groupby("peer").step.shift().groupby(records.step)
    first, last = records.groupby("peer").first(), records.groupby("peer").last()
    completed = _completed_steps(records, ends)
    has_ended = numpy.greater.outer(ends.to_numpy(), last.seconds[completed.columns].to_numpy())
    leads = completed.mask(has_ended, last.step, axis=1).max(axis=1).to_numpy() - ends.index
    # At its last step, a peer's lead is what it would have completed since, at its mean pace.
    pace = (last.step - first.step) / (last.seconds - first.seconds)
    final_leads = ((last.step.map(ends) - last.seconds) * pace).groupby(last.step).max().reindex(ends.index)
    is_far_ahead = (final_leads >= MAX_LEAD_STEPS) | (leads >= MAX_LEAD_STEPS)
    common = ends.mask(is_far_ahead | (previous.nunique() > 1))
    return records.step.map(common).fillna(records.seconds).groupby(records.peer).cummax()


def _completed_steps(records: pandas.DataFrame, moments: Iterable[float]) -> pandas.DataFrame:
    """Returns a row for each moment and a column for each peer, with NaN outside the peer's records."""
    import pandas

    index = pandas.Index(moments, dtype=float, name="moment")
    peers = pandas.Index(records.peer.unique(), name="peer")
    times = pandas.DataFrame(numpy.add.outer(index.to_numpy(), numpy.zeros(len(peers))), index, peers)
    in_order = records.assign(seconds=records.groupby("peer").seconds.cummax())
    return (_interpolate(in_order, "seconds", "step", times) + _ROUNDING) // 1


def _interpolate(records: pandas.DataFrame, x: str, y: str, at: pandas.DataFrame) -> pandas.DataFrame:
    """Returns ``y`` at the values of ``x`` in ``at``, which has a column for each peer.

    The result is NaN unless the peer has a finite value there, or on both sides.
    """
    import pandas

    xs, ys, wanted = records[x].to_numpy(float), records[y].to_numpy(float), at.to_numpy(float)
    values = numpy.full(at.shape, numpy.nan)
    for peer, rows in records.groupby("peer").indices.items():
        column = at.columns.get_loc(peer)
        values[:, column] = numpy.interp(wanted[:, column], xs[rows], ys[rows], numpy.nan, numpy.nan)
    return pandas.DataFrame(values, at.index, at.columns).where(numpy.isfinite(values))


def _distances(records: pandas.DataFrame, is_simulated: bool) -> pandas.DataFrame:
    """Returns the last record of each comparison whose models are from about the same moment.

    The records of one comparison have the same distance. A simulation has observed it at the time of the last
    one. In a real run, any other peer took part with its record from an earlier comparison, which may be from
    a much earlier time, or even from a later one.
    """
    measured = records[records[_DISTANCE].notna()]
    if measured.empty:
        return measured
    repetition = measured.groupby([_DISTANCE, "peer"]).cumcount()
    comparisons = measured.groupby([_DISTANCE, repetition], sort=False).ngroup()
    if is_simulated:
        return measured.groupby(comparisons).tail(1)
    progress = _completed_steps(records, measured.seconds.unique()).ffill().mean(axis=1)
    by_peer = measured.assign(progress=measured.seconds.map(progress)).set_index([comparisons, "peer"])
    times, steps, excluded = (by_peer[name].unstack() for name in ("seconds", "progress", EXCLUDED))

    has_later_model = times.ffill().max(axis=1) > times.max(axis=1)
    has_stopped = steps.bfill().isna()  # its model no longer changes, or no longer counts
    spread = steps.ffill().mask(has_stopped | (excluded.ffill() > 0)).std(axis=1, ddof=0)
    is_current = (spread <= MAX_LEAD_STEPS) & ~has_later_model
    return measured[comparisons.map(is_current)].groupby(comparisons).tail(1)


def _latest_at(moments: Iterable[float], records: pandas.DataFrame, columns: list[str]) -> pandas.DataFrame:
    """Returns each peer's last values since the previous moment. ``records`` are ordered by time."""
    import pandas

    times = pandas.Index(sorted(moments), dtype=float, name="moment")
    return records.groupby([times[times.searchsorted(records.seconds)], "peer"])[columns].last()


def _turns(peers: pandas.Series) -> pandas.Series:
    """Numbers the turns of a sequence of measurements. A turn ends before any peer would have two in it."""
    import pandas

    numbers, turn = [], 0
    seen: set[int] = set()
    for peer in peers.tolist():
        if peer in seen:
            turn += 1
            seen.clear()
        seen.add(peer)
        numbers.append(turn)
    return pandas.Series(numbers, peers.index, dtype=int)
