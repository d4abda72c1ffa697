"""Gives each peer of a Hugging Face Trainer its own number of micro-batches per step.

The Trainer derives the ends of its steps from ``gradient_accumulation_steps``. It therefore gets that many
placeholders in each step, and the last of them runs this peer's batches.
"""

import contextlib
import itertools
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from .._runtime.errors import ConfigError
from .._state.dealing import Shares
from .._state.epochs import exact_length, set_epoch
from ._common import FrameworkGossip, wrapping
from ._dealing import DealtBatches, can_deal, collective_in_micro_batch, prepare_own_pace
from ._member_batches import MemberBatches, deal_to_members

_POSITION = "gossamer_data_position.json"


def saved_position(checkpoint: Any) -> dict[str, Any]:
    """Returns the data position of a checkpoint, which is empty unless its job had ``balance``."""
    if isinstance(checkpoint, str | os.PathLike) and (path := Path(checkpoint, _POSITION)).exists():
        return json.loads(path.read_text())
    return {}


def save_position(checkpoint: Path, steps: "BalancedSteps | None") -> None:
    """Adds the data position to a checkpoint, or removes that of an earlier job."""
    path = checkpoint / _POSITION
    if steps is None:
        path.unlink(missing_ok=True)
    else:
        checkpoint.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(steps.data.position()))


def _changed_data() -> ConfigError:
    return ConfigError(
        "the checkpoint's data position belongs to a job with balance, and does not apply to this job's data "
        "loader; resume with balance and the same batch size, seed and data, or pass ignore_data_skip=True"
    )


def check_unbalanced_resume(args: Any, saved: dict[str, Any]) -> None:
    """Raises ConfigError if the Trainer would derive a wrong data position from the checkpoint's step."""
    if saved and not args.ignore_data_skip:
        raise _changed_data()


