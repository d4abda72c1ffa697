"""Detects loops that clip or normalize their gradients by statistics of the local batch."""

import itertools
import math
import warnings
from collections.abc import Callable, Collection

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.tensors import local, start_download
from .._optim.batch_statistics import Clipping, Mean
from .observer import StepCheck


class LocalRescalingCheck(StepCheck):
    """Warns once if the loop rescales most of its local gradients by a factor that varies.

    It follows the largest element of a few gradients from the backward pass to the optimizer, because any
    kind of clipping changes that one. Each inspection takes other gradients. A constant factor is harmless,
    and so are the powers of two of a loss scaler and factors that come from statistics of the combined batch.
    """

    _STEPS = 16  # per inspection; their factors are read a step later, so that nothing waits for the GPU
    _TENSORS = 4  # per backward pass; each takes a dozen kernel launches
    _TOLERANCE = 0.02  # in the logarithm to base 2; it exceeds the rounding error of bfloat16

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flat = comm.flat
        self._active = comm.is_main and comm.group.size > 1
        self._steps = self._inspections = 0
        self._chosen: set[int] = set()
        # By the index of a parameter: the row and column of the watched element, and the value that the
        # optimizer should get. For a sparse gradient, the row is given as a column of its indices.
        self._watched: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        # The measurements of this inspection. The key (step, index) holds the factor by which the script has
        # rescaled a parameter's gradient, and (step, name) holds a result of estimate_mean().
        self._values: dict[tuple[int, int | str], Tensor] = {}
        self._download: Callable[[], Tensor] | None = None

    def keeps_watching(self) -> bool:
        return self._active and self._steps > 0

    def became_main(self) -> None:
        self._active = True

    @property
    def _watches(self) -> bool:
        return self._active and self._steps < self._STEPS and not self._comm.sync_mode.reduces_in_backward

    def backward_ended(self, indices: Collection[int]) -> None:
        if not self._watches:
            return
        if indices and self._chosen.isdisjoint(indices):
            stride = math.ceil(len(indices) / self._TENSORS)
            first = self._inspections % stride  # each inspection takes other gradients
            self._chosen.update(sorted(indices, reverse=True)[first::stride])
        for index in self._chosen.intersection(indices):
            self._watch(index)

    def gradients_reduced(self) -> None:
        for index in list(self._watched):  # the mean within a node has replaced the values
            self._watch(index)

    def _watch(self, index: int) -> None:
        """Remembers the position and the value of the largest element of a gradient."""
        gradient = self._gradient(index)
        if gradient is None:
            return
        rows = _rows(gradient)
        row = torch.maximum(rows.amax(1), -rows.amin(1)).argmax(0, keepdim=True)
        column = rows.index_select(0, row)[0].abs().argmax(0, keepdim=True)
        if gradient.is_sparse:
            row = gradient._indices().index_select(1, row)
        self._watched[index] = row, column, _element(gradient, row, column)

    def gradients_clipped(self, clipping: Clipping) -> None:
        for index in self._watched.keys() & clipping.indices:
            self._watched[index][2].mul_(clipping.factor)

    def mean_estimated(self, mean: Mean) -> None:
        """Records the result, and the sum of the step's results, because a loop may divide by either."""
        if self._watches:
            value = mean.value.to(self._flat.device, non_blocking=self._flat.device.type == "cuda")
            for key in (self._steps, mean.call), (self._steps, f"sum/{mean.name}"):
                self._values[key] = value + self._values.get(key, 0)

    def gradients_final(self, indices: Collection[int]) -> None:
        pairs = {}
        for index in self._watched.keys() & indices:
            row, column, expected = self._watched.pop(index)
            gradient = self._gradient(index)
            if gradient is not None and gradient.is_sparse == (row.ndim > 1):
                pairs[index] = torch.stack([_element(gradient, row, column), expected])
        if not pairs:
            return
        actual, expected = torch.stack(list(pairs.values())).t()
        # A small addition, such as weight decay, changes a gradient that is nearly zero by any factor.
        matters = (actual - expected).abs() > (2**self._TOLERANCE - 1) * expected.abs().max()
        for index, factor in zip(pairs, torch.where(matters, actual / expected, math.nan), strict=True):
            self._values[self._steps, index] = factor

    def step_ending(self, lr: float, has_updated: bool) -> None:
        if self._comm.sync_mode.reduces_in_backward:
            return
        self._watched.clear()
        self._steps = (self._steps + 1) % (self._STEPS + 1)
        if self._steps == 0:
            self._inspections += 1
            self._chosen.clear()
        download, self._download = self._download, None
        if download:
            values = dict(zip(self._values, download().tolist(), strict=True))
            self._values = {}
            self._judge(values)
        if self._steps == self._STEPS and self._values:
            self._download = start_download(torch.stack([value.float() for value in self._values.values()]))

    def _judge(self, values: dict[tuple[int, int | str], float]) -> None:
        factors: dict[int | str, dict[int, float]] = {}
        divisors: dict[int | str, dict[int, float]] = {}
        for (step, key), value in values.items():
            if not 0 < value < math.inf:
                continue
            if isinstance(key, str):
                divisors.setdefault(key, {})[step] = math.log2(value)
            else:
                factors.setdefault(key, {})[step] = math.log2(value)
        if any(self._is_unexplained(series, list(divisors.values())) for series in factors.values()):
            self._active = False
            warnings.warn(
                "the loop rescales most gradients by a factor that depends on this peer's batch, as "
                "clipping by norm or by value does\n"
                "it learns a different model than with DDP, for example one that rarely predicts rare "
                "classes\n"
                "clip with gossip.clip_grad_norm_() instead, and get token counts from "
                "gossip.estimate_mean()",
                stacklevel=1,
            )

    def _is_unexplained(self, factors: dict[int, float], divisors: list[dict[int, float]]) -> bool:
        """Returns whether factors vary, with or without any of the divisors. All are logarithms by step."""
        for divisor in [{}, *divisors]:
            for age in (0, 1):  # a loop may count the tokens of its next batch
                corrected = [factor + divisor.get(step - age, 0) for step, factor in factors.items()]
                if not self._varies(corrected):
                    return False
        return True

    def _varies(self, logarithms: list[float]) -> bool:
        """Returns whether most factors are not powers of two, and they often change between steps."""
        rescaled = [value for value in logarithms if self._is_fractional(value)]
        differences = [a - b for a, b in itertools.pairwise(logarithms)]
        changes = [difference for difference in differences if self._is_fractional(difference)]
        return len(rescaled) > self._STEPS // 2 and len(changes) >= self._STEPS // 4

    def _is_fractional(self, logarithm: float) -> bool:
        return abs(math.remainder(logarithm, 1)) > self._TOLERANCE

    def _gradient(self, index: int) -> Tensor | None:
        gradient = self._flat.parameters[index].grad
        if gradient is None:
            return None
        if not gradient.is_sparse:
            gradient = local(gradient)
        if not _rows(gradient).numel():
            return None
        return gradient


def _rows(gradient: Tensor) -> Tensor:
    """Returns the stored values as a matrix. Unlike ``argmax()``, the maximum of each row is fast."""
    if gradient.is_sparse:
        return gradient._values().unsqueeze(-1).flatten(1)
    if gradient.ndim > 1:
        return gradient.flatten(1)
    return gradient.reshape(1, gradient.numel())


def _element(gradient: Tensor, row: Tensor, column: Tensor) -> Tensor:
    if gradient.is_sparse:  # coalescing its duplicates would wait for the device
        matches = (gradient._indices() == row).all(0)
        return (_rows(gradient).index_select(1, column)[:, 0].float() * matches).sum()
    return _rows(gradient).index_select(0, row)[0].index_select(0, column)[0].float()
