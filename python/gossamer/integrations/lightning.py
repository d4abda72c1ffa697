"""Decentralized training with PyTorch Lightning."""

import contextlib
import functools
import inspect
import itertools
import os
import shutil
import signal
import uuid
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import lightning
import torch.distributed as dist
from lightning.fabric.utilities.data import _auto_add_worker_init_fn
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import BatchSizeFinder, LearningRateFinder, ModelCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.strategies.launchers import _SubprocessScriptLauncher

from .. import ConfigError
from .._framework import FrameworkGossip
from ._common import (
    PEER_STATE,
    averaged,
    has_own_checkpoints,
    logger,
    no_sync,
    pretrained_name,
    training_passes,
)
from ._requeue import Requeue

__all__ = ["GossipStrategy"]

FrameworkGossip.check_version(lightning)

StrPath = str | os.PathLike[str]

_AVERAGING_CALLBACKS = ("StochasticWeightAveraging", "WeightAveraging")
_JOB_RECORD = "gossamer_job_record"
_LOADER_STATES = "gossamer_loader_states"
_RESULT = "gossamer-result.pt"
_DDP_HOOK_OPTIONS = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period")


class _ScriptLauncher(_SubprocessScriptLauncher):
    """Needs no script if the processes exist already, as in a notebook after ``gossamer.launch()``."""

    @property
    def is_interactive_compatible(self) -> bool:
        return self.cluster_environment.creates_processes_externally


class _Boundary:
    """The counters and learning rates before a step, at which a job resumes if the step is interrupted."""

    def __init__(self, trainer: Any) -> None:
        self.step, self.epochs = trainer.global_step, _epochs_done(trainer)
        self._epoch = trainer.current_epoch
        self._loop = trainer.fit_loop.epoch_loop.state_dict(prefix="epoch_loop.")
        self._loop["epoch_progress"] = trainer.fit_loop.epoch_progress.state_dict()
        self._schedulers = [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs]
        self._groups = []
        for optimizer in trainer.optimizers:
            self._groups.append([dict(group) for group in optimizer.param_groups])

    def rewind(self, checkpoint: dict[str, Any]) -> None:
        """Moves a later checkpoint to this boundary, except for its tensors."""
        checkpoint.update(global_step=self.step, epoch=self._epoch, lr_schedulers=self._schedulers)
        checkpoint["loops"]["fit_loop"].update(self._loop)
        checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)  # it is only this rank's
        for state, groups in zip(checkpoint["optimizer_states"], self._groups, strict=False):
            for saved, group in zip(state["param_groups"], groups, strict=False):
                saved.update(group, params=saved["params"])


class _DealtPasses:
    """The training data of a standalone member. A pass goes from the job's step to the end of its epoch.

    Args:
        dealt: The result of ``FrameworkGossip.deal()``, whose loader's attributes remain accessible.

    Attributes:
        is_at_end: Whether the latest batch is the epoch's last. Lightning cannot tell after a resume.
    """

    def __init__(self, dealt: Any) -> None:
        self._dealt = dealt
        self.is_at_end = False

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name in ("state_dict", "load_state_dict"):
            raise AttributeError(name)
        return getattr(self._dealt.source, name)

    def __len__(self) -> int:
        return len(self._dealt)

    def __iter__(self) -> Iterator[Any]:
        dealer = self._dealt.dealer
        for position in dealer.steps_of_pass(reads_ahead=False):
            last = len(dealer.places(position)) if dealer.divide(position).is_last else 0
            for count, batch in enumerate(self._dealt.load(position), 1):
                self.is_at_end = count == last
                yield batch


