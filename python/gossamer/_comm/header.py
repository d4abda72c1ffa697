"""Metadata that is reduced together with the gradients."""

import math
from collections.abc import Collection

import torch
from torch import Tensor, nn

from .tensors import as_bytes, assign, from_bytes, is_dense


class BufferPacking:
    """Stores a model's buffers in a float32 vector, from whose mean over the peers they can be recovered.

    The vector holds a flag per buffer, and then their contents with 16 bits per float. If only one process
    fills it in, dividing the mean by the flags gives back every dtype exactly. A vector that is not averaged
    may be int16.

    Args:
        model: The model, or None for no buffers.

    Attributes:
        words: The number of elements for the contents of each buffer.
        size: The number of elements in the vector.
    """

    def __init__(self, model: nn.Module | None) -> None:
        self._slots: list[tuple[nn.Module, str, torch.Size, torch.dtype]] = []
        if model is not None:
            for module in model.modules():
                for name, buffer in module.named_buffers(recurse=False):
                    if is_dense(buffer) and buffer.numel():
                        self._slots.append((module, name, buffer.shape, buffer.dtype))
        words = [shape.numel() * max(1, dtype.itemsize // 2) for *_, shape, dtype in self._slots]
        self.words = words
        self._sizes = [len(words), *words]
        self.size = sum(self._sizes)

    def buffers(self) -> list[Tensor | None]:
        """Returns the current tensors. Those that were resized, such as caches, stay local and are None."""
        found: list[Tensor | None] = []
        for module, name, shape, dtype in self._slots:
            buffer = getattr(module, name, None)
            if buffer is None or buffer.is_inference() or (buffer.shape, buffer.dtype) != (shape, dtype):
                buffer = None
            found.append(buffer)
        return found

    def contents(self, vector: Tensor) -> list[Tensor]:
        """Returns the part of a vector that belongs to each buffer."""
        return list(vector.split(self._sizes)[1:])

    def write(self, vector: Tensor) -> None:
        """Stores this process's buffers in a vector of zeros."""
        present, *contents = vector.split(self._sizes)
        present.fill_(1)
        for index, buffer in enumerate(self.buffers()):
            if buffer is None:
                present[index] = 0
            else:
                contents[index].copy_(as_bytes(buffer).view(_word_type(buffer)))

    def read(self, vector: Tensor, kept: Collection[int] = ()) -> None:
        """Overwrites the buffers that the vector contains, except for those with the indices ``kept``."""
        present, *contents = vector.split(self._sizes)
        for index, (buffer, weight) in enumerate(zip(self.buffers(), present.tolist(), strict=True)):
            if buffer is None or weight == 0 or index in kept:
                continue
            words = contents[index].float().div(weight).round_().to(_word_type(buffer))
            assign(buffer, from_bytes(words, buffer.dtype, buffer.shape))


class HeaderBuffers:
    """The part of a header that carries all of rank 0's buffers.

    Attributes:
        size: The number of elements.
    """

    def __init__(self, packing: BufferPacking) -> None:
        self._packing = packing
        self.size = packing.size

    def write(self, part: Tensor, is_root: bool) -> None:
        """Fills in a part that holds zeros. The root is the process that provides the buffers."""
        if is_root:
            self._packing.write(part)

    def read(self, part: Tensor) -> Tensor:
        """Takes the reduced part, and returns a new vector for ``BufferPacking.read()``."""
        return part.clone()

    def release(self) -> None:
        """Frees what is kept between reductions."""


class GradientHeader:
    """Metadata that an exact all-reduce carries in front of the gradients.

    DDP uses separate collectives to find unused parameters and to broadcast buffers. Sending both with the
    gradients adds no latency, and keeps working when a peer has run out of data and contributes only zeros.

    The header holds two flags per parameter (has a dense or a sparse gradient), two flags for the position of
    the reduction in its step (first or later), and rank 0's buffers.

    Attributes:
        carries_buffers: Whether it has any.
        size: The number of elements, including padding.
    """

    _ALIGNMENT = 64  # keeps the first parameter as aligned as a separate allocation

    def __init__(self, num_parameters: int, buffers: HeaderBuffers) -> None:
        self._buffers = buffers
        self.carries_buffers = buffers.size > 0
        self._sizes = [2 * num_parameters, 2, buffers.size]
        self.size = math.ceil(sum(self._sizes) / self._ALIGNMENT) * self._ALIGNMENT

    def write(self, vector: Tensor, usage: Tensor, is_root: bool, is_first: bool | None) -> None:
        """Stores this process's metadata at the start of ``vector``.

        Args:
            vector: The gradients' vector, or its first segment.
            usage: Whether each parameter has a dense and a sparse gradient, with the shape [parameters, 2].
            is_root: Whether this process provides the buffers.
            is_first: Whether this is the step's first reduction, or None if this process only follows others.
        """
        vector[: self.size] = 0
        flags, position, buffers = self._split(vector)
        flags.copy_(usage.view(-1))
        if is_first is not None:
            position[1 if is_first else 0] = 1
        self._buffers.write(buffers, is_root)

    def usage(self, vector: Tensor) -> Tensor:
        """Returns the reduced flags of the parameters. One is positive if any process has set it."""
        return self._split(vector)[0].view(-1, 2)

    def positions_differ(self, vector: Tensor) -> bool:
        """Returns whether the reduction was the first of a step in some processes, but not in others."""
        return bool(self._split(vector)[1].all())

    def buffers(self, vector: Tensor) -> Tensor:
        """Collective: returns a copy of the reduced buffers, for ``BufferPacking.read()``."""
        return self._buffers.read(self._split(vector)[2])

    def _split(self, vector: Tensor) -> list[Tensor]:
        return list(vector[: sum(self._sizes)].split(self._sizes))


def _word_type(tensor: Tensor) -> torch.dtype:
    if tensor.element_size() == 1:
        return torch.uint8
    return torch.int16
