"""The model of a ``Task`` for one run: its checks and the layout of its weights."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from .._runtime import rng
from .._runtime.errors import ConfigError
from .._state.averaged_model import singular_vectors
from .._state.stored_form import MODEL_FILE_DTYPES
from .task import Task, describe_error
from .task_copies import NARROW_DTYPES, USE_FUNCTION, OwnCopy
from .task_copies import Tensors as Tensors


class TaskModel:
    """A copy of a task's model in training mode. The weights of a peer are one vector.

    Args:
        seed: For a model that a function builds.

    Attributes:
        module: Has the initial values. Only its copies compute. Its frozen parameters are the user's.
        dtype: That of the weights and the floating-point buffers, also if the module has narrower ones.
        parameters: The trainable ones, in the order of a vector of weights.
        buffers: The floating-point ones come first, as the trainer expects.
        singular_vectors: The names of the buffers of spectral norm, which must not be averaged.
        size: The length of a vector of weights.

    Raises:
        ConfigError: The model has tensors that no run supports.
    """

    def __init__(self, task: Task, seed: int) -> None:
        given = task.model if isinstance(task.model, nn.Module) else _build(task.model, seed)
        self.device, self.dtype = _check_model(given)
        self.module = _copy_for_training(given)
        self.parameters = {
            name: self._widen(each) for name, each in self.module.named_parameters() if each.requires_grad
        }
        buffers = {name: self._widen(each) for name, each in self.module.named_buffers()}
        self.buffers = dict(sorted(buffers.items(), key=lambda item: item[1].dtype != self.dtype))
        self.singular_vectors = singular_vectors(self.module)
        self._sizes = [value.numel() for value in self.parameters.values()]
        self.size = sum(self._sizes)

    def initial_weights(self) -> Tensor:
        return torch.cat([value.detach().flatten() for value in self.parameters.values()])

    def split_weights(self, weights: Tensor) -> Tensors:
        """Returns views of the last dimension, with the shapes of the parameters."""
        parts = weights.split(self._sizes, dim=-1)
        return {
            name: part.view(weights.shape[:-1] + value.shape)
            for (name, value), part in zip(self.parameters.items(), parts, strict=True)
        }

    def state_dict(self, weights: Tensor, buffers: Tensors) -> Tensors:
        """Returns the tensors of a model file, which has each tied tensor once.

        They are contiguous, in host memory, and do not overlap, as safetensors requires.
        """
        saved = self.module.state_dict().keys()
        tensors = (
            dict(self.module.named_parameters())
            | self.split_weights(weights)
            | {name: buffers[name] for name in buffers if name in saved}
        )
        state, storages = {}, set()
        for name, value in tensors.items():
            storage = value.untyped_storage()
            is_alone = storage.nbytes() == value.nbytes and storage.data_ptr() not in storages
            state[name] = value.detach().to("cpu", copy=not is_alone).contiguous()
            storages.add(storage.data_ptr())
        return state

    def _widen(self, value: Tensor) -> Tensor:
        return value.to(self.dtype) if value.dtype in NARROW_DTYPES else value


def _build(function: Any, seed: int) -> nn.Module:
    with rng.preserved():
        rng.seed(seed)
        try:
            model = function()
        except Exception as error:
            raise ConfigError(f"the task's function model() failed: {describe_error(error)}") from error
    if not isinstance(model, nn.Module):
        raise ConfigError(f"the task's function model() must return a torch.nn.Module, not {model!r:.80}")
    return model


def _check_model(model: nn.Module) -> tuple[torch.device, torch.dtype]:
    """Returns the device and the type of the trainable parameters."""
    parameters, buffers = dict(model.named_parameters()), dict(model.named_buffers())
    trainable = [value for value in parameters.values() if value.requires_grad]
    if not trainable:
        raise ConfigError("the task's model has no trainable parameters; set requires_grad on some")
    dtype = torch.float64 if trainable[0].dtype == torch.float64 else torch.float32
    for name, value in (parameters | buffers).items():
        if nn.parameter.is_lazy(value) or value.is_meta:
            raise ConfigError(f"{name} of the task's model has no values yet; initialize the model first")
        if value._backward_hooks or value._post_accumulate_grad_hooks:
            raise ConfigError(
                f"{name} of the task's model has a hook, which its copies would lose; {USE_FUNCTION}"
            )
        if value.requires_grad:
            is_supported = value.dtype in (dtype, torch.bfloat16)  # float16 would need loss scaling
        elif name in buffers and value.is_floating_point():
            is_supported = value.dtype in (dtype, *NARROW_DTYPES)
        else:
            is_supported = value.dtype in (dtype, *MODEL_FILE_DTYPES)
        if not is_supported:
            raise ConfigError(
                f"{name} of the task's model has the type {value.dtype}; convert the whole model to float32 "
                "or bfloat16, or to float64 for a rule"
            )
    devices = {value.device for value in parameters.values()}
    if len(devices) > 1:
        raise ConfigError(f"the task's model is on several devices; move it to one, or {USE_FUNCTION}")
    return devices.pop(), dtype


def _copy_for_training(given: nn.Module) -> nn.Module:
    """Within a model in training mode, the modules in evaluation mode stay so."""
    try:
        own = OwnCopy(given)
    except Exception as error:
        raise ConfigError(
            f"copy.deepcopy() cannot copy the task's model; {USE_FUNCTION}\n{describe_error(error)}"
        ) from error
    model = own.module
    frozen = {module for module in model.modules() if model.training and not module.training}
    with own.changing_modes():
        model.train()  # a module may override it, to freeze its children or to change its weights
        for module, mode in [(each, each.training and each not in frozen) for each in model.modules()]:
            if module.training != mode:
                module.train(mode)
    return model
