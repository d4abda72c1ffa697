"""Reads a loader at its peer's own pace: a stream, a private shard or one with a custom sampler.

Asynchronous peers read every loader like that. No peer knows which samples the others use. A loader that has
a state returns to its position by itself. For any other, the earlier batches are skipped.
"""

import collections
import contextlib
import copy
import itertools
import pickle
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from .._comm.serialization import check_counts, encode
from .._runtime import rng
from .._runtime.errors import ConfigError
from .._runtime.peer import logger
from .._runtime.refusals import Refusals
from .loaders import (
    RandomStart,
    can_skip_indices,
    exact_length,
    generator_states,
    generators_of,
    is_stateful,
    keeps_iterator,
    repeat_previous_pass,
    samplers_of,
    set_epoch,
    set_generator_states,
    stated_length,
    with_batch_sampler,
)
from .orders import has_torch_generator, sample_order_of
from .shared_pass import SamplerTap, SharedPass

_END = object()
# Checksums of the discrete values of batches, such as labels and tokens, and of the floating-point values.
_Digest = tuple[int, int]
_DIGEST_ELEMENTS = 256  # per tensor; hashing whole images would slow down the steps
_COMPARED_BATCHES = 64  # per epoch, to find out whether a loader's order is fixed
_MAX_READ_BATCHES = 1 << 15
_FEWER_BATCHES = "the data loader has fewer batches than its len(); correct or remove __len__"


