"""Deals one dataset out to all processes.

They draw the same order of the epoch's samples, and know each other's shares, so none of them communicates.
Once the members have taken over the share of a lost peer, they insert what it has missed into the order.
"""

import collections
import dataclasses
import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, Sampler

from .._comm.serialization import check_counts
from .._runtime.errors import ConfigError
from .deal import Deal, Division
from .loaders import RandomStart, set_epoch
from .orders import Order
from .shares import Shares

_LOADING_OPTIONS = (
    "collate_fn",
    "generator",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)


@dataclasses.dataclass(frozen=True)
class Position:
    """Where the job is in an epoch before one of its steps.

    Attributes:
        epoch: The number of completed epochs.
        step: That step.
        used: See ``Deal``. It includes the items that were dealt again.
        due: See ``Deal``.
        origin: An earlier ``step``, ``used`` and ``due``, from which the history of shares leads here.
        repeats: For each loss of peers: the position at which their items are inserted, and the earlier
            positions of those.
    """

    epoch: int
    step: int
    used: int
    due: int
    origin: tuple[int, int, int]
    repeats: tuple[tuple[int, list[int]], ...] = ()

    @classmethod
    def first(cls, epoch: int, step: int, used: int = 0) -> "Position":
        """Returns the start of an epoch, or of its rest after ``used`` items."""
        return cls(epoch, step, used, used, (step, used, used))

    @classmethod
    def load(cls, epoch: int, step: int, state: dict[str, Any]) -> "Position":
        """Inverts ``state_dict()``. Raises MalformedError unless all values are counts."""
        used, due = state["offset"], state["due"]
        first_step, first_used, first_due = state["origin"]
        check_counts(step, used, due, first_step, first_used, first_due)
        repeats = tuple((start, list(positions)) for start, positions in state["repeats"])
        for start, positions in repeats:
            check_counts(start, *positions)
        return cls(epoch, step, used, due, (first_step, first_used, first_due), repeats)

    def state_dict(self) -> dict[str, Any]:
        """Returns everything but the epoch and the step."""
        repeats = [[start, positions] for start, positions in self.repeats]
        return {"offset": self.used, "due": self.due, "origin": list(self.origin), "repeats": repeats}

    @property
    def repeated(self) -> int:
        """The number of inserted items."""
        return sum(len(positions) for _, positions in self.repeats)

    def moved_to(self, step: int) -> "Position":
        """Returns the same place in the data at another step."""
        return dataclasses.replace(self, step=step, origin=(step, self.used, self.due))


