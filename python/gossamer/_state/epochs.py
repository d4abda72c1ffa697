"""Iterates over a data loader in epochs, and continues at the right batch after resuming or rejoining."""

import collections
import contextlib
import copy
import itertools
import math
import pickle
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, IterableDataset

from .._comm.serialization import check_counts, encode
from .._runtime import rng
from .._runtime.errors import ConfigError
from .._runtime.loop import ExplicitLoop, check_total
from .._runtime.peer import logger
from . import later_share
from .data_shape import data_shape
from .shared_pass import SamplerTap, SharedPass

_END = object()
# Checksums of the discrete values of batches, such as labels and tokens, and of the floating-point values.
_Digest = tuple[int, int]
_DIGEST_ELEMENTS = 256  # per tensor; hashing whole images would slow down the steps
_COMPARED_BATCHES = 64  # per epoch, to find out whether a loader's order is fixed
_MAX_READ_BATCHES = 1 << 15


class EpochBatches:
    """An iterable over the remaining batches of one epoch, with their number in ``remaining``.

    Attributes:
        remaining: Their number, or None if the loader has no exact length.
    """

    def __init__(self, iterate: Callable[[], Iterator[Any]], remaining: int | None) -> None:
        self._iterate, self.remaining = iterate, remaining

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __len__(self) -> int:
        if self.remaining is None:
            raise TypeError("the data loader has no exact length")
        return self.remaining


