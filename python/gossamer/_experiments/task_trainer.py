"""Provides a ``Task`` to the built-in trainer, which keeps the weights. See trainer/torch_task.h."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

import torch
from torch import Tensor

from .._core import PeerBatch, TaskConfig, TestRows, TorchModel, UntrainedKind
from .._runtime.errors import ConfigError
from .._state.averaged_model import is_copied
from .._state.stored_form import MODEL_FILE_DTYPES
from .kernel_device import as_array, kernel_device
from .task import Task
from .task_context import TaskParts, open_parts
from .task_data import describe_samples, to_rows
from .task_evaluation import Scores
from .task_memory import check_models_fit
from .task_model import TaskModel, Tensors
from .task_passes import PeerSlice

_HOST = torch.device("cpu")


@contextlib.contextmanager
def open_task(task: Task, config: TaskConfig, simulated: bool) -> Iterator[TorchModel]:
    """Yields what the trainers in this process call. Raises ConfigError for an unsupported model."""
    with open_parts(task, config) as parts:
        if parts.model.dtype != torch.float32:
            raise ConfigError(
                "the task's model is in float64, but the built-in algorithms train in float32; use float32, "
                "or write the algorithm as a rule, which also runs in float64"
            )
        place = kernel_device(parts.model.device) if simulated else _HOST
        check_models_fit(parts.model, config.peers if simulated else 1, place, config)
        native = TorchModel.create(TaskTrainer(parts, place))
        if place != _HOST:
            native.use_gpu(place.index, torch.cuda.current_stream(place).cuda_stream)
        native.samples = describe_samples(task)
        _add_tensors(native, parts.model)
        yield native


class _Workspace(threading.local):
    """Memory that each thread has to itself."""

    def __init__(self, size: int, place: torch.device) -> None:
        self._matrix = torch.empty(0, size, dtype=torch.float32, device=place)

    def take(self, peers: int) -> Tensor:
        """Returns a matrix with a row for the weights of each peer."""
        if len(self._matrix) < peers:
            self._matrix = self._matrix.new_empty(peers, self._matrix.shape[1])
        return self._matrix[:peers]


class TaskTrainer:
    """Answers the calls of python/bind_task.cc.

    The trainer keeps the weights as flat float32 vectors and the buffers as their concatenated bytes, both on
    the device ``place``. It passes the samples as int64 indices.
    """

    def __init__(self, parts: TaskParts, place: torch.device) -> None:
        self._model, self._passes, self._tester = parts
        self._place = place
        self._workspace = _Workspace(parts.model.size, place)
        self._buffer_sizes = [value.nbytes for value in parts.model.buffers.values()]

    def compute_gradients(self, batch: PeerBatch, rows: bytearray, seeds: list[int]) -> list[float]:
        """Writes the peers' gradients and new buffers to ``batch``, and returns the losses."""
        indices = to_rows(rows, len(seeds)).to(self._model.device)
        losses: dict[int, Tensor] = {}

        def compute(peers: slice) -> None:
            weights, buffers = self._read(batch, peers.start, self._workspace.take(len(seeds[peers])))
            arguments = PeerSlice(weights, buffers, indices[peers], seeds[peers])
            losses[peers.start], new_buffers = self._passes.gradients(arguments, out=weights)
            self._write(batch, peers.start, weights, new_buffers)

        self._passes.for_each_slice(seeds, indices.shape[1], compute)
        values: list[float] = torch.cat([losses[first] for first in sorted(losses)]).tolist()
        return values

    def evaluate(self, batch: PeerBatch, tests: list[TestRows], seeds: list[int]) -> list[Scores]:
        matrix = torch.empty(len(seeds), self._model.size, dtype=torch.float32, device=self._place)
        return self._tester.evaluate(*self._read(batch, 0, matrix), tests, seeds)

    def averaged_buffers(self, buffers: bytearray) -> list[int]:
        """Takes the first peer's buffers, and returns the indices of those that are averaged."""
        values = self._split_buffers(torch.frombuffer(buffers, dtype=torch.uint8)[None])
        return [index for index, value in enumerate(values.values()) if not is_copied(value[0])]

    def _read(self, batch: PeerBatch, first: int, matrix: Tensor) -> tuple[Tensor, Tensors]:
        """Returns the weights and buffers of as many peers as ``matrix`` has rows, on the model's device."""
        batch.read_weights(first, as_array(matrix))
        if not self._buffer_sizes:
            return matrix.to(self._model.device), {}
        data = matrix.new_empty(len(matrix), sum(self._buffer_sizes), dtype=torch.uint8)
        if data.numel():
            batch.read_buffers(first, as_array(data))
        return matrix.to(self._model.device), self._split_buffers(data)

    def _write(self, batch: PeerBatch, first: int, gradients: Tensor, buffers: Tensors) -> None:
        batch.write_gradients(first, as_array(gradients.to(self._place)))
        if any(self._buffer_sizes):
            parts = [
                _as_bytes(buffers[name]).view(len(gradients), value.nbytes)
                for name, value in self._model.buffers.items()
            ]
            batch.write_buffers(first, as_array(torch.cat(parts, dim=1).to(self._place)))

    def _split_buffers(self, data: Tensor) -> Tensors:
        """Returns copies of the buffers, with the shapes ``(peers, *buffer.shape)``."""
        parts = data.to(self._model.device).split(self._buffer_sizes, dim=1)
        return {
            name: part.flatten().clone().view(value.dtype).view(len(data), *value.shape)
            for (name, value), part in zip(self._model.buffers.items(), parts, strict=True)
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


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _to_bytes(tensor: Tensor) -> bytes:
    return _as_bytes(tensor.cpu()).numpy().tobytes()
