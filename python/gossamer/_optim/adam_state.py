"""Reads and writes Adam's second moments, in the formats of PyTorch, bitsandbytes and torchao."""

import dataclasses
import sys
from typing import Any

import torch
from torch import Tensor

from .._comm.tensors import is_opaque, local
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError

State = dict[str, Any]  # an optimizer's, for one parameter

_BITSANDBYTES_BLOCK_SIZE = 256


@dataclasses.dataclass(frozen=True)
class BlockCodes:
    """A tensor that is quantized in row-major order, with one scale per block of elements."""

    codes: Tensor
    scales: Tensor
    block_size: int
    table: Tensor | None  # the value of each code, unless the codes are floating-point numbers
    is_packed: bool = False  # whether a byte holds two codes, the first in its upper half

    def sample(self, first: int, stride: int, count: int) -> Tensor:
        """Decodes only some evenly spaced elements."""
        positions = torch.arange(first, first + stride * count, stride, device=self.scales.device)
        if self.is_packed:
            pairs = self.codes[positions // 2]
            codes = torch.where(positions % 2 == 0, pairs >> 4, pairs & 15)
        else:  # paged codes count as CPU tensors
            codes = self.codes.reshape(-1)[first::stride][:count].to(self.scales.device)
        values = codes.float() if self.table is None else self.table[codes.long()]
        return values * self.scales[positions // self.block_size]


def stored_moments(state: State) -> Any:
    """Returns the local part of the tensor that holds the second moments, or their codes.

    Raises:
        ConfigError: The state is not that of an Adam.
    """
    stored = state.get("exp_avg_sq", state.get("state2"))
    if stored is None or "step" not in state:
        raise ConfigError(
            "an optimizer that is registered with adam=True must keep 'step' and 'exp_avg_sq' in the state "
            "of each parameter; correct the arguments of gossamer.register_optimizer()"
        )
    return stored if type(stored) is Tensor else local(stored)


def _is_of_bitsandbytes(state: State) -> bool:
    """The keys alone would not do, because another member could add them to the state of a plain Adam."""
    return "absmax2" in state and stored_moments(state).dtype == torch.uint8


def block_codes(state: State) -> BlockCodes | None:
    """Describes the second moments if they are quantized in a known format."""
    stored = stored_moments(state)
    if _is_of_bitsandbytes(state):
        return BlockCodes(stored, state["absmax2"], _BITSANDBYTES_BLOCK_SIZE, state["qmap2"])
    if type(stored) is Tensor:
        return None
    if is_instance(stored, "torchao.optim.subclass_8bit.OptimState8bit"):
        return BlockCodes(stored.codes, stored.scale, stored.block_size, stored.qmap)
    if is_instance(stored, "torchao.optim.subclass_4bit.OptimState4bit"):
        return BlockCodes(stored.codes, stored.scale, stored.block_size, stored.qmap, is_packed=True)
    if is_instance(stored, "torchao.optim.subclass_fp8.OptimStateFp8"):
        return BlockCodes(stored.codes, stored.scale, stored.block_size, None)
    return None


def read_moments(state: State) -> Tensor:
    """Returns the second moments themselves, or a decoded copy if they are quantized."""
    stored = stored_moments(state)
    if _is_of_bitsandbytes(state):
        scales = state["absmax2"]
        return sys.modules["bitsandbytes.functional"].dequantize_blockwise(
            stored.to(scales.device), absmax=scales, code=state["qmap2"], blocksize=_BITSANDBYTES_BLOCK_SIZE
        )
    if is_opaque(stored):
        return torch.empty(stored.shape, dtype=torch.float32, device=stored.device).copy_(stored)
    return stored


def write_moments(state: State, values: Tensor) -> None:
    """Replaces the second moments in place."""
    stored = stored_moments(state)
    if _is_of_bitsandbytes(state):
        scales = state["absmax2"]
        codes, quantization = sys.modules["bitsandbytes.functional"].quantize_blockwise(
            values.to(scales.device).contiguous(), code=state["qmap2"], blocksize=_BITSANDBYTES_BLOCK_SIZE
        )
        # A moment that is rounded to the code of zero would leave only epsilon to divide by.
        stored.copy_(codes.clamp_(min=1))
        scales.copy_(quantization.absmax)
    elif values is not stored:
        stored.copy_(values.to(stored.device).contiguous())
