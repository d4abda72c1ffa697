"""Helpers that treat plain tensors and FSDP2's sharded DTensors alike."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.dlpack import to_dlpack

# Elements per chunk in operations that would otherwise need a temporary copy of the model.
CHUNK_SIZE = 1 << 22


def is_sharded(value: object) -> bool:
    """Returns whether ``value`` is a DTensor, without importing that module."""
    return isinstance(value, Tensor) and hasattr(value, "to_local")


def local(tensor: Any) -> Tensor:
    """Returns this process's part of a tensor. Writes to it are invisible to autograd."""
    if is_sharded(tensor):
        return tensor._local_tensor.data  # to_local() would pass through autograd and DTensor's dispatch
    return tensor.data


def sharding_of(tensor: Any) -> tuple[Any, ...] | None:
    """Returns what decides which part of a DTensor each process holds, and None for any other tensor."""
    if not is_sharded(tensor):
        return None
    return tensor.shape, tensor.device_mesh, tuple(tensor.placements)


def shard_like(parameter: Any, tensor: Tensor) -> Tensor:
    """Wraps ``tensor`` as the local shard of a DTensor if ``parameter`` is one."""
    if not is_sharded(parameter):
        return tensor
    from torch.distributed.tensor import DTensor
    from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

    # DTensor.from_local() would move an offloaded shard to the device of the mesh.
    meta = TensorMeta(parameter.shape, parameter.stride(), tensor.dtype)
    spec = DTensorSpec(parameter.device_mesh, parameter.placements, tensor_meta=meta)
    return DTensor(tensor.detach(), spec, requires_grad=False)


def unshard(tensor: Any) -> Tensor:
    """Returns the whole value of a tensor. For a DTensor, it is a collective of its mesh."""
    if is_sharded(tensor):
        # The mesh may have no backend for the CPU, to which FSDP2 offloads.
        tensor = tensor.to(tensor.device_mesh.device_type).full_tensor()
    return cast(Tensor, tensor)


def is_dense(tensor: Tensor) -> bool:
    """Returns whether a tensor's values can be read as raw bytes."""
    return tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_meta or is_opaque(tensor))


def is_opaque(tensor: Tensor) -> bool:
    """Returns whether a tensor or its shard is a subclass with its own data format, as in torchao."""
    if is_sharded(tensor):  # a DTensor is itself such a subclass
        tensor = local(tensor)
    return type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__


def as_bytes(tensor: Tensor) -> Tensor:
    """Returns a dense tensor's bytes in row-major order. Copies only if the tensor is not contiguous."""
    return flatten(local(tensor).resolve_conj().contiguous()).view(torch.uint8)