class _Order:
    """Takes the place of a DataLoader's batch sampler, to compute checksums of the indices that it serves."""

    def __init__(self, loader: Any) -> None:
        self._loader, self._source = loader, loader.batch_sampler
        self._drawn: collections.deque[_Digest] = collections.deque()  # workers load batches in advance

    def __iter__(self) -> Iterator[Any]:
        self._drawn.clear()
        return map(self._draw, self._source)

    def __len__(self) -> int:
        return len(self._source)

    def _draw(self, indices: Any) -> Any:
        self._drawn.append(_digest(indices, (0, 0)))
        return indices

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observes the iterator that the block creates or, with persistent workers, resets."""
        vars(self._loader)["batch_sampler"] = self
        if self._loader._iterator is not None:
            self._loader._iterator._index_sampler = self
        try:
            yield
        finally:
            vars(self._loader)["batch_sampler"] = self._source

    def digest(self, count: int, digest: _Digest) -> _Digest:
        """Extends the checksums by the next ``count`` batches."""
        return _digest([self._drawn.popleft() for _ in range(min(count, len(self._drawn)))], digest)


class Epochs:
    """The position of an epoch loop, which is part of the training state.

    The batch follows from the number of steps since the epoch began. A joining peer's step count can lie
    beyond the epoch of its state. It then passes through empty epochs, so that their final code runs once.
    If that code has a collective, in which the peer would be alone, it skips those epochs instead.

    A loader that has a state finds that batch itself. For any other, the earlier batches are skipped.
    Their indices or, without a sampler, their contents show whether the script has used those batches.

    Args:
        rank: Index of this process.
        world_size: Number of processes, without those of later machines, whose ranks follow.
        elastic: Whether the run is elastic.
        registered: A view of the objects of ``register_state()``.
        all_gather: Collective: returns a value of each process, by rank.

    Attributes:
        ending: The epoch whose batches have run out, until the script asks for the next one.
        left_at: The last ``position()`` of this rank's previous process, until the loader receives it.
        skip_schedules: Advances the schedulers past an epoch. Returns False if that is not possible.
        declare_batches: Receives the length of each list of batches before its step, and the usual length.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        elastic: bool,
        registered: Collection[Any],
        all_gather: Callable[[int], Mapping[int, int]],
    ) -> None:
        self._rank, self._world_size, self._elastic, self._registered = rank, world_size, elastic, registered
        self._epoch = 0  # the number of completed epochs
        self._first_step: int | None = None  # of that epoch; None until there is an epoch loop
        self._length = 0  # its number of steps, if it has begun and that is known
        # The random state at the start of the epoch: the loader's `own` and, once it has begun, the `global`.
        self._random: dict[str, Any] = {}
        self._division: dict[str, Any] = {}  # how the epoch was divided between the processes when it began
        self._offset = 0  # the samples that all processes had used by `_first_step`, if it was divided again
        # The batches that the loader has served in this epoch, and whether it has reported its end.
        self._served: int | None = None
        self._exhausted = False
        self._initial: Any = None  # its state when the epoch began
        # These and the loader's state, until the loader receives them.
        self._saved_loader: dict[str, Any] = {}
        self._loaded_boundary = False  # the loader has received a state from between two epochs
        # Checksums of the epoch's first N steps, for the last two N, since a step may be interrupted.
        self._digests: dict[int, _Digest] = {}
        self._order: _Order | None = None  # the source of these checksums, if there is a sampler
        self.ending: int | None = None
        self.left_at: dict[str, Any] = {}
        self.skip_schedules: Callable[[int], bool] = lambda epoch: False
        self.declare_batches: Callable[[int, int], None] = lambda count, per_step: None
        self._open: int | None = None  # the epoch whose batches the script is reading
        self._in_batch = False
        self._loader: Any = None
        self._shares_steps = False  # whether fast peers may take over the steps of slow ones with this loader
        self._tap: SamplerTap | None = None  # of the latest pass with shared steps
        self._all_gather = all_gather
        self._is_at_start = True  # this process has neither taken a step nor loaded the shards' lengths
        self._short_length = 0  # the steps per epoch of the processes that have one less than the others
        self._regular_steps = 0  # per epoch on the first machines, until a later one has compared its own
        self._completed = 0  # the largest total that run() has reached

    @property
    def in_use(self) -> bool:
        return self._first_step is not None

    def end_step(self) -> None:
        """A step that the script takes outside of the batches does not advance the epoch."""
        self._is_at_start = False
        if self._first_step is not None and not self._in_batch:
            self._first_step += 1

    def state_dict(self) -> dict[str, Any]:
        random = self._random or {"own": _generator_states(self._loader)}
        return {
            "epoch": self._epoch,
            "first_step": self._first_step,
            "length": self._length,
            "short_length": self._short_length,
            "regular_steps": self._regular_steps,
            "random": random,
            "process": [self._rank, self._world_size],
            "division": self._division,
            "offset": self._offset,
            "digests": list(self._digests.items()),
            "loader": self._saved_loader or self._loader_state(),
        }

    def position(self, step: int) -> dict[str, Any]:
        """Returns where a stateful loader is within its epoch at this step, and nothing between epochs."""
        if self._served != step - (self._first_step or 0) or not _is_stateful(self._loader):
            return self.left_at
        return {"epoch": self._epoch, "division": self._division, **self._loader_state()}

    def _take_saved_loader(self, position: int) -> tuple[dict[str, Any], bool]:
        """Returns the loader's saved state, and whether it can reach ``position`` from there."""
        saved, self._saved_loader = self._saved_loader, {}
        left_at, self.left_at = self.left_at, {}
        is_same_pass = (left_at.get("epoch"), left_at.get("division")) == (self._epoch, self._division)
        if not saved and is_same_pass and position > 0:
            return left_at, 0 < left_at["served"] <= position
        return saved, position > 0 and saved.get("served") == position

    def _loader_state(self) -> dict[str, Any]:
        if self._served is None or not _is_stateful(self._loader):
            return {}
        return {
            "state": self._loader.state_dict(),
            "served": self._served,
            "exhausted": self._exhausted,
            "initial": self._initial,
        }

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        """Loads random and loader state only if it is this rank's ``own``.

        Two ranks would otherwise draw the same batches, and a loader may unpickle its state.
        """
        check_counts(state["epoch"], state["offset"])
        self._epoch, self._first_step, self._length = state["epoch"], state["first_step"], state["length"]
        self._division, self._offset, self._served = state["division"], state["offset"], None
        self._short_length, self._regular_steps = state["short_length"], state["regular_steps"]
        if state["process"][1] == self._world_size:
            self._is_at_start = False
        self._random, self._saved_loader, self._digests = {}, {}, {}
        if own and state["process"][1] == self._world_size:
            self._random, self._saved_loader = state["random"], state["loader"]
            self._digests = {count: (pair[0], pair[1]) for count, pair in state["digests"]}

    @property
    def is_leaving_epoch(self) -> bool:
        """Whether a rejoin has moved to another epoch, while the script has yet to end the current one."""
        return self._open not in (None, self._epoch)

    def run(
        self, loop: ExplicitLoop, loader: Iterable[Any], total: int, group: int | None, repeat: bool
    ) -> Iterator[tuple[int, EpochBatches]]:
        """Implements ``Gossip.epochs()``."""
        check_total("epochs", total, min(self._completed, self._epoch))
        self._check_owner(loader)
        is_first_loop = not loop.has_started
        loop.start()
        if self._first_step is None:
            self._start_at(loop.step)
        if loader is not self._loader:
            self._loader, self._served = loader, None
            later_share.adapt(_distributed_sampler(loader), self._rank, self._world_size)
            self._shares_steps = loop.asynchronous and not _communicates(loader) and reshuffles(loader)
        samples, batch_size = data_shape(loader)
        if samples is not None and shares_dataset(loader, self._world_size):
            loop.declare_data(samples, batch_size, group or 1)
        if loop.asynchronous:
            loop.set_shares_dataset(shares_dataset(loader, self._world_size))
            if is_first_loop and self._is_at_start and not loop.rejoined:
                self._compare_lengths(group or 1)
        # A peer knows which epochs it has missed only once it is admitted, so it cannot seek before then.
        skips_epochs = loop.skips_missed_epochs and exact_length(loader) > 0
        if not skips_epochs and not _can_skip_indices(loader):
            loop.begin_seeking()
        while True:
            self._open = self.ending = None
            loop.between_steps()
            if loop.skips_missed_epochs:
                self._skip_missed_epochs(loop, total, group or 1)
            if self._random and self._epoch <= total:
                self._restore_loader()
            if not loop.continues(self._epoch, total, "epochs"):
                self._completed = max(self._completed, total)
                loop.end(self._epoch + (self._position(loop) > 0), total, "epochs")
                return
            if not loop.confirm_epoch():
                return
            epoch = self._open = self._epoch
            batches = self._begin(loop, group, repeat)
            loop.set_planned_steps(self._planned_steps(total))
            yield epoch, batches
            if self._open == self._epoch:  # the script has left the epoch early
                loop.set_total(None)
                self._end(loop.step)
                self._served = None  # the loader's state would continue the abandoned epoch

    def _start_at(self, step: int) -> None:
        """Makes the epoch, or its rest after ``_offset``, begin at this step."""
        self._first_step = step

    def _compare_lengths(self, group: int) -> None:
        """Finds out whether the shards differ by one step, as those of an even split can.

        Collective. Only at the start are all asynchronous peers at the same place, so one that resumes or
        joins later loads the result.
        """
        lengths = self._all_gather(math.ceil(exact_length(self._loader) / group)).values()
        self._short_length = min(lengths) if max(lengths) == min(lengths) + 1 else 0

    def _steps_of(self, loader: Any, group: int) -> int:
        """Returns the steps of an epoch, or 0. A short shard is padded if the peers share the steps."""
        steps = math.ceil(exact_length(loader) / group)
        if self._shares_steps and 0 < steps == self._short_length:
            return steps + 1
        return steps

    def _skip_missed_epochs(self, loop: ExplicitLoop, total: int, group: int) -> None:
        while self._epoch < total:
            length = self._steps_of(self._remaining_loader(), group)
            if not 0 < length <= self._position(loop) or not self.skip_schedules(self._epoch):
                return
            logger.warning(
                "epoch %d ended while rank %d was joining; it advances its registered schedulers, but skips "
                "the script's code for the end of that epoch, which makes a collective call",
                self._epoch,
                self._rank,
            )
            self._end((self._first_step or 0) + length)

    def _planned_steps(self, total: int) -> int:
        """Returns the step at which ``total`` epochs will end, or 0 if the loader has no exact length."""
        if not self._length:
            return 0
        later_steps: int = (total - self._epoch - 1) * self._division["steps"]
        return (self._first_step or 0) + self._length + later_steps

    def owns(self, value: Any) -> bool:
        """Returns whether an object's state is part of this one's, even if the script has registered it."""
        return value is self._loader

    def _check_owner(self, loader: Any) -> None:
        """Raises ConfigError if something else would restore the position too."""
        for part in *samplers_of(loader), getattr(loader, "dataset", None):
            if any(part is value for value in self._registered):
                raise ConfigError(
                    f"both epochs() and the registered {type(part).__name__} would restore the data "
                    "position; do not pass it to register_state(), or use a loader with state_dict(), such "
                    "as torchdata's StatefulDataLoader"
                )

    def _restore_loader(self) -> None:
        loader = self._loader
        if self._epoch > 0 and getattr(loader, "persistent_workers", False):
            with rng.preserved():  # only the first iter() of such a loader draws a seed for the workers
                iter(loader)
        _set_generator_states(loader, self._random["own"])
        if "global" not in self._random:
            self._random = {}

    def _begin(self, loop: ExplicitLoop, group: int | None, repeat: bool) -> EpochBatches:
        loader, epoch = self._loader, self._epoch
        if self._saved_loader and not self._position(loop) and _is_stateful(loader):
            if self._division:  # the epoch had begun, but it was interrupted before its first step
                loader.load_state_dict(self._saved_loader["initial"])
            else:
                loader.load_state_dict(self._saved_loader["state"])
            self._saved_loader, self._loaded_boundary = {}, True
        set_epoch(loader, epoch)
        self._divide(loop, group or 1, repeat)
        self._length = length = self._steps_of(self._remaining_loader(), group or 1)
        remaining = None
        if length:
            remaining = max(length - self._position(loop), 0)
        if length and self._shares_steps:
            return EpochBatches(lambda: self._iterate_shared(loop, epoch, length, group), remaining)
        loop.set_total(None)
        return EpochBatches(lambda: self._iterate(loop, epoch, length, group, repeat), remaining)

    def _divide(self, loop: ExplicitLoop, group: int, repeat: bool) -> None:
        """Finds the rest of an interrupted epoch if the number of processes or of batches has changed."""
        loader, old, position = self._loader, self._division, self._position(loop)
        self._division = new = self._describe_division(group)
        if self._rank >= self._world_size:
            later_share.check_length(new["steps"], self._regular_steps)
        self._regular_steps = new["steps"] if self._rank < self._world_size else 0
        if not old or old == new or not (position or self._offset):
            return
        if new["order"] and new["order"] == old["order"]:
            # All processes read one sequence of samples, so the new ones can divide the rest of it.
            self._offset += position * old["samples_per_step"]
            self._first_step, self._random = loop.step, {}
            self._offset -= _uneven_samples(loader, self._offset)
        elif old["processes"] == new["processes"] and not self._random and not old.get("balanced"):
            # The position is that of another peer, whose shard has another size. All began the first epoch
            # at the same step, so there it is this peer's too. Otherwise, it gives an estimate.
            is_common = self._epoch == 0 and old["batches"] == new["batches"]
            if not is_common and old["steps"] and new["steps"]:
                self._first_step = loop.step - round(position * new["steps"] / old["steps"])
        elif repeat:
            self._repeat(loop)
        else:
            raise self._cannot_divide(old)

    def _cannot_divide(self, old: Mapping[str, Any]) -> ConfigError:
        return ConfigError(
            f"epoch {self._epoch} was interrupted with {old['processes']} processes and "
            f"{old['steps'] or 'an unknown number of'} steps per epoch, and this loader cannot divide its "
            "remaining samples in another way, as a DataLoader with a DistributedSampler can; resume with "
            f"the same processes and batch size, {'with' if old.get('balanced') else 'without'} balance, or "
            "pass repeat_epoch=True to epochs()"
        )

    def _describe_division(self, group: int) -> dict[str, Any]:
        loader = self._loader
        division = {
            "processes": self._world_size,
            "steps": self._steps_of(loader, group),
            "batches": [getattr(loader, "batch_size", None), group],
            "order": None,
            "samples_per_step": None,
        }
        sampler = _distributed_sampler(loader)
        if sampler is not None:  # only then is it known which samples the other processes have used
            division["order"] = [len(loader.dataset), *later_share.order_of(sampler)]
            division["samples_per_step"] = sampler.num_replicas * loader.batch_size * group
        return division

    def _repeat(self, loop: ExplicitLoop) -> None:
        self._start_at(loop.step)
        self._offset = 0
        self._random, self._saved_loader, self._digests = {}, {}, {}

    def _remaining_loader(self) -> Any:
        if self._offset:
            return _without_samples(self._loader, self._offset)
        return self._loader

    def _position(self, loop: ExplicitLoop) -> int:
        return loop.step - (self._first_step or 0)

    def _end(self, next_step: int) -> None:
        self._epoch, self._first_step, self._length, self._random = self._epoch + 1, next_step, 0, {}
        self._open, self._division, self._offset, self._digests = None, {}, 0, {}

    def _iterate_shared(
        self, loop: ExplicitLoop, epoch: int, length: int, group: int | None
    ) -> Iterator[Any]:
        """Serves batches until the asynchronous peers have taken ``length`` steps each on average.

        A slow peer leaves some of its batches out, and a fast one begins them again.
        """
        first: SharedPass | None = None
        current: SharedPass | None = None
        while self._open == self._epoch == epoch:
            end = (self._first_step or 0) + length
            loop.set_total(end)
            if loop.step < end:  # the boundary after the last batch follows the script's end-of-epoch code
                loop.between_steps()
                if self._epoch != epoch:
                    return
            if loop.step >= end:
                if first is not None and first is current:
                    first.finish()
                self._leave_shared_pass()
                self._end(end)
                self.ending = epoch
                return
            if current is None:
                first = current = self._begin_shared_pass(
                    max(self._position(loop), 0), group, range(loop.step, end)
                )
            if loop.end_seeking():
                continue
            if not loop.confirm_iteration():
                return
            batches = current.take(loop.step)
            if not batches:
                current = self._begin_further_pass(current, group, range(loop.step, end))
                batches = current.take(loop.step)
            if not batches:  # len() is too high, as for packed batches, so that pass has skipped all of them
                current = self._begin_further_pass(current, group, range(loop.step, loop.step + length))
                batches = current.take(loop.step)
            if not batches:
                raise ConfigError(
                    "the data loader has fewer batches than its len(); correct or remove __len__"
                )
            yield from self._serve(loop, batches if group else batches[0], group)

    def _serve(self, loop: ExplicitLoop, item: Any, group: int | None) -> Iterator[Any]:
        """Runs the iteration of a batch or, with a ``group``, of a list of batches."""
        if group:
            self.declare_batches(len(item), group)
        self._in_batch = True
        try:
            yield from loop.iteration(item)
        finally:
            self._in_batch = False

    def _begin_shared_pass(self, position: int, group: int | None, steps: range) -> SharedPass:
        batches, skipped, _ = self._batches_from(position, group or 1)
        assert self._tap is not None
        count = exact_length(self._remaining_loader()) - skipped
        return SharedPass(batches, self._tap, count, group or 1, steps)

    def _begin_further_pass(self, previous: SharedPass, group: int | None, steps: range) -> SharedPass:
        previous.finish()
        at_start = self._random
        further = self._begin_shared_pass(0, group, steps)
        self._random = at_start
        return further

    def _leave_shared_pass(self) -> None:
        """Makes the next epoch's order independent of how many batches this peer has read.

        Peers that divide one permutation among them, as Accelerate's do, must keep equal generators.
        """
        self._served = None  # the loader's state would continue an unfinished pass
        _set_generator_states(self._loader, self._random.get("own", []))
        for generator in _generators(self._loader):
            generator.manual_seed(int(torch.randint(2**62, (), generator=generator, device=generator.device)))

    def _iterate(
        self, loop: ExplicitLoop, epoch: int, length: int, group: int | None, repeat: bool
    ) -> Iterator[Any]:
        items: Iterator[Any] = iter(())
        served, random = -1, self._random
        while self._open == self._epoch == epoch:
            # The boundary after the last batch follows the script's end-of-epoch code.
            complete = 0 < length <= self._position(loop)
            if not complete:
                loop.between_steps()
                if self._epoch != epoch:
                    return
            if self._elastic and 0 <= served <= self._position(loop) and not _can_skip_indices(self._loader):
                # After a rejoin, the members must not wait while a stream is read again from its beginning.
                served += _drop(items, self._position(loop) - served)
                self._random = random
            elif served != self._position(loop):  # at the start, and whenever the step count has jumped
                items, served, digest = self._items_from(self._position(loop), group)
                if digest and self._must_repeat(self._position(loop), digest, repeat):
                    self._repeat(loop)
                    items, served, digest = self._items_from(0, group)
                self._digests, random = {}, self._random
                if digest is not None:
                    self._digests[served] = digest
            if loop.end_seeking():
                continue
            item: Any = next(items, _END)
            if item is _END:
                if served == 0 and isinstance(self._loader, Iterator):
                    raise ConfigError(
                        f"epoch {epoch} is empty, because this iterator can be read only once; pass the data "
                        "loader itself, or use steps()"
                    )
                self._end((self._first_step or 0) + served)
                self.ending = epoch
            elif complete:
                raise ConfigError(
                    "the data loader has more batches than its len(); correct or remove __len__"
                )
            elif not loop.confirm_iteration():
                return
            else:
                self._record_served(item, served, group)
                yield from self._serve(loop, item, group)
                served += 1

    def _record_served(self, item: Any, served: int, group: int | None) -> None:
        """Notes that the script is about to receive the item after the first ``served`` ones."""
        size = 1
        if group:
            size = len(item)
        self._served, self._exhausted = served + 1, size < (group or 1)
        if served not in self._digests:
            return
        digest = self._digests[served]
        if self._order is not None:
            following = self._order.digest(size, digest)
        else:
            following = _digest(item, digest)
        self._digests = {served: digest, served + 1: following}

    def _must_repeat(self, position: int, skipped: _Digest, repeat: bool) -> bool:
        """Compares the skipped batches with the used ones. Raises ConfigError if they have other samples."""
        used = self._digests.get(position, skipped)
        if used == skipped or repeat:
            return used != skipped
        problem = f"epoch {self._epoch} was interrupted, and the data loader now begins it with other"
        remedy = (
            "derive its random seeds in set_epoch(), use a loader with state_dict(), such as torchdata's "
            "StatefulDataLoader, or pass repeat_epoch=True to epochs()"
        )
        if used[0] != skipped[0]:
            raise ConfigError(f"{problem} batches, so skipping them would miss samples; {remedy}")
        logger.warning(
            "%s floating-point values; unless random transforms explain this, it misses samples, so %s",
            problem,
            remedy,
        )
        return False

    def _items_from(self, position: int, group: int | None) -> tuple[Iterator[Any], int, _Digest | None]:
        """Returns the items from ``position`` on, the number of skipped ones, and their checksum.

        The number is less at the end of the data. The checksum is None if the order is known to repeat, or
        cannot be observed.
        """
        batches, skipped, digest = self._batches_from(position, group or 1)
        if group is None:
            return batches, skipped, digest
        groups = iter(lambda: list(itertools.islice(batches, group)), [])
        return groups, math.ceil(skipped / group), digest

    def _batches_from(self, position: int, size: int) -> tuple[Iterator[Any], int, _Digest | None]:
        """Like ``_items_from()``, but returns and counts single batches, of which a step has ``size``."""
        loader = self._remaining_loader()
        self._served, self._exhausted = position, False
        saved, is_reachable = self._take_saved_loader(position)
        restores = is_reachable and _is_stateful(loader)
        if position and not self._random and not self._elastic and _distributed_sampler(self._loader) is None:
            logger.warning(
                "the checkpoint has no data position of rank %d, which skips %d batches\n"
                "if the loader shuffles, this epoch repeats some samples and misses others, which a "
                "DistributedSampler would avoid",
                self._rank,
                position * size,
            )
        if _is_stateful(loader):
            self._record_initial_state(loader, saved, position, restores)

        # With the random state of the epoch's start, the loader draws the same batches again.
        repeats = position > 0 and "global" in self._random
        self._order = self._tap = None
        if self._shares_steps:
            self._tap = SamplerTap(loader)
        elif _can_skip_indices(loader) and _distributed_sampler(self._loader) is None:
            self._order = _Order(loader)
        with contextlib.ExitStack() as scope:
            if repeats:
                scope.enter_context(rng.preserved())
                rng.set_state(self._random["global"])
                _set_generator_states(loader, self._random["own"])
            else:
                self._random = {"own": _generator_states(loader), "global": rng.get_state()}
            if self._order is not None:
                scope.enter_context(self._order.installed())
            if self._tap is not None:
                scope.enter_context(self._tap.installed())

            digest = None
            if restores:
                batches, skipped = _continue_from(loader, saved), saved["served"] * size
                skipped += _drop(batches, position * size - skipped)
            elif position and _can_skip_indices(loader) and not (repeats and loader.num_workers):
                batches, skipped = _skip_indices(loader, position * size)
            else:  # random transforms in workers repeat only if those load the same batches again
                batches, skipped, digest = self._skip_batches(loader, position * size)
        if self._order is not None:
            digest = self._order.digest(skipped, (0, 0))
        self._loaded_boundary = False
        return batches, skipped, digest

    def _record_initial_state(
        self, loader: Any, saved: dict[str, Any], position: int, restores: bool
    ) -> None:
        """Keeps a stateful loader's state from the start of the epoch, to which it can always return."""
        if restores:
            self._initial = saved["initial"]
        else:
            if saved and position:  # it was saved during a step, so its state is one batch ahead
                loader.load_state_dict(saved["initial"])
                self._loaded_boundary = True
            self._initial = copy.deepcopy(loader.state_dict())
        encode(self._initial, "the state of the data loader", {})  # fail now rather than at a checkpoint

    def _skip_batches(self, loader: Any, count: int) -> tuple[Iterator[Any], int, _Digest | None]:
        """Loads and drops up to ``count`` batches. Returns the others, that number and their checksum."""
        digest: _Digest | None = (0, 0)
        if samplers_of(loader):  # the contents may include random transforms, so only indices are compared
            digest = None
        if self._loaded_boundary:
            batches = _next_epoch(loader)
        else:
            batches = _read(loader)
        skipped = 0
        for batch in itertools.islice(batches, count):
            skipped += 1
            if digest is not None:
                digest = _digest(batch, digest)
        return batches, skipped, digest


