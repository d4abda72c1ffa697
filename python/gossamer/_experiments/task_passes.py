"""Computes the training losses and gradients of several peers of a ``Task`` in one call of ``torch.vmap``."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map

from .._runtime.errors import ConfigError, Error
from .task import Task, describe_error
from .task_data import SampleSet, are_labels
from .task_model import USE_FUNCTION, TaskModel, Tensors, copy_modules
from .task_outputs import as_loss
from .task_slices import SliceRunner, seed_generator
from .task_state import SharedState


class PeerSlice(NamedTuple):
    """The arguments of a pass. Each has the peers as its first dimension."""

    weights: Tensor
    buffers: Tensors
    rows: Tensor  # the batches, as indices into the training set
    seeds: list[int]


class _ThreadModel(threading.local):
    """A pass puts its tensors into the modules, so each thread has its own."""

    def __init__(self, model: nn.Module) -> None:
        self.module = copy_modules(model)


# The loss, the gradients if there are any, and the buffers afterwards.
_Result = tuple[Tensor, tuple[Tensor, ...], Tensors]
# Takes the parameters, buffers, inputs and targets of one peer, and the shared state before a first pass.
_Pass = Callable[[Tensors, Tensors, Any, Tensor, SharedState | None], _Result]


class TaskPasses:
    """Runs the model in training mode. Call ``gradients()`` and ``losses()`` from ``for_each_slice()``."""

    def __init__(self, task: Task, model: TaskModel, samples: SampleSet, runner: SliceRunner) -> None:
        self._task = task
        self._model = model
        self._samples = samples
        self._runner = runner
        self._own = _ThreadModel(model.module)
        self._has_computed = False
        # The first pass moves a transform that vmap cannot run from the one to the other.
        self._inner_transform = task.transform
        self._outer_transform: Callable[[Tensor, bool], Any] | None = None

    def for_each_slice(self, seeds: list[int], batch_size: int, compute: Callable[[slice], None]) -> None:
        """Divides the peers, of which each has a seed. ``compute`` may run in several threads."""
        self._runner.run(seeds, self._model.size + batch_size * self._samples.input_size, compute)

    def gradients(self, peers: PeerSlice, out: Tensor) -> tuple[Tensor, Tensors]:
        """Returns the losses and the new buffers. ``out`` gets the gradients, and may be the weights."""
        losses, gradients, buffers = self._run(self._backward, peers)
        if losses.requires_grad:
            raise ConfigError(
                "the task uses a trainable tensor that is not the peer's own, as when the loss reads "
                "model.parameters(); use parameters only in forward() and through their modules, freeze "
                f"the tensors that are not to be trained, or {USE_FUNCTION}"
            )
        for name, value in self._model.buffers.items():
            if buffers[name].shape[1:] != value.shape or buffers[name].dtype != value.dtype:
                raise ConfigError(f"the task's model changes the shape or type of {name}; {USE_FUNCTION}")
        for view, gradient in zip(self._model.split_weights(out).values(), gradients, strict=True):
            view.copy_(gradient)
        return losses, buffers

    @torch.no_grad()
    def losses(self, peers: PeerSlice) -> Tensor:
        return self._run(self._forward, peers)[0]

    def _run(self, one_pass: _Pass, peers: PeerSlice) -> _Result:
        version = peers.weights._version
        try:
            result = (
                self._map(one_pass, peers, None) if self._has_computed else self._run_first(one_pass, peers)
            )
        except ConfigError:
            raise
        except Exception as error:
            self._explain(error, peers.rows)
        if peers.weights._version != version:
            raise ConfigError(f"the forward pass of the task's model changes its parameters; {USE_FUNCTION}")
        return result

    def _run_first(self, one_pass: _Pass, peers: PeerSlice) -> _Result:
        """Finds out where the transform can run, and rejects state that the peers would share."""
        state = SharedState(model=self._own.module, loss=self._task.loss, transform=self._task.transform)
        try:
            result = self._map(one_pass, peers, state)
        except RuntimeError:
            if self._inner_transform is None:
                raise
            # A random crop or flip takes Python numbers from its random tensors.
            self._inner_transform, self._outer_transform = None, self._inner_transform
            self._runner.is_thread_safe = False
            result = self._map(one_pass, peers, state)
        if name := state.changed_generator():
            raise ConfigError(
                f"the task draws random numbers from {name}, which the peers would share; use PyTorch's "
                f"global generator, as in torch.rand(), or {USE_FUNCTION}"
            )
        if name := state.changed_attribute():
            raise ConfigError(
                f"a training pass of the task changes {name}, which the peers would share; keep such state "
                f"in a buffer of the model that has an initial value, or {USE_FUNCTION}"
            )
        self._has_computed = True
        return result

    def _map(self, one_pass: _Pass, peers: PeerSlice, state: SharedState | None) -> _Result:
        rows = peers.rows.to(self._model.device)
        inputs = self._samples.inputs(rows)
        if self._outer_transform is not None:
            inputs = _transform_each(self._outer_transform, inputs, peers.seeds)
        arguments = (
            self._model.split_weights(peers.weights),
            peers.buffers,
            inputs,
            self._samples.targets(rows),
        )
        result: _Result = torch.vmap(one_pass, (0, 0, 0, 0, None), randomness="different")(*arguments, state)
        return result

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
        tensors = parameters | {name: buffer.clone() for name, buffer in buffers.items()}
        inputs, targets = tree_map(Tensor.clone, inputs), targets.clone()
        if self._inner_transform is not None:
            inputs = self._inner_transform(inputs, True)
        outputs = self._model.call(self._own.module, tensors, inputs)
        if state and state.changed_attribute():
            self._runner.is_thread_safe = False  # the loss may take a value from the model in that way
        loss = as_loss(self._task.loss(outputs, targets))
        return loss, (), {name: tensors[name].detach() for name in buffers}

    def _explain(self, error: Exception, rows: Tensor) -> NoReturn:
        """Repeats the peers' passes in plain PyTorch, to tell a bug from a limit of vmap."""
        if own_error := self._error_in_plain_pytorch(rows):
            failure = (
                f"the task failed on a training batch of size {rows.shape[1]}: {describe_error(own_error)}"
            )
            if self._error_in_plain_pytorch(rows.repeat(1, 2)):
                raise Error(failure) from own_error
            raise ConfigError(
                f"{failure}\nlarger batches work, but a batch is at most trainer.batch_size and the peer's "
                "shard; if the partition has left so small a shard, use equal-dirichlet or fewer peers, or "
                "give each peer more samples"
            ) from own_error
        remedy, targets = USE_FUNCTION, self._samples.targets(rows[0])
        if are_labels(targets) and targets.dtype != torch.int64:  # batched losses accept fewer types
            remedy = f"if the labels' type {targets.dtype} is the cause, use labels.long(), or else {remedy}"
        raise ConfigError(
            f"torch.vmap cannot run the task for {len(rows)} peers at once; {remedy}\n{describe_error(error)}"
        ) from error

    @torch.enable_grad()
    def _error_in_plain_pytorch(self, rows: Tensor) -> Exception | None:
        model = copy.deepcopy(self._model.module)
        trainable = [value for value in model.parameters() if value.requires_grad]
        try:
            for batch in rows:
                inputs = self._samples.inputs(batch)
                if self._task.transform is not None:
                    inputs = self._task.transform(inputs, True)
                loss = self._task.loss(model(inputs), self._samples.targets(batch))
                torch.autograd.grad(loss, trainable, allow_unused=True)
        except Exception as error:
            return error
        return None


def _transform_each(transform: Callable[[Tensor, bool], Any], inputs: Tensor, seeds: list[int]) -> Any:
    """Each peer's random numbers depend only on its own seed, as in a process of its own."""

    def stack(*parts: Any) -> Tensor:
        if not isinstance(parts[0], Tensor):
            raise ConfigError(
                f"the task's transform returns a {type(parts[0]).__name__} in place of a tensor; wrap a "
                "transform of torchvision, as in `lambda images, training: torch.stack([augment(image) for "
                "image in images]) if training else images`"
            )
        return torch.stack(parts)

    batches = []
    for batch, seed in zip(inputs, seeds, strict=True):
        seed_generator(inputs.device, seed)
        batches.append(transform(batch, True))
    return tree_map(stack, *batches)
