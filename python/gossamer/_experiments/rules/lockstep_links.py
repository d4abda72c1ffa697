"""The links of a process that has all peers. Values stay where they are, and a clock times their messages."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Sequence

import numpy
import torch
from torch import Tensor

from ..._core import PeerCosts, RuleClock
from .links import AllReduce, Ranks, edges_of_picks
from .message import Delivery, Message
from .recorder import Record
from .report import Report

_REQUEST_BYTES = 8


class LockstepLinks:
    """Implements ``Links``. ``on_progress`` gets the steps of all peers together, and the virtual seconds."""

    def __init__(
        self,
        clock: RuleClock,
        peers: int,
        device: torch.device,
        report: Report,
        on_progress: Callable[[int, float], None],
    ) -> None:
        self._clock, self._peers, self._report, self._on_progress = clock, peers, report, on_progress
        self._rows = torch.arange(peers, device=device)
        self._untimed: collections.deque[Record] = collections.deque()
        self._steps = 0

    def computed(self) -> None:
        self._clock.compute()

    def deliver(self, message: Message, senders: Ranks, receivers: Ranks) -> Delivery:
        self._clock.exchange(senders, receivers, message.sizes[senders])
        return Delivery([part.value for part in message.parts], self._rows, message.silent)

    def request(self, picks: Ranks) -> tuple[Ranks, Ranks]:
        senders, receivers = edges_of_picks(picks)
        self._clock.exchange(receivers, senders, numpy.full_like(senders, _REQUEST_BYTES))
        return senders, receivers

    def average(self, values: Sequence[Tensor]) -> list[Tensor]:
        plan, ranks = AllReduce(self._peers), numpy.arange(self._peers)
        phases = []
        for distance, count in plan.phases():
            partners = (ranks + distance) % self._peers
            sizes = numpy.zeros_like(ranks)
            for value in values:
                size = value[0].numel()
                elements = plan.start(partners + count, size) - plan.start(partners, size)
                sizes += elements * value.element_size()
            self._clock.exchange(ranks, partners, sizes)
            phases.append((partners, sizes))
        for partners, sizes in reversed(phases):
            self._clock.exchange(partners, ranks, sizes)
        return [value.mean(0).expand_as(value).contiguous() for value in values]

    def paused(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def report_start(self, record: Record) -> None:
        self._report.add(record, [PeerCosts(0, 0, 0, 0)] * self._peers)

    def end_step(self, record: Record | None) -> None:
        if record and record.ending:
            self._clock.end_step(False)
            final_costs = self._clock.finish()  # a peer's last messages may leave after its last step
            self._report_timed_steps()
            self._report.add(record, final_costs)
            return
        if record:
            self._untimed.append(record)
        self._clock.end_step(record is not None)
        self._report_timed_steps()
        self._steps += 1
        self._on_progress(self._steps * self._peers, self._clock.seconds)

    def flush(self) -> None:
        """Reports the remaining records of a run that has failed."""
        self._clock.finish()
        self._report_timed_steps()

    def _report_timed_steps(self) -> None:
        for costs in self._clock.take_marks():
            self._report.add(self._untimed.popleft(), costs)
