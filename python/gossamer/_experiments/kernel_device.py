"""Chooses where the runtime's kernels work on the peers of a ``Task``."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .._core import check_device
from .._runtime.errors import Error


def kernel_device(of_model: torch.device, check: Callable[[int], None] = check_device) -> torch.device:
    """Returns the device of the model, or the host if ``check`` finds no kernels for that."""
    if of_model.type == "cuda":
        try:
            check(of_model.index)
            return of_model
        except Error as error:
            warnings.warn(f"the runtime will copy the models to host memory: {error}", stacklevel=1)
    return torch.device("cpu")


def as_array(tensor: Tensor) -> Any:
    """The binding takes a tensor through DLPack, but its stubs name only NumPy's arrays."""
    return tensor