class GossipStrategy(DDPStrategy):
    """A Lightning strategy that uses Gossamer instead of DDP.

    Validation, checkpoints and the final model use the average over all peers. Per-peer state is saved in the
    directory ``NAME.ckpt.gossamer`` next to each checkpoint.

    Args:
        **kwargs: Arguments of ``gossamer.Gossip``, such as ``algorithm`` and ``topology``, and of
            ``DDPStrategy``, such as ``start_method`` and ``process_group_backend``.

    Attributes:
        gossip: The ``Gossip`` handle of the latest ``fit()`` call, or None.

    Raises:
        ConfigError: A DDP communication hook was given.
    """

    def __init__(self, **kwargs: Any) -> None:
        FrameworkGossip.reject_in_simulation(
            "Lightning", "use launch(), or write the training loop with gossamer.join()"
        )
        for name in _DDP_HOOK_OPTIONS:
            if kwargs.get(name) is not None:
                raise ConfigError(f"{name} requires DDP; use the 'compression' setting instead")
        inherited = kwargs.keys() & inspect.signature(DDPStrategy).parameters.keys()
        super().__init__(**{name: kwargs.pop(name) for name in inherited})
        self.gossip: FrameworkGossip | None = None
        self._settings = kwargs
        self._validation = contextlib.ExitStack()
        self._loaded_path: StrPath = ""
        self._in_signal_handler = False
        self._requeue: Requeue | None = None  # if Lightning would requeue the job on Slurm's signal
        self._job: FrameworkGossip.Job | None = None
        self._has_job = False  # whether this fit() has opened one, which may have ended
        self._unnamed: list[ModelCheckpoint] = []  # the callbacks that the script has given no dirpath
        self._has_directory = False  # whether they have been given one, which a later fit() keeps
        self._resumed_random: tuple[int, dict[str, Any]] | None = None  # a resumed epoch and its generators
        self._overrides = contextlib.ExitStack()
        self._boundary: _Boundary | None = None
        self._has_loader_states = False  # whether the checkpoint that was loaded last has any

    @property
    def _running(self) -> FrameworkGossip | None:
        """The handle, if it can take part in collectives now."""
        if self.gossip and self.gossip.active and not self._in_signal_handler:
            return self.gossip
        return None

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        script = self._launcher
        if isinstance(script, _SubprocessScriptLauncher):
            self._launcher = _ScriptLauncher(
                script.cluster_environment, script.num_processes, script.num_nodes
            )

    def setup_distributed(self) -> None:
        """Starts the process group, whose store would otherwise listen on all addresses."""
        if self.num_nodes == 1:  # under Slurm, Lightning would choose the node's name
            os.environ.setdefault("MASTER_ADDR", "127.0.0.1")
        FrameworkGossip.confine_torch_ports()
        super().setup_distributed()

    def setup_environment(self) -> None:
        """Starts the process group, and lets a job that saves checkpoints continue from its newest one."""
        super().setup_environment()
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        savers = [item for item in trainer.checkpoint_callbacks if isinstance(item, ModelCheckpoint)]
        self._unnamed += [saver for saver in savers if not saver.dirpath]  # Lightning is about to fill it in
        tunes = any(isinstance(item, BatchSizeFinder | LearningRateFinder) for item in trainer.callbacks)
        if not tunes:  # a tuner loads a checkpoint of its own to undo its trials
            self._override(
                trainer._checkpoint_connector, "restore_optimizers_and_schedulers", self._restore_optimizers
            )
        if trainer.state.fn != "fit":
            return
        slurm = self.cluster_environment
        if isinstance(slurm, SLURMEnvironment) and slurm.auto_requeue:
            self._requeue = Requeue(trainer)
            self._override(trainer._signal_connector, "_slurm_sigusr_handler_fn", self._on_requeue_signal)
        if has_own_checkpoints(self._settings):
            return
        self._override(trainer.fit_loop.epoch_loop, "advance", functools.partial(self._advance, trainer))
        if savers and not tunes:
            self._make_resumable(trainer, savers)

    def _on_requeue_signal(self, original: Any, *args: Any) -> None:
        gossip = self.gossip
        can_save = gossip and gossip.active and (not gossip.standalone or has_own_checkpoints(self._settings))
        if gossip and can_save and self._requeue:
            self._requeue.postpone(gossip)
        else:
            original(*args)

    def _advance(self, trainer: Any, original: Any, fetcher: Any) -> None:
        """Lets a stop request take effect before a step, if there may be a checkpoint to save."""
        used = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        gossip, begins_step = self.gossip, used % trainer.accumulate_grad_batches == 0
        if gossip and begins_step and (self._job or (self._requeue and not gossip.standalone)):
            self._boundary = _Boundary(trainer)
            gossip.stop_if_requested(lambda: self._save_to_stop(trainer))
        original(fetcher)

    def _make_resumable(self, trainer: Any, savers: list[ModelCheckpoint]) -> None:
        """Overrides the parts of ``fit()`` that choose a checkpoint, run the loop, and begin an epoch."""
        named = None if savers[0] in self._unnamed else savers[0].dirpath
        if not named and trainer.default_root_dir != os.getcwd():
            named = trainer.default_root_dir

        def restore(original: Any, requested: Any = None, *args: Any, **kwargs: Any) -> None:
            place = os.fspath(savers[0].dirpath or "")
            if "://" not in f"{place}{requested}" and not trainer.fast_dev_run:
                self._job = self._open_job(trainer, named, savers, requested)
                self._has_job, requested = True, self._job.checkpoint
            original(requested, *args, **kwargs)

        def run(original: Any, epochs: int | None = trainer.max_epochs) -> None:
            if self._job:
                result = Path(named or savers[0].dirpath or "", _RESULT)
                self._run_job(self._job, trainer, original, result, epochs)
            else:
                original()

        self._override(trainer._checkpoint_connector, "restore_callbacks", self._restore_callbacks)
        self._override(trainer._checkpoint_connector, "_restore_modules_and_callbacks", restore)
        self._override(trainer.fit_loop, "run", run)
        self._override(trainer.fit_loop.epoch_loop, "on_run_start", self._begin_epoch)

    def _override(self, owner: Any, name: str, function: Callable[..., None]) -> None:
        """Until ``teardown()``, replaces a method that has no hook. ``function`` receives the original."""
        setattr(owner, name, functools.partial(function, getattr(owner, name)))
        self._overrides.callback(delattr, owner, name)

    def _open_job(
        self, trainer: Any, named: StrPath | None, savers: list[Any], requested: StrPath | None
    ) -> FrameworkGossip.Job:
        epochs, force = trainer.max_epochs or 0, bool(self._settings.get("force"))
        # Lightning has already replaced ckpt_path="last" and "hpc" with one of these files.
        newest = [path for saver in savers for path in saver._find_last_checkpoints(trainer)]
        newest += filter(None, [trainer._checkpoint_connector._hpc_resume_path])
        latest = bool(requested) and os.path.abspath(requested or "") in map(os.path.abspath, newest)
        place, has_versions = Path(savers[0].dirpath), not named and trainer.loggers
        if has_versions and not self._has_directory:  # a restarted job gets another logger version
            self._has_directory = True
            place = Path(
                FrameworkGossip.Job.default_directory(place, place.parent.parent.glob("*/checkpoints"))
            )
            for saver in self._unnamed:
                saver.dirpath = str(place)
        job = FrameworkGossip.Job(
            named or place, trainer.max_steps, epochs, requested, latest, place.glob("*.ckpt"), force
        )
        if has_versions:
            job.repeatable = False
            versions = {
                path.parent
                for path in place.parent.parent.glob(f"*/checkpoints/{FrameworkGossip.Job.JOURNAL_NAME}")
            }
            if versions - {place} and not (job.checkpoint or trainer.global_step) and self.is_global_zero:
                logger.warning(
                    "gossamer: starting at step 0 in %s, because each logger version is a new job\n"
                    "pass ckpt_path to continue an earlier one, or give ModelCheckpoint a dirpath, so that "
                    "the same command continues",
                    place,
                )
        return job

    def _restore_optimizers(self, original: Any) -> None:
        original()
        if gossip := self._running:
            gossip.hyperparameters.compare()

    def _restore_callbacks(self, original: Any) -> None:
        """Keeps a job's checkpoints in its first logger version, or ModelCheckpoint would forget the best."""
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        states = trainer._checkpoint_connector._loaded_checkpoint.get("callbacks", {})
        if self._job and self._job.resumes and trainer.loggers:
            logs = Path(trainer.loggers[0].save_dir or trainer.default_root_dir).resolve()
            for saver in self._unnamed:
                earlier = states.get(saver.state_key, {}).get("dirpath")
                if earlier and Path(earlier).resolve().is_relative_to(logs):  # unless the job was copied
                    saver.dirpath = earlier
        original()

    def _run_job(
        self,
        job: FrameworkGossip.Job,
        trainer: Any,
        train: Callable[[], None],
        result: Path,
        epochs: int | None,
    ) -> None:
        """Runs the loop and saves the weights that it leaves, or loads those if the job is complete.

        Hooks such as ``WeightAveraging.on_train_end()`` change the weights after the last checkpoint.

        Args:
            job: The job of this loop.
            trainer: Its trainer.
            train: Runs the loop.
            result: The file for those weights.
            epochs: The script's ``max_epochs``, to which a callback may have added a pass of its own.
        """
        module, loop = trainer.lightning_module, trainer.fit_loop
        saved = {}
        if job.complete and result.exists():
            saved = self.checkpoint_io.load_checkpoint(result)
        if self.reduce_boolean_decision(saved.get("global_step") == trainer.global_step):
            loop.setup_data()  # the result must not pass for that of other data
            self._declare_job(trainer)
            self._finish()
            return self.load_model_state_dict(saved, strict=module.strict_loading)
        del saved
        if self.is_global_zero:
            result.unlink(missing_ok=True)
        if job.complete and trainer.max_epochs == epochs:  # it was interrupted after its last checkpoint
            loop.setup_data()
            loop.reset()
            loop.on_run_start()
            loop.on_run_end()
        else:
            train()
        if self.is_global_zero and not self._job:
            weights = {"global_step": trainer.global_step, "state_dict": module.state_dict()}
            self.checkpoint_io.save_checkpoint(weights, result)

    def _division(self, trainer: Any) -> str:
        return f"{self.world_size} processes and {trainer.num_training_batches} batches per epoch"

    def _begin_epoch(self, original: Any, fetcher: Any) -> None:
        """Skips the batches of an interrupted epoch, which Lightning would count but serve again."""
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        loop, loaders = trainer.fit_loop.epoch_loop, fetcher.combined_loader.flattened
        used = loop.batch_progress.current.ready
        if self._job and self.gossip and used and not loop._num_ready_batches_reached():
            self._job.check_division(
                self._division(trainer),
                "use the same processes and batch size, or pass a checkpoint of an epoch's end as ckpt_path",
            )
            if not self._has_loader_states:
                if any(map(_shuffles_anew, loaders)):
                    self.gossip.warn(
                        "the sampler shuffles the interrupted epoch anew, which repeats some samples and "
                        "misses others; use a DistributedSampler"
                    )
                with FrameworkGossip.preserving_random_state():
                    iter(fetcher)  # the first iterator precedes set_epoch()
                    for _ in itertools.islice(iter(fetcher.__next__, None), used):
                        pass
                fetcher.fetched -= used
        original(fetcher)
        resumed, self._resumed_random = self._resumed_random, None
        if resumed and resumed[0] == trainer.current_epoch:  # its first iterator had drawn a seed already
            FrameworkGossip.set_random_state(resumed[1])

    def _record(self, path: StrPath) -> None:
        assert self._job and self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        self._job.record(path, trainer.global_step, _epochs_done(trainer), self._division(trainer))

    def _save_alone(self, trainer: Any) -> bool:
        """Saves the start of the interrupted step after another peer has failed. Returns whether it has."""
        boundary = self._boundary
        if not boundary:
            return False
        if self._has_job and not self._job:  # it has saved the end of its loop
            return True

        def write(path: str) -> None:
            self._validation.close()
            trainer.lightning_module.train()  # a layer may have merged its weights for the validation
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
            boundary.rewind(checkpoint)
            self._add_job_record(checkpoint)
            plugin: Any = self.checkpoint_io
            if isinstance(plugin, AsyncCheckpointIO):  # it would return before the file is complete
                plugin = plugin.checkpoint_io
            plugin.save_checkpoint(checkpoint, path)

        if self._job:
            return self._job.save_alone(boundary.step, boundary.epochs, self._division(trainer), write)
        if self._requeue:
            self._requeue.run_alone(write)
        return False

    def _add_job_record(self, checkpoint: dict[str, Any]) -> None:
        if self.gossip and "optimizer_states" in checkpoint:  # weights alone cannot be resumed
            checkpoint[_JOB_RECORD] = self.gossip.job_record()

    def _save_job(self, trainer: Any) -> None:
        trainer.save_checkpoint(Path(trainer.checkpoint_callback.dirpath, "resume.ckpt"))

    def _save_to_stop(self, trainer: Any) -> None:
        """Collective: saves the checkpoint of a stop, and requeues the job if Slurm has asked any peer."""
        assert self.gossip
        job, requeue = self._job, self._requeue
        if requeue and any(self.gossip.all_gather(requeue.is_pending)):
            requeue.run()  # before any process exits, which may make Slurm kill rank 0
            if job and job.saved_step != trainer.global_step:  # it records only local files
                self._save_job(trainer)
        elif job:
            self._save_job(trainer)
        else:  # like any loop without checkpoints, each peer keeps its weights
            self.gossip.request_stop()
            raise SystemExit(128 + signal.SIGTERM)
        if job:
            job.report_stop()

    def _end_job(self, trainer: Any) -> None:
        """Collective: saves the end of the loop, unless a callback has done so."""
        job = self._job
        if job:
            if job.saved_step != trainer.global_step and not job.complete:
                self._save_job(trainer)
            job.finish()
            self._job = None

    def configure_ddp(self) -> None:
        """Joins the run instead of wrapping the model."""
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        with FrameworkGossip.continued(self._settings, self._job) as settings:
            self.gossip = FrameworkGossip(
                self.lightning_module,
                settings,
                self.world_size,
                "set Trainer(devices=..., num_nodes=...) to match the launcher",
                "turn off sync_batchnorm, use sync_dist only for values per epoch, and replace max_time and "
                "train_time_interval with numbers of steps",
                balance_obstacle="Lightning derives its steps and validations from equal numbers of batches",
            )
        if not self._job:
            directory = "out" if "://" in trainer.default_root_dir else trainer.default_root_dir
            self.gossip.keep_weights_on_stop(directory, "add a ModelCheckpoint with a local dirpath")
        self.gossip.sync_requests.only_marked = True  # a callback may run a pass before the first step
        self.gossip.register_scaler(getattr(self.precision_plugin, "scaler", None))
        plugin: Any = self.precision_plugin
        plugin.clip_grad_by_norm = self._clip_grad_by_norm  # a strategy has no hook for clipping
        others = [callback for callback in trainer.callbacks if not isinstance(callback, _RunCallback)]
        trainer.callbacks = [_RunCallback(self), *others]
        _handle_sigterm_locally(trainer)

    def _clip_grad_by_norm(self, optimizer: Any, clip_val: float) -> None:
        plugin = self.precision_plugin
        gossip = self._running
        if gossip:
            gossip.clip_grad_norm_(clip_val, parameters=plugin.main_params(optimizer))
        else:
            type(plugin).clip_grad_by_norm(plugin, optimizer, clip_val)

    def setup_optimizers(self, trainer: Trainer) -> None:
        """Creates the optimizers and attaches them to the run."""
        super().setup_optimizers(trainer)
        gossip = self._running
        if gossip:
            gossip.attach(*(optimizer for optimizer in self.optimizers if optimizer.param_groups))
            schedulers = [config.scheduler for config in self.lr_scheduler_configs]
            gossip.hyperparameters.declare(gossip.script_values([*self.optimizers, *schedulers]))
            if gossip.standalone:
                self._prepare_standalone(gossip, trainer)

    def _prepare_standalone(self, gossip: FrameworkGossip, trainer: Any) -> None:
        by_time = getattr(trainer, "_val_check_time_interval", None)
        by_step = trainer.check_val_every_n_epoch is None and not by_time
        validates_by_step = not trainer.enable_validation
        if by_step and trainer.enable_validation:
            validates_by_step = (trainer.val_check_interval or 0) % trainer.accumulate_grad_batches == 0
        schedules_by_step = all(
            config.interval == "step" and config.frequency == 1 for config in self.lr_scheduler_configs
        )
        gossip.require_for_standalone(
            {
                "max_steps without max_epochs": trainer.max_steps > 0 and trainer.max_epochs in (None, -1),
                "enable_checkpointing=False": not trainer.checkpoint_callbacks,
                "automatic optimization": trainer.lightning_module.automatic_optimization,
                "check_val_every_n_epoch=None with a val_check_interval of whole steps": validates_by_step,
                "schedulers with interval='step' and frequency=1": schedules_by_step,
            }
        )
        gossip.register_schedulers([config.scheduler for config in self.lr_scheduler_configs])
        for index, callback in enumerate(filter(_averages_weights, trainer.callbacks)):
            if (average := getattr(callback, "_average_model", None)) is not None:
                gossip.register_state(**{f"average_{index}": average})
        _set_global_step(trainer, gossip.step)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Gives a standalone member its own part of the training data."""
        gossip = self._running
        trainer: Any = gossip and gossip.model.trainer
        if not (gossip and trainer.training):
            return dataloader
        # A loader that is replaced during training need not be the one with which the job has begun.
        if not trainer.reload_dataloaders_every_n_epochs:
            gossip.declare_data(dataloader, trainer.accumulate_grad_batches)
        if not gossip.standalone:
            return dataloader
        _auto_add_worker_init_fn(dataloader, gossip.rank)  # Lightning would add it only to the result
        samplers, nominal = gossip.samplers_of(dataloader), trainer.accumulate_grad_batches
        seed = int(os.environ.get("PL_GLOBAL_SEED", 0))
        dealt = gossip.deal(dataloader, samplers, nominal, seed, DistributedSamplerWrapper)
        if dealt is not None:
            limit = trainer.limit_train_batches
            uses_all = isinstance(limit, float) and limit == 1  # an integer counts batches
            gossip.require_for_standalone({"a Subset instead of limit_train_batches": uses_all})
            if isinstance(samplers[-1], DistributedSamplerWrapper):
                gossip.check_sampler(dataloader, [_unwrapped(samplers[-1])], replays_generator=False)
            dealt.dealer.is_compared &= not trainer.reload_dataloaders_every_n_epochs
            return _DealtPasses(dealt)
        return gossip.read_as_member(dataloader, lambda: gossip.batches_before(nominal))

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the module's training step, with rank 0's buffers while gradients are averaged."""
        if self.gossip:
            self.gossip.before_training_forward()
        return super().training_step(*args, **kwargs)

    def backward(self, *args: Any, **kwargs: Any) -> Any:
        """Runs a backward pass for training. As with DDP, those of callbacks are not reduced."""
        with training_passes(self.gossip):
            return super().backward(*args, **kwargs)

    def block_backward_sync(self) -> Any:
        """Suspends gradient reduction during gradient accumulation."""
        return no_sync(self.gossip)

    def on_train_start(self) -> None:
        """Starts a standalone loop, and prepares for Slurm's signal."""
        if not self._running:  # tuners run the training loop several times in one fit()
            self.configure_ddp()
        gossip = self._running
        if gossip:
            trainer: Any = gossip.model.trainer
            gossip.set_remaining_steps(trainer.estimated_stepping_batches - trainer.global_step)
            self._declare_job(trainer)
        if gossip and gossip.standalone:
            _next_step(gossip)
            if gossip.loop_has_ended:
                trainer.should_stop = True
                trainer.fit_loop.min_epochs = 0  # an earlier job has run them
        self._wrap_requeue_handler()

    def _declare_job(self, trainer: Any) -> None:
        if gossip := self._running:
            gossip.declare_job(
                model=pretrained_name(gossip.model), steps=trainer.max_steps, epochs=trainer.max_epochs
            )

    def _wrap_requeue_handler(self) -> None:
        """Keeps a checkpoint that the script's own handler of Slurm's signal saves free of collectives."""
        slurm = self.cluster_environment
        if not (isinstance(slurm, SLURMEnvironment) and slurm.auto_requeue and slurm.requeue_signal):
            return
        requeue: Any = signal.getsignal(slurm.requeue_signal)

        def requeue_without_collectives(*args: Any) -> None:
            self._in_signal_handler = True  # peers are at different steps, possibly inside an exchange
            try:
                requeue(*args)
            finally:
                self._in_signal_handler = False

        if callable(requeue):  # Lightning restores the original handlers after fit()
            signal.signal(slurm.requeue_signal, requeue_without_collectives)

    def on_validation_end(self) -> None:
        """Restores the local model, after all callbacks have seen the averaged one."""
        self._validation.close()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Collective: returns the state of the averaged model."""
        self._average_callback_models()
        with averaged(self._running):
            return super().lightning_module_state_dict()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Collective: saves the per-peer state and then the checkpoint that refers to it."""
        gossip, version = self._running, None
        # A standalone member is a Lightning job of its own, and must not take a path from another one.
        if gossip and not gossip.standalone and gossip.saves_peer_state and "optimizer_states" in checkpoint:
            # With a unique name, a crash while overwriting last.ckpt leaves the old pair of files intact.
            filepath, version = gossip.broadcast((os.fspath(filepath), uuid.uuid4().hex))
            if "://" in filepath:
                gossip.warn("per-peer state is not saved to URLs; use a local path for an exact resume")
            else:
                gossip.save_peer_state(_peer_state_dir(filepath) / version)
                checkpoint[PEER_STATE] = version
        if gossip and self._job and "loops" in checkpoint:  # otherwise, all would get rank 0's
            states = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader")
            if states:
                checkpoint[_LOADER_STATES] = [None] * self.world_size
                dist.all_gather_object(checkpoint[_LOADER_STATES], states)
        self._add_job_record(checkpoint)
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if self._job and "optimizer_states" in checkpoint and "://" not in os.fspath(filepath):
            self._record(filepath)
        if self.is_global_zero:
            for directory in _peer_state_dir(filepath).glob("*"):
                if directory.name != version:
                    shutil.rmtree(directory, ignore_errors=True)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Deletes a checkpoint and its per-peer state."""
        super().remove_checkpoint(filepath)
        if self.local_rank == 0:
            shutil.rmtree(_peer_state_dir(filepath), ignore_errors=True)

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Reads a checkpoint and remembers where its per-peer state is."""
        self._loaded_path = os.path.realpath(checkpoint_path)  # last.ckpt may be a link
        checkpoint = super().load_checkpoint(checkpoint_path, *args, **kwargs)
        fit_loop = checkpoint.get("loops", {}).get("fit_loop", {})
        self._has_loader_states = bool(fit_loop.get("state_dict", {}).get("combined_loader"))
        states = checkpoint.get(_LOADER_STATES, ())
        if len(states) == self.world_size:
            checkpoint["loops"]["fit_loop"]["state_dict"]["combined_loader"] = states[self.global_rank]
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Collective: restores rank 0's optimizers, and then this peer's own state if it was saved."""
        super().load_optimizer_state_dict(checkpoint)
        gossip = self._running
        if gossip:
            gossip.resume_job(checkpoint.get(_JOB_RECORD), self._loaded_path)
            gossip.load_peer_state(_peer_state_dir(self._loaded_path) / checkpoint.get(PEER_STATE, ""))
            trainer: Any = gossip.model.trainer
            epochs = trainer.fit_loop.epoch_progress.current
            if self._job and PEER_STATE in checkpoint and epochs.started > epochs.processed:
                self._resumed_random = trainer.current_epoch, FrameworkGossip.get_random_state()

    def teardown(self) -> None:
        """Finishes the run if the training loop was skipped."""
        if self._requeue:  # the peers could not stop together, or have saved in Gossamer's format
            self._requeue.run_alone()
        self._overrides.close()
        self._job = self._boundary = self._resumed_random = self._requeue = None
        self._has_job = False
        self._finish()
        super().teardown()

    def _average_callback_models(self) -> None:
        """Collective: averages the EMA and SWA models, which would otherwise reflect only the local model."""
        gossip = self._running
        if not (gossip and gossip.mixes_models):
            return
        trainer: Any = gossip.model.trainer
        for callback in trainer.callbacks:
            if _averages_weights(callback) and callback._average_model is not None:
                gossip.average_module(callback._average_model)

    def _finish(self) -> None:
        self._validation.close()
        if self.gossip:
            self.gossip.finish()


class _RunCallback(Callback):
    """Hooks that must precede those of other callbacks and the module. A strategy's own hooks run last."""

    def __init__(self, strategy: GossipStrategy) -> None:
        self._strategy = strategy
        self._logged_step = 0

    def on_validation_start(self, trainer: Trainer, pl_module: Any) -> None:
        self._strategy._average_callback_models()
        self._strategy._validation.enter_context(averaged(self._strategy.gossip))

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        gossip = self._strategy._running
        if not gossip:
            return
        if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
            gossip.log_loss(outputs["loss"] * trainer.accumulate_grad_batches)
        if gossip.standalone and not trainer.fit_loop._should_accumulate():
            _next_step(gossip)
        step, interval = trainer.global_step, trainer.log_every_n_steps
        if interval and step % interval == 0 and step != self._logged_step:
            self._logged_step = step
            for destination in trainer.loggers:
                destination.log_metrics(gossip.logger_metrics(), step - 1)

    def on_train_batch_start(self, trainer: Trainer, pl_module: Any, batch: Any, batch_idx: int) -> None:
        gossip = self._strategy._running
        if gossip and gossip.standalone:
            _mark_last_batch(trainer)
        begins_step = batch_idx % trainer.accumulate_grad_batches == 0
        if gossip and gossip.standalone and begins_step and not gossip.confirm_step():
            trainer.should_stop = True

    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        self._strategy._average_callback_models()
        self._strategy._end_job(trainer)
        self._strategy._finish()
        requeue = self._strategy._requeue
        if requeue and requeue.is_pending:  # the signal came too late for a stop
            requeue.run()

    def on_exception(self, trainer: Trainer, pl_module: Any, exception: BaseException) -> None:
        # Leaving first releases the neighbours, and keeps an emergency checkpoint from waiting for them.
        if self._strategy.gossip:
            self._strategy.gossip.abort_and_save(exception, lambda: self._strategy._save_alone(trainer))