class _DealtData:
    """A dataset that all peers share. An epoch ends with its samples, so its number of steps can vary."""

    def __init__(self, trainer: Any, loader: Any, shares: Shares, saved: dict[str, Any]) -> None:
        args = trainer.args
        self._trainer, self._shares = trainer, shares
        self._dealt = DealtBatches(loader, shares, args.seed if args.data_seed is None else args.data_seed)
        self._order = [*self._dealt.describe_order(), self._dealt.seed]
        self._max_steps = trainer.state.max_steps
        counts_epochs = args.max_steps <= 0 and args.num_train_epochs % 1 == 0
        self._epochs = int(args.num_train_epochs) if counts_epochs else sys.maxsize
        # Without a saved position, the earlier steps have had the nominal counts.
        steps_per_epoch = -(-len(loader) // args.gradient_accumulation_steps)
        self._epoch, steps = divmod(trainer.state.global_step, steps_per_epoch)
        self._used = steps * args.gradient_accumulation_steps * args.world_size
        if saved.get("order") == self._order:
            self._epoch, self._used = saved["epoch"], saved["used"]
        elif saved and not args.ignore_data_skip:
            raise _changed_data()
        if args.ignore_data_skip:
            self._used = 0
        self._step = 0  # of the batches that were taken last

    def position(self) -> dict[str, Any]:
        return {"order": self._order, "epoch": self._epoch, "used": self._used}

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        epoch = self._epoch
        if epoch < self._epochs:
            self._dealt.begin(epoch)
            arguments.update(epoch=epoch, epochs_trained=epoch, steps_trained_in_current_epoch=0)
            arguments.update(num_update_steps_per_epoch=sys.maxsize, steps_in_epoch=sys.maxsize)
            run(**arguments)
            arguments["resume_from_checkpoint"] = None
        if self._epoch == epoch and not self._trainer.control.should_training_stop:  # a callback has ended it
            self._epoch, self._used = epoch + 1, 0
        self._trainer.control.should_training_stop |= self._epoch >= self._epochs

    def take(self) -> tuple[list[Any], list[int]]:
        self._step = self._shares.step
        counts, _ = self._dealt.deal.divide(self._used, self._shares.counts(self._step))
        return list(self._dealt.load(self._used, self._step)), counts

    def end_step(self, state: Any, control: Any) -> None:
        self._used = self._dealt.advance(self._used, self._step)
        if not self._dealt.deal.remaining(self._used):
            self._epoch, self._used = self._epoch + 1, 0
            control.should_epoch_stop = True
        state.epoch = self._epoch + self._used / self._dealt.deal.items
        if self._epoch >= self._epochs:
            state.max_steps = state.global_step
        elif self._epochs < sys.maxsize:  # the Trainer would stop after the nominal number of steps
            state.max_steps = max(self._max_steps, state.global_step + 1)


class _MemberData:
    """A dataset that all standalone members share. Epochs have their nominal steps."""

    def __init__(self, batches: MemberBatches, shares: Shares) -> None:
        self._batches, self._shares = batches, shares

    def position(self) -> dict[str, Any]:
        return {}  # it follows from the job's step

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        run(**arguments)

    def take(self) -> tuple[list[Any], list[int]]:
        return list(self._batches.of_current_step()), self._shares.counts(self._shares.step)

    def end_step(self, state: Any, control: Any) -> None:
        pass


class _OwnData:
    """A loader that this peer reads again and again at its own pace. Epochs have their nominal steps."""

    def __init__(self, trainer: Any, loader: Any, gossip: FrameworkGossip, saved: dict[str, Any]) -> None:
        assert gossip.shares
        args = trainer.args
        self._loader, self._shares = loader, gossip.shares
        ranks = len(gossip.shares.ranks_by_peer)  # including the spare ones
        self._read = [trainer.state.global_step * args.gradient_accumulation_steps] * ranks
        if args.ignore_data_skip or gossip.standalone:  # the loader of a standalone member finds its position
            self._read = [0] * ranks
        elif len(saved.get("read", ())) == ranks:
            self._read = saved["read"]
        elif saved:
            raise _changed_data()
        self._batches = self._read_from(self._read[self._shares.peer])
        self._counts: list[int] = []
        self.fetched = 0  # of the step that is being loaded

    def position(self) -> dict[str, Any]:
        return {"read": self._read}

    def _read_from(self, skipped: int) -> Iterator[Any]:
        first = 0
        if length := exact_length(self._loader):
            first, skipped = divmod(skipped, length)
        for number in itertools.count(first):
            set_epoch(self._loader, number)
            count = 0
            for count, batch in enumerate(self._loader, 1):
                if count > skipped:
                    yield batch
            if not count:
                raise ConfigError(
                    "the training data is empty or cannot be read again, but with balance, fast peers need "
                    "more than their share; return a new iterator from __iter__()"
                )
            skipped = max(skipped - count, 0)

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        run(**arguments)

    def take(self) -> tuple[list[Any], list[int]]:
        step = self._shares.step
        self._counts = self._shares.counts(step)
        batches: list[Any] = []
        while len(batches) < self._shares.own(step):
            self.fetched = len(batches)
            batches.append(next(self._batches))
        return batches, self._counts

    def end_step(self, state: Any, control: Any) -> None:
        self._read = [read + count for read, count in zip(self._read, self._counts, strict=True)]


class BalancedSteps:
    """Runs the epochs of a Trainer with ``balance``. Creating it is collective.

    Args:
        trainer: A ``GossipTrainer``, which has loaded its checkpoint.
        gossip: Its peer.
        loader: The training data.
        saved: The ``saved_position()`` of that checkpoint.

    Attributes:
        data: Provides the batches, and knows the position in them.

    Raises:
        ConfigError: A training argument needs equal numbers of micro-batches.
    """

    def __init__(self, trainer: Any, gossip: FrameworkGossip, loader: Any, saved: dict[str, Any]) -> None:
        assert gossip.shares
        if trainer.args.include_num_input_tokens_seen not in (False, "no"):
            raise collective_in_micro_batch("gathering the tokens", "turn off include_num_input_tokens_seen")
        if not trainer.args.average_tokens_across_devices:
            raise ConfigError(
                "with balance, dividing by each process's own number of tokens would give a slow peer's few "
                "samples the weight of a fast peer's many; set average_tokens_across_devices=True"
            )
        self._trainer, self._gossip = trainer, gossip
        self.data: _DealtData | _MemberData | _OwnData
        if batches := deal_to_members(gossip, loader):
            self.data = _MemberData(batches, gossip.shares)
        elif can_deal(loader, gossip.world_size):
            gossip.shares.has_common_data = True
            self.data = _DealtData(trainer, loader, gossip.shares, saved)
        else:
            if not gossip.standalone:  # otherwise, the Trainer's processes all have the same count
                prepare_own_pace(loader)
            self.data = _OwnData(trainer, loader, gossip, saved)
        # Of the current step: this process's batches, and the mean count of the Trainer's processes.
        self._batches: list[Any] = []
        self._mean_count = 0.0
        self._divisor: float = 0
        self._unlogged_weight = 0.0

    @property
    def decides_epochs(self) -> bool:
        """Whether the job needs further epochs until it stops, whatever number the Trainer has planned."""
        return isinstance(self.data, _DealtData)

    @property
    def has_own_pace(self) -> bool:
        """Whether this peer reads the loader by itself, instead of taking its part of the job's batches."""
        return isinstance(self.data, _OwnData)

    @property
    def fetched(self) -> int:
        """How many batches of the current step a loader has served at its own pace."""
        return self.data.fetched if isinstance(self.data, _OwnData) else 0

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        """Takes ``Trainer._run_epoch()`` and its arguments, which it updates for a further epoch."""
        trainer = self._trainer
        # The methods of a subclass must get the real batches too, so these take precedence over them.
        with (
            wrapping(trainer, "get_batch_samples", self._get_placeholders),
            wrapping(trainer, "training_step", self._train),
        ):
            self.data.run_epoch(run, arguments)

    def _get_placeholders(
        self, get_batch_samples: Callable[..., Any], _: Iterator[Any], count: int, *args: Any
    ) -> tuple[list[Any], Any]:
        gossip, shares = self._gossip, self._gossip.shares
        assert shares
        batches, counts = self.data.take()
        self._mean_count = len(batches) if gossip.standalone else sum(counts) / len(counts)
        self._divisor = self._trainer.args.gradient_accumulation_steps
        if counts != shares.counts(shares.step):  # like the Trainer, average over the rest of an epoch
            self._divisor = self._mean_count
        self._batches, labels = get_batch_samples(iter(batches), len(batches), *args)
        return [{} for _ in range(count)], labels

    def _train(self, training_step: Callable[..., Tensor], model: nn.Module, _: Any, labels: Any) -> Tensor:
        """Returns a loss whose mean over the Trainer's processes gives all samples the same weight."""
        trainer, accelerator = self._trainer, self._trainer.accelerator
        loss = torch.zeros((), device=trainer.args.device)
        if not accelerator.sync_gradients:  # the Trainer has not reached the last placeholder
            return loss
        batches, self._batches = self._batches, []
        self._gossip.declare_micro_batches(len(batches))
        trainer.current_gradient_accumulation_steps = self._divisor
        for index, inputs in enumerate(batches, 1):
            accelerator.gradient_state._set_sync_gradients(index == len(batches))
            with contextlib.nullcontext() if accelerator.sync_gradients else self._accumulating(model):
                loss = loss + training_step(model, inputs, labels)
            trainer.current_flos += float(trainer.floating_point_ops(inputs))
        if _divides_by_count(trainer, labels):
            loss = loss * (self._divisor / self._mean_count)
        weight = 1 if trainer._token_loss.measures else len(batches) / self._mean_count
        self._unlogged_weight += weight
        self._gossip.log(loss / weight)
        return loss

    def take_unlogged_weight(self) -> float:
        """Returns what to divide the Trainer's sum of losses since the last call by, to get their mean."""
        weight, self._unlogged_weight = self._unlogged_weight, 0.0
        return weight

    @contextlib.contextmanager
    def _accumulating(self, model: nn.Module) -> Iterator[None]:
        """For the micro-batches before the last one, whose number differs between the peers."""
        accelerator = self._trainer.accelerator
        with contextlib.ExitStack() as scope:
            if not accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"):
                scope.enter_context(accelerator.no_sync(model))  # for FSDP2 within the node
            if not self._gossip.standalone and self._trainer._local_metrics != "gather":
                scope.enter_context(wrapping(accelerator, "gather", _reject_gather))
            yield


def _divides_by_count(trainer: Any, labels: Any) -> bool:
    """Whether ``Trainer.training_step()`` divides the loss by the number of micro-batches."""
    is_scaled = getattr(trainer, "loss_is_scaled_for_ga", None)
    if is_scaled is None:
        is_scaled = (trainer.model_accepts_loss_kwargs and labels is not None) or trainer.compute_loss_func
    return not is_scaled


def _reject_gather(*_: Any, **__: Any) -> NoReturn:
    raise collective_in_micro_batch(
        "accelerator.gather()",
        "pass local_metrics=True if the trainer calls gather_for_metrics(), or local_metrics='gather' if it "
        "calls gather() only to log",
    )
