"""Decentralized training with Hugging Face Accelerate."""

import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import accelerate
import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import DDPCommunicationHookType, synchronize_rng_states
from torch import Tensor, nn
from torch.utils.data import DataLoader

from .. import ConfigError, PeerLostError
from .._framework import FrameworkGossip
from ._accumulation import AccumulationWindows, PreparedLoader
from ._common import (
    PEER_STATE,
    averaged,
    no_sync,
    one_backward_pass,
    pretrained_name,
    sharding_remedy,
    training_passes,
)
from ._dealing import collective_in_micro_batch, deal, read_as_member, reject_split_batches
from ._job_record import resume_job, save_job_record

__all__ = ["GossipAccelerator"]

FrameworkGossip.check_version(accelerate)
# TrainingArguments sets up the device and the process group, before a script calls any code of Gossamer.
FrameworkGossip.export_torchrun_variables()


class GossipAccelerator(Accelerator):
    """An ``Accelerator`` that trains the prepared models with Gossamer instead of DDP.

    Evaluate inside ``averaged_model()``, export there or after ``wait_for_everyone()``, and call
    ``end_training()`` at the end. An elastic run iterates over ``gossip.steps()`` or ``gossip.epochs()``, and
    passes its training data to ``prepare_training_data()``.

    Args:
        *args: Arguments of ``Accelerator``.
        gossip: Arguments of ``gossamer.Gossip``, such as ``{"algorithm": "d-psgd", "topology": "ring"}``.
        **kwargs: Arguments of ``Accelerator``.

    Attributes:
        gossip: The ``Gossip`` handle, or None until a trainable model has been prepared.

    Raises:
        ConfigError: Accelerate is configured for anything other than plain data parallelism.
    """

    step: int  # the batches that accumulate() has counted

    def __init__(self, *args: Any, gossip: Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        self.gossip: FrameworkGossip | None = None
        self._trained_models: list[nn.Module] = []
        self._joined_models = 0
        self._preparing = False
        self._has_loaded = False
        self._has_trained = False
        self._saved_to: set[Path] = set()
        self._training_loaders: list[Any] = []
        self._divided_loaders: list[Any] = []  # those that the current run has divided among its peers
        self._loader_seeds: torch.Generator | None = None
        self._has_told_num_processes = False
        super().__init__(*args, **kwargs)
        self._has_told_num_processes = False  # only the script's use of the number matters
        self._gossip_settings = settings_for(self, gossip)
        self._windows = AccumulationWindows(self)

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepares the objects, and joins the run if they include a trainable model."""
        self._preparing = True
        try:
            prepared = super().prepare(*args, **kwargs)
        finally:
            self._preparing = False
        self._join()
        self._prepare_loaders()
        return prepared

    def prepare_training_data(self, loader: Any) -> Any:
        """Prepares a data loader for training. If the members are separate jobs, each gets its own part.

        A loader that is only passed to ``prepare()`` yields all batches on every member, as evaluation needs.

        Args:
            loader: A data loader, which may already be prepared.

        Returns:
            The prepared loader.
        """
        prepared = loader if loader in self._dataloaders else self.prepare(loader)
        if prepared not in self._training_loaders:
            self._training_loaders.append(prepared)
        self._prepare_loaders()
        return prepared

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        """Like ``Accelerator.prepare_data_loader()``."""
        told, count = self._has_told_num_processes, len(self._dataloaders)
        seeds = self._seed_generator()
        prepared = super().prepare_data_loader(*args, **kwargs)
        self._has_told_num_processes = told
        is_new = len(self._dataloaders) > count and not getattr(prepared, "_is_accelerate_prepared", False)
        if is_new and type(prepared) is DataLoaderShard:
            seed = int(torch.empty((), dtype=torch.int64, device="cpu").random_(generator=seeds))
            prepared = self._dataloaders[-1] = PreparedLoader.replacing(prepared, seed)
        return prepared

    def _seed_generator(self) -> torch.Generator:
        """Returns a copy of the global generator, from which Accelerate seeds its samplers under DDP.

        It is made before joining, which gives each standalone member other random numbers.
        """
        if self._loader_seeds is None:
            self._loader_seeds = torch.Generator().set_state(torch.get_rng_state())
        return self._loader_seeds

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Like ``Accelerator.prepare_scheduler()``. It advances once for each process of the whole job."""
        count = len(self._schedulers)
        prepared = super().prepare_scheduler(scheduler)
        if len(self._schedulers) > count and prepared is not scheduler:
            prepared = self._schedulers[-1] = _JobScheduler(prepared, self._has_told_num_processes)
            if not self._preparing:
                self._prepare_loaders()
        return prepared

    @property
    def num_processes(self) -> int:
        """The processes of Accelerate's job. In an elastic run or across sites, only this member's."""
        self._has_told_num_processes |= not self._preparing
        return super().num_processes

    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> nn.Module:
        """Applies device placement, mixed precision and compilation, but no DDP wrapper."""
        prepared = super().prepare_model(model, device_placement, evaluation_mode=True)
        trainable = not evaluation_mode and any(p.requires_grad for p in model.parameters())
        if trainable and prepared not in self._trained_models:
            self._trained_models.append(prepared)
        if not self._preparing:
            self._join()
            self._prepare_loaders()
        return prepared

    def _join(self) -> None:
        models, settings = self._trained_models, self._gossip_settings
        if len(models) == self._joined_models:
            return
        if self.gossip and self.gossip.active:  # a run cannot gain parameters, so start a new one
            if self.gossip.step == 0:
                settings = {**settings, "force": True}
            self.gossip.finish()
        self._seed_generator()
        self._divided_loaders = []
        self.gossip = FrameworkGossip(
            models[0] if len(models) == 1 else nn.ModuleList(models),
            settings,
            self.state.num_processes,
            sharding_remedy("cpu=True to GossipAccelerator"),
            "gather and log less often, and set dispatch_batches=False for iterable datasets",
            has_loop=True,
            accumulation_steps=self.gradient_accumulation_steps,
        )
        self.gossip.declare_job(model=pretrained_name(self.gossip.model))
        self.gossip.keep_weights_on_stop(
            self.project_dir or "out",
            "iterate with accelerator.gossip.steps() or epochs(), and add the setting checkpoint_dir",
        )
        self.gossip.on_loop = self._register_for_loop
        self.gossip.wrap_epochs = self._epochs
        self._windows.gossip = self.gossip
        self._joined_models = len(models)
        self._has_trained = False

    def _prepare_loaders(self) -> None:
        gossip = self.gossip
        if not (gossip and gossip.active):
            return
        if self._training_loaders:
            gossip.declare_data(self._training_loaders[0], self.gradient_accumulation_steps)
        if gossip.standalone:
            self._prepare_standalone(gossip)
        elif gossip.balanced:
            for loader in self._dataloaders:
                if isinstance(loader, PreparedLoader):
                    if loader not in self._divided_loaders:
                        self._deal(gossip, loader)
                    loader.is_declared = loader in self._training_loaders
                    gossip.shares.has_common_data |= loader.is_declared and loader.dealt is not None

    def _prepare_standalone(self, gossip: FrameworkGossip) -> None:
        for scheduler in self._schedulers:
            if isinstance(scheduler, _JobScheduler):
                scheduler.span_members(gossip, gossip.shares.processes // self.state.num_processes)
        self._register_state(gossip)
        for loader in self._training_loaders:
            if loader in self._divided_loaders:
                continue
            reject_split_batches(gossip, self)
            if dealt := self._deal(gossip, loader):
                dealt.dealer.follow_steps()
                if loader.told_length not in (None, len(dealt)):
                    gossip.warn(
                        f"the script has read the length of its training loader as {loader.told_length}, but "
                        f"an epoch has {len(dealt)} batches per process, as under DDP\n"
                        "if a schedule or the number of steps depends on it, first prepare the model and "
                        "call accelerator.prepare_training_data(loader)"
                    )
            else:
                used_batches = functools.partial(gossip.batches_before, self.gradient_accumulation_steps)
                if read_as_member(gossip, self, loader, used_batches) is not loader:
                    raise ConfigError(
                        f"cannot shard a {type(loader).__name__} between the members; use a DataLoader, or "
                        "give each member its own data and add the setting shard_data=False"
                    )

    def _deal(self, gossip: FrameworkGossip, loader: Any) -> Any:
        """Collective: returns the dealt dataset that the loader serves from now on, or None."""
        self._divided_loaders.append(loader)
        if not isinstance(loader, PreparedLoader):
            return None
        loader.windows = self._windows
        loader.dealt = deal(gossip, self, loader, self.gradient_accumulation_steps, loader.seed)
        return loader.dealt

    def _epochs(self, run: Callable[..., Any], loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Adapts ``Gossip.epochs()``, whose loader is training data."""
        if self.gossip and self.gossip.standalone and loader in self._dataloaders:
            self.prepare_training_data(loader)
        return self._windows.epochs(run, loader, *args, **kwargs)

    def _attach(self, gossip: FrameworkGossip) -> None:
        """Call before the prepared optimizers step or load a state, and so change their hyperparameters."""
        gossip.attach(*self._optimizers)
        if not gossip.hyperparameters.is_declared:
            gossip.hyperparameters.declare(gossip.script_values([*self._optimizers, *self._schedulers]))

    def _register_state(self, gossip: FrameworkGossip) -> None:
        gossip.attach(*self._optimizers)
        schedulers = [wrapper.scheduler for wrapper in self._schedulers]
        if gossip.standalone:
            gossip.register_schedulers(schedulers)
            gossip.register_scaler(self.scaler)
        else:
            gossip.register_scaler(self.scaler, schedulers)

    def _register_for_loop(self) -> None:
        """Gives the checkpoints of ``steps()`` and ``epochs()`` everything that ``save_state()`` stores."""
        gossip = self.gossip
        if not (gossip and gossip.active and not gossip.standalone):
            return
        gossip.attach(*self._optimizers)
        # A loader broadcasts its generator whenever it begins an epoch, but asynchronous peers may resume in
        # different epochs. Generators that start equal stay so.
        for loader in self._dataloaders:
            if gossip.asynchronous and getattr(loader, "rng_types", None) == ["generator"]:
                synchronize_rng_states(loader.rng_types, loader.synchronized_generator)
                loader.rng_types = None
        objects = {f"scheduler_{index}": item.scheduler for index, item in enumerate(self._schedulers)}
        objects |= {f"custom_{index}": item for index, item in enumerate(self._custom_objects)}
        if self.scaler:
            objects["scaler"] = self.scaler
        gossip.register_state(**objects)

    def _protect_checkpoints(self, output_dir: str | None) -> None:
        """Raises ConfigError if a job that began at step 0 would replace the state of an earlier one."""
        # Each process looks for its own file, which no other process of this job writes.
        pattern = f"random_states_{self.process_index}.pkl"
        if self.project_configuration.automatic_checkpoint_naming:
            directory = Path(self.project_dir, "checkpoints").resolve()
            pattern = f"*/{pattern}"
        else:
            directory = Path(output_dir or "").resolve()
        is_new = directory not in self._saved_to
        self._saved_to.add(directory)
        gossip = self.gossip
        if not (is_new and gossip) or self._has_loaded or gossip.standalone or gossip.has_resumed:
            return
        if not any(directory.glob(pattern)):
            return
        if not (self._gossip_settings.get("force") or os.environ.get("GOSSAMER_FORCE") == "1"):
            raise ConfigError(
                f"{directory} has the state of an earlier job, which this one has not loaded; continue it "
                "with load_state(), choose another directory, or replace it with the setting force=True"
            )
        gossip.warn(f"starting over as requested; replacing the state of an earlier job in {directory}")

    def averaged_model(self) -> contextlib.AbstractContextManager[Any]:
        """Collective: temporarily replaces the prepared models with their averages over all peers."""
        return averaged(self.gossip)

    def wait_for_everyone(self) -> None:
        """Collective: also makes the models' ``state_dict()`` return their averages, until training goes on.

        The main process can therefore export alone, as under DDP. The parameters keep their local values.
        """
        super().wait_for_everyone()
        if self.gossip:
            self.gossip.average_state_dict()

    @contextlib.contextmanager
    def accumulate(self, *models: nn.Module) -> Iterator[None]:
        """Accumulates the gradients of one batch. In ``gossip.epochs()``, call it once for each."""
        self._windows.begin_batch()
        # Accelerate itself would reduce each batch if it gets no models, or with sync_each_batch.
        with super().accumulate(*models), no_sync(None if self.sync_gradients else self.gossip):
            if self.gossip and self.gossip.active:
                self.gossip.leave_accumulation_to_no_sync()
            yield

    @property
    def _is_balanced(self) -> bool:
        return bool(self.gossip and self.gossip.active and self.gossip.balanced)

    def _do_sync(self) -> None:
        """Decides whether the batch of ``accumulate()`` ends its step."""
        if not self._is_balanced:
            super()._do_sync()
            return
        state, count = self.gradient_state, self._windows.declare_count()
        ends_data = state.sync_with_dataloader and state.end_of_dataloader
        self.step = 0 if ends_data else (self.step + 1) % count
        state._set_sync_gradients(self.step == 0)

    def gather(self, *args: Any, **kwargs: Any) -> Any:
        """Like ``Accelerator.gather()``. With ``balance``, only the last batch of a step may call it."""
        self._reject_in_micro_batch("gather()")
        return super().gather(*args, **kwargs)

    def reduce(self, *args: Any, **kwargs: Any) -> Any:
        """Like ``Accelerator.reduce()``. With ``balance``, only the last batch of a step may call it."""
        self._reject_in_micro_batch("reduce()")
        return super().reduce(*args, **kwargs)

    def _reject_in_micro_batch(self, name: str) -> None:
        if self.gossip and self._is_balanced and not (self.sync_gradients or self.gossip.standalone):
            raise collective_in_micro_batch(name, "call it only `if accelerator.sync_gradients`")

    def no_sync(self, model: nn.Module) -> contextlib.AbstractContextManager[None]:
        """Suspends gradient reduction for all prepared models."""
        return no_sync(self.gossip)

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Runs the backward pass and records the loss.

        Raises:
            ConfigError: A standalone member has prepared data loaders, but none as its training data.
        """
        if (gossip := self.gossip) and gossip.active:
            if gossip.standalone and gossip.shard_data and self._dataloaders and not self._training_loaders:
                gossip.refuse(
                    "all members would train on the same batches; pass the training data to "
                    "accelerator.prepare_training_data(), or add the setting shard_data=False if each member "
                    "already has its own"
                )
            if gossip.standalone and not gossip.elastic:  # an elastic peer checks its loop itself
                gossip.require_for_standalone({"accelerator.gossip.steps()": gossip.has_begun_loop})
            if gossip.checkpoint_dir and not (gossip.standalone or gossip.has_resumed):
                raise ConfigError(
                    "checkpoint_dir has no effect in this training loop; iterate with "
                    "accelerator.gossip.steps() or accelerator.gossip.epochs()"
                )
            loader = self.gradient_state.active_dataloader
            if not self._has_trained and isinstance(loader, DataLoader):  # only now is its purpose known
                gossip.declare_data(loader, self.gradient_accumulation_steps)
            self._has_trained = True
            gossip.forget_averaged_state_dict()
            self._windows.backward_passes += 1
            self._attach(gossip)
            gossip.log_loss(loss)
            if gossip.balanced:
                self._windows.note_training()
        with training_passes(gossip), one_backward_pass(gossip):
            super().backward(loss, **kwargs)

    def clip_grad_norm_(self, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2) -> Tensor:
        """Unscales the gradients, and clips them with ``Gossip.clip_grad_norm_()``."""
        return clip_grad_norm(self, self.gossip, parameters, max_norm, norm_type)

    def join_uneven_inputs(self, *args: Any, **kwargs: Any) -> Any:
        """Raises ConfigError, because this method only works on DDP wrappers."""
        raise ConfigError("join_uneven_inputs() requires DDP; remove it and keep even_batches=True")

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Sends the values and the ``gossip/*`` metrics to all trackers."""
        metrics = {}
        if self.gossip and self.gossip.active:
            metrics = self.gossip.logger_metrics()
        super().log({**metrics, **values}, *args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Collective: saves the averaged model."""
        with self._saving("save_model()"):
            super().save_model(*args, **kwargs)

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Collective: saves a regular checkpoint of the averaged model, and per-peer state inside it."""
        self._protect_checkpoints(output_dir)
        with self._saving("save_state()"):
            directory = super().save_state(output_dir, *args, **kwargs)
        saves_on_each_node = self.project_configuration.save_on_each_node
        if self.is_main_process or (saves_on_each_node and self.is_local_main_process):
            save_job_record(self.gossip, directory)
        if self.gossip and self.gossip.active:
            self._register_state(self.gossip)
            self.gossip.save_peer_state(Path(directory, PEER_STATE))
        else:
            shutil.rmtree(Path(directory, PEER_STATE), ignore_errors=True)
        return directory

    @contextlib.contextmanager
    def _saving(self, method: str) -> Iterator[None]:
        # Under plain all-reduce the main process may save alone, as with DDP.
        try:
            with contextlib.ExitStack() as stack:
                if self.gossip and self.gossip.has_peer_state:
                    stack.enter_context(averaged(self.gossip))
                yield
        except PeerLostError as error:
            error.args = (f"{error}; check that all processes call {method}, not only the main process",)
            raise

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        """Collective: loads a checkpoint. After the first step, all peers get its averaged model."""
        self._has_loaded = True
        if self.gossip and self.gossip.active:  # with the hyperparameters of the script
            self._attach(self.gossip)
        directories: list[str] = []  # Accelerate may choose the directory itself
        with self.register_load_state_pre_hook(lambda _, directory: directories.append(directory)):
            super().load_state(*args, **kwargs)
        if self.gossip and self.gossip.active:
            self._register_state(self.gossip)
            resume_job(self.gossip, directories[0])
            self.gossip.load_peer_state(Path(directories[0], PEER_STATE))
            self.gossip.hyperparameters.compare()

    def free_memory(self, *objects: Any) -> Any:
        """Collective: finishes the run and releases the prepared objects."""
        self._finish()
        self.gossip = None
        self._training_loaders, self._divided_loaders = [], []
        return super().free_memory(*objects)

    def end_training(self) -> None:
        """Collective: replaces the models with their averages, and closes the run and the trackers."""
        self._finish()
        super().end_training()

    def _finish(self) -> None:
        if self.gossip:
            self.gossip.finish()
        self._trained_models, self._joined_models = [], 0


class _JobScheduler(AcceleratedScheduler):
    """Advances once per process of the job, as under DDP. Accelerate counts only this member's.

    Args:
        prepared: Accelerate's wrapper, which it replaces.
        may_count_processes: Whether the script has read ``num_processes``, perhaps to size the schedule.
    """

    def __init__(self, prepared: AcceleratedScheduler, may_count_processes: bool) -> None:
        super().__init__(
            prepared.scheduler, prepared.optimizers, prepared.step_with_optimizer, prepared.split_batches
        )
        self._may_count_processes = may_count_processes
        self._members = 1

    def span_members(self, gossip: FrameworkGossip, members: int) -> None:
        """Makes each step count for that many standalone members."""
        if not self.step_with_optimizer or self.split_batches or members == self._members:
            return
        self._members = members
        if self._may_count_processes:
            gossip.warn(
                "as under DDP, a prepared scheduler advances once for each of the job's "
                f"{gossip.shares.processes} processes, but accelerator.num_processes counts only those of "
                "this member\n"
                "if the schedule is sized by that number, count it in optimizer steps instead, and pass "
                "step_scheduler_with_optimizer=False"
            )

    def step(self, *args: Any, **kwargs: Any) -> None:
        for _ in range(self._members if self.gradient_state.sync_gradients else 1):
            super().step(*args, **kwargs)


def settings_for(
    accelerator: Accelerator, settings: Mapping[str, Any] | None, allows_fsdp2: bool = False
) -> dict[str, Any]:
    """Adds the accelerator's DDP options to ``settings``. Raises ConfigError for unsupported options."""
    kind = accelerator.distributed_type.value
    is_sharded = allows_fsdp2 and kind == "FSDP" and accelerator.is_fsdp2
    is_supported = is_sharded or kind == "NO" or kind.startswith("MULTI_")
    parallelism = accelerator.parallelism_config
    if parallelism:
        shards = parallelism.dp_shard_size if is_sharded else 1
        if parallelism.total_size > parallelism.dp_replicate_size * shards:
            kind, is_supported = "parallelism_config", False
    if not is_supported:
        raise ConfigError(
            f"this integration replaces DDP and cannot be combined with {kind}; disable it, use FSDP2 alone "
            "with GossipTrainer, or call gossamer.join(node_group=...) in a plain PyTorch loop"
        )
    ddp = accelerator.ddp_handler
    settings = dict(settings or {})
    if not ddp:
        return settings
    if ddp.comm_hook != DDPCommunicationHookType.NO:
        raise ConfigError("comm_hook requires DDP; use Gossamer's 'compression' setting instead")
    return ddp.to_kwargs() | settings


def clip_grad_norm(
    accelerator: Accelerator,
    gossip: FrameworkGossip | None,
    parameters: Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2,
) -> Tensor:
    """Replaces ``Accelerator.clip_grad_norm_()`` during training."""
    if not (gossip and gossip.active):
        return Accelerator.clip_grad_norm_(accelerator, parameters, max_norm, norm_type)
    accelerator.unscale_gradients()
    return gossip.clip_grad_norm_(max_norm, norm_type, parameters=parameters)
