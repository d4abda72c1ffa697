"""Runs the runtime's kernels where a rule's tensors are. See python/bind_rule_device.cc."""

from __future__ import annotations

import warnings
from typing import Any

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._core import RuleDevice
from ..._runtime.errors import Error


def as_array(tensor: Tensor) -> Any:
    """The binding takes a tensor through DLPack, but its stubs name only NumPy's arrays."""
    return tensor


class KernelDevice:
    """The device of the model, or the host if the runtime has no kernels for that.

    Attributes:
        place: Where the tensors for ``native`` must be.
    """

    def __init__(self, of_model: torch.device) -> None:
        self.place, self.native = torch.device("cpu"), RuleDevice(None)
        if of_model.type == "cuda":
            try:
                self.place, self.native = of_model, RuleDevice(of_model.index)
            except Error as error:
                warnings.warn(
                    f"codecs and records will copy the models to host memory: {error}", stacklevel=1
                )

    @property
    def stream(self) -> int:
        return torch.cuda.current_stream(self.place).cuda_stream if self.place.type == "cuda" else 0

    def rows(self, stacked: Tensor) -> Tensor:
        """Returns a float32 matrix with a row for each peer. It may share the memory of ``stacked``."""
        return stacked.detach().to(self.place, torch.float32).contiguous().view(len(stacked), -1)

    def sketch(self, models: Tensor, seed: int, step: int) -> NDArray[numpy.float64]:
        return numpy.frombuffer(self.native.sketch(as_array(self.rows(models)), seed, step, self.stream))
