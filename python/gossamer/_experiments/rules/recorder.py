"""Collects what the peers of this process have computed and reported, and makes their records."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._core import ErrorCode, RulePlan
from ..._runtime.errors import ConfigError, Error, from_core
from ..columns import DECLARED
from .diagnostics import Order

if TYPE_CHECKING:
    from ..task_stacked import StackedTask
    from .device import KernelDevice

Floats = NDArray[numpy.float64]


@dataclasses.dataclass
class Models:
    """The stacked weights and buffers."""

    weights: Tensor
    buffers: dict[str, Tensor]


@dataclasses.dataclass
class Ending:
    """What the rule has done in the whole run, which is the same on all peers."""

    gradients: int = 0
    has_compressed: bool = False
    has_read_lr: bool = False
    payload_warning: str | None = None


@dataclasses.dataclass
class Record:
    """The state of some peers after a step. The arrays are stacked.

    Attributes:
        losses: The means since the previous record.
        samples: For how many the peers have computed gradients since then.
        sketches: From which the report estimates the distance between the models.
        values: The evaluation of the local models, if any, and the rule's metrics.
        models: Only if their average is to be evaluated.
        ending: Only in the last record.
        orders: The diagnostics that the report is to add to the ``values``.
    """

    step: int
    round: int
    learning_rate: float
    losses: Floats
    samples: Floats
    sketches: Floats
    excluded: NDArray[numpy.bool_]
    values: dict[str, Floats]
    models: Models | None
    ending: Ending | None
    orders: list[Order] = dataclasses.field(default_factory=list)


class Recorder:
    """``shares_models`` says whether the records with an evaluation have the models, or only the last one."""

    def __init__(
        self, task: StackedTask, plan: RulePlan, device: KernelDevice, ranks: range, shares_models: bool
    ) -> None:
        self._task, self._plan, self._ranks, self._shares_models = task, plan, ranks, shares_models
        self._device = device
        self._weights = torch.empty(
            len(ranks), task.model.size, dtype=task.model.dtype, device=task.model.device
        )
        self._excluded = numpy.zeros(len(ranks), dtype=bool)
        self._has_reported = False
        self._metrics: dict[str, Tensor] = {}
        self._orders: list[Order] = []
        self._previous_metrics: set[str] = set()
        self._declared_bytes: Floats | None = None
        self._last_record_step = 0
        self._losses: list[Floats] = []
        self._samples = numpy.zeros(len(ranks))
        self._start: Record | None = None

    def begin(self, weights: Tensor) -> None:
        """Tests the initial model, unless the run tests no model before its end."""
        if not self._plan.is_evaluation_due(math.inf, 0):
            return
        self._weights.copy_(weights)
        models = self._models(is_final=False)
        values, sketches = self._evaluate(is_final=False), self._sketch(0)
        losses, samples = numpy.full(len(self._ranks), math.nan), numpy.zeros(len(self._ranks))
        self._start = Record(0, 0, math.nan, losses, samples, sketches, self._excluded, values, models, None)

    def take_start(self) -> Record | None:
        """Returns the record of step 0 once. Call it after the first step, whose report says who counts."""
        start, self._start = self._start, None
        if start and self._declared_bytes is not None:
            start.values[DECLARED] = numpy.zeros(len(self._ranks))
        return start and dataclasses.replace(start, excluded=self._excluded)

    def add_declared_bytes(self, sent: Floats) -> None:
        self._declared_bytes = sent if self._declared_bytes is None else self._declared_bytes + sent

    def add_losses(self, losses: Tensor, samples: Floats, step: int) -> None:
        """Takes the losses of a gradient. Raises Error if training has diverged."""
        values = losses.cpu().double().numpy()
        self._require_finite(values, "the loss", step)
        self._losses.append(values)
        self._samples += samples

    def report(self, weights: Tensor, excluded: Tensor, metrics: Mapping[str, Tensor]) -> None:
        """Takes copies, because the rule may go on to change its tensors in place."""
        self._weights.copy_(weights)
        self._excluded = excluded.cpu().numpy().copy()
        self._metrics |= {name: value.clone() for name, value in metrics.items()}
        self._has_reported = True

    def diagnose(self, functions: dict[str, bytes], values: Sequence[Tensor]) -> None:
        self._orders.append(Order(functions, [value.clone() for value in values], self._task.copy_buffers()))

    def end_step(self, step: int, round: int, ending: Ending | None) -> Record | None:
        """Returns the record of the step with this number from 1, if it has one."""
        if not self._has_reported:
            raise ConfigError(
                f"the rule has not reported its model in step {step}; call peer.report(x) in every iteration "
                "of peer.steps()"
            )
        metrics, self._metrics, self._has_reported = self._metrics, {}, False
        orders, self._orders = self._orders, []
        diagnostics = {name for order in orders for name in order.functions}
        if twice := diagnostics & metrics.keys():
            raise ConfigError(f"`{min(twice)}` is both a metric and a diagnostic; give one another name")
        # A metric that the rule computes only now and then would otherwise miss most records.
        names = diagnostics | metrics.keys()
        has_new_metrics = not self._previous_metrics.issuperset(names)
        self._previous_metrics = names
        if not (ending or has_new_metrics or self._plan.is_record_due(step)):
            return None

        sketches = self._sketch(step)
        self._require_finite(sketches, "the model", step)
        values = {name: value.cpu().double().numpy() for name, value in metrics.items()}
        if self._declared_bytes is not None:
            values[DECLARED] = self._declared_bytes
        epochs = (each / self._task.steps_per_epoch for each in (step, self._last_record_step))
        models = None
        if ending or self._plan.is_evaluation_due(*epochs):
            values |= self._evaluate(is_final=ending is not None)
            models = self._models(is_final=ending is not None)

        losses = numpy.mean(self._losses, axis=0) if self._losses else numpy.full(len(self._ranks), math.nan)
        samples = self._samples
        self._last_record_step, self._losses, self._samples = step, [], numpy.zeros_like(samples)
        rate = self._task.learning_rate(step)
        return Record(
            step, round, rate, losses, samples, sketches, self._excluded, values, models, ending, orders
        )

    def _models(self, is_final: bool) -> Models | None:
        if not (is_final or self._shares_models):
            return None
        return Models(self._weights if is_final else self._weights.clone(), self._task.copy_buffers())

    def _evaluate(self, is_final: bool) -> dict[str, Floats]:
        rows = self._task.evaluate(self._weights, is_final)
        return {name: numpy.array([row[name] for row in rows], dtype=float) for name in rows[0]}

    def _sketch(self, step: int) -> Floats:
        """Sketches are linear, so that of float64 weights is the sum of those of two float32 parts."""
        rounded = self._weights.float()
        parts = (
            [rounded]
            if rounded.dtype == self._weights.dtype
            else [rounded, (self._weights - rounded).float()]
        )
        sketches = [self._device.sketch(part, self._plan.seed, step) for part in parts]
        total: Floats = numpy.sum(sketches, axis=0)
        return total.reshape(len(self._ranks), -1)

    def _require_finite(self, values: Floats, what: str, step: int) -> None:
        is_fine = numpy.isfinite(values).reshape(len(values), -1).all(axis=1) | self._excluded
        if not is_fine.all():
            raise _diverged(
                f"{what} of peer {self._ranks[int(is_fine.argmin())]} is not finite in step {step}"
            )


def _diverged(cause: str) -> Error:
    return from_core(ErrorCode.DIVERGED, f"{cause}; use a smaller learning rate, or check the rule".encode())