def _averages_weights(callback: Callback) -> bool:
    # Older releases lack WeightAveraging.
    return any(
        isinstance(callback, getattr(lightning.pytorch.callbacks, name, ())) for name in _AVERAGING_CALLBACKS
    )


def _shuffles_anew(loader: Any) -> bool:
    """Returns whether each pass draws its order from a random number generator."""
    return any(hasattr(_unwrapped(sampler), "generator") for sampler in FrameworkGossip.samplers_of(loader))


def _unwrapped(sampler: Any) -> Any:
    """Returns the script's sampler if this is the one in which Lightning shards it."""
    if isinstance(sampler, DistributedSamplerWrapper):
        return sampler.dataset._sampler  # type: ignore[attr-defined]
    return sampler


def _epochs_done(trainer: Any) -> float:
    epochs, batches = trainer.fit_loop.epoch_progress.current, trainer.fit_loop.epoch_loop.batch_progress
    if epochs.started <= epochs.processed:
        return float(epochs.processed)
    if batches.is_last_batch:
        return epochs.processed + 1.0
    return epochs.processed + batches.current.processed / trainer.num_training_batches


def _mark_last_batch(trainer: Any) -> None:
    """Makes Lightning end its step and its epoch with the job's epoch."""
    loaders = trainer.fit_loop._combined_loader.flattened
    if all(isinstance(loader, _DealtPasses) for loader in loaders) and max(loaders, key=len).is_at_end:
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True


def _next_step(gossip: FrameworkGossip) -> None:
    trainer: Any = gossip.model.trainer
    gossip.next_step(trainer.max_steps)
    _set_global_step(trainer, gossip.step)


def _set_global_step(trainer: Any, step: int) -> None:
    """Aligns the counters that end training and trigger validation with the run's step count."""
    loop = trainer.fit_loop.epoch_loop
    progress = loop.automatic_optimization.optim_progress.optimizer.step.total
    loop._batches_that_stepped += step - progress.completed
    progress.ready = progress.completed = step
    loop.batch_progress.total.ready = step * trainer.accumulate_grad_batches


def _handle_sigterm_locally(trainer: Any) -> None:
    """Removes the broadcast of a SIGTERM flag before every batch, for which Lightning has no option.

    The signal makes a stop request instead.
    """
    signals = trainer._signal_connector
    signals._sigterm_notifier_fn = lambda number, _: trainer.strategy.gossip.note_stop_signal(number)
    trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None


def _peer_state_dir(checkpoint: StrPath) -> Path:
    return Path(f"{os.fspath(checkpoint)}.gossamer")
