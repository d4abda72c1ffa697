"""CSV files in which text stays text, both in a spreadsheet and when they are read again.

A spreadsheet evaluates a cell that begins like a formula, even in quotes. Such a text therefore gets a
leading apostrophe. So does one that would look escaped already, which makes the escape reversible.
"""

from __future__ import annotations

import csv
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy

if TYPE_CHECKING:
    import pandas

_FORMULA = re.compile(r"'*[\s=+\-@]")
# Not a formula, and numbers among the texts of a column must remain numbers.
_NUMBER = re.compile(r"-(\d+(\.\d+)?(e[+-]?\d+)?|inf)")


def write_csv(table: pandas.DataFrame, file: Path) -> None:
    """Writes a table without its index."""
    escaped = table.rename(columns=_escape)
    for position in _text_columns(table):
        cells = table.iloc[:, position].to_numpy(dtype=object)  # a Series would turn a 1 beside 1.5 into 1.0
        escaped.isetitem(position, numpy.frompyfunc(_escape, 1, 1)(cells))
    # The quotes keep a text in one cell, also for a spreadsheet that splits at semicolons and tabs.
    escaped.to_csv(file, index=False, quoting=csv.QUOTE_NONNUMERIC)


def read_csv(file: Path, **options: Any) -> pandas.DataFrame:
    """Reads a file of ``write_csv()``, with further options of pandas. Only empty cells are missing."""
    import pandas

    table = pandas.read_csv(file, keep_default_na=False, na_values=[""], **options).rename(columns=_unescape)
    for position in _text_columns(table):
        table.isetitem(position, table.iloc[:, position].map(_unescape))
    return table


def _text_columns(table: pandas.DataFrame) -> list[int]:
    return [position for position, dtype in enumerate(table.dtypes) if dtype.kind == "O"]


def _escape(cell: Any) -> Any:
    text = str(cell)
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else cell


def _unescape(cell: Any) -> Any:
    return cell[1:] if isinstance(cell, str) and cell.startswith("'") and _FORMULA.match(cell) else cell
