"""The registered state that belongs to one rank, such as the position of its data loader."""

import os
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from torch import nn

from .._comm.serialization import MalformedError, dumps, loads


def is_loader(value: object) -> bool:
    """Returns whether a registered object serves data, as a loader, sampler or stream does."""
    return isinstance(value, Iterable) and not isinstance(value, nn.Module | Mapping)


class RankFile:
    """Stores a rank's own state, for a process that takes the rest from a neighbour or another rank.

    The rank's own checkpoints would not do: they are rare, and are removed while the rank is absent.
    An elastic run writes the file after every step. Modules and optimizers are too large for that, and have a
    second one.
    """

    WEIGHTS_INTERVAL = 10  # steps

    def __init__(self, directory: str, run: str, rank: int, *, weights: bool = False) -> None:
        name = f"{rank}-weights" if weights else str(rank)
        self._path = Path(directory, "ranks", name)
        self._run = run

    def write(self, step: int, states: Mapping[str, Any]) -> None:
        """Replaces the file. Like a failed checkpoint, a failure does not end training."""
        partial = self._path.with_suffix(".partial")
        try:
            partial.parent.mkdir(parents=True, exist_ok=True)
            partial.write_bytes(dumps({self._run: [step, states]}))
            os.replace(partial, self._path)
        except OSError as error:
            warnings.warn(f"a restart of this process may repeat its data: {error}", stacklevel=2)

    def read(self) -> tuple[int, dict[str, Any]]:
        """Returns the step and the states by name. There are none without an intact file of this run."""
        try:
            step, states = loads(self._path.read_bytes())[self._run]
        except (OSError, ValueError, KeyError, MalformedError):
            return 0, {}
        return step, states
