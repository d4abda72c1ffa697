"""Gives the arguments of DistributedDataParallel their meaning, for the wrapper and the frameworks."""

import contextlib
import inspect
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .._comm.header import BufferPacking
from .._comm.local_group import UNNAMED_COLLECTIVE
from .._comm.tensors import checksum
from .._runtime.errors import ConfigError
from .averaged_state import AveragedState
from .buffers import broadcast_buffers
from .gossip import Gossip
from .step_state import Phase

# The arguments after `module` in the installed release, in their order.
DDP_DEFAULTS = {
    name: parameter.default
    for name, parameter in list(inspect.signature(DistributedDataParallel).parameters.items())[1:]
}

# These place the inputs or tune DDP's reducer. They do not change the gradients.
_WITHOUT_EFFECT_ON_GRADIENTS = {
    "batched_grad_copy",
    "check_reduction",
    "delay_all_reduce_named_params",
    "device_ids",
    "dim",
    "find_unused_parameters",
    "gradient_as_bucket_view",
    "lazy_bucket_allocation",
    "output_device",
    "param_to_hook_all_reduce",
    "skip_all_reduce_unused_params",
    "static_graph",
}

_FORWARD_REMEDY = (
    "as with DDP, forward() broadcasts the buffers, so if only some ranks make this call, for example to "
    "repeat a batch after an out-of-memory error, pass forward_sync_buffers=False, or evaluate with "
    "model.module"
)


