"""Keeps a script's setup code from overwriting the progress of an elastic run."""

import contextlib
import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.optim import Optimizer

from ._backup import Snapshot
from ._communicator import Communicator
from ._core import StateSource
from ._hooks import OptimizerSet
from ._replica import Anchor, Replica
from ._serialization import decode, encode
from ._state import TrainingState
from ._tensors import checksum


class ProgressGuard:
    """Detects changes to received or resumed state until training starts.

    A restarted process runs the whole script again, including code that initializes or loads the weights
    after ``join()``. Writes to a tensor cannot be intercepted, so they are detected afterwards. Buffers and
    registered objects do not count, because a forward pass or a data loader advances them.
    """

    def __init__(
        self,
        comm: Communicator,
        replica: Replica,
        anchor: Anchor,
        state: TrainingState,
        optimizers: OptimizerSet,
    ) -> None:
        self._comm, self._replica, self._anchor = comm, replica, anchor
        self._state, self._optimizers = state, optimizers
        self._watching = False
        self._hooks = contextlib.ExitStack()
        self._modules: set[int] = set()
        self._outermost: nn.Module | None = None  # of the forward pass in progress
        self._checked_forward = False
        self._snapshot: Snapshot | None = None
        self._encoded: Any = None
        self._indices: dict[str, int] = {}  # of the tensors in the snapshot
        self._weights: list[int] = []
        self._moments: dict[Optimizer, list[int]] = {}
        self._groups: dict[Optimizer, list[dict[str, Any]]] = {}
        comm.peer.cleanup.callback(self.release)

    @property
    def undoes_changes(self) -> bool:
        return self._snapshot is not None

    def watch(self) -> None:
        """Warns about later changes to the current state, but keeps them."""
        self.release()
        self._watching = True
        self._accept_state()
        self._modules = {id(module) for module in self._comm.flat.model.modules()}
        # Hooks on the modules themselves would remain in copies of the model.
        self._hooks.enter_context(register_module_forward_pre_hook(self._before_forward))
        self._hooks.enter_context(register_module_forward_hook(self._after_forward, always_call=True))
        for parameter in self._comm.flat.parameters:
            if parameter.requires_grad:
                self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._on_gradient))

    def protect(self) -> None:
        """Copies the current state, in order to undo later changes."""
        self.watch()
        tensors: dict[str, Tensor] = {}
        self._encoded = encode(self._state.collect(), "state", tensors)
        self._indices = {name: index for index, name in enumerate(tensors)}
        self._snapshot = Snapshot(list(tensors.values()))

    def watch_optimizers(self) -> None:
        """Call after attaching an optimizer, which loads its state."""
        for optimizer in self._optimizers.attached if self._watching else ():
            if optimizer not in self._moments:
                self._moments[optimizer] = _state_checksums(optimizer)
                self._groups[optimizer] = optimizer.param_groups

    def check(self) -> None:
        """Undoes or reports changes to the weights or an optimizer's state. Collective within a node."""
        if self._watching:
            node, changed = self._comm.node, self._changed()
            if any(node.all_gather(changed)) if node else changed:
                self._handle_changes()
            self._ignore_loads()

    def keep_changes(self) -> None:
        """Frees the copy, so that changes only cause a warning."""
        if self._snapshot:
            self._snapshot.close()
        self._snapshot = self._encoded = None

    def release(self) -> None:
        """Stops watching."""
        self.keep_changes()
        self._hooks.close()
        self._watching = self._checked_forward = False
        self._outermost, self._moments, self._groups = None, {}, {}

    def _before_forward(self, module: nn.Module, _: object) -> None:
        # Checking here saves the first gradient. A compiled model is checked only at its first step.
        if torch.compiler.is_compiling() or not torch.is_grad_enabled():
            return
        if self._outermost is None and id(module) in self._modules and not self._replica.is_averaged:
            if self._changed():  # not collective, because one process may run the model alone
                self._handle_changes()
            self._outermost, self._checked_forward = module, True

    def _after_forward(self, module: nn.Module, *_: object) -> None:
        # A module may change its own weights, as Embedding does with max_norm. Keep watching, because this
        # may have been a dry run during setup.
        if not torch.compiler.is_compiling() and module is self._outermost:
            self._outermost, self._weights = None, self._weight_checksums()

    def _on_gradient(self, _: Tensor) -> None:
        if self._checked_forward:
            self._ignore_loads()
            self.release()

    def _ignore_loads(self) -> None:
        if self._snapshot:  # the weights are unchanged, and a joining peer could not re-anchor
            self._anchor.clear()

    def _changed(self) -> bool:
        return self._weights != self._weight_checksums() or any(
            _state_checksums(optimizer) != saved for optimizer, saved in self._moments.items()
        )

    def _accept_state(self) -> None:
        self._weights, self._moments = self._weight_checksums(), {}
        self._groups = {optimizer: optimizer.param_groups for optimizer in self._state.preloaded}
        self.watch_optimizers()

    def _handle_changes(self) -> None:
        if self._snapshot:
            self._restore(self._snapshot)
            outcome = "so the changes were undone; initialize them before join()"
        else:
            outcome = (
                "and training continues with the changes; if they are an initialization, which discards the "
                "progress, stop the run before it saves, and initialize before join()"
            )
        self._accept_state()
        warnings.warn(
            "the script changed the weights or the optimizer state after this process had loaded the state of "
            f"step {self._comm.peer.worker.steps}, {outcome}, or only if gossip.step == 0",
            stacklevel=2,
        )

    def _restore(self, snapshot: Snapshot) -> None:
        def read(entry: Any) -> Any:
            return decode(entry, lambda name: snapshot.read(self._indices[name]))

        # Keep hyperparameters, unless the optimizer's load_state_dict() has replaced them with its state.
        kept = {
            optimizer: [dict(group) for group in groups]
            for optimizer, groups in self._groups.items()
            if optimizer.param_groups is groups
        }
        # Model tensors stay encoded, so that they are read one at a time.
        state = {key: dict(value[1]) if key == "model" else read(value) for key, value in self._encoded[1]}
        # This source also clears the gradients, which belong to the discarded weights.
        self._state.restore({**state, "user": self._state.user_values}, StateSource.PEER, read)
        self._state.advance_schedulers()
        for optimizer, groups in kept.items():
            for group, values in zip(optimizer.param_groups, groups, strict=True):
                group.update(values)
        self._comm.flat.write()
        self._comm.push_model()

    def _weight_checksums(self) -> list[int]:
        flat = self._comm.flat
        return [checksum(parameter) for parameter in (*flat.parameters, *flat.frozen.values())]


def _state_checksums(optimizer: Optimizer) -> list[int]:
    tensors: dict[str, Tensor] = {}
    encode(optimizer.state_dict()["state"], "state", tensors)
    return [checksum(tensor) for tensor in tensors.values()]
