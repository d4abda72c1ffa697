"""Reads the sizes by which machines recognize that they train on the same data."""

from collections.abc import Sized
from typing import Any

from torch.utils.data import IterableDataset


def data_shape(loader: Any) -> tuple[int | None, int | None]:
    """Returns the length of a loader's dataset and its batch size, or None for what it does not tell.

    A stream has no such length, because its ``len()`` may count only the samples of this process.
    """
    dataset = getattr(loader, "dataset", None)
    samples = (
        len(dataset) if isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset) else None
    )
    for part in getattr(loader, "batch_sampler", None), loader, dataset:
        batch_size = getattr(part, "batch_size", None)
        if isinstance(batch_size, int):
            return samples, batch_size
    return samples, None
