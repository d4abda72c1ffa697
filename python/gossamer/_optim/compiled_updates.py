"""Applies the rule's settings to the result of an ``optimizer.step()`` that runs under ``torch.compile()``.

PyTorch compiles such a step again whenever a hyperparameter changes, and gives up after eight times.
"""

import math
from typing import Any

import torch
from torch import Tensor

from .._comm.tensors import local
from .._core import ScaledUpdate
from .adam_state import read_moments, write_moments
from .estimator import Update
from .optimizers import Traits


def can_scale_afterwards(update: Update, traits: Traits, group: dict[str, Any]) -> bool:
    """Returns whether the change of the group's weights is their decay plus a multiple of the rate."""
    if traits.compiled or traits.weight_copy or traits.shared_lr or traits.factored or not traits.persistent:
        return False
    may_skip = hasattr(update.optimizer, "found_inf")  # GradScaler leaves the decision to a fused optimizer
    return not (update.sparse or may_skip) and traits.shrinkage_of(group) is not None


class LateScale:
    """Copies the weights of a group before its update with the nominal multiplier and the usual beta2.

    Args:
        update: The update to which the group belongs.
        traits: Those of its optimizer.
        group: A group for which ``can_scale_afterwards()`` holds.
        scaled: The settings that the rule has chosen for it.
    """

    def __init__(self, update: Update, traits: Traits, group: dict[str, Any], scaled: ScaledUpdate) -> None:
        self._states, self._scaled = update.optimizer.state, scaled
        self._factor = scaled.lr_scale / math.sqrt(update.peers)
        self._parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
        self._weights = [local(parameter) for parameter in self._parameters]
        kept = 1 - (traits.shrinkage_of(group) or 0)
        self._decayed = torch._foreach_mul(self._weights, kept) if self._weights else ()
        self._epsilon = group.get("eps", 0)
        self._spike: list[Tensor] = []  # the gradients, if they need another beta2
        if scaled.beta2 != scaled.usual_beta2:
            self._spike = [local(parameter.grad) for parameter in self._parameters]

    def apply(self) -> None:
        """Call after the update."""
        for index, gradient in enumerate(self._spike):
            self._use_beta2_of_spike(index, gradient)
        if self._weights:
            torch._foreach_lerp_(self._weights, self._decayed, 1 - self._factor)

    def _use_beta2_of_spike(self, index: int, gradient: Tensor) -> None:
        """Changes Adam's second moments and its update to those that it would have computed with that."""
        state = self._states[self._parameters[index]]
        usual, beta2 = self._scaled.usual_beta2, self._scaled.beta2
        assert usual is not None and beta2 is not None

        def divisor(squares: Tensor, decay: float) -> Tensor:
            bias = (1 - decay ** torch.as_tensor(state["step"], dtype=torch.float64)).float()
            return (squares / bias).sqrt() + self._epsilon

        used = read_moments(state).float()
        wanted = used.lerp(gradient.float().square(), 1 - beta2 / usual)
        ratio = (divisor(used, usual) / divisor(wanted, beta2)).nan_to_num_(1.0)
        write_moments(state, wanted)
        weights = self._weights[index]
        weights.lerp_(self._decayed[index], (1 - ratio).to(weights.dtype))
