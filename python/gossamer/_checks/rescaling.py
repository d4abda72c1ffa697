"""Rejects loops that clip or normalize their gradients by statistics of the local batch."""

import itertools
import math
from collections.abc import Callable, Collection

import numpy
import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.tensors import local, start_download
from .._core import GradientFactors
from .._optim.batch_statistics import Clipping, Mean
from .observer import StepCheck
from .privacy import is_private

_Series = dict[int, float]  # logarithms to base 2, by step

_COLUMNS = 256  # of a watched row
_TOLERANCE = 0.02  # in the logarithm to base 2; it exceeds the rounding error of bfloat16


class LocalRescalingCheck(StepCheck):
    """Rejects a loop that scales or clamps most gradients differently on each peer, under the update rule.

    Peers 0 and 1 follow the row with the largest element of a few gradients from the backward pass to the
    optimizer, because any kind of clipping changes that one. Each inspection takes other gradients. A
    constant factor is harmless, and so are the powers of two of a loss scaler and factors that come from
    statistics of the combined batch. Peer 1 sends any other factors to peer 0, which may have had the same.
    """

    _TOPIC = "gradient-factors"
    _STEPS = 16  # per inspection; their factors are read a step later, so that nothing waits for the GPU
    _WAIT = (
        8  # further steps in which peer 1's message is expected; a later one waits for the next inspection
    )
    _TENSORS = 4  # per backward pass; each takes a dozen kernel launches

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flat = comm.flat
        is_compared = comm.is_node_leader and comm.group.rank < 2 <= comm.group.size
        self._active = comm.run.tuned and is_compared
        self._steps = self._inspections = 0
        self._job_steps: dict[int, int] = {}  # of this inspection's steps
        self._chosen: set[int] = set()
        # By the index of a parameter: the watched row, and the values that the optimizer should get. For a
        # sparse gradient, the row is given as a column of its indices.
        self._watched: dict[int, tuple[Tensor, Tensor]] = {}
        # The measurements of this inspection. The key (step, index) holds the actual values of a watched row,
        # followed by the expected ones, and (step, name) holds a result of estimate_mean().
        self._values: dict[tuple[int, int | str], Tensor] = {}
        self._download: Callable[[], Tensor] | None = None
        # On peer 0, by the index of a parameter: each peer's latest unexplained factors, by the job's step.
        self._own: dict[int, _Series] = {}
        self._theirs: dict[int, _Series] = {}

    def keeps_watching(self) -> bool:
        return self._active and self._steps > 0

    @property
    def _watches(self) -> bool:
        return self._active and self._steps < self._STEPS and not self._comm.sync_mode.reduces_in_backward

    def backward_ended(self, indices: Collection[int]) -> None:
        if not self._watches or is_private(self._comm):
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
        """Remembers the position and the values of the row that has the largest element of a gradient."""
        gradient = self._gradient(index)
        if gradient is None:
            return
        rows = _rows(gradient)
        row = torch.maximum(rows.amax(1), -rows.amin(1)).argmax(0, keepdim=True)
        if gradient.is_sparse:
            row = gradient._indices().index_select(1, row)
        self._watched[index] = row, _read_row(gradient, row)

    def gradients_clipped(self, clipping: Clipping) -> None:
        for index in self._watched.keys() & clipping.indices:
            self._watched[index][1].mul_(clipping.factor)
        for index in self._watched.keys() & clipping.extended:
            self._watch(index)

    def mean_estimated(self, mean: Mean) -> None:
        """Records the result, and the sum of the step's results, because a loop may divide by either."""
        if self._watches:
            value = mean.value.to(self._flat.device, non_blocking=self._flat.device.type == "cuda")
            for key in (self._steps, mean.call), (self._steps, f"sum/{mean.name}"):
                self._values[key] = value.reshape(1) + self._values.get(key, 0)

    def gradients_final(self, indices: Collection[int]) -> None:
        for index in self._watched.keys() & indices:
            row, expected = self._watched.pop(index)
            gradient = self._gradient(index)
            if gradient is not None and gradient.is_sparse == (row.ndim > 1):
                self._values[self._steps, index] = torch.cat([_read_row(gradient, row), expected])

    def step_ending(self, lr: float, has_updated: bool) -> None:
        if self._comm.sync_mode.reduces_in_backward:
            return
        self._watched.clear()
        self._job_steps[self._steps] = self._comm.progress.job_step
        self._steps = (self._steps + 1) % (self._STEPS + self._WAIT)
        if self._steps == 0:
            self._inspections += 1
            self._chosen.clear()
        download, self._download = self._download, None
        if download:
            parts = download().split([len(value) for value in self._values.values()])
            values = {key: part.numpy() for key, part in zip(self._values, parts, strict=True)}
            self._values = {}
            self._judge(values)
        if self._steps == self._STEPS and self._values:
            self._download = start_download(torch.cat(list(self._values.values())))

    def step_ended(self, gossiped: bool) -> None:
        self._compare()

    def training_ended(self) -> None:
        self._compare()

    def _judge(self, values: dict[tuple[int, int | str], numpy.ndarray]) -> None:
        factors: dict[int, _Series] = {}
        divisors: dict[str, _Series] = {}
        for (step, key), measured in values.items():
            value = measured[0] if isinstance(key, str) else _factor(*numpy.split(measured, 2))
            if 0 < value < math.inf:
                series = divisors.setdefault(key, {}) if isinstance(key, str) else factors.setdefault(key, {})
                series[step] = math.log2(value)
        unexplained = {
            index: {self._job_steps[step]: factor for step, factor in series.items()}
            for index, series in factors.items()
            if self._is_unexplained(series, list(divisors.values()))
        }
        if self._comm.group.rank == 0:
            self._own = unexplained
            return
        with self._comm.guard():
            for index, series in unexplained.items():
                self._comm.group.send(0, self._TOPIC, GradientFactors(index, series).serialize())

    def _compare(self) -> None:
        if not self._active:
            return
        for _, data in self._comm.group.receive(self._TOPIC):
            message = GradientFactors.parse(data)
            if message.parameter < len(self._flat.parameters):
                self._theirs[message.parameter] = message.logarithms
        for index in self._own.keys() & self._theirs.keys():
            own, theirs = self._own[index], self._theirs[index]
            differences = [own[step] - theirs[step] for step in own.keys() & theirs.keys()]
            if sum(map(_is_fractional, differences)) >= self._STEPS // 4:
                advice = self._comm.run.or_all_reduce(
                    "clip with torch.nn.utils.clip_grad_norm_(), and get token counts from "
                    "gossip.estimate_mean()"
                )
                self._comm.peer.refusals.refuse(
                    "the loop rescales most gradients by a factor that depends on this peer's batch, as "
                    f"hand-written clipping does, so it would learn another model than with DDP; {advice}"
                )

    def _is_unexplained(self, factors: _Series, divisors: list[_Series]) -> bool:
        """Returns whether factors vary, with or without any of the divisors."""
        for divisor in [{}, *divisors]:
            for age in (0, 1):  # a loop may count the tokens of its next batch
                corrected = [factor + divisor.get(step - age, 0) for step, factor in factors.items()]
                if not self._varies(corrected):
                    return False
        return True

    def _varies(self, logarithms: list[float]) -> bool:
        """Returns whether most factors are not powers of two, and they often change between steps."""
        rescaled = [value for value in logarithms if _is_fractional(value)]
        differences = [a - b for a, b in itertools.pairwise(logarithms)]
        changes = [difference for difference in differences if _is_fractional(difference)]
        return len(rescaled) > self._STEPS // 2 and len(changes) >= self._STEPS // 4

    def _gradient(self, index: int) -> Tensor | None:
        gradient = self._flat.parameters[index].grad
        if gradient is None:
            return None
        if not gradient.is_sparse:
            gradient = local(gradient)
        if not _rows(gradient).numel():
            return None
        return gradient


