"""Completes the clipping of a gradient spike one step late, so that the host never waits for a GPU.

The right factor for a spike depends on whether the other peers share it, and only the host can ask them. The
device therefore clips a spike by its own norm, and keeps a copy. In the next step, the host has the sketch,
and learns the right factor. The missing multiple of the copy, the *remainder*, is added to that step's
gradient after it has been clipped. The remainder of a run's last step is never applied.
"""

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.gpu_memory import explaining_shortage
from .._comm.measures import GradientTable
from .._core import Clipping, ClippingCall
from .estimator import Estimator, HostCopies

DECISION_SIZE = 3  # the fields of ClippingDecision in kernels/device/clipping_kernels.h
_FACTOR, _IS_SPIKE = -2, -1  # their positions at the end of a measurement

# Until the statistics of so many calls have arrived, any gradient that needs clipping counts as a spike.
_FIRST_CALLS = 4
_LATE = "late/"  # tells the calls of the previous step from those of the current one


@dataclasses.dataclass
class _Call:
    """A clipping call whose sketch has yet to be offered in the next step."""

    name: str
    max_norm: float
    measurement: Tensor  # the sketch and the decision, on their way to the host
    indices: list[int]  # of the parameters whose gradients the device has saved if they were a spike
    unapplied: set[int]  # those whose clipped gradients still await their update
    applied: set[int]  # those that have had it; only they can get a remainder

    @property
    def is_spike(self) -> bool:
        return bool(self.measurement[_IS_SPIKE])


class _Remainder(NamedTuple):
    weight: float  # multiplies the saved gradient
    spike_share: float  # for the multipliers of the update that applies it


def settle(comm: Communicator, name: str, max_norm: float, measurement: Tensor) -> Clipping:
    """Offers a sketch to the other peers. Waits for theirs if the decision that follows it is a spike."""
    values = measurement.numpy()
    with comm.peer.guard():
        return comm.rule.settle_clipping(
            name, max_norm, values[:-DECISION_SIZE], tuple(values[-DECISION_SIZE:].tolist())
        )


