"""Describes an optimizer's update to the C++ pass that damps and scales it. See docs/update-rule.md."""

from typing import Any

from torch.optim import Optimizer

from .._comm.parameters import FlatParameters
from .._core import damped_columns
from .estimator import Update
from .optimizers import Traits, traits_of

# The fields of the C++ struct in gossip/update/tensor_update.h.
TensorUpdate = tuple[int, int, int, float, bool, float, float]


class TensorUpdates:
    """Lists the tensors that an optimizer has updated."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        shapes = []
        for view in flat.views:
            in_memory = sorted(range(view.ndim), key=view.stride, reverse=True)
            shapes.append([view.shape[dimension] for dimension in in_memory])
        self._columns = damped_columns(shapes)

    def may_change(self, optimizers: list[Optimizer]) -> bool:
        """Returns whether the model has a matrix to damp, or an optimizer may have multipliers."""
        return any(self._columns) or any(traits and traits.adaptive for traits in map(traits_of, optimizers))

    def of(self, update: Update) -> list[TensorUpdate]:
        """Call once the optimizer has the script's settings again."""
        traits = traits_of(update.optimizer)
        if traits is None or not traits.persistent:
            return []
        tensors = []
        for group in update.optimizer.param_groups:
            tensors += self._of_group(group, traits, update.residuals)
        return tensors

    def _of_group(
        self, group: dict[str, Any], traits: Traits, residuals: dict[int, float]
    ) -> list[TensorUpdate]:
        momentum, nesterov = traits.lookahead_of(group), traits.nesterov or bool(group.get("nesterov"))
        # The updates of Lion and Muon have the same size in all directions, so none overshoots.
        is_damped = not (traits.adaptive and traits.momentum)
        decay = None
        if traits.adaptive and group.get("lr") is not None:
            decay = traits.shrinkage_of(group)
        tensors = []
        for index in self._flat.positions(group["params"]):
            if index not in residuals:
                gradient = self._flat.parameters[index].grad
                if gradient is None or gradient.is_sparse:
                    continue
            start, end = self._flat.offsets[index : index + 2]
            columns = self._columns[index] if is_damped else 0
            scale = 1.0
            if decay is not None:  # otherwise the decay would be scaled too
                scale = residuals.get(index, 1.0)
            tensors.append((start, end - start, columns, momentum, nesterov, scale, decay or 0.0))
        return tensors
