"""Averages or corrects gradients, like the reducer of DistributedDataParallel."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from .._runtime.errors import ConfigError
from .communicator import Communicator
from .gpu_memory import explaining_shortage
from .header import BufferPacking, GradientHeader
from .large_buffers import header_buffers
from .ready_gradients import ReadyGradients
from .tensors import (
    current_stream,
    find_overlapping,
    flatten,
    has_strides_of,
    local,
    reduced_dtype,
    shard_like,
    storage_users,
    wait_for_stream,
)

# Stands in for zeros in a sparse gradient, so that their rows survive the reduction in dense form. SparseAdam
# updates a row whose gradient is zero, but not a missing row.
_EXPLICIT_ZERO = 2.0**-100


class Reducer:
    """Collects gradients in a flat vector and passes it to the algorithm.

    Float32 gradients alias the vector, which is reused unless the script still holds an earlier gradient.
    Algorithms that only mix models never allocate it. If the model is segmented, the vector consists
    of a header and the gradients themselves.

    On a GPU, only a gradient that autograd has just created is replaced. A CUDA graph may hold the others.

    Args:
        comm: The peer's communicator.
        ready: The gradients of the running backward pass.

    Attributes:
        header: The metadata in front of the gradients, if they are averaged without compression.
    """

    def __init__(self, comm: Communicator, ready: ReadyGradients) -> None:
        self._comm = comm
        self._flat = comm.flat
        self._ready = ready
        self.header = comm.header
        self._segmented = comm.flat.segmented
        self._buckets = comm.exchange.buckets
        # The shards of a node are reduced separately, so each needs a root that provides the buffers.
        self._is_root = comm.rank == 0 or (self._flat.sharded and comm.group.rank == 0)
        self._vector = torch.empty(0)  # only the header if the model is segmented
        self._views: list[Tensor] = []
        if comm.exchange.needs_gradients:
            with explaining_shortage(comm, "the vector of gradients"):
                self._allocate()
        self._collecting = False  # the running backward pass has already written to the vector
        self._allocated_on: torch.cuda.Stream | None = None  # set if that pass has replaced the vector
        # Buckets are sent from the last to the first, which is roughly the order of the backward pass.
        self._next_bucket = len(self._buckets) - 1
        self._arrived_from = len(self._flat.parameters)  # the gradients from this index on have arrived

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

    @property
    def collects_gradients(self) -> bool:
        """Whether a backward pass should call ``collect_gradient()``."""
        return bool(self._views) and not self._flat.sharded

    def collect_gradient(self, index: int, will_reduce: bool) -> None:
        """Takes a parameter's new gradient. With layerwise overlap, sends the buckets that are complete."""
        if self._was_sent(index):
            raise ConfigError(
                f"{self._flat.names[index]} received another gradient after overlap='layerwise' sent it; "
                "use activation checkpointing with use_reentrant=False, or overlap='none', which also lets a "
                "script repeat a backward pass after an out-of-memory error"
            )
        parameter, may_move = self._flat.parameters[index], self._may_move(index, has_arrived=True)
        if will_reduce and self._buckets:
            self._collect(index, may_move)
            self._send_complete_buckets()
        elif may_move and parameter.dtype == torch.float32 and not self._segmented:
            self._collect(index, may_move)  # frees autograd's tensor at once, which lowers the peak memory

    def _may_move(self, index: int, has_arrived: bool) -> bool:
        """Returns whether a gradient may get other memory. Adding to an older one raises its version."""
        gradient = self._flat.parameters[index].grad
        return gradient is None or not gradient.is_cuda or (has_arrived and gradient._version == 0)

    def _send_complete_buckets(self) -> None:
        while self._arrived_from > 0 and self._ready.has_arrived(self._arrived_from - 1):
            self._arrived_from -= 1
        # All peers send in the same order. Bucket 0 holds the header, which is known only at the end.
        complete_from = self._flat.offsets[self._arrived_from]
        while self._next_bucket > 0 and self._buckets[self._next_bucket][0] >= complete_from:
            self._send_bucket()

    def end_backward(self) -> None:
        self._collecting = False
        self._allocated_on = None

    def reduce(self, is_first: bool | None) -> Tensor | None:
        """Replaces the gradients with their mean over all peers.

        Args:
            is_first: See ``GradientHeader.write()``.

        Returns:
            Rank 0's buffers, if the header carries any.

        Raises:
            ConfigError: The peers have paired gradients of different steps.
        """
        usage = self._exchange(self._collect_all(), math.nan, is_first)
        buffers = None
        if self.header and self.header.carries_buffers:
            buffers = self.header.buffers(self._vector)
        self._distribute(usage)
        return buffers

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
        usage = self._exchange(usage, lr, None)
        for index, ratio in relative_lrs:
            self._views[index].div_(ratio or 1)
        self._distribute(usage)

    def exchange_zeros(self) -> None:
        """Stands in for a skipped step, leaving the overflowed gradients for GradScaler to find."""
        self._comm.exchange_gradient([self._flat.new_vector().zero_()], 0.0, buckets_sent=False)

    def release(self) -> None:
        """Frees the vector."""
        self._vector = torch.empty(0)
        self._views = []

    def _was_sent(self, index: int) -> bool:
        if self._next_bucket == len(self._buckets) - 1:
            return False
        return self._flat.offsets[index] >= self._buckets[self._next_bucket + 1][0]

    def _send_bucket(self) -> None:
        start, end = self._buckets[self._next_bucket]
        self._ready.wait_for_writes()
        self._comm.send_bucket(self._segments(start, end), self._next_bucket, start)
        self._next_bucket -= 1

    def _send(self, segments: list[Tensor], lr: float) -> None:
        self._comm.exchange_gradient(segments, lr, buckets_sent=bool(self._buckets))

    def _holds_discarded_gradient(self) -> bool:
        """Whether the script refers to a part of the vector that is no longer a parameter's ``grad``."""
        for parameter, view in zip(self._flat.parameters, self._views, strict=True):
            if storage_users(view) <= 1:
                continue
            gradient = parameter.grad
            if gradient is None or gradient.is_sparse or local(gradient).data_ptr() != view.data_ptr():
                return True
        return False

    def _segment_for(self, index: int, is_shared: bool) -> Tensor:
        """Returns a parameter's gradient if it can be reduced in place, and otherwise a temporary tensor."""
        gradient, weights = self._flat.parameters[index].grad, self._flat.views[index]
        if not (gradient is None or gradient.is_sparse or is_shared) and has_strides_of(
            local(gradient), weights
        ):
            return local(gradient)
        # That is never float16, which cannot represent _EXPLICIT_ZERO.
        return torch.empty_like(weights, dtype=reduced_dtype(self._flat.parameters[index]))

    def _collect(self, index: int, may_move: bool, is_shared: bool = False) -> None:
        """Makes a parameter's part of the vector hold its gradient, in dense form."""
        if self._segmented:
            self._views[index] = self._segment_for(index, is_shared)
        elif not self._collecting and self._holds_discarded_gradient():
            self._allocate()
            self._allocated_on = current_stream(self._flat.device)
        elif self._allocated_on is not None:  # its earlier kernels may still be using the vector's memory
            wait_for_stream(self._allocated_on)
        self._collecting = True
        parameter, view = self._flat.parameters[index], self._views[index]
        gradient = parameter.grad
        if gradient is None:
            view.zero_()
        elif gradient.is_sparse:
            rows = gradient.detach().to(torch.float32, copy=True).coalesce()
            if self.header:
                rows.values().masked_fill_(rows.values() == 0, _EXPLICIT_ZERO)
            view.zero_().add_(rows.to(view.dtype))
        elif local(gradient).data_ptr() != view.data_ptr():
            view.copy_(local(gradient))
            if may_move and gradient.dtype == view.dtype and not gradient.requires_grad:
                parameter.grad = shard_like(parameter, view.detach())

    def _find_shared_gradients(self) -> set[int]:
        """Returns gradients that share memory with others, as autograd's for ``a.t() + b.t()`` do."""
        gradients = (parameter.grad for parameter in self._flat.parameters)
        dense = {
            i: local(each) for i, each in enumerate(gradients) if each is not None and not each.is_sparse
        }
        indices = list(dense)
        return {indices[position] for position in find_overlapping(list(dense.values()))}

    def _collect_all(self) -> Tensor:
        """Fills the vector and returns, per parameter, whether it has a (dense, sparse) gradient."""
        shared = self._find_shared_gradients() if self._segmented else set()
        usage = []
        for index, parameter in enumerate(self._flat.parameters):
            if not self._was_sent(index):
                self._collect(index, self._may_move(index, self._ready.has_arrived(index)), index in shared)
            gradient = parameter.grad
            if gradient is None:
                usage.append((False, False))
            else:
                usage.append((not gradient.is_sparse, gradient.is_sparse))
        self._collecting = False
        self._allocated_on = None
        return self._vector.new_tensor(usage)

    def _exchange(self, usage: Tensor, lr: float, is_first: bool | None) -> Tensor:
        """Runs the algorithm on the vector. Returns which kind of gradient each parameter has afterwards."""
        if self.header:
            self.header.write(self._vector, usage, self._is_root, is_first)
            if self._comm.node and not self._flat.sharded:  # only one process sends the header's slice
                self._comm.node.average(self._vector[: self.header.size])
        while self._next_bucket >= 0:
            self._send_bucket()
        self._send(self._segments(0, self._flat.offsets[-1]), lr)
        self._next_bucket = len(self._buckets) - 1
        self._arrived_from = len(self._flat.parameters)
        if not self.header:
            return self._infer_usage(usage)
        if self.header.positions_differ(self._vector):
            raise ConfigError(
                "the ranks ran different numbers of backward passes in a step, but all-reduce averages each "
                "one, as DDP does; run those that are not for training under no_sync(), and skip steps on "
                "all ranks together"
            )
        return self.header.usage(self._vector)

    def _infer_usage(self, usage: Tensor) -> Tensor:
        """Completes the local flags, because those of other peers would not survive compression."""
        for index, (dense, sparse) in enumerate(usage.tolist()):
            if dense or sparse or not self._flat.parameters[index].requires_grad:
                continue
            if self._comm.mixes_models:  # a local model needs a gradient only for the algorithm's correction
                usage[index, 0] = self._views[index].any()
            else:  # replicas must take identical steps
                usage[index, 0] = 1
        return usage

    def _distribute(self, usage: Tensor) -> None:
        """Makes the vector's values the parameters' gradients."""
        flags = usage.tolist()
        for parameter, view, (dense, sparse) in zip(self._flat.parameters, self._views, flags, strict=True):
            gradient = parameter.grad
            if dense and (gradient is None or gradient.is_sparse):
                parameter.grad = shard_like(parameter, view.detach().to(parameter.dtype))
            elif dense and local(gradient).data_ptr() != view.data_ptr():
                local(gradient).copy_(view)
            elif sparse and not dense:
                parameter.grad = _nonzero_rows(view).to(parameter.dtype)
        if self._segmented:
            self._allocate()  # drops the references, so that zero_grad() frees the gradients


