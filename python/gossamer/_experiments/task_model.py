"""Computes the gradients and evaluations of a ``Task`` for the built-in trainer. See trainer/torch_task.h."""

from __future__ import annotations

import contextlib
import copy
import math
import threading
from collections.abc import Iterator
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from .._core import GradientBatch, TorchModel, UntrainedKind
from .._runtime.errors import ConfigError, Error
from .._state.state import MODEL_FILE_DTYPES
from .task import Task
from .task_outputs import predict_all
from .task_slices import SliceRunner, seed_generator
from .task_state import SharedState

_USE_FUNCTION = "pass a training function instead of the task"

Tensors = dict[str, Tensor]


@contextlib.contextmanager
def open_task(task: Task) -> Iterator[TorchModel]:
    """Provides the task to the C++ trainer, and afterwards restores the global state of PyTorch.

    Raises:
        ConfigError: The model has tensors that the trainer does not support.
    """
    device = _check_model(task)
    accelerators = (
        {"devices": []} if device.type == "cpu" else {"devices": [device], "device_type": device.type}
    )
    with contextlib.ExitStack() as restore:
        restore.enter_context(torch.random.fork_rng(**accelerators))
        restore.enter_context(torch.inference_mode(False))
        restore.enter_context(torch.enable_grad())
        # Equal calls must give equal results, also in the processes of a sweep, which have one thread each.
        restore.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)
        for name, value in ("deterministic", True), ("benchmark", False):
            restore.callback(setattr, torch.backends.cudnn, name, getattr(torch.backends.cudnn, name))
            setattr(torch.backends.cudnn, name, value)
        runner = restore.enter_context(contextlib.closing(SliceRunner(device)))
        yield TaskModel(task, device, runner).to_native()


class _ThreadState(threading.local):
    """What each thread that computes gradients has to itself.

    Attributes:
        model: A pass puts its tensors into these modules. Those of other threads share the frozen tensors.
    """

    def __init__(self, model: nn.Module, first_thread: int, size: int) -> None:
        self.model = model
        if threading.get_ident() != first_thread:
            tensors = {id(tensor): tensor for tensor in (*model.parameters(), *model.buffers())}
            self.model = copy.deepcopy(model, tensors)
        self._workspace = torch.empty(0, size, dtype=torch.float32, device="cpu")

    def workspace(self, peers: int) -> Tensor:
        """Returns a matrix in host memory, with a row for the weights of each peer."""
        if len(self._workspace) < peers:
            self._workspace = self._workspace.new_empty(peers, self._workspace.shape[1])
        return self._workspace[:peers]


