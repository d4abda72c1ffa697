"""Deals the samples of one dataset out to peers that take different numbers of micro-batches per step.

All processes draw the same order of the epoch's samples, and know each other's counts. Each step takes the
next part of that order, so the position of the whole job is one number, and no process communicates. Once
the members have taken over the share of a lost peer, they insert what it has missed at that position.
"""

import collections
import copy
import dataclasses
import itertools
import math
import warnings
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from .._comm.communicator import Communicator
from .._runtime.classes import loaded_class
from .._runtime.peer import logger
from . import later_share
from .epochs import samplers_of, set_epoch

_LOADING_OPTIONS = (
    "collate_fn",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)


class Shares:
    """The numbers of micro-batches that ``balance`` gives the peers. A node's processes each take its number.

    Attributes:
        peer: The index of this process's peer.
        rank: That of this process.
        ranks_by_peer: The processes of each peer.
        has_common_data: Whether a sample's weight is independent of the shares, as in a dealt dataset.
        common_data_remedy: What the script has to do for that.
        follow_members: Whether the others take over the share of an absent peer.
        seeds: Those of the loaders that a framework deals out. They are part of the training state.
    """

    def __init__(self, comm: Communicator) -> None:
        self._worker, self._progress = comm.peer.worker, comm.progress
        self.peer, self.rank, self.ranks_by_peer = comm.group.rank, comm.rank, comm.ranks_by_node
        self.has_common_data = False
        self.common_data_remedy = "pass a DataLoader with a DistributedSampler to epochs()"
        self.follow_members = self._worker.shares_follow_members()
        self.seeds: list[int] = []
        self._comm, self._must_warn = comm, True

    @property
    def step(self) -> int:
        """The job's current step."""
        return self._progress.job_step

    def counts(self, step: int) -> list[int]:
        """Returns each peer's count, which is 0 if it is absent. Beyond the announced steps, they stay."""
        return self._worker.micro_batch_counts(min(step, self._worker.last_announced_step()))

    def own(self, step: int) -> int:
        """Returns this peer's count. One that has just returned trains before the others expect it to."""
        return self.counts(step)[self.peer] or self._worker.micro_batches()

    def own_before(self, step: int) -> int:
        """Returns the sum of this peer's counts in the earlier steps."""
        return sum(sum(self.counts(earlier)[self.peer : self.peer + 1]) for earlier in range(step))

    def missed_since(self, step: int) -> int | None:
        """If lost peers have no share from ``step`` on, returns the first step that they may have missed."""
        return self._worker.missed_since(step) if step <= self._worker.last_announced_step() else None

    def absent(self, step: int) -> list[int]:
        """Returns the peers that have a share in ``step``, but are not members now."""
        if not self._comm.run.elastic or self._progress.in_dry_run:
            return []
        members = set(self._comm.group.members)
        return [peer for peer, count in enumerate(self.counts(step)) if count and peer not in members]

    def warn_in_main_process(self, message: str) -> None:
        """Logs what concerns the whole job."""
        if self._comm.is_main:
            logger.warning("%s", message)

    def warn_about_weights(self, step: int) -> None:
        """Says once, in the main process, that unequal counts in this step favour some peers' data."""
        if not self._must_warn or self.has_common_data or not self._comm.is_main:
            return
        counts = [count for count in self.counts(step) if count]
        if len(set(counts)) > 1:
            self._must_warn = False
            warnings.warn(
                f"with balance, each peer reads its data at its own pace ({min(counts)} to {max(counts)} "
                "batches per step)\n"
                "faster peers' data weighs more, which is harmless if all draw from the same distribution\n"
                f"to use each sample once per epoch, {self.common_data_remedy}",
                stacklevel=1,
            )


