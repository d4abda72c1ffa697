"""Reads the samples from which the C++ ``UpdateRule`` determines the learning-rate multipliers."""

import array
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.measures import FLOAT_TYPES, local_parts, upload
from .._comm.tensors import has_strides_of, in_order_of, local
from .adam_state import State, block_codes, read_moments, stored_moments

# The first position in a tensor's memory, the stride and the size of a sample.
_Positions = tuple[int, int, int]
# The class, the type, the device, the shape and the strides of a tensor.
_Form = tuple[type, torch.dtype, torch.device, torch.Size, tuple[int, ...]]

_SCALAR = 0, 1, 1  # the positions of a sample that has only the first element
_FIELDS = 6  # of SampledArray in kernels/device/samples_kernel.h; the first is the address
_MAX_TABLES = 256  # the parameters that have gradients may differ in every step


class _Table(NamedTuple):
    """Tells the kernel where to read, except for the addresses."""

    fields: "array.array[int]"
    size: int  # of all samples
    device: torch.device


class Sampler:
    """Reads the elements of each parameter that are at ``positions``, or that the rule has chosen."""

    def __init__(self, comm: Communicator, positions: list[_Positions] | None = None) -> None:
        self._comm = comm
        self._flat = comm.flat
        self._positions = positions or comm.rule.sample_positions
        self._tables: dict[tuple[tuple[int, ...] | None, tuple[_Form, ...]], _Table] = {}

    def zeros(self, index: int) -> Tensor:
        """Returns the sample of a parameter's state that does not exist yet."""
        _, _, count = self._positions[index]
        return torch.zeros(count, dtype=torch.float32, device=self._flat.device)

    def read_steps(self, states: list[State]) -> Tensor:
        """Concatenates Adam's step counts."""
        steps = [state["step"] for state in states]
        if not isinstance(steps[0], Tensor):
            return torch.tensor(steps, dtype=torch.float32, device="cpu")
        return self.read(None, steps)

    def read_squares(self, indices: list[int], states: list[State]) -> Tensor:
        """Concatenates float32 samples of Adam's second moments."""
        squares = [state.get("exp_avg_sq") if "step" in state else None for state in states]
        if self._flat.sharded:
            squares = local_parts(squares)
        if set(map(type, squares)) == {Tensor}:
            return self.read(indices, squares)
        formats = list(map(block_codes, states))
        if not any(formats) and all(stored_moments(state).device == self._flat.device for state in states):
            return self.read(indices, list(map(read_moments, states)))

        samples = []
        for index, state, codes in zip(indices, states, formats, strict=True):
            if codes and self._flat.views[index].is_contiguous():
                sample = codes.sample(*self._positions[index])
            else:
                sample = self.read([index], [read_moments(state)])
            samples.append(sample.to(self._flat.device))  # paged moments count as CPU tensors
        return torch.cat(samples)

    def read(self, indices: list[int] | None, tensors: list[Any]) -> Tensor:
        """Concatenates float32 samples of dense tensors on one device.

        Args:
            indices: Of the parameters whose shapes the tensors have, or None if they are scalars.
            tensors: Plain tensors or DTensors.
        """
        if not tensors:
            return torch.empty(0, dtype=torch.float32, device="cpu")
        if self._flat.sharded:
            tensors = local_parts(tensors)
        forms = tuple([(type(each), each.dtype, each.device, each.shape, each.stride()) for each in tensors])
        key = None if indices is None else tuple(indices), forms
        table = self._tables.get(key)
        if table is None:
            table = self._make_table(indices, tensors)
            if table is None:
                return self._read_with_operators(indices, tensors)
            if len(self._tables) >= _MAX_TABLES:
                self._tables.clear()
            self._tables[key] = table

        fields, size, device = table
        fields[::_FIELDS] = array.array("q", map(Tensor.data_ptr, tensors))
        result = torch.empty(size, dtype=torch.float32, device=device)
        address, _ = fields.buffer_info()
        on_host = result.is_cpu
        if not on_host:
            uploaded = upload(fields, torch.int64, device)
            address = uploaded.data_ptr()
            self._comm.follow_current_stream()
        self._comm.rule.read_samples((address, len(tensors)), (result.data_ptr(), size), on_host)
        return result

    def _make_table(self, indices: list[int] | None, tensors: list[Tensor]) -> _Table | None:
        """Returns None unless the kernel can read all tensors. A subclass may have no memory of its own."""
        device = tensors[0].device
        if device.type != "cpu" and (device != self._flat.device or self._comm.stages_on_host):
            return None
        fields, size = array.array("q"), 0
        for number, tensor in enumerate(tensors):
            is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.dtype in FLOAT_TYPES
            if not is_plain or tensor.device != device:
                return None
            first, stride, count = _SCALAR
            if indices is None and tensor.numel() != 1:
                return None
            if indices is not None:
                weights = self._flat.views[indices[number]]
                if tensor.shape != weights.shape or not has_strides_of(tensor, weights):
                    return None
                first, stride, count = self._positions[indices[number]]
            fields.extend((0, FLOAT_TYPES[tensor.dtype], first, stride, count, size))
            size += count
        return _Table(fields, size, device)

    @torch.no_grad()
    def _read_with_operators(self, indices: list[int] | None, tensors: list[Tensor]) -> Tensor:
        if indices is None:
            return torch.cat([_strided_view(tensor, _SCALAR) for tensor in tensors]).float()
        samples = [
            _strided_view(in_order_of(local(tensor), self._flat.views[index]), self._positions[index])
            for index, tensor in zip(indices, tensors, strict=True)
        ]
        return torch.cat(samples).float()


def _strided_view(tensor: Tensor, positions: _Positions) -> Tensor:
    first, stride, count = positions
    return tensor.as_strided((count,), (stride,), tensor.storage_offset() + first)
