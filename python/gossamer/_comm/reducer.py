"""Averages or corrects gradients, like the reducer of DistributedDataParallel."""

import bisect
import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from .._runtime.errors import ConfigError
from .communicator import Communicator
from .early_gradients import EarlyGradients
from .header import GradientHeader
from .tensors import (
    find_overlapping,
    flatten,
    has_strides_of,
    local,
    reduced_dtype,
    shard_like,
    storage_users,
)

# Stands in for zeros in a sparse gradient, so that their rows survive the reduction in dense form. SparseAdam
# updates a row whose gradient is zero, but not a missing row.
_EXPLICIT_ZERO = 2.0**-100


class Reducer:
    """Collects gradients in a flat vector and passes it to the algorithm.

    Float32 gradients alias the vector, which is reused unless the script still holds an earlier gradient.
    Algorithms that only mix models never allocate it. If the model is segmented, the vector consists
    of a header and the gradients themselves.

    Attributes:
        exchanges_in_backward: The algorithm runs at the end of each synchronized backward pass.
        exchanges_in_step: The algorithm keeps state about gradients, so it runs exactly once per step, on the
            unscaled and clipped local gradients.
    """

    def __init__(self, comm: Communicator) -> None:
        worker = comm.peer.worker
        self._comm, self._flat, self._header = comm, comm.flat, comm.header
        self._buckets, self._segmented = worker.buckets, comm.flat.segmented
        if self._buckets and comm.mixes_models:
            raise ConfigError(
                f"overlap='layerwise' sends gradients during backward, but {worker.algorithm} exchanges "
                "parameters; use overlap='delayed'"
            )
        self.exchanges_in_backward = worker.averages_gradients or bool(self._buckets)
        self.exchanges_in_step = worker.needs_gradients and not self.exchanges_in_backward
        self._is_root = worker.rank == 0 if self._flat.sharded else comm.rank == 0
        self._vector = torch.empty(0)  # only the header if the model is segmented
        self._views: list[Tensor] = []
        if worker.needs_gradients:
            self._allocate()
        starts = [start for start, _ in self._buckets]
        self._bucket_of = [bisect.bisect_right(starts, offset) - 1 for offset in self._flat.offsets[:-1]]
        self._collecting = False
        self._reset()

    @property
    def needs_all_gradients(self) -> bool:
        """Whether an update must wait for the end of the backward pass."""
        return self.exchanges_in_backward or self.exchanges_in_step or self._comm.node is not None

    def _allocate(self) -> None:
        if self._segmented:
            self._vector = self._flat.new_header()
            self._views = [self._vector[:0]] * len(self._flat.parameters)
        else:
            self._vector = self._flat.new_vector()
            self._views = self._flat.split(self._vector)

    def _segments(self, start: int, end: int) -> list[Tensor]:
        """Returns a range of the vector that consists of whole tensors."""
        if not self._segmented:
            return [self._vector[start:end]]
        tensors = zip([0, *self._flat.offsets[:-1]], [self._vector, *self._views], strict=True)
        return [flatten(tensor) for offset, tensor in tensors if start <= offset < end]

    def _reset(self) -> None:
        self._next_bucket = len(self._buckets) - 1
        self._waiting: list[set[int]] = [set() for _ in self._buckets]
        for index, bucket in enumerate(self._bucket_of if self._buckets else ()):
            self._waiting[bucket].add(index)

    def gradient_ready(self, index: int, sync: bool) -> None:
        """Takes a parameter's new gradient. With layerwise overlap, sends the buckets that are complete."""
        if not self._views or self._flat.sharded:
            return
        if self._was_sent(index):
            raise ConfigError(
                f"{self._flat.names[index]} received another gradient after overlap='layerwise' sent it; "
                "use activation checkpointing with use_reentrant=False, or overlap='none'"
            )
        sending = sync and bool(self._buckets)
        if sending or (self._flat.parameters[index].dtype == torch.float32 and not self._segmented):
            self._collect(index)
        if sending:
            self._waiting[self._bucket_of[index]].discard(index)
            # All peers send in the same order. Bucket 0 holds the header, which is known only at the end.
            while self._next_bucket > 0 and not self._waiting[self._next_bucket]:
                self._send_bucket()

    def end_backward(self) -> None:
        self._collecting = False

    def reduce(self) -> None:
        """Completes the reduction that belongs to a backward pass."""
        if self.exchanges_in_backward:
            self._distribute(self._exchange(self._collect_all(), math.nan))

    def exchange_for_step(self, lr: float, relative_lrs: Sequence[tuple[int, float]]) -> None:
        """Runs an algorithm that needs the gradients once per step.

        Args:
            lr: The learning rate that the algorithm assumes for the whole vector.
            relative_lrs: Parameter indices and their learning rates divided by ``lr``. Scaling the gradients
                by these makes the algorithm see the updates that the optimizer really applies.
        """
        usage = self._collect_all()
        for index, ratio in relative_lrs:
            self._views[index].mul_(ratio)
        usage = self._exchange(usage, lr)
        for index, ratio in relative_lrs:
            self._views[index].div_(ratio or 1)
        self._distribute(usage)

    def exchange_zeros(self) -> None:
        """Stands in for a skipped step, leaving the overflowed gradients for GradScaler to find."""
        self._comm.exchange_gradient([self._flat.new_vector().zero_()], 0.0, buckets_sent=False)

    def release(self) -> None:
        self._vector, self._views = torch.empty(0), []

    def _was_sent(self, index: int) -> bool:
        return self._bucket_of[index] > self._next_bucket

    def _send_bucket(self) -> None:
        start, end = self._buckets[self._next_bucket]
        self._comm.send_bucket(self._segments(start, end), self._next_bucket, start)
        self._next_bucket -= 1

    def _send(self, segments: list[Tensor], lr: float) -> None:
        self._comm.exchange_gradient(segments, lr, buckets_sent=bool(self._buckets))

    def _holds_discarded_gradient(self) -> bool:
        """Whether the script refers to a part of the vector that is no longer a parameter's ``grad``."""
        for parameter, view in zip(self._flat.parameters, self._views, strict=True):
            gradient = parameter.grad
            if storage_users(view) > 1 and (
                gradient is None or gradient.is_sparse or local(gradient).data_ptr() != view.data_ptr()
            ):
                return True
        return False

    def _segment_for(self, index: int) -> Tensor:
        """Returns a parameter's gradient if it can be reduced in place, and otherwise a temporary tensor."""
        gradient, weights = self._flat.parameters[index].grad, self._flat.views[index]
        if gradient is not None and not gradient.is_sparse and has_strides_of(local(gradient), weights):
            return local(gradient)
        # That is never float16, which cannot represent _EXPLICIT_ZERO.
        return torch.empty_like(weights, dtype=reduced_dtype(self._flat.parameters[index]))

    def _collect(self, index: int) -> None:
        if self._segmented:
            self._views[index] = self._segment_for(index)
        elif not self._collecting and self._holds_discarded_gradient():
            self._allocate()
        self._collecting = True
        parameter, view = self._flat.parameters[index], self._views[index]
        gradient = parameter.grad
        if gradient is None:
            view.zero_()
        elif gradient.is_sparse:
            rows = gradient.detach().to(torch.float32, copy=True).coalesce()
            if self._header:
                rows.values().masked_fill_(rows.values() == 0, _EXPLICIT_ZERO)
            view.zero_().add_(rows.to(view.dtype))
        elif local(gradient).data_ptr() != view.data_ptr():
            view.copy_(local(gradient))
            if gradient.dtype == view.dtype and not gradient.requires_grad:
                parameter.grad = shard_like(parameter, view.detach())

    def _separate_gradients(self) -> None:
        """Copies gradients that share memory, as autograd's for ``a.t() + b.t()`` do."""
        dense = [(p, p.grad) for p in self._flat.parameters if p.grad is not None and not p.grad.is_sparse]
        for index in find_overlapping([local(gradient) for _, gradient in dense]):
            parameter, gradient = dense[index]
            parameter.grad = gradient.clone()

    def _collect_all(self) -> Tensor:
        """Fills the vector and returns, per parameter, whether it has a (dense, sparse) gradient."""
        if self._segmented:
            self._separate_gradients()
        usage = []
        for index, parameter in enumerate(self._flat.parameters):
            if not self._was_sent(index):
                self._collect(index)
            gradient = parameter.grad
            usage.append((False, False) if gradient is None else (not gradient.is_sparse, gradient.is_sparse))
        self._collecting = False
        return self._vector.new_tensor(usage)

    def _exchange(self, usage: Tensor, lr: float) -> Tensor:
        if self._header:
            self._header.write(self._vector, usage, self._is_root)
            if self._comm.node and not self._flat.sharded:
                self._comm.node.average(self._vector[: self._header.size])
        while self._next_bucket >= 0:
            self._send_bucket()
        self._send(self._segments(0, self._flat.offsets[-1]), lr)
        self._reset()
        if self._header:
            return self._header.read(self._vector, self._is_root)
        # Flags would not survive compression. Replicas must take identical steps, so every trainable
        # parameter gets a gradient. Local models only need one if the algorithm added a correction.
        for index, (dense, sparse) in enumerate(usage.tolist()):
            if not dense and not sparse and self._flat.parameters[index].requires_grad:
                usage[index, 0] = self._views[index].any() if self._comm.mixes_models else 1
        return usage

    def _distribute(self, usage: Tensor) -> None:
        for parameter, view, (dense, sparse) in zip(
            self._flat.parameters, self._views, usage.tolist(), strict=True
        ):
            gradient = parameter.grad
            if dense and (gradient is None or gradient.is_sparse):
                parameter.grad = shard_like(parameter, view.detach().to(parameter.dtype))
            elif dense and local(gradient).data_ptr() != view.data_ptr():
                local(gradient).copy_(view)
            elif sparse and not dense:
                parameter.grad = view.to_sparse(1).to(parameter.dtype)
        if self._segmented:
            self._allocate()  # drops the references, so that zero_grad() frees the gradients


