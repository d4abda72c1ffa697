"""Finds the gradients that a script's own Adam has applied, because its ``step()`` may clip or scale them.

The rule divides samples of the gradients by the optimizer's second moments, so both must describe the same
values.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from .._comm.tensors import local
from .adam_state import State
from .samples import Sampler

_ROUNDING_ERRORS = 8  # of a second moment, in units of its type's epsilon


class MomentUpdate(NamedTuple):
    """Samples of Adam's second moments before an update, and what the update needs to compute the next."""

    old: Tensor | float
    beta2: float

    @classmethod
    def begin(cls, sampler: Sampler, indices: list[int], states: list[State], beta2: float) -> "MomentUpdate":
        """Takes the state of each parameter, which is None or empty until its first update."""
        if not any(states):
            return cls(0.0, beta2)
        if all(states):
            return cls(sampler.read_squares(indices, states), beta2)
        parts = [
            sampler.read_squares([index], [state]) if state else sampler.zeros(index)
            for index, state in zip(indices, states, strict=True)
        ]
        return cls(torch.cat(parts), beta2)

    def applied(self, before: Tensor, after: Tensor | None, squares: Tensor, states: list[State]) -> Tensor:
        """Returns the samples that explain the new ``squares``. If ``before`` does, they are exactly those.

        Args:
            before: The gradients that ``step()`` was given.
            after: Those that it has left, if any. It may have changed them, or used them as a buffer.
            squares: The second moments after the update.
            states: The optimizer's state of each parameter.
        """
        weight = 1 - self.beta2
        if weight <= 0:
            return before
        added = squares - self.beta2 * self.old

        def error_of(gradients: Tensor) -> Tensor:
            return (added - weight * gradients.square()).abs()

        is_updated = (squares != self.old).any()  # a fused optimizer skips an overflow by itself
        gradients = before
        if after is not None:
            is_better = is_updated & after.any() & (error_of(after).sum() < error_of(before).sum())
            gradients = torch.where(is_better, after, before)

        # A step() that changes copies of the gradients, or clears them, leaves only the moments to go by.
        types = {_float_type(state.get("exp_avg_sq")) for state in states}
        if None in types:  # quantized moments are too coarse
            return gradients
        limits = [torch.finfo(dtype) for dtype in (*filter(None, types), torch.float32)]
        tolerance = _ROUNDING_ERRORS * max(limit.eps for limit in limits) * squares
        tolerance += max(limit.tiny for limit in limits)
        recovered = (added / weight).clamp(min=0).sqrt().copysign(gradients)
        is_other = is_updated & gradients.isfinite() & (error_of(gradients) > tolerance)
        return torch.where(is_other, recovered, gradients)


def _float_type(moment: object) -> torch.dtype | None:
    if not isinstance(moment, Tensor) or type(local(moment)) is not Tensor or not moment.is_floating_point():
        return None
    return moment.dtype
