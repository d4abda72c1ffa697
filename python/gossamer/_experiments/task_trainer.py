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
from .task_adapter import TaskAdapter, open_adapter
from .task_data import describe_samples, to_rows
from .task_evaluation import Scores
from .task_memory import check_models_fit
from .task_model import TaskModel, Tensors

_HOST = torch.device("cpu")


@contextlib.contextmanager
def open_task(task: Task, config: TaskConfig, simulated: bool) -> Iterator[TorchModel]:
    """Yields what the trainers in this process call. Raises ConfigError for an unsupported model."""
    with open_adapter(task, config) as adapter:
        if adapter.model.dtype != torch.float32:
            raise ConfigError(
                "the task's model is in float64, but the built-in algorithms train in float32; use float32, "
                "or write the algorithm as a rule, which also runs in float64"
            )
        place = kernel_device(adapter.model.device, config.check_gpu) if simulated else _HOST
        check_models_fit(adapter.model, config.peers if simulated else 1, place, config)
        native = TorchModel.create(TaskTrainer(adapter, place))
        if place != _HOST:
            native.use_gpu(place.index, torch.cuda.current_stream(place).cuda_stream)
        native.samples = describe_samples(task)
        _add_tensors(native, adapter.model)
        yield native


class _Workspace(threading.local):
    """Memory that each thread has to itself."""

    def __init__(self, size: int, place: torch.device) -> None:
        self.place = place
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

    def __init__(self, adapter: TaskAdapter, place: torch.device) -> None:
        self._adapter = adapter
        self._workspace = _Workspace(adapter.model.size, place)

    def compute_gradients(self, batch: PeerBatch, rows: bytearray, seeds: list[int]) -> list[float]:
        """Writes the peers' gradients and new buffers to ``batch``, and returns the losses."""
        peers = _CopiedState(batch, self._adapter.model, self._workspace)
        losses: list[float] = self._adapter.gradients(peers, to_rows(rows, len(seeds)), seeds).tolist()
        return losses

    def evaluate(self, batch: PeerBatch, tests: list[TestRows], seeds: list[int]) -> list[Scores]:
        return self._adapter.evaluate(_CopiedState(batch, self._adapter.model, self._workspace), tests, seeds)

    def averaged_buffers(self, buffers: bytearray) -> list[int]:
        """Takes the first peer's buffers, and returns the indices of those that are averaged."""
        values = _split_buffers(self._adapter.model, torch.frombuffer(buffers, dtype=torch.uint8)[None])
        singular = self._adapter.model.singular_vectors
        return [
            index
            for index, (name, value) in enumerate(values.items())
            if not is_copied(value[0], name in singular)
        ]


class _CopiedState:
    """Implements ``PeerState`` with copies of the trainer's vectors."""

    def __init__(self, batch: PeerBatch, model: TaskModel, workspace: _Workspace) -> None:
        self._batch, self._model, self._workspace = batch, model, workspace
        self._buffer_bytes = sum(value.nbytes for value in model.buffers.values())

    def read(self, part: slice) -> tuple[Tensor, Tensors]:
        weights = self._workspace.take(part.stop - part.start)
        self._batch.read_weights(part.start, as_array(weights))
        buffers = weights.new_empty(len(weights), self._buffer_bytes, dtype=torch.uint8)
        if self._buffer_bytes:
            self._batch.read_buffers(part.start, as_array(buffers))
        return weights.to(self._model.device), _split_buffers(self._model, buffers)

    def room_for_gradients(self, part: slice, weights: Tensor) -> Tensor:
        return weights

    def write(self, part: slice, gradients: Tensor, buffers: Tensors) -> None:
        place = self._workspace.place
        self._batch.write_gradients(part.start, as_array(gradients.to(place)))
        if self._buffer_bytes:
            columns = [
                _as_bytes(buffers[name]).view(len(gradients), value.nbytes)
                for name, value in self._model.buffers.items()
            ]
            self._batch.write_buffers(part.start, as_array(torch.cat(columns, dim=1).to(place)))


def _split_buffers(model: TaskModel, data: Tensor) -> Tensors:
    """Returns copies of the buffers, with the shapes ``(peers, *buffer.shape)``."""
    if not model.buffers:
        return {}
    columns = data.to(model.device).split([value.nbytes for value in model.buffers.values()], dim=1)
    return {
        name: column.flatten().clone().view(value.dtype).view(len(data), *value.shape)
        for (name, value), column in zip(model.buffers.items(), columns, strict=True)
    }


def _add_tensors(native: TorchModel, model: TaskModel) -> None:
    for name, value in model.parameters.items():
        native.add_parameter(name, list(value.shape), _to_bytes(value))

    saved = model.module.state_dict().keys()
    for name, value in model.buffers.items():
        kind = UntrainedKind.BUFFER if name in saved else UntrainedKind.TEMPORARY_BUFFER
        native.add_untrained(name, MODEL_FILE_DTYPES[value.dtype], list(value.shape), kind, _to_bytes(value))
    for name, value in model.module.named_parameters():
        if not value.requires_grad:
            _add_frozen(native, name, value)


def _add_frozen(native: TorchModel, name: str, value: Tensor) -> None:
    values = as_array(_as_bytes(value.cpu()))
    native.add_frozen(name, MODEL_FILE_DTYPES[value.dtype], list(value.shape), values)


def _as_bytes(tensor: Tensor) -> Tensor:
    """Copies only a tensor that is not contiguous."""
    flat = tensor.detach().contiguous().as_strided([tensor.numel()], [1])  # one element may have any stride
    return flat.view(torch.uint8)


def _to_bytes(tensor: Tensor) -> bytes:
    return _as_bytes(tensor.cpu()).numpy().tobytes()
