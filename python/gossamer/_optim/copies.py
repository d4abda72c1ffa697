"""Keeps the copies of the weights in optimizer state, such as master weights, consistent with the model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import Tensor

from .._comm.tensors import local
from .optimizer_set import OptimizerSet
from .optimizers import parameters_of, traits_of, weight_copies_of

# A parameter group, the key of one of its flags, and a value.
Mode = tuple[dict[str, Any], str, bool]

_NOTHING_TO_FOLLOW = contextlib.nullcontext()


class WeightCopies:
    """The tensors that ``register_optimizer(weight_copy=...)`` declares."""

    def __init__(self, optimizers: OptimizerSet) -> None:
        self._optimizers = optimizers
        self._relative: list[tuple[Tensor, Tensor]] = []

    def pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Returns each parameter that has a copy, with that copy."""
        pairs: list[tuple[Tensor, Tensor]] = []
        for optimizer in self._optimizers.updaters:
            pairs += weight_copies_of(optimizer).items()
        return pairs

    def by_name(self) -> dict[str, Tensor]:
        """Returns the copies under names that are the same on all peers."""
        named = {}
        for name, optimizer in self._optimizers.updaters_by_name().items():
            copies = weight_copies_of(optimizer)
            for index, parameter in enumerate(parameters_of(optimizer)):
                if parameter in copies:
                    named[f"{name}/{index}"] = copies[parameter]
        return named

    def following(self) -> contextlib.AbstractContextManager[None]:
        """Applies the block's changes of the parameters to their copies.

        Meanwhile, each copy holds its difference to the parameter, so this needs no memory.
        """
        for optimizer in self._optimizers.updaters:  # a step calls this several times, and few have copies
            traits = traits_of(optimizer)
            if traits and traits.weight_copy:
                return self._following(self.pairs())
        return _NOTHING_TO_FOLLOW

    @contextlib.contextmanager
    def _following(self, pairs: list[tuple[Tensor, Tensor]]) -> Iterator[None]:
        self._relative = pairs
        for parameter, copy in self._relative:
            local(copy).sub_(local(parameter))
        try:
            yield
        finally:
            self.stop_following()

    def stop_following(self) -> None:
        """Gives the copies their values back. Call it before reading them."""
        while self._relative:
            parameter, copy = self._relative.pop()
            local(copy).add_(local(parameter))

    def modes(self) -> list[Mode]:
        """Returns the boolean entries of the parameter groups of optimizers that have copies.

        A schedule-free optimizer uses one to record whether the weights are those for training or evaluation.
        """
        modes: list[Mode] = []
        for optimizer in self._optimizers.updaters:
            if not weight_copies_of(optimizer):
                continue
            for group in optimizer.param_groups:
                modes += [(group, key, value) for key, value in group.items() if isinstance(value, bool)]
        return modes

    def select_result(self) -> None:
        """Moves the weights of schedule-free optimizers from the point of the gradients to their result."""
        for optimizer in self._optimizers.updaters:
            to_result = getattr(optimizer, "eval", None)
            if to_result and weight_copies_of(optimizer):
                to_result()


def swap_modes(modes: list[Mode]) -> list[Mode]:
    """Sets the flags and returns their previous values."""
    previous = [(group, key, group[key]) for group, key, _ in modes]
    for group, key, value in modes:
        group[key] = value
    return previous
