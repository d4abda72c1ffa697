"""Compresses a rule's values with the run's codec, and remembers which tensors can travel as payloads."""

from __future__ import annotations

import dataclasses
import math

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._core import RuleCodec, TaskConfig

Shapes = list[list[int]]


@dataclasses.dataclass
class Compressed:
    """A stacked value, and the payloads that decode to its rows for as long as nobody changes it."""

    value: Tensor
    payloads: list[bytes]
    codec: RuleCodec

    def __post_init__(self) -> None:
        self._version = self.value._version

    @property
    def is_unchanged(self) -> bool:
        return bool(self.value._version == self._version)

    def decode(self, payload: Tensor) -> Tensor:
        """Takes another peer's payload, as bytes on the CPU."""
        row = torch.empty(self.value.shape[1:], dtype=torch.float32, device="cpu")
        self.codec.decode(payload.numpy(), row.view(-1).numpy())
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
            return numpy.array([len(payload) for payload in self.compressed.payloads], dtype=numpy.int64)
        size = math.prod(self.value.shape[1:]) * self.value.element_size()
        return numpy.full(len(self.value), size, dtype=numpy.int64)


class Codec:
    """Encodes on the host, in float32. A vector of the model's size consists of the model's tensors."""

    def __init__(self, config: TaskConfig, model_shapes: Shapes, first_rank: int) -> None:
        self._config, self._first_rank = config, first_rank
        model_size = sum(map(math.prod, model_shapes))
        self._codecs: dict[tuple[int, ...], RuleCodec] = {(model_size,): RuleCodec(config, model_shapes)}
        self._round = self._calls_in_round = 0

    def compress(self, value: Tensor, round: int) -> Compressed:
        shape = tuple(value.shape[1:])
        if shape not in self._codecs:
            self._codecs[shape] = RuleCodec(self._config, [list(shape) or [1]])
        if round != self._round:
            self._round, self._calls_in_round = round, 0
        rows = torch.empty(value.shape, dtype=torch.float32, device="cpu").copy_(value)
        codec = self._codecs[shape]
        payloads = codec.encode(
            rows.view(len(rows), -1).numpy(), self._first_rank, round, self._calls_in_round
        )
        self._calls_in_round += 1
        return Compressed(rows.to(value), payloads, codec)
