"""Lets the asynchronous peers of a Hugging Face Trainer share the steps of the job.

The Trainer and its callbacks log, evaluate and save at certain values of ``global_step``, with collectives.
On every peer, they therefore see each value exactly once, when the job has reached it. A fast peer takes some
steps of which they hear nothing, and a slow one announces several values after one step.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from accelerate.utils import synchronize_rng_states
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler
from transformers import Trainer
from transformers.trainer_utils import has_length

from .. import ConfigError
from .._framework import FrameworkGossip


def can_share_steps(trainer: Trainer, gossip: FrameworkGossip, loader: Any) -> bool:
    """Returns whether the batches have no fixed order, and the schedules can follow the job."""
    if not gossip.asynchronous or gossip.standalone or not isinstance(trainer.lr_scheduler, LRScheduler):
        return False
    if has_length(loader):
        return FrameworkGossip.reshuffles(loader)
    args = trainer.args  # the peers reach the ends of their streams at different steps
    return "epoch" not in (args.logging_strategy, args.eval_strategy, args.save_strategy)


class SharedSteps:
    """Runs the epochs of a Trainer, for which ``can_share_steps()`` must hold. Creating it is collective.

    Args:
        trainer: The trainer, which has loaded its checkpoint.
        gossip: Its peer, which has loaded its own state, if there is any.
        loader: The training data.
    """

    def __init__(self, trainer: Trainer, gossip: FrameworkGossip, loader: Any) -> None:
        self._trainer, self._gossip, self._loader = trainer, gossip, loader
        # The steps that the Trainer had taken before a checkpoint without the peers' own state.
        self._lead = max(0, trainer.state.global_step - min(gossip.all_gather(gossip.step)))
        # The loader would broadcast its random state at the start of each pass, also of an extra one.
        self._rng_types = getattr(loader, "rng_types", None)
        loader.rng_types = None
        self._epoch = 0
        self._first = 0  # the job's step at which that epoch began
        self._length = 0  # its number of steps
        self._batches = 0  # its number of batches per peer
        self._shares = True
        self._collectives = 0  # their number before this step's batches were fetched
        self._is_announced = False  # the callbacks have seen the current step begin
        self._pending: Callable[[], Iterator[None]] = lambda: iter(())
        self._is_extra_pass = False
        self._pass_steps = 0  # this peer's steps in the current pass over its data
        self._unlogged_steps = 0  # and since the last log
        self._pass: FrameworkGossip.SharedPass | None = None  # from its first step on; a stream has none
        self._pass_loader = loader
        gossip.note_shared_dataset(loader)

    @property
    def _end(self) -> int:
        return min(self._first + self._length, self._trainer.state.max_steps)

    @property
    def _is_over(self) -> bool:
        control = self._trainer.control
        return control.should_epoch_stop or control.should_training_stop

    def run_epoch(self, run_pass: Callable[..., None], arguments: dict[str, Any]) -> None:
        """Passes over this peer's data until the job has completed an epoch. A stream has only one epoch.

        Args:
            run_pass: ``Trainer._run_epoch()``.
            arguments: Its arguments.
        """
        self._begin_epoch(arguments)
        is_stream = not has_length(self._loader)
        if is_stream:  # a pass ends only with the data, even if this peer takes all steps of the job
            for name in "num_update_steps_per_epoch", "steps_in_epoch":
                arguments[name] *= self._gossip.world_size
        self._is_extra_pass = False
        with self._intercepting_callbacks():
            while not self._is_over:
                self._pass_steps = 0
                run_pass(**arguments)
                self._end_pass()
                self._is_extra_pass = True
                arguments["resume_from_checkpoint"] = None
                if is_stream:
                    arguments["epoch"] += 1

    def resume_with(self, loader: Any) -> None:
        """Takes the loader with which the Trainer continues an interrupted epoch."""
        self._pass_loader = loader

    def select_batches(self, batches: Iterator[Any], count: int) -> tuple[Iterator[Any], int]:
        """Takes the Trainer's iterator and number of batches for a step, and returns those to use instead."""
        is_stream = not has_length(self._loader)
        if is_stream:
            return batches, count
        step = self._trainer.state.global_step
        if self._pass is None:
            group = self._trainer.args.gradient_accumulation_steps
            steps = range(step, self._first + self._length)
            remaining = self._batches
            if not self._is_extra_pass:  # a resumed epoch has fewer
                remaining = min(remaining, len(steps) * group)
            self._pass = self._gossip.begin_shared_pass(self._pass_loader, batches, remaining, group, steps)
        selected = self._pass.take(step)
        if not selected and not self._pass_steps:  # len() is too high, so the pass has skipped all batches
            selected = list(itertools.islice(self._loader, count))
        return iter(selected), len(selected)

    def _end_pass(self) -> None:
        is_complete = not self._is_over or self._trainer.state.global_step == self._first + self._length
        if self._pass and is_complete and not self._is_extra_pass:
            self._pass.finish()
        self._pass, self._pass_loader = None, self._loader

    def _begin_epoch(self, arguments: dict[str, Any]) -> None:
        self._epoch, self._first = arguments["epoch"], self._trainer.state.global_step
        self._length, self._batches = arguments["num_update_steps_per_epoch"], arguments["steps_in_epoch"]
        if self._epoch == arguments["epochs_trained"]:
            accumulation = self._trainer.args.gradient_accumulation_steps
            self._first -= arguments["steps_trained_in_current_epoch"] // accumulation
        if self._rng_types:
            synchronize_rng_states(self._rng_types, self._loader.synchronized_generator)
        self._pass_boundary()
        self._collectives = self._gossip.count_collectives()

    def _pass_boundary(self) -> None:
        self._gossip.between_shared_steps(self._end - self._lead if self._shares else None)

    @contextlib.contextmanager
    def _intercepting_callbacks(self) -> Iterator[None]:
        handler = vars(self._trainer.callback_handler)
        events = {
            "on_step_begin": self._on_step_begin,
            "on_step_end": self._on_step_end,
            "on_epoch_end": self._on_pass_end,
        }
        handler.update(events)
        try:
            yield
        finally:
            for name in events:
                del handler[name]

    def _notify(self, event: str) -> None:
        trainer = self._trainer
        handler = trainer.callback_handler
        trainer.control = getattr(type(handler), event)(handler, trainer.args, trainer.state, trainer.control)

    def _announce_step(self) -> None:
        if not self._is_announced:
            self._is_announced = True
            self._notify("on_step_begin")

    def _on_step_begin(self, *_: Any) -> Any:
        fetching = self._gossip.count_collectives() - self._collectives
        self._announce_step()
        self._collectives = self._gossip.count_collectives() - fetching
        self._gossip.begin_shared_step()
        return self._trainer.control

    def _on_step_end(self, *_: Any) -> Any:
        self._trainer.state.global_step -= 1  # until the job has got there
        self._set_epoch()
        self._pass_steps += 1
        self._unlogged_steps += 1
        # All peers must take a step that has a collective, as for TRL's metrics or dispatched batches.
        if self._gossip.count_collectives() != self._collectives:
            self._shares = False
        self._pass_boundary()
        self._pending = self._end_steps
        return self._trainer.control

    def _on_pass_end(self, *_: Any) -> Any:
        state = self._trainer.state
        if self._is_extra_pass and not self._pass_steps and self._shares:
            raise ConfigError(
                f"the training data has ended at step {state.global_step} and cannot be read again, but fast "
                "asynchronous peers need more than their share; return a new iterator from __iter__()"
            )
        if self._is_over:
            self._pending = self._end_epoch
        return self._trainer.control

    def events(self) -> Iterator[None]:
        """Tells the callbacks what the job has completed. Log, evaluate and save after each item."""
        pending, self._pending = self._pending, lambda: iter(())
        yield from pending()
        self._collectives = self._gossip.count_collectives()

    def _end_steps(self) -> Iterator[None]:
        state = self._trainer.state
        while state.global_step < min(self._gossip.step + self._lead, self._end) and not self._is_over:
            self._announce_step()
            self._is_announced = False
            state.global_step += 1
            self._set_epoch()
            self._notify("on_step_end")
            if state.global_step == self._end:
                self._trainer.control.should_epoch_stop = True
            yield

    def _end_epoch(self) -> Iterator[None]:
        self._notify("on_epoch_end")
        yield

    def _set_epoch(self) -> None:
        state = self._trainer.state
        batches = (state.global_step - self._first) * self._trainer.args.gradient_accumulation_steps
        state.epoch = self._epoch + min(batches / self._batches, 1)

    def take_unlogged_steps(self) -> int:
        """Returns how many steps this peer has taken since the last call."""
        steps, self._unlogged_steps = self._unlogged_steps, 0
        return steps

    def average_loss(self, summed: Tensor, steps: int) -> bool:
        """Collective: makes the Trainer log the mean loss of all steps that the peers have taken.

        Args:
            summed: This peer's losses since the last log. It is overwritten.
            steps: The number by which the Trainer will divide it.

        Returns:
            Whether any peer has taken a step since then.
        """
        own = summed.item(), self.take_unlogged_steps()
        losses, counts = zip(*self._gossip.all_gather(own), strict=True)
        summed.fill_(steps * sum(losses) / max(sum(counts), 1))
        return any(counts)
