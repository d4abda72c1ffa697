"""Spreads the slices of a vector over a node, if the vector consists of several tensors."""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from .local_group import NodeCollectives
from .tensors import CHUNK_SIZE, slice_segments


class _Row(NamedTuple):
    """What one process contributes to one all-gather."""

    parts: list[Tensor]
    sizes: list[int]  # of the parts, and then of the padding


class SegmentGather:
    """Gathers through a buffer of at most 256 MiB, in 16-bit words, so that no value is converted.

    Creating it takes time for each tensor, so it is worth keeping while the tensors stay the same.

    Args:
        group: The processes of the node.
        slices: The segments of each process's slice, by local rank.
    """

    def __init__(self, group: NodeCollectives, slices: list[list[Tensor]]) -> None:
        self._group = group
        self._device = slices[0][0].device
        words = [[part.view(torch.int16) for part in parts] for parts in slices]
        longest = max(sum(map(Tensor.numel, parts)) for parts in words)
        # Up to 8 calls keep the buffer small, unless that would make them too short to be efficient.
        width = max(math.ceil(longest / 8), 2 * CHUNK_SIZE // group.size)
        self._width = min(width, longest, 32 * CHUNK_SIZE // group.size)
        self._calls = [
            [self._row(parts, start) for parts in words] for start in range(0, longest, self._width)
        ]

    def _row(self, words: list[Tensor], start: int) -> _Row:
        parts = slice_segments(words, start, start + self._width)
        sizes = list(map(Tensor.numel, parts))
        return _Row(parts, [*sizes, self._width - sum(sizes)])

    def run(self, after_barrier: bool) -> None:
        """Collective: overwrites the other processes' slices. See ``Node.gather_slices()``."""
        buffer = torch.empty(self._group.size, self._width, dtype=torch.int16, device=self._device)
        for number, rows in enumerate(self._calls):
            received: list[Tensor] = []
            targets: list[Tensor] = []
            for owner, (parts, sizes) in enumerate(rows):
                if owner != self._group.rank:
                    received += buffer[owner].split_with_sizes(sizes)[:-1]
                    targets += parts
                elif parts:
                    torch.cat(parts, out=buffer[owner, : self._width - sizes[-1]])
            self._group.gather_in_place(buffer.view(-1).view(torch.uint8), after_barrier or number > 0)
            if targets:
                torch._foreach_copy_(targets, received)