class OwnPaceLoader:
    """Passes over a loader, and returns to any batch of the current pass.

    The indices of skipped batches or, without a sampler, their contents show whether the script has used
    those batches.

    Args:
        rank: Index of this process.
        elastic: Whether the run is elastic.
        refusals: Reports a pass that begins with other batches after a resume.

    Attributes:
        loader: The loader.
        random: The random state of the pass's start.
        number: That of the current pass, which the loader's ``set_epoch()`` receives.
        reached: The index of the next batch. It is less than requested at the end of the data.
        left_at: The last ``position()`` of this rank's previous process, until the loader receives it.
    """

    def __init__(self, rank: int, elastic: bool, refusals: Refusals) -> None:
        self._rank, self._elastic, self._refusals = rank, elastic, refusals
        self.random = RandomStart()
        self.number = self.reached = 0
        self.left_at: dict[str, Any] = {}
        self.loader: Any = None
        self._has_set_epoch = False
        self._unwraps = True  # whether the current pass's set_epoch() reaches the loaders inside a wrapper
        self._follows_pass = False  # whether the loader has served the previous pass
        self._lacks_pass = False  # it has, but in the process that saved the state
        # The open pass. It outlasts a rejoin, which replaces the rest of the state.
        self._batches: Iterator[Any] | None = None
        self._random_of_batches: dict[str, Any] = {}
        self._shared: SharedPass | None = None  # on an asynchronous peer
        self._is_first_shared = False
        # The batches that steps have asked for in this pass, and whether the loader has reported its end.
        self._served: int | None = None
        self._exhausted = False
        self._initial: Any = None  # the loader's state when the pass began
        self._saved: dict[str, Any] = {}  # these and the loader's state, until the loader receives them
        self._loaded_boundary = False  # the loader has received a state from between two passes
        self._before_step: dict[str, Any] = {}  # the state_dict(), while the current step spans two passes
        # Checksums of the pass's first N batches, before and after the last step, which may be interrupted.
        self._digests: dict[int, _Digest] = {}
        self._drawn: collections.deque[_Digest] | None = None  # those of the indices that are being loaded

    def use(self, loader: Any) -> None:
        """Chooses the loader. Any state that has been loaded applies to it."""
        self.loader, self._served, self._batches, self._has_set_epoch = loader, None, None, False
        self._follows_pass = self._lacks_pass

    # The state

    def state_dict(self) -> dict[str, Any]:
        return self._before_step or {
            "epoch": self.number,
            "random": self.random.state_dict(self.loader),
            "digests": list(self._digests.items()),
            "loader": self._saved or self._loader_state(),
            "unwraps": self._unwraps,
            "follows_pass": self._follows_pass,
        }

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        """Loads random and loader state only if it is this rank's ``own``.

        Two ranks would otherwise draw the same batches, and a loader may unpickle its state.
        """
        check_counts(state["epoch"])  # another member may have sent it, and set_epoch() may put it in a path
        if state["epoch"] != self.number or own:
            self._batches, self._shared, self._has_set_epoch = None, None, False
        self.number, self._served, self._before_step = state["epoch"], None, {}
        self.random.states, self._saved, self._digests = {}, {}, {}
        if own:
            self.random.states, self._saved = state["random"], state["loader"]
            self._digests = {count: (pair[0], pair[1]) for count, pair in state["digests"]}
            self._unwraps = state["unwraps"]
            self._follows_pass = self._lacks_pass = state["follows_pass"]

    def position(self, index: int) -> dict[str, Any]:
        """Returns the state of a stateful loader that is at this batch, and nothing for any other."""
        if self._served != index or not is_stateful(self.loader):
            return {}
        return {"epoch": self.number, **self._loader_state()}

    def _loader_state(self) -> dict[str, Any]:
        if self._served is None or not is_stateful(self.loader):
            return {}
        return {
            "state": self.loader.state_dict(),
            "served": self._served,
            "exhausted": self._exhausted,
            "initial": self._initial,
        }

    def end_step(self) -> None:
        """The script has used the batches that it took last."""
        self._before_step = {}

    # Passes

    def restore_generators(self) -> None:
        """Gives the loader the random state of a checkpoint, if one has been loaded."""
        if self._batches is None:  # with balance, a pass stays open from one epoch to the next
            self.random.restore(self.loader, is_first_pass=self.number == 0)

    def begin_pass(self, index: int) -> None:
        """Prepares the current pass, which will be read from this batch on."""
        if self._saved and not index and is_stateful(self.loader):
            # If the pass had begun, it was interrupted before its first step.
            self.loader.load_state_dict(self._saved["initial" if self.random.has_begun else "state"])
            self._saved, self._loaded_boundary = {}, True
        if self._lacks_pass and self.number and not is_stateful(self.loader):
            repeat_previous_pass(self.loader, self.number - 1)
        set_epoch(self.loader, self.number, self._unwraps)
        self._has_set_epoch, self._lacks_pass = True, False

    def move_to_pass(self, number: int) -> None:
        """Leaves the current pass."""
        if not self._exhausted:
            self._served = None  # the loader's state would continue the abandoned pass
        if self.random.has_begun:
            self._saved = {}
        self.number, self.random.states, self._digests = number, {}, {}
        self._unwraps, self._follows_pass = True, True
        self._batches, self._shared, self._has_set_epoch = None, None, False

    def restart_at_pass(self, number: int) -> None:
        """Forgets the position, and begins this pass anew."""
        self._saved, self._served = {}, None
        self.move_to_pass(number)

    def seek(self, index: int, may_differ: bool) -> bool:
        """Moves to a batch of the current pass, and returns whether the earlier ones are the used ones.

        Raises:
            ConfigError: They are not, unless they ``may_differ``.
        """
        if self._batches is not None:
            if self._elastic and self.reached <= index and not can_skip_indices(self.loader):
                # After a rejoin, the members must not wait while a stream is read again from its beginning.
                self.reached += _drop(self._batches, index - self.reached)
                self.random.states = self._random_of_batches
                return True
            if index in (self.reached, self._served):
                return True

        self._drawn = tap = None
        if can_skip_indices(self.loader) and not sample_order_of(self.loader):
            drawn = self._drawn = collections.deque()
            tap = SamplerTap(self.loader, lambda indices: drawn.append(_digest(indices, (0, 0))))
        self._batches, self.reached, digest = self._open_at(index, tap)
        self._random_of_batches = self.random.states
        if tap is not None:
            digest = self._digest_indices(self.reached, (0, 0))
        used = self._digests.get(index)
        self._digests = {} if digest is None else {index: digest}
        if used is None or digest in (None, used):
            return True
        if may_differ:
            return False
        self._report_other_batches(only_floats=digest is not None and digest[0] == used[0])
        return True

    def take(self, count: int) -> list[Any]:
        """Returns the batches that follow ``seek()``. There are fewer only at the end of the pass."""
        assert self._batches is not None
        index, batches = self.reached, list(itertools.islice(self._batches, count))
        self.reached += len(batches)
        self._exhausted = len(batches) < count
        if not batches:
            if not index and isinstance(self.loader, Iterator):
                raise ConfigError(
                    f"epoch {self.number} is empty, because this iterator can be read only once; pass the "
                    "data loader itself, or use steps()"
                )
            return batches
        self._served = index + count
        if (digest := self._digests.get(index)) is not None:
            if self._drawn is None:
                following = _digest(batches, digest)
            else:
                following = self._digest_indices(len(batches), digest)
            self._digests = {index: digest, self._served: following}
        return batches

    def seek_across_passes(self, position: int, may_differ: bool) -> None:
        """Like ``seek()`` for a loader with an exact length, whose ``position`` counts through all passes."""
        number, index = divmod(position, exact_length(self.loader))
        if number != self.number:
            self.move_to_pass(number)
        if not self._has_set_epoch:
            self.begin_pass(index)
        self.seek(index, may_differ)

    def take_across_passes(self, position: int, count: int, may_differ: bool) -> list[Any]:
        """Returns the batches from such a position on, and begins the loader again as often as necessary."""
        length = exact_length(self.loader)
        if position % length + count >= length and not self._before_step:
            self._before_step = copy.deepcopy(self.state_dict())
        batches: list[Any] = []
        while len(batches) < count:
            self.seek_across_passes(position + len(batches), may_differ)
            index = self.reached
            wanted = min(count - len(batches), length - index)
            batches += self.take(wanted)
            if self._exhausted:
                raise ConfigError(_FEWER_BATCHES)
            if index + wanted == length:  # a sampler may choose its next order at the end of a pass
                self.expect_end()
                self.move_to_pass(self.number + 1)
        return batches

    def expect_end(self) -> None:
        """Lets the loader end its pass. Raises ConfigError if it has further batches."""
        if self.take(1):
            raise ConfigError("the data loader has more batches than its len(); correct or remove __len__")

    def _digest_indices(self, count: int, digest: _Digest) -> _Digest:
        """Extends the checksums by the indices of the next batches. Workers load further ones in advance."""
        assert self._drawn is not None
        return _digest([self._drawn.popleft() for _ in range(min(count, len(self._drawn)))], digest)

    def _report_other_batches(self, only_floats: bool) -> None:
        problem = f"epoch {self.number} was interrupted, and the data loader now begins it with other"
        remedy = (
            "derive its random seeds in set_epoch(), use a loader with state_dict(), such as torchdata's "
            "StatefulDataLoader, or pass repeat_epoch=True to epochs()"
        )
        if not only_floats:
            self._refusals.refuse(f"{problem} batches, so skipping them would miss samples; {remedy}")
            return
        logger.warning(
            "%s floating-point values; unless random transforms explain this, it misses samples, so %s",
            problem,
            remedy,
        )

    # An asynchronous peer, which takes more or fewer steps than its loader has

    def seek_shared(self, index: int, count: int, steps: range) -> None:
        """Spreads the pass from this batch on over the job's remaining ``steps``, unless it has begun."""
        if self._shared is None:
            self._shared, self._is_first_shared = self._open_shared(index, count, steps), True

    def take_shared(self, count: int, steps: range, epoch_steps: int) -> list[Any]:
        """Returns the batches for the first of the job's remaining ``steps``.

        A slow peer leaves some of its batches out, and a fast one begins them again.
        """
        assert self._shared is not None
        batches = self._shared.take(steps.start)
        # If len() is too high, as for packed batches, a pass over only a few steps may skip all of them.
        for spread in steps, range(steps.start, steps.start + epoch_steps):
            if batches:
                return batches
            self._shared.finish()
            at_start = self.random.states
            self._shared, self._is_first_shared = self._open_shared(0, count, spread), False
            self.random.states = at_start
            batches = self._shared.take(steps.start)
        if not batches:
            raise ConfigError(_FEWER_BATCHES)
        return batches

    def end_shared(self) -> None:
        """Makes the next pass's order independent of how many batches this peer has read.

        Peers that divide one permutation among them, as Accelerate's do, must keep equal generators.
        """
        if self._shared is not None and self._is_first_shared:
            self._shared.finish()
        self._served = None  # the loader's state would continue an unfinished pass
        set_generator_states(self.loader, self.random.states.get("own", []))
        for generator in generators_of(self.loader):
            generator.manual_seed(int(torch.randint(2**62, (), generator=generator, device=generator.device)))

    def _open_shared(self, index: int, count: int, steps: range) -> SharedPass:
        tap = SamplerTap(self.loader)
        batches, skipped, _ = self._open_at(index, tap)
        return SharedPass(batches, tap, exact_length(self.loader) - skipped, count, steps)

    # Finding a batch

    def _open_at(self, index: int, tap: SamplerTap | None) -> tuple[Iterator[Any], int, _Digest | None]:
        """Returns the batches from ``index`` on, the number of skipped ones, and their contents' checksum.

        The number is less at the end of the data. The checksum is None if the contents say nothing.
        """
        loader = self.loader
        self._served, self._exhausted = index, False
        saved, is_reachable = self._take_saved(index)
        restores = is_reachable and is_stateful(loader)
        if index and not self.random.states and not self._elastic and not sample_order_of(loader):
            logger.warning(
                "the checkpoint has no data position of rank %d, which skips %d batches\n"
                "if the loader shuffles, this epoch repeats some samples and misses others, which a "
                "DistributedSampler would avoid",
                self._rank,
                index,
            )
        if is_stateful(loader):
            self._record_initial_state(saved, index, restores)

        repeats = index > 0 and self.random.has_begun
        with self.random.beginning_pass(loader, repeats), contextlib.ExitStack() as scope:
            if tap is not None:
                scope.enter_context(tap.installed())
            digest = None
            if restores:
                batches, skipped = _continue_from(loader, saved), saved["served"]
                skipped += _drop(batches, index - skipped)
            elif index and can_skip_indices(loader) and not (repeats and loader.num_workers):
                batches, skipped = _skip_indices(loader, index)
            else:  # random transforms in workers repeat only if those load the same batches again
                batches, skipped, digest = self._skip_batches(index)
        self._loaded_boundary = False
        return batches, skipped, digest

    def _take_saved(self, index: int) -> tuple[dict[str, Any], bool]:
        """Returns the loader's saved state, and whether it can reach this batch from there."""
        saved, self._saved = self._saved, {}
        left_at, self.left_at = self.left_at, {}
        if not saved and left_at.get("epoch") == self.number and index > 0:
            return left_at, 0 < left_at["served"] <= index
        return saved, index > 0 and saved.get("served") == index

    def _record_initial_state(self, saved: dict[str, Any], index: int, restores: bool) -> None:
        """Keeps a stateful loader's state from the start of the pass, to which it can always return."""
        if restores:
            self._initial = saved["initial"]
        else:
            if saved and index:  # it was saved during a step, so its state is ahead
                self.loader.load_state_dict(saved["initial"])
                self._loaded_boundary = True
            self._initial = copy.deepcopy(self.loader.state_dict())
        encode(self._initial, "the state of the data loader", {})  # fail now rather than at a checkpoint

    def _skip_batches(self, count: int) -> tuple[Iterator[Any], int, _Digest | None]:
        """Loads and drops up to ``count`` batches. Returns the others, that number and their checksum."""
        digest = (0, 0)
        if self._loaded_boundary:
            batches = _next_epoch(self.loader)
        else:
            batches = _read(self.loader)
        skipped = 0
        for batch in itertools.islice(batches, count):
            skipped += 1
            digest = _digest(batch, digest)
        # The contents may include random transforms, so they count only if no sampler determines the order.
        has_known_order = samplers_of(self.loader) and not keeps_iterator(self.loader)
        return batches, skipped, None if has_known_order else digest


