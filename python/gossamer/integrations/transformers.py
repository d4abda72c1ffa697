"""Decentralized training with the Hugging Face ``Trainer``."""

import contextlib
import copy
import functools
import json
import math
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import torch
import transformers
from accelerate.utils import recursively_apply
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint, has_length

from .. import ConfigError
from .._framework import FrameworkGossip
from ._balanced_steps import BalancedSteps
from ._common import (
    PEER_STATE,
    averaged,
    has_own_checkpoints,
    logger,
    no_sync,
    one_backward_pass,
    pretrained_name,
    sharding_remedy,
    training_passes,
    wrapping,
)
from ._dealing import deal, read_as_member, reject_split_batches
from ._dealt_epochs import DealtEpochs, data_seed, reject_position, save_position, saved_position
from ._deferred_logs import DeferredLogs, can_defer_logs
from ._fsdp import saving_from_first_node, shard_within, sharding_group
from ._job_record import resume_job, save_job_record
from ._shared_steps import SharedSteps, can_share_steps
from ._token_loss import TokenLoss, loss_correction
from ._tokenizer import describe_vocabulary
from .accelerate import clip_grad_norm, settings_for

__all__ = ["GossipTrainer"]

FrameworkGossip.check_version(transformers)


class GossipTrainer(Trainer):
    """A ``Trainer`` that uses Gossamer instead of DDP.

    Evaluation, checkpoints and the final model use the average over all peers. To extend another trainer,
    list this class first: ``class MyTrainer(GossipTrainer, SFTTrainer)``.

    With ``fsdp=True``, FSDP2 shards the model within each node, and the nodes are the peers.

    Args:
        *args: Arguments of ``Trainer``.
        gossip: Arguments of ``gossamer.Gossip``, such as ``{"algorithm": "d-psgd", "topology": "ring"}``.
        local_metrics: TRL's trainers gather metrics in every step, which makes all peers wait for each other.
            With True, ``accelerator.gather_for_metrics()`` returns only this process's values during training
            steps. With ``"gather"``, so does ``accelerator.gather()`` inside ``compute_loss()``. Use that
            only if the loss does not depend on the gathered values, as in ``DPOTrainer``. Both
            values also let log entries reach the script's callbacks a few steps late, and give a subclass's
            ``log()`` this process's loss, which the mean replaces afterwards.
        **kwargs: Arguments of ``Trainer``.

    Attributes:
        gossip: The ``Gossip`` handle of the latest ``train()`` call, or None.

    Raises:
        ConfigError: The training arguments ask for anything other than data parallelism and FSDP2.
    """

    def __init__(
        self,
        *args: Any,
        gossip: Mapping[str, Any] | None = None,
        local_metrics: bool | Literal["gather"] = False,
        **kwargs: Any,
    ) -> None:
        self.gossip: FrameworkGossip | None = None
        self._job: FrameworkGossip.Job | None = None
        self._shared: SharedSteps | None = None
        self._balanced: BalancedSteps | None = None
        self._dealt: DealtEpochs | None = None
        self._member_loader: Any = None  # the training data of a standalone member, unless it is dealt
        self._creates_scheduler = False
        self._saved_position: dict[str, Any] = {}  # of the checkpoint that the latest train() call resumed
        self._script_values: list[Any] = []  # the hyperparameters before that checkpoint has replaced them
        self._deferred_logs: DeferredLogs | None = None
        if local_metrics not in (False, True, "gather"):
            raise ConfigError(f"local_metrics must be False, True or 'gather', got {local_metrics!r}")
        self._local_metrics = local_metrics
        self._had_finished = False  # whether the latest train() call found nothing left to do
        self._in_training_step = False
        self._token_loss = TokenLoss(keeps_steps=False)
        self._norm_is_estimate = False  # the gradient norm of the last step
        super().__init__(*args, **kwargs)
        self._gossip_settings = settings_for(self.accelerator, gossip, allows_fsdp2=True)
        if self.is_fsdp_enabled:
            node = sharding_group(self.accelerator, self._gossip_settings.get("node_group"))
            shard_within(self.accelerator, node)
            # Like FSDP2's own replication, this copies no buffers in each step.
            self._gossip_settings = {"broadcast_buffers": False, **self._gossip_settings, "node_group": node}
        if self.args.auto_find_batch_size:
            raise ConfigError(
                "auto_find_batch_size would restart one peer without the others; set "
                "per_device_train_batch_size instead"
            )

    def create_accelerator_and_postprocess(self) -> None:
        """Creates an accelerator that clips the combined gradient, and does not wrap the model in DDP."""
        super().create_accelerator_and_postprocess()
        self.accelerator.clip_grad_norm_ = self._clip_combined_gradient
        self.accelerator.backward = functools.partial(self._backward, self.accelerator.backward)
        self.accelerator.prepare_model = functools.partial(
            self._prepare_model, self.accelerator.prepare_model
        )

    def _backward(self, backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with one_backward_pass(self.gossip):
            backward(*args, **kwargs)

    def _clip_combined_gradient(self, *args: Any, **kwargs: Any) -> Tensor:
        self._norm_is_estimate = bool(self.gossip and self.gossip.active and self.gossip.estimates_statistics)
        return clip_grad_norm(self.accelerator, self.gossip, *args, **kwargs)

    def _prepare_model(
        self,
        prepare: Callable[..., nn.Module],
        model: nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> nn.Module:
        return prepare(model, device_placement, evaluation_mode or model is self.model)  # only omits DDP

    def train(self, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Joins the run, trains, and leaves the averaged (or best) model in ``model``.

        A job that saves checkpoints continues from the newest one in ``output_dir``. If that job has
        finished, it raises ConfigError, unless it is extended or passes ``resume_from_checkpoint``.
        """
        self._job = self._shared = self._balanced = self._dealt = self._deferred_logs = None
        self._member_loader, self._script_values = None, []
        self._creates_scheduler = self.lr_scheduler is None or self._created_lr_scheduler
        self._token_loss = TokenLoss(keeps_steps=self.args.logging_strategy != "no")
        if (
            self.args.save_strategy != "no"
            and trial is None
            and not has_own_checkpoints(self._gossip_settings)
        ):
            self._job = self._open_job(resume_from_checkpoint)
            resume_from_checkpoint = self._job.checkpoint or resume_from_checkpoint
        if resume_from_checkpoint is True:  # Trainer reports the error if there is none
            resume_from_checkpoint = get_last_checkpoint(self.args.output_dir) or True
        self._saved_position = saved_position(resume_from_checkpoint)
        callback = _RunCallback(self, resume_from_checkpoint)
        self.callback_handler.callbacks.insert(0, callback)  # the others then see the final average
        try:
            with wrapping(self, "training_step", self._step_as_part_of_job):  # also that of a subclass
                return super().train(resume_from_checkpoint, trial, *args, **kwargs)
        except BaseException as error:
            if self.gossip:
                self.gossip.abort_and_save(error, self._save_alone)
            raise
        finally:
            self.remove_callback(callback)
            self._deferred_logs = None  # after an error, its entries can no longer be completed

    def _open_job(self, requested: Any) -> FrameworkGossip.Job:
        args = self.args
        directory = Path(args.output_dir or "")
        existing = sorted(directory.glob(f"{PREFIX_CHECKPOINT_DIR}-[0-9]*"))
        last = get_last_checkpoint(directory) if existing else None
        asks = bool(requested)
        if requested is True:  # the journal knows whether the newest checkpoint is complete
            requested = None if (directory / FrameworkGossip.Job.JOURNAL_NAME).exists() else last
        latest = bool(requested and last and Path(requested).resolve() == Path(last).resolve())
        epochs = 0 if args.max_steps > 0 else args.num_train_epochs
        force = bool(self._gossip_settings.get("force"))
        job = FrameworkGossip.Job(
            directory, args.max_steps, epochs, requested or None, latest, existing, force, asks
        )
        job.repeatable &= not args.save_only_model
        if job.checkpoint and args.save_only_model and not (job.complete or requested):
            raise ConfigError(
                f"{job.checkpoint} has no optimizer state, so the job cannot continue from it; pass it as "
                "resume_from_checkpoint to accept that, or choose another output_dir"
            )
        if not args.ignore_data_skip:
            job.check_division(
                self._division(),
                "keep that number with per_device_train_batch_size or gradient_accumulation_steps, or accept "
                "it with ignore_data_skip=True",
            )
        return job

    def _division(self) -> str:
        args = self.args
        processes = 1 if self.accelerator.split_batches else args.world_size
        return f"{args.train_batch_size * args.gradient_accumulation_steps * processes} samples per step"

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        """Returns a loader that omits the batches which an interrupted epoch has used."""
        loader = super().get_resumed_dataloader(dataloader, num_batches)
        if self._shared:
            self._shared.resume_with(loader)
        return loader

    def get_batch_samples(
        self, epoch_iterator: Iterator[Any], num_batches: int, *args: Any, **kwargs: Any
    ) -> tuple[list[Any], Any]:
        """Returns the batches of one step, and the number of labels in those of all processes.

        That number comes from ``Gossip.estimate_mean()``, because gathering it would block in every step.
        """
        if self._shared:
            epoch_iterator, num_batches = self._shared.select_batches(epoch_iterator, num_batches)
        args = (epoch_iterator, num_batches, *args)
        gossip = self.gossip
        estimates = gossip and gossip.active and (gossip.has_peer_state or gossip.standalone)
        if not (gossip and estimates and self.args.average_tokens_across_devices):
            return super().get_batch_samples(*args, **kwargs)
        self.args.average_tokens_across_devices = False
        try:
            batches, count = super().get_batch_samples(*args, **kwargs)
        finally:
            self.args.average_tokens_across_devices = True
        if count is None:
            return batches, None
        count = torch.as_tensor(count)
        # The estimate uses the others' counts from earlier steps, which an epoch's short last step lacks.
        micro_batches = self._balanced.mean_of_job if self._balanced else len(batches)
        part_of_step = micro_batches / self.args.gradient_accumulation_steps
        estimate = gossip.estimate_mean(count.sum() / part_of_step, "labels") * part_of_step
        return batches, self._token_loss.begin_step(count, estimate, self._processes_of_job())

    def _processes_of_job(self) -> int:
        """Returns DDP's number of processes. It is the same on all members, whichever of them are present."""
        # With DataParallel, the Trainer multiplies the loss by the member's number of GPUs instead.
        if self.gossip and self.gossip.standalone and self.args.n_gpu <= 1:
            return self.gossip.shares.processes
        return self.accelerator.num_processes

    def _step_as_part_of_job(self, training_step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Shows the job's number of processes to a loss that receives the job's number of labels.

        The Trainer multiplies such a loss by the former, even if the model ignores the latter. The size of a
        standalone member's own process group would make the gradient depend on the launch.
        """
        if not (self.gossip and self.gossip.standalone and self._token_loss.measures):
            return training_step(*args, **kwargs)
        processes = self._processes_of_job()
        with contextlib.ExitStack() as cleanup:
            for owner, name in (self.accelerator, "state"), (self.args, "distributed_state"):
                state = getattr(owner, name)
                cleanup.callback(setattr, owner, name, state)
                state = copy.copy(state)  # Accelerate's collectives need the original, which is a singleton
                state.num_processes = processes
                setattr(owner, name, state)
            return training_step(*args, **kwargs)

    def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
        """Runs one forward and backward pass. Only the last pass of a step reduces gradients."""
        if self.gossip:
            self.gossip.before_training_forward()
            self.gossip.leave_accumulation_to_no_sync()
        accumulating = None if self.accelerator.sync_gradients else self.gossip
        with no_sync(accumulating), self._metric_scope():
            with training_passes(self.gossip):
                loss = super().training_step(*args, **kwargs)
                if self.gossip:  # a subclass may leave all passes to compute_loss()
                    self.gossip.backward_hooks.end_merged_pass()
        had_divided = self._token_loss.has_divided
        loss = self._token_loss.measure(loss, self._backward_scale(loss))
        if self._token_loss.has_divided and not had_divided:
            self._warn_about_inexact_labels()
        if self.gossip and self.gossip.active and not self._balanced:  # which logs whole steps
            self.gossip.log(loss.detach().mean() * self.current_gradient_accumulation_steps)
        return loss

    def _warn_about_inexact_labels(self) -> None:
        """Steps that average the gradients are otherwise DDP's. Gossip steps make no such promise."""
        gossip = self.gossip
        if gossip and gossip.elastic and gossip.num_nodes > 1 and not gossip.estimates_statistics:
            gossip.shares.warn_in_main_process(
                "an elastic run divides the loss by an estimated number of tokens, so even the steps that "
                "average the gradients differ from DDP's if that number varies between batches; to "
                "reproduce DDP in them, use fixed membership"
            )

    def _backward_scale(self, loss: Tensor) -> Tensor | float:
        """Returns the factor by which ``Accelerator.backward()`` multiplies the loss."""
        scale = 1 / self.accelerator.gradient_accumulation_steps
        if self.accelerator.scaler is None:
            return scale
        # Unlike get_scale(), this does not wait for the GPU.
        return self.accelerator.scaler.scale(torch.full((), scale, device=loss.device))

    @contextlib.contextmanager
    def _metric_scope(self) -> Iterator[None]:
        with contextlib.ExitStack() as cleanup:
            self._in_training_step = True
            cleanup.callback(setattr, self, "_in_training_step", False)
            if self._local_metrics:
                self.accelerator.gather_for_metrics = _gather_alone
                cleanup.callback(delattr, self.accelerator, "gather_for_metrics")
            yield

    def compute_loss_context_manager(self) -> contextlib.ExitStack:
        """Defers the reduction of the loss's own backward passes, and applies ``local_metrics="gather"``.

        That covers only the loss, because trainers also gather rewards and counts before it.
        """
        scope = contextlib.ExitStack()
        scope.enter_context(super().compute_loss_context_manager())
        if self._in_training_step and self.gossip:
            scope.enter_context(self.gossip.backward_hooks.merging_passes())
        if (
            self._in_training_step
            and self._local_metrics == "gather"
            and "gather" not in vars(self.accelerator)
        ):
            self.accelerator.gather = _gather_alone
            scope.callback(delattr, self.accelerator, "gather")
        return scope

    def _collectives_remedy(self) -> str:
        """Names only the options that would change something."""
        remedies = ["increase logging_steps", "set dispatch_batches=False for an iterable dataset"]
        if self.args.include_num_input_tokens_seen not in (False, "no"):
            remedies.append("turn off include_num_input_tokens_seen")
        if not self._local_metrics:
            remedies.append(
                "pass local_metrics=True if the trainer calls gather_for_metrics(), as TRL's do, or if a "
                "callback's on_log() may run a few steps late"
            )
        if self._local_metrics != "gather":
            remedies.append(
                "pass local_metrics='gather' if its compute_loss() calls gather() only to log, as "
                "DPOTrainer's does"
            )
        return f"{'; '.join(remedies)}. Collectives that the loss needs, as for GRPO's rewards, must stay"

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Collective: evaluates the averaged model."""
        self._flush_logs()
        with averaged(self.gossip):
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        """Collective: predicts with the averaged model."""
        with averaged(self.gossip):
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Saves the averaged model. During training, all processes must call it."""
        with contextlib.ExitStack() as stack:
            if self.gossip and self.gossip.mixes_models:
                stack.enter_context(averaged(self.gossip))
            super().save_model(*args, **kwargs)

    def save_metrics(self, split: str, *args: Any, **kwargs: Any) -> None:
        """Saves metrics. A finished job that runs again keeps those of its training."""
        earlier = Path(self.args.output_dir or "", "train_results.json")
        if split == "train" and self._had_finished and earlier.exists():  # Trainer now reports a loss of 0
            if self.is_world_process_zero():
                logger.warning(
                    "gossamer: %s describes an earlier job, because this one took no step", earlier
                )
            return
        super().save_metrics(split, *args, **kwargs)

    def save_state(self) -> None:
        """Saves the trainer's state. A finished job that runs again keeps that of its training."""
        if not self._had_finished or self._step_of_saved_state() != self.state.global_step:
            super().save_state()

    def _step_of_saved_state(self) -> int | None:
        try:
            return json.loads(Path(self.args.output_dir or "", TRAINER_STATE_NAME).read_text())["global_step"]
        except (FileNotFoundError, json.JSONDecodeError):  # a job has ended before it had written the file
            return None

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Logs the values, adding the ``gossip/*`` metrics to each training loss."""
        if self.gossip and self.gossip.active:
            self.gossip.log(test_loss=logs.get("eval_loss"), accuracy=logs.get("eval_accuracy"))
            if "loss" in logs:
                logs.update(self.gossip.logger_metrics())
            if "grad_norm" in logs:
                logs[self._norm_name] = logs.pop("grad_norm")
        super().log(logs, *args, **kwargs)

    @property
    def _norm_name(self) -> str:
        """Under gossip, the combined gradient is never computed."""
        return "gossip/estimated_grad_norm" if self._norm_is_estimate else "grad_norm"

    def _flush_logs(self) -> None:
        if self._deferred_logs:
            self._deferred_logs.flush()

    # Trainer has no public hooks for the following methods.

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        self._run_one_epoch(args, kwargs)
        # A dealt dataset has its own position, whatever number of epochs the Trainer has planned.
        while self._dealt and not self.control.should_training_stop:
            self.control = self.callback_handler.on_epoch_begin(self.args, self.state, self.control)
            self._run_one_epoch(args, kwargs)

    def _run_one_epoch(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        job = self._job
        if self._had_finished:  # Trainer checks for the end only after a step
            self.control.should_training_stop = True
            return
        if self._member_loader is not None:
            kwargs["train_dataloader"] = self._member_loader
        if steps := self._shared or self._balanced or self._dealt:
            steps.run_epoch(functools.partial(super()._run_epoch, *args), kwargs)
        else:
            super()._run_epoch(*args, **kwargs)
        if job and self.control.should_training_stop:  # also after early stopping
            self._save_step()
            job.finish()
        elif job and self.gossip:
            self.gossip.stop_if_requested(self._save_to_stop)

    def _load_optimizer_and_scheduler(self, *args: Any, **kwargs: Any) -> None:
        self._script_values = FrameworkGossip.script_values([self.optimizer, self.lr_scheduler])
        super()._load_optimizer_and_scheduler(*args, **kwargs)

    def _average_reference_model(self) -> None:
        """With ``sync_ref_model``, TRL moves the reference model towards the local model of each peer."""
        gossip = self.gossip
        args: Any = self.args  # TRL's subclass
        if not (gossip and gossip.active and gossip.mixes_models and getattr(args, "sync_ref_model", False)):
            return
        reference = getattr(self, "ref_model", None)
        if reference is not None and self.state.global_step % args.ref_model_sync_steps == 0:
            gossip.average_module(reference)  # the update is linear, so this equals one towards the average

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if not self._shared:
            self._log_save_evaluate(*args, **kwargs)
            return
        for _ in self._shared.events():
            self._log_save_evaluate(*args, **kwargs)

    def _average_shared_loss(self, tr_loss: Tensor) -> None:
        steps = self.state.global_step - self._globalstep_last_logged
        if self._shared and steps > 0 and not self._shared.average_loss(tr_loss, steps):
            self.control.should_log = False

    def _log_save_evaluate(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        self._average_reference_model()  # the callbacks have ended the step by now
        gossip = None
        if self._job and self.gossip and self.gossip.active:
            gossip = self.gossip
        if self._deferred_logs:
            self._log_without_waiting(tr_loss, *args, **kwargs)
        elif self.control.should_log:
            if gossip:  # unlike Trainer's collective, this one answers a stop request
                gossip.barrier()
            if len(labels := self._token_loss.take()):
                tr_loss += loss_correction(self.accelerator.gather(labels).view(-1, len(labels)).mean(0))
            self._average_shared_loss(tr_loss)
        super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)
        # The last step of an epoch is followed by its evaluation, which a resumed job would not repeat.
        is_within_epoch = (self.state.epoch or 0) % 1 != 0
        if gossip and is_within_epoch and not self.control.should_training_stop:
            gossip.stop_if_requested(self._save_to_stop)

    def _log_without_waiting(
        self,
        tr_loss: Tensor,
        grad_norm: Any,
        model: Any,
        trial: Any,
        epoch: Any,
        ignore_keys_for_eval: Any,
        start_time: float,
        learning_rate: float | None = None,
    ) -> None:
        """Does the logging of ``Trainer._maybe_log_save_evaluate()``, and takes its arguments."""
        assert self._deferred_logs
        steps = self.state.global_step - self._globalstep_last_logged
        if self.control.should_log and steps > 0:
            self.control.should_log = False
            values = {} if grad_norm is None else {"grad_norm": float(grad_norm)}
            values["learning_rate"] = self._get_learning_rate() if learning_rate is None else learning_rate
            own_steps = self._shared.take_unlogged_steps() if self._shared else steps
            weight = self._balanced.take_unlogged_weight() if self._balanced else own_steps
            self._deferred_logs.begin(tr_loss, own_steps, weight, self._token_loss.take(), values, start_time)
        self._deferred_logs.log_due()

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._flush_logs()
        if self._shared:
            self._average_shared_loss(self._tr_loss)
        # With a limit of 1, Trainer would keep only the best checkpoint, but a rerun needs the last one.
        limit = self.args.save_total_limit
        if self._job and limit == 1:
            self.args.save_total_limit = 2
        try:
            return super()._finalize_training(*args, **kwargs)
        finally:
            self.args.save_total_limit = limit

    def _save_to_stop(self) -> None:
        assert self._job
        self._save_step()
        self._job.report_stop()

    def _save_step(self) -> None:
        if self._job and self._job.saved_step != self.state.global_step:
            self._save_checkpoint(self.model_wrapped, None)

    def _can_save_alone(self) -> bool:
        if self.is_fsdp_enabled:  # gathering the shards needs the process group, which has failed
            return False
        # With save_on_each_node, the other hosts would lack the checkpoint.
        return bool(self._job) and not (self.args.save_only_model or self.args.save_on_each_node)

    def _save_alone(self) -> bool:
        if self._job and self._can_save_alone():
            return self._job.save_alone(
                self.state.global_step, self.state.epoch or 0, self._division(), self._write_alone
            )
        return False

    def _data_position(self) -> dict[str, Any]:
        return self._balanced.state_dict() if self._balanced else {}

    def _write_alone(self, directory: str) -> None:
        """Does what ``_save_checkpoint()`` does on rank 0, without its collectives and its deletions."""
        assert self.model is not None
        self.model.train()  # a layer may have merged its weights for an evaluation
        with _as_main_process(self.args, self.model):
            self._save(directory)
            self._save_optimizer_and_scheduler(directory)
            self._save_scaler(directory)
        states: Any = self.state.stateful_callbacks
        for callback in [*self.callback_handler.callbacks, self.control]:
            if isinstance(callback, ExportableState):
                name = type(callback).__name__
                if isinstance(states.get(name), list):
                    states[name].append(callback.state())
                else:
                    states[name] = callback.state()
        save_position(Path(directory), self._data_position())
        save_job_record(self.gossip, directory)
        self.state.save_to_json(str(Path(directory, TRAINER_STATE_NAME)))

    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        self._flush_logs()
        # The new checkpoint must be complete by the time that Trainer deletes older ones.
        checkpoint = Path(self._get_output_dir(trial), f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}")
        if self.args.should_save:
            save_position(checkpoint, self._data_position())
            save_job_record(self.gossip, checkpoint)
        if self.gossip and not self.args.save_only_model:
            self.gossip.save_peer_state(checkpoint / PEER_STATE)
        else:
            shutil.rmtree(checkpoint / PEER_STATE, ignore_errors=True)
        with contextlib.ExitStack() as stack:
            if self.is_fsdp_enabled:  # Trainer then saves the model a second time, with the optimizer
                stack.enter_context(averaged(self.gossip))
                stack.enter_context(saving_from_first_node())
            super()._save_checkpoint(model, trial)
        if self._job:
            self.accelerator.wait_for_everyone()  # each rank writes its random state
            self._job.record(checkpoint, self.state.global_step, self.state.epoch or 0, self._division())

    def _load_best_model(self) -> None:
        if self.gossip:  # on_train_end() comes later, and would mix pending updates into the best model
            self.gossip.finish()
        super()._load_best_model()


def _tokenizer_of(trainer: Trainer) -> Any:
    """Returns the tokenizer, or None. A multimodal processor contains one, as do the collators that pad."""
    processor = trainer.processing_class
    if isinstance(processor, transformers.PreTrainedTokenizerBase):
        return processor
    return getattr(processor or trainer.data_collator, "tokenizer", None)


class _RunCallback(TrainerCallback):
    """Joins after Trainer has restored its own checkpoint, and finishes when training ends."""

    def __init__(self, trainer: GossipTrainer, checkpoint: str | None) -> None:
        self._trainer, self._checkpoint = trainer, checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        trainer = self._trainer
        with FrameworkGossip.continued(trainer._gossip_settings, trainer._job) as settings:
            trainer.gossip = gossip = FrameworkGossip(
                objects["model"],
                settings,
                args.world_size,
                sharding_remedy("use_cpu=True to TrainingArguments"),
                trainer._collectives_remedy(),
                shards_model=trainer.is_fsdp_enabled,
                accumulation_steps=args.gradient_accumulation_steps,
            )
        gossip.declare_job(
            model=pretrained_name(objects["model"]),
            tokenizer=describe_vocabulary(_tokenizer_of(trainer)),
        )
        if gossip.standalone or not args.ignore_data_skip:  # which is Trainer's way to resume with other data
            gossip.declare_data(objects["train_dataloader"], args.gradient_accumulation_steps)
        loader, dealt = objects["train_dataloader"], None
        if gossip.standalone:
            dealt = self._divide_among_members(gossip, loader)
        gossip.declare_job(steps=state.max_steps)  # last, because it may follow from the data
        if not trainer._can_save_alone():
            remedy = "increase timeouts.stop" if trainer._job else "set save_strategy in TrainingArguments"
            gossip.keep_weights_on_stop(args.output_dir, remedy)
        gossip.attach(objects["optimizer"])
        gossip.register_scaler(trainer.accelerator.scaler, [trainer.lr_scheduler])
        shares_steps = can_share_steps(trainer, gossip, loader)
        if shares_steps:
            gossip.register_state(scheduler_0=objects["lr_scheduler"])
            trainer._token_loss = TokenLoss(keeps_steps=False)  # the peers have no common steps
        gossip.hyperparameters.declare(
            trainer._script_values or gossip.script_values([trainer.optimizer, trainer.lr_scheduler])
        )
        if self._checkpoint:
            resume_job(gossip, self._checkpoint)
            gossip.resume_on_any_mesh(Path(self._checkpoint, PEER_STATE), state.global_step)
            gossip.hyperparameters.compare()
        if gossip.balanced and state.global_step and not gossip.has_peer_state:
            gossip.continue_at(state.global_step)  # a replayed history of shares names the job's steps
        gossip.set_remaining_steps(state.max_steps - state.global_step)
        if shares_steps:
            trainer._shared = SharedSteps(trainer, gossip, loader)
        if gossip.balanced and not gossip.standalone:
            dealt = deal(
                gossip, trainer.accelerator, loader, args.gradient_accumulation_steps, data_seed(args)
            )
        self._choose_epochs(gossip, loader, dealt)
        if can_defer_logs(trainer, gossip, bool(trainer._local_metrics)):
            trainer._deferred_logs = DeferredLogs(trainer, gossip)
        if trainer._job and not trainer._job.complete:
            gossip.stop_if_requested(trainer._save_to_stop)
        trainer._had_finished = bool(trainer._job and trainer._job.complete)
        if gossip.standalone:
            gossip.require_for_standalone(
                {
                    "max_steps": args.max_steps > 0 or dealt is not None,
                    "save_strategy='no'": args.save_strategy == "no",
                    "eval_strategy='steps'": args.eval_strategy != "epoch",
                    "sync_ref_model=False": not getattr(args, "sync_ref_model", False),
                }
            )
            gossip.register_schedulers([trainer.lr_scheduler])
            self._follow_job(args, state, loader)
            if trainer._dealt:
                trainer._dealt.follow_job(state, control)
            trainer._had_finished = gossip.loop_has_ended

    def _divide_among_members(self, gossip: FrameworkGossip, loader: Any) -> Any:
        """Collective: returns a standalone member's dealt dataset, or None if it reads at its own pace."""
        trainer = self._trainer
        args, state = trainer.args, trainer.state
        reject_split_batches(gossip, trainer.accelerator)
        dealt = deal(gossip, trainer.accelerator, loader, args.gradient_accumulation_steps, data_seed(args))
        if dealt is None:
            used_batches = functools.partial(self._used_batches, gossip)
            trainer._member_loader = read_as_member(gossip, trainer.accelerator, loader, used_batches)
        elif args.max_steps <= 0:  # the Trainer has planned as if this member read the whole dataset
            state.max_steps = math.ceil(args.num_train_epochs * _steps_per_epoch(args, dealt))
            state.compute_steps(args, state.max_steps)
            if trainer._creates_scheduler:
                trainer.lr_scheduler = None
                trainer.create_scheduler(num_training_steps=state.max_steps)
                trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        else:
            state.num_train_epochs = math.ceil(args.max_steps / _steps_per_epoch(args, dealt))
        return dealt

    def _choose_epochs(self, gossip: FrameworkGossip, loader: Any, dealt: Any) -> None:
        """Collective: replaces the Trainer's passes over its loader where they would not be DDP's."""
        trainer, saved = self._trainer, self._trainer._saved_position
        if dealt is not None:
            gossip.shares.has_common_data = True
            trainer._dealt = DealtEpochs(trainer, gossip, dealt, saved)
        elif trainer._member_loader is not None:
            loader = trainer._member_loader
        if gossip.balanced:
            trainer._balanced = BalancedSteps(trainer, gossip, trainer._dealt or loader, saved)
        else:
            reject_position(trainer.args, saved)

    def _used_batches(self, gossip: FrameworkGossip) -> int:
        trainer = self._trainer
        in_this_step = trainer._balanced.fetched if trainer._balanced else 0
        return gossip.batches_before(trainer.args.gradient_accumulation_steps) + in_this_step

    def on_step_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        gossip = self._trainer.gossip
        if gossip and gossip.standalone and not gossip.confirm_step():
            control.should_training_stop = True

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._trainer._balanced:
            self._trainer._balanced.end_step()
        self._follow_job(args, state, objects["train_dataloader"])
        if self._trainer._dealt:
            self._trainer._dealt.follow_job(state, control)

    def _follow_job(self, args: Any, state: Any, loader: Any) -> None:
        trainer = self._trainer
        if trainer.gossip and trainer.gossip.standalone:
            trainer.gossip.next_step(state.max_steps)
            skipped = trainer.gossip.step - state.global_step  # the count jumps after resuming or rejoining
            state.global_step += skipped
            trainer._initial_global_step = getattr(trainer, "_initial_global_step", 0) + skipped
            trainer._globalstep_last_logged += skipped
            state.epoch = state.global_step / _steps_per_epoch(args, loader)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._trainer._flush_logs()  # the other callbacks may read the epoch's history

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._trainer.gossip:
            self._trainer.gossip.finish()


@contextlib.contextmanager
def _as_main_process(args: Any, model: nn.Module) -> Iterator[None]:
    """Makes a trainer and its model write the files that only rank 0 normally does."""
    state = args.distributed_state
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(setattr, state, "process_index", state.process_index)
        state.process_index = 0
        for module in model.modules():
            if isinstance(module, transformers.PreTrainedModel):  # it asks torch.distributed for its rank
                vars(module)["should_save_on_this_rank"] = lambda is_main_process: is_main_process
                cleanup.callback(delattr, module, "should_save_on_this_rank")
        yield


def _gather_alone(input_data: Any, use_gather_object: bool = False) -> Any:
    """Returns what ``Accelerator.gather_for_metrics()`` would in a distributed job of one process."""
    return recursively_apply(lambda tensor: torch.atleast_1d(tensor.detach()), input_data)


def _steps_per_epoch(args: Any, loader: Any) -> int:
    """Follows the Trainer, which counts a stream without a length as a single epoch."""
    if not has_length(loader):
        return args.max_steps
    return math.ceil(len(loader) / args.gradient_accumulation_steps)
