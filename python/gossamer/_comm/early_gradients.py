"""Passes gradients to an exact average while the backward pass is still running."""

import itertools
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from .communicator import Communicator
from .tensors import GradientVersion, current_stream, flatten, has_strides_of, local, on_stream, reduced_dtype

_BATCH_SIZE = 1 << 18  # elements; smaller gradients wait for the next ones, because each call takes time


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
    average. The result does not depend on what was added early. See ``runtime/session/exact_steps.h``.

    Args:
        comm: The peer's communicator.
        header_size: The elements that precede the first gradient.

    Attributes:
        taken: The indices of the parameters whose gradients ``take()`` has accepted in this reduction.
    """

    def __init__(self, comm: Communicator, header_size: int) -> None:
        self._comm, self._flat = comm, comm.flat
        sizes = [header_size, *(view.numel() for view in self._flat.views)]
        first, last = comm.node.slice_bounds(sum(sizes)) if comm.node else (0, sum(sizes))
        offsets = itertools.accumulate(sizes, initial=0)
        ranges = [
            _Range(index - 1, max(first - offset, 0), min(last - offset, size))
            for index, (offset, size) in enumerate(zip(offsets, sizes, strict=False))
        ]
        self._ranges = [part for part in ranges if part.start < part.end]
        dtypes = [*map(reduced_dtype, self._flat.parameters), torch.float32]  # the header's index is -1
        self._layout = [(end - start, dtypes[index] == torch.bfloat16) for index, start, end in self._ranges]
        self._size = sum(size for size, _ in self._layout)
        self._unused: set[int] | None = None  # never had a gradient here, so nothing waits for them
        self.reset()

    def reset(self) -> None:
        """Call after each reduction, and at the end of a step."""
        self._begun = False
        self.taken: set[int] = set()
        self._missing: list[_Range] = []  # empty unless the runtime is waiting for gradients
        self._batch: list[tuple[_Range, Ready]] = []
        self._batch_size, self._missing_size = 0, self._size
        self._streams: dict[int, torch.cuda.Stream | None] = {}  # of the gradients that are ready
        self._versions: dict[int, GradientVersion] = {}  # of those that were taken

    def begin(self) -> None:
        """Starts the average, unless it has begun or cannot overlap. Does not wait for other peers."""
        if self._begun:
            return
        self._begun = True
        if self._comm.peer.worker.overlaps_gradient(self._size):
            with self._comm.worker() as worker:
                worker.begin_gradient(self._layout)
            self._missing = [] if self._comm.stages_on_host else [r for r in self._ranges if r.parameter >= 0]

    def take(self, source: Callable[[int], Ready | None]) -> None:
        """Adds gradients until ``source`` returns None for the index of a parameter."""
        while self._missing and (ready := source(self._missing[-1].parameter)):
            self._batch.append((part := self._missing.pop(), ready))
            self.taken.add(part.parameter)
            self._batch_size += part.end - part.start
        if self._batch_size < _BATCH_SIZE and self._missing:
            return
        batch, self._batch, self._batch_size = self._batch, [], 0
        for stream, entries in itertools.groupby(batch, lambda entry: entry[1].stream):
            with on_stream(stream), self._comm.worker() as worker:
                segments = [self._segment(part, ready.gradient) for part, ready in entries]
                self._missing_size -= sum(map(len, segments))
                worker.add_gradient(segments[::-1], self._missing_size / self._size)

    def gradient_ready(self, index: int) -> None:
        """Takes the gradients from the parameters. This one waits, because further hooks may change it."""
        if self._missing:
            self.take(self._own_gradient)
            self._streams[index] = current_stream(self._flat.device)

    def end_backward(self) -> None:
        """Discards the average if a gradient has changed since ``gradient_ready()`` took it."""
        parameters = self._flat.parameters
        unused = {index for index, parameter in enumerate(parameters) if parameter.grad is None}
        self._unused = unused if self._unused is None else unused & self._unused
        if not all(version.is_current() for version in self._versions.values()):
            self.discard()

    def discard(self) -> None:
        """Makes all peers average the final gradients instead of those that were added."""
        self._missing, self._batch = [], []
        with self._comm.worker() as worker:
            worker.discard_gradient()

    def _own_gradient(self, index: int) -> Ready | None:
        parameter = self._flat.parameters[index]
        gradient = parameter.grad
        is_expected = parameter.requires_grad and index not in (self._unused or ())
        if (is_expected and index not in self._streams) or (gradient is not None and gradient.is_sparse):
            return None
        self._versions[index] = GradientVersion(parameter)
        return Ready(gradient, self._streams.get(index) or current_stream(self._flat.device))

    def _segment(self, part: _Range, gradient: Tensor | None) -> Tensor:
        weights = self._flat.views[part.parameter]
        if gradient is None:
            return weights.new_zeros(part.end - part.start)
        values = local(gradient)
        if not has_strides_of(values, weights):
            values = torch.empty_like(weights, dtype=values.dtype).copy_(values)
        return flatten(values)[part.start : part.end]