def cycle_from(loader: Any, position: int, stride: int) -> Iterator[tuple[int, Any]]:
    """Reads a loader again and again, for a framework whose checkpoints have only a number as the position.

    Args:
        loader: Any iterable of batches.
        position: The first batch to yield, counting through all passes.
        stride: The distance between the yielded batches.

    Yields:
        The length of the last complete pass, or 0 if there has been none, and the batch.

    Raises:
        ConfigError: A pass is empty.
    """
    number = start = 0
    length = exact_length(loader)
    while True:
        if length:  # whole passes need not be read
            skipped = (position - start) // length
            number, start = number + skipped, start + skipped * length
        set_epoch(loader, number)
        count = 0
        for count, batch in enumerate(loader, 1):
            if start + count - 1 == position:
                yield length, batch
                position += stride
        if not count:
            raise ConfigError(
                "the training data is empty or cannot be read again, but this peer needs further batches; "
                "return a new iterator from __iter__()"
            )
        number, start, length = number + 1, start + count, count


class MemberPasses:
    """A standalone member's part of a loader that all members read. The loader's attributes stay accessible.

    A pass has as many batches as one of the loader, and so spans several of those. The length therefore stays
    the one from which the framework has computed its number of epochs.

    Args:
        loader: Any iterable of batches.
        position: Returns the first batch of a pass; see ``cycle_from()``.
        stride: The number of members that take turns.
    """

    def __init__(self, loader: Any, position: Callable[[], int], stride: int) -> None:
        self._loader, self._position, self._stride = loader, position, stride

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Frameworks test for a DataLoader, and Accelerate's wrapper reports this value as its own."""
        return self._loader.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        stated = stated_length(self._loader) or 0
        for served, (length, batch) in enumerate(cycle_from(self._loader, self._position(), self._stride)):
            if not stated and 0 < length <= served:
                return
            yield batch
            if served + 1 == stated:
                return