class Dealer:
    """Computes this process's indices at any position of the job.

    Args:
        order: That of the dataset.
        shares: Those of the run.
        nominal: The batches per process and step under DDP.
        place: Without ``balance``, the index of this process and the number of all that divide the dataset.
            The default is the job's.

    Attributes:
        is_compared: Whether a resumed job must divide this dataset as before, if it counts only steps. That
            applies to a script's first dataset. Asynchronous peers have no common position to keep.
    """

    def __init__(
        self, order: Order, shares: Shares, nominal: int, place: tuple[int, int] | None = None
    ) -> None:
        self.order, self.nominal, self._shares = order, nominal, shares
        self.set_place(place)
        self.is_compared = not (shares.has_dealer or shares.asynchronous)
        shares.has_dealer = True
        self._epoch: int | None = None
        self._items: list[Any] | None = None  # of that epoch
        self._skipped: collections.Counter[int] = collections.Counter()  # unreported items, by absent peer
        self._announced: set[int] = set()  # the peers whose fixed share is known to be skipped
        # For a loop that counts only steps:
        self._current: Position | None = None
        self._next_pass: tuple[Position, int, int] | None = (
            None  # with the lead and the steps of the last one
        )
        self._pace: int | None = None  # the batches that the script has read in the last measured step
        self._has_told_count = False  # whether ``Gossip.micro_batches`` has followed this dataset

    def set_place(self, place: tuple[int, int] | None) -> None:
        """Changes the argument of that name."""
        shares, self.place = self._shares, place
        rank, self._processes = place or (shares.rank, shares.processes)
        self._ranks_by_peer, self._peer, self._rank = shares.ranks_by_peer, shares.peer, rank
        self._turn = 0  # from 1 on for a later machine, which has no share without balance
        if not shares.balanced:
            self._ranks_by_peer = [[index] for index in range(self._processes)]
            self._turn, self._rank = divmod(rank, self._processes)
            self._peer = self._rank

    def __len__(self) -> int:
        """Returns the batches per epoch of a process under DDP."""
        samples = self.order.count_items(self._processes, padded=True) // self._processes
        return -(-samples // self.order.batch_size)

    @property
    def spans_job(self) -> bool:
        """Whether all processes divide the dataset. Otherwise, the script has grouped them in its own way."""
        return self._processes == self._shares.processes

    def require_batches(self) -> None:
        """Raises ConfigError if an epoch has no step."""
        if not len(self):
            raise ConfigError(
                "the training data has too few samples to give each process a batch; add data, or use a "
                "smaller batch size"
            )

    # The pure functions of a position

    def _deal(self, position: Position) -> Deal:
        is_even = not self._shares.balanced
        items = self.order.count_items(self._processes, padded=is_even) + position.repeated
        order = self.order
        return Deal(items, order.batch_size, order.drop_last, self.nominal, is_even, self._ranks_by_peer)

    def _shares_in(self, step: int) -> list[int]:
        if self._shares.balanced:
            return self._shares.counts(step)
        return [self.nominal] * self._processes

    @staticmethod
    def position_at(epoch: int, step: int, used: int = 0, due: int = 0) -> Position:
        """Returns a position for a framework that keeps it by itself. The default is an epoch's start."""
        return Position(epoch, step, used, due, (step, used, due))

    def divide(self, position: Position) -> Division:
        """Returns how the step is divided among the peers."""
        return self._deal(position).divide(position.used, position.due, self._shares_in(position.step))

    def nominal_items(self, position: Position) -> int:
        """Returns the items of a whole step with equal shares."""
        return self._deal(position).nominal_items(self._shares_in(position.step))

    def remaining_steps(self, position: Position) -> int:
        """Returns the steps up to the end of the epoch, if the members stay."""
        shares = self._shares_in(position.step)
        return self._deal(position).remaining_steps(position.used, position.due, shares)

    def progress(self, position: Position) -> float:
        """Returns the epochs that the job has completed, with the fraction that DDP would report."""
        items = self.order.count_items(self._processes, padded=True) + position.repeated
        return position.epoch + min(position.due / items, 1)

    def advance(self, position: Position, step: int) -> Position:
        """Returns the position before a later step, or at the end of the epoch if that comes first."""
        if not self._shares.balanced:  # all but the last step are alike
            steps = max(min(step - position.step, self.remaining_steps(position)), 0)
            used = position.used + steps * self.nominal_items(position)
            return dataclasses.replace(position, step=position.step + steps, used=used, due=used)
        while position.step < step and self.remaining_steps(position):
            position = self._after_step(position)
            since = self._shares.missed_since(position.step)
            if since is not None and self.remaining_steps(position):
                position = self._deal_again(position, since)
        return position

    def following(self, position: Position) -> Position:
        """Returns the position of the next step, which may begin the next epoch."""
        position = self.advance(position, position.step + 1)
        if self.remaining_steps(position):
            return position
        return Position.first(position.epoch + 1, position.step)

    def _after_step(self, position: Position) -> Position:
        used, due = position.used + self.divide(position).items, position.due + self.nominal_items(position)
        return dataclasses.replace(position, step=position.step + 1, used=used, due=due)

    def _deal_again(self, position: Position, since: int) -> Position:
        """Inserts the items that were dealt since that step to the peers that have just lost their share."""
        before, after = self._shares.counts(position.step - 1), self._shares.counts(position.step)
        peers = len(self._ranks_by_peer)
        if not len(before) == len(after) == peers:  # an earlier job had other ranks
            return position
        lost = [peer for peer, count in enumerate(before) if count and not after[peer]]
        step, used, due = position.origin
        earlier, missed = dataclasses.replace(position, step=step, used=used, due=due), []
        while earlier.step < position.step:
            division = self.divide(earlier)
            if earlier.step >= since and len(division.counts) == peers:
                for peer in lost:
                    missed += self._deal(earlier).positions_of(earlier.used, division, peer)
            earlier = self._after_step(earlier)
        return dataclasses.replace(position, repeats=(*position.repeats, (position.used, sorted(missed))))

    def places(self, position: Position) -> list[list[int]]:
        """Returns the places in the epoch's order of this process's batches in the step."""
        deal, division = self._deal(position), self.divide(position)
        if not division.counts[self._peer]:  # a peer that has just returned trains before it has a share
            counts = [count or int(peer == self._peer) for peer, count in enumerate(division.counts)]
            extra = deal.batch_size * len(self._ranks_by_peer[self._peer])
            division = Division(counts, division.items + extra, division.is_last)
        batches = deal.batches(position.used, division, self._peer, self._rank)
        return [[_place_of(each, position) for each in batch] for batch in batches]

    def begin(self, epoch: int) -> None:
        """Chooses an epoch. Its order is drawn for the first batch, as a sampler's is."""
        self._epoch, self._items = epoch, None
        self.order.set_epoch(epoch)

    def indices(self, epoch: int, places: list[int]) -> Any:
        """Returns the dataset's indices for a batch."""
        if epoch != self._epoch:
            self.begin(epoch)
        if self._items is None:
            self._items = self.order.draw(self._processes, padded=not self._shares.balanced)
            if self._turn:
                random.Random(f"{self._turn} {epoch}").shuffle(self._items)
        return self.order.indices([self._items[place % len(self._items)] for place in places])

    # Absent peers

    def note_absences(self, position: Position) -> None:
        """Counts what the current step deals to absent peers, and reports it when their absence is over."""
        shares = self._shares
        if shares.balanced and shares.missed_since(position.step) is not None and position.repeats:
            for peer, count in enumerate(shares.counts(position.step)):
                if not count:  # its items have been dealt again
                    del self._skipped[peer]
        skipped = {peer: items for peer in shares.absent() if (items := self._count_items(position, peer))}
        if not skipped:
            self.report_skipped()
        for peer, items in skipped.items():
            if not (shares.follow_members or peer in self._announced):
                self._announced.add(peer)
                shares.warn_in_main_process(
                    f"step {position.step}: peer {peer} is absent, so each step skips its "
                    f"{items * self.order.samples_per_item} samples; with `balance: auto`, the others would "
                    "take them"
                )
            self._skipped[peer] += items

    def _count_items(self, position: Position, peer: int) -> int:
        deal, division = self._deal(position), self.divide(position)
        if self._shares.balanced:
            return len(deal.positions_of(position.used, division, peer))
        if not self.spans_job:
            return 0
        ranks = [rank for rank in self._shares.ranks_by_peer[peer] if rank < self._processes]
        return sum(len(deal.positions_of(position.used, division, rank)) for rank in ranks)

    def report_skipped(self) -> None:
        """Says how many samples absent peers have missed. Call it when those can no longer be dealt again."""
        for peer, items in sorted(self._skipped.items()):
            self._shares.warn_in_main_process(
                f"step {self._shares.step}: the job has skipped at least "
                f"{items * self.order.samples_per_item} samples, which were dealt to peer {peer} while it "
                "was absent; this count excludes those that were reported earlier"
            )
        self._skipped.clear()

    # A loop that counts only steps, so that the position follows from the history of the shares

    def follow_steps(self) -> None:
        """Makes ``Gossip.micro_batches`` the number of batches that this dataset has for the current step."""
        self._shares.has_common_data = True
        self._shares.count_dealt_batches = self._tell_count

    def _tell_count(self) -> int:
        self._has_told_count = True
        return len(self.places(self.current()))

    def current(self) -> Position:
        """Returns the position of the current step, if the job has read this dataset since step 0."""
        step, position = self._shares.step, self._current
        self.require_batches()
        if position is not None and position.step == step:
            return position
        if position is None and self.is_compared:
            self._declare_division()
        if self.is_compared:
            self._shares.declare_balance()
        if position is None or position.step > step:
            position = Position.first(0, 0)
        if not self._shares.balanced:
            epoch, steps = divmod(step, self.remaining_steps(Position.first(0, step)))
            position = self.advance(Position.first(epoch, step - steps), step)
        while position.step < step:
            position = self.following(position)
        if not self._shares.in_dry_run:  # in which a process may miss changes of the shares
            self._current = position
            self.note_absences(position)
        return position

    def _declare_division(self) -> None:
        """Refuses a resume with which the same step would lead to another place in the data."""
        shares, size = self._shares, self.order.batch_size * self.order.samples_per_item
        facts = {"the batch of the whole job": str(self._processes * self.nominal * size)}
        if shares.balanced:  # the history of the shares counts the batches of each peer
            peers = self._processes // len(self._ranks_by_peer[0])
            facts["the balanced step"] = f"{peers} peers with {self.nominal} batches of {size}"
        shares.declare_job(facts)

    def steps_of_pass(self, reads_ahead: bool) -> Iterator[Position]:
        """Yields the positions from the current step to the end of its epoch, and follows a rejoin.

        Args:
            reads_ahead: Whether the caller may ask for a step before the script has ended the previous one.

        Raises:
            ConfigError: With ``balance``, the caller has asked for a step too early.
        """
        shares = self._shares
        position, lead, taken = self.current(), self._lead, shares.steps_of_process
        if self._next_pass and not shares.balanced:
            # A script may continue a step with the next pass. One that has only looked at the data has not.
            following, earlier_lead, earlier_taken = self._next_pass
            if lead == earlier_lead and taken > earlier_taken:
                position = following
                self._check_start_of_pass(position.step)
        self._next_pass = None
        while True:
            yield position
            following = self.following(position)
            if lead != self._lead or (shares.balanced and following.step < shares.step):
                following, lead = self.current(), self._lead
            if following.epoch != position.epoch:
                self._next_pass = following, lead, taken
                return
            position = following
            if shares.balanced and position.step > shares.step:
                self._check_reading_ahead(position.step, reads_ahead)

    def _check_start_of_pass(self, step: int) -> None:
        """Warns if the script does not begin this step's epoch in it, so that a resume would read elsewhere.

        Prefetching begins a pass early too. That is no error if the steps have the counts of this dataset.
        """
        ignores_short_step = len(self) % self.nominal != 0 and not self._has_told_count
        if self._shares.step > step or (self._shares.step < step and ignores_short_step):
            self._shares.warn_about_position(
                f"the script begins a pass over its data in step {self._shares.step}, but that epoch begins "
                f"with step {step}",
                "repeat" if self._shares.step < step else "skip",
                "read gossip.micro_batches batches in each step, which is fewer in an epoch's last one; that "
                "number follows the dataset that was dealt last, so do not deal one for evaluation",
            )

    def checking_pace(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yields the batches of a pass, and warns if the script's steps do not have ``nominal`` of them.

        A loader that prefetches fills its queue in the first step of a pass. From then on, it asks for as
        many batches as the script takes. Backward passes would not tell, because a batch may have several.
        """
        first = step = self._shares.steps_of_process
        count = 0
        for batch in batches:
            if step != self._shares.steps_of_process:
                if step != first:
                    self._note_pace(count)
                step, count = self._shares.steps_of_process, 0
            count += 1
            yield batch
        if step != first and count > self.nominal:  # the last step of a pass may have fewer
            self._note_pace(count)

    def _note_pace(self, count: int) -> None:
        """One step is not enough, because a thread that prefetches may be early or late at its boundary."""
        previous, self._pace = self._pace, count
        # With balance, each step compares its backward passes with the peer's share.
        if count == previous != self.nominal and not self._shares.balanced:
            self._shares.warn_about_position(
                f"the script reads its training data at {count} batches per step, but "
                f"gradient_accumulation_steps is {self.nominal}",
                "repeat" if count > self.nominal else "skip",
                f"set gradient_accumulation_steps={count}, and read gossip.micro_batches batches in each "
                "step",
            )

    @property
    def _lead(self) -> int:
        """The steps that the job has taken without this process. It changes with a rejoin."""
        return self._shares.step - self._shares.steps_of_process

    def _check_reading_ahead(self, step: int, is_allowed: bool) -> None:
        if not is_allowed:
            raise ConfigError(
                f"with balance, the training data has {len(self.places(self.current()))} batches for this "
                "peer in this step, but the script has asked for more; read gossip.micro_batches of them in "
                "each step, and use another loader for any other purpose"
            )
        if not self._shares.is_announced(step):
            raise ConfigError(
                "with `balance: auto`, the data loader has read further ahead than the shares are known; "
                "iterate with epochs(), or lower num_workers or prefetch_factor"
            )


def _place_of(position: int, job: Position) -> int:
    """A *position* counts the dealt items, and a *place* is an index in the order. Repeats separate them."""
    for start, earlier in reversed(job.repeats):
        if position >= start + len(earlier):
            position -= len(earlier)
        elif position >= start:
            position = earlier[position - start]
    return position


class StepSampler(Sampler[list[int]]):
    """A batch sampler whose passes go from the job's current step to the end of its epoch."""

    def __init__(self, dealer: Dealer) -> None:
        self.dealer, self.batch_size = dealer, dealer.order.batch_size
        dealer.follow_steps()

    def __len__(self) -> int:
        return len(self.dealer)

    def __iter__(self) -> Iterator[list[int]]:
        return self.dealer.checking_pace(self._batches_of_pass())

    def _batches_of_pass(self) -> Iterator[list[int]]:
        for position in self.dealer.steps_of_pass(reads_ahead=True):
            for places in self.dealer.places(position):
                yield self.dealer.indices(position.epoch, places)


class _Requests:
    """The sampler of a ``DealtLoader``. It remembers which batches the workers are loading."""

    def __init__(self) -> None:
        self.planned: Iterator[tuple[list[int], Any]] = iter(())  # places, and the dataset's indices
        self.loading: collections.deque[list[int]] = collections.deque()

    def __iter__(self) -> Iterator[Any]:
        for places, indices in self.planned:
            self.loading.append(places)
            yield indices


class DealtLoader:
    """Loads the batches of a ``Dealer``, with the dataset and the options of the script's data loader.

    Args:
        source: That loader, which is neither iterated nor modified.
        dealer: Chooses the indices.

    Attributes:
        random: The random state from which the epoch's workers get their seeds.
        to_device: Is applied to each batch.
    """

    def __init__(self, source: Any, dealer: Dealer) -> None:
        self.source, self.dealer = source, dealer
        self.random = RandomStart()
        self.to_device: Callable[[Any], Any] = lambda batch: batch
        self._requests = _Requests()
        self._loader = self._create_loader()
        self._epoch: int | None = None
        self._batches: Iterator[Any] = iter(())

    def __len__(self) -> int:
        return len(self.dealer)

    def _create_loader(self) -> DataLoader[Any]:
        options = {name: getattr(self.source, name) for name in _LOADING_OPTIONS}
        if self.source.batch_sampler is None:
            return DataLoader(self.source.dataset, batch_size=None, sampler=self._requests, **options)
        return DataLoader(self.source.dataset, batch_sampler=self._requests, **options)

    def restore_generators(self, epoch: int) -> None:
        """Gives the loader the random state of a checkpoint, if one has been loaded."""
        self._batches, self._requests.planned = iter(()), iter(())
        self.random.restore(self._loader, is_first_pass=epoch == 0)

    def begin(self, epoch: int) -> None:
        """Calls ``set_epoch()`` on the parts of the script's loader."""
        set_epoch(self.source, epoch)
        self.dealer.begin(epoch)
        self._epoch, self._batches = epoch, iter(())

    def load(self, position: Position, replays: bool = False) -> Iterator[Any]:
        """Yields this process's batches of a step.

        Args:
            position: That of the step.
            replays: Whether new workers first load the epoch's earlier batches again, if ``random`` has their
                seeds. Their random transforms then continue exactly.
        """
        if position.epoch != self._epoch:
            self.random.states = {}
            self.begin(position.epoch)
        for index, places in enumerate(self.dealer.places(position)):
            loaded = list(itertools.islice(self._batches, 1))
            # Workers may load further ahead than the shares are announced, and the step may have jumped.
            if not loaded or self._requests.loading.popleft() != places:
                self._restart(position, index, replays)
                loaded = [next(self._batches)]
                self._requests.loading.popleft()
            yield self.to_device(loaded.pop())

    def _restart(self, position: Position, index: int, replays: bool) -> None:
        """Begins loading at this batch of a step."""
        self._batches = iter(())  # ends the previous workers before the next ones start
        if not self._loader.persistent_workers:  # the script may have changed an option
            self._loader = self._create_loader()
        repeats = self.random.has_begun and (position.used > 0 or index > 0)
        replayed = 0
        if replays and repeats and self._loader.num_workers:
            step, used, _ = position.origin
            replayed = (position.step - step) * self.dealer.nominal + index
            position, index = Position.first(position.epoch, step, used), 0
        self._requests.loading.clear()
        self._requests.planned = itertools.islice(self._plan(position), index, None)
        with self.random.beginning_pass(self._loader, repeats):
            self._batches = iter(self._loader)
        for _ in itertools.islice(self._batches, replayed):
            self._requests.loading.popleft()

    def _plan(self, position: Position) -> Iterator[tuple[list[int], Any]]:
        """Yields the requests up to the end of the epoch, if the shares stay as announced."""
        dealer = self.dealer
        while dealer.remaining_steps(position):
            for places in dealer.places(position):
                yield places, dealer.indices(position.epoch, places)
            position = dealer.advance(position, position.step + 1)
