"""Tracks the gradients of a running backward pass, and what the script does to gradients afterwards."""

import math
import weakref
from collections.abc import Collection, Iterable, Sequence

import torch
from torch import Tensor

from .tensors import current_stream, stored_values, wait_for_stream


class GradientStamps:
    """Remembers the parameters' gradients without keeping them alive. Changes through ``.data`` go unnoticed.

    The methods take and return the indices of parameters.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        # The tensor and its version, or None if the parameter had no gradient.
        self._stamps: list[tuple[weakref.ref[Tensor], int] | None] = [None] * len(parameters)

    def renew(self, indices: Iterable[int]) -> None:
        """Remembers the current gradients of these parameters."""
        parameters, stamps = self._parameters, self._stamps
        for index in indices:
            gradient = parameters[index].grad
            stamps[index] = None if gradient is None else (weakref.ref(gradient), gradient._version)

    def present(self) -> set[int]:
        """Returns the parameters that had a gradient."""
        return {index for index, stamp in enumerate(self._stamps) if stamp}

    def replaced(self, indices: Iterable[int]) -> set[int]:
        """Returns those whose ``grad`` is another tensor now, or has become or ceased to be None."""
        return self.changed(indices, expected_writes=math.inf)

    def changed(self, indices: Iterable[int], expected_writes: float = 0) -> set[int]:
        """Returns those whose gradient was replaced, or modified in place more often than expected."""
        found = set()
        for index in indices:
            gradient, stamp = self._parameters[index].grad, self._stamps[index]
            if gradient is None or stamp is None:
                if gradient is not None or stamp is not None:
                    found.add(index)
            elif stamp[0]() is not gradient or gradient._version > stamp[1] + expected_writes:
                found.add(index)
        return found

    def cleared(self, indices: Iterable[int]) -> set[int]:
        """Returns those whose gradient ``zero_grad()`` or the like has removed, or filled with zeros."""
        found = set()
        for index in self.changed(indices):
            gradient = self._parameters[index].grad
            if self._stamps[index] and (gradient is None or not stored_values(gradient).any()):
                found.add(index)
        return found


class ReadyGradients:
    """Knows which gradients of the next reduction can be sent while the backward pass is still running.

    The sum within a node, the average over the peers and the layerwise buckets all ask this object.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._device = parameters[0].device
        self._streams: dict[int, torch.cuda.Stream | None] = {}  # of the gradients that have arrived
        self._is_cuda = parameters[0].is_cuda
        self._distinct_streams: dict[int, torch.cuda.Stream] = {}  # by their CUDA handles
        self._taken: set[int] = set()
        self._stamps = GradientStamps(parameters)  # of the gradients that were taken
        self._accumulated_again: set[int] = set()  # after they were taken
        self._never_used: set[int] | None = None  # unknown until the first reduction
        self.latest: int | None = None

    def add(self, index: int) -> None:
        """Records that autograd has accumulated the gradient of a parameter."""
        if index in self._taken:  # reentrant checkpointing may accumulate several times in one pass
            self._accumulated_again.add(index)
        stream = None
        if self._is_cuda:
            handle = torch._C._cuda_getCurrentRawStream(self._device.index)  # far cheaper than a Stream
            if handle not in self._distinct_streams:
                self._distinct_streams[handle] = torch.cuda.current_stream(self._device)
            stream = self._distinct_streams[handle]
        self._streams[index] = stream
        self.latest = index

    def has_arrived(self, index: int) -> bool:
        """Returns whether the parameter has received a gradient since the last reduction."""
        return index in self._streams

    def first_unready(self, indices: Sequence[int], start: int = 0) -> int:
        """Returns the first position from ``start`` on whose gradient is worth waiting for, or the length."""
        # Waiting for a parameter that this process has never used would prevent all overlap.
        never_used = self._never_used or ()
        for position in range(start, len(indices)):
            index = indices[position]
            if index == self.latest:  # the script's own hooks may run after ours, and change it
                return position
            if index not in self._streams and index not in never_used:
                if self._parameters[index].requires_grad:
                    return position
        return len(indices)

    def is_ready(self, index: int) -> bool:
        """Returns whether there is no reason to wait any longer for a parameter's gradient."""
        return self.first_unready([index]) > 0

    def stream_of(self, index: int) -> torch.cuda.Stream | None:
        """Returns the CUDA stream that has written a gradient, or None on other devices."""
        return self._streams.get(index) or current_stream(self._device)

    def wait_for_writes(self) -> None:
        """Lets the current CUDA stream read all gradients that have arrived.

        Autograd writes each one on the stream of its forward pass, and joins the streams only at the end.
        """
        for stream in self._distinct_streams.values():
            wait_for_stream(stream)

    def mark_taken(self, indices: Collection[int]) -> None:
        """Call before copying these gradients while the pass may still change them."""
        self._taken.update(indices)
        self._stamps.renew(indices)

    def any_outdated(self, indices: Collection[int]) -> bool:
        """Returns whether one of these gradients has changed since ``mark_taken()``."""
        return not self._accumulated_again.isdisjoint(indices) or bool(self._stamps.changed(indices))

    def note_unused(self) -> None:
        """Call when all local gradients are complete, before they are combined with those of others."""
        candidates = range(len(self._parameters)) if self._never_used is None else self._never_used
        self._never_used = {index for index in candidates if self._parameters[index].grad is None}

    def clear(self) -> None:
        """Forgets the gradients. Call it after each reduction, and at the end of a step."""
        self._streams.clear()
        self._distinct_streams.clear()
        self._taken.clear()
        self._accumulated_again.clear()
        self.latest = None
