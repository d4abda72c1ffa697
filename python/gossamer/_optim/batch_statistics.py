"""Statistics of the combined batch of all peers.

The C++ ``BatchStatistics`` makes the estimates. This module measures the local values and applies the result
on the device. See docs/optimizers.md.
"""

import array
import collections
import math
import zlib
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.measures import sketch_gradients
from .._comm.tensors import local
from .._core import Worker
from .._runtime.errors import ConfigError
from .estimator import DelayedValues, Estimator

# The name, the value followed by its sketch, whether it covers all peers exactly, and the parameters' hash.
_Observation = tuple[str, Tensor, bool, int]
_Pieces = list[tuple[float, float, float]]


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

    Attributes:
        spike_shares: If this step has clipped a spike, the squared norm of the mean gradient over that of
            this peer's, by the index of each clipped parameter.
    """

    def __init__(self, comm: Communicator) -> None:
        self.spike_shares: dict[int, float] = {}
        self._comm = comm
        self._clips_alone = not (comm.node and comm.flat.sharded)
        self._estimates_norms = self._clips_alone or comm.is_node_leader
        self._calls: collections.Counter[str] = collections.Counter()  # in the current step
        self._values: DelayedValues[_Observation] = DelayedValues(comm.flat.device)

    @property
    def is_exact(self) -> bool:
        """Whether the gradients of the current step cover the combined batch, and need no estimates."""
        return self._comm.sync_mode.reduces_in_backward or self._comm.group.size == 1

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
        comm = self._comm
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
        exact = self.is_exact and not comm.run.elastic
        if comm.is_node_leader and (comm.exchange.in_exact_start or not exact):
            self._observe(call, own, averaged=False)
        if exact:
            mean = comm.average_statistic(own)[0]
        else:
            mean = _evaluate(pieces, own[0])
        return Mean(mean.to(value.device), name, call)

    def validate_clipping(self, parameters: list[Tensor], norm_type: float) -> list[int]:
        """Returns the indices for ``clip()``. Raises ConfigError if it does not support these arguments."""
        flat = self._comm.flat
        indices = flat.positions(parameters)
        has_others = len(indices) < len(parameters)
        if has_others and any(id(p) not in flat.index and p.grad is not None for p in parameters):
            raise ConfigError(
                "clip_grad_norm_() got a parameter that is not in the joined model; add it before "
                "joining, or clip it with torch.nn.utils.clip_grad_norm_()"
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
        # Calls that only measure are often periodic, and must not shift the others.
        if max_norm < math.inf:
            name = self._name_call("norm/clipped")
        else:
            name = self._name_call("norm/measured")
        gradients = {index: grad for index in indices if (grad := parameters[index].grad) is not None}
        if comm.flat.sharded:
            gradients = {index: grad if grad.is_sparse else local(grad) for index, grad in gradients.items()}
        if self.is_exact:
            if comm.node and comm.node.shards:
                with torch.no_grad():
                    norm = comm.node.shards.clip(gradients, max_norm, norm_type)
            else:
                norm = nn.utils.clip_grad_norm_([parameters[index] for index in indices], max_norm, norm_type)
            if comm.exchange.in_exact_start and self._estimates_norms:
                self._observe(name, norm.float().square().reshape(1), averaged=True)
            return Clipping(norm.to(comm.flat.device), [], 1.0)

        trained = [index for index in indices if index in gradients or parameters[index].requires_grad]
        subset = zlib.crc32(array.array("i", sorted(trained)))
        share = self._measure(gradients)
        if max_norm == math.inf:
            return Clipping(self._squared_norm_on_device(name, share, subset).sqrt(), [], 1.0)
        # This is the only wait for the device: the host has to know about a spike.
        value = math.sqrt(self._squared_norm_on_host(name, share.cpu(), max_norm, subset, list(gradients)))
        norm, factor = share.new_full((), value), max_norm / (value + 1e-6)
        if factor >= 1 or not gradients:
            return Clipping(norm, [], 1.0)
        with torch.no_grad():
            torch._foreach_mul_(list(gradients.values()), share.new_full((), factor))
        return Clipping(norm, list(gradients), factor)

    def _measure(self, gradients: dict[int, Tensor]) -> Tensor:
        """Returns this process's share of the squared norm of its peer's gradient, followed by its sketch."""
        node = self._comm.node
        if node and node.shards:  # different shards need different directions
            return sketch_gradients(self._comm, node.shards.select_owned(gradients), node.local_rank)
        return sketch_gradients(self._comm, gradients, 0)

    def _squared_norm_on_device(self, name: str, share: Tensor, subset: int) -> Tensor:
        """Takes the result of ``_measure()``, and estimates the squared norm of the mean gradient."""
        estimate: _Pieces = []
        if self._estimates_norms:
            estimate = self._comm.peer.worker.estimate_squared_norm(name, subset)
        if self._comm.node and not self._clips_alone:  # the node averages the shares, but their sum is needed
            share *= self._comm.node.size
        values, pieces = self._prepare(share, estimate, not self._clips_alone)
        if self._estimates_norms:
            self._observe(name, values, averaged=False, subset=subset)
        return _evaluate(pieces, values[0])

    def _squared_norm_on_host(
        self, name: str, values: Tensor, max_norm: float, subset: int, indices: list[int]
    ) -> float:
        """Like ``_squared_norm_on_device()``, but measures the norm of a spike."""
        comm, worker = self._comm, self._comm.peer.worker
        limit = worker.spike_limit(name, max_norm, subset)
        if comm.node and not self._clips_alone:
            pieces = torch.tensor(
                worker.estimate_squared_norm(name, subset), device="cpu", dtype=values.dtype
            )
            shares = comm.node.all_gather((values, pieces, limit))
            _, pieces, limit = shares[0]
            values = torch.stack([share for share, *_ in shares]).sum(0)
            numbers, estimate = values.numpy(), _evaluate(pieces, values[0]).item()
        else:
            numbers = values.numpy()
            estimate = worker.squared_norm_at(name, subset, numbers.item(0))
        if self._estimates_norms:
            self._values.current.append((name, values, False, subset))
        if comm.peer.evaluating:
            return estimate
        if self._estimates_norms:
            worker.offer_gradient(name, numbers)
        own = numbers.item(0)
        if own > limit:
            estimate = self._wait_for_squared_norm(estimate)
            self.spike_shares.update(dict.fromkeys(indices, estimate / own))
        return estimate

    def _wait_for_squared_norm(self, estimate: float) -> float:
        """Returns the value of the current step, or the estimate if no other peer has a gradient."""
        with self._comm.guard() as worker:
            if self._estimates_norms and (measured := worker.wait_for_squared_norm()) is not None:
                estimate = measured
            if self._comm.node and not self._clips_alone:
                estimate = self._comm.node.all_gather(estimate)[0]
        return estimate

    def _prepare(self, own: Tensor, estimate: _Pieces, over_node: bool) -> tuple[Tensor, Tensor]:
        """Returns ``own`` and the estimate on one device, or the node's mean and its leader's estimate."""
        node = None
        if over_node:
            node = self._comm.node
        if node:  # all processes need the same size
            last = estimate[-1] if estimate else (0, 0, 0)
            estimate = estimate + [last] * (Worker.MAX_PIECES - len(estimate))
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
        self.spike_shares.clear()
        for name, values, averaged, subset in self._values.end_step():
            self._comm.peer.worker.observe_statistic(name, values.numpy(), averaged, subset)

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
        self.spike_shares.clear()
        if own:
            self._calls.update(state["calls"])
