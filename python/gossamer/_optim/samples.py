"""Reads the samples from which the C++ ``UpdateRule`` determines the learning-rate multipliers."""

import array
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.measures import FLOAT_TYPES, local_parts, upload
from .._comm.tensors import in_order_of
from .adam_state import State, block_codes, read_moments, stored_moments

# The first position in a tensor's memory, the stride and the size of a sample.
_Positions = tuple[int, int, int]

_SCALAR = 0, 1, 1  # the positions of a sample that has only the first element
_FIELDS = 6  # of SampledArray in kernels/device/samples_kernel.h, which begin with the address and the type
_PLAIN_TYPES = {Tensor, nn.Parameter}


class Sampler:
    """Reads the elements of each parameter that the rule has chosen."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flat = comm.flat
        self._positions = comm.rule.sample_positions

    def read_steps(self, states: list[State]) -> Tensor:
        """Concatenates Adam's step counts."""
        steps = [state["step"] for state in states]
        if not isinstance(steps[0], Tensor):
            return torch.tensor(steps, dtype=torch.float32, device="cpu")
        return self._gather(steps, (_SCALAR,) * len(steps))

    def read_squares(self, indices: list[int], states: list[State]) -> Tensor:
        """Concatenates float32 samples of Adam's second moments."""
        squares = local_parts([state.get("exp_avg_sq") if "step" in state else None for state in states])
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

    def read(self, indices: list[int], tensors: list[Any]) -> Tensor:
        """Concatenates float32 samples of dense tensors that have the shapes of these parameters."""
        orders, views = self._flat.orders, self._flat.views
        stored = [
            tensor if (tensor.shape, tensor.stride()) == orders[index] else in_order_of(tensor, views[index])
            for index, tensor in zip(indices, local_parts(tensors), strict=True)
        ]
        return self._gather(stored, tuple(map(self._positions.__getitem__, indices)))

    def _gather(self, tensors: Sequence[Tensor], positions: tuple[_Positions, ...]) -> Tensor:
        """Takes tensors on one device, whose memory has no gaps."""
        if not tensors:
            return torch.empty(0, dtype=torch.float32, device="cpu")
        types = [FLOAT_TYPES.get(tensor.dtype, -1) for tensor in tensors]
        if -1 in types or not self._have_readable_memory(tensors):
            with torch.no_grad():
                return torch.cat(list(map(_strided_view, tensors, positions))).float()

        template, size = _table_without_arrays(positions)
        table = template[:]
        table[0::_FIELDS] = array.array("q", map(Tensor.data_ptr, tensors))
        table[1::_FIELDS] = array.array("q", types)
        result = torch.empty(size, dtype=torch.float32, device=tensors[0].device)
        address, _ = table.buffer_info()
        on_host = result.is_cpu
        if not on_host:
            uploaded = upload(table, torch.int64, result.device)
            address = uploaded.data_ptr()
            self._comm.follow_current_stream()
        self._comm.rule.read_samples((address, len(tensors)), (result.data_ptr(), size), on_host)
        return result

    def _have_readable_memory(self, tensors: Sequence[Tensor]) -> bool:
        """A subclass may have no memory of its own, and the runtime has no kernels for some devices."""
        if not _PLAIN_TYPES.issuperset(map(type, tensors)):
            return False
        device = -1 if tensors[0].is_cpu else self._comm.cuda_device
        return set(map(Tensor.get_device, tensors)) == {device}


@functools.lru_cache(maxsize=32)
def _table_without_arrays(positions: tuple[_Positions, ...]) -> tuple["array.array[int]", int]:
    """Returns the table for the kernel, without addresses and types, and the total size of the samples."""
    table, size = array.array("q"), 0
    for first, stride, count in positions:
        table.extend((0, 0, first, stride, count, size))
        size += count
    return table, size


def _strided_view(tensor: Tensor, positions: _Positions) -> Tensor:
    first, stride, count = positions
    return tensor.as_strided((count,), (stride,), tensor.storage_offset() + first)