@dataclasses.dataclass(frozen=True)
class Deal:
    """The arithmetic of dealing a sequence of items out in batches.

    Items are repeated only to give all processes of a node equally many batches, as FSDP2 needs, and to give
    every process one batch if the whole sequence is too short for that.

    Attributes:
        items: The length of the sequence.
        batch_size: The items per batch.
        drop_last: Whether incomplete batches are left out.
        ranks_by_peer: The processes of each peer, which all have equally many.
    """

    items: int
    batch_size: int
    drop_last: bool
    ranks_by_peer: Sequence[Sequence[int]]

    @property
    def _node_size(self) -> int:
        return len(self.ranks_by_peer[0])

    @property
    def items_per_count(self) -> int:
        """The items of one full batch in each process of a peer."""
        return self.batch_size * self._node_size

    def remaining(self, used: int) -> int:
        """Returns how many items are still to be dealt after the first ``used`` ones."""
        rest = max(self.items - used, 0)
        if self.drop_last:
            return rest - rest % self.items_per_count
        return rest + -rest % self._node_size

    def divide(self, used: int, counts: Sequence[int]) -> tuple[list[int], int]:
        """Returns the peers' numbers of batches in the next step, and the items that it takes.

        The last step divides what is left in proportion to ``counts``. It is longer than the others if it
        would otherwise leave too little for another step, in which every peer needs a batch.
        """
        rest = self.remaining(used)
        per_count = self.items_per_count
        least = per_count if self.drop_last else self._node_size
        if rest >= sum(counts) * per_count + len(counts) * least:
            return list(counts), sum(counts) * per_count
        present = [peer for peer, count in enumerate(counts) if count]
        last = [min(count, 1) for count in counts]
        for _ in range(math.ceil(rest / per_count) - len(present)):
            last[min(present, key=lambda peer: (last[peer] + 1) / counts[peer])] += 1
        return last, max(rest, len(present) * least)

    def batches(self, used: int, counts: Sequence[int], peer: int, rank: int) -> list[range]:
        """Returns the positions of one process's batches in that step. Those beyond the end wrap around.

        The processes take turns, so with equal counts each gets what a DistributedSampler would give it.
        """
        counts, taken = self.divide(used, counts)
        start, batches = used, []
        for turn in range(counts[peer]):
            peers = (ranks for ranks, count in zip(self.ranks_by_peer, counts, strict=True) if count > turn)
            takers = sorted(itertools.chain.from_iterable(peers))
            stop = min(start + len(takers) * self.batch_size, used + taken)
            batches.append(range(start + takers.index(rank), stop, len(takers)))
            start = stop
        return batches

    def positions_of(self, used: int, counts: Sequence[int], peer: int) -> list[int]:
        """Returns the positions of all items that the processes of a peer take in that step."""
        batches = (self.batches(used, counts, peer, rank) for rank in self.ranks_by_peer[peer])
        return [position for of_rank in batches for batch in of_rank for position in batch]


class _Requests:
    """The batch sampler of a ``DealtLoader``. It remembers which batches the workers are loading."""

    def __init__(self) -> None:
        self.planned: Iterator[tuple[list[int], list[Any]]] = iter(())  # places, and the dataset's indices
        self.loading: collections.deque[list[int]] = collections.deque()

    def __iter__(self) -> Iterator[list[Any]]:
        for places, indices in self.planned:
            self.loading.append(places)
            yield indices


