"""Writes the output directory of a rule's run, from the records of all peers."""

from __future__ import annotations

import collections
import dataclasses
import warnings
from collections.abc import Container, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy
import safetensors.torch
import torch
from torch import Tensor

from ..._core import PeerCosts, RulePlan, RuleRecord, RuleReport
from ..._runtime.errors import ConfigError
from ..._runtime.peer import AVERAGED_PREFIX
from ..._state.averaged_model import average_stacked
from .diagnostics import join_orders
from .recorder import Ending, Models, Record

if TYPE_CHECKING:
    from ..task_stacked import StackedTask


@dataclasses.dataclass
class Measured:
    """The record of one peer, with the arguments of the ``PeerCosts`` that it has measured itself."""

    rank: int
    record: Record
    costs: tuple[float, float, int, int]


class Report:
    """``task`` has all peers, and evaluates their averaged model. ``name`` is that of the rule."""

    def __init__(
        self, files: RuleReport, directory: Path, task: StackedTask, plan: RulePlan, name: str
    ) -> None:
        self._files, self._directory, self._task, self._plan, self._name = files, directory, task, plan, name
        self._incomplete: dict[int, dict[int, Measured]] = collections.defaultdict(dict)  # by step and rank

    def add_measured(self, part: Measured) -> None:
        """Takes the records of each peer in their order, and those of different peers in any."""
        by_rank = self._incomplete[part.record.step]
        by_rank[part.rank] = part
        if len(by_rank) == self._plan.peers:
            del self._incomplete[part.record.step]
            parts = [by_rank[rank] for rank in range(len(by_rank))]
            self.add(_join([each.record for each in parts]), [PeerCosts(*each.costs) for each in parts])

    def add(self, record: Record, costs: Sequence[PeerCosts]) -> None:
        """Takes a record of all peers. The last one completes the directory."""
        values = {name: column.tolist() for name, column in record.values.items()}
        for order in record.orders:
            values |= order.carry_out(self._task)
        if record.models is None:
            self._write(record, costs, values)
            return
        average = _average(record.models, record.excluded, self._task.model.singular_vectors)
        evaluation = self._task.evaluate_combined(average.weights, average.buffers)
        if record.ending is None:
            averaged = {AVERAGED_PREFIX + name: [value] * len(costs) for name, value in evaluation.items()}
            self._write(record, costs, values | averaged)
            return
        self._check_settings_were_used(record.ending)
        last = self._write(record, costs, values)
        self._save_models(record.models, average)
        distances = torch.linalg.vector_norm(record.models.weights - average.weights, dim=1).tolist()
        self._files.finish(last, self._task.shard_sizes, distances, record.ending.gradients, evaluation)

    def _write(
        self, record: Record, costs: Sequence[PeerCosts], values: dict[str, list[float]]
    ) -> RuleRecord:
        epoch = record.step / self._task.steps_per_epoch
        losses, excluded = record.losses.tolist(), record.excluded.tolist()
        native = RuleRecord(
            record.step, record.round, epoch, record.learning_rate, costs, losses, excluded, values
        )
        self._files.add(native, record.sketches, record.samples.tolist())
        return native

    def _check_settings_were_used(self, ending: Ending) -> None:
        if self._plan.has_codec and not ending.has_compressed:  # the results would name the codec
            raise ConfigError(
                f"compression: {self._name} has never called peer.compress(), so the codec had no effect; "
                "remove the setting, or send the result of peer.compress(value)"
            )
        if ending.payload_warning:
            warnings.warn(f"in {self._name}, {ending.payload_warning}", stacklevel=1)
        if self._plan.sets_learning_rate and not ending.has_read_lr:
            warnings.warn(
                f"{self._name} has never read peer.lr, so the learning rate and the schedule of `trainer` "
                "had no effect",
                stacklevel=1,
            )

    def _save_models(self, models: Models, average: Models) -> None:
        self._save(None, average)
        for rank in range(self._plan.peers if self._plan.saves_models else 0):
            buffers = {name: value[rank] for name, value in models.buffers.items()}
            self._save(rank, Models(models.weights[rank], buffers))

    def _save(self, rank: int | None, model: Models) -> None:
        state = self._task.model.state_dict(model.weights, model.buffers)
        metadata = {"algorithm": self._name, "run": self._name}
        safetensors.torch.save_file(state, self._directory / RuleReport.model_file(rank), metadata)


def _average(
    models: Models, excluded: numpy.typing.NDArray[numpy.bool_], singular_vectors: Container[str]
) -> Models:
    """Returns one model, without the peers' axis."""
    if excluded.all():
        raise ConfigError("the rule has excluded all peers from the results; at least one must count")
    counted = torch.from_numpy(numpy.flatnonzero(~excluded)).to(models.weights.device)

    def rows(values: Tensor) -> Tensor:
        return values[counted] if excluded.any() else values

    buffers = {
        name: average_stacked(rows(each), name in singular_vectors) for name, each in models.buffers.items()
    }
    return Models(rows(models.weights).mean(0), buffers)


def _join(records: list[Record]) -> Record:
    first = records[0]
    models = None
    if first.models:
        parts = [record.models for record in records if record.models]
        buffers = {name: torch.cat([part.buffers[name] for part in parts]) for name in first.models.buffers}
        models = Models(torch.cat([part.weights for part in parts]), buffers)
    return dataclasses.replace(
        first,
        losses=numpy.concatenate([record.losses for record in records]),
        samples=numpy.concatenate([record.samples for record in records]),
        sketches=numpy.concatenate([record.sketches for record in records]),
        excluded=numpy.concatenate([record.excluded for record in records]),
        values={
            name: numpy.concatenate([record.values[name] for record in records]) for name in first.values
        },
        models=models,
        orders=[join_orders(each) for each in zip(*(record.orders for record in records), strict=True)],
    )
