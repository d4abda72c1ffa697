"""The epoch loop of a run with ``balance``, in which each peer has its own number of batches per step."""

import copy
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, cast

from .._comm.serialization import check_counts
from .._runtime.errors import ConfigError
from .._runtime.loop import ExplicitLoop
from .dealing import DealtLoader, Shares, deal_samples
from .epochs import EpochBatches, Epochs, exact_length


class _BatchLoop:
    """Stands in for the training loop of a ``_Reader``. Its steps are single batches, without boundaries."""

    step = 0

    def set_total(self, total: int | None) -> None:
        pass

    def between_steps(self) -> None:
        pass

    def end_seeking(self) -> bool:
        return False

    def confirm_iteration(self) -> bool:
        return True

    def iteration(self, item: Any) -> Iterator[Any]:
        yield item


class _Reader(Epochs):
    """Passes over a loader batch by batch, and finds its position again in the same ways as ``epochs()``."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._first_step = 0
        self._loop = _BatchLoop()
        self._batches: Iterator[Any] | None = None

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        super().load_state_dict(state, own=own)
        self._batches = None

    def read(self, loader: Any, number: int, index: int, repeat: bool) -> list[Any]:
        """Returns a list with batch ``index`` of pass ``number``, or an empty one at the end of that pass."""
        if number != self._epoch:
            self.begin_pass(number)
        self._loop.step = index
        if self._batches is None:
            self._loader, self._open = loader, number
            if self._random:
                self._restore_loader()
            self._batches = iter(self._begin(cast(ExplicitLoop, self._loop), None, repeat))
        for batch in self._batches:
            return [batch]
        return []

    def begin_pass(self, number: int) -> None:
        if not self._exhausted:
            self._served = None  # the loader's state would continue the abandoned pass
        if self._division:
            self._saved_loader = {}
        super()._end(0)
        self._epoch, self._batches = number, None

    def _end(self, next_step: int) -> None:
        """Stays in the pass, because the step with its last batches may yet be interrupted."""
        self._open, self._exhausted = None, True


class BalancedEpochs(Epochs):
    """Serves lists of this peer's length.

    A dataset with a distributed sampler is dealt out by the counts, and its epoch ends with its samples.

    Any other loader is read at this peer's own pace. If it has a length, an epoch has as many steps as
    without ``balance``, so that all peers end it together: a fast one begins its loader again, and a slow one
    continues in the next epoch. The epoch of a stream ends with the stream.

    Args:
        shares: Those of the run. See ``Epochs`` for the other arguments.
    """

    def __init__(
        self,
        shares: Shares,
        rank: int,
        world_size: int,
        elastic: bool,
        registered: Collection[Any],
        all_gather: Callable[[int], Mapping[int, int]],
    ) -> None:
        arguments = rank, world_size, elastic, registered, all_gather
        super().__init__(*arguments)
        self._shares = shares
        self._dealt: DealtLoader | None = None
        self._seed: int | None = None  # of that loader
        self._repeats: list[tuple[int, list[int]]] = []  # likewise; both use this very list
        # The data that the job has used before this step: `_offset` dealt items, or each peer's own batches.
        # Since both are saved, a resumed job does not depend on the earlier shares.
        self._counted = 0
        self._read: dict[int, int] = {}
        self._create_reader = lambda: _Reader(*arguments)
        self._reader = self._create_reader()
        # Until their step is counted: the batches by position, and the reader's state if its pass has ended.
        self._pending: dict[int, Any] = {}
        self._reader_before: dict[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        own = {
            "seed": self._seed,
            "framework_seeds": list(self._shares.seeds),
            "offset": self._offset,
            "repeats": [[start, positions] for start, positions in self._repeats],
            "counted": self._counted,
            "read": list(self._read.items()),
            "reader": self._reader_before or self._reader.state_dict(),
        }
        # A job without balance continues in the epoch's plain order.
        plain_offset = max(self._offset - sum(len(positions) for _, positions in self._repeats), 0)
        return {**super().state_dict(), "offset": plain_offset, "balance": own}

    def load_state_dict(self, state: Mapping[str, Any], *, own: bool) -> None:
        super().load_state_dict(state, own=own)
        self._random, self._saved_loader, self._reader_before, self._pending = {}, {}, {}, {}
        self._counted, self._read = max(self._first_step or 0, 0), {}
        self._repeats.clear()
        if saved := state.get("balance"):
            check_counts(saved["counted"], saved["offset"])
            self._seed, self._counted, self._offset = saved["seed"], saved["counted"], saved["offset"]
            self._shares.seeds[: len(saved["framework_seeds"])] = saved["framework_seeds"]
            self._repeats += [(start, list(positions)) for start, positions in saved["repeats"]]
            if state["process"][1] == self._world_size:
                self._read = dict(saved["read"])
                if own:
                    self._reader.load_state_dict(saved["reader"], own=True)

    def position(self, step: int) -> dict[str, Any]:
        return self._reader.position(self._locate(self._own_position)[1]) or self.left_at

    def end_step(self) -> None:
        super().end_step()
        step = self._shares.step
        self._shares.warn_about_weights(max(step - 1, 0))
        if self._in_batch:
            if self._dealt is not None and self._counted == step - 1:  # a rejoin may have moved the step
                self._dealt.note_absences(self._offset, self._counted)
            self._catch_up(step)
        elif self.in_use:
            self._counted += 1

    def run(
        self, loop: ExplicitLoop, loader: Any, total: int, group: int | None, repeat: bool
    ) -> Iterator[tuple[int, EpochBatches]]:
        if group is None:
            raise ConfigError(
                "with balance, each peer has its own number of batches per step; pass their mean to epochs() "
                "as batches_per_step, and accumulate the gradients of each list"
            )
        if loader is not self._loader:
            if self._loader is not None:
                self._read, self._reader = {}, self._create_reader()
            self._dealt = loader
            if not isinstance(loader, DealtLoader):
                self._dealt = deal_samples(loader, self._world_size, self._shares)
            if self._dealt is not None:
                self._dealt.repeats = self._repeats
            self._shares.has_common_data = self._dealt is not None
        return super().run(loop, loader, total, group, repeat)

    def _remaining_loader(self) -> Any:
        return self._loader

    def _start_at(self, step: int) -> None:
        super()._start_at(step)
        self._counted = step

    def _steps_of(self, loader: Any, group: int) -> int:
        if self._dealt is None:
            return super()._steps_of(loader, group)
        later = sum(1 for _ in self._dealt.steps_from(self._offset, self._counted))
        return self._counted - (self._first_step or 0) + later

    def _begin(self, loop: ExplicitLoop, group: int | None, repeat: bool) -> EpochBatches:
        assert group
        epoch = self._epoch
        self._divide(loop, group, repeat)
        if self._dealt is not None:
            if self._seed is None:
                self._seed = self._dealt.seed
            self._dealt.seed = self._seed
            self._dealt.begin(epoch)
        self._length = self._steps_of(self._loader, group)
        remaining = None
        if self._length or self._dealt is not None:
            remaining = max(self._length - self._position(loop), 0)
        return EpochBatches(lambda: self._iterate_lists(loop, epoch, group, repeat), remaining)

    def _divide(self, loop: ExplicitLoop, group: int, repeat: bool) -> None:
        old = self._division
        self._division = new = {
            "balanced": True,
            "processes": self._world_size,
            "steps": math.ceil(exact_length(self._loader) / group),
            "order": None if self._dealt is None else self._dealt.describe_order(),
            "samples_per_step": 0,  # `_offset` has those of all steps
        }
        if not old or not (self._position(loop) or self._offset):
            return
        is_same_job = old.get("balanced") and old["processes"] == new["processes"]
        if old["order"] == new["order"] and is_same_job:
            return
        if old["order"] == new["order"] and new["order"]:
            self._offset += self._position(loop) * old["samples_per_step"]
            self._start_at(loop.step)
        elif repeat:
            self._repeat(loop)
            self._repeats.clear()
            self._read, self._reader = {}, self._create_reader()
        else:
            raise self._cannot_divide(old)

    def _end(self, next_step: int) -> None:
        self._catch_up(next_step)  # a peer that has joined may skip the epoch
        super()._end(next_step)
        self._counted = next_step
        self._repeats.clear()
        if self._dealt is not None:
            self._dealt.report_skipped()
        elif not exact_length(self._loader):
            self._read, self._pending = {}, {}
            self._reader.begin_pass(self._epoch)

    @property
    def _is_complete(self) -> bool:
        """Whether the epoch is known to end at ``_counted``."""
        if self._dealt is not None:
            return not self._dealt.deal.remaining(self._offset)
        return 0 < self._length <= self._counted - (self._first_step or 0)

    def _catch_up(self, step: int) -> None:
        """Counts the data of the steps before ``step``, including those that this peer has missed."""
        while self._counted < step and not self._is_complete:
            if self._dealt is not None:
                self._offset = self._dealt.advance(self._offset, self._counted)
            else:
                counts = self._shares.counts(self._counted)
                if self._in_batch:
                    counts[self._shares.peer], self._pending, self._reader_before = len(self._pending), {}, {}
                for peer, count in enumerate(counts):
                    self._read[peer] = self._read.get(peer, 0) + count
            self._counted += 1

    def _iterate_lists(self, loop: ExplicitLoop, epoch: int, group: int, repeat: bool) -> Iterator[Any]:
        while self._open == self._epoch == epoch:
            if not self._is_complete:  # the boundary after the last batch follows the end-of-epoch code
                loop.between_steps()
                if self._epoch != epoch:
                    return
                self._catch_up(loop.step)
            if self._is_complete:
                batches = []
            elif self._dealt is not None:
                batches = list(self._dealt.load(self._offset, loop.step))
            else:
                batches = self._read_at_own_pace(self._shares.own(loop.step), repeat)
            if loop.end_seeking():
                continue
            if not batches:
                self._end(self._counted)
                self.ending = epoch
            elif not loop.confirm_iteration():
                return
            else:
                yield from self._serve(loop, batches, group)

    @property
    def _own_position(self) -> int:
        return self._read.get(self._shares.peer, 0)

    def _locate(self, position: int) -> tuple[int, int]:
        """Returns the pass over the loader that has this peer's batch ``position``, and its index there."""
        if length := exact_length(self._loader):
            return divmod(position, length)
        return self._epoch, position

    def _read_at_own_pace(self, count: int, repeat: bool) -> list[Any]:
        """Returns this peer's next batches. There are fewer only at the end of a stream."""
        reader, loader, start = self._reader, self._loader, self._own_position
        length = exact_length(loader)
        if self.left_at:
            reader.left_at, self.left_at = self.left_at, {}
        if length and start % length + count >= length and not self._reader_before:
            self._reader_before = copy.deepcopy(reader.state_dict())
        loaded, self._pending = self._pending, {}  # a dry run has not used its batches up
        for position in range(start, start + count):
            if position in loaded:
                self._pending[position] = loaded[position]
                continue
            number, index = self._locate(position)
            batch = reader.read(loader, number, index, repeat)
            if not batch and length:
                raise ConfigError(
                    "the data loader has fewer batches than its len(); correct or remove __len__"
                )
            if not batch:
                break
            self._pending[position] = batch[0]
            if index + 1 == length:  # a sampler may choose its next order at the end of a pass
                reader.read(loader, number, length, repeat)
                reader.begin_pass(number + 1)
        return list(self._pending.values())
