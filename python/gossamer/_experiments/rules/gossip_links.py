"""The links of a process that has one peer. Its messages cross the transports, or the simulator's engine."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy
import torch
from torch import Tensor

from ..._training.gossip import Gossip
from .codec import Part
from .links import AllReduce, Ranks, edges_of_picks
from .recorder import Record
from .report import Measured

Item = TypeVar("Item")


class GossipLinks:
    """Implements ``Links``. The model of ``gossip`` is only a placeholder."""

    def __init__(self, gossip: Gossip, device: torch.device, sink: Callable[[Measured], None]) -> None:
        self._gossip, self._device, self._sink = gossip, device, sink
        self._rank, self._peers = gossip.rank, gossip.world_size
        self._paused_s = gossip.time()
        self._waited_s = 0.0

    def computed(self) -> None:
        self._gossip.skip_step()  # on the engine, this takes the network's compute time

    def deliver(self, parts: Sequence[Part], senders: Ranks, receivers: Ranks) -> tuple[list[Tensor], Tensor]:
        targets, sources = receivers[senders == self._rank], senders[receivers == self._rank]
        received = self._exchange([_to_wire(part) for part in parts], targets.tolist(), sources.tolist())
        tables = []
        for index, part in enumerate(parts):
            theirs = [message[index] for message in received.values()]
            if part.compressed:
                theirs = [part.compressed.decode(payload) for payload in theirs]
            tables.append(torch.stack([part.value[0], *(value.to(part.value) for value in theirs)]))
        rows = numpy.zeros(self._peers, dtype=numpy.int64)
        rows[list(received)] = range(1, len(received) + 1)
        return tables, torch.from_numpy(rows).to(self._device)

    def request(self, picks: Ranks) -> tuple[Ranks, Ranks]:
        """Every peer hears all picks, because it must also learn that nobody has picked it."""
        own, others = picks[0].tolist(), [rank for rank in range(self._peers) if rank != self._rank]
        by_rank = self._exchange(own, others, others) | {self._rank: own}
        return edges_of_picks(numpy.array([by_rank[rank] for rank in range(self._peers)], dtype=numpy.int64))

    def average(self, values: Sequence[Tensor]) -> list[Tensor]:
        plan, rank = AllReduce(self._peers), self._rank
        shifts = [plan.start(rank, value.numel()) for value in values]
        shares = [value.flatten().cpu() / self._peers for value in values]  # a sum could overflow float16
        sums = [share.roll(-shift) for share, shift in zip(shares, shifts, strict=True)]

        def blocks(first: int, count: int) -> list[Tensor]:
            bounds = rank + first, rank + first + count
            return [
                total[slice(*(plan.start(block, len(total)) - shift for block in bounds))]
                for total, shift in zip(sums, shifts, strict=True)
            ]

        def shift_by(distance: int, message: list[Tensor]) -> list[Tensor]:
            source = (rank - distance) % self._peers
            return self._exchange(message, [(rank + distance) % self._peers], [source])[source]

        phases = list(plan.phases())
        for distance, count in phases:
            for own, theirs in zip(
                blocks(0, count), shift_by(distance, blocks(distance, count)), strict=True
            ):
                own.add_(theirs)
        for distance, count in reversed(phases):
            for own, theirs in zip(
                blocks(distance, count), shift_by(-distance, blocks(0, count)), strict=True
            ):
                own.copy_(theirs)
        return [
            total.roll(shift).view(value.shape).to(value.device)
            for total, shift, value in zip(sums, shifts, values, strict=True)
        ]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        start = self._gossip.time()
        yield
        self._paused_s += self._gossip.time() - start

    def report_start(self, record: Record) -> None:
        with self.paused():
            self._sink(Measured(self._rank, record, (0, 0, 0, 0)))

    def end_step(self, record: Record | None) -> None:
        if record is None:
            return
        computed_s = self._gossip.time() - self._paused_s - self._waited_s
        stats = self._gossip.stats()
        costs = computed_s, self._waited_s, stats["bytes_sent"], stats["bytes_received"]
        with self.paused():
            self._sink(Measured(self._rank, record, costs))

    def _exchange(self, message: list[Item], targets: list[int], sources: list[int]) -> dict[int, list[Item]]:
        start = self._gossip.time()
        received = self._gossip.exchange(message, targets, sources)
        self._waited_s += self._gossip.time() - start
        return received


def _to_wire(part: Part) -> Tensor:
    if part.compressed:
        return part.compressed.first_payload()
    return part.value[0].cpu()
