"""The samples of a ``Task``, as one training set and one test set. See trainer/torch_data.h."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from .._core import TestRows, TorchSamples
from .task import Samples, Task, count_samples, parts_of, sizes_by_peer
from .task_inputs import map_inputs, named_inputs


class SampleSet:
    """The samples of all peers, one peer after the other.

    Attributes:
        input_size: The number of elements of one input.
    """

    def __init__(self, samples: Samples, device: torch.device | None = None) -> None:
        inputs, targets = zip(*parts_of(samples), strict=True)
        self._inputs = map_inputs(lambda *parts: _join(parts).to(device), *inputs)
        self._targets = _join(targets).to(device)
        self.input_size = sum(math.prod(each.shape[1:]) for each in named_inputs(self._inputs).values())

    def inputs(self, rows: Tensor) -> Any:
        """Returns a copy, in which each tensor has the dimensions of ``rows`` first."""
        return map_inputs(lambda samples: _select(samples, rows), self._inputs)

    def targets(self, rows: Tensor) -> Tensor:
        return _select(self._targets, rows)


def describe_samples(task: Task) -> TorchSamples:
    """Returns what the trainer needs to partition the samples."""
    targets = _join(tuple(targets for _, targets in parts_of(task.train)))
    labels = targets.cpu().long().unique(return_inverse=True)[1].tolist() if are_labels(targets) else []
    return TorchSamples.create(
        len(targets),
        labels,
        sizes_by_peer(task.train),
        count_samples(task.test),
        sizes_by_peer(task.test),
        bool(task.metrics),
    )


def are_labels(targets: Tensor) -> bool:
    return targets.ndim == 1 and not targets.is_floating_point() and not targets.is_complex()


def to_rows(data: bytearray, peers: int) -> Tensor:
    """Returns a view of the trainer's sample indices, with those of one peer in each row."""
    return torch.frombuffer(data, dtype=torch.int64).view(peers, -1)


def rows_of_tests(tests: list[TestRows]) -> Tensor:
    """Returns a matrix as ``to_rows()`` does, or one vector if all peers have the whole test set."""
    data = bytearray().join(test.rows for test in tests)
    return to_rows(data, len(tests)) if data else torch.arange(tests[0].count, device="cpu")


def _join(parts: tuple[Tensor, ...]) -> Tensor:
    return parts[0].detach() if len(parts) == 1 else torch.cat(parts).detach()


def _select(samples: Tensor, rows: Tensor) -> Tensor:
    if rows.ndim > 1:
        return _select(samples, rows.flatten()).unflatten(0, rows.shape)
    return samples.index_select(0, rows.to(samples.device))
