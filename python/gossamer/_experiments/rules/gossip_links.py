"""The links of a process that has one peer. Its messages cross the transports, or the simulator's engine."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy
import torch
from torch import Tensor

from ..._training.gossip import Gossip
from .bypass import Bypass
from .links import AllReduce, Ranks, edges_of_picks
from .message import Delivery, Message
from .recorder import Record
from .report import Measured

Item = TypeVar("Item")


class GossipLinks:
    """Implements ``Links``. The model of ``gossip`` is only a placeholder."""

    def __init__(
        self, gossip: Gossip, bypass: Bypass, device: torch.device, sink: Callable[[Measured], None]
    ) -> None:
        self._gossip, self._bypass, self._device, self._sink = gossip, bypass, device, sink
        self._rank, self._peers = gossip.rank, gossip.world_size
        self._paused_s = gossip.time()
        self._waited_s = 0.0

    def computed(self) -> None:
        self._gossip.skip_step()  # on the engine, this takes the network's compute time

    def deliver(self, message: Message, senders: Ranks, receivers: Ranks) -> Delivery:
        targets, sources = receivers[senders == self._rank], senders[receivers == self._rank]
        is_silent = message.silent is not None and bool(message.silent[0])
        send = self._send_values if message.declared is None else self._send_declared
        received = send(message, is_silent, targets.tolist(), sources.tolist())
        tables = []
        for index, part in enumerate(message.parts):
            own = part.value[0]  # also holds the place of a silent peer's value
            tables.append(
                torch.stack([own, *(each[index].to(own) if each else own for each in received.values())])
            )
        rows = numpy.zeros(self._peers, dtype=numpy.int64)
        rows[list(received)] = range(1, len(received) + 1)
        silent = numpy.array([is_silent, *(not each for each in received.values())])
        return Delivery(
            tables, torch.from_numpy(rows).to(self._device), None if message.silent is None else silent
        )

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

    def _send_values(
        self, message: Message, is_silent: bool, targets: list[int], sources: list[int]
    ) -> dict[int, list[Tensor]]:
        """Returns the values of each source, of which a silent one has none. So does the next method."""
        parts = message.parts
        wire = [] if is_silent else [part.to_wire() for part in parts]
        return {
            source: [part.from_wire(value) for part, value in zip(parts, values, strict=False)]
            for source, values in self._exchange(wire, targets, sources).items()
        }

    def _send_declared(
        self, message: Message, is_silent: bool, targets: list[int], sources: list[int]
    ) -> dict[int, list[Tensor]]:
        with self.paused():
            self._bypass.put([part.value[0] for part in message.parts], [] if is_silent else targets)
        filler = [] if is_silent else [torch.zeros(int(message.sizes[0]), dtype=torch.uint8, device="cpu")]
        received = self._exchange(filler, targets, sources)
        with self.paused():
            return {source: self._bypass.take(source) if each else [] for source, each in received.items()}

    def _exchange(self, message: list[Item], targets: list[int], sources: list[int]) -> dict[int, list[Item]]:
        start = self._gossip.time()
        received = self._gossip.exchange(message, targets, sources)
        self._waited_s += self._gossip.time() - start
        return received
