"""Stands in for the outputs of a whole test set if they are large, as those of a language model are."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves, tree_unflatten

from .task_deferred import NeedsValues, defer, divisor_of_mean, loss_arguments
from .task_outputs import differ_only_by_rounding

# The elements of the outputs that are computed at once. A GPU needs few, large kernels.
_CPU_ELEMENTS = 2**20
_GPU_ELEMENTS = 2**26


def output_limit(device: torch.device) -> int:
    return _CPU_ELEMENTS if device.type == "cpu" else _GPU_ELEMENTS


def count_elements(outputs: Any) -> int:
    return sum(leaf.numel() for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor))


class _Mean(NamedTuple):
    """An output that is the model's own mean cross-entropy, like the ``loss`` of a Hugging Face model."""

    value: Tensor
    targets: float  # the number of those that count


class _Outputs(NamedTuple):
    leaves: list[Any]
    structure: TreeSpec


def defer_outputs(predict: Callable[[Tensor], Any], batches: Sequence[Tensor], is_narrow: bool) -> Any:
    """Returns the outputs of all ``batches`` together, with ``Deferred`` tensors.

    ``is_narrow`` says whether the model computes with 16 bits.

    Raises:
        NeedsValues: The model does not treat each sample by itself, or its outputs do not list them in order.
    """
    samples = sum(map(len, batches))
    structure, examples = _check_samples_are_separate(predict, torch.cat(list(batches[:2]))[:4], is_narrow)

    def parts(index: int) -> Iterator[Any]:
        for batch in batches:
            outputs = _predict(predict, batch)
            if outputs.structure != structure:
                raise NeedsValues
            _check_shape(outputs.leaves[index], examples[index], len(batch))
            yield outputs.leaves[index]

    leaves: list[Tensor | None] = []
    for index, example in enumerate(examples):
        if example is None:
            leaves.append(None)
        elif isinstance(example, _Mean):
            leaves.append(_combine(parts(index)))
        else:
            leaves.append(defer(functools.partial(parts, index), samples, samples * len(example), example))
    return tree_unflatten(leaves, structure)


def _check_samples_are_separate(
    predict: Callable[[Tensor], Any], rows: Tensor, is_narrow: bool
) -> tuple[TreeSpec, list[Any]]:
    """Compares the outputs of four samples with those of two and two. Returns leaves like those of one."""
    whole, first, second = (_predict(predict, each) for each in (rows, rows[:2], rows[2:]))
    if first.structure != whole.structure or second.structure != whole.structure:
        raise NeedsValues
    examples = []
    for leaf, *halves in zip(whole.leaves, first.leaves, second.leaves, strict=True):
        example = leaf
        if isinstance(leaf, Tensor) and leaf.ndim > 0:
            example = leaf.new_empty(()).expand(len(leaf) // len(rows), *leaf.shape[1:])
        elif leaf is not None and not isinstance(leaf, _Mean):
            raise NeedsValues
        _check_shape(leaf, example, len(rows))
        for half in halves:
            _check_shape(half, example, 2)
        pairs = [(_combine(halves), leaf.value)] if isinstance(leaf, _Mean) else []
        if isinstance(leaf, Tensor):
            pairs = list(zip(halves, leaf.chunk(2), strict=True))
        if not all(differ_only_by_rounding(*pair, is_narrow) for pair in pairs):
            raise NeedsValues
        examples.append(example)
    return whole.structure, examples


def _check_shape(leaf: Any, example: Any, samples: int) -> None:
    if type(leaf) is not type(example):
        raise NeedsValues
    if isinstance(leaf, Tensor) and leaf.shape != (samples * len(example), *example.shape[1:]):
        raise NeedsValues


def _combine(means: Iterable[_Mean]) -> Tensor:
    total = targets = 0.0
    for mean in means:
        if mean.targets:  # otherwise it is NaN
            total += mean.value.item() * mean.targets
            targets += mean.targets
    return mean.value.new_tensor(total / targets if targets else math.nan)


def _predict(predict: Callable[[Tensor], Any], rows: Tensor) -> _Outputs:
    with _CrossEntropies() as computed:
        leaves, structure = tree_flatten(predict(rows))
    return _Outputs([computed.mean_of(leaf) or leaf for leaf in leaves], structure)


class _CrossEntropies(TorchFunctionMode):
    """Records the unweighted means that ``cross_entropy()`` returns."""

    def __init__(self) -> None:
        super().__init__()
        self._means: list[tuple[_Mean, int]] = []  # with the version of the value

    def mean_of(self, leaf: Any) -> _Mean | None:
        """Returns None unless ``leaf`` is one of them, and has not been changed in place."""
        found = (mean for mean, version in self._means if mean.value is leaf and leaf._version == version)
        return next(found, None)

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if function is torch.nn.functional.cross_entropy:
            arguments = loss_arguments(function, args, kwargs or {})
            is_plain = all(arguments[name] is None for name in ("weight", "size_average", "reduce"))
            if is_plain and arguments["reduction"] == "mean" and not arguments["target"].is_floating_point():
                self._means.append((_Mean(result, divisor_of_mean(arguments)), result._version))
        return result