def reseed(sampler: Any, offset: int, loader_index: int) -> bool:
    """Adds ``offset`` to the seed of a random sampler. Returns False for any other sampler.

    ``loader_index`` keeps unseeded samplers independent. Those that the script has given equal seeds stay
    aligned, because it may rely on that to pair their samples.
    """
    if not has_torch_generator(sampler):
        return False
    if hasattr(sampler, "initial_seed"):  # Accelerate's sampler reseeds its generator in every epoch
        sampler.initial_seed = (sampler.initial_seed + offset) % 2**63
        return True
    if sampler.generator is None:  # the script may still give the global generator the same seed everywhere
        sampler.generator = torch.Generator(torch.get_default_device())
        sampler.generator.manual_seed((torch.initial_seed() + loader_index) % 2**63)
    sampler.generator.manual_seed((sampler.generator.initial_seed() + offset) % 2**63)
    return True


def reshuffles(loader: Any) -> bool:
    """Returns whether a data loader is seen to change its order between epochs.

    A script with a fixed order gets exactly those batches. Any change suffices, because ``SharedPass`` does
    not rely on a random order.
    """
    return _changes_order(loader, samplers_of(loader), _set_epoch_of)


def keeps_own_state(loader: Any, samplers: Sequence[Any], replays_generator: bool) -> bool:
    """Returns whether a loader's samplers are seen to give two passes over one epoch different orders.

    Args:
        loader: The data loader.
        samplers: Nested samplers of it. They get the same epoch and global random state in each pass.
        replays_generator: Whether the ``generator`` of the innermost one has the same state too.
    """

    def repeat_first_pass(copies: Sequence[Any], _: int) -> None:
        rng.seed(0, with_gpus=False)
        _set_epoch_of(copies, 0)
        if replays_generator and has_torch_generator(copies[-1]) and copies[-1].generator is not None:
            copies[-1].generator.manual_seed(0)

    return _changes_order(loader, samplers, repeat_first_pass)


