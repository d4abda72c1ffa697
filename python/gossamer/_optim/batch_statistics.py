"""Statistics of the combined batch of all peers.

The C++ ``UpdateRule`` makes the estimates and decides how to clip. This module measures the local values and
applies the result on the device. See runtime/worker/update/combined_batch.h.
"""

import inspect
import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.measures import sketch_gradients
from .._comm.node import Node
from .._comm.tensors import local, start_download
from .._core import ClippingCall, StatisticCall, UpdateRule
from .._runtime.errors import ConfigError
from .estimator import HostCopies


class Clipping(NamedTuple):
    """The result of ``BatchStatistics.clip()``."""

    norm: Tensor
    indices: list[int]  # of the parameters whose local gradients were scaled by ``factor``
    factor: float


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
        prepare_update: Called with the indices of the clipped parameters before the wait for a GPU.
    """

    def __init__(
        self, comm: Communicator, copies: HostCopies, prepare_update: Callable[[list[int]], None]
    ) -> None:
        self._comm = comm
        self._copies = copies
        self._prepare_update = prepare_update
        self._sharded_node = comm.node if comm.flat.sharded else None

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

    def clip(self, indices: list[int], max_norm: float, norm_type: float) -> Clipping:
        """Clips gradients by the norm of their average over all processes. They must have been reduced."""
        comm = self._comm
        parameters = comm.flat.parameters
        gradients = {}
        for index in indices:
            gradient = parameters[index].grad
            if gradient is not None:
                gradients[index] = gradient
        if comm.flat.sharded:
            gradients = {index: grad if grad.is_sparse else local(grad) for index, grad in gradients.items()}
        trained = [index for index in indices if index in gradients or parameters[index].requires_grad]
        call = comm.rule.begin_clipping(trained, max_norm, comm.peer.evaluating)
        if call.is_exact:
            norm = self._clip_as_ddp(indices, gradients, max_norm, norm_type)
            if call.needs_value:
                self._observe(call, norm.float().square().reshape(1))
            return Clipping(norm.to(comm.flat.device), [], 1.0)

        share = self._measure(gradients)
        if max_norm == math.inf:
            return Clipping(self._norm_on_device(call, share), [], 1.0)
        # This is the only wait for the device: the host has to know about a spike. The device has nothing
        # queued afterwards, so the host first does what it can of the update.
        wait_for_share = start_download(share)
        if share.is_cuda:
            self._prepare_update(indices)
        sketch = self._sum_shards(call, wait_for_share())
        with comm.peer.guard():
            result = comm.rule.clip(call, list(gradients), sketch.numpy())
        norm = share.new_full((), result.norm)
        if result.factor == 1 or not gradients:
            return Clipping(norm, [], 1.0)
        with torch.no_grad():
            torch._foreach_mul_(list(gradients.values()), share.new_full((), result.factor))
        return Clipping(norm, list(gradients), result.factor)

    def _clip_as_ddp(
        self, indices: list[int], gradients: dict[int, Tensor], max_norm: float, norm_type: float
    ) -> Tensor:
        """Clips averaged gradients with PyTorch's operators, which round as under DDP and do not wait."""
        node = self._comm.node
        if node and node.shards:
            with torch.no_grad():
                return node.shards.clip(gradients, max_norm, norm_type)
        parameters = self._comm.flat.parameters
        norm = nn.utils.get_total_norm(list(gradients.values()), norm_type)
        scale = inspect.unwrap(nn.utils.clip_grads_with_norm_)  # the wrapper may be redirected to this peer
        with torch.no_grad():
            scale([parameters[index] for index in indices], max_norm, norm)
        return norm

    def _measure(self, gradients: dict[int, Tensor]) -> Tensor:
        """Returns this process's share of the squared norm of its peer's gradient, followed by its sketch."""
        node = self._comm.node
        if node and node.shards:  # different shards need different directions
            return sketch_gradients(self._comm, node.shards.select_owned(gradients), node.local_rank)
        return sketch_gradients(self._comm, gradients, 0)

    def _norm_on_device(self, call: ClippingCall, share: Tensor) -> Tensor:
        """Takes the result of ``_measure()``, and estimates the norm of the mean gradient."""
        if self._sharded_node:  # the node averages the shares, but their sum is needed
            share *= self._sharded_node.size
        sketch, pieces = _with_estimate(share, call, self._sharded_node)
        if call.needs_value:
            self._observe(call, sketch)
        return _evaluate(pieces, sketch[0]).sqrt()

    def _sum_shards(self, call: ClippingCall, share: Tensor) -> Tensor:
        """Returns the sum of a sharded node's shares, and gives ``call`` the estimate of its leader."""
        if not self._sharded_node:
            return share
        pieces = torch.tensor(call.pieces, device="cpu", dtype=share.dtype)
        gathered = self._sharded_node.all_gather((share, pieces, call.spike_limit))
        total = torch.stack([part for part, _, _ in gathered]).sum(0)
        _, pieces, call.spike_limit = gathered[0]
        call.node_estimate = _evaluate(pieces, total[0]).item()
        return total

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
