"""Predicts the optimizer steps that GradScaler is going to skip."""

from collections.abc import Collection, Hashable
from typing import cast

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from .._comm.communicator import Communicator
from .._comm.measures import are_finite
from .._comm.sync_mode import SyncMode
from .._comm.tensors import is_capturing
from .._optim.optimizer_set import OptimizerSet
from .._runtime.errors import ConfigError
from .._runtime.peer import WorkerHandle
from .step_state import StepState


class OverflowTracker:
    """Maintains ``StepState.overflowed``.

    GradScaler skips ``optimizer.step()`` after an overflow. With local gradients this happens on one peer
    only, whose neighbours would wait for it. A backward pass with non-finite gradients therefore counts as
    the optimizer's turn, and the peer exchanges its unchanged model.

    Args:
        enabled: The argument ``check_overflow`` of ``Gossip``.
    """

    def __init__(
        self, comm: Communicator, state: StepState, optimizers: OptimizerSet, enabled: bool | None
    ) -> None:
        self._comm = comm
        self._flat = comm.flat
        self._state = state
        self._optimizers = optimizers
        self._unchecked: set[int] = set()
        self._hooks: dict[Hashable, RemovableHandle] = {}
        self._enabled = bool(enabled)
        self._waits_for_scaler = False
        if comm.algorithm_mode is SyncMode.ALL_REDUCE:  # all peers skip together
            self._enabled = False
        elif enabled is None and (self._flat.device.type == "cpu" or WorkerHandle.simulated):
            self._enabled = True
        elif enabled is None:  # the check waits for the GPU, but so does a GradScaler
            self._waits_for_scaler = True

    def note_scaler(self) -> None:
        """Call when a GradScaler scales a loss."""
        if self._waits_for_scaler:
            self._enabled = True

    def after_backward(self, indices: Collection[int], are_final: bool) -> list[Hashable]:
        """Returns the optimizers whose turn a backward pass has just ended.

        Args:
            indices: The parameters of that pass.
            are_final: Whether an optimizer could get the gradients as they are.

        Raises:
            ConfigError: A gradient has overflowed, and the algorithm cannot skip a step.
        """
        self._unchecked.update(indices)
        if not (self._enabled and are_final):
            return []
        checked = self._unchecked
        self._unchecked = set()
        overflowed = self._find_overflowed(checked)
        if not overflowed and not self._state.overflowed:
            return []
        if not self._comm.mixes_models:
            raise ConfigError(
                "a gradient is NaN or infinite, and steps cannot be skipped when gradients are compressed "
                "or delayed; use bfloat16 instead of GradScaler, or lower the learning rate"
            )
        if checked and not overflowed:
            self.forget(None)

        owners: dict[Hashable, set[int]] = {}
        for awaited in self._state.turns.awaited():
            owners[awaited] = checked.intersection(self._optimizers.indices(cast(Optimizer, awaited)))
        if not owners:
            owners[None] = checked
        skipped = []
        for optimizer, owned in owners.items():
            if not owned:
                continue
            if not owned & overflowed:
                self.forget(optimizer)
            elif optimizer not in self._state.overflowed:
                self._remember(optimizer, self._flat.parameters[min(owned & overflowed)])
                skipped.append(optimizer)
        return skipped

    def forget(self, optimizer: Hashable) -> None:
        """Call once an optimizer's overflow is no longer part of its gradients, or it has stepped anyway."""
        self._state.overflowed.discard(optimizer)
        if optimizer in self._hooks:
            self._hooks.pop(optimizer).remove()

    def _find_overflowed(self, indices: set[int]) -> set[int]:
        finite = are_finite([self._flat.parameters[index].grad for index in indices])
        overflowed = {index for index, is_finite in zip(indices, finite, strict=True) if not is_finite}
        if self._comm.node and self._flat.sharded:  # each process has seen only its shards
            overflowed = set().union(*self._comm.node.all_gather(overflowed))
        return overflowed

    def _remember(self, optimizer: Hashable, parameter: Tensor) -> None:
        @torch.compiler.disable
        def before_accumulation(_: Tensor) -> None:
            # Until zero_grad() clears the overflow, backward passes accumulate into the same step.
            if not is_capturing(parameter.device) and are_finite([parameter.grad])[0]:
                self.forget(optimizer)

        self._state.overflowed.add(optimizer)
        self._hooks[optimizer] = parameter.register_hook(before_accumulation)
