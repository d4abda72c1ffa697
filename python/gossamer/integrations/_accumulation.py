"""Lets Accelerate's ``accumulate()`` work in ``Gossip.epochs()``, and with a dealt dataset."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard

from .. import ConfigError
from .._framework import FrameworkGossip
from ._dealing import prepare_own_pace, reject_dispatcher

_Epochs = Iterator[tuple[int, FrameworkGossip.EpochBatches]]
_USE_EPOCHS = (
    "iterate with accelerator.gossip.epochs(), which resumes by itself with the setting checkpoint_dir"
)


@dataclasses.dataclass(eq=False)
class _Window:
    """The batches of one step. It has the attributes that Accelerate reads from its active loader."""

    size: int
    is_last: bool  # of its epoch
    remainder: int  # the samples of the epoch's last batch that are not padding
    begun: int = 0  # batches

    @property
    def end_of_dataloader(self) -> bool:
        return self.is_last and max(self.begun, 1) >= self.size


@dataclasses.dataclass(frozen=True)
class _PassStart:
    """The epoch of a pass, and the steps and backward passes that this process had taken before it."""

    epoch: int
    steps: int
    backward_passes: int


class PreparedLoader(DataLoaderShard):
    """What ``prepare()`` returns. It is Accelerate's loader until the run deals its dataset out.

    A standalone member then always gets its own batches. With ``balance`` in a common job, a pass is dealt
    only if the script trains on it. Any other pass, such as one for evaluation, is divided evenly.

    Attributes:
        seed: The one that Accelerate would give a random sampler if it knew of several processes.
        windows: Those of the accelerator.
        dealt: Loads the dealt batches.
        told_length: The result of ``len()``, if the script has asked for it before the dataset was dealt.
        is_declared: Whether the script has declared that every pass is for training.
        has_trained: Whether the script has trained in the current pass.
        has_served_one: Whether the even division has served only its first batch so far.
    """

    iteration: int
    seed: int
    windows: "AccumulationWindows | None" = None
    dealt: FrameworkGossip.DealtLoader | None = None
    told_length: int | None = None
    is_declared = has_trained = has_served_one = False
    _abandoned: _PassStart | None = None  # the last pass, if the script has left it within its first step
    _open_passes = 0

    @classmethod
    def replacing(cls, loader: DataLoaderShard, seed: int) -> "PreparedLoader":
        """Returns a new loader with the attributes of one that the script has not seen yet."""
        result = object.__new__(cls)
        result.__dict__.update(vars(loader), seed=seed)
        return result

    def __len__(self) -> int:
        if self.dealt is not None:
            return len(self.dealt)
        self.told_length = super().__len__()
        return self.told_length

    def __iter__(self) -> Iterator[Any]:
        gossip = self.windows and self.windows.gossip
        if not (self.windows and gossip and gossip.active and self.dealt is not None):
            return super().__iter__()
        return self._dealt_pass(self.windows, gossip, self.dealt)

    def _dealt_pass(
        self, windows: "AccumulationWindows", gossip: FrameworkGossip, dealt: FrameworkGossip.DealtLoader
    ) -> Iterator[Any]:
        self._follow_abandoned_pass(windows, gossip)
        start = _PassStart(self.iteration, gossip.shares.steps_of_process, windows.backward_passes)
        self._open_passes += 1
        try:
            if gossip.standalone:
                yield from dealt.dealer.checking_pace(windows.follow_steps(dealt))
            else:
                yield from self._balanced_pass(windows, gossip, dealt)
        except GeneratorExit:
            # A look at the data during another pass, perhaps by one process, must not change the order.
            if self._open_passes == 1 and gossip.shares.steps_of_process == start.steps:
                self._abandoned = start
            raise
        finally:
            self._open_passes -= 1

    def _follow_abandoned_pass(self, windows: "AccumulationWindows", gossip: FrameworkGossip) -> None:
        """Keeps a pass from repeating the batches of one that was left early, as in ``next(iter(loader))``.

        Only now is it known whether the script has trained on those, or has just looked at them.
        """
        abandoned, self._abandoned = self._abandoned, None
        if abandoned is None:
            return
        if abandoned.steps != gossip.shares.steps_of_process:
            if not gossip.standalone:  # whose position follows from the step
                self.iteration = max(self.iteration, abandoned.epoch + 1)
        elif abandoned.backward_passes != windows.backward_passes and (self.has_trained or gossip.standalone):
            raise ConfigError(
                "the script has begun another pass over its training data within one step, which would "
                "repeat that step's first batches; take all batches of a step from one iterator"
            )

    def _balanced_pass(
        self, windows: "AccumulationWindows", gossip: FrameworkGossip, dealt: FrameworkGossip.DealtLoader
    ) -> Iterator[Any]:
        epoch, step = self.iteration, gossip.step
        try:
            yield from self._deal_if_training(windows, gossip, dealt, epoch)
        finally:
            # The order follows from this number, which Accelerate raises only after a complete pass. A script
            # that ends its epochs early would therefore train on the same samples in each.
            if gossip.step != step:
                self.iteration = max(self.iteration, epoch + 1)

    def _deal_if_training(
        self,
        windows: "AccumulationWindows",
        gossip: FrameworkGossip,
        dealt: FrameworkGossip.DealtLoader,
        epoch: int,
    ) -> Iterator[Any]:
        step, served = gossip.step, 0
        self.has_trained = self.is_declared
        if not self.has_trained:
            # A process gets the same first batch in both divisions, so the script's use of it can decide.
            even = super().__iter__()
            dealt.begin(epoch)
            with dealt.dealer.order.seeding_samplers():
                first = list(itertools.islice(even, 1))
            for served, batch in enumerate(itertools.chain(first, even), 1):
                self.has_served_one = served == 1
                yield batch
                if self.has_trained:
                    break
            else:
                return
            self.end()
        if self.use_stateful_dataloader:
            raise ConfigError(f"with balance, the state of this loader is not its position; {_USE_EPOCHS}")
        yield from windows.deal_epoch(dealt, epoch, step, served)


class AccumulationWindows:
    """Shows Accelerate the batch that the script is at.

    Accelerate steps the optimizer early when its loader has served the last batch. ``epochs()`` fetches all
    batches of a step at once, so the loader itself is ahead of the script.

    Attributes:
        gossip: The handle of the latest run.
        backward_passes: The number of calls of ``Accelerator.backward()``.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self.gossip: FrameworkGossip | None = None
        self.backward_passes = 0

    def epochs(
        self,
        run: Callable[..., _Epochs],
        loader: Any,
        total: int,
        *,
        batches_per_step: int | None = None,
        **kwargs: Any,
    ) -> _Epochs:
        """Calls ``run``, which is ``Gossip.epochs()``, with the other arguments.

        Without ``batches_per_step``, the script receives single batches, as from the loader itself, and each
        step consists of the accelerator's ``gradient_accumulation_steps``.
        """
        gossip = self.gossip
        assert gossip
        dealt = loader.dealt if isinstance(loader, PreparedLoader) else None
        can_follow = dealt is not None and not gossip.asynchronous
        gossip.require_for_standalone({"steps() instead of epochs()": can_follow or not gossip.standalone})
        if dealt is not None:
            loader = dealt
        elif gossip.balanced:
            prepare_own_pace(loader)
        size = batches_per_step
        if size is None:
            size = self._accelerator.gradient_accumulation_steps
            if size == 1:
                return run(loader, total, **kwargs)
        epochs = run(loader, total, batches_per_step=size, **kwargs)
        return self._adapt(epochs, loader, size, yields_lists=batches_per_step is not None)

    @property
    def _is_balanced(self) -> bool:
        return bool(self.gossip and self.gossip.balanced)

    def begin_batch(self) -> None:
        """Call before Accelerate decides whether a batch ends the step."""
        active = self._accelerator.gradient_state.active_dataloader
        if isinstance(active, _Window):
            active.begun += 1

    def _adapt(self, epochs: _Epochs, loader: Any, size: int, yields_lists: bool) -> _Epochs:
        for epoch, steps in epochs:
            remaining = steps.remaining
            if remaining and not yields_lists:
                missing_in_last_step = -len(loader) % size
                remaining = None if self._is_balanced else remaining * size - missing_in_last_step
            yield (
                epoch,
                FrameworkGossip.EpochBatches(
                    functools.partial(self._serve, steps, loader, size, yields_lists), remaining
                ),
            )

    def _serve(
        self, steps: FrameworkGossip.EpochBatches, loader: Any, size: int, yields_lists: bool
    ) -> Iterator[Any]:
        for batches in steps:
            is_last = len(batches) < size or getattr(loader, "end_of_dataloader", False)
            window = _Window(
                len(batches), is_last and not self._is_balanced, getattr(loader, "remainder", -1)
            )
            self._accelerator.step = 0  # the script may have left the previous window early
            yield from self._show(window, [batches] if yields_lists else batches)

    def _show(self, window: _Window, items: list[Any]) -> Iterator[Any]:
        state = self._accelerator.gradient_state
        state._add_dataloader(window)
        try:
            yield from items
        finally:
            state._remove_dataloader(window)

    def follow_steps(self, dealt: FrameworkGossip.DealtLoader) -> Iterator[Any]:
        """Yields a standalone member's batches from the job's current step to the end of its epoch."""
        for position in dealt.dealer.steps_of_pass(reads_ahead=False):
            batches = list(dealt.load(position))
            window = _Window(len(batches), dealt.dealer.divide(position).is_last, remainder=-1)
            yield from self._show(window, batches)

    # With balance

    def deal_epoch(
        self, dealt: FrameworkGossip.DealtLoader, epoch: int, first_step: int, served: int
    ) -> Iterator[Any]:
        """Yields this process's batches of an epoch, except for the first ``served`` ones."""
        gossip, dealer = self.gossip, dealt.dealer
        assert gossip
        dealer.nominal = self._accelerator.gradient_accumulation_steps  # the script may have changed it
        dealer.require_batches()
        position = dealer.position_at(epoch, first_step)
        while position.epoch == epoch:
            batches = list(dealt.load(position))
            if not served:
                self._accelerator.step = 0
            window = _Window(len(batches), dealer.divide(position).is_last, remainder=-1, begun=served)
            if served < window.size:
                gossip.declare_micro_batches(window.size)
                yield from self._show(window, batches[served:])
            position, served = dealer.following(position), 0
            if gossip.step != position.step:
                raise ConfigError(
                    f"with balance, this step has {window.size} batches on this peer, but the loop has not "
                    "called optimizer.step() once for them; process each batch in accelerator.accumulate(), "
                    "or iterate with accelerator.gossip.epochs(batches_per_step=N)"
                )

    def declare_count(self) -> int:
        """For ``accumulate()``, which follows the result: this process's batches in the current step."""
        gossip = self.gossip
        assert gossip
        self.note_training()
        count = gossip.micro_batches
        active = self._accelerator.gradient_state.active_dataloader
        if isinstance(active, PreparedLoader) and active.dealt is not None:  # this is its first step
            dealer = active.dealt.dealer
            dealer.nominal = self._accelerator.gradient_accumulation_steps
            count = len(dealer.places(dealer.position_at(active.iteration, gossip.step)))
        gossip.declare_micro_batches(count)
        return count

    def note_training(self) -> None:
        """Call when the script trains on a batch. Raises ConfigError if its loader does not suit that."""
        gossip = self.gossip
        assert gossip
        nominal = self._accelerator.gradient_accumulation_steps  # the script may have changed it
        if nominal > 1:
            gossip.set_batches_per_step(nominal)
        active = self._accelerator.gradient_state.active_dataloader
        if isinstance(active, PreparedLoader) and active.dealt is not None:
            if not active.has_served_one:
                raise ConfigError(
                    "with balance, a loop that reads ahead must declare its training data; pass the loader "
                    "to accelerator.prepare_training_data(), or iterate with accelerator.gossip.epochs()"
                )
            active.has_trained = gossip.shares.has_common_data = True
        elif not (active is None or isinstance(active, _Window) or gossip.standalone):
            reject_dispatcher(active)
            active.rng_types = None  # this pass has broadcast them, and the peers begin later ones alone
            if FrameworkGossip.exact_length(active):
                raise ConfigError(
                    "with balance, the peers would reach the end of this loader at different steps, as with "
                    f"split_batches or skip_first_batches(); {_USE_EPOCHS}"
                )
            gossip.shares.warn_about_own_pace("train on a dataset with a length")
