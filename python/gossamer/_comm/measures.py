"""Measures many tensors with a fixed number of operator calls."""

import array
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from .._core import UpdateRule, max_magnitude
from .communicator import Communicator
from .tensors import in_order_of, is_dense, local, start_download, stored_values

FLOAT_TYPES = {torch.float32: 0, torch.bfloat16: 1, torch.float16: 2}  # FloatType in base/vector_view.h
_PART_FIELDS = 4  # of GradientPart in kernels/device/gradient_sketch_kernel.h
_ELEMENTS_PER_WARP = 8192
_MAX_WARPS = 8192  # about as many as an H100 runs at once; fewer would not hide the latency of its memory


def local_parts(tensors: Iterable[Any]) -> list[Any]:
    """Replaces each DTensor with its shard. Unlike ``local()``, it takes no call for each tensor."""
    return [getattr(tensor, "_local_tensor", tensor) for tensor in tensors]


def upload(values: Any, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Copies an object with the buffer protocol to a GPU, without waiting for it."""
    return torch.frombuffer(values, dtype=dtype).pin_memory().to(device, non_blocking=True)


class GradientTable:
    """Describes gradients to the kernels, by the address, offset, size and type of each contiguous part.

    Args:
        comm: The peer's communicator.
        gradients: Local ones, by the index of their parameter. The others count as zero.

    Attributes:
        indices: Those indices, in ascending order.
        device: That of the kernels and their results. It is the CPU if the runtime cannot use the model's.
    """

    def __init__(self, comm: Communicator, gradients: Mapping[int, Tensor]) -> None:
        flat = comm.flat
        self._comm = comm
        self.indices = sorted(gradients)
        self._gradients = list(gradients.values())
        self._is_in_place = comm.cuda_device is not None  # whether a kernel can change the gradients
        self.device = device = torch.device("cpu") if comm.stages_on_host else flat.device

        fields = array.array("q", [0] * _PART_FIELDS)  # starts with an empty part, because it must have one
        self._alive: list[object] = [fields]  # also keeps converted copies until the kernels have started
        for index in self.indices:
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
            self._alive.append(values)
            self._is_in_place &= values is gradients[index]

        address, _ = fields.buffer_info()
        if comm.cuda_device is not None:
            uploaded = upload(fields, torch.int64, device)
            self._alive.append(uploaded)
            address = uploaded.data_ptr()
        self._parts = address, len(fields) // _PART_FIELDS

    def sketch(self, seed: int) -> Tensor:
        """Returns the squared norm, followed by the sketch. See kernels/gradient_sketch.h.

        Args:
            seed: Selects the random directions.
        """
        comm = self._comm
        size = comm.flat.offsets[-1]
        shape = [1 + UpdateRule.SKETCH_SIZE]
        if comm.cuda_device is not None:  # each warp writes its own row of sums
            shape.insert(0, min(size // _ELEMENTS_PER_WARP + 1, _MAX_WARPS))
        sums = torch.empty(shape, dtype=torch.float32, device=self.device)
        comm.follow_current_stream()
        comm.rule.sketch_gradient(self._parts, size, seed, (sums.data_ptr(), sums.numel()))
        return sums if comm.cuda_device is None else sums.sum(0)

    def scale(self, factor: Tensor) -> None:
        """Multiplies the gradients by a float32 number on their device, without waiting for that."""
        comm = self._comm
        if self._is_in_place:
            comm.follow_current_stream()
            comm.rule.scale_gradient(factor.data_ptr(), self._parts, comm.flat.offsets[-1])
        elif self._gradients and not (factor.is_cpu and factor.item() == 1):
            with torch.no_grad():
                torch._foreach_mul_(self._gradients, factor)

    def save_spike(self, decision: Tensor, saved: Tensor) -> None:
        """Copies the gradients into a bfloat16 vector if they are a spike. See kernels/clipping.h."""
        self._comm.follow_current_stream()
        self._comm.rule.save_spike(decision.data_ptr(), self._parts, (saved.data_ptr(), saved.numel()))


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


def are_finite(gradients: Sequence[Tensor | None]) -> list[bool]:
    """Checks each gradient with one pass over the data, and waits for the device."""
    finite = [True] * len(gradients)
    groups = {}  # the gradients that PyTorch has to measure, by index
    for index, gradient in enumerate(gradients):
        if gradient is None:
            continue
        magnitude = _host_magnitude(gradient)
        if magnitude is None:
            groups[index] = [stored_values(gradient)]
        else:
            finite[index] = math.isfinite(magnitude)
    if groups:
        for index, magnitude in zip(groups, measure_magnitudes(list(groups.values()))(), strict=True):
            finite[index] = math.isfinite(magnitude)
    return finite


def measure_magnitudes(groups: Sequence[Sequence[Tensor]]) -> Callable[[], list[float]]:
    """Starts finding the largest magnitude, or NaN, in each group's floating-point tensors.

    Returns:
        A function that waits for the results.
    """
    known: list[tuple[int, float]] = []
    batches: dict[tuple[torch.device, torch.dtype], list[tuple[int, Tensor]]] = {}
    for index, group in enumerate(groups):
        for tensor in group:
            magnitude = _host_magnitude(tensor)
            if magnitude is not None:
                known.append((index, magnitude))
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


def _host_magnitude(tensor: Tensor) -> float | None:
    """Measures a plain array on the host, for which PyTorch does not vectorize this norm."""
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.dtype in FLOAT_TYPES
    if not (is_plain and tensor.is_cpu and tensor.is_contiguous()):
        return None
    return max_magnitude(tensor.data_ptr(), tensor.numel(), FLOAT_TYPES[tensor.dtype])


def _float_parts(tensor: Any) -> Iterator[Tensor]:
    """Yields a floating-point tensor of at least 16 bits, or those inside a subclass, such as its scales."""
    if hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            yield from _float_parts(getattr(tensor, name))
    elif is_dense(tensor) and tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel():
        yield tensor
