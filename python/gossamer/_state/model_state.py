"""The model's part of the training state: its parameters, its buffers and the modules' extra state."""

import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.forms import Forms
from .._comm.serialization import MalformedError
from .._comm.tensors import assign, checksum, clean_name, local
from .._core import StateSource
from .._runtime.errors import ConfigError, printable
from . import extra_state
from .replica import ModelReplica


class ModelState:
    """Collects, validates and restores the local model."""

    def __init__(self, comm: Communicator, replica: ModelReplica, forms: Forms) -> None:
        self._comm, self._flat = comm, comm.flat
        self._replica, self._forms = replica, forms

    def parameters(self) -> dict[str, Tensor]:
        return {**dict(zip(self._flat.names, self._flat.parameters, strict=True)), **self._flat.frozen}

    def persistent_buffers(self) -> dict[str, Tensor]:
        buffers = {}
        for path, module in self._flat.model.named_modules():
            for name, buffer in module.named_buffers(path, recurse=False):
                attribute = name.rpartition(".")[2]
                if attribute not in module._non_persistent_buffers_set:
                    buffers[clean_name(name)] = buffer
        return buffers

    def _stateful_modules(self) -> dict[str, nn.Module]:
        return {
            clean_name(f"{name}."): module
            for name, module in self._flat.model.named_modules()
            if type(module).get_extra_state is not nn.Module.get_extra_state
            and not isinstance(module, torch.jit.ScriptModule)
        }

    def tensors(self, with_parameters: bool) -> dict[str, Tensor]:
        tensors = {**self._flat.frozen, **self.persistent_buffers()}
        if with_parameters:  # float32 views include the rounding error of 16-bit parameters
            tensors.update(zip(self._flat.names, self._flat.views, strict=True))
        return tensors

    def values(self) -> dict[str, Any]:
        """Returns what ``set_values()`` takes. Its tensors are not copies."""
        return self._values(with_parameters=True)[0]

    def _values(self, with_parameters: bool) -> tuple[dict[str, Any], set[str]]:
        model, omitted = self._replica.training_values(lambda: self.tensors(with_parameters))
        return {"model": model, "modules": self.extra_states()}, omitted

    def extra_states(self) -> dict[str, Any]:
        return {name: module.get_extra_state() for name, module in self._stateful_modules().items()}

    def set_values(self, values: Mapping[str, Any]) -> None:
        """Overwrites the model with values of this process."""
        self._flat.validate()
        with torch.no_grad():
            self.restore(values, StateSource.EXACT, lambda tensor: tensor, is_foreign=False)

    def collect(self, with_parameters: bool) -> dict[str, Any]:
        """Returns the model's entries of the training state."""
        values, omitted = self._values(with_parameters)
        return {
            **values,
            "shapes": {name: list(local(value).shape) for name, value in self.parameters().items()},
            "sharding": self._comm.sharding,
            "omitted": {name: self._replica.frozen_checksums.get(name) for name in sorted(omitted)},
        }

    def validate(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if the state belongs to a different model."""
        parameters = self.parameters()
        for name in {**parameters, **state["shapes"]}:
            saved = state["shapes"].get(name, "missing")
            current: list[int] | str = "missing"
            if name in parameters:
                current = list(local(parameters[name]).shape)
            if saved != current:
                raise ConfigError(
                    f"the checkpoint is for a different model: '{name}' is {saved} in the checkpoint and "
                    f"{current} in the model; use the same model or another directory"
                )
        if state["sharding"] and self._comm.sharding not in ("", state["sharding"]):
            raise ConfigError(
                "the checkpoint's shards belong to another device mesh or other placements; shard the model "
                "as the run that saved it did, or load its model.safetensors and use another directory"
            )
        for name, expected in state["omitted"].items():
            if expected not in (None, checksum(parameters[name])):
                raise ConfigError(
                    f"frozen parameter '{name}' is not stored in the checkpoint and has different values "
                    "now; load the same base model before resuming"
                )

    def restore(
        self, state: Mapping[str, Any], source: StateSource, read: Callable[[Any], Tensor], is_foreign: bool
    ) -> None:
        """Loads the model's entries. See ``TrainingState.restore()`` for the arguments."""
        with self._replica.in_training_mode(always=True):
            self._restore_tensors(state["model"], source, read, is_foreign)
        if source != StateSource.PEER:  # a rejoining peer's worker has received the parameters itself
            self._comm.push_model()
        self._restore_extra_states(state, is_foreign)

    def _restore_tensors(
        self, model: Mapping[str, Any], source: StateSource, read: Callable[[Any], Tensor], is_foreign: bool
    ) -> None:
        targets = self.tensors(with_parameters=True)
        modules = {clean_name(f"{name}."): module for name, module in self._flat.model.named_modules()}
        parameters = self.parameters()
        for name, entry in model.items():
            path, _, attribute = name.rpartition(".")
            if name in targets:
                value = read(entry)
                # validate() has seen only the announced shapes, and native code relies on the real ones.
                if name in parameters and getattr(value, "shape", None) != local(targets[name]).shape:
                    raise MalformedError(f"the loaded state is corrupt: '{name}' has the wrong shape")
                if is_foreign:
                    value = self._forms.conform(value, local(targets[name]), name)
                assign(targets[name], value)
            elif f"{path}." in modules:  # a buffer that the module creates on first use
                value = read(entry)
                if is_foreign:
                    value = self._forms.conform(value, None, name)
                modules[f"{path}."].register_buffer(attribute, value.to(self._flat.device))
        self._replica.unique_frozen.update(self._flat.frozen.keys() & model.keys())
        if source != StateSource.PEER:
            self._flat.write()

    def _restore_extra_states(self, state: Mapping[str, Any], is_foreign: bool) -> None:
        modules = self._stateful_modules()
        if not is_foreign:
            for name, module in modules.items():
                module.set_extra_state(state["modules"][name])
            return
        owners = {type(module).__name__ for module in modules.values()}
        for name, saved in state["objects"].items():
            if extra_state.withhold(saved) and name not in state["of_rank"]:
                owners.add(name)
        if owners:
            names = printable(", ".join(sorted(owners)))
            warnings.warn(
                f"{names} keeps its own extra state, because set_extra_state() may unpickle what "
                "another machine sends\n"
                "to share that state, store it in buffers, or in a separate object for register_state()",
                stacklevel=2,
            )
