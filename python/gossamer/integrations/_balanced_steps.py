"""Gives each peer of a Hugging Face Trainer its own number of micro-batches per step.

The Trainer derives the ends of its steps from ``gradient_accumulation_steps``. It therefore gets that many
placeholders in each step, and the last of them runs this peer's batches.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from .. import ConfigError
from .._framework import FrameworkGossip
from ._common import wrapping
from ._dealing import collective_in_micro_batch, prepare_own_pace
from ._dealt_epochs import DealtEpochs, reject_position


class BalancedSteps:
    """Runs the epochs of a Trainer with ``balance``. Creating it is collective.

    Args:
        trainer: A ``GossipTrainer``, which has loaded its checkpoint.
        gossip: Its peer.
        data: The dealt dataset, or a loader that this peer reads at its own pace. The epochs then have their
            nominal steps, whatever the peer has read.
        saved: The ``saved_position()`` of that checkpoint.

    Attributes:
        fetched: How many batches of the current step such a loader has served.
        mean_of_job: The mean number of batches of all present peers in the current step.

    Raises:
        ConfigError: A training argument needs equal numbers of micro-batches, or the position does not apply.
    """

    def __init__(self, trainer: Any, gossip: FrameworkGossip, data: Any, saved: dict[str, Any]) -> None:
        if trainer.args.include_num_input_tokens_seen not in (False, "no"):
            raise collective_in_micro_batch("gathering the tokens", "turn off include_num_input_tokens_seen")
        if not trainer.args.average_tokens_across_devices:
            raise ConfigError(
                "with balance, dividing by each process's own number of tokens would give a slow peer's few "
                "samples the weight of a fast peer's many; set average_tokens_across_devices=True"
            )
        self._trainer, self._gossip = trainer, gossip
        self._dealt = data if isinstance(data, DealtEpochs) else None
        self.fetched = 0
        self.mean_of_job = 0.0
        self._read: list[int] = []  # the batches that each peer has read at its own pace
        self._counts: list[int] = []  # and those of the current step
        if self._dealt is None:
            if not gossip.standalone:  # otherwise, the Trainer's processes all have the same count
                prepare_own_pace(data)
            self._read = self._resumed_positions(saved)
            self._own = gossip.read_at_own_pace(data, self._read[gossip.shares.peer])
        # Of the current step: this process's batches, and the mean count of the Trainer's processes.
        self._batches: list[Any] = []
        self._mean_count = 0.0
        self._divisor: float = 0
        self._unlogged_weight = 0.0

    def _resumed_positions(self, saved: dict[str, Any]) -> list[int]:
        args, peers = self._trainer.args, len(self._gossip.shares.ranks_by_peer)  # including the spare ones
        if args.ignore_data_skip or self._gossip.standalone:  # whose loader finds its position
            return [0] * peers
        if len(saved.get("read", ())) == peers:
            return saved["read"]
        reject_position(args, saved)
        return [self._trainer.state.global_step * args.gradient_accumulation_steps] * peers

    def state_dict(self) -> dict[str, Any]:
        """Returns the position for ``save_position()``."""
        return self._dealt.state_dict() if self._dealt else {"read": self._read}

    def end_step(self) -> None:
        if self._dealt is None:
            self._read = [read + count for read, count in zip(self._read, self._counts, strict=True)]

    def _take(self) -> tuple[list[Any], list[int], bool]:
        """Like ``DealtEpochs.take()``."""
        if self._dealt:
            return self._dealt.take()
        shares = self._gossip.shares
        self._counts = shares.counts(shares.step)
        batches: list[Any] = []
        while len(batches) < shares.own(shares.step):
            self.fetched = len(batches)
            batches.append(next(self._own))
        return batches, self._counts, False

    def run_epoch(self, run: Callable[..., None], arguments: dict[str, Any]) -> None:
        """Takes ``Trainer._run_epoch()`` and its arguments."""
        trainer = self._trainer
        # The methods of a subclass must get the real batches too, so these take precedence over them.
        with (
            wrapping(trainer, "get_batch_samples", self._get_placeholders),
            wrapping(trainer, "training_step", self._train),
        ):
            if self._dealt:
                self._dealt.run_epoch(run, arguments)
            else:
                run(**arguments)

    def _get_placeholders(
        self, get_batch_samples: Callable[..., Any], _: Iterator[Any], count: int, *args: Any
    ) -> tuple[list[Any], Any]:
        batches, counts, is_last = self._take()
        self.mean_of_job = sum(counts) / sum(count > 0 for count in counts)
        self._mean_count = len(batches) if self._gossip.standalone else self.mean_of_job
        self._divisor = self._trainer.args.gradient_accumulation_steps
        if is_last:  # like the Trainer, average over the rest of an epoch
            self._divisor = self.mean_of_job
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