class ExactReducer(Reducer):
    """Averages the gradients during the exact start of a gossip run, and with ``overlap="backward"``.

    The gradients stay where they are, and only ``buffers`` keeps anything between two reductions.

    Args:
        comm: The peer's communicator.
        ready: The gradients of the running backward pass.
        broadcast_buffers: Whether the header carries rank 0's buffers.

    Attributes:
        buffers: The part of the header that carries them.
        header_size: The elements that precede the first gradient.
    """

    def __init__(self, comm: Communicator, ready: ReadyGradients, broadcast_buffers: bool) -> None:
        super().__init__(comm, ready)
        self.buffers = header_buffers(comm, BufferPacking(self._flat.model if broadcast_buffers else None))
        self.header = GradientHeader(len(self._flat.parameters), self.buffers)
        self.header_size = self.header.size
        self._segmented = True

    def reduce(self, is_first: bool | None) -> Tensor | None:
        self._vector = torch.zeros(self.header_size, dtype=torch.float32, device=self._flat.device)
        self._views = [self._vector[:0]] * len(self._flat.parameters)
        try:
            return super().reduce(is_first)
        finally:
            self.release()

    def _allocate(self) -> None:
        """Does nothing, because ``reduce()`` allocates the header."""

    def _segments(self, start: int, end: int) -> list[Tensor]:
        """Returns the whole vector. There are no buckets."""
        return [self._vector, *map(flatten, self._views)]

    def _send(self, segments: list[Tensor], lr: float) -> None:
        self._comm.average_gradient(segments)


def _nonzero_rows(table: Tensor) -> Tensor:
    """Returns ``table.to_sparse(1)``, which would list every nonzero element to find the rows."""
    rows = table.reshape(len(table), -1).any(1).nonzero().T
    return torch.sparse_coo_tensor(
        rows, table[rows[0]], table.shape, is_coalesced=True, check_invariants=False
    )
