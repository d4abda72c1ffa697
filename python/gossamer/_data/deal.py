"""The arithmetic of dealing one epoch of a dataset out to the peers. It has no state, and does no I/O."""

import dataclasses
import itertools
import math
from collections.abc import Sequence

# A step that catches up with equal shares has about a quarter more batches than the others.
_CATCH_UP_DIVISOR = 4


@dataclasses.dataclass(frozen=True)
class Division:
    """How one step is divided.

    Attributes:
        counts: The batches of each peer's processes.
        items: The positions that the step takes. Those beyond the end of the epoch wrap around.
        is_last: Whether it ends the epoch.
    """

    counts: list[int]
    items: int
    is_last: bool


@dataclasses.dataclass(frozen=True)
class Deal:
    """Divides a sequence of items, which are samples or whole batches, into steps.

    Each step takes the next part of the sequence, and the sequence has as many steps as under DDP. The job's
    position is therefore two numbers: the items that it has ``used``, and those that would be ``due`` with
    equal shares.

    Items are repeated only to give processes equally many batches where they need that, and to give every
    process a batch in every step.

    Attributes:
        items: The length of the sequence.
        batch_size: The items per batch.
        drop_last: Whether incomplete batches are left out.
        nominal: The batches per process and step under DDP.
        is_even: Whether all processes must have equally many batches, as under DDP. Otherwise, only those of
            a node must, as FSDP2 needs.
        ranks_by_peer: The processes of each peer, which all have equally many.
    """

    items: int
    batch_size: int
    drop_last: bool
    nominal: int
    is_even: bool
    ranks_by_peer: Sequence[Sequence[int]]

    @property
    def _node_size(self) -> int:
        return len(self.ranks_by_peer[0])

    @property
    def _items_per_count(self) -> int:
        """The items of one full batch in each process of a peer."""
        return self.batch_size * self._node_size

    @property
    def _least_items(self) -> int:
        """The items of the smallest batch in each process of a peer."""
        return self._items_per_count if self.drop_last else self._node_size

    def nominal_items(self, counts: Sequence[int]) -> int:
        """Returns the items of a step in which the peers that have a count take equal shares."""
        return _count_present(counts) * self.nominal * self._items_per_count

    def remaining(self, used: int) -> int:
        """Returns how many items are still to be dealt."""
        rest = max(self.items - used, 0)
        if not self.drop_last:
            return rest + -rest % self._node_size
        peers = len(self.ranks_by_peer) if self.is_even else 1
        return rest - rest % (peers * self._items_per_count)

    def remaining_steps(self, used: int, due: int, counts: Sequence[int]) -> int:
        """Returns the steps up to the end of the sequence, if the same peers stay."""
        rest = self.remaining(used)
        if self.is_even or not rest:
            return math.ceil(rest / self.nominal_items(counts))
        return max(math.ceil((self.items - due) / self.nominal_items(counts)), 1)

    def divide(self, used: int, due: int, shares: Sequence[int]) -> Division:
        """Divides the next step, in which ``shares`` are the counts that suit the peers, or 0 if absent."""
        rest, peers = self.remaining(used), _count_present(shares)
        if self.is_even:
            items_per_turn = peers * self._items_per_count
            turns = max(min(self.nominal, math.ceil(rest / items_per_turn)), 1)
            least = (turns - 1) * items_per_turn + peers * self._least_items
            items = max(min(rest, turns * items_per_turn), least)
            return Division([turns] * peers, items, is_last=items >= rest)

        reserved = peers * self._least_items  # in the last step, every peer needs a batch
        available = (rest - reserved) // self._items_per_count
        if self.remaining_steps(used, due, shares) <= 1 or available < peers:
            counts = _apportion(math.ceil(rest / self._items_per_count), shares)
            return Division(counts, max(rest, reserved), is_last=True)
        counts = _keep_pace(shares, (due + self.nominal_items(shares) - used) // self._items_per_count)
        if sum(counts) > available:
            counts = _apportion(available, shares)
        return Division(counts, sum(counts) * self._items_per_count, is_last=False)

    def batches(self, used: int, division: Division, peer: int, rank: int) -> list[range]:
        """Returns the positions of one process's batches in a step.

        The processes take turns, so with equal counts each gets what a DistributedSampler would give it.
        """
        start, batches = used, []
        for turn in range(division.counts[peer]):
            pairs = zip(self.ranks_by_peer, division.counts, strict=True)
            takers = sorted(itertools.chain.from_iterable(ranks for ranks, count in pairs if count > turn))
            stop = min(start + len(takers) * self.batch_size, used + division.items)
            batches.append(range(start + takers.index(rank), stop, len(takers)))
            start = stop
        return batches

    def positions_of(self, used: int, division: Division, peer: int) -> list[int]:
        """Returns the positions of all items that the processes of a peer take in a step."""
        batches = (self.batches(used, division, peer, rank) for rank in self.ranks_by_peer[peer])
        return [position for of_rank in batches for batch in of_rank for position in batch]


def _count_present(counts: Sequence[int]) -> int:
    return sum(count > 0 for count in counts)


def _apportion(total: int, shares: Sequence[int]) -> list[int]:
    """Divides ``total`` batches in proportion to the shares, but gives each present peer at least one."""
    present = [peer for peer, share in enumerate(shares) if share]
    counts = [min(share, 1) for share in shares]
    for _ in range(total - len(present)):
        counts[min(present, key=lambda peer: (counts[peer] + 1) / shares[peer])] += 1
    return counts


def _keep_pace(shares: Sequence[int], wanted: int) -> list[int]:
    """Returns counts near ``shares`` that add up to at most ``wanted``, and to not much less.

    The shares need not add up to the nominal total, because all peers would wait for the one that took the
    odd batch. Instead, an occasional step is longer or shorter on all of them in proportion, and wastes
    almost no time. A job is never ahead of equal shares, so the last step has enough left.
    """
    divisor = min(_CATCH_UP_DIVISOR, max(shares))
    extra = [math.ceil(share / divisor - 0.5) for share in shares]
    times = (wanted - sum(shares)) // sum(extra)
    counts = [share + times * more for share, more in zip(shares, extra, strict=True)]
    if _count_present(counts) < _count_present(shares):
        return _apportion(wanted, shares)
    return counts
