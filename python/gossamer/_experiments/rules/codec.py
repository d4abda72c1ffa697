"""Compresses a rule's values with the run's codec, and remembers which tensors can travel as payloads."""

from __future__ import annotations

import dataclasses
import math

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._core import RuleCodec, TaskConfig
from ..kernel_device import as_array
from .device import KernelDevice

Shapes = list[list[int]]


@dataclasses.dataclass
class Compressed:
    """A stacked value, and the payloads that decode to its rows for as long as nobody changes it.

    Attributes:
        payloads: A row of bytes for each peer, on the ``device``.
        sizes: How many bytes of each row are in use.
    """

    value: Tensor
    payloads: Tensor
    sizes: list[int]
    codec: RuleCodec
    device: KernelDevice

    def __post_init__(self) -> None:
        self._version = self.value._version

    @property
    def is_unchanged(self) -> bool:
        return bool(self.value._version == self._version)

    def first_payload(self) -> Tensor:
        """Returns the bytes that the first peer sends, on the CPU."""
        return self.payloads[0, : self.sizes[0]].to("cpu", copy=True)

    def decode(self, payload: Tensor) -> Tensor:
        """Takes another peer's ``first_payload()``."""
        padded = self.payloads.new_empty(1, self.codec.capacity)
        padded[0, : len(payload)] = payload
        row = padded.new_empty(self.value.shape[1:], dtype=torch.float32)
        self.codec.decode(as_array(padded), [len(payload)], as_array(row.view(1, -1)), self.device.stream)
        return row


@dataclasses.dataclass
class Part:
    """One stacked value of a message."""

    value: Tensor
    compressed: Compressed | None = None

    @property
    def sizes(self) -> NDArray[numpy.int64]:
        """The bytes of each row on the wire."""
        if self.compressed:
            return numpy.array(self.compressed.sizes, dtype=numpy.int64)
        size = math.prod(self.value.shape[1:]) * self.value.element_size()
        return numpy.full(len(self.value), size, dtype=numpy.int64)

    def to_wire(self) -> Tensor:
        """Returns what the first peer sends, on the CPU."""
        return self.compressed.first_payload() if self.compressed else self.value[0].cpu()

    def from_wire(self, data: Tensor) -> Tensor:
        """Takes another peer's ``to_wire()``."""
        return self.compressed.decode(data) if self.compressed else data


class Codec:
    """Encodes in float32. A vector of the model's size consists of the model's tensors."""

    def __init__(
        self, device: KernelDevice, config: TaskConfig, model_shapes: Shapes, first_rank: int
    ) -> None:
        self._device, self._config, self._first_rank = device, config, first_rank
        model_size = sum(map(math.prod, model_shapes))
        self._codecs: dict[tuple[int, ...], RuleCodec] = {
            (model_size,): RuleCodec(device.native, config, model_shapes)
        }
        self._round = self._calls_in_round = 0

    def compress(self, value: Tensor, round: int) -> Compressed:
        shape, device = tuple(value.shape[1:]), self._device
        if shape not in self._codecs:
            self._codecs[shape] = RuleCodec(device.native, self._config, [list(shape) or [1]])
        if round != self._round:
            self._round, self._calls_in_round = round, 0
        codec, rows = self._codecs[shape], device.rows(value)
        payloads = rows.new_empty(len(rows), codec.capacity, dtype=torch.uint8)
        sizes = codec.encode(
            as_array(rows), as_array(payloads), self._first_rank, round, self._calls_in_round, device.stream
        )
        self._calls_in_round += 1
        decoded = rows.new_empty(value.shape)
        codec.decode(as_array(payloads), sizes, as_array(decoded.view(rows.shape)), device.stream)
        return Compressed(decoded.to(value), payloads, sizes, codec, device)
