"""Provides a ``Task`` to the built-in trainer, which keeps the weights. See trainer/torch_task.h."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator

import torch
from torch import Tensor

from .._core import GradientBatch, TaskConfig, TestRows, TorchModel, UntrainedKind
from .._runtime.errors import ConfigError
from .._state.averaged_model import is_copied
from .._state.stored_form import MODEL_FILE_DTYPES
from .task import Task
from .task_context import TaskParts, open_parts
from .task_data import describe_samples, to_rows
from .task_evaluation import Scores
from .task_memory import check_models_fit
from .task_model import TaskModel, Tensors
from .task_passes import PeerSlice


@contextlib.contextmanager
def open_task(task: Task, config: TaskConfig, peers: int) -> Iterator[TorchModel]:
    """Yields what the trainers of that many peers call. Raises ConfigError for an unsupported model."""
    with open_parts(task, config) as parts:
        if parts.model.dtype != torch.float32:
            raise ConfigError(
                "the task's model is in float64, but the built-in algorithms train in float32; use float32, "
                "or write the algorithm as a rule, which also runs in float64"
            )
        check_models_fit(parts.model, peers, torch.device("cpu"), config)
        native = TorchModel.create(TaskTrainer(parts))
        native.samples = describe_samples(task)
        _add_tensors(native, parts.model)
        yield native


class _Workspace(threading.local):
    """Host memory that each thread has to itself."""

    def __init__(self, size: int) -> None:
        self._matrix = torch.empty(0, size, dtype=torch.float32, device="cpu")

    def take(self, peers: int) -> Tensor:
        """Returns a matrix with a row for the weights of each peer."""
        if len(self._matrix) < peers:
            self._matrix = self._matrix.new_empty(peers, self._matrix.shape[1])
        return self._matrix[:peers]


class TaskTrainer:
    """Answers the calls of python/bind_task.cc.

    The trainer passes the weights as flat float32 vectors, the buffers as their concatenated bytes, and the
    samples as int64 indices.
    """

    def __init__(self, parts: TaskParts) -> None:
        self._model, self._passes, self._tester = parts
        self._workspace = _Workspace(parts.model.size)

    def compute_gradients(
        self, batch: GradientBatch, buffers: bytearray, rows: bytearray, seeds: list[int]
    ) -> list[float]:
        """Writes the peers' gradients to ``batch``, updates ``buffers``, and returns the losses."""
        indices, buffer_rows = to_rows(rows, len(seeds)), _as_matrix(buffers, len(seeds))
        losses = [math.nan] * len(seeds)

        def compute(peers: slice) -> None:
            workspace = self._workspace.take(peers.stop - peers.start)
            batch.read_weights(peers.start, workspace.numpy())
            losses[peers] = self._compute_slice(workspace, buffer_rows[peers], indices[peers], seeds[peers])
            batch.write_gradients(peers.start, workspace.numpy())

        self._passes.for_each_slice(seeds, indices.shape[1], compute)
        return losses

    def evaluate(
        self, weights: bytearray, buffers: bytearray, tests: list[TestRows], seeds: list[int]
    ) -> list[Scores]:
        matrix = torch.frombuffer(weights, dtype=torch.float32).view(len(seeds), -1).to(self._model.device)
        return self._tester.evaluate(
            matrix, self._split_buffers(_as_matrix(buffers, len(seeds))), tests, seeds
        )

    def averaged_buffers(self, buffers: bytearray) -> list[int]:
        """Takes the first peer's buffers, and returns the indices of those that are averaged."""
        values = self._split_buffers(_as_matrix(buffers, 1))
        return [index for index, value in enumerate(values.values()) if not is_copied(value[0])]

    def _compute_slice(
        self, host_weights: Tensor, buffers: Tensor, rows: Tensor, seeds: list[int]
    ) -> list[float]:
        """Returns the losses. Replaces the weights with the gradients, and updates the buffers."""
        weights = host_weights.to(self._model.device)
        peers = PeerSlice(weights, self._split_buffers(buffers), rows, seeds)
        losses, new_buffers = self._passes.gradients(peers, out=weights)
        values: list[float] = losses.tolist()
        if weights is not host_weights:
            host_weights.copy_(weights)
        if new_buffers:
            parts = [
                _as_bytes(new_buffers[name]).view(len(seeds), value.nbytes)
                for name, value in self._model.buffers.items()
            ]
            buffers.copy_(torch.cat(parts, dim=1))
        return values

    def _split_buffers(self, data: Tensor) -> Tensors:
        """Returns copies of the buffers, with the shapes ``(peers, *buffer.shape)``."""
        buffers = self._model.buffers
        if not buffers:
            return {}
        parts = data.to(self._model.device).split([value.nbytes for value in buffers.values()], dim=1)
        return {
            name: part.flatten().clone().view(value.dtype).view(len(data), *value.shape)
            for (name, value), part in zip(buffers.items(), parts, strict=True)
        }


def _add_tensors(native: TorchModel, model: TaskModel) -> None:
    for name, value in model.parameters.items():
        native.add_parameter(name, list(value.shape), _to_bytes(value))

    untrained: list[tuple[str, Tensor, UntrainedKind]] = []
    saved = model.module.state_dict().keys()
    for name, buffer in model.buffers.items():
        kind = UntrainedKind.BUFFER if name in saved else UntrainedKind.TEMPORARY_BUFFER
        untrained.append((name, buffer, kind))
    for name, value in model.module.named_parameters():
        if not value.requires_grad:
            untrained.append((name, value, UntrainedKind.FROZEN))
    for name, tensor, kind in untrained:
        native.add_untrained(
            name, MODEL_FILE_DTYPES[tensor.dtype], list(tensor.shape), kind, _to_bytes(tensor)
        )


def _as_matrix(data: bytearray, peers: int) -> Tensor:
    """Returns a view of the bytes, with a row for each peer."""
    if not data:
        return torch.empty(peers, 0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(data, dtype=torch.uint8).view(peers, -1)


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _to_bytes(tensor: Tensor) -> bytes:
    return _as_bytes(tensor.cpu()).numpy().tobytes()
