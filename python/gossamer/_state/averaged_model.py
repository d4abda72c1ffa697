"""What the averaged model has in the tensors that gossip does not exchange, such as buffers.

``is_copied()`` is the only rule for them, in scripts, tasks and rules. Checkpoints store its result.
"""

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from .._comm.tensors import is_dense


def is_copied(value: Tensor, is_singular_vector: bool = False) -> bool:
    """Returns whether the averaged model takes a tensor from the first peer, because a mean makes no sense.

    Each element of any other tensor is the mean of the peers' finite values.

    Args:
        value: The first peer's value of a buffer or frozen parameter.
        is_singular_vector: Whether it is one of the ``singular_vectors()``.
    """
    if is_singular_vector or not is_dense(value):
        return True
    if not value.is_floating_point() or value.element_size() == 1:  # counters, indices and quantized codes
        return True
    return is_mask(value)


def is_mask(tensor: Tensor) -> bool:
    """Returns whether a tensor consists of zeros and ones, and has both. A mean of masks is not a mask."""
    if not (is_dense(tensor) and (tensor.is_floating_point() or tensor.dtype == torch.bool)):
        return False
    ones = int((tensor == 1).sum())
    return 0 < ones < tensor.numel() and ones == int((tensor != 0).sum())


def singular_vectors(model: nn.Module) -> set[str]:
    """Returns the names of the buffers of spectral norm. Their signs are arbitrary, so a mean could be 0."""
    names = set()
    for path, module in model.named_modules():
        if isinstance(module, _SpectralNorm):  # the parametrization has the buffers `_u` and `_v`
            stems = [""]
        else:  # the older hook adds buffers such as `weight_u` to the layer
            hooks = module._forward_pre_hooks.values()
            stems = [hook.name for hook in hooks if isinstance(hook, SpectralNorm)]
        for stem in stems:
            names.add(f"{path}.{stem}_u".lstrip("."))
            names.add(f"{path}.{stem}_v".lstrip("."))
    return names


class FiniteMean:
    """The mean of each element's finite values, over peers that share this process."""

    def __init__(self, like: Tensor) -> None:
        self._sum = torch.zeros_like(like, dtype=torch.promote_types(like.dtype, torch.float64))
        self._count: Tensor | int = 0  # by element, once a value was not finite

    def add(self, stacked: Tensor) -> None:
        """Takes the values of some peers, along the first axis."""
        finite = stacked.isfinite()
        if finite.all():
            self._count = self._count + len(stacked)
        else:
            self._count = self._count + finite.sum(0)
            stacked = stacked.where(finite, 0)
        self._sum += stacked.sum(0, dtype=self._sum.dtype)

    def result(self, fallback: Tensor) -> Tensor:
        """Has the type of ``fallback``, and its elements where no value was finite."""
        mean = (self._sum / self._count).to(fallback.dtype)
        return mean if isinstance(self._count, int) else mean.where(self._count > 0, fallback)


def average_stacked(stacked: Tensor, is_singular_vector: bool = False) -> Tensor:
    """Returns the averaged model's value of a tensor, from those of all peers along the first axis."""
    if is_copied(stacked[0], is_singular_vector):
        return stacked[0]
    mean = FiniteMean(stacked[0])
    mean.add(stacked)
    return mean.result(stacked[0])
