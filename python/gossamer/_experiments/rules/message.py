"""What the peers send in one call, and what arrives. All tensors and arrays are stacked."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Literal

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._runtime.errors import ConfigError
from .codec import Part
from .graph import Graph

# Takes the place of a value that nobody has sent: a number, or the receiver's own value.
Fill = float | Literal["own"]

_MAX_EXCESS_BYTES = 2**30  # of a declared size over the full one; that many are allocated, or timed in pieces


@dataclasses.dataclass
class Message:
    """One message of each peer of this process.

    Attributes:
        silent: Whether each peer sends an empty notice instead. None if the call does not let any.
        declared: The bytes that the rule has declared for the whole message, or 0 for a silent peer.
    """

    parts: Sequence[Part]
    silent: NDArray[numpy.bool_] | None = None
    declared: NDArray[numpy.int64] | None = None

    @property
    def sizes(self) -> NDArray[numpy.int64]:
        """The bytes on the wire, without the header."""
        if self.declared is not None:
            return self.declared
        sizes: NDArray[numpy.int64] = numpy.sum([part.sizes for part in self.parts], axis=0)
        return sizes if self.silent is None else numpy.where(self.silent, 0, sizes)


def make_message(parts: Sequence[Part], bits: Tensor | None, silent: Tensor | None) -> Message:
    """Raises ConfigError if a peer that sends has an impossible number of ``bits``."""
    message = Message(parts, None if silent is None else silent.cpu().numpy())
    if bits is None:
        return message
    counts = bits.cpu().double().numpy()
    if message.silent is not None:
        counts = numpy.where(message.silent, 0, counts)
    is_valid = (counts >= 0) & (counts / 8 <= message.sizes + _MAX_EXCESS_BYTES)
    if not is_valid.all():
        raise ConfigError(
            "`bits` must be at least 0, and at most 1 GiB more than the full size of the values, got "
            f"{counts[is_valid.argmin()]:g}; declare the size of one message to one receiver"
        )
    return dataclasses.replace(message, declared=numpy.ceil(counts / 8).astype(numpy.int64))


class Delivery:
    """The values of the peers of this process and of their senders. It never hands out a silent peer's.

    Args:
        tables: One for each part of the message.
        rows: The row in them, by rank.
        silent: Whether the peer of each row is silent, or None as in ``Message``.
    """

    def __init__(self, tables: list[Tensor], rows: Tensor, silent: NDArray[numpy.bool_] | None) -> None:
        self._tables, self._rows = tables, rows
        self._silent = None if silent is None else torch.from_numpy(silent).to(rows.device)

    def pick(
        self, ranks: Tensor, own: Tensor, fill: Fill | None, missing: Tensor | None = None
    ) -> list[Tensor]:
        """Returns the values of ``ranks`` for the peers ``own``, or ``fill`` where they are ``missing``."""
        if self._silent is not None:
            is_silent = self._silent[self._rows[ranks]]
            missing = is_silent if missing is None else missing | is_silent
        if missing is not None:
            ranks = torch.where(missing, _align(own, ranks), ranks)
        results = [table[self._rows[ranks]] for table in self._tables]
        if missing is not None and isinstance(fill, int | float):
            for result in results:
                result.masked_fill_(_align(missing, result), fill)
        return results

    def mix(self, graph: Graph, own: Tensor, fill: Fill | None) -> list[Tensor]:
        """Returns the weighted sums of the peers ``own``, with ``fill`` as the value of each silent peer."""
        if self._silent is None:
            return [graph.mix(table, self._rows) for table in self._tables]
        sums = []
        for table in self._tables:
            values = table.to(torch.promote_types(table.dtype, torch.float32))  # to round only once
            number = fill if isinstance(fill, int | float) else 0
            total = graph.mix(values.masked_fill(_align(self._silent, values), number), self._rows)
            if fill == "own":
                silent_weight = graph.mix(self._silent.to(values.dtype), self._rows)
                total += _align(silent_weight, total) * values[self._rows[own]]
            sums.append(total.to(table.dtype))
        return sums


def _align(leading: Tensor, like: Tensor) -> Tensor:
    """Appends dimensions, so that ``leading`` broadcasts along the first ones of ``like``."""
    return leading.reshape(*leading.shape, *[1] * (like.ndim - leading.ndim))
