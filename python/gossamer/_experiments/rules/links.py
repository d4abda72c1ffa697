"""What connects the peers of this process to all peers, and counts their time and traffic."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy
from numpy.typing import NDArray
from torch import Tensor

from .message import Delivery, Message

if TYPE_CHECKING:
    from .recorder import Record

Ranks = NDArray[numpy.int64]


class Links(Protocol):
    """All peers of a run make the same calls, in the same order."""

    def computed(self) -> None:
        """The peers have each computed a gradient."""

    def deliver(self, message: Message, senders: Ranks, receivers: Ranks) -> Delivery:
        """Sends the message along each of the edges, which are those of all peers."""

    def request(self, picks: Ranks) -> tuple[Ranks, Ranks]:
        """Takes the peers' picks, and returns the senders and receivers of ``edges_of_picks()``."""

    def average(self, values: Sequence[Tensor]) -> list[Tensor]:
        """Returns the means over all peers, stacked. The messages are those of ``AllReduce``."""

    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Keeps the block out of the training time."""

    def report_start(self, record: Record) -> None:
        """Passes the record of step 0 to the report. It has no costs."""

    def end_step(self, record: Record | None) -> None:
        """Ends a step, and passes its record to the report once the costs are known."""


def edges_of_picks(picks: Ranks) -> tuple[Ranks, Ranks]:
    """Takes a row for each peer of the run. Nobody gets a value twice, or from itself."""
    peers = len(picks)
    pairs = numpy.unique(numpy.arange(peers)[:, None] * peers + picks)
    receivers, senders = numpy.divmod(pairs, peers)
    is_message = senders != receivers
    return senders[is_message], receivers[is_message]


class AllReduce:
    """The messages of a reduce-scatter and an all-gather, each in ceil(log2(peers)) phases.

    A value is divided into one block for each peer, and each peer numbers the blocks from its own. While
    reducing, it sends ``count`` blocks from number ``distance`` on to the peer at that distance, for which
    they are the first ones. Gathering reverses these messages. The traffic is that of a ring all-reduce.
    """

    def __init__(self, peers: int) -> None:
        self._peers = peers

    def phases(self) -> Iterator[tuple[int, int]]:
        """Yields the distance and the count of each reducing phase."""
        remaining = self._peers
        while remaining > 1:
            distance = (remaining + 1) // 2
            yield distance, remaining - distance
            remaining = distance

    def start(self, block: Any, size: int) -> Any:
        """Returns where a block starts among ``size`` elements. It may be an array, and may wrap around."""
        return block * size // self._peers