def _set_epoch_of(samplers: Sequence[Any], epoch: int) -> None:
    for sampler in samplers:
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)


def _changes_order(
    loader: Any, samplers: Sequence[Any], prepare: Callable[[Sequence[Any], int], None]
) -> bool:
    """Compares a few passes over copies of the samplers. It loads no data, and keeps all random states.

    Before each pass, ``prepare`` receives the copies and its number.
    """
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
            prepare(copies, epoch)
            indices = iter(copies[0])
            orders.add(_digest(list(itertools.islice(indices, _COMPARED_BATCHES)), (0, 0)))
            if len(orders) > 1:
                return True
            # Most samplers differ in their second pass. Only the others are read to their end.
            if epoch > 0 and length <= _MAX_READ_BATCHES:
                _drop(indices, length + 1)  # it may count its epochs by itself, at their ends
    return False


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


def _next_epoch(loader: Any) -> Iterator[Any]:
    """Begins an epoch of a loader that has received the state from the end of the previous one.

    Some loaders and samplers begin the next epoch at once. Others first serve the empty rest of the old one.
    """
    shared, own = rng.get_state(), generator_states(loader)
    batches = _read(loader)
    if (first := next(batches, _END)) is not _END:
        return itertools.chain([first], batches)
    rng.set_state(shared)
    set_generator_states(loader, own)
    return _read(loader)


def digest_batch(batch: Any) -> _Digest:
    """Returns checksums of a sample of the values in a batch on the CPU."""
    return _digest(batch, (0, 0))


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


def _skip_indices(loader: Any, count: int) -> tuple[Iterator[Any], int]:
    """Skips batches without loading them, and draws the same random numbers as ``iter(loader)``."""
    seed = int(torch.empty((), dtype=torch.int64).random_(generator=loader.generator))  # for the workers
    indices = iter(loader.batch_sampler)
    skipped = _drop(indices, count)
    rest = with_batch_sampler(loader, indices)
    vars(rest).update(generator=torch.Generator().manual_seed(seed), persistent_workers=False)
    return iter(rest), skipped
