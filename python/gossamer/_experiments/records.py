"""Reads the files ``peer-*.jsonl`` of a run into one data frame."""

from __future__ import annotations

import contextlib
import gc
import itertools
import json
import math
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._runtime.errors import Error
from .columns import COUNTERS, EXCLUDED, JOINED, LOCAL, LOGGED, PROGRESS, RECORDED, unique_names

if TYPE_CHECKING:
    import pandas

_STALENESS = re.compile(rb'"staleness":(\{[^}\n]*\})')


@contextlib.contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Records have no cycles, but so many new dicts would start several collections of the whole heap."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@_without_garbage_collection()
def read_records(files: Iterable[Path], reserved: Iterable[str]) -> pandas.DataFrame:
    """Returns one row per record. Logged scalars give way to the other columns, and to ``reserved`` names."""
    import pandas

    records = [record for file in files if file.exists() for record in _with_earlier_values(_parse(file))]
    if not records:
        return pandas.DataFrame()
    scalars = pandas.DataFrame([record.pop("scalars", {}) for record in records]).astype(float)
    own = pandas.DataFrame(records).drop(columns="logged_only", errors="ignore")
    # JSON has null for NaN, and strings for infinities.
    not_parsed = own.select_dtypes(exclude="number").columns.intersection(RECORDED)
    own = own.astype(dict.fromkeys(not_parsed, float))
    own[EXCLUDED] = own[EXCLUDED].eq(True) if EXCLUDED in own else False
    return own.join(scalars.rename(columns=unique_names(scalars, [*reserved, *own], LOGGED)))


def mark_joins(records: pandas.DataFrame, incidents: Path) -> pandas.DataFrame:
    """Adds the column JOINED if the file ``incidents`` says that a peer has joined or returned."""
    if records.empty or not incidents.exists():
        return records
    left: dict[int, float] = {}  # the time at which each peer was last found to be gone
    first_records = []
    for line in incidents.read_bytes().splitlines():
        try:
            incident = json.loads(line)
        except ValueError:  # a crash has truncated it
            continue
        peer = incident["peer"]
        if incident["kind"] in ("failure", "departure"):
            left[peer] = incident["seconds"]
        elif incident["kind"] == "join":
            later = records[(records.peer == peer) & (records.seconds > left.get(peer, -math.inf))]
            first_records += list(later.index[:1])
    return records.assign(**{JOINED: records.index.isin(first_records)}) if first_records else records


def _parse(file: Path) -> list[dict[str, Any]]:
    """Records with the same staleness share one dict. On a dense graph, it is most of each line."""
    parts = _STALENESS.split(file.read_bytes())
    lines = b'"staleness":true'.join(parts[::2]).split(b"\n")[:-1]  # a live run may be writing the last line
    texts = parts[1::2]
    distinct = set(texts)
    try:
        records, parsed = _parse_each(lines), dict(zip(distinct, _parse_each(distinct), strict=True))
    except ValueError as error:
        raise Error(f"{file} is damaged: {error}") from None
    for record, text in zip([each for each in records if each.get("staleness") is True], texts, strict=False):
        record["staleness"] = parsed[text]
    return records


def _parse_each(texts: Iterable[bytes]) -> list[dict[str, Any]]:
    return list(json.loads(b"[%b]" % b",\n".join(texts)))


def _with_earlier_values(records: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Adds a record for each value that a later one of the same name and step has replaced."""
    for record in records:
        earlier = record.pop("earlier", None)
        if earlier:
            counters = {key: record[key] for key in ("peer", *PROGRESS, *COUNTERS, EXCLUDED) if key in record}
            for values in itertools.zip_longest(*earlier.values()):
                scalars = dict(zip(earlier, values, strict=True))
                own = {name: scalars.pop(name) for name in LOCAL if name in scalars}
                yield {**counters, **own, "scalars": scalars}
        yield record