class DealtLoader:
    """Loads this process's part of each step, with the dataset and the workers' options of a data loader.

    A *position* counts the items that the job has dealt, and a *place* is an index in the epoch's order. They
    are equal until a lost peer's items are dealt again.

    Args:
        loader: The script's loader, which is not iterated.
        deal: Divides the result of ``_draw_order()``.
        shares: Those of the run.

    Attributes:
        seed: Determines the order if the sampler's own arguments do not. Checkpoints must keep it.
        repeats: For each loss of peers in this epoch: the position at which their items are inserted, and the
            earlier positions of those. Checkpoints must keep it too.
    """

    def __init__(self, loader: Any, deal: Deal, shares: Shares) -> None:
        self._plain_deal, self.seed = deal, 0
        self.repeats: list[tuple[int, list[int]]] = []
        self._skipped: collections.Counter[int] = collections.Counter()  # unreported items, by absent peer
        self._announced: set[int] = set()  # the peers whose fixed share is known to be skipped
        self._source, self._shares = loader, shares
        self._epoch = 0
        self._order: list[Any] = []
        self._requests = _Requests()
        self._generator = torch.Generator()  # starting the workers must not draw from the script's
        options = {name: getattr(loader, name) for name in _LOADING_OPTIONS}
        self._loader = DataLoader(
            loader.dataset, batch_sampler=self._requests, generator=self._generator, **options
        )
        self._batches: Iterator[Any] = iter(())

    def __len__(self) -> int:
        return len(self._source)

    @property
    def deal(self) -> Deal:
        """Divides the epoch's items, including those that are dealt again."""
        repeated = sum(len(positions) for _, positions in self.repeats)
        return dataclasses.replace(self._plain_deal, items=self._plain_deal.items + repeated)

    def describe_order(self) -> list[Any]:
        """Returns values that are equal whenever a position means the same samples."""
        raise NotImplementedError

    def _draw_order(self, epoch: int) -> list[Any]:
        """Returns the epoch's items, which must be the same in all processes."""
        raise NotImplementedError

    def _indices(self, places: list[int]) -> list[Any]:
        """Returns the dataset's indices for a batch. Places beyond the end wrap around."""
        return [self._order[place % len(self._order)] for place in places]

    def _count_samples(self, items: int) -> int:
        return items

    def begin(self, epoch: int) -> None:
        """Draws the order of an epoch."""
        set_epoch(self._source, epoch)
        self._epoch, self._order, self._batches = epoch, self._draw_order(epoch), iter(())

    def advance(self, used: int, step: int) -> int:
        """Returns how many items the job has used after ``step``, given the number before it.

        Call it once for each step, in their order, because it may add to ``repeats``.
        """
        used += self.deal.divide(used, self._shares.counts(step))[1]
        since = self._shares.missed_since(step + 1)
        if since is not None and self.deal.remaining(used):
            self._deal_again(used, range(since, step + 1))
        return used

    def _deal_again(self, used: int, steps: range) -> None:
        """Inserts the items that were dealt in ``steps`` to the peers that have no share after those."""
        deal, shares = self.deal, self._shares
        before, after = shares.counts(steps.stop - 1), shares.counts(steps.stop)
        if not len(before) == len(after) == len(deal.ranks_by_peer):  # an earlier job had other ranks
            return
        lost = [peer for peer, count in enumerate(before) if count and not after[peer]]
        start, missed = used, []
        for step in reversed(steps):
            counts = shares.counts(step)
            start -= sum(counts) * deal.items_per_count
            if start < 0 or len(counts) != len(after):  # a step of an earlier epoch or job
                break
            for peer in lost:
                missed += deal.positions_of(start, counts, peer)
        self.repeats.append((used, sorted(missed)))
        for peer in lost:
            del self._skipped[peer]

    def note_absences(self, used: int, step: int) -> None:
        """Counts what the current step deals to absent peers, and reports it when their absence is over."""
        absent = self._shares.absent(step)
        if not absent:
            self.report_skipped()
        for peer in absent:
            items = len(self.deal.positions_of(used, self._shares.counts(step), peer))
            if not (self._shares.follow_members or peer in self._announced):
                self._announced.add(peer)
                self._shares.warn_in_main_process(
                    f"step {step}: peer {peer} is absent, so each step skips its "
                    f"{self._count_samples(items)} samples; with `balance: auto`, the others would take them"
                )
            self._skipped[peer] += items

    def report_skipped(self) -> None:
        """Says how many samples absent peers have missed. Call it when those can no longer be dealt again."""
        for peer, items in sorted(self._skipped.items()):
            self._shares.warn_in_main_process(
                f"step {self._shares.step}: the job has skipped at least {self._count_samples(items)} "
                f"samples, which were dealt to peer {peer} while it was absent"
            )
        self._skipped.clear()

    def steps_from(self, used: int, step: int) -> Iterator[tuple[int, int]]:
        """Yields the same two values for each step up to the epoch's end, if the shares stay as announced."""
        ahead = copy.copy(self)  # looking ahead must change nothing
        ahead.repeats, ahead._skipped = list(self.repeats), collections.Counter()
        while ahead.deal.remaining(used):
            yield used, step
            used, step = ahead.advance(used, step), step + 1

    def positions(self, used: int, step: int) -> list[range]:
        """Returns the positions of this process's batches in ``step``."""
        shares = self._shares
        counts = shares.counts(step)
        counts[shares.peer] = shares.own(step)
        return self.deal.batches(used, counts, shares.peer, shares.rank)

    def load(self, used: int, step: int) -> Iterator[Any]:
        """Yields this process's batches of ``step``, before which the job has used ``used`` items."""
        for index, positions in enumerate(self.positions(used, step)):
            loaded = list(itertools.islice(self._batches, 1))
            # Workers may load further ahead than the shares are announced, and the step may have jumped.
            if not loaded or self._requests.loading.popleft() != self._places(positions):
                steps = itertools.starmap(self.positions, self.steps_from(used, step))
                self._restart(itertools.islice(itertools.chain.from_iterable(steps), index, None), positions)
                loaded = [next(self._batches)]
                self._requests.loading.popleft()
            yield loaded.pop()

    def _places(self, positions: range) -> list[int]:
        places = list(positions)
        for start, earlier in reversed(self.repeats):
            for index, position in enumerate(places):
                if position >= start + len(earlier):
                    places[index] = position - len(earlier)
                elif position >= start:
                    places[index] = earlier[position - start]
        return places

    def _restart(self, planned: Iterable[range], first: range) -> None:
        self._batches = iter(())  # ends the previous workers before the next ones start
        self._requests.loading.clear()
        self._requests.planned = ((places, self._indices(places)) for places in map(self._places, planned))
        self._generator.manual_seed(zlib.crc32(f"{torch.initial_seed()} {self._epoch} {first}".encode()))
        self._batches = iter(self._loader)


