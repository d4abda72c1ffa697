"""Passes gradients to an exact average while the backward pass is still running."""

import itertools
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from .communicator import Communicator
from .ready_gradients import ReadyGradients
from .tensors import flatten, in_order_of, local, on_stream, reduced_dtype

_BATCH_SIZE = 1 << 18  # elements; smaller gradients wait for the next ones, because each call takes time
_HEADER = -1  # takes the place of a parameter's index


class Ready(NamedTuple):
    """A gradient, or None for zeros, and the CUDA stream that writes it."""

    gradient: Tensor | None
    stream: torch.cuda.Stream | None


class _Range(NamedTuple):
    """The elements of a parameter that this process exchanges."""

    parameter: int
    start: int
    end: int


class EarlyGradients:
    """Adds the gradients to the runtime's average in reverse order, each as soon as it is ready.

    The runtime copies them, so the script sees its own gradients until ``ExactReducer`` completes the
    average. The result does not depend on what was added early. See
    ``runtime/session/exchange/exact_steps.h``.

    Args:
        comm: The peer's communicator.
        ready: The gradients of the running backward pass.
        header_size: The elements that precede the first gradient.

    Attributes:
        taken: The indices of the parameters whose gradients ``take()`` has accepted in this reduction.
        missing: What the runtime is waiting for. While it is empty, ``take()`` does nothing.
    """

    def __init__(self, comm: Communicator, ready: ReadyGradients, header_size: int) -> None:
        self._comm = comm
        self._exchange = comm.exchange
        self._flat = comm.flat
        self._ready = ready
        self._ranges = _own_ranges(comm, header_size)
        # The size of each range, and whether it is averaged in bfloat16.
        self._layout = [(part.end - part.start, self._is_bfloat16(part)) for part in self._ranges]
        self._size = sum(size for size, _ in self._layout)
        self._header_size = sum(part.end - part.start for part in self._ranges if part.parameter == _HEADER)
        self.reset()

    def reset(self) -> None:
        """Call after each reduction, and at the end of a step."""
        self._begun = False
        self.taken: set[int] = set()
        self.missing: list[_Range] = []
        self._missing_size = self._size
        self._batch: list[tuple[_Range, Ready]] = []  # taken, but not yet passed on
        self._batch_size = 0

    def begin(self) -> None:
        """Starts the average, unless it has begun or cannot overlap. Does not wait for other peers."""
        if self._begun:
            return
        self._begun = True
        if not self._exchange.overlaps_gradient(self._size):
            return
        with self._comm.guard():
            self._exchange.set_header_size(self._header_size)
            self._exchange.begin_gradient(self._layout)
        if not self._comm.stages_on_host:  # a copy to the host would stall the backward pass
            self.missing = [part for part in self._ranges if part.parameter != _HEADER]

    def take(self, source: Callable[[int], Ready | None]) -> None:
        """Adds gradients until ``source`` returns None for the index of a parameter."""
        if not self.missing:
            return
        while self.missing:
            ready = source(self.missing[-1].parameter)
            if ready is None:
                break
            part = self.missing.pop()
            self._batch.append((part, ready))
            self._batch_size += part.end - part.start
            self.taken.add(part.parameter)
        if self._batch_size >= _BATCH_SIZE or not self.missing:
            self._send_batch()

    def own_gradient(self, index: int) -> Ready | None:
        """The source for ``take()`` in a peer that consists of one process."""
        gradient = self._flat.parameters[index].grad
        if not self._ready.is_ready(index) or (gradient is not None and gradient.is_sparse):
            return None
        self._ready.mark_taken([index])
        return Ready(gradient, self._ready.stream_of(index))

    def discard(self) -> None:
        """Makes all peers average the final gradients instead of those that were added."""
        self.missing = []
        self._batch = []
        with self._comm.guard():
            self._exchange.discard_gradient()

    def _send_batch(self) -> None:
        batch = self._batch
        self._batch = []
        self._batch_size = 0
        for stream, entries in itertools.groupby(batch, lambda entry: entry[1].stream):
            with on_stream(stream), self._comm.guard():
                segments = [self._segment(part, ready.gradient) for part, ready in entries]
                self._missing_size -= sum(map(len, segments))
                self._exchange.add_gradient(segments[::-1], self._missing_size / self._size)

    def _segment(self, part: _Range, gradient: Tensor | None) -> Tensor:
        """Returns a range of a gradient in the memory order of its parameter."""
        weights = self._flat.views[part.parameter]
        if gradient is None:
            return weights.new_zeros(part.end - part.start)
        return flatten(in_order_of(local(gradient), weights))[part.start : part.end]

    def _is_bfloat16(self, part: _Range) -> bool:
        if part.parameter == _HEADER:
            return False
        return reduced_dtype(self._flat.parameters[part.parameter]) == torch.bfloat16


def _own_ranges(comm: Communicator, header_size: int) -> list[_Range]:
    """Returns the parts of the header and the gradients that lie in this process's slice of the vector."""
    sizes = [header_size, *(view.numel() for view in comm.flat.views)]
    first, last = 0, sum(sizes)
    if comm.node:
        first, last = comm.node.slice_bounds(sum(sizes))
    ranges = []
    offset = 0
    for index, size in enumerate(sizes, _HEADER):
        start, end = max(first - offset, 0), min(last - offset, size)
        if start < end:
            ranges.append(_Range(index, start, end))
        offset += size
    return ranges
