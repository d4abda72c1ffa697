"""Computes the training passes of several peers of a ``Task`` in one call of ``torch.vmap``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from .._runtime.errors import ConfigError
from .task import Task
from .task_copies import Tensors, call_model
from .task_data import SampleSet
from .task_model import TaskModel
from .task_outputs import compute_loss
from .task_pass import FOREIGN_TENSOR, PassResult, PeerSlice, ThreadCopies, refusing_shared_state
from .task_slices import SliceRunner
from .task_state import SharedState

# The loss, the gradient of each parameter if there are any, and the buffers afterwards.
_Result = tuple[Tensor, tuple[Tensor, ...], Tensors]


class BatchedPasses:
    """Raises ConfigError for a task that no way can run. Any other exception may be a limit of vmap."""

    def __init__(self, task: Task, model: TaskModel, samples: SampleSet, runner: SliceRunner) -> None:
        self._task = task
        self._model = model
        self._samples = samples
        self._runner = runner
        self._copies = ThreadCopies(model.module)
        self._is_checked = False
        self._inner_transform = task.transform
        self._outer_transform: Callable[[Any, bool], Any] | None = None

    def separate_transform(self) -> bool:
        """Moves the transform out of vmap, and returns whether there was one to move.

        A random crop or flip takes Python numbers from its random tensors.
        """
        if self._inner_transform is None:
            return False
        self._inner_transform, self._outer_transform = None, self._inner_transform
        self._is_checked = False
        return True

    def run(self, peers: PeerSlice, differentiates: bool) -> PassResult:
        if self._is_checked:
            return self._map(peers, differentiates, None)
        with refusing_shared_state(self._task, self._copies.get().module) as state, _WithoutSettingData():
            result = self._map(peers, differentiates, state)
        if self._outer_transform is not None:
            self._runner.is_thread_safe = False
        self._is_checked = True
        return result

    def store_gradients(self, result: PassResult, out: Tensor) -> None:
        for view, gradient in zip(self._model.split_weights(out).values(), result.gradients, strict=True):
            view.copy_(gradient)

    def _map(self, peers: PeerSlice, differentiates: bool, state: SharedState | None) -> PassResult:
        if self._outer_transform is None:
            inputs = self._samples.inputs(peers.rows)
        else:
            inputs = self._transform_each(self._outer_transform, peers)
        parameters, targets = self._model.split_weights(peers.weights), self._samples.targets(peers.rows)
        one_pass = self._backward if differentiates else self._forward
        all_passes = torch.vmap(one_pass, (0, 0, 0, 0, None), randomness="different")
        result = PassResult(*all_passes(parameters, peers.buffers, inputs, targets, state))
        if result.losses.requires_grad:
            raise ConfigError(FOREIGN_TENSOR)
        return result

    def _transform_each(self, transform: Callable[[Any, bool], Any], peers: PeerSlice) -> Any:
        """Each peer's random numbers depend only on its own seed, as in a process of its own."""
        batches = []
        for rows, seed in zip(peers.rows, peers.seeds, strict=True):
            self._runner.seed(seed)
            batch = transform(self._samples.inputs(rows), True)
            if isinstance(batch, tuple) and batch[-1] is True:  # it has taken `training` for a second sample
                raise ConfigError(
                    "the task's transform returns a bool in place of a tensor; wrap a transform of "
                    "torchvision, as in `lambda images, training: torch.stack([augment(image) for image in "
                    "images]) if training else images`"
                )
            batches.append(dict(batch) if isinstance(batch, Mapping) else batch)
        return tree_map(lambda *parts: torch.stack(parts), *batches)

    def _backward(
        self, parameters: Tensors, buffers: Tensors, inputs: Any, targets: Tensor, state: SharedState | None
    ) -> _Result:
        """The backward pass must run inside of vmap.

        Outside, it would skip the model's backward hooks, and respect an embedding's ``padding_idx`` only for
        the first peer.
        """

        def differentiate(parameters: Tensors) -> tuple[Tensor, tuple[tuple[Tensor, ...], Tensors]]:
            loss, _, new_buffers = self._forward(parameters, buffers, inputs, targets, state)
            gradients = torch.autograd.grad(loss, list(parameters.values()), materialize_grads=True)
            return loss, (gradients, new_buffers)

        # vjp() only enables autograd here. The backward pass of torch.func would import torch._dynamo, which
        # takes longer than many simulations.
        result: tuple[Any, ...] = torch.func.vjp(differentiate, parameters, has_aux=True)
        loss, _, (gradients, new_buffers) = result
        return loss, gradients, new_buffers

    def _forward(
        self, parameters: Tensors, buffers: Tensors, inputs: Any, targets: Tensor, state: SharedState | None
    ) -> _Result:
        # The task may change these tensors in place, which vjp() forbids for those from outside.
        buffers, inputs, targets = tree_map(Tensor.clone, (buffers, inputs, targets))
        if self._inner_transform is not None:
            inputs = self._inner_transform(inputs, True)
        running = self._copies.get()
        with running.holding(parameters | buffers):
            outputs = call_model(running.module, inputs)
            buffers = running.read_buffers(buffers)
        if state and state.changed_attribute():
            self._runner.is_thread_safe = False  # the loss may take a value from the model in that way
        return compute_loss(self._task.loss, outputs, targets), (), buffers


class _WithoutSettingData(TorchFunctionMode):
    """Under vjp(), an assignment to ``Tensor.data`` corrupts the tensor, whose next use crashes."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function == vars(torch._C.TensorBase)["data"].__set__:
            raise RuntimeError("the task assigns to Tensor.data")
        return function(*args, **(kwargs or {}))
