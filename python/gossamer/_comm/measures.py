"""Measures many tensors with a fixed number of operator calls."""

import array
import math
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._core import UpdateRule, max_magnitude, read_strided
from .communicator import Communicator
from .tensors import in_order_of, is_dense, local, start_download, stored_values

FLOAT_TYPES = {torch.float32: 0, torch.bfloat16: 1, torch.float16: 2}  # FloatType in base/vector_view.h
_PART_FIELDS = 4  # of GradientPart in kernels/device/gradient_sketch_kernel.h
_ELEMENTS_PER_WARP = 8192
_MAX_WARPS = 8192  # about as many as an H100 runs at once; fewer would not hide the latency of its memory

# The first position in a tensor's memory, the stride and the size of a sample.
SamplePositions = tuple[int, int, int]


def sketch_gradients(comm: Communicator, gradients: Mapping[int, Tensor], seed: int) -> Tensor:
    """Returns the squared norm of the gradients, followed by their sketch. See kernels/gradient_sketch.h.

    Args:
        comm: The peer's communicator.
        gradients: Local ones, by the index of their parameter. The others count as zero.
        seed: Selects the random directions.
    """
    flat = comm.flat
    device = torch.device("cpu") if comm.stages_on_host else flat.device

    # The kernel gets a table with the address, offset, size and type of each contiguous part of a gradient.
    fields = array.array("q", [0] * _PART_FIELDS)  # starts with an empty part, because it must have one
    alive = []  # keeps converted copies from being freed before the kernel has started
    for index in sorted(gradients):
        gradient, offset = gradients[index], flat.offsets[index]
        if gradient.dtype not in FLOAT_TYPES:
            gradient = gradient.float()
        if gradient.device != device:
            gradient = gradient.to(device)
        if gradient.is_sparse:
            values, rows = _sparse_parts(gradient.coalesce(), offset)
            fields.frombytes(rows.numpy().tobytes())
        else:
            values = gradient
            if type(values) is not Tensor or (values.shape, values.stride()) != flat.orders[index]:
                values = _plain_array(gradient, flat.views[index])
            fields.extend((values.data_ptr(), offset, values.numel(), FLOAT_TYPES[values.dtype]))
        alive.append(values)

    size = flat.offsets[-1]
    address, _ = fields.buffer_info()
    if comm.cuda_device is None:
        sums = torch.empty(1 + UpdateRule.SKETCH_SIZE, dtype=torch.float32, device="cpu")
    else:
        table = torch.frombuffer(fields, dtype=torch.int64).pin_memory().to(flat.device, non_blocking=True)
        address = table.data_ptr()
        warps = min(size // _ELEMENTS_PER_WARP + 1, _MAX_WARPS)  # each writes its own row of sums
        sums = table.new_empty(warps, 1 + UpdateRule.SKETCH_SIZE, dtype=torch.float32)
    comm.follow_current_stream()
    parts = address, len(fields) // _PART_FIELDS
    comm.rule.sketch_gradient(parts, size, seed, (sums.data_ptr(), sums.numel()))
    if comm.cuda_device is not None:
        return sums.sum(0)
    return sums.to(flat.device) if comm.stages_on_host else sums


def _plain_array(gradient: Tensor, weights: Tensor) -> Tensor:
    """Returns a gradient in the memory order of its weights. A subclass may have no memory of its own."""
    values = in_order_of(gradient, weights)
    if type(values) is Tensor:
        return values
    plain = torch.empty_strided(values.shape, values.stride(), dtype=values.dtype, device=values.device)
    plain.copy_(values.detach())
    return plain


def _sparse_parts(gradient: Tensor, offset: int) -> tuple[Tensor, Tensor]:
    """Returns the values of a coalesced gradient, and a table on the host with one part for each row."""
    values, indices = gradient._values().contiguous(), gradient._indices().cpu()
    width = values.shape[1:].numel()
    table = indices.new_tensor([values.data_ptr(), offset, width, FLOAT_TYPES[values.dtype]])
    table = table.repeat(len(values), 1)
    table[:, 0] += torch.arange(len(values), device="cpu") * (width * values.element_size())
    for dimension, positions in enumerate(indices):
        table[:, 1] += positions * gradient.shape[dimension + 1 :].numel()
    return values, table


class _PreparedSample(NamedTuple):
    positions: SamplePositions
    view: Tensor
    owner: weakref.ref[Tensor]


class SampleReader:
    """Reads samples of many tensors, whose memory has no gaps.

    On a GPU, most of the host's work is to create a view of each tensor. That does not need their values, so
    ``prepare()`` can do it while the GPU is still computing them.
    """

    def __init__(self) -> None:
        # By address. A view holds the memory, so no other tensor can be allocated there.
        self._prepared: dict[int, _PreparedSample] = {}

    def prepare(self, tensor: Tensor, positions: SamplePositions) -> None:
        """Speeds up ``read()`` of a tensor's local part, until the tensor dies or ``clear()`` is called."""
        values = local(tensor)  # a view of the tensor itself would keep it alive
        address = values.data_ptr()
        owner = weakref.ref(tensor, lambda _: self._prepared.pop(address, None))
        self._prepared[address] = _PreparedSample(positions, _strided_view(values, positions), owner)

    def clear(self) -> None:
        """Drops what has been prepared."""
        self._prepared.clear()

    def read(self, tensors: Sequence[Tensor], positions: Sequence[SamplePositions]) -> Tensor:
        """Concatenates the current samples of tensors on one device, in float32."""
        pairs = list(zip(tensors, positions, strict=True))
        # On a CPU, torch.cat() would copy each sample with an operator call of its own.
        on_host = [
            (tensor.data_ptr(), FLOAT_TYPES[tensor.dtype], sample)
            for tensor, sample in pairs
            if type(tensor) is Tensor and tensor.is_cpu and tensor.dtype in FLOAT_TYPES
        ]
        if len(on_host) == len(pairs):
            values = read_strided(on_host)
            if not values:
                return torch.empty(0, dtype=torch.float32, device="cpu")
            return torch.frombuffer(values, dtype=torch.float32)
        with torch.no_grad():
            return torch.cat([self._view(tensor, sample) for tensor, sample in pairs]).float()

    def _view(self, tensor: Tensor, positions: SamplePositions) -> Tensor:
        prepared = self._prepared.get(tensor.data_ptr()) if type(tensor) is Tensor else None
        if prepared and prepared.positions == positions:
            return prepared.view
        return _strided_view(tensor, positions)


def _strided_view(tensor: Tensor, positions: SamplePositions) -> Tensor:
    first, stride, count = positions
    return tensor.as_strided((count,), (stride,), tensor.storage_offset() + first)


def are_finite(gradients: Sequence[Tensor | None]) -> list[bool]:
    """Checks each gradient with one pass over the data, and waits for the device."""
    magnitudes = [0.0] * len(gradients)
    groups = {}  # the gradients that PyTorch has to measure, by index
    for index, gradient in enumerate(gradients):
        if gradient is None:
            continue
        if _is_host_array(gradient):
            magnitudes[index] = _host_magnitude(gradient)
        else:
            groups[index] = [stored_values(gradient)]
    wait = measure_magnitudes(list(groups.values()))
    for index, magnitude in zip(groups, wait(), strict=True):
        magnitudes[index] = magnitude
    return list(map(math.isfinite, magnitudes))


def measure_magnitudes(groups: Sequence[Sequence[Tensor]]) -> Callable[[], list[float]]:
    """Starts finding the largest magnitude, or NaN, in each group's floating-point tensors.

    Returns:
        A function that waits for the results.
    """
    known: list[tuple[int, float]] = []
    batches: dict[tuple[torch.device, torch.dtype], list[tuple[int, Tensor]]] = {}
    for index, group in enumerate(groups):
        for tensor in group:
            if _is_host_array(tensor):  # PyTorch does not vectorize this norm on a CPU
                known.append((index, _host_magnitude(tensor)))
                continue
            for part in _float_parts(local(tensor)):
                batches.setdefault((part.device, part.dtype), []).append((index, part))
    count = len(groups)
    downloads = []
    for batch in batches.values():
        indices, parts = zip(*batch, strict=True)
        norms = torch.stack(torch._foreach_norm(parts, math.inf))
        downloads.append((indices, start_download(norms)))

    def wait() -> list[float]:
        for indices, download in downloads:
            known.extend(zip(indices, download().tolist(), strict=True))
        result = [0.0] * count
        for index, value in known:
            if value > result[index] or math.isnan(value):
                result[index] = value
        return result

    return wait


def _is_host_array(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.dtype in FLOAT_TYPES
    return is_plain and tensor.is_cpu and tensor.is_contiguous()


def _host_magnitude(tensor: Tensor) -> float:
    return max_magnitude(tensor.data_ptr(), tensor.numel(), FLOAT_TYPES[tensor.dtype])


def _float_parts(tensor: Any) -> Iterator[Tensor]:
    """Yields a floating-point tensor of at least 16 bits, or those inside a subclass, such as its scales."""
    if hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            yield from _float_parts(getattr(tensor, name))
    elif is_dense(tensor) and tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel():
        yield tensor
