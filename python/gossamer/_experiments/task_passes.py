"""Computes the training losses and gradients of a ``Task``'s peers, with ``torch.vmap`` if that works."""

from __future__ import annotations

import textwrap
import warnings
from collections.abc import Callable

import torch
from torch import Tensor

from .._runtime.errors import ConfigError
from .task import Task, describe_error
from .task_copies import USE_FUNCTION, Tensors
from .task_data import SampleSet
from .task_loop import LoopedPasses
from .task_model import TaskModel
from .task_pass import PassResult, PeerSlice
from .task_slices import SliceRunner
from .task_vmap import BatchedPasses


class TaskPasses:
    """Runs the model in training mode. Call ``gradients()`` and ``losses()`` from ``for_each_slice()``.

    Each failure of vmap moves on to a slower way, for the rest of the run: first the transform runs for one
    peer after the other, and then everything. Only the last way is plain PyTorch, whose errors are bugs.
    """

    def __init__(self, task: Task, model: TaskModel, samples: SampleSet, runner: SliceRunner) -> None:
        self._model = model
        self._samples = samples
        self._runner = runner
        self._batched: BatchedPasses | None = BatchedPasses(task, model, samples, runner)
        self._looped = LoopedPasses(task, model, samples, runner)
        self._notice = ""  # about the latest change of the way, until it is shown

    def for_each_slice(self, seeds: list[int], batch_size: int, compute: Callable[[slice], None]) -> None:
        """Divides the peers, of which each has a seed. ``compute`` may run in several threads."""
        self._runner.run(seeds, self._model.size + batch_size * self._samples.input_size, compute)
        if self._notice and len(seeds) > 1:  # a single peer, as in launch(), loses nothing
            notice, self._notice = self._notice, ""
            warnings.warn(notice, stacklevel=1)

    def gradients(self, peers: PeerSlice, out: Tensor) -> tuple[Tensor, Tensors]:
        """Returns the losses and the new buffers. ``out`` gets the gradients, and may be the weights."""
        result = self._run(peers, differentiates=True)
        (self._batched or self._looped).store_gradients(result, out)
        return result.losses, result.buffers

    @torch.no_grad()
    def losses(self, peers: PeerSlice) -> Tensor:
        return self._run(peers, differentiates=False).losses

    def _run(self, peers: PeerSlice, differentiates: bool) -> PassResult:
        version = peers.weights._version
        result = self._run_batched(peers, differentiates) or self._looped.run(peers, differentiates)
        if peers.weights._version != version:
            raise ConfigError(f"the forward pass of the task's model changes its parameters; {USE_FUNCTION}")
        return result

    def _run_batched(self, peers: PeerSlice, differentiates: bool) -> PassResult | None:
        while self._batched:
            try:
                return self._batched.run(peers, differentiates)
            except ConfigError:
                raise
            except Exception as error:
                self._runner.require_alone()
                part = "the task's transform"
                if not self._batched.separate_transform():
                    self._batched, part = None, "the task"
                self._notice = (
                    f"torch.vmap cannot run {part}, so it runs for one peer after the other, which is slower "
                    f"for small models ({textwrap.shorten(describe_error(error), 200)})"
                )
        return None