class TaskModel:
    """Two copies of a task's model, for training and for testing, into which each call puts a peer's values.

    The trainer passes the weights as flat float32 vectors, the buffers as their concatenated bytes, and the
    samples as int64 indices. python/bind_task.cc makes these calls.
    """

    def __init__(self, task: Task, device: torch.device, runner: SliceRunner) -> None:
        self._task = task
        self._device = device
        self._runner = runner
        self._train = [tensor.detach().to(device) for tensor in task.train]
        self._test = [tensor.detach().to(device) for tensor in task.test]
        self._model = _copy_for_training(task)
        self._parameters = {
            name: value for name, value in self._model.named_parameters() if value.requires_grad
        }
        # The trainer averages the float32 buffers, and expects them first.
        buffers = sorted(self._model.named_buffers(), key=lambda item: item[1].dtype != torch.float32)
        self._buffers = dict(buffers)
        self._ties = _find_ties(self._model)
        self._sizes = [value.numel() for value in self._parameters.values()]
        self._size = sum(self._sizes)
        self._own = _ThreadState(self._model, threading.get_ident(), self._size)
        self._has_computed = False
        self._before_first_pass: SharedState | None = None  # while that pass runs

        # With requires_grad, an enclosing torch.autocast would keep the weights of the first evaluation.
        self._tested_model = _copy_model(task).requires_grad_(False)
        self._tested_parameters = [self._tested_model.get_parameter(name) for name in self._parameters]

    def to_native(self) -> TorchModel:
        """Returns the object through which the trainer calls this one."""
        native = TorchModel.create(self)
        for name, value in self._parameters.items():
            native.add_parameter(name, list(value.shape), _to_bytes(value))

        untrained: list[tuple[str, Tensor, UntrainedKind]] = []
        saved = self._model.state_dict().keys()
        for name, buffer in self._buffers.items():
            kind = UntrainedKind.BUFFER if name in saved else UntrainedKind.TEMPORARY_BUFFER
            untrained.append((name, buffer, kind))
        for name, value in self._model.named_parameters():
            if not value.requires_grad:
                untrained.append((name, value, UntrainedKind.FROZEN))
        for name, tensor, kind in untrained:
            native.add_untrained(
                name, MODEL_FILE_DTYPES[tensor.dtype], list(tensor.shape), kind, _to_bytes(tensor)
            )

        targets = self._task.train[1]
        labels = targets.cpu().long().unique(return_inverse=True)[1].tolist() if _are_labels(targets) else []
        native.set_data(len(targets), labels, len(self._task.test[1]))
        return native

    def compute_gradients(
        self, batch: GradientBatch, buffers: bytearray, rows: bytearray, seeds: list[int]
    ) -> list[float]:
        """Writes the peers' gradients to ``batch``, updates ``buffers``, and returns the losses."""
        indices = torch.frombuffer(rows, dtype=torch.int64).view(len(seeds), -1)
        buffer_rows = _as_rows(buffers, len(seeds))
        losses = [math.nan] * len(seeds)

        def compute(peers: slice) -> None:
            workspace = self._own.workspace(peers.stop - peers.start)
            batch.read_weights(peers.start, workspace.numpy())
            losses[peers] = self._compute_slice(workspace, buffer_rows[peers], indices[peers])
            batch.write_gradients(peers.start, workspace.numpy())

        inputs_per_peer = indices.shape[1] * math.prod(self._train[0].shape[1:])
        self._runner.run(seeds, self._size + inputs_per_peer, compute)
        return losses

    def _compute_slice(self, host_weights: Tensor, buffers: Tensor, indices: Tensor) -> list[float]:
        """Returns the losses. Replaces the weights with the gradients, and updates the buffers."""
        weights = host_weights.to(self._device)
        views = self._split_weights(weights)
        rows = indices.flatten().to(self._device)
        inputs, targets = [tensor.index_select(0, rows).unflatten(0, indices.shape) for tensor in self._train]
        arguments = views, self._split_buffers(buffers), inputs, targets

        version = weights._version
        with self._checking_shared_state():
            try:
                losses, gradients, new_buffers = torch.vmap(self._pass, randomness="different")(*arguments)
            except ConfigError:
                raise
            except Exception as error:
                self._explain(error, inputs, targets)
        if weights._version != version:
            raise ConfigError(f"the forward pass of the task's model changes its parameters; {_USE_FUNCTION}")
        if losses.requires_grad:
            raise ConfigError(
                "the task uses a trainable tensor that is not the peer's own, as when the loss reads "
                "model.parameters(); use parameters only in forward() and through their modules, freeze "
                f"the tensors that are not to be trained, or {_USE_FUNCTION}"
            )

        values: list[float] = losses.tolist()
        for view, gradient in zip(views.values(), gradients, strict=True):
            view.copy_(gradient)
        if weights is not host_weights:
            host_weights.copy_(weights)
        if self._buffers:
            self._join_buffers(new_buffers, buffers)
        return values

    @torch.no_grad()
    def evaluate(
        self, weights: bytearray, buffers: bytearray, rows: bytearray, uses_training_set: bool, seed: int
    ) -> tuple[float, float]:
        """Returns the mean loss and the accuracy, or NaN for it. No ``rows`` stand for the whole test set."""
        self._load_tested_model(weights, buffers)
        inputs, targets = self._train if uses_training_set else self._test
        if rows:
            indices = torch.frombuffer(rows, dtype=torch.int64).to(self._device)
        else:
            indices = torch.arange(len(inputs), device=self._device)

        seed_generator(self._device, seed)
        try:
            outputs = predict_all(lambda batch: self._predict(inputs.index_select(0, batch)), indices)
            targets = targets.index_select(0, indices)
            accuracy = _accuracy(outputs, targets)
            return self._task.loss(outputs, targets).item(), accuracy
        except Exception as error:
            raise Error(f"the task failed on a test batch: {_describe(error)}") from error

    def _load_tested_model(self, weights: bytearray, buffers: bytearray) -> None:
        # In eval mode, a module may keep values that it has derived from its weights, as a merged LoRA layer
        # does. It relies on the weights changing only in train mode.
        self._tested_model.train()
        vector = torch.frombuffer(weights, dtype=torch.float32).to(self._device)
        for parameter, values in zip(self._tested_parameters, vector.split(self._sizes), strict=True):
            parameter.copy_(values.view_as(parameter))
        for name, values in self._split_buffers(_as_rows(buffers, 1)).items():
            self._tested_model.get_buffer(name).copy_(values[0])
        self._tested_model.eval()

    def _predict(self, inputs: Tensor) -> Any:
        if self._task.transform is not None:
            inputs = self._task.transform(inputs, False)
        return self._tested_model(inputs)

    def _pass(
        self, parameters: Tensors, buffers: Tensors, inputs: Tensor, targets: Tensor
    ) -> tuple[Tensor, tuple[Tensor, ...], Tensors]:
        """Returns the loss of one peer's batch, its gradients, and the buffers afterwards.

        The backward pass must run inside of vmap. Outside, it would skip the model's backward hooks, and
        respect an embedding's ``padding_idx`` only for the first peer.
        """

        def differentiate(parameters: Tensors) -> tuple[Tensor, tuple[tuple[Tensor, ...], Tensors]]:
            # The model may change these tensors in place, which vjp() forbids for those from outside.
            own_buffers = {name: buffer.clone() for name, buffer in buffers.items()}
            loss, new_buffers = self._forward(parameters, own_buffers, inputs.clone(), targets.clone())
            gradients = torch.autograd.grad(loss, list(parameters.values()), materialize_grads=True)
            return loss, (gradients, new_buffers)

        # vjp() only enables autograd here. The backward pass of torch.func would import torch._dynamo, which
        # takes longer than many simulations.
        result: tuple[Any, ...] = torch.func.vjp(differentiate, parameters, has_aux=True)
        loss, _, (gradients, new_buffers) = result
        return loss, gradients, new_buffers

    def _forward(
        self, parameters: Tensors, buffers: Tensors, inputs: Tensor, targets: Tensor
    ) -> tuple[Tensor, Tensors]:
        """Returns the loss of one peer's batch, and its buffers afterwards."""
        if self._task.transform is not None:
            inputs = self._task.transform(inputs, True)
        state = parameters | buffers  # functional_call() stores the buffers that the model replaces here
        state |= {name: state[first] for name, first in self._ties.items() if first in state}
        outputs = torch.func.functional_call(self._own.model, state, (inputs,), tie_weights=False)
        if self._before_first_pass and self._before_first_pass.changed_attribute():
            self._runner.is_thread_safe = False  # the loss may take a value from the model in that way
        loss = self._task.loss(outputs, targets)
        if not isinstance(loss, Tensor) or loss.ndim != 0:
            found = (
                f"the shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            )
            raise ConfigError(f"the task's loss must return the batch's mean as a scalar tensor, not {found}")
        return loss, {name: state[name].detach() for name in buffers}

    def _explain(self, error: Exception, inputs: Tensor, targets: Tensor) -> NoReturn:
        """Repeats the peers' passes in plain PyTorch, to tell a bug from a limit of vmap."""
        if own_error := self._error_in_plain_pytorch(inputs, targets):
            failure = f"the task failed on a training batch of size {inputs.shape[1]}: {_describe(own_error)}"
            if self._error_in_plain_pytorch(torch.cat([inputs] * 2, 1), torch.cat([targets] * 2, 1)):
                raise Error(failure) from own_error
            raise ConfigError(
                f"{failure}\nlarger batches work, but a batch is at most trainer.batch_size and the peer's "
                "shard; if the partition has left so small a shard, use equal-dirichlet or fewer peers"
            ) from own_error
        remedy = _USE_FUNCTION
        if _are_labels(targets[0]) and targets.dtype != torch.int64:  # batched losses accept fewer types
            remedy = f"if the labels' type {targets.dtype} is the cause, use labels.long(), or else {remedy}"
        raise ConfigError(
            f"torch.vmap cannot run the task for {len(inputs)} peers at once; {remedy}\n{_describe(error)}"
        ) from error

    def _error_in_plain_pytorch(self, inputs: Tensor, targets: Tensor) -> Exception | None:
        model = _copy_for_training(self._task)
        try:
            for batch, batch_targets in zip(inputs, targets, strict=True):
                batch = batch.clone()  # the views share one version counter
                if self._task.transform is not None:
                    batch = self._task.transform(batch, True)
                loss = self._task.loss(model(batch), batch_targets)
                trainable = [value for value in model.parameters() if value.requires_grad]
                torch.autograd.grad(loss, trainable, allow_unused=True)
        except Exception as error:
            return error
        return None

    @contextlib.contextmanager
    def _checking_shared_state(self) -> Iterator[None]:
        """Rejects a first pass that changes state which vmap does not separate between the peers."""
        if self._has_computed:
            yield
            return
        state = SharedState(model=self._model, loss=self._task.loss, transform=self._task.transform)
        self._before_first_pass = state
        yield
        self._before_first_pass = None
        if name := state.changed_generator():
            raise ConfigError(
                f"the task draws random numbers from {name}, which the peers would share; use PyTorch's "
                f"global generator, as in torch.rand(), or {_USE_FUNCTION}"
            )
        if name := state.changed_attribute():
            raise ConfigError(
                f"a training pass of the task changes {name}, which the peers would share; keep such state "
                f"in a buffer of the model that has an initial value, or {_USE_FUNCTION}"
            )
        self._has_computed = True

    def _split_weights(self, weights: Tensor) -> Tensors:
        """Returns views of a matrix with one row per peer, with the shapes ``(peers, *parameter.shape)``."""
        parts = weights.split(self._sizes, dim=1)
        return {
            name: part.view(len(weights), *value.shape)
            for (name, value), part in zip(self._parameters.items(), parts, strict=True)
        }

    def _split_buffers(self, data: Tensor) -> Tensors:
        """Returns copies of the buffers, with the shapes ``(peers, *buffer.shape)``."""
        if not self._buffers:
            return {}
        peers, matrix = len(data), data.to(self._device)
        parts = matrix.split([value.nbytes for value in self._buffers.values()], dim=1)
        return {
            name: part.flatten().clone().view(value.dtype).view(peers, *value.shape)
            for (name, value), part in zip(self._buffers.items(), parts, strict=True)
        }

    def _join_buffers(self, buffers: Tensors, data: Tensor) -> None:
        """The inverse of ``_split_buffers()``."""
        parts = []
        for name, value in self._buffers.items():
            if buffers[name].shape[1:] != value.shape or buffers[name].dtype != value.dtype:
                raise ConfigError(f"the task's model changes the shape or type of {name}; {_USE_FUNCTION}")
            parts.append(_as_bytes(buffers[name]).view(len(data), value.nbytes))
        data.copy_(torch.cat(parts, dim=1))


def _check_model(task: Task) -> torch.device:
    """Returns the device of the task's model."""
    parameters, buffers = dict(task.model.named_parameters()), dict(task.model.named_buffers())
    if not any(value.requires_grad for value in parameters.values()):
        raise ConfigError("the task's model has no trainable parameters; set requires_grad on some")
    for name, value in (parameters | buffers).items():
        if nn.parameter.is_lazy(value) or value.is_meta:
            raise ConfigError(f"{name} of the task's model has no values yet; initialize the model first")
        if value._backward_hooks or value._post_accumulate_grad_hooks:
            raise ConfigError(
                f"{name} of the task's model has a hook, which its copies would lose; {_USE_FUNCTION}"
            )
        is_averaged = value.requires_grad or (name in buffers and value.is_floating_point())
        if value.dtype != torch.float32 and (is_averaged or value.dtype not in MODEL_FILE_DTYPES):
            raise ConfigError(
                f"{name} of the task's model has the type {value.dtype}; use float32, or {_USE_FUNCTION}"
            )
    devices = {value.device for value in parameters.values()}
    if len(devices) > 1:
        raise ConfigError(f"the task's model is on several devices; move it to one, or {_USE_FUNCTION}")
    return devices.pop()


def _copy_model(task: Task) -> nn.Module:
    try:
        return copy.deepcopy(task.model)
    except Exception as error:
        raise ConfigError(
            f"copy.deepcopy() cannot copy the task's model; {_USE_FUNCTION}\n{_describe(error)}"
        ) from error


def _copy_for_training(task: Task) -> nn.Module:
    """Within a model in training mode, the modules in evaluation mode stay so."""
    model = _copy_model(task)
    frozen = [module for module in model.modules() if model.training and not module.training]
    model.train()  # a model may override it
    for module in frozen:
        module.training = False
    return model


def _find_ties(model: nn.Module) -> dict[str, str]:
    """Returns the first name of each tied tensor, by its other names.

    functional_call() can find them too, but then fails to restore a module that has several parents.
    """
    first = {tensor: name for name, tensor in (*model.named_parameters(), *model.named_buffers())}
    ties = {}
    for prefix, module in model.named_modules():
        for members in module.named_parameters, module.named_buffers:
            for name, tensor in members(prefix, recurse=False, remove_duplicate=False):
                if name != first[tensor]:
                    ties[name] = first[tensor]
    return ties


def _are_labels(targets: Tensor) -> bool:
    return targets.ndim == 1 and not targets.is_floating_point() and not targets.is_complex()


def _accuracy(outputs: Any, targets: Tensor) -> float:
    """Returns NaN unless the outputs are the scores of classes."""
    has_scores = isinstance(outputs, Tensor) and outputs.ndim == 2 and outputs.shape[1] > 1
    if not has_scores or not _are_labels(targets):
        return math.nan
    labelled = int((targets >= 0).sum())  # `ignore_index` is negative
    return int((outputs.argmax(1) == targets).sum()) / labelled if labelled else math.nan


def _as_rows(data: bytearray, peers: int) -> Tensor:
    """Returns a view of the bytes, with a row for each peer."""
    if not data:
        return torch.empty(peers, 0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(data, dtype=torch.uint8).view(peers, -1)


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


def _to_bytes(tensor: Tensor) -> bytes:
    return _as_bytes(tensor.cpu()).numpy().tobytes()


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
