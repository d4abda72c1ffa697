"""Runs the epochs of a Hugging Face Trainer over a dataset that Gossamer deals out."""

import json
import math
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from .. import ConfigError
from .._framework import FrameworkGossip
from ._common import wrapping

_POSITION = "gossamer_data_position.json"


def saved_position(checkpoint: Any) -> dict[str, Any]:
    """Returns the data position of a checkpoint, which is empty unless its job had ``balance``."""
    if isinstance(checkpoint, str | os.PathLike) and (path := Path(checkpoint, _POSITION)).exists():
        return json.loads(path.read_text())
    return {}


def save_position(checkpoint: Path, position: dict[str, Any]) -> None:
    """Adds the data position to a checkpoint or, if it is empty, removes that of an earlier job."""
    path = checkpoint / _POSITION
    if position:
        checkpoint.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(position))
    else:
        path.unlink(missing_ok=True)


def reject_position(args: Any, saved: dict[str, Any]) -> None:
    """Raises ConfigError if a checkpoint has a data position, which this job cannot use."""
    if saved and not args.ignore_data_skip:
        raise ConfigError(
            "the checkpoint's data position belongs to a job with balance, and does not apply to this job's "
            "data loader; resume with balance and the same batch size, seed and data, or pass "
            "ignore_data_skip=True"
        )


def data_seed(args: Any) -> int:
    """Returns the seed of the Trainer's samplers."""
    return args.seed if args.data_seed is None else args.data_seed


class DealtEpochs:
    """The job's position in the dataset. That of a standalone member follows from the job's step.

    Args:
        trainer: A ``GossipTrainer``, which has loaded its checkpoint.
        gossip: Its peer, which has done so too.
        dealt: The training data.
        saved: The ``saved_position()`` of that checkpoint.

    Raises:
        ConfigError: That position belongs to other data.
    """

    def __init__(
        self, trainer: Any, gossip: FrameworkGossip, dealt: FrameworkGossip.DealtLoader, saved: dict[str, Any]
    ) -> None:
        self._trainer, self._gossip, self._dealt, self._dealer = trainer, gossip, dealt, dealt.dealer
        self._order = [*self._dealer.order.describe(), data_seed(trainer.args)]
        self._has_run = False
        self._position = self._dealer.current() if gossip.standalone else self._resumed_position(saved)

    def _resumed_position(self, saved: dict[str, Any]) -> FrameworkGossip.Position:
        args, dealer = self._trainer.args, self._dealer
        # Without a saved position, the earlier steps have had equal shares.
        epoch, steps = divmod(self._trainer.state.global_step, math.ceil(len(self._dealt) / dealer.nominal))
        used = due = steps * dealer.nominal_items(dealer.position_at(epoch, self._gossip.step))
        if saved.get("order") == self._order:
            epoch, used, due = saved["epoch"], saved["used"], saved.get("due", saved["used"])
        else:
            reject_position(args, saved)
        if args.ignore_data_skip:
            used = due = 0
        return dealer.position_at(epoch, self._gossip.step, used, due)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position for ``save_position()``."""
        position = self._position
        return {"order": self._order, "epoch": position.epoch, "used": position.used, "due": position.due}

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        """Takes ``Trainer._run_epoch()`` and its arguments. A rejoin ends the call early."""
        trainer, first = self._trainer, self._position
        arguments.update(epoch=first.epoch, epochs_trained=first.epoch, steps_trained_in_current_epoch=0)
        arguments.update(num_update_steps_per_epoch=sys.maxsize, steps_in_epoch=sys.maxsize)
        if self._has_run:  # the Trainer would load the checkpoint's random state again
            arguments["resume_from_checkpoint"] = None
        self._has_run = True
        if self._gossip.balanced:  # BalancedSteps calls take()
            run(**arguments)
        else:
            steps = math.ceil(len(self._dealt) / self._dealer.nominal) - self._dealer.remaining_steps(first)
            arguments["steps_in_epoch"] = len(self._dealt) - steps * self._dealer.nominal
            with wrapping(trainer, "get_batch_samples", self._get_batch_samples):
                run(**arguments)

        if self._gossip.standalone or trainer.control.should_training_stop:
            return
        if self._position.epoch == first.epoch:  # a callback has ended the epoch
            self._position = self._dealer.position_at(first.epoch + 1, self._gossip.step)
        if trainer.args.max_steps <= 0 and self._position.epoch >= trainer.args.num_train_epochs:
            trainer.control.should_training_stop = True

    def _get_batch_samples(
        self, get_batch_samples: Callable[..., Any], _: Iterator[Any], count: int, *args: Any
    ) -> tuple[list[Any], Any]:
        batches = list(self._dealt.load(self._position))
        return get_batch_samples(iter(batches), len(batches), *args)

    def take(self) -> tuple[list[Any], list[int], bool]:
        """Returns this process's batches of the step, all peers' counts, and whether it ends the epoch."""
        division = self._dealer.divide(self._position)
        return list(self._dealt.load(self._position)), division.counts, division.is_last

    def follow_job(self, state: Any, control: Any) -> None:
        """Call after each step, and when a standalone member has begun its loop."""
        previous = self._position
        if self._gossip.standalone:
            self._position = self._dealer.current()
        else:
            self._position = self._dealer.following(previous)
        if (self._position.epoch, self._position.step) != (previous.epoch, previous.step + 1):
            control.should_epoch_stop = True
        state.epoch = self._dealer.progress(self._position)
