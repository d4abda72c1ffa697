"""Computes a model's outputs for a whole test set, with the activations of only one batch at a time.

A loss with ignored targets or weights is not the mean of its values on batches, so it needs all outputs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_unflatten

from .._runtime.errors import ConfigError

_BATCH_SIZE = 1024


class _CannotJoinError(Exception):
    """An output of several batches does not tell that of all their samples."""


def predict_all(predict: Callable[[Tensor], Any], indices: Tensor) -> Any:
    """Returns ``predict(indices)``, from smaller batches if their outputs can be joined."""
    if len(indices) <= _BATCH_SIZE:
        return predict(indices)
    count = math.ceil(len(indices) / _BATCH_SIZE)
    bounds = [len(indices) * index // count for index in range(1, count)]
    bounds[0] -= 1  # if the sizes differ, the shapes show the dimension of the samples
    batches = indices.tensor_split(bounds)
    try:
        return _join([predict(batch) for batch in batches], [len(batch) for batch in batches])
    except _CannotJoinError:
        pass  # frees the batches' outputs
    return predict(indices)


def _join(outputs: list[Any], sizes: list[int]) -> Any:
    leaves, structures = zip(*map(tree_flatten, outputs), strict=True)
    if any(structure != structures[0] for structure in structures):
        raise _CannotJoinError
    joined = [_join_leaf(parts, sizes) for parts in zip(*leaves, strict=True)]
    return tree_unflatten(joined, structures[0])


def _join_leaf(parts: tuple[Any, ...], sizes: list[int]) -> Tensor | None:
    if all(part is None for part in parts):
        return None
    if not all(isinstance(part, Tensor) for part in parts):
        raise _CannotJoinError
    first: Tensor = parts[0]
    if all(torch.equal(part, first) for part in parts):  # such as a penalty on the weights
        return first
    for dimension, length in enumerate(first.shape):
        before, after = first.shape[:dimension], first.shape[dimension + 1 :]
        if [part.shape for part in parts] == [(*before, length * size / sizes[0], *after) for size in sizes]:
            return torch.cat(parts, dimension)
    raise _CannotJoinError


def as_loss(result: Any) -> Tensor:
    """Returns the result of a task's loss. Raises ConfigError unless it is a scalar tensor."""
    if isinstance(result, Tensor) and result.ndim == 0:
        return result
    found = f"the shape {tuple(result.shape)}" if isinstance(result, Tensor) else f"a {type(result).__name__}"
    raise ConfigError(f"the task's loss must return the batch's mean as a scalar tensor, not {found}")
