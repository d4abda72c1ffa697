"""The outputs of a ``Task``'s model: their logits, their loss, and those of a whole test set.

A loss with ignored targets or weights is not the mean of its values on batches, so it needs all outputs.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from .._runtime.errors import ConfigError
from .task_copies import NARROW_DTYPES

BATCH_SIZE = 1024

# How much the outputs of a sample may differ between batches because of rounding, relative to their norm.
_TOLERANCE = 1e-3
_NARROW_TOLERANCE = 3e-2


class _CannotJoinError(Exception):
    """An output of several batches does not tell that of all their samples."""


def predict_all(predict: Callable[[Tensor], Any], indices: Tensor, is_narrow: bool) -> Any:
    """Returns ``predict(indices)``, from smaller batches if their outputs can be joined."""
    if len(indices) <= BATCH_SIZE:
        return predict(indices)
    count = math.ceil(len(indices) / BATCH_SIZE)
    bounds = [len(indices) * index // count for index in range(1, count)]
    bounds[0] -= 1  # if the sizes differ, the shapes show the dimension of the samples
    batches = indices.tensor_split(bounds)
    try:
        outputs = _join([predict(batch) for batch in batches], [len(batch) for batch in batches])
        _check_start(outputs, lambda: predict(indices[:2]), is_narrow)
        return outputs
    except _CannotJoinError:
        outputs = None  # frees them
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


def _check_start(outputs: Any, predict_start: Callable[[], Any], is_narrow: bool) -> None:
    """Raises _CannotJoinError unless the joined outputs begin with those of the first samples by themselves.

    They do not if a sample's outputs depend on the rest of its batch, or if a dimension merges the samples
    with another one that comes first, such as time.
    """
    try:
        agree = all(
            leaf is None or differ_only_by_rounding(start, leaf[tuple(map(slice, start.shape))], is_narrow)
            for leaf, start in zip(tree_leaves(outputs), tree_leaves(predict_start()), strict=True)
        )
    except Exception as error:  # the model needs more samples
        raise _CannotJoinError from error
    if not agree:
        raise _CannotJoinError


def differ_only_by_rounding(actual: Tensor, expected: Tensor, is_narrow: bool) -> bool:
    """``is_narrow`` says whether the model computes with 16 bits."""
    is_narrow = is_narrow or actual.dtype in NARROW_DTYPES or torch.is_autocast_enabled(actual.device.type)
    actual, expected = (each.float().nan_to_num(0, 0, 0) for each in (actual, expected))  # masked logits
    tolerance = _NARROW_TOLERANCE if is_narrow else _TOLERANCE
    return bool((actual - expected).norm() <= tolerance * expected.norm())


def logits_of(outputs: Any) -> Any:
    """Returns the member ``logits``, which a Hugging Face model has, or else the outputs themselves."""
    if isinstance(outputs, Mapping):
        return outputs.get("logits", outputs)
    return getattr(outputs, "logits", outputs)


def without_cache(outputs: Any) -> Any:
    """Drops the cache for text generation from the outputs of a Hugging Face model. It cannot be joined."""
    if not isinstance(outputs, Mapping) or not hasattr(outputs, "to_tuple"):
        return outputs
    members = {key: value for key, value in outputs.items() if not hasattr(value, "get_seq_length")}
    return type(outputs)(**members) if len(members) < len(outputs) else outputs


def compute_loss(loss: Callable[[Any, Tensor], Any], outputs: Any, targets: Tensor) -> Tensor:
    """Calls a task's loss. Raises ConfigError unless its result is a scalar tensor."""
    function = loss.func if isinstance(loss, functools.partial) else loss
    if str(getattr(function, "__module__", "")).startswith(("torch.nn.", "torch._C")):  # takes only tensors
        outputs = logits_of(outputs)
    result = loss(outputs, targets)
    if isinstance(result, Tensor) and result.ndim == 0:
        return result
    found = f"the shape {tuple(result.shape)}" if isinstance(result, Tensor) else f"a {type(result).__name__}"
    raise ConfigError(f"the task's loss must return the batch's mean as a scalar tensor, not {found}")
