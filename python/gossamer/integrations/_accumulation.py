"""Lets Accelerate's ``accumulate()`` work in ``Gossip.epochs()``, and with ``balance``."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard

from .._runtime.errors import ConfigError
from .._state.epochs import EpochBatches, exact_length
from ._common import FrameworkGossip
from ._dealing import DealtBatches, can_deal, prepare_own_pace, reject_dispatcher

_Epochs = Iterator[tuple[int, EpochBatches]]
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


class _SharedLoader(DataLoaderShard):
    """The class of a prepared loader whose batches ``balance`` deals out, if the script trains on them.

    Any other pass, such as one for evaluation, is divided evenly.

    Attributes:
        gossip: The run.
        dealt: Loads those batches.
        serve: Is ``AccumulationWindows.deal()``.
        is_declared: Whether the script has declared that every pass is for training.
        has_trained: Whether the script has trained in the current pass.
        has_served_one: Whether the even division has served only its first batch so far.
    """

    gossip: FrameworkGossip
    iteration: int
    dealt: DealtBatches
    serve: Callable[["_SharedLoader", int, int], Iterator[Any]]
    is_declared = has_trained = has_served_one = False

    def __iter__(self) -> Iterator[Any]:
        epoch, step, served = self.iteration, self.gossip.step, 0
        self.has_trained = self.is_declared and self.gossip.active
        if not self.has_trained:
            # A process gets the same first batch in both divisions, so the script's use of it can decide.
            self.dealt.seed_sampler(epoch)
            for served, batch in enumerate(super().__iter__(), 1):
                self.has_served_one = served == 1
                yield batch
                if self.has_trained:
                    break
            else:
                return
            self.end()
        self.dealt.begin(epoch)
        yield from self.serve(self, step, served)
        self.iteration = epoch + 1


class AccumulationWindows:
    """Shows Accelerate the batch that the script is at.

    Accelerate steps the optimizer early when its loader has served the last batch. ``epochs()`` fetches all
    batches of a step at once, so the loader itself is ahead of the script.

    Attributes:
        balanced: The handle if its run has ``balance``.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self.balanced: FrameworkGossip | None = None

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
        size = batches_per_step
        if size is None:
            size = self._accelerator.gradient_accumulation_steps
            if size == 1:
                return run(loader, total, **kwargs)
        if isinstance(loader, _SharedLoader):
            loader = loader.dealt
        elif self.balanced:
            prepare_own_pace(loader)
        epochs = run(loader, total, batches_per_step=size, **kwargs)
        return self._adapt(epochs, loader, size, yields_lists=batches_per_step is not None)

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
                remaining = None if self.balanced else remaining * size - missing_in_last_step
            yield (
                epoch,
                EpochBatches(functools.partial(self._serve, steps, loader, size, yields_lists), remaining),
            )

    def _serve(self, steps: EpochBatches, loader: Any, size: int, yields_lists: bool) -> Iterator[Any]:
        for batches in steps:
            is_last = len(batches) < size or getattr(loader, "end_of_dataloader", False)
            window = _Window(len(batches), is_last and not self.balanced, getattr(loader, "remainder", -1))
            self._accelerator.step = 0  # the script may have left the previous window early
            yield from self._show(window, [batches] if yields_lists else batches)

    def _show(self, window: _Window, items: list[Any]) -> Iterator[Any]:
        state = self._accelerator.gradient_state
        state._add_dataloader(window)
        try:
            yield from items
        finally:
            state._remove_dataloader(window)

    # With balance

    def adopt(self, loader: Any, is_declared: bool) -> None:
        """Collective: takes a prepared loader, and whether the script has declared it as training data."""
        gossip = self.balanced
        if not (gossip and gossip.shares and can_deal(loader, gossip.world_size)):
            return
        if not (isinstance(loader, _SharedLoader) and loader.gossip is gossip):
            generator = loader.synchronized_generator
            seed = gossip.broadcast(generator.initial_seed() % 2**62) if generator else 0
            vars(object)["__class__"].__set__(loader, _SharedLoader)  # Accelerate hides that attribute
            loader.gossip, loader.serve = gossip, self.deal
            loader.dealt = DealtBatches(loader, gossip.shares, seed)
        loader.is_declared = is_declared
        gossip.shares.has_common_data |= is_declared

    def deal(self, loader: _SharedLoader, first_step: int, served: int) -> Iterator[Any]:
        """Yields this process's batches of an epoch, except for the first ``served`` ones."""
        if loader.use_stateful_dataloader:
            raise ConfigError(f"with balance, the state of this loader is not its position; {_USE_EPOCHS}")
        dealt = loader.dealt
        used, step = 0, first_step
        while dealt.deal.remaining(used):
            batches = list(dealt.load(used, step))
            used = dealt.advance(used, step)
            if not served:
                self._accelerator.step = 0
            window = _Window(len(batches), not dealt.deal.remaining(used), remainder=-1, begun=served)
            if served < window.size:
                loader.gossip.declare_micro_batches(window.size)
                yield from self._show(window, batches[served:])
            step, served = step + 1, 0
            if loader.gossip.step != step:
                raise ConfigError(
                    f"with balance, this step has {window.size} batches on this peer, but the loop has not "
                    "called optimizer.step() once for them; process each batch in accelerator.accumulate(), "
                    "or iterate with accelerator.gossip.epochs(batches_per_step=N)"
                )

    def declare_count(self) -> int:
        """For ``accumulate()``, which follows the result: this process's batches in the current step."""
        gossip = self.balanced
        assert gossip
        self.note_training()
        count = gossip.micro_batches
        active = self._accelerator.gradient_state.active_dataloader
        if isinstance(active, _SharedLoader):  # its first step may also be its last
            count = len(active.dealt.positions(0, gossip.step))
        gossip.declare_micro_batches(count)
        return count

    def note_training(self) -> None:
        """Call when the script trains on a batch. Raises ConfigError if its loader does not suit that."""
        gossip = self.balanced
        assert gossip and gossip.shares
        nominal = self._accelerator.gradient_accumulation_steps  # the script may have changed it
        if nominal > 1:
            gossip.set_batches_per_step(nominal)
        active = self._accelerator.gradient_state.active_dataloader
        if isinstance(active, _SharedLoader):
            if not active.has_served_one:
                raise ConfigError(
                    "with balance, a loop that reads ahead must declare its training data; pass the loader "
                    "to accelerator.prepare_training_data(), or iterate with accelerator.gossip.epochs()"
                )
            active.has_trained = gossip.shares.has_common_data = True
        elif not (active is None or isinstance(active, _Window) or gossip.standalone):
            reject_dispatcher(active)
            active.rng_types = None  # this pass has broadcast them, and the peers begin later ones alone
            if exact_length(active):
                raise ConfigError(
                    "with balance, the peers would reach the end of this loader at different steps, as with "
                    f"split_batches or skip_first_batches(); {_USE_EPOCHS}"
                )
