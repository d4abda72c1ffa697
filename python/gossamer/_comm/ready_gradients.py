"""Tracks the gradients of a running backward pass, and what the script does to gradients afterwards."""

import weakref
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from .tensors import current_stream, stored_values, wait_for_stream


class GradientStamp:
    """Remembers a parameter's gradient without keeping it alive. Changes through ``.data`` go unnoticed."""

    __slots__ = ("_gradient", "_parameter", "_version")
    _gradient: weakref.ref[Tensor] | None
    _version: int

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        self.renew([self])

    @staticmethod
    def renew(stamps: Iterable["GradientStamp"]) -> None:
        """Makes these stamps remember the current gradients instead."""
        for stamp in stamps:
            gradient = stamp._parameter.grad
            if gradient is None:
                stamp._gradient, stamp._version = None, 0
            else:
                stamp._gradient, stamp._version = weakref.ref(gradient), gradient._version

    @property
    def had_gradient(self) -> bool:
        return self._gradient is not None

    def is_replaced(self) -> bool:
        """Returns whether ``grad`` is another tensor now, or has become or ceased to be None."""
        gradient = self._parameter.grad
        if self._gradient is None or gradient is None:
            return self.had_gradient or gradient is not None
        return self._gradient() is not gradient

    def is_changed(self, expected_writes: int = 0) -> bool:
        """Returns whether the gradient was replaced, or modified in place more often than expected."""
        if self.is_replaced():
            return True
        gradient = self._parameter.grad
        return gradient is not None and gradient._version > self._version + expected_writes

    def is_cleared(self) -> bool:
        """Returns whether ``zero_grad()`` or the like has removed the gradient, or filled it with zeros."""
        if not self.had_gradient:
            return False
        gradient = self._parameter.grad
        if gradient is None:
            return True
        return self.is_changed() and not stored_values(gradient).any()


class ReadyGradients:
    """Knows which gradients of the next reduction can be sent while the backward pass is still running.

    The sum within a node, the average over the peers and the layerwise buckets all ask this object.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._device = parameters[0].device
        self._streams: dict[int, torch.cuda.Stream | None] = {}  # of the gradients that have arrived
        self._distinct_streams: set[torch.cuda.Stream] = set()
        self._taken: dict[int, GradientStamp] = {}
        self._accumulated_again: set[int] = set()  # after they were taken
        self._never_used: set[int] | None = None  # unknown until the first reduction
        self.latest: int | None = None

    def add(self, index: int) -> None:
        """Records that autograd has accumulated the gradient of a parameter."""
        if index in self._taken:  # reentrant checkpointing may accumulate several times in one pass
            self._accumulated_again.add(index)
        stream = current_stream(self._device)
        self._streams[index] = stream
        if stream is not None:
            self._distinct_streams.add(stream)
        self.latest = index

    def has_arrived(self, index: int) -> bool:
        """Returns whether the parameter has received a gradient since the last reduction."""
        return index in self._streams

    def is_ready(self, index: int) -> bool:
        """Returns whether there is no reason to wait any longer for a parameter's gradient."""
        if index == self.latest:  # the script's own hooks may run after ours, and change it
            return False
        if index in self._streams or not self._parameters[index].requires_grad:
            return True
        # Waiting for a parameter that this process has never used would prevent all overlap.
        return self._never_used is not None and index in self._never_used

    def stream_of(self, index: int) -> torch.cuda.Stream | None:
        """Returns the CUDA stream that has written a gradient, or None on other devices."""
        return self._streams.get(index) or current_stream(self._device)

    def wait_for_writes(self) -> None:
        """Lets the current CUDA stream read all gradients that have arrived.

        Autograd writes each one on the stream of its forward pass, and joins the streams only at the end.
        """
        for stream in self._distinct_streams:
            wait_for_stream(stream)

    def take(self, index: int) -> Tensor | None:
        """Returns a gradient that the caller is about to copy. See ``any_outdated()``."""
        parameter = self._parameters[index]
        self._taken[index] = GradientStamp(parameter)
        return parameter.grad

    def any_outdated(self, indices: Iterable[int]) -> bool:
        """Returns whether one of these gradients has changed since ``take()`` returned it."""
        return any(index in self._accumulated_again or self._taken[index].is_changed() for index in indices)

    def note_unused(self) -> None:
        """Call when all local gradients are complete, before they are combined with those of others."""
        unused = {index for index, parameter in enumerate(self._parameters) if parameter.grad is None}
        if self._never_used is not None:
            unused &= self._never_used
        self._never_used = unused

    def clear(self) -> None:
        """Forgets the gradients. Call it after each reduction, and at the end of a step."""
        self._streams.clear()
        self._distinct_streams.clear()
        self._taken.clear()
        self._accumulated_again.clear()
        self.latest = None
