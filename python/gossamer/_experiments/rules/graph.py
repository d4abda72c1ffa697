"""The graph of each round, as arrays."""

from __future__ import annotations

import functools
from collections.abc import Callable

import numpy
import torch
from torch import Tensor

from ..._core import RulePlan

_KEPT_GRAPHS = 64


class Graph:
    """One round's edges. The tensors describe the edges into the peers ``ranks``.

    Attributes:
        senders: Of all edges, ordered by their receivers.
        receivers: Likewise.
        is_regular: Whether all peers have equally many senders.
        is_complete: Whether every peer sends to all others.
    """

    def __init__(self, plan: RulePlan, round: int, ranks: range, device: torch.device) -> None:
        receivers, senders, weights, self_weights = plan.edges(round)
        self.receivers = numpy.array(receivers, dtype=numpy.int64)
        self.senders = numpy.array(senders, dtype=numpy.int64)
        degrees = numpy.bincount(self.receivers, minlength=plan.peers)
        self._max_degree = int(degrees.max())
        self.is_regular = bool(degrees.min() == self._max_degree)
        self.is_complete = bool(degrees.min() == plan.peers - 1)

        # Each peer's terms: its own, and then those of its senders.
        self._device = device
        self._ranks = numpy.arange(ranks.start, ranks.stop)
        self._degrees = degrees[self._ranks]
        edges = slice(*numpy.searchsorted(self.receivers, [ranks.start, ranks.stop]))
        starts = self._degrees.cumsum() - self._degrees
        self._sources = numpy.insert(self.senders[edges], starts, self._ranks)
        own_weights = self_weights[ranks.start : ranks.stop]
        self._weights = numpy.insert(numpy.array(weights[edges], dtype=float), starts, own_weights)
        self._starts = starts + numpy.arange(len(ranks))

    @functools.cached_property
    def terms(self) -> tuple[Tensor, Tensor, Tensor]:
        """The ranks and weights of all terms of the peers' weighted sums, and where each sum starts."""
        return self._tensor(self._sources), self._tensor(self._weights), self._tensor(self._starts)

    @functools.cached_property
    def padded_terms(self) -> tuple[Tensor, Tensor]:
        """The same with a row for each peer. The padding has the peer's own rank, and the weight 0."""
        is_term = numpy.arange(self._max_degree + 1) <= self._degrees[:, None]
        ranks, weights = (
            self._ranks.repeat(is_term.shape[1]).reshape(is_term.shape),
            numpy.zeros(is_term.shape),
        )
        ranks[is_term], weights[is_term] = self._sources, self._weights
        return self._tensor(ranks), self._tensor(weights)

    def mix(self, table: Tensor, rows: Tensor) -> Tensor:
        """Returns the peers' weighted sums, given that peer ``j`` has the value ``table[rows[j]]``."""
        # Rounded to 16 bits, the weights would not sum to 1, and each step would scale the values.
        flat = table.reshape(len(table), -1).to(
            torch.float64 if table.dtype == torch.float64 else torch.float32
        )
        with torch.autocast(table.device.type, enabled=False):
            if self.is_complete:  # elsewhere, a dense product would spread a NaN to peers that do not get it
                ranks, weights = self.padded_terms
                sums = torch.zeros_like(weights).scatter_(1, rows[ranks], weights).to(flat.dtype) @ flat
            else:
                ranks, weights, starts = self.terms
                sums = torch.nn.functional.embedding_bag(
                    rows[ranks],
                    flat.contiguous(),
                    starts,
                    mode="sum",
                    per_sample_weights=weights.to(flat.dtype),
                )
        return sums.view(len(sums), *table.shape[1:]).to(table.dtype)

    def _tensor(self, array: numpy.typing.NDArray[numpy.generic]) -> Tensor:
        return torch.from_numpy(array).to(self._device)


def graph_schedule(plan: RulePlan, ranks: range, device: torch.device) -> Callable[[int], Graph]:
    """Returns a function of the round, which keeps the graphs of a short period."""

    @functools.lru_cache(plan.period if 0 < plan.period <= _KEPT_GRAPHS else 1)
    def build(round: int) -> Graph:
        return Graph(plan, round, ranks, device)

    return lambda round: build(round % plan.period if plan.period else round)