class LateSpikes(Estimator):
    """Keeps the clipping calls of the previous step, and the remainders that no update has applied yet.

    Peers may differ in whether they settle a call late, as after one has returned to the run. Each therefore
    answers under both names, so that none waits for an offer that will not come.

    Args:
        comm: The peer's communicator.
        copies: Has made the measurements.
    """

    def __init__(self, comm: Communicator, copies: HostCopies) -> None:
        self._comm = comm
        self._copies = copies
        self._saved: Tensor | None = None  # has the layout of the model's vector
        self._forget()

    def _forget(self) -> None:
        self._counts: dict[str, int] = {}  # of the earlier calls with each name, up to _FIRST_CALLS
        self._previous: list[_Call] = []
        self._current: list[_Call] = []
        self._offered: set[str] = set()  # the names of the previous step's calls that this one has settled
        self._remainders: dict[int, _Remainder] = {}  # by the index of the parameter

    def reserve(self) -> None:
        """Allocates the copy of a spike on a GPU, whose memory must not run out only after the warm-up."""
        if self._saved is None and self._comm.cuda_device is not None:
            with explaining_shortage(self._comm, "the 2 bytes per parameter that clipping needs"):
                self._buffer()

    def can_defer(self, call: ClippingCall, gradients: Mapping[int, Tensor]) -> bool:
        """Returns whether ``defer()`` accepts a call. There is room for only one copy of each gradient."""
        if not call.may_settle_late or self._counts.get(call.name, 0) < _FIRST_CALLS:
            return False
        if any(not gradients.keys().isdisjoint(earlier.indices) for earlier in self._current):
            return False
        return not any([gradient.is_sparse for gradient in gradients.values()])

    def defer(
        self, call: ClippingCall, table: GradientTable, decision: Tensor, measurement: Tensor
    ) -> dict[int, tuple[Tensor, float]]:
        """Saves the gradients if they are a spike. Call it before they are scaled.

        Returns:
            By the index of a parameter, a tensor to add to its scaled gradient, and the weight of that.
        """
        with self._comm.peer.guard():
            self._comm.rule.decline_clipping(call.name)
        self._record(call, measurement, table.indices)
        additions = {}
        for index in self._remainders.keys() & table.indices:
            weight, spike_share = self._remainders[index]
            additions[index] = self._saved_gradient(index).clone(), weight
            self._comm.statistics.add_spike([index], spike_share)
        table.save_spike(decision, self._buffer())
        return additions

    def note_settled(self, call: ClippingCall, measurement: Tensor) -> None:
        """Takes a call that was not deferred, once the other peers have answered it."""
        if call.may_settle_late:
            measurement[_IS_SPIKE] = 0
            self._record(call, measurement, [])

    def _record(self, call: ClippingCall, measurement: Tensor, indices: list[int]) -> None:
        name = call.name
        self._settle_previous()
        if name not in self._offered:
            with self._comm.peer.guard():
                self._comm.rule.decline_clipping(_LATE + name)
        self._counts[name] = min(self._counts.get(name, 0) + 1, _FIRST_CALLS)
        self._current.append(_Call(name, call.max_norm, measurement, indices, set(indices), set()))

    def _settle_previous(self) -> None:
        if not self._previous:
            return
        self._copies.wait_for_previous_step()
        while self._previous:
            call = self._previous.pop(0)
            self._offered.add(call.name)
            result = settle(self._comm, _LATE + call.name, call.max_norm, call.measurement)
            if result.spike_share is None:
                continue
            self._drop_remainders(call.indices)  # the spike has overwritten their gradients
            remainder = _Remainder(result.factor - call.measurement[_FACTOR].item(), result.spike_share)
            self._remainders.update(dict.fromkeys(call.applied, remainder))

    def mark_applied(self, indices: Collection[int], is_late: bool) -> None:
        """Call when these parameters are updated. A late update belongs to the step that has ended."""
        for call in self._previous if is_late else self._current:
            applied = call.unapplied.intersection(indices)
            call.unapplied -= applied
            call.applied |= applied
            self._drop_remainders(applied)

    def mark_discarded(self, indices: Collection[int]) -> None:
        """Call when the script has cleared the gradients of these parameters."""
        for call in self._current:
            call.unapplied.difference_update(indices)

    def _drop_remainders(self, indices: Iterable[int]) -> None:
        if self._remainders:
            for index in indices:
                self._remainders.pop(index, None)

    def _buffer(self) -> Tensor:
        if self._saved is None:  # the rounding error is far below the error of the sketches
            flat = self._comm.flat
            device = "cpu" if self._comm.stages_on_host else flat.device
            self._saved = torch.empty(flat.offsets[-1], dtype=torch.bfloat16, device=device)
        return self._saved

    def _saved_gradient(self, index: int) -> Tensor:
        flat = self._comm.flat
        return self._buffer().as_strided(*flat.orders[index], flat.offsets[index])

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        if is_behind:  # the model that this process receives already includes them
            self._remainders.clear()

    def end_step(self) -> None:
        self._settle_previous()
        self._previous, self._current = self._current, []
        self._offered.clear()

    def state_dict(self) -> dict[str, Any]:
        self._copies.wait()
        needed = set(self._remainders)
        for call in *self._previous, *self._current:
            if call.is_spike:
                needed.update(call.indices)
        return {
            "counts": dict(self._counts),
            "previous": list(map(_save_call, self._previous)),
            "current": list(map(_save_call, self._current)),
            "remainders": [(index, *remainder) for index, remainder in sorted(self._remainders.items())],
            "gradients": [(index, self._saved_gradient(index).clone()) for index in sorted(needed)],
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._forget()
        if not (own and state):
            return
        self._counts = dict(state["counts"])
        self._previous = [_load_call(*saved) for saved in state["previous"]]
        self._current = [_load_call(*saved) for saved in state["current"]]
        self._remainders = {index: _Remainder(*fields) for index, *fields in state["remainders"]}
        for index, gradient in state["gradients"]:
            self._saved_gradient(index).copy_(gradient)


def _save_call(call: _Call) -> tuple[Any, ...]:
    parameters = call.indices, sorted(call.unapplied), sorted(call.applied)
    return call.name, call.max_norm, call.measurement, *parameters


def _load_call(
    name: str,
    max_norm: float,
    measurement: Tensor,
    indices: list[int],
    unapplied: list[int],
    applied: list[int],
) -> _Call:
    return _Call(name, max_norm, measurement.to("cpu", copy=True), indices, set(unapplied), set(applied))
