"""Averages the gradients within a node during the backward pass, if neither DDP nor FSDP2 does."""

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .early_gradients import Ready
from .local_group import NodeCollectives, PendingSum
from .ready_gradients import ReadyGradients
from .tensors import gradient_dtype, on_stream

BUCKET_BYTES = 25 << 20  # the default of DDP


@dataclasses.dataclass
class _Sent:
    """A bucket whose all-reduce has started."""

    means: dict[int, Tensor]  # by parameter
    sum: PendingSum
    flags: Tensor  # these follow the means in the same buffer


class _Places(NamedTuple):
    """Where the gradients of a bucket are in its buffer."""

    views: list[tuple[torch.Size, tuple[int, ...], int]]  # the arguments of as_strided()
    size: int


class NodeReducer:
    """All-reduces copies of the gradients in buckets, in the gradients' own dtype.

    All processes send the buckets in the same order, each as soon as it is complete. Unlike with DDP, they
    may use different parameters, and a parameter may receive several gradients in one pass, as under
    reentrant checkpointing. A bucket whose gradients change afterwards, also in a hook, is sent again.

    A gradient that the pass has created is then replaced with a view of its bucket. Older ones get a copy of
    their mean, because a CUDA graph or the script may still refer to their memory.

    Args:
        group: The processes of the node.
        parameters: The trainable parameters.
        ready: The gradients of the running backward pass.
        barrier: Completes the node barrier. It runs before the first bucket of a reduction is sent.

    Attributes:
        started: Whether a reduction has begun, and ``finish()`` has not been called yet.
    """

    def __init__(
        self,
        group: NodeCollectives,
        parameters: Sequence[Tensor],
        ready: ReadyGradients,
        barrier: Callable[[], None],
    ) -> None:
        self._group = group
        self._parameters = parameters
        self._ready = ready
        self._barrier = barrier
        self._buckets = _plan_buckets(parameters)
        self._bucket_of = {index: number for number, bucket in enumerate(self._buckets) for index in bucket}
        self._places = [_place(parameters, bucket) for bucket in self._buckets]
        self._older: set[int] = set()  # the parameters that had a gradient before the pass
        self.started = False
        self._sent: list[_Sent] = []
        self._ready_count = 0  # how many leading gradients of the next bucket are known to be ready
        # Waits for buckets that are needed early, which must not hold up the backward pass.
        self._stream: torch.cuda.Stream | None = None
        if parameters[0].is_cuda:
            self._stream = torch.cuda.Stream(parameters[0].device)

    def start(self) -> None:
        """Begins a reduction."""
        self.started = True
        self._older.clear()
        for index, parameter in enumerate(self._parameters):
            gradient = parameter.grad
            # The pass has already written one gradient. Adding to an older one would have raised its version.
            if gradient is not None and (index != self._ready.latest or gradient._version > 0):
                self._older.add(index)

    def send_complete_buckets(self, latest: int) -> None:
        """Call after the parameter with the index ``latest`` has received a gradient."""
        while len(self._sent) < len(self._buckets) - 1:  # the last one belongs to finish()
            number = len(self._sent)
            if number == self._bucket_of[latest]:
                return
            self._ready_count = self._ready.first_unready(self._buckets[number], self._ready_count)
            if self._ready_count < len(self._buckets[number]):
                return
            self._send_next_bucket()

    def early_mean(self, index: int) -> Ready | None:
        """Returns the mean of a parameter's gradient, if it is available without blocking."""
        number = self._bucket_of[index]
        if number >= len(self._sent) or self._sent[number].sum.would_block():
            return None
        with on_stream(self._stream):
            self._sent[number].sum.wait()
        mean = self._sent[number].means[index]
        if self._stream:
            mean.record_stream(self._stream)
        return Ready(mean, self._stream)

    def finish(self) -> set[int]:
        """Replaces the gradients with their means. Parameters that no process has used keep no gradient.

        Returns:
            The indices of the gradients that are not what ``early_mean()`` would have returned.
        """
        while len(self._sent) < len(self._buckets) - 1:
            self._send_next_bucket()

        # The flags tell which parameters have a gradient anywhere, and which buckets must be sent again.
        gradients = [parameter.grad for parameter in self._parameters]
        has_dense = [gradient is not None and not gradient.is_sparse for gradient in gradients]
        has_sparse = [gradient is not None and gradient.is_sparse for gradient in gradients]
        has_changed = [self._ready.any_outdated(bucket) for bucket in self._buckets[:-1]]
        flags = self._send_last_bucket(has_dense + has_sparse + has_changed)
        sent = self._sent
        self._sent = []
        self.started = False
        dense = flags[: len(gradients)]
        sparse = flags[len(gradients) : 2 * len(gradients)]
        outdated = [*flags[2 * len(gradients) :], 0]  # the last bucket has only just been sent

        revised = {index for index in range(len(gradients)) if sparse[index] and not dense[index]}
        for number, is_outdated in enumerate(outdated):
            result = sent.pop(0)  # frees each buffer as early as possible
            result.sum.wait()
            if is_outdated:
                revised.update(self._buckets[number])
                result = self._send(number)
                result.sum.wait()
            self._store(result.means, dense, sparse)
        return revised

    def _send_last_bucket(self, flags: list[bool]) -> list[int]:
        """Returns a number for each flag, which is zero unless a process has set it."""
        if not self._parameters[0].is_cpu:  # reading them from the bucket would wait for the device
            self._send_next_bucket()
            return self._group.count(flags)
        self._send_next_bucket(flags)
        self._sent[-1].sum.wait()
        return self._sent[-1].flags.tolist()

    def _store(self, means: dict[int, Tensor], dense: list[int], sparse: list[int]) -> None:
        """Makes the means the gradients. The lists tell whether any process has each kind of gradient."""
        targets, sources = [], []
        for index, mean in means.items():
            parameter = self._parameters[index]
            gradient = parameter.grad
            if dense[index]:
                if (
                    gradient is None
                    or gradient.is_sparse
                    or not (index in self._older or gradient.requires_grad)
                ):
                    parameter.grad = mean.data  # which has its own version counter
                else:
                    targets.append(gradient.data)
                    sources.append(mean)
            elif sparse[index]:
                parameter.grad = self._to_sparse(mean, gradient)
        if targets:
            torch._foreach_copy_(targets, sources)

    def _send_next_bucket(self, flags: Sequence[bool] = ()) -> None:
        if not self._sent:
            self._barrier()
        self._sent.append(self._send(len(self._sent), flags))
        self._ready_count = 0

    def _send(self, number: int, flags: Sequence[bool] = ()) -> _Sent:
        """Copies a bucket's gradients and the flags into one buffer, and starts its all-reduce."""
        bucket, places = self._buckets[number], self._places[number]
        self._ready.wait_for_writes()
        if number < len(self._buckets) - 1:  # the last one follows the pass
            self._ready.mark_taken(bucket)
        first = self._parameters[bucket[0]]
        buffer = torch.empty(places.size + len(flags), dtype=gradient_dtype(first), device=first.device)
        means = dict(zip(bucket, itertools.starmap(buffer.as_strided, places.views), strict=True))
        with torch.no_grad():  # a plain sum could overflow, and NVLink switches cannot compute NCCL's average
            for index, mean in means.items():
                gradient = self._parameters[index].grad
                if gradient is None:
                    mean.zero_()
                elif gradient.is_sparse:
                    mean.zero_().add_(gradient, alpha=1 / self._group.size)
                else:
                    torch.div(gradient, self._group.size, out=mean)
        tail = buffer[places.size :]
        if flags:
            tail.copy_(torch.frombuffer(bytearray(flags), dtype=torch.uint8))
        return _Sent(means, self._group.start_sum(buffer), tail)

    def _to_sparse(self, mean: Tensor, gradient: Tensor | None) -> Tensor:
        """Keeps the rows that any process has. SparseAdam updates a row of zeros, but not a missing row."""
        present = mean.new_zeros(len(mean), dtype=torch.int32)
        if gradient is not None:
            present[gradient._indices()[0]] = 1
        self._group.start_sum(present).wait()
        rows = present.nonzero().t()
        return torch.sparse_coo_tensor(rows, mean[rows[0]], mean.shape, check_invariants=False)


def _plan_buckets(parameters: Sequence[Tensor]) -> list[list[int]]:
    """Groups the indices by dtype and in reverse, which is roughly the order of the backward pass."""
    buckets: list[list[int]] = []
    growing: dict[torch.dtype, tuple[list[int], int]] = {}
    for index in reversed(range(len(parameters))):
        dtype = gradient_dtype(parameters[index])
        bucket, size = growing.pop(dtype, ([], 0))
        bucket.append(index)
        size += parameters[index].numel() * dtype.itemsize
        if size >= BUCKET_BYTES:
            buckets.append(bucket)
        else:
            growing[dtype] = bucket, size
    return buckets + [bucket for bucket, _ in growing.values()]


def _place(parameters: Sequence[Tensor], bucket: list[int]) -> _Places:
    """Puts the gradients one after the other, each in the memory format of its parameter."""
    views, offset = [], 0
    for index in bucket:
        meta = torch.empty_like(parameters[index], device="meta")
        views.append((meta.shape, meta.stride(), offset))
        offset += meta.numel()
    return _Places(views, offset)
