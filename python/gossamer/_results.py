"""Reads the metrics of a run or sweep."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ._peer import StrPath

if TYPE_CHECKING:
    import pandas


def results(directory: StrPath) -> pandas.DataFrame:
    """Loads recorded metrics into a pandas data frame.

    Args:
        directory: The output directory of a run or sweep, or a directory that contains several runs.

    Returns:
        For a run, one row per peer and interval, with the run's summary in ``attrs``. Columns include
        ``peer``, ``step``, ``seconds``, ``loss``, ``bytes_sent`` and ``consensus_distance``. Several runs
        are distinguished by a ``run`` column, and a sweep has one column per grid parameter.

    Raises:
        FileNotFoundError: The directory contains no metrics.
        ImportError: pandas is not installed.
    """
    try:
        import pandas
    except ImportError:
        raise ImportError("gossamer.results() requires pandas; run `pip install pandas`") from None
    directory = Path(directory)
    if (directory / "results.jsonl").exists():
        return pandas.DataFrame(_read_rows(directory / "results.jsonl"))
    if files := sorted(directory.glob("peer-*.jsonl")):
        rows = pandas.DataFrame([row for file in files for row in _read_rows(file)])
        if (directory / "summary.json").exists():
            rows.attrs = json.loads((directory / "summary.json").read_text())
        return rows
    if runs := sorted({file.parent for file in directory.glob("*/peer-*.jsonl")}):
        return pandas.concat([results(run).assign(run=run.name) for run in runs], ignore_index=True)
    raise FileNotFoundError(f"no peer-*.jsonl in {directory}; pass the output directory of a run or sweep")


def _read_rows(file: Path) -> list[dict[str, Any]]:
    lines = file.read_text().split("\n")[:-1]  # a live run may be writing the last line
    rows = (row.pop("scalars", {}) | row for row in map(json.loads, lines))
    return [{key: math.nan if value is None else value for key, value in row.items()} for row in rows]
