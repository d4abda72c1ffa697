"""Carries the values of messages with a declared size between the peers of one machine.

Gossamer cannot pack such values as the rule's own compressor would. The network gets that many bytes of
filler instead, and the values take this way around it.
"""

from __future__ import annotations

import pickle
from pathlib import Path

from torch import Tensor


class Bypass:
    """One peer's end. All peers share the ``directory``, and call ``put()`` equally often."""

    def __init__(self, directory: Path, rank: int) -> None:
        self._directory, self._rank = directory, rank
        self._calls = 0

    def put(self, values: list[Tensor], targets: list[int]) -> None:
        """Call it before the filler is sent."""
        self._calls += 1
        if not targets:
            return
        first, *others = (self._file(self._rank, target) for target in targets)
        first.write_bytes(pickle.dumps([value.to("cpu", copy=True) for value in values]))
        for file in others:
            file.hardlink_to(first)

    def take(self, source: int) -> list[Tensor]:
        """Call it once the filler has arrived."""
        file = self._file(source, self._rank)
        values: list[Tensor] = pickle.loads(file.read_bytes())
        file.unlink()
        return values

    def _file(self, source: int, target: int) -> Path:
        return self._directory / f"{self._calls}-{source}-{target}"