def _read(loader: Any) -> Iterator[Any]:
    """Begins a pass. A loader may be its own iterator, which every further ``iter()`` would rewind."""
    return map(next, itertools.repeat(iter(loader)))


def _drop(items: Iterator[Any], count: int) -> int:
    """Skips up to ``count`` items, and returns their number."""
    return sum(1 for _ in itertools.islice(items, count))


def _continue_from(loader: Any, saved: dict[str, Any]) -> Iterator[Any]:
    """Returns the batches that follow a stateful loader's saved position."""
    loader.load_state_dict(saved["state"])
    if saved["exhausted"]:  # iter() would begin the next epoch
        return iter(())
    return _read(loader)


def samplers_of(loader: Any) -> list[Any]:
    """Returns a data loader's nested samplers, from the outermost to the one that determines the order."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return []
    samplers: list[Any] = [loader]
    while True:
        nested = (getattr(samplers[-1], name, None) for name in ("batch_sampler", "sampler"))
        if (inner := next((value for value in nested if value is not None), None)) is None:
            return samplers[1:]
        samplers.append(inner)


def set_epoch(loader: Any, epoch: int) -> None:
    """Calls ``set_epoch()`` on a data loader, its samplers and its dataset, where they have it."""
    for owner in loader, *samplers_of(loader), getattr(loader, "dataset", None):
        if owner is not None and hasattr(owner, "set_epoch"):
            owner.set_epoch(epoch)


def reshuffles(loader: Any) -> bool:
    """Returns whether a data loader is seen to change its order between epochs.

    A script with a fixed order gets exactly those batches. Any change suffices, because ``SharedPass`` does
    not rely on a random order. The function draws indices from a copy of the sampler. It loads no data, and
    keeps all random states.
    """
    samplers = samplers_of(loader)
    length = exact_length(loader)
    if not samplers or not length:
        return False
    too_large = [loader, loader.dataset]
    for sampler in samplers:
        attributes = getattr(sampler, "__dict__", {}).values()
        too_large += [value for value in attributes if isinstance(value, Dataset | torch.nn.Module)]
    try:
        copies = copy.deepcopy(samplers, {id(value): value for value in too_large})
    except (TypeError, RuntimeError, pickle.PickleError) as error:
        logger.warning("cannot tell whether the sampler shuffles, because it cannot be copied: %s", error)
        return False

    orders = set()
    with rng.preserved():
        for epoch in range(3 + _COMPARED_BATCHES // length):  # a short epoch may repeat by chance
            for sampler in copies:
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            indices = iter(copies[0])
            orders.add(_digest(list(itertools.islice(indices, _COMPARED_BATCHES)), (0, 0)))
            if len(orders) > 1:
                return True
            # Most samplers differ in their second pass. Only the others are read to their end.
            if epoch > 0 and length <= _MAX_READ_BATCHES:
                _drop(indices, length + 1)  # it may count its epochs by itself, at their ends
    return False


def shares_dataset(loader: Any, world_size: int) -> bool:
    """Returns whether a loader's sampler or stream declares that it deals its samples out to all processes.

    PyTorch's convention for that is ``num_replicas``, and Accelerate's is ``num_processes``.
    """
    parts = [*samplers_of(loader), getattr(loader, "dataset", None)]
    names = "num_replicas", "num_processes"
    return any(getattr(part, name, None) == world_size for part in parts for name in names)


def _communicates(loader: Any) -> bool:
    """Whether all processes must read the loader together. Accelerate's may broadcast seeds or batches."""
    return bool(getattr(loader, "rng_types", None)) or hasattr(loader, "_fetch_batches")


