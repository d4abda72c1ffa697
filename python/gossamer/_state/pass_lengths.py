"""Finds out whether a script's data would return to its first batch after some number of steps.

The batches cannot show that before the second pass has begun. Their source can: a DataLoader has a length,
and so has a tensor from which the script takes one slice after the other.
"""

import collections
import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.utils.data import SequentialSampler
from torch.utils.data.dataloader import _BaseDataLoaderIter

from .._comm.patches import loader_draws
from .._runtime.peer import WorkerHandle


class PassLengths:
    """Observes what a script reads between the first forward passes of two steps."""

    def __init__(self, peer: WorkerHandle) -> None:
        self._peer = peer
        self._observing = peer.cleanup.enter_context(contextlib.ExitStack())
        self._inputs: Sequence[Tensor] = ()
        self._drawn: collections.Counter[_BaseDataLoaderIter] = collections.Counter()

    def begin(self, inputs: Sequence[Tensor]) -> None:
        """Call with the model's inputs in the first step."""
        self._inputs = inputs
        self._observing.enter_context(loader_draws.reporting_to(self._peer, self._draw))

    def _draw(self, iterator: _BaseDataLoaderIter, call: Callable[[], Any]) -> Any:
        self._drawn[iterator] += 1
        return call()

    def end(self, inputs: Sequence[Tensor], steps: int) -> bool:
        """Call with those of the second. Returns whether ``steps`` are whole passes in a fixed order."""
        self._observing.close()
        earlier, self._inputs = self._inputs, ()
        drawn, self._drawn = self._drawn, collections.Counter()
        # A loader that the script has read to its end is for an evaluation.
        sources = {each: count for each, count in drawn.items() if not 0 < _fixed_length(each) <= count}
        if sources:
            return all(_divides(_fixed_length(each), steps * count) for each, count in sources.items())
        return any(
            _divides(count, steps) for pair in zip(earlier, inputs, strict=False) for count in _slices(*pair)
        )


def _divides(length: int, count: int) -> bool:
    return length > 0 and count % length == 0


def _fixed_length(iterator: _BaseDataLoaderIter) -> int:
    """Returns the batches of a pass, or 0 if the next pass may have another order."""
    sampler = getattr(iterator._index_sampler, "sampler", iterator._index_sampler)
    is_fixed = isinstance(sampler, SequentialSampler) or getattr(sampler, "shuffle", None) is False
    return len(iterator) if is_fixed else 0


def _slices(first: Tensor, second: Tensor) -> tuple[int, ...]:
    """Returns how many such slices their common tensor has, without and with an incomplete last one."""
    storage, stride = first.untyped_storage(), int(second.storage_offset() - first.storage_offset())
    if stride <= 0 or storage.data_ptr() != second.untyped_storage().data_ptr():
        return ()
    elements = storage.nbytes() // first.element_size()
    return elements // stride, -(-elements // stride)
