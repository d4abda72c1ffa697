"""Provides a ``Task`` to a rule, which keeps the weights of its peers in the rows of a matrix."""

from __future__ import annotations

import collections
import contextlib
import copy
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from .._core import TaskConfig, TaskPlan
from .task import Task
from .task_adapter import TaskAdapter, open_adapter
from .task_data import describe_samples, to_rows
from .task_evaluation import Scores
from .task_memory import check_models_fit
from .task_model import Tensors


@contextlib.contextmanager
def open_stacked(task: Task, config: TaskConfig, ranks: Sequence[int]) -> Iterator[StackedTask]:
    """Raises ConfigError for an unsupported model, or if the samples do not suffice for the run."""
    plan = TaskPlan.create(config, describe_samples(task))
    with open_adapter(task, config) as adapter:
        check_models_fit(adapter.model, len(ranks), adapter.model.device, config)
        yield StackedTask(adapter, plan, ranks)


class StackedTask:
    """Has the batches, random numbers and test samples that the built-in trainer would use for these peers.

    Each matrix of weights has a row for each of the ``ranks``. The argument ``step`` selects the batches of a
    step, or the peers' whole shards if it is None.

    Attributes:
        buffers: Those of each peer, with the shapes ``(peers, *buffer.shape)``.
    """

    def __init__(self, adapter: TaskAdapter, plan: TaskPlan, ranks: Sequence[int]) -> None:
        self._adapter, self.model = adapter, adapter.model
        self._plan = plan
        self._ranks = list(ranks)
        self.steps, self.steps_per_epoch = plan.steps, plan.steps_per_epoch
        self.learning_rate = plan.learning_rate
        self.batch_sizes = [plan.batch_size(rank) for rank in ranks]
        self.samples_per_step = [size * plan.batches_per_step for size in self.batch_sizes]
        self._shards = [torch.tensor(plan.shard(rank), device="cpu") for rank in ranks]
        self.shard_sizes = list(map(len, self._shards))
        self._by_batch_size, self._by_shard_size = _group(self.batch_sizes), _group(self.shard_sizes)
        self._whole_passes = 0  # each pass over the whole shards has other random numbers
        self.buffers = {
            name: value.expand(len(ranks), *value.shape).clone() for name, value in self.model.buffers.items()
        }

    def copy_buffers(self) -> Tensors:
        return {name: value.clone() for name, value in self.buffers.items()}

    def fork(self, buffers: Tensors) -> StackedTask:
        """Returns a task with other buffers, whose passes do not affect the random numbers of this one."""
        other = copy.copy(self)
        other.buffers, other._whole_passes = buffers, 0
        return other

    def gradients(
        self, weights: Tensor, step: int | None, update_buffers: bool = True
    ) -> tuple[Tensor, Tensor]:
        """Returns the losses and the gradients, which are means over the batches of the step."""
        buffers = self.buffers if update_buffers else self.copy_buffers()

        def compute(batch: int | None) -> tuple[Tensor, Tensor]:
            losses, gradients = weights.new_empty(len(weights)), weights.new_empty(weights.shape)
            for positions, rows, seeds in self._groups(batch):
                peers = _MatrixRows(positions, weights, buffers, gradients)
                losses[peers.all] = self._adapter.gradients(peers, rows, seeds).to(losses.dtype)
            return losses, gradients

        first, *others = self._batches_of(step)
        losses, gradients = compute(first)
        if not others:
            return losses, gradients
        for more_losses, more_gradients in map(compute, others):
            losses += more_losses
            gradients += more_gradients
        return losses.div_(1 + len(others)), gradients.div_(1 + len(others))

    def losses(self, weights: Tensor, step: int | None) -> Tensor:
        """Returns the losses of ``gradients()``, and leaves the buffers alone."""
        losses = weights.new_zeros(len(weights))
        batches = self._batches_of(step)
        for batch in batches:
            for positions, rows, seeds in self._groups(batch):
                peers = _MatrixRows(positions, weights, self.buffers)
                losses[peers.all] += self._adapter.losses(peers, rows, seeds)
        return losses / len(batches)

    def evaluate(self, weights: Tensor, final: bool) -> list[Scores]:
        """Tests each peer's model on its test set. Unless the result is ``final``, a subset may suffice."""
        tests = [self._plan.test_rows(rank, final) for rank in self._ranks]
        scores: dict[int, Scores] = {}
        for positions in _group(test.count for test in tests):
            peers = _MatrixRows(positions, weights, self.buffers)
            seeds = [self._plan.test_seed(self._ranks[position]) for position in positions]
            own_tests = [tests[position] for position in positions]
            scores |= zip(positions, self._adapter.evaluate(peers, own_tests, seeds))
        return [scores[position] for position in range(len(tests))]

    def evaluate_combined(self, weights: Tensor, buffers: Tensors) -> Scores:
        """Tests one model on the samples of all peers."""
        stacked = {name: values[None] for name, values in buffers.items()}
        tests, seeds = [self._plan.all_test_rows()], [self._plan.test_seed(0)]
        return self._adapter.evaluate(_MatrixRows([0], weights[None], stacked), tests, seeds)[0]

    def _batches_of(self, step: int | None) -> Sequence[int | None]:
        count = self._plan.batches_per_step
        return [None] if step is None else range(step * count, (step + 1) * count)

    def _groups(self, batch: int | None) -> Iterator[tuple[list[int], Tensor, list[int]]]:
        """Yields the positions, the samples and the seeds of the peers whose batches have one size.

        Padding the batches would change the loss and BatchNorm's statistics.
        """
        if batch is None:
            self._whole_passes += 1
        for positions in self._by_shard_size if batch is None else self._by_batch_size:
            ranks = [self._ranks[position] for position in positions]
            if batch is None:
                rows = torch.stack([self._shards[position] for position in positions])
                seeds = [self._plan.test_seed(rank) ^ self._whole_passes for rank in ranks]
            else:
                data, seeds = self._plan.batches(ranks, batch)
                rows = to_rows(data, len(ranks))
            yield positions, rows, seeds


class _MatrixRows:
    """Implements ``PeerState`` for the rows at some ascending ``positions``.

    Attributes:
        all: Selects those rows.
    """

    def __init__(
        self, positions: list[int], weights: Tensor, buffers: Tensors, gradients: Tensor | None = None
    ) -> None:
        self._positions, self._weights, self._buffers = positions, weights, buffers
        self._gradients = weights[:0] if gradients is None else gradients
        self.all = self._select(slice(None))

    def read(self, part: slice) -> tuple[Tensor, Tensors]:
        rows = self._select(part)
        return self._weights[rows], {name: values[rows] for name, values in self._buffers.items()}

    def room_for_gradients(self, part: slice, weights: Tensor) -> Tensor:
        return self._gradients[self._select(part)]

    def write(self, part: slice, gradients: Tensor, buffers: Tensors) -> None:
        rows = self._select(part)
        if isinstance(rows, Tensor):
            self._gradients[rows] = gradients
        for name, values in buffers.items():
            self._buffers[name][rows] = values

    def _select(self, part: slice) -> slice | Tensor:
        """A slice gives a view, and a tensor a copy."""
        positions = self._positions[part]
        if positions[-1] - positions[0] < len(positions):
            return slice(positions[0], positions[-1] + 1)
        return torch.tensor(positions, device=self._weights.device)


def _group(sizes: Iterable[int]) -> list[list[int]]:
    """Returns the positions of each size."""
    groups = collections.defaultdict(list)
    for position, size in enumerate(sizes):
        groups[size].append(position)
    return list(groups.values())
