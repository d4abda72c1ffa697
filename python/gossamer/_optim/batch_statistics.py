"""Statistics of the combined batch of all peers.

The C++ ``BatchStatistics`` makes the estimates. This module measures the local values and applies the result
on the device. See docs/optimizers.md.
"""

import collections
import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .._core import Worker
from .._runtime.errors import ConfigError
from .estimator import DelayedValues, Estimator

_PROJECTIONS = 8  # per tensor; with a single one, a gradient of low rank could nearly vanish

# The name, the value followed by its sketch, whether it covers all peers exactly, and the parameters' hash.
_Observation = tuple[str, Tensor, bool, int]
_Pieces = list[tuple[float, float, float]]


class Clipping(NamedTuple):
    """The result of ``BatchStatistics.clip()``."""

    norm: Tensor
    indices: list[int]  # of the parameters whose local gradients were scaled by ``factor``
    factor: Tensor | None


class Mean(NamedTuple):
    """The result of ``BatchStatistics.mean()``."""

    value: Tensor
    name: str
    call: str  # also tells the position among the step's calls with that name


class _Sketcher:
    """Projects gradients onto a few random directions, which preserves inner products in expectation.

    A sample of the elements would not do, because a few rows or tensors often make up most of the norm.
    """

    def __init__(self, parameters: Sequence[Tensor], seed: int) -> None:
        generator = torch.Generator().manual_seed(seed)

        def signs(*shape: int) -> Tensor:
            bits = torch.randint(2, shape, generator=generator, dtype=torch.int8, device="cpu")
            return bits.mul_(2).sub_(1).to(parameters[0].device)

        matrices = [_as_matrix(local(parameter)) for parameter in parameters]
        self._left = {
            (len(matrix), matrix.dtype): signs(_PROJECTIONS, len(matrix)).to(matrix.dtype) / _PROJECTIONS**0.5
            for matrix in matrices
            if len(matrix) > _PROJECTIONS
        }
        self._sizes = [min(len(matrix), _PROJECTIONS) * matrix.shape[1] for matrix in matrices]
        self._right = signs(math.ceil(sum(self._sizes) / Worker.SKETCH_SIZE), Worker.SKETCH_SIZE)

    def __call__(self, gradients: dict[int, Tensor]) -> Tensor:
        """Takes gradients by position. The others count as zero, so peers may have different ones."""
        values = self._right.new_zeros(self._right.numel(), dtype=torch.float32)
        parts = values[: sum(self._sizes)].split(self._sizes)
        if gradients:
            torch._foreach_copy_([parts[i] for i in gradients], list(map(self._project, gradients.values())))
        return values.view_as(self._right).mul_(self._right).sum(0)

    def _project(self, gradient: Tensor) -> Tensor:
        left = None  # vectors and matrices with few rows are taken whole
        if gradient.ndim > 1:
            left = self._left.get((gradient.shape[0], gradient.dtype))
        if gradient.is_sparse:
            if left is not None and gradient.sparse_dim() == 1:
                return (left.index_select(1, gradient._indices()[0]) @ gradient._values().flatten(1)).view(-1)
            gradient = gradient.to_dense()
        if left is not None:
            gradient = torch.mm(left, gradient.flatten(1))
        return gradient.flatten()


def _as_matrix(tensor: Tensor) -> Tensor:
    if tensor.ndim > 1:
        return tensor.flatten(1)
    return tensor.reshape(1, tensor.numel())


def _evaluate(pieces: Tensor, own: Tensor) -> Tensor:
    """Does what the C++ ``Estimate::at()`` does, without waiting for the device."""
    index = (pieces[1:, 0] <= own).sum(0, keepdim=True)
    _, weight, offset = pieces.index_select(0, index)[0]
    return own * weight + offset


