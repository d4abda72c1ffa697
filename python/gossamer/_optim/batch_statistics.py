"""Statistics of the combined batch of all peers.

The C++ ``UpdateRule`` makes the estimates and decides how to clip. This module measures the local values and
applies the result on the device. See runtime/worker/update/combined_batch.h.
"""

import inspect
import math
from collections.abc import Collection
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.measures import GradientTable, local_parts, upload
from .._comm.node import Node
from .._comm.tensors import start_download
from .._core import ClippingCall, StatisticCall, UpdateRule
from .._runtime.errors import ConfigError
from .estimator import HostCopies
from .late_spikes import DECISION_SIZE, LateSpikes, settle
from .lr_scale import LrScale
from .mean_norm import MeanNorm


class Clipping(NamedTuple):
    """The result of ``BatchStatistics.clip()``."""

    norm: Tensor
    indices: Collection[int] = ()  # of the parameters whose local gradients were scaled by ``factor``
    factor: Tensor | float = 1.0
    extended: Collection[int] = ()  # of those to which the remainder of an earlier spike was added afterwards


class Mean(NamedTuple):
    """The result of ``BatchStatistics.mean()``."""

    value: Tensor
    name: str
    call: str  # also tells the position among the step's calls with that name


def _evaluate(pieces: Tensor, own: Tensor) -> Tensor:
    """Evaluates a piecewise linear estimate at this peer's value, without waiting for the device.

    Each row of ``pieces`` has a start, a slope and an offset. This mirrors the C++ ``Estimate::at()``.
    """
    index = (pieces[1:, 0] <= own).sum(0, keepdim=True)
    _, weight, offset = pieces.index_select(0, index)[0]
    return own * weight + offset


