"""Summarizes what the peers have measured on their own models."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pandas

# The suffixes of the columns, and the words before their titles. The spread is the standard deviation.
SPREADS = {"_std": "spread of the", "_min": "lowest", "_max": "highest"}


def spreads_of(name: str, values: pandas.DataFrame, taken: Collection[str]) -> dict[str, pandas.Series]:
    """Takes one column per peer. Returns the columns that go with their mean, unless these are ``taken``.

    Like the mean, they omit the peers without a value. A metric without any has none.
    """
    if values.isna().all(axis=None):
        return {}
    columns = values.std(axis=1, ddof=0), values.min(axis=1), values.max(axis=1)
    return {name + suffix: each for suffix, each in zip(SPREADS, columns) if name + suffix not in taken}