def from_bytes(data: Tensor, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Reverses ``as_bytes()`` for data that another peer has sent. Copies only booleans."""
    if dtype == torch.bool:  # kernels that count and then select elements assume that each byte is 0 or 1
        return data.view(torch.uint8).ne(0).view(shape)
    return data.view(dtype).view(shape)


def flatten(tensor: Tensor) -> Tensor:
    """Returns a one-dimensional view, in memory order, of a tensor that has no gaps or overlaps."""
    return tensor.as_strided((tensor.numel(),), (1,))


def has_strides_of(tensor: Tensor, other: Tensor) -> bool:
    """Returns whether two tensors of the same shape store their elements in the same order."""
    if tensor.stride() == other.stride() or not tensor.numel():
        return True
    dimensions = zip(tensor.shape, tensor.stride(), other.stride(), strict=True)
    return all(size == 1 or stride == other_stride for size, stride, other_stride in dimensions)


def in_order_of(tensor: Tensor, other: Tensor) -> Tensor:
    """Returns a tensor, or a copy that stores its elements in the order of the dense ``other``."""
    if tensor.shape == other.shape and has_strides_of(tensor, other):
        return tensor
    return torch.empty_like(other, dtype=tensor.dtype, device=tensor.device).copy_(tensor.detach())


def alias(tensor: Tensor) -> Tensor:
    """Returns a tensor with the same memory, but its own storage object. See ``flatten()`` for the layout."""
    capsule = to_dlpack(flatten(tensor))  # unlike __dlpack__(), this does not require the current device
    # Taking `data` drops the base tensor, which would count as a second user of the storage.
    return torch.from_dlpack(capsule).as_strided(tensor.shape, tensor.stride()).data


def overwrite(target: Tensor, value: Tensor) -> bool:
    """Copies ``value`` into the memory of ``target``. Returns False if that memory cannot hold it."""
    if not is_dense(target) or target.shape != value.shape:
        return False
    if 0 in target.stride():  # an expanded tensor has only one element along such a dimension
        first = tuple(slice(None if stride else 1) for stride in target.stride())
        if not torch.equal(value[first].expand_as(value), value):
            return False
        target, value = target[first], value[first]
    with torch.inference_mode(target.is_inference()):
        target.copy_(value)
    return True


def assign(tensor: Tensor, value: Tensor) -> None:
    """Overwrites a parameter or buffer, in place where possible, because a CUDA graph may hold its memory."""
    if not overwrite(local(tensor), value):
        tensor.data = value.to(tensor.device)


def copy_all(sources: Sequence[Tensor], targets: Sequence[Tensor]) -> None:
    """Copies with few launches, but each pair of dtypes separately.

    Up to PyTorch 2.10, the CUDA kernel takes the dtype of the first target for all (pytorch#173383).
    """
    batches: dict[tuple[torch.dtype, torch.dtype], list[tuple[Tensor, Tensor]]] = {}
    for source, target in zip(sources, targets, strict=True):
        batches.setdefault((source.dtype, target.dtype), []).append((target, source))
    for batch in batches.values():
        torch._foreach_copy_([target for target, _ in batch], [source for _, source in batch])


def slice_segments(segments: Sequence[Tensor], start: int, end: int) -> list[Tensor]:
    """Returns views of a range of the vector that consists of the one-dimensional ``segments``."""
    result = []
    for segment in segments:
        size = segment.numel()
        if max(start, 0) < min(end, size):
            result.append(segment[max(start, 0) : end])
        start, end = start - size, end - size
    return result


def float_chunks(segments: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yields a vector in float32 chunks, and stores any changes that the caller makes to them."""
    total = sum(segment.numel() for segment in segments)
    size = min(max(total // 32, CHUNK_SIZE // 4), CHUNK_SIZE)
    buffer = None
    for start in range(0, total, size):
        parts = slice_segments(segments, start, start + size)
        if len(parts) == 1 and parts[0].dtype == torch.float32:
            yield parts[0]
            continue
        sizes = [len(part) for part in parts]
        if buffer is None:
            buffer = parts[0].new_empty(sum(sizes), dtype=torch.float32)
        chunk = buffer[: sum(sizes)]
        pairs = list(zip(parts, chunk.split(sizes), strict=True))
        for part, values in pairs:
            values.copy_(part)
        yield chunk
        for part, values in pairs:
            part.copy_(values)


def checksum(tensor: Tensor) -> int:
    """Returns a cheap checksum that detects changed values. It is computed on the tensor's device."""
    if not is_dense(tensor):
        tensor = tensor.to_dense()
    data = as_bytes(tensor)
    # Wider words mean fewer products.
    if tensor.element_size() == 2:
        data = data.view(torch.int16)
    elif tensor.element_size() > 2:
        data = data.view(torch.int32)
    chunks = data.split(CHUNK_SIZE // 16)
    # Distinct odd weights make the sum depend on the order. The products may wrap around.
    weights = torch.arange(len(chunks[0]), dtype=torch.int32, device=data.device).mul_(2).add_(1)
    return int(sum((chunk * weights[: len(chunk)]).sum() * (2 * i + 1) for i, chunk in enumerate(chunks)))


def stored_values(gradient: Tensor) -> Tensor:
    """Returns the values that this process stores of a dense, sparse or sharded gradient."""
    if gradient.is_sparse:
        return gradient._values()
    return local(gradient)


def gradient_dtype(parameter: Tensor) -> torch.dtype:
    """Returns the dtype of a parameter's gradient."""
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def reduced_dtype(parameter: Tensor) -> torch.dtype:
    """Returns the dtype in which a parameter's gradient is averaged exactly."""
    if gradient_dtype(parameter) == torch.bfloat16:
        return torch.bfloat16
    return torch.float32  # also for float16, whose sums could overflow


def current_stream(device: torch.device) -> torch.cuda.Stream | None:
    """Returns the current stream of a CUDA device, and None for other devices."""
    if device.type != "cuda":
        return None
    return torch.cuda.current_stream(device)


def is_capturing(device: torch.device) -> bool:
    """Returns whether a CUDA graph is recording the work of the current stream, instead of running it."""
    if device.type != "cuda":
        return False
    with torch.cuda.device(device):
        return torch.cuda.is_current_stream_capturing()


def wait_for_stream(stream: torch.cuda.Stream) -> None:
    """Orders the current stream after the work that ``stream`` has so far. The host does not wait."""
    current = torch.cuda.current_stream(stream.device)
    if current != stream:
        current.wait_stream(stream)


def on_stream(stream: torch.cuda.Stream | None) -> contextlib.AbstractContextManager[None]:
    """Like ``torch.cuda.stream()``, but does not initialize CUDA if ``stream`` is None."""
    if stream is None:
        return contextlib.nullcontext()
    return torch.cuda.stream(stream)


def record_blocking_event(device: torch.device) -> torch.cuda.Event:
    """Marks the end of the current stream with an event whose ``synchronize()`` sleeps and does not spin."""
    return torch.cuda.current_stream(device).record_event(torch.cuda.Event(blocking=True))


def start_download(tensor: Tensor) -> Callable[[], Tensor]:
    """Returns a function that returns the current values on the CPU. Only that function waits for a GPU."""
    host = tensor.detach().to("cpu", non_blocking=tensor.is_cuda, copy=True)
    copied = None
    if tensor.is_cuda:
        copied = record_blocking_event(tensor.device)

    def wait() -> Tensor:
        if copied:
            copied.synchronize()
        return host

    return wait


def storage_users(tensor: Tensor) -> int:
    """Returns the number of tensors, including this one, that share its storage."""
    storage = tensor.untyped_storage()
    return torch._C._storage_Use_Count(storage._cdata) - 1  # the Python storage object also counts


def find_overlapping(tensors: Sequence[Tensor]) -> list[int]:
    """Returns the indices of dense tensors without which the others share no memory."""
    by_address = sorted((tensor.data_ptr(), index) for index, tensor in enumerate(tensors) if tensor.numel())
    found = []
    end = 0  # of the memory of the last tensor that is kept
    for start, index in by_address:
        if start < end:
            found.append(index)
        else:
            end = start + tensors[index].nbytes
    return found


def clean_name(name: str) -> str:
    """Removes the prefix that ``torch.compile`` adds to parameter names."""
    return name.replace("_orig_mod.", "")
