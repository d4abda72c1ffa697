"""Computes with a ``Task`` for many peers, for built-in algorithms and rules alike.

They differ only in where the peers' state is: in the runtime (task_trainer.py), or in a rule's matrices
(task_stacked.py).
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Protocol

import torch
from torch import Tensor

from .._core import TaskConfig, TestRows
from .task import Task
from .task_data import SampleSet
from .task_evaluation import Scores, TaskTester
from .task_memory import explaining_failed_allocations
from .task_model import TaskModel, Tensors
from .task_pass import PeerSlice
from .task_passes import TaskPasses
from .task_slices import SliceRunner


class PeerState(Protocol):
    """The weights and buffers of some peers. Different threads may ask for different parts of them."""

    def read(self, part: slice) -> tuple[Tensor, Tensors]:
        """Returns the weights and the buffers, with the peers as their first dimension."""

    def room_for_gradients(self, part: slice, weights: Tensor) -> Tensor:
        """Takes the result of ``read()``, and may return that."""

    def write(self, part: slice, gradients: Tensor, buffers: Tensors) -> None:
        """Takes the result of ``room_for_gradients()``, and the new buffers."""


class TaskAdapter:
    """Each peer has a row of sample indices in ``rows``, and one of the ``seeds``."""

    def __init__(self, task: Task, model: TaskModel, runner: SliceRunner) -> None:
        self.model = model
        train, test = SampleSet(task.train, model.device), SampleSet(task.test, model.device)
        self._passes = TaskPasses(task, model, train, runner)
        self._tester = TaskTester(task, model, train, test)

    def gradients(self, peers: PeerState, rows: Tensor, seeds: list[int]) -> Tensor:
        """Writes the gradients and the new buffers to ``peers``, and returns the losses."""

        def compute(part: slice, arguments: PeerSlice) -> Tensor:
            gradients = peers.room_for_gradients(part, arguments.weights)
            losses, buffers = self._passes.gradients(arguments, gradients)
            peers.write(part, gradients, buffers)
            return losses

        return self._join_slices(peers, rows, seeds, compute)

    def losses(self, peers: PeerState, rows: Tensor, seeds: list[int]) -> Tensor:
        """Returns the losses of ``gradients()``, and leaves the buffers alone."""
        return self._join_slices(peers, rows, seeds, lambda _, arguments: self._passes.losses(arguments))

    def evaluate(self, peers: PeerState, tests: list[TestRows], seeds: list[int]) -> list[Scores]:
        """All ``tests`` must have the same size."""
        return self._tester.evaluate(*peers.read(slice(0, len(seeds))), tests, seeds)

    def _join_slices(
        self, peers: PeerState, rows: Tensor, seeds: list[int], compute: Callable[[slice, PeerSlice], Tensor]
    ) -> Tensor:
        rows = rows.to(self.model.device)
        results: dict[int, Tensor] = {}

        def compute_slice(part: slice) -> None:
            results[part.start] = compute(part, PeerSlice(*peers.read(part), rows[part], seeds[part]))

        self._passes.for_each_slice(seeds, rows.shape[1], compute_slice)
        return torch.cat([results[first] for first in sorted(results)])


@contextlib.contextmanager
def open_adapter(task: Task, config: TaskConfig) -> Iterator[TaskAdapter]:
    """Prepares PyTorch for one run, and afterwards restores its global state.

    Raises:
        ConfigError: The model is not supported.
        Error: An allocation has failed, here or in the caller's block.
    """
    with explaining_failed_allocations(), contextlib.ExitStack() as restore:
        restore.enter_context(torch.inference_mode(False))
        restore.enter_context(torch.enable_grad())
        # Equal calls must give equal results, also in the processes of a sweep, which have one thread each.
        restore.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)
        model = TaskModel(task, config.model_seed)
        device = model.device
        accelerators = (
            {"devices": []} if device.type == "cpu" else {"devices": [device], "device_type": device.type}
        )
        restore.enter_context(torch.random.fork_rng(**accelerators))
        cudnn = {"deterministic": True, "benchmark": False}
        if any(isinstance(module, torch.nn.RNNBase) for module in model.module.modules()):
            cudnn["enabled"] = False  # its recurrent kernels need the weights of one model in one block
        # vmap calls the fused LSTM and attention for each peer, which is as fast as their batched parts.
        restore.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", "There is a performance drop .* aten::(mkldnn_rnn|\\w*attention)")
        for name, value in cudnn.items():
            restore.callback(setattr, torch.backends.cudnn, name, getattr(torch.backends.cudnn, name))
            setattr(torch.backends.cudnn, name, value)
        runner = restore.enter_context(contextlib.closing(SliceRunner(device)))
        yield TaskAdapter(task, model, runner)
