"""Decentralized training with Hugging Face Accelerate."""

import contextlib
import shutil
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import DDPCommunicationHookType
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ..errors import ConfigError, PeerLostError
from ._common import PEER_STATE, FrameworkGossip, averaged, no_sync
from ._data import Selector, shard_in_place, wrap_in_place

__all__ = ["GossipAccelerator"]


class GossipAccelerator(Accelerator):
    """An ``Accelerator`` that trains the prepared models with Gossamer instead of DDP.

    Evaluate and export inside ``averaged_model()``, and call ``end_training()`` at the end.

    Args:
        *args: Arguments of ``Accelerator``.
        gossip: Arguments of ``gossamer.Gossip``, such as ``{"algorithm": "d-psgd", "topology": "ring"}``.
        **kwargs: Arguments of ``Accelerator``.

    Attributes:
        gossip: The ``Gossip`` handle, or None until a trainable model has been prepared.

    Raises:
        ConfigError: Accelerate is configured for anything other than plain data parallelism.
    """

    def __init__(self, *args: Any, gossip: Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        self.gossip: FrameworkGossip | None = None
        self._trained_models: list[nn.Module] = []
        self._joined_models = 0
        self._preparing = False
        self._divided_loaders: weakref.WeakSet[Any] = weakref.WeakSet()
        self._unsharded_batch = False  # the latest batch is from an evaluation loop that is still open
        self._own_batch = False  # a sharded or shuffled loader has yielded one since the last backward pass
        self._backward_passes = 0
        super().__init__(*args, **kwargs)
        self._gossip_settings = settings_for(self, gossip)

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepares the objects, and joins the run if they include a trainable model."""
        self._preparing = True
        try:
            prepared = super().prepare(*args, **kwargs)
        finally:
            self._preparing = False
        self._join()
        for loader in self._dataloaders:
            check_data_loader(self.gossip, loader)
        self._prepare_elastic()
        return prepared

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        """Prepares a data loader. In an elastic run, each member trains on its own part of it."""
        prepared = super().prepare_data_loader(*args, **kwargs)
        if not self._preparing:
            self._prepare_elastic()
        return prepared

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
            self._prepare_elastic()
        return prepared

    def _join(self) -> None:
        models, settings = self._trained_models, self._gossip_settings
        if len(models) == self._joined_models:
            return
        if self.gossip and self.gossip.active:  # a run cannot gain parameters, so start a new one
            if self.gossip.step == 0:
                settings = {**settings, "force": True}
            self.gossip.finish()
        self.gossip = FrameworkGossip(
            models[0] if len(models) == 1 else nn.ModuleList(models),
            settings,
            self.num_processes,
            "pass cpu=True to GossipAccelerator when training without GPUs",
        )
        self._joined_models = len(models)
        for model in models:
            self.gossip.warn_on_local_export(
                getattr(model, "_orig_mod", model),
                "state_dict() returns one peer's local model; to save the average, call it inside "
                "`with accelerator.averaged_model():` or after accelerator.end_training()",
            )

    def _prepare_elastic(self) -> None:
        gossip = self.gossip
        if not (gossip and gossip.active and gossip.elastic):
            return
        # Accelerate would step a scheduler once per process, which a joining node could not catch up with.
        repeats = self.num_processes > 1 and self.step_scheduler_with_optimizer and not self.split_batches
        gossip.require_for_elastic(
            {"step_scheduler_with_optimizer=False": not (repeats and self._schedulers)}
        )
        self._register_state(gossip)
        for loader in self._dataloaders:
            if loader not in self._divided_loaders:
                self._divided_loaders.add(loader)
                sharded = divide_data(
                    gossip, self, loader, lambda: self.gradient_accumulation_steps, self._select
                )
                base = getattr(loader, "base_dataloader", loader)
                if not sharded and isinstance(base, DataLoader):
                    wrap_in_place(base, self._own_batches)

    def _select(
        self, whole: Callable[[], Iterator[Any]], sharded: Callable[[], Iterator[Any]]
    ) -> Iterator[Any]:
        """Returns all batches if the script is evaluating. ``prepare()`` does not know a loader's purpose."""
        gossip = self.gossip
        if not (gossip and gossip.active) or gossip.is_averaged:
            return whole()
        modules = (module for model in self._trained_models for module in model.modules())
        if torch.is_grad_enabled() and any(module.training for module in modules):
            return self._training_loop(gossip, sharded())
        return self._evaluation_loop(whole())

    def _own_batches(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Records the use of batches that differ between the members."""
        for batch in batches:
            self._own_batch, self._unsharded_batch = True, False
            yield batch
        self._own_batch, self._unsharded_batch = True, False  # Accelerate now yields the batch it read ahead

    def _training_loop(self, gossip: FrameworkGossip, batches: Iterator[Any]) -> Iterator[Any]:
        # Accelerate reads one batch ahead, so the script receives each batch at the following read.
        start, received = (gossip.step, self._backward_passes), -1
        with contextlib.suppress(GeneratorExit):  # the script has left the loop early
            for batch in self._own_batches(batches):
                received += 1
                yield batch
            received += 1
        if received > 1 and gossip.active and start == (gossip.step, self._backward_passes):
            warnings.warn(
                "a loop over a data loader did not train, but it started in training mode, so it received "
                "this elastic member's training batches, which may omit or repeat samples; to evaluate on all "
                "data, call model.eval() before the loop or run it inside `with accelerator.averaged_model():`",
                stacklevel=2,
            )

    def _evaluation_loop(self, batches: Iterator[Any]) -> Iterator[Any]:
        try:
            for batch in batches:
                self._unsharded_batch = True
                yield batch
        finally:
            self._unsharded_batch = False

    def _register_state(self, gossip: FrameworkGossip) -> None:
        gossip.attach(*self._optimizers)
        if gossip.elastic:
            gossip.register_schedulers([wrapper.scheduler for wrapper in self._schedulers])
        gossip.register_scaler(self.scaler, () if gossip.elastic else self._schedulers)

    def averaged_model(self) -> contextlib.AbstractContextManager[Any]:
        """Collective: temporarily replaces the prepared models with their averages over all peers."""
        return averaged(self.gossip)

    def no_sync(self, model: nn.Module) -> contextlib.AbstractContextManager[None]:
        """Suspends gradient reduction for all prepared models."""
        return no_sync(self.gossip)

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Runs the backward pass and records the loss.

        Raises:
            ConfigError: An elastic member is training on data that was not sharded.
        """
        if self._unsharded_batch and not self._own_batch:
            raise ConfigError(
                "a loop over a data loader started in evaluation mode or under no_grad(), so it yields the "
                "same batches on all elastic members; call model.train() before the training loop, and "
                "evaluate inside `with accelerator.averaged_model():`"
            )
        self._own_batch = False
        self._backward_passes += 1
        if self.gossip and self.gossip.active:
            self.gossip.attach(*self._optimizers)
            self.gossip.log_loss(loss)
        super().backward(loss, **kwargs)

    def join_uneven_inputs(self, *args: Any, **kwargs: Any) -> Any:
        """Raises ConfigError, because this method only works on DDP wrappers."""
        raise ConfigError("join_uneven_inputs() requires DDP; remove it and keep even_batches=True")

    def gather_for_metrics(self, *args: Any, **kwargs: Any) -> Any:
        """Gathers values from all processes, and warns if they come from evaluating the local models."""
        if self.gossip and not any(model.training for model in self._trained_models):
            self.gossip.warn_if_local(
                "each peer is evaluating its local model; evaluate inside `with accelerator.averaged_model():`"
            )
        return super().gather_for_metrics(*args, **kwargs)

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Sends the values and the ``gossip/*`` metrics to all trackers."""
        metrics = self.gossip.logger_metrics() if self.gossip and self.gossip.active else {}
        super().log({**metrics, **values}, *args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Collective: saves the averaged model."""
        with self._saving("save_model()"):
            super().save_model(*args, **kwargs)

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Collective: saves a regular checkpoint of the averaged model, and per-peer state inside it."""
        with self._saving("save_state()"):
            directory = super().save_state(*args, **kwargs)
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
            with averaged(self.gossip if self.gossip and self.gossip.has_peer_state else None):
                yield
        except PeerLostError as error:
            error.args = (f"{error}; check that all processes call {method}, not only the main process",)
            raise

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        """Collective: loads a checkpoint. After the first step, all peers get its averaged model."""
        directories: list[str] = []  # Accelerate may choose the directory itself
        with self.register_load_state_pre_hook(lambda _, directory: directories.append(directory)):
            super().load_state(*args, **kwargs)
        if self.gossip and self.gossip.active:
            self._register_state(self.gossip)
            self.gossip.load_peer_state(Path(directories[0], PEER_STATE))

    def free_memory(self, *objects: Any) -> Any:
        """Collective: finishes the run and releases the prepared objects."""
        self._finish()
        self.gossip = None
        return super().free_memory(*objects)

    def end_training(self) -> None:
        """Collective: replaces the models with their averages, and closes the run and the trackers."""
        self._finish()
        super().end_training()

    def _finish(self) -> None:
        if self.gossip:
            self.gossip.finish()
        self._trained_models, self._joined_models = [], 0


def settings_for(accelerator: Accelerator, settings: Mapping[str, Any] | None) -> dict[str, Any]:
    """Adds the accelerator's DDP options to ``settings``. Raises ConfigError for unsupported options."""
    kind = accelerator.distributed_type.value
    parallelism = accelerator.parallelism_config
    if parallelism and parallelism.total_size > parallelism.dp_replicate_size:
        kind = "parallelism_config"
    if kind != "NO" and not kind.startswith("MULTI_"):
        raise ConfigError(
            f"this integration replaces DDP and cannot be combined with {kind}; disable it, or use FSDP2 "
            "with gossamer.join(node_group=...) in a plain PyTorch loop"
        )
    result = dict(settings or {})
    if ddp := accelerator.ddp_handler:
        if ddp.comm_hook != DDPCommunicationHookType.NO:
            raise ConfigError("comm_hook requires DDP; use Gossamer's 'compression' setting instead")
        result.setdefault("broadcast_buffers", ddp.broadcast_buffers is not False)
    return result


def divide_data(
    gossip: FrameworkGossip,
    accelerator: Accelerator,
    loader: Any,
    accumulation_steps: Callable[[], int],
    select: Selector | None = None,
) -> bool:
    """Gives an elastic member its own part of a data loader. See ``shard_in_place()`` for ``select``.

    Returns:
        Whether the loader had to be sharded, unlike one that samples at random.
    """
    base = getattr(loader, "base_dataloader", loader)
    # A dispatcher fetches the batches of all processes from one loader.
    dispatches = isinstance(loader, DataLoaderDispatcher) and not loader.split_batches
    fetches = accelerator.num_processes if dispatches else 1
    if not (shard := gossip.divide_data(base, lambda: fetches * accumulation_steps())):
        return False
    if not isinstance(base, DataLoader):
        raise ConfigError(
            f"cannot shard a {type(base).__name__} between elastic members; use a DataLoader, or give each "
            "member its own data and add the setting shard_data=False"
        )
    shard_in_place(base, shard, select)
    return True


def check_data_loader(gossip: FrameworkGossip | None, loader: Any) -> None:
    """Warns if rank 0 broadcasts every batch, which is the default for iterable data sets."""
    if gossip and isinstance(loader, DataLoaderDispatcher) and loader.state.num_processes > 1:
        gossip.warn_about_barrier("dispatching batches from rank 0", "set dispatch_batches=False")