def _is_stateful(loader: Any) -> bool:
    # Accelerate's loaders always have these methods, but support them only on request.
    enabled = getattr(loader, "use_stateful_dataloader", True)
    return enabled and hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def _next_epoch(loader: Any) -> Iterator[Any]:
    """Begins an epoch of a loader that has received the state from the end of the previous one.

    Some loaders and samplers begin the next epoch at once. Others first serve the empty rest of the old one.
    """
    shared, own = rng.get_state(), _generator_states(loader)
    batches = _read(loader)
    if (first := next(batches, _END)) is not _END:
        return itertools.chain([first], batches)
    rng.set_state(shared)
    _set_generator_states(loader, own)
    return _read(loader)


def _digest(batch: Any, digest: _Digest) -> _Digest:
    """Extends the checksums by a batch. Tensors on a GPU are left out, to avoid a synchronization."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        for part in batch:
            digest = _digest(part, digest)
        return digest
    if isinstance(batch, str | bytes | int | float):
        values = [batch]
    elif isinstance(batch, np.ndarray | np.generic) and not batch.dtype.hasobject:
        values = np.asarray(batch).flat[_spread(batch.size)].tolist()
    elif isinstance(batch, torch.Tensor) and batch.is_cpu and batch.layout == torch.strided:
        values = []
        if not batch.is_nested:
            values = batch.reshape(-1)[_spread(batch.numel())].tolist()
    else:
        return digest
    data = repr(values).encode()
    if values and isinstance(values[0], float | complex):
        return digest[0], zlib.crc32(data, digest[1])
    return zlib.crc32(data, digest[0]), digest[1]


def _spread(count: int) -> list[int]:
    """Returns indices that are not evenly spaced, as those could all fall on the padding of the rows."""
    if count <= _DIGEST_ELEMENTS:
        return list(range(count))
    return [index * 2654435761 % count for index in range(_DIGEST_ELEMENTS)]


def _distributed_sampler(loader: Any) -> DistributedSampler[Any] | None:
    """Returns the sampler of a loader whose processes take turns in reading one sequence of samples."""
    # A subclass of any of these might serve the samples in another order.
    if type(loader) is not DataLoader or not loader.batch_size:
        return None
    samplers = samplers_of(loader)
    if list(map(type, samplers)) != [BatchSampler, DistributedSampler]:
        return None
    return samplers[-1]


def _uneven_samples(loader: Any, used: int) -> int:
    """Returns how many used samples must be repeated, so that all processes have equally many batches."""
    per_process, rest = divmod(used, loader.sampler.num_replicas)
    left = len(loader.sampler) - per_process
    counts = {
        len(BatchSampler(range(size), loader.batch_size, loader.drop_last)) for size in (left, left - 1)
    }
    if len(counts) == 1:  # one sample more or less makes no difference
        return 0
    return rest


def _without_samples(loader: Any, used: int) -> Any:
    """Returns a copy of the loader that omits this process's part of the first samples of all processes."""
    own = len(range(loader.sampler.rank, used, loader.sampler.num_replicas))
    batches = BatchSampler(list(loader.sampler)[own:], loader.batch_size, loader.drop_last)
    rest = copy.copy(loader)
    vars(rest).update(batch_sampler=batches, persistent_workers=False, _iterator=None)
    return rest


