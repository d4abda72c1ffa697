"""Provides a ``Task`` to a rule, which keeps the weights of its peers in the rows of a matrix."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from .._core import TaskConfig, TaskPlan
from .task import Task
from .task_context import TaskParts, open_parts
from .task_data import describe_samples, to_rows
from .task_evaluation import Scores
from .task_memory import check_models_fit
from .task_model import Tensors
from .task_passes import PeerSlice

# Selects rows of a matrix with one row per peer. A slice gives a view, and a tensor a copy.
_Peers = slice | Tensor


@contextlib.contextmanager
def open_stacked(task: Task, config: TaskConfig, ranks: Sequence[int]) -> Iterator[StackedTask]:
    """Raises ConfigError for an unsupported model, or if the samples do not suffice for the run."""
    plan = TaskPlan.create(config, describe_samples(task))
    with open_parts(task, config) as parts:
        check_models_fit(parts.model, len(ranks), parts.model.device, config)
        yield StackedTask(parts, plan, ranks)


class StackedTask:
    """Has the batches, random numbers and test samples that the built-in trainer would use for these peers.

    Each matrix of weights has a row for each of the ``ranks``. The argument ``step`` selects the batches of a
    step, or the peers' whole shards if it is None.

    Attributes:
        buffers: Those of each peer, with the shapes ``(peers, *buffer.shape)``.
    """

    def __init__(self, parts: TaskParts, plan: TaskPlan, ranks: Sequence[int]) -> None:
        self.model, self._passes, self._tester = parts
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

    def gradients(self, weights: Tensor, step: int | None) -> tuple[Tensor, Tensor]:
        """Returns the losses and the gradients, which are means over the batches of the step."""

        def compute(batch: int | None) -> tuple[Tensor, Tensor]:
            losses, gradients = weights.new_empty(len(weights)), weights.new_empty(weights.shape)

            def compute_slice(peers: _Peers, arguments: PeerSlice) -> None:
                out = gradients[peers]
                own_losses, buffers = self._passes.gradients(arguments, out)
                losses[peers] = own_losses.to(losses.dtype)
                if isinstance(peers, Tensor):
                    gradients[peers] = out
                for name, values in buffers.items():
                    self.buffers[name][peers] = values

            self._for_each_slice(weights, batch, compute_slice)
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

        def add_slice(peers: _Peers, arguments: PeerSlice) -> None:
            losses[peers] += self._passes.losses(arguments)

        batches = self._batches_of(step)
        for batch in batches:
            self._for_each_slice(weights, batch, add_slice)
        return losses / len(batches)

    def evaluate(self, weights: Tensor, final: bool) -> list[Scores]:
        """Tests each peer's model on its test set. Unless the result is ``final``, a subset may suffice."""
        tests = [self._plan.test_rows(rank, final) for rank in self._ranks]
        scores: dict[int, Scores] = {}
        for positions in _group(test.count for test in tests):
            peers = self._select(positions)
            seeds = [self._plan.test_seed(self._ranks[position]) for position in positions]
            own_tests = [tests[position] for position in positions]
            scores |= zip(
                positions, self._tester.evaluate(weights[peers], self._buffers_of(peers), own_tests, seeds)
            )
        return [scores[position] for position in range(len(tests))]

    def evaluate_combined(self, weights: Tensor, buffers: Tensors) -> Scores:
        """Tests one model on the samples of all peers."""
        stacked = {name: values[None] for name, values in buffers.items()}
        tests, seeds = [self._plan.all_test_rows()], [self._plan.test_seed(0)]
        return self._tester.evaluate(weights[None], stacked, tests, seeds)[0]

    def _batches_of(self, step: int | None) -> Sequence[int | None]:
        count = self._plan.batches_per_step
        return [None] if step is None else range(step * count, (step + 1) * count)

    def _for_each_slice(
        self, weights: Tensor, batch: int | None, compute: Callable[[_Peers, PeerSlice], None]
    ) -> None:
        """Padding the batches to one size would change the loss and BatchNorm's statistics."""
        if batch is None:
            self._whole_passes += 1
        for positions in self._by_shard_size if batch is None else self._by_batch_size:
            self._for_group(weights, batch, positions, compute)

    def _for_group(
        self,
        weights: Tensor,
        batch: int | None,
        positions: list[int],
        compute: Callable[[_Peers, PeerSlice], None],
    ) -> None:
        ranks = [self._ranks[position] for position in positions]
        if batch is None:
            rows = torch.stack([self._shards[position] for position in positions])
            seeds = [self._plan.test_seed(rank) ^ self._whole_passes for rank in ranks]
        else:
            data, seeds = self._plan.batches(ranks, batch)
            rows = to_rows(data, len(ranks))

        def compute_slice(part: slice) -> None:
            peers = self._select(positions[part])
            compute(peers, PeerSlice(weights[peers], self._buffers_of(peers), rows[part], seeds[part]))

        self._passes.for_each_slice(seeds, rows.shape[1], compute_slice)

    def _select(self, positions: list[int]) -> _Peers:
        if positions[-1] - positions[0] < len(positions):
            return slice(positions[0], positions[-1] + 1)
        return torch.tensor(positions, device=self.model.device)

    def _buffers_of(self, peers: _Peers) -> Tensors:
        return {name: values[peers] for name, values in self.buffers.items()}


def _group(sizes: Iterable[int]) -> list[list[int]]:
    """Returns the positions of each size."""
    groups = collections.defaultdict(list)
    for position, size in enumerate(sizes):
        groups[size].append(position)
    return list(groups.values())