class _DistributedSamples(DealtLoader):
    """Deals the single samples of a DistributedSampler, so the batch size may change within an epoch."""

    def __init__(self, loader: Any, shares: Shares) -> None:
        batches, self._sampler = samplers_of(loader)
        used = len(loader) * batches.batch_size if batches.drop_last else len(self._sampler)
        items = min(len(self._sampler.dataset), used * self._sampler.num_replicas)  # without its padding
        deal = Deal(items, batches.batch_size, batches.drop_last, shares.ranks_by_peer)
        super().__init__(loader, deal, shares)

    def describe_order(self) -> list[Any]:
        return [len(self._sampler.dataset), *later_share.order_of(self._sampler)]

    def _draw_order(self, epoch: int) -> list[Any]:
        shuffle, seed = later_share.order_of(self._sampler)
        whole: DistributedSampler[Any] = DistributedSampler(self._sampler.dataset, 1, 0, shuffle, seed)
        whole.set_epoch(epoch)
        return list(whole)


def deal_samples(loader: Any, world_size: int, shares: Shares) -> DealtLoader | None:
    """Returns a ``DealtLoader`` if the loader has a DistributedSampler over all processes."""
    parts = [loader, *samplers_of(loader)]
    expected = [
        (DataLoader, "StatefulDataLoader"),
        (BatchSampler, "sampler.BatchSampler"),
        (DistributedSampler, "sampler.StatefulDistributedSampler"),
    ]
    if len(parts) != len(expected):
        return None
    for part, (plain, stateful) in zip(parts, expected, strict=True):
        # Any other subclass that has its own __iter__() might serve other samples.
        kinds: list[Any] = [plain, loaded_class(f"torchdata.stateful_dataloader.{stateful}") or plain]
        if not any(type(part).__iter__ is kind.__iter__ for kind in kinds):
            return None
    later_share.adapt(parts[-1], shares.rank, world_size)
    if parts[-1].num_replicas != world_size:
        return None
    return _DistributedSamples(loader, shares)