class ExactReducer(Reducer):
    """Averages the gradients during the exact start of a gossip run, and with ``overlap="backward"``.

    The gradients stay where they are, and nothing is kept between two reductions.

    Args:
        comm: The peer's communicator.
        broadcast_buffers: Whether to copy rank 0's buffers to all peers.
        before_reduce: Runs the collectives that other peers may reach without a backward pass.

    Attributes:
        early: Overlaps the average with the backward pass. In a node, ``Lockstep`` supplies its gradients.
    """

    def __init__(
        self, comm: Communicator, broadcast_buffers: bool, before_reduce: Callable[[], None]
    ) -> None:
        super().__init__(comm)
        self._header = GradientHeader(self._flat.model, len(self._flat.parameters), broadcast_buffers)
        self._header_size, self._before_reduce = self._header.size, before_reduce
        self._segmented = True
        self.exchanges_in_backward, self.exchanges_in_step = True, False
        self.early = EarlyGradients(comm, self._header_size)

    def gradient_ready(self, index: int, sync: bool) -> None:
        if sync and not (self._comm.node or self._flat.sharded):
            self.early.begin()
            self.early.gradient_ready(index)

    def reduce(self) -> None:
        self.early.end_backward()
        self.early.reset()
        self._before_reduce()
        self._vector = torch.zeros(self._header_size, dtype=torch.float32, device=self._flat.device)
        self._views = [self._vector[:0]] * len(self._flat.parameters)
        try:
            super().reduce()
        finally:
            self.release()

    def _allocate(self) -> None:
        """Does nothing, because ``reduce()`` allocates the header."""

    def _segments(self, start: int, end: int) -> list[Tensor]:
        """Returns the whole vector. There are no buckets."""
        return [self._vector, *map(flatten, self._views)]

    def _send(self, segments: list[Tensor], lr: float) -> None:
        self._comm.average_gradient(segments)
