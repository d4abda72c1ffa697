"""Runs the runtime's kernels where a rule's tensors are. See python/bind_rule_device.cc."""

from __future__ import annotations

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._core import RuleDevice
from ..kernel_device import as_array, kernel_device


class KernelDevice:
    """The device of the model, or the host if the runtime has no kernels for that.

    Attributes:
        place: Where the tensors for ``native`` must be.
    """

    def __init__(self, of_model: torch.device) -> None:
        self.place = kernel_device(of_model)
        self.native = RuleDevice(self.place.index)

    @property
    def stream(self) -> int:
        return torch.cuda.current_stream(self.place).cuda_stream if self.place.type == "cuda" else 0

    def rows(self, stacked: Tensor) -> Tensor:
        """Returns a float32 matrix with a row for each peer. It may share the memory of ``stacked``."""
        return stacked.detach().to(self.place, torch.float32).contiguous().view(len(stacked), -1)

    def sketch(self, models: Tensor, seed: int, step: int) -> NDArray[numpy.float64]:
        return numpy.frombuffer(self.native.sketch(as_array(self.rows(models)), seed, step, self.stream))