class BatchStatistics:
    """Implements ``Gossip.clip_grad_norm_()`` and ``Gossip.estimate_mean()``.

    Where the processes of a node have to combine their values, only the leader has estimates. They reach the
    others with the same reduction. Processes that hold the whole gradient clip without a collective, so that
    they may skip steps.

    Args:
        comm: The peer's communicator.
        copies: Brings measurements to the host.
        spikes: Lets a call return before its result is known.
        lr_scale: The multipliers of the updates that follow.
        norms: Answers the calls that only measure.
    """

    def __init__(
        self, comm: Communicator, copies: HostCopies, spikes: LateSpikes, lr_scale: LrScale, norms: MeanNorm
    ) -> None:
        self._comm = comm
        self._copies = copies
        self._spikes = spikes
        self._lr_scale = lr_scale
        self._norms = norms

    @property
    def is_exact(self) -> bool:
        """Whether the gradients of the current step cover the combined batch, and need no estimates."""
        return self._comm.rule.has_exact_gradients

    def mean(self, value: Tensor, name: str) -> Mean:
        """Returns the mean of a number over all processes, on the device of ``value``."""
        comm = self._comm
        call = comm.rule.begin_mean(name, comm.peer.evaluating)
        device = value.device
        if comm.node:
            device = comm.flat.device
        own = value.detach().to(device, torch.float32, non_blocking=device.type == "cuda").reshape(1)
        own, pieces = _with_estimate(own, call, comm.node)
        if call.needs_value:
            self._observe(call, own)
        if call.is_exact:
            mean = comm.average_statistic(own)[0]
        else:
            mean = _evaluate(pieces, own[0])
        return Mean(mean.to(value.device), name, call.name)

    def validate_clipping(self, parameters: list[Tensor], norm_type: float) -> list[int]:
        """Returns the indices for ``clip()``. Raises ConfigError if it does not support these arguments."""
        flat = self._comm.flat
        indices = flat.positions(parameters)
        has_others = len(indices) < len(parameters)
        if has_others and any(id(p) not in flat.index and p.grad is not None for p in parameters):
            raise ConfigError(
                "clip_grad_norm_() got a parameter that is not in the joined model; add it before "
                "joining, or call PyTorch's function a second time, with only the parameters outside it"
            )
        if norm_type != 2 and (self._comm.exchange.in_exact_start or not self.is_exact):
            raise ConfigError(
                f"norm_type={norm_type} needs the averaged gradient, which {self._comm.run.algorithm} does "
                "not have at this point; use norm_type=2, or plain all-reduce"
            )
        return indices

    def clip(
        self, indices: list[int], max_norm: float, norm_type: float, *, in_step: bool, has_overflowed: bool
    ) -> Clipping:
        """Clips gradients by the norm of their average over all processes. They must have been reduced.

        Args:
            indices: The result of ``validate_clipping()``.
            max_norm: Infinite if the call only measures the norm.
            norm_type: The order of the norm.
            in_step: False if the gradients are left from a step that has been counted.
            has_overflowed: Whether that was because of an overflow.
        """
        comm = self._comm
        parameters = comm.flat.parameters
        found = [parameters[index].grad for index in indices]
        if comm.flat.sharded:
            found = local_parts(found)
        gradients = {index: grad for index, grad in zip(indices, found, strict=True) if grad is not None}
        trained = [index for index in indices if index in gradients or parameters[index].requires_grad]
        if max_norm == math.inf and self._norms.is_enabled and not self.is_exact:
            return Clipping(self.measure(indices))
        # Such a call must not take the place of the next step's, which the other peers are going to make.
        call = comm.rule.begin_clipping(trained, max_norm, comm.peer.evaluating or has_overflowed)
        if call.may_settle_late:
            self._spikes.reserve()
        if call.is_exact:
            norm = self._clip_as_ddp(indices, gradients, max_norm, norm_type)
            if call.needs_value:
                self._observe(call, norm.float().square().reshape(1))
            return Clipping(norm.to(comm.flat.device))

        table = GradientTable(comm, gradients)
        sketch, decision = self._decide(call, table, gradients)
        measurement = torch.cat([sketch, decision])
        is_deferred = in_step and self._spikes.can_defer(call, gradients)
        if call.watches_spikes and not is_deferred:
            return self._clip_after_waiting(call, table, gradients, measurement)

        measurement = self._copies.start(measurement)
        comm.rule.observe_statistic(call, measurement.numpy()[:-DECISION_SIZE])
        additions = self._spikes.defer(call, table, decision, measurement) if is_deferred else {}
        decision = decision.to(comm.flat.device)
        norm, factor = decision[0], decision[1]
        if max_norm == math.inf:
            return Clipping(norm)
        table.scale(factor)
        with torch.no_grad():
            for index, (saved, weight) in additions.items():
                gradients[index].add_(saved.to(comm.flat.device), alpha=weight)
        return Clipping(norm, gradients.keys(), factor, additions.keys())

    def measure(self, indices: list[int], *, unreduced_in: int = 0) -> Tensor:
        """Returns ``MeanNorm.estimate()`` as a norm. Only shards need a collective, as in PyTorch."""
        node, parameters = self._comm.node, self._comm.flat.parameters
        trained: dict[int, Tensor] = {
            i: parameters[i] for i in indices if parameters[i].grad is not None or parameters[i].requires_grad
        }
        if node and node.shards:
            trained = node.shards.select_owned(trained)
        gradients = [(index, parameter.grad) for index, parameter in trained.items()]
        squared = self._norms.estimate(gradients, unreduced_in=unreduced_in).reshape(1)
        if node and node.shards:
            node.average(squared.mul_(node.size))
        return squared[0].sqrt().float()

    def _decide(
        self, call: ClippingCall, table: GradientTable, gradients: dict[int, Tensor]
    ) -> tuple[Tensor, Tensor]:
        """Returns the sketch of this peer's gradient, and the decision of kernels/clipping.h about it."""
        comm, node = self._comm, self._comm.node
        # Adam's settings for a spike are known only in the next step, so until then it gets a usual gradient.
        spike_norm = math.sqrt(call.spike_limit) if self._lr_scale.adapts_to_spikes() else math.inf
        if table.device.type == "cpu":
            plan = torch.frombuffer(call.plan(spike_norm), dtype=torch.float64)
        else:
            plan = upload(call.plan(spike_norm), torch.float64, table.device)

        if node and node.shards:
            owned = node.shards.select_owned(gradients)
            if len(owned) < len(gradients):
                table = GradientTable(comm, owned)
            sketch = table.sketch(node.local_rank)  # different shards need different directions
            if node.local_rank > 0:
                plan.zero_()
            sums = torch.cat([sketch.double(), plan]).mul_(node.size).to(comm.flat.device)
            node.average(sums)
            sketch, plan = sums.to(table.device).split([len(sketch), len(plan)])
            sketch = sketch.float()
        else:
            sketch = table.sketch(0)

        decision = sketch.new_empty(DECISION_SIZE)
        comm.rule.decide_clipping(plan.data_ptr(), sketch.data_ptr(), decision.data_ptr())
        return sketch, decision

    def _clip_after_waiting(
        self, call: ClippingCall, table: GradientTable, gradients: dict[int, Tensor], measurement: Tensor
    ) -> Clipping:
        """Waits for the device, so that a spike gets its final factor at once."""
        comm = self._comm
        measurement = start_download(measurement)()
        comm.rule.observe_statistic(call, measurement.numpy()[:-DECISION_SIZE])
        result = settle(comm, call.name, call.max_norm, measurement)
        self._spikes.note_settled(call, measurement)
        if result.spike_share is not None:
            comm.statistics.add_spike(list(gradients), result.spike_share)
        norm = torch.full((), result.norm, dtype=torch.float32, device=comm.flat.device)
        if result.factor == 1 or not gradients:
            return Clipping(norm)
        table.scale(norm.new_full((), result.factor))
        return Clipping(norm, gradients.keys(), result.factor)

    def _clip_as_ddp(
        self, indices: list[int], gradients: dict[int, Tensor], max_norm: float, norm_type: float
    ) -> Tensor:
        """Clips averaged gradients with PyTorch's operators, which round as under DDP and do not wait."""
        node = self._comm.node
        if node and node.shards:
            with torch.no_grad():
                return node.shards.clip(gradients, max_norm, norm_type)
        parameters = self._comm.flat.parameters
        # The wrappers may be redirected to this peer.
        measure = inspect.unwrap(nn.utils.get_total_norm)
        scale = inspect.unwrap(nn.utils.clip_grads_with_norm_)
        with torch.no_grad():
            norm: Tensor = measure(list(gradients.values()), norm_type)
            scale([parameters[index] for index in indices], max_norm, norm)
        return norm

    def _observe(self, call: StatisticCall, values: Tensor) -> None:
        if values.is_cpu:
            values = values.clone()  # the rule reads them in the next step, and they may be the script's
        self._comm.rule.observe_statistic(call, self._copies.start(values).numpy())


def _with_estimate(own: Tensor, call: StatisticCall, node: Node | None) -> tuple[Tensor, Tensor]:
    """Returns ``own`` and the estimate on one device, or a node's mean and its leader's estimate."""
    estimate = call.pieces
    if node:
        if node.local_rank > 0:
            estimate = [(0.0, 0.0, 0.0)]
        estimate += [estimate[-1]] * (UpdateRule.MAX_PIECES - len(estimate))  # all need the same size
    pieces = torch.tensor(estimate, dtype=torch.float32, device="cpu")
    pieces = pieces.to(own.device, non_blocking=own.is_cuda)
    if not node:
        return own, pieces
    values = torch.cat([own, pieces.view(-1) * node.size])
    node.average(values)
    return values[: len(own)], values[len(own) :].view_as(pieces)
