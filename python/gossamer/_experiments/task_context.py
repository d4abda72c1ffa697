"""Prepares PyTorch and the parts of a ``Task`` for one run."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from typing import NamedTuple

import torch

from .._core import TaskConfig
from .task import Task
from .task_data import SampleSet
from .task_evaluation import TaskTester
from .task_memory import explaining_failed_allocations
from .task_model import TaskModel
from .task_passes import TaskPasses
from .task_slices import SliceRunner


class TaskParts(NamedTuple):
    model: TaskModel
    passes: TaskPasses
    tester: TaskTester


@contextlib.contextmanager
def open_parts(task: Task, config: TaskConfig) -> Iterator[TaskParts]:
    """Afterwards restores the global state of PyTorch.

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
            restore.enter_context(warnings.catch_warnings())
            # vmap calls the fused LSTM of a CPU for each peer, which is as fast as its batched parts.
            warnings.filterwarnings("ignore", "There is a performance drop .* aten::mkldnn_rnn_layer")
        for name, value in cudnn.items():
            restore.callback(setattr, torch.backends.cudnn, name, getattr(torch.backends.cudnn, name))
            setattr(torch.backends.cudnn, name, value)
        runner = restore.enter_context(contextlib.closing(SliceRunner(device)))
        train, test = SampleSet(task.train, device), SampleSet(task.test, device)
        yield TaskParts(model, TaskPasses(task, model, train, runner), TaskTester(task, model, train, test))
