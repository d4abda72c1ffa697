"""Averages the gradients within a node during the backward pass, if neither DDP nor FSDP2 does."""

import dataclasses
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from .early_gradients import Ready
from .local_group import LocalGroup, PendingSum
from .tensors import GradientVersion, gradient_dtype, on_stream

BUCKET_BYTES = 25 << 20  # the default of DDP


@dataclasses.dataclass
class _Sent:
    """A bucket whose all-reduce has started."""

    means: dict[int, Tensor]  # by parameter
    sum: PendingSum
    versions: list[GradientVersion]  # of the gradients that were copied
    accumulated: bool = False  # one of its parameters has received another gradient since

    @property
    def outdated(self) -> bool:
        return self.accumulated or not all(version.is_current() for version in self.versions)


class NodeReducer:
    """All-reduces copies of the gradients in buckets, in the gradients' own dtype.

    All processes send the buckets in the same order, each as soon as it is complete. Unlike with DDP, they
    may use different parameters, and a parameter may receive several gradients in one pass, as under
    reentrant checkpointing. A bucket whose gradients change afterwards, also in a hook, is sent again.

    Args:
        group: The processes of the node.
        parameters: The trainable parameters.
        meet: Runs before the first bucket of a reduction is sent, and returns once the processes have met.
    """

    def __init__(self, group: LocalGroup, parameters: Sequence[Tensor], meet: Callable[[], None]) -> None:
        self._group, self._parameters, self._meet = group, parameters, meet
        self._buckets = _plan_buckets(parameters)
        self._bucket_of = {index: number for number, bucket in enumerate(self._buckets) for index in bucket}
        self._unused: set[int] = set()  # never had a gradient here, so no bucket waits for them
        self._has_reduced = False
        self._waiting: list[set[int]] = []
        self._sent: list[_Sent] = []
        # Waits for buckets that are needed early, which must not hold up the backward pass.
        self._stream = torch.cuda.Stream(parameters[0].device) if parameters[0].is_cuda else None

    @property
    def started(self) -> bool:
        return bool(self._waiting)

    def start(self) -> None:
        """Begins a reduction."""
        self._waiting = [
            {index for index in bucket if self._parameters[index].requires_grad} - self._unused
            for bucket in self._buckets
        ]

    def gradient_ready(self, index: int) -> None:
        """Sends the buckets that were complete before this gradient, which further hooks may still change."""
        number = self._bucket_of[index]
        if number < len(self._sent):
            self._sent[number].accumulated = True
        self._waiting[number].add(index)
        while len(self._sent) < len(self._buckets) and not self._waiting[len(self._sent)]:
            if not self._sent:
                self._meet()
            self._sent.append(self._send(self._buckets[len(self._sent)]))
        self._waiting[number].remove(index)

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
        if not self._sent:
            self._meet()
        sent = self._sent + [self._send(bucket) for bucket in self._buckets[len(self._sent) :]]
        self._sent, self._waiting = [], []
        gradients = [parameter.grad for parameter in self._parameters]
        unused = {index for index, gradient in enumerate(gradients) if gradient is None}
        self._unused, self._has_reduced = unused & self._unused if self._has_reduced else unused, True
        counts = self._group.count(
            [gradient is not None and not gradient.is_sparse for gradient in gradients]
            + [gradient is not None and gradient.is_sparse for gradient in gradients]
            + [bucket.outdated for bucket in sent]
        )
        dense, sparse, outdated = counts, counts[len(gradients) :], counts[2 * len(gradients) :]
        revised = {index for index in range(len(gradients)) if sparse[index] and not dense[index]}
        for bucket, is_outdated in zip(self._buckets, outdated, strict=True):
            result = sent.pop(0)  # frees each buffer as early as possible
            result.sum.wait()
            if is_outdated:
                revised.update(bucket)
                result = self._send(bucket)
                result.sum.wait()
            targets, sources = [], []
            for index, mean in result.means.items():
                parameter, gradient = self._parameters[index], gradients[index]
                if dense[index]:
                    if gradient is None or gradient.is_sparse:
                        gradient = parameter.grad = torch.empty_like(parameter, dtype=mean.dtype)
                    targets.append(gradient.data)
                    sources.append(mean)
                elif sparse[index]:
                    parameter.grad = self._to_sparse(mean, gradient)
            if targets:
                torch._foreach_copy_(targets, sources)
        return revised

    def _send(self, bucket: list[int]) -> _Sent:
        parameters = [self._parameters[index] for index in bucket]
        sizes = [parameter.numel() for parameter in parameters]
        buffer = torch.empty(sum(sizes), dtype=gradient_dtype(parameters[0]), device=parameters[0].device)
        means = [part.view(p.shape) for part, p in zip(buffer.split(sizes), parameters, strict=True)]
        targets, sources = [], []
        for parameter, mean in zip(parameters, means, strict=True):
            if parameter.grad is None:
                mean.zero_()
            elif parameter.grad.is_sparse:
                mean.zero_().add_(parameter.grad.detach())
            else:
                targets.append(mean)
                sources.append(parameter.grad.data)
        if targets:
            torch._foreach_copy_(targets, sources)
        buffer.div_(self._group.size)  # a sum could overflow
        versions = list(map(GradientVersion, parameters))
        return _Sent(dict(zip(bucket, means, strict=True)), self._group.start_sum(buffer), versions)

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