class DdpGossip(Gossip):
    """A peer that accepts the keyword arguments of both ``Gossip`` and DistributedDataParallel.

    Args:
        model: The model, already on its device.
        arguments: The keyword arguments.
        broadcasts_in_forward: Whether the caller can run ``broadcast_buffers()`` before forward passes.

    Attributes:
        syncs_buffers: Whether the arguments ask for rank 0's buffers in every step.
        forward_buffers: The buffers for ``broadcast_buffers()``, or None if it is not needed.
        sync_requests: Which backward passes reduce.
        backward_hooks: Observes these passes.
    """

    def __init__(
        self, model: nn.Module, arguments: Mapping[str, Any], broadcasts_in_forward: bool = False
    ) -> None:
        settings = {k: v for k, v in arguments.items() if k not in _WITHOUT_EFFECT_ON_GRADIENTS}
        self._init_sync = settings.pop("init_sync", True)
        self._broadcasts_in_forward = broadcasts_in_forward
        in_every_step = settings.pop("forward_sync_buffers", None)
        if in_every_step is not None:
            settings["broadcast_buffers"] = in_every_step
        self.syncs_buffers = settings.get("broadcast_buffers") is not False
        self._syncs_initial_buffers = self._init_sync and (self.syncs_buffers or in_every_step is not None)
        _translate_reducer_arguments(settings)
        super().__init__(model, **settings)
        self.sync_requests = self._step.sync.requests
        self.backward_hooks = self._steps.backward
        self._averaged_state = AveragedState(self._comm.flat.model)
        self._averaged_state_after: int | None = None  # the steps that this process had taken
        self._checks.local_model.exports_average = self._averaged_state.covers
        self._peer.cleanup.callback(self._averaged_state.clear)
        self.forward_buffers: BufferPacking | None = None
        if self._broadcasts_in_forward and self._reduces_exactly() and self.world_size > 1:
            packing = BufferPacking(self._comm.flat.model)
            if packing.size:
                self.forward_buffers = packing
                # The processes of a node do not learn the names of each other's collectives.
                for call in "forward()", UNNAMED_COLLECTIVE:
                    self._peer.mismatch_remedies[call] = _FORWARD_REMEDY

    def _start(self, init_sync: bool) -> None:
        before = []
        if not self._init_sync:
            before = list(map(checksum, self.model.parameters()))
        super()._start(init_sync)
        if before and self.step == 0 and before != list(map(checksum, self.model.parameters())):
            raise ConfigError(
                f"init_sync=False needs equal parameters on all ranks, but those of rank {self.rank} differ "
                "from rank 0's; remove the argument"
            )

    def _reduces_exactly(self) -> bool:
        return self._comm.header is not None or self.in_exact_start

    @property
    def is_averaged(self) -> bool:
        """Whether the script is inside ``averaged_model()``."""
        return self._replica.is_averaged

    @property
    def is_accumulating(self) -> bool:
        """Whether ``gradient_accumulation_steps`` has put off the reduction of the last backward pass."""
        return self._step.state.phase is Phase.DEFERRED

    def broadcast_buffers(self) -> None:
        """Collective while gradients are all-reduced: copies rank 0's buffers to all processes."""
        if self.forward_buffers and self.active and self._reduces_exactly():
            with self._peer.calling("forward()"):
                broadcast_buffers(self._comm, self.forward_buffers, _FORWARD_REMEDY)

    def average_state_dict(self) -> None:
        """Collective: makes the model's ``state_dict()`` return the averaged model. Training is unaffected.

        It does nothing where a collective would affect it: in the iterations of an asynchronous or elastic
        loop, whose peers would have to meet in one step, and in the setup of a peer that joins late.
        """
        run, taken = self._comm.run, self._step.taken
        if not (self.active and self._comm.has_local_model) or self.in_exact_start or self.is_averaged:
            return
        if self._loop.in_iteration and (run.asynchronous or run.elastic):
            return
        if self.rejoined and not self._loop.has_started:
            return
        if (taken or self.step) and taken != self._averaged_state_after:
            self.forget_averaged_state_dict()
            self._averaged_state_after = taken
            self._averaged_state.capture(self.averaged_model)

    def forget_averaged_state_dict(self) -> None:
        """Undoes ``average_state_dict()``, and frees its copy. Call it when training goes on.

        Raises:
            ConfigError: The script has written to that copy, so the forward pass has missed the change.
        """
        if self._averaged_state.writes():
            raise ConfigError(
                "the script has written to a tensor of state_dict() after wait_for_everyone(), where it is a "
                "copy of the averaged model; change the parameter itself, or call load_state_dict()"
            )
        self._averaged_state.clear()
        self._averaged_state_after = None

    def training_passes(self) -> contextlib.AbstractContextManager[None]:
        """Declares that the backward passes inside the block are for training, and that no others are."""
        return self.sync_requests.marked()

    def leave_accumulation_to_no_sync(self) -> None:
        """Declares that each pass of this step that is not under ``no_sync()`` ends the accumulation."""
        self._step.state.declared_passes = 1

    def before_training_forward(self) -> None:
        """Call where DDP's ``forward()`` would run. The model's own may be compiled, or may not be called."""
        if self.active and not self.is_averaged:
            self._buffers.before_forward(is_training=True)

    def finish(self) -> None:
        """Like ``Gossip.finish()``.

        A run that ends in its exact start keeps rank 0's buffers, as with DDP.
        """
        for tensor, value in self._averaged_state.writes():
            tensor.detach().copy_(value)
        self._averaged_state.clear()
        if self.in_exact_start and self.syncs_buffers:
            self.broadcast_buffers()
        super().finish()


def _translate_reducer_arguments(settings: dict[str, Any]) -> None:
    """Replaces DDP's remaining arguments with Gossamer's. Raises ConfigError for those that have none."""
    group, mesh = settings.pop("process_group", None), settings.pop("device_mesh", None)
    for name, value in ("process_group", group), ("device_mesh", mesh):
        if value is not None and value.size() != dist.get_world_size():
            raise ConfigError(f"{name} must contain all processes; use node_group to group them by node")
    size, sizes = settings.pop("bucket_cap_mb", None), settings.pop("bucket_cap_mb_list", None)
    if settings.get("overlap") == "layerwise":  # nothing else sends buckets
        if sizes:
            raise ConfigError("all buckets have the same size; replace bucket_cap_mb_list with bucket_cap_mb")
        settings.setdefault("bucket_mib", size)
    if settings.pop("mixed_precision", None) is not None:
        raise ConfigError("mixed_precision requires DDP; use torch.autocast instead")
    for name in (settings.keys() & DDP_DEFAULTS.keys()) - {"broadcast_buffers"}:
        if settings.pop(name) is not DDP_DEFAULTS[name]:  # added by a later release of PyTorch
            raise ConfigError(f"this version of Gossamer does not know DDP's argument {name}; remove it")