def exact_length(loader: Any) -> int:
    """Returns the number of batches, or 0 if it is unknown. The length of a stream is only an estimate."""
    if isinstance(getattr(loader, "dataset", loader), IterableDataset):
        return 0
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return 0


def _generators(loader: Any) -> list[torch.Generator]:
    found = (getattr(owner, "generator", None) for owner in (loader, *samplers_of(loader)))
    return [generator for generator in found if isinstance(generator, torch.Generator)]


def _generator_states(loader: Any) -> list[torch.Tensor]:
    return [generator.get_state() for generator in _generators(loader)]


def _set_generator_states(loader: Any, states: list[torch.Tensor]) -> None:
    for generator, state in zip(_generators(loader), states, strict=False):
        generator.set_state(state)


def _can_skip_indices(loader: Any) -> bool:
    return type(loader) is DataLoader and bool(samplers_of(loader)) and loader.batch_sampler is not None


def _skip_indices(loader: Any, count: int) -> tuple[Iterator[Any], int]:
    """Skips batches without loading them, and draws the same random numbers as ``iter(loader)``."""
    seed = int(torch.empty((), dtype=torch.int64).random_(generator=loader.generator))  # for the workers
    indices = iter(loader.batch_sampler)
    skipped = _drop(indices, count)
    rest = copy.copy(loader)
    generator = torch.Generator().manual_seed(seed)
    vars(rest).update(batch_sampler=indices, generator=generator, persistent_workers=False, _iterator=None)
    return iter(rest), skipped
