"""Gives all processes rank 0's buffers when DDP does, which is before the forward pass after a reduction."""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.forward_calls import ForwardCalls, entry_points
from .._comm.header import BufferPacking
from .._comm.tensors import is_capturing
from .._runtime.errors import Error
from .._state.local_hook import add_local_hook


def broadcast_buffers(comm: Communicator, packing: BufferPacking, remedy: str) -> None:
    """Collective: copies rank 0's buffers to all processes. ``remedy`` is added to any error."""
    vector = torch.zeros(packing.size, dtype=torch.int16, device=comm.flat.device)
    if comm.rank == 0:
        packing.write(vector)
    try:
        comm.broadcast_tensor(vector, 0)
    except Error as error:
        if remedy not in str(error):
            error.args = (f"{error}; {remedy}",)
        raise
    if comm.rank != 0:
        packing.read(vector)


class _BufferChanges:
    """Finds the buffers that the script changes. Versions alone would miss writes through ``.data``."""

    def __init__(self, packing: BufferPacking, device: torch.device) -> None:
        self._packing = packing
        self._device = device
        self._tensors = packing.buffers()
        self._versions = [None if tensor is None else tensor._version for tensor in self._tensors]
        self._values = self._pack()

    def changed(self) -> set[int]:
        changed = set()
        for index, tensor in enumerate(self._packing.buffers()):
            if tensor is None:
                continue
            if tensor is not self._tensors[index] or tensor._version != self._versions[index]:
                changed.add(index)
        values = self._pack()
        if not torch.equal(values, self._values):
            pairs = zip(self._packing.contents(values), self._packing.contents(self._values), strict=True)
            equal = torch.stack([(new == old).all() for new, old in pairs]).tolist()
            changed.update(index for index, is_equal in enumerate(equal) if not is_equal)
        return {index for index in changed if self._tensors[index] is not None}

    def _pack(self) -> Tensor:
        vector = torch.zeros(self._packing.size, dtype=torch.int16, device=self._device)
        self._packing.write(vector)
        return vector


class BufferSync:
    """Holds back the buffers that arrive with the gradients until the next forward pass.

    Until then the script sees its own buffers, as under DDP, and may sum up a counter, for example. If it
    leaves them alone, the values from the reduction are still rank 0's. Applying them needs no collective, so
    the ranks may run different numbers of forward passes. Only if the script changes a buffer do all ranks
    take part in a broadcast.

    Args:
        comm: The peer's communicator.
        model: The module that the script calls.
        enabled: Whether reductions carry buffers.
    """

    _REMEDY = (
        "the script changes buffers between backward() and the next forward(), which then broadcasts rank "
        "0's, as with DDP; change them on all ranks, or pass broadcast_buffers=False"
    )

    def __init__(self, comm: Communicator, model: nn.Module, enabled: bool) -> None:
        self._comm = comm
        self._model = model
        self._packing = BufferPacking(comm.flat.model)  # the layout that a GradientHeader has
        self._received: Tensor | None = None  # rank 0's buffers at the last reduction, until they are applied
        self._changes: _BufferChanges | None = None  # from that reduction until the next forward pass
        self._changed: set[int] = set()  # by the script during that time, so that a broadcast is due
        self._has_seen_forward = False  # in the current step
        self._last_forward_in_eval = False  # whether the last pass with gradients ran in eval() mode
        self._trains_in_eval = False  # whether that was so at the last reduction, as with a frozen BatchNorm
        self._needs_hooks = enabled and comm.world_size > 1 and any(True for _ in model.buffers())
        self._pauses = 0  # the depth of paused()
        self._forward_calls = comm.forward_calls
        if model is not comm.flat.model:  # the broadcast of a node's DDP would count as a change
            self._forward_calls = ForwardCalls(model, comm.flat.device, comm.peer.cleanup)
        self._hooks = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        self._add_hooks()

    def receive(self, vector: Tensor) -> None:
        """Takes the buffers that a reduction has carried."""
        self._trains_in_eval = self._last_forward_in_eval
        self._received = vector
        self._changes = None
        self._changed.clear()
        if self._has_seen_forward:
            self._changes = _BufferChanges(self._packing, self._comm.flat.device)
        else:  # hooks see neither compiled code nor other methods of the model, so this is the last chance
            self.apply_received()

    def before_forward(self, is_training: bool) -> None:
        """Call before a forward pass. Only one for training may be a collective, because all ranks run it."""
        if is_capturing(self._comm.flat.device):
            return
        self._has_seen_forward = True
        if is_training:
            self.synchronize()
        else:
            self.apply_received()

    def apply_received(self) -> None:
        """Applies the received values without a collective, and stops watching for changes."""
        self._changed = self._all_changes()
        self._changes = None
        if self._received is not None and self._comm.rank != 0:
            self._packing.read(self._received, kept=self._changed)
        self._received = None

    def synchronize(self) -> None:
        """Gives this process rank 0's current buffers. It is a collective if the script has changed any."""
        self.apply_received()
        if not self._changed:
            return
        self._changed.clear()
        # Rank 0 may be absent from an elastic run, and under gossip the buffers stay local.
        if self._comm.sync_mode.reduces_in_backward and not self._comm.run.elastic:
            with self._comm.peer.calling("forward()"):
                broadcast_buffers(self._comm, self._packing, self._REMEDY)

    def state_dict(self) -> dict[str, Any]:
        """A checkpoint between two steps holds this process's own buffers, and what is waiting for them."""
        return {"received": self._received, "changed": sorted(self._all_changes())}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._received = None
        self._changes = None
        self._changed.clear()
        if not own:
            return
        self._changed.update(state["changed"])
        if state["received"] is not None and len(state["received"]) == self._packing.size:
            self._received = state["received"].to(self._comm.flat.device)
            self._changes = _BufferChanges(self._packing, self._comm.flat.device)

    def end_step(self) -> None:
        self._has_seen_forward = False
        if self._needs_hooks and self._received is None and not self._comm.sync_mode.reduces_in_backward:
            self._needs_hooks = False
            self._hooks.close()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Removes the hooks, so that they neither act in evaluations nor get into exported models."""
        self._hooks.close()
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1
            self._add_hooks()

    def _all_changes(self) -> set[int]:
        if self._changes is None:
            return self._changed
        return self._changed | self._changes.changed()

    def _add_hooks(self) -> None:
        if self._pauses or not (self._needs_hooks and self._comm.peer.active):
            return
        self._hooks.enter_context(self._forward_calls.observed_by(self._forward_hook))
        for module in entry_points(self._model):
            # Loaded values need no broadcast, and a single rank may load others to evaluate them.
            hook = add_local_hook(module.register_load_state_dict_pre_hook, lambda *_: self.apply_received())
            self._hooks.enter_context(hook)

    def _forward_hook(self, module: nn.Module, _: object) -> None:
        if torch.is_grad_enabled():
            self._last_forward_in_eval = not module.training
        self.before_forward(torch.is_grad_enabled() and (module.training or self._trains_in_eval))
