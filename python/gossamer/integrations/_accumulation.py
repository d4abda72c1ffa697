"""Lets Accelerate's ``accumulate()`` work in ``Gossip.epochs()``."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

from accelerate import Accelerator

from .._state.epochs import EpochBatches

_Epochs = Iterator[tuple[int, EpochBatches]]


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


class AccumulationWindows:
    """Shows Accelerate the batch that the script is at.

    Accelerate steps the optimizer early when its loader has served the last batch. ``epochs()`` fetches all
    batches of a step at once, so the loader itself is ahead of the script.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator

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
                remaining = remaining * size - missing_in_last_step
            yield (
                epoch,
                EpochBatches(functools.partial(self._serve, steps, loader, size, yields_lists), remaining),
            )

    def _serve(self, steps: EpochBatches, loader: Any, size: int, yields_lists: bool) -> Iterator[Any]:
        state = self._accelerator.gradient_state
        for batches in steps:
            is_last = len(batches) < size or getattr(loader, "end_of_dataloader", False)
            window = _Window(len(batches), is_last, getattr(loader, "remainder", -1))
            self._accelerator.step = 0  # the script may have left the previous window early
            state._add_dataloader(window)
            try:
                if yields_lists:
                    yield batches
                else:
                    yield from batches
            finally:
                state._remove_dataloader(window)