class BatchStatistics(Estimator):
    """Implements ``Gossip.clip_grad_norm_()`` and ``Gossip.estimate_mean()``.

    Where the processes of a node have to combine their values, only the leader has estimates. They reach the
    others with the same reduction. Processes that hold the whole gradient clip without a collective, so that
    they may skip steps.

    Like collectives, the calls of different peers are matched by their order within a step.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._clips_alone = not (comm.node and comm.flat.sharded)
        self._estimates_norms = self._clips_alone or comm.is_node_leader
        self._sketcher: _Sketcher | None = None
        self._calls: collections.Counter[str] = collections.Counter()  # in the current step
        self._values: DelayedValues[_Observation] = DelayedValues(comm.flat.device)

    @property
    def is_exact(self) -> bool:
        """Whether the gradients of the current step cover the combined batch, and need no estimates."""
        return self._comm.sync_mode.reduces_in_backward or self._comm.peer.worker.peers == 1

    def _name_call(self, series: str) -> str:
        if self._comm.peer.evaluating:  # its calls must not shift those of the next training step
            series = f"evaluation/{series}"
        self._calls[series] += 1
        return f"{series}/{self._calls[series]}"

    def _estimate_mean(self, call: str) -> _Pieces:
        """Until a call has its own history, that of the one before it stands in.

        A step has more calls than usual if it has more micro-batches, or if the script made one before it.
        """
        series, _, last = call.rpartition("/")
        for number in range(int(last), 0, -1):
            pieces = self._comm.peer.worker.estimate_mean(f"{series}/{number}")
            if pieces[0][1] < 1:  # without a history, this peer's value has all the weight
                break
        return pieces

    def mean(self, value: Tensor, name: str) -> Mean:
        """Returns the mean of a number over all processes, on the device of ``value``."""
        comm, worker = self._comm, self._comm.peer.worker
        call = self._name_call(f"mean/{name}")
        device = value.device
        if comm.node:
            device = comm.flat.device
        own = value.detach().to(device, torch.float32, non_blocking=device.type == "cuda").reshape(1)
        estimate: _Pieces = []
        if comm.is_node_leader:
            estimate = self._estimate_mean(call)
        own, pieces = self._prepare(own, estimate, over_node=True)
        # A member that joins an elastic run would miss a collective.
        exact = self.is_exact and not worker.elastic
        if comm.is_node_leader and (worker.in_exact_start or not exact):
            self._observe(call, own, averaged=False)
        if exact:
            mean = comm.average_statistic(own)[0]
        else:
            mean = _evaluate(pieces, own[0])
        return Mean(mean.to(value.device), name, call)

    def validate_clipping(self, parameters: list[Tensor], norm_type: float) -> None:
        """Raises ConfigError if ``clip()`` does not support these arguments."""
        worker = self._comm.peer.worker
        if any(p.grad is not None and id(p) not in self._comm.flat.index for p in parameters):
            raise ConfigError(
                "clip_grad_norm_() got a parameter that is not in the joined model; add it before "
                "joining, or clip it with torch.nn.utils.clip_grad_norm_()"
            )
        if norm_type != 2 and (worker.in_exact_start or not self.is_exact):
            raise ConfigError(
                f"norm_type={norm_type} needs the averaged gradient, which {worker.algorithm} does not have "
                "at this point; use norm_type=2, or plain all-reduce"
            )

    @torch.no_grad()
    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Clipping:
        """Clips gradients by the norm of their average over all processes. They must have been reduced."""
        comm, worker = self._comm, self._comm.peer.worker
        parameters = [p for p in parameters if p.requires_grad or p.grad is not None]
        # Calls that only measure are often periodic, and must not shift the others.
        if max_norm < math.inf:
            name = self._name_call("norm/clipped")
        else:
            name = self._name_call("norm/measured")
        gradients = {
            comm.flat.index[id(p)]: p.grad if p.grad.is_sparse else local(p.grad)
            for p in parameters
            if p.grad is not None
        }
        if self.is_exact:
            if comm.node and comm.node.shards:
                norm = comm.node.shards.clip(gradients, max_norm, norm_type)
            else:
                norm = nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)
            if worker.in_exact_start and self._estimates_norms:
                self._observe(name, norm.float().square().reshape(1), averaged=True)
            return Clipping(norm.to(comm.flat.device), [], None)

        subset = zlib.crc32(str(sorted(comm.flat.positions(parameters))).encode())
        norm = self._squared_norm(name, self._measure(gradients), max_norm, subset).sqrt()
        if not gradients or max_norm == math.inf:
            return Clipping(norm, [], None)
        factor = (max_norm / (norm + 1e-6)).clamp(max=1)
        torch._foreach_mul_(list(gradients.values()), factor)
        return Clipping(norm, list(gradients), factor)

    def _squared_norm(self, name: str, share: Tensor, max_norm: float, subset: int) -> Tensor:
        """Takes the result of ``_measure()``, and returns the squared norm of the mean gradient."""
        comm, worker = self._comm, self._comm.peer.worker
        estimate: _Pieces = []
        limit = 0.0
        if self._estimates_norms:
            estimate = worker.estimate_squared_norm(name, subset)
            limit = worker.spike_limit(name, max_norm, subset)
        if comm.node and not self._clips_alone:  # the mean over the node is then the leader's limit
            limit *= comm.node.size
        values = nn.functional.pad(share, (0, 1), value=min(limit, torch.finfo(share.dtype).max))
        values, pieces = self._prepare(values, estimate, not self._clips_alone)
        result = _evaluate(pieces, values[0])
        if max_norm < math.inf and not comm.peer.evaluating:
            values = values.cpu()  # the only wait for the device: the host has to know about a spike
            if self._estimates_norms:
                worker.offer_gradient(name, values[:-1])
            if values[0] > values[-1]:
                self._wait_for_squared_norm(result)
        if self._estimates_norms:
            self._observe(name, values[:-1], averaged=False, subset=subset)
        return result

    def _wait_for_squared_norm(self, estimate: Tensor) -> None:
        """Overwrites the estimate with the value of the current step, if other peers have gradients."""
        with self._comm.worker() as worker:
            if self._estimates_norms and (measured := worker.wait_for_squared_norm()) is not None:
                estimate.fill_(min(measured, torch.finfo(estimate.dtype).max))
            if self._comm.node and not self._clips_alone:
                self._comm.node.broadcast(estimate.view(1))

    def _measure(self, gradients: dict[int, Tensor]) -> Tensor:
        """Returns this process's share of the squared norm of its peer's gradient, followed by its sketch."""
        flat, node, seed = self._comm.flat, None, 0
        if self._comm.node and not self._clips_alone:
            node = self._comm.node
            seed = node.local_rank  # different shards need different directions
        if not (flat.sharded or self._estimates_norms):
            return torch.zeros(1 + Worker.SKETCH_SIZE, dtype=torch.float32, device=flat.device)
        if node and node.shards:
            gradients = node.shards.select_owned(gradients)
        self._sketcher = self._sketcher or _Sketcher(flat.parameters, seed)
        norm = nn.utils.get_total_norm(list(gradients.values())).to(flat.device, torch.float32)
        with torch.autocast(flat.device.type, enabled=False):
            values = torch.cat([norm.square().reshape(1), self._sketcher(gradients)])
        if node:  # the node averages the shares, but their sum is needed
            values *= node.size
        return values

    def _prepare(self, own: Tensor, estimate: _Pieces, over_node: bool) -> tuple[Tensor, Tensor]:
        """Returns ``own`` and the estimate on one device, or the node's mean and its leader's estimate."""
        node = None
        if over_node:
            node = self._comm.node
        if node:  # all processes need the same size
            estimate = estimate + (estimate[-1:] or [(0, 0, 0)]) * (Worker.MAX_PIECES - len(estimate))
        pieces = torch.tensor(estimate, dtype=torch.float32, device="cpu")
        pieces = pieces.to(own.device, non_blocking=own.is_cuda)
        if not node:
            return own, pieces
        values = torch.cat([own, pieces.view(-1) * node.size])
        node.average(values)
        return values[: len(own)], values[len(own) :].view_as(pieces)

    def _observe(self, name: str, values: Tensor, *, averaged: bool, subset: int = 0) -> None:
        copy = values.to("cpu", non_blocking=values.is_cuda, copy=True)
        self._values.current.append((name, copy, averaged, subset))

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        """Passes on this step's norms, because each process represents the node to its counterparts."""
        assert self._comm.node
        _, current = self._values.steps()
        norms = [item for item in current if item[0].startswith("norm/")]
        theirs = self._comm.node.all_gather(norms)[source]
        if is_behind:
            current[:] = [item for item in current if not item[0].startswith("norm/")] + theirs

    def end_step(self) -> None:
        """Passes the previous step's values to the runtime."""
        self._calls.clear()
        for observation in self._values.end_step():
            self._comm.peer.worker.observe_statistic(*observation)

    def state_dict(self) -> dict[str, Any]:
        return {
            "estimator": self._comm.peer.worker.save_statistics(),
            "values": self._values.steps(),
            "calls": dict(self._calls),
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        """Loads the state. Unless it is this process's ``own``, it serves until the first sums arrive."""
        self._comm.peer.worker.load_statistics(state["estimator"], own)
        self._values.load(state["values"], own=own)
        self._calls.clear()
        if own:
            self._calls.update(state["calls"])