def _is_fractional(logarithm: float) -> bool:
    return math.isfinite(logarithm) and abs(math.remainder(logarithm, 1)) > _TOLERANCE


def _factor(actual: numpy.ndarray, expected: numpy.ndarray) -> float:
    """Returns how the largest element has changed if the row was scaled or clamped, and otherwise NaN.

    Other changes, such as adding a penalty or noise, have the same effect on the mean gradient as under DDP.
    """
    bound, largest = float(abs(actual).max()), float(abs(expected).max())
    if numpy.count_nonzero(expected) < 2 or not math.isfinite(bound + largest):
        return math.nan
    for candidate in expected / largest * bound, expected.clip(-bound, bound):
        if abs(actual - candidate).max() <= (2**_TOLERANCE - 1) * bound:
            return bound / largest
    return math.nan


def _rows(gradient: Tensor) -> Tensor:
    """Returns the stored values as a matrix. Unlike ``argmax()``, the maximum of each row is fast."""
    if gradient.is_sparse:
        rows = gradient._values().unsqueeze(-1).flatten(1)
    elif gradient.ndim > 1:
        rows = gradient.flatten(1)
    else:
        rows = gradient.reshape(1, gradient.numel())
    return rows[:, :_COLUMNS]


def _read_row(gradient: Tensor, row: Tensor) -> Tensor:
    if gradient.is_sparse:  # coalescing its duplicates would wait for the device
        matches = (gradient._indices() == row).all(0)
        return (_rows(gradient).float() * matches[:, None]).sum(0)
    return _rows(gradient).index_select(0, row)[0].float()
