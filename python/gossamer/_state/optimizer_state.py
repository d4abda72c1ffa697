"""Saves and restores the optimizers. Their state dicts are opaque, and may have any form."""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from .._comm.forms import Forms
from .._comm.serialization import PackedTensor, encode
from .._comm.tensors import checksum, is_sharded, shard_like, sharding_of
from .._optim.changes import ScriptValues
from .._optim.held_objects import load_into
from .._optim.hyperparameters import copy_values, hyperparameters
from .._optim.moments import reset_momentum
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import parameters_of
from .._runtime.errors import ConfigError
from .optimizer_form import keeping_form, load_foreign, optimizers_in
from .reloading import is_same_state


class OptimizerStates:
    """The optimizers' part of the training state.

    Attributes:
        pending: Loaded entries by name, until the script attaches their optimizers.
        has_successors: Whether the script may yet replace the optimizers that have loaded those entries,
            because it is passing through loops that the job had completed.
    """

    def __init__(self, optimizers: OptimizerSet, forms: Forms) -> None:
        self._optimizers = optimizers
        self._forms = forms
        self.pending: dict[str, Any] = {}
        self.has_successors = False
        self._loaded: dict[str, Any] = {}  # the entries that were loaded since the last step
        self._script_settings: weakref.WeakKeyDictionary[Optimizer, Any] = weakref.WeakKeyDictionary()
        # The values in the parameter groups that were loaded since the last step.
        self._loaded_groups: weakref.WeakKeyDictionary[Optimizer, list[Any]] = weakref.WeakKeyDictionary()

    def by_name(self) -> dict[str, Optimizer]:
        """Returns the attached optimizers, and then the others inside them."""
        attached = self._optimizers.by_name()
        named = dict(attached)
        for name, optimizer in attached.items():
            for index, inner in enumerate(optimizers_in(optimizer)):
                if inner not in named.values():
                    named[f"{name}.{index}"] = inner
                    if inner not in self._optimizers.settings:  # its holder has created it since
                        self._optimizers.settings[inner] = hyperparameters(inner)
        return named

    def collect(self) -> dict[str, Any]:
        """Returns an entry for each optimizer, whose tensors are not copies.

        Raises:
            ConfigError: An optimizer could not load its state dict from that entry.
        """
        entries = {}
        saved: list[Optimizer] = []  # those whose state is part of an entry
        for name, optimizer in self.by_name().items():
            if optimizer in saved and optimizer not in self._optimizers.attached:
                continue
            with _noting_saved(optimizer, saved):
                state_dict = optimizer.state_dict()
            entries[name] = {
                "state_dict": state_dict,
                "shards": _locate_shards(optimizer, state_dict, name),
                "settings": self._optimizers.settings[optimizer],
                "idle": optimizer in self._optimizers.idle,
                "stepped": optimizer in self._optimizers.stepped,
            }
        # A checkpoint that is written before an optimizer exists must not lose that optimizer's state.
        return {**entries, **self.pending}

    def discard(self) -> None:
        """Frees state that is about to be replaced, so that the old and the new one never coexist.

        Only PyTorch's own ``load_state_dict()`` is known to need nothing of the old state.
        """
        self.pending, self._loaded = {}, {}
        for optimizer in self._optimizers.attached:
            if type(optimizer).load_state_dict is Optimizer.load_state_dict:
                optimizer.state.clear()

    def load_pending(self, compare: Callable[[str, ScriptValues, Any], None] | None) -> list[Optimizer]:
        """Loads the entries whose optimizers are attached, and returns those optimizers.

        Args:
            compare: Receives each entry's name, the script's values, and those with which the job began.
                Without it, the optimizer counts as having begun with the latter.
        """
        if not self.pending:  # this runs between all steps, and naming the optimizers takes time
            return []
        for inner in self.by_name().values():  # in the saved job, its first step may have attached it
            if inner not in self._optimizers.attached and self._optimizers.key(inner) in self.pending:
                self._optimizers.add(inner)
        loaded = []
        for name, optimizer in self.by_name().items():
            if name in self.pending:
                entry = self._loaded[name] = self.pending.pop(name)
                script = ScriptValues(
                    optimizer, self._script_settings.get(optimizer, self._optimizers.settings[optimizer])
                )
                self._load(optimizer, entry)
                if compare:
                    compare(name, script, entry["settings"])
                    self._script_settings[optimizer] = script.settings
                loaded.append(optimizer)
        return loaded

    def adopt_script_settings(self) -> None:
        """From now on, checkpoints have the script's hyperparameters as those with which the job began."""
        self._optimizers.settings.update(self._script_settings)
        self._script_settings.clear()

    def _load(self, optimizer: Optimizer, entry: Mapping[str, Any]) -> None:
        self._optimizers.settings[optimizer] = entry["settings"]
        if entry["idle"]:
            self._optimizers.idle.add(optimizer)
        else:
            self._optimizers.idle.discard(optimizer)
        if entry["stepped"]:
            self._optimizers.stepped.add(optimizer)
        self._load_state(optimizer, entry)
        if entry.get("reset_momentum"):
            reset_momentum(optimizer)
        self._loaded_groups[optimizer] = [copy_values(group) for group in optimizer.param_groups]

    def _load_state(self, optimizer: Optimizer, entry: Mapping[str, Any]) -> None:
        forms = self._forms if entry.get("is_foreign") else None
        if "state_dict" not in entry:  # see keep_only_groups()
            with keeping_form(optimizer, forms):
                for group, saved in zip(optimizer.param_groups, entry["param_groups"], strict=False):
                    group.update(copy_values(saved))
            return
        state_dict = _restore_shards(optimizer, entry["state_dict"], entry["shards"])
        if forms:
            load_foreign(optimizer, state_dict, type(optimizer).__name__, forms)
        else:
            with keeping_form(optimizer, None):
                load_in_place(optimizer, state_dict)

    def restore_groups(self, optimizer: Optimizer) -> None:
        """Undoes changes of the parameter groups since they were loaded, unless a step has followed."""
        loaded = self._loaded_groups.get(optimizer, [])
        for group, values in zip(optimizer.param_groups, loaded, strict=False):
            group.update(copy_values(values))

    @contextlib.contextmanager
    def keeping_loaded_groups(self) -> Iterator[None]:
        """Wrap the loading of an object. One that repeats its steps would decay the loaded rates again."""
        before = {each: list(map(copy_values, each.param_groups)) for each in self._loaded_groups}
        yield
        for optimizer, groups in before.items():
            if not is_same_state(groups, list(map(copy_values, optimizer.param_groups))):
                self.restore_groups(optimizer)

    def end_step(self) -> None:
        self._loaded_groups.clear()
        self._loaded, self.has_successors = {}, False

    def on_discover(self, optimizer: Optimizer) -> None:
        """Call when an optimizer that is not attached takes its first step.

        Raises:
            ConfigError: State is waiting for it.
        """
        if optimizer in self.by_name().values():  # it is inside an attached one, and is loaded with that
            return
        name = self._optimizers.key(optimizer)
        if self.has_successors and name in self._loaded:  # it replaces one that has loaded its state
            self.pending[name] = self._loaded[name]
        elif name in self.pending:
            raise ConfigError(
                f"this {type(optimizer).__name__} has saved state but was not attached; pass it to join(), "
                "or call attach(optimizer) once it exists"
            )


@contextlib.contextmanager
def _noting_saved(container: Optimizer, saved: list[Optimizer]) -> Iterator[None]:
    """Appends the optimizers inside ``container`` whose ``state_dict()`` the block calls."""
    with contextlib.ExitStack() as hooks:
        for inner in optimizers_in(container):
            if inner is not container and hasattr(inner, "_optimizer_state_dict_pre_hooks"):
                hooks.enter_context(inner.register_state_dict_pre_hook(saved.append))
        yield


def load_in_place(owner: Any, state: Any) -> None:
    """Calls ``load_state_dict()``. An optimizer keeps its groups, in which the script may set its rates."""
    if getattr(type(owner), "load_state_dict", None) is not Optimizer.load_state_dict:
        load_into(owner, state)
        return
    groups = list(owner.param_groups)
    owner.load_state_dict(state)
    for group, loaded in zip(groups, list(map(dict, owner.param_groups)), strict=True):
        group.clear()
        group.update(loaded)
    owner.param_groups[:] = groups


def keep_only_groups(entry: dict[str, Any]) -> None:
    """Makes an entry of ``OptimizerStates.collect()`` load its hyperparameters, but no other state."""
    state_dict = entry.pop("state_dict")
    entry["param_groups"] = []
    if isinstance(state_dict, Mapping):
        entry["param_groups"] = state_dict.get("param_groups", [])


def state_checksums(optimizer: Optimizer) -> list[int]:
    """Returns checksums of an optimizer's tensors, except for hyperparameters, which a script may change."""
    tensors: dict[str, Tensor] = {}
    encode(optimizer.state_dict(), "state", tensors)
    settings: set[int] = set()
    for group in optimizer.param_groups:
        settings.update(value.data_ptr() for value in group.values() if isinstance(value, Tensor))
    return [checksum(tensor) for tensor in tensors.values() if tensor.data_ptr() not in settings]


def _map_tensors(value: Any, function: Callable[[Any], Any], path: str) -> Any:
    """Applies a function to the tensors of a state dict, in an order that a checkpoint preserves.

    Raises:
        ConfigError: The state dict has a container that a checkpoint would not give back as it was.
    """
    if isinstance(value, Tensor | PackedTensor):
        return function(value)
    if isinstance(value, Mapping):
        if any(isinstance(key, Tensor) for key in value):
            raise ConfigError(
                f"cannot save {path}, because its keys are tensors, which would match no parameter after "
                "resuming; let state_dict() use the indices or names of the parameters"
            )
        return {key: _map_tensors(item, function, f"{path}/{key}") for key, item in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        raise ConfigError(
            f"cannot save {path}, because this {type(value).__name__} would be a plain tuple after "
            "resuming; let state_dict() convert it to a dict"
        )
    if isinstance(value, list | tuple):
        items = [_map_tensors(item, function, f"{path}/{index}") for index, item in enumerate(value)]
        if isinstance(value, tuple):
            return tuple(items)
        return items
    return value


def _locate_shards(optimizer: Optimizer, state_dict: Any, name: str) -> list[int | None]:
    """For each tensor, returns the index of a parameter that is sharded like it, or None if it is whole.

    A checkpoint holds only the local part of a DTensor, such as Adam's moments under FSDP2.
    """
    layouts = {}
    for index, parameter in enumerate(parameters_of(optimizer)):
        if is_sharded(parameter):
            layouts[sharding_of(parameter)] = index
    shards: list[int | None] = []

    def locate(tensor: Tensor) -> None:
        if not is_sharded(tensor):
            shards.append(None)
        elif sharding_of(tensor) in layouts:
            shards.append(layouts[sharding_of(tensor)])
        else:
            raise ConfigError(
                f"cannot save {name}, because it has a DTensor of shape {list(tensor.shape)} that is sharded "
                "like none of its parameters; use another optimizer, or replicate the model within the node"
            )

    _map_tensors(state_dict, locate, name)
    return shards


def _restore_shards(optimizer: Optimizer, state_dict: Any, shards: list[int | None]) -> Any:
    """Turns the tensors that ``_locate_shards()`` has found back into DTensors."""
    if all(index is None for index in shards):
        return state_dict
    parameters, indices = parameters_of(optimizer), iter(shards)

    def restore(tensor: Tensor | PackedTensor) -> Tensor | PackedTensor:
        index = next(indices)
        if isinstance(tensor, PackedTensor):  # it will be sharded like the tensor that it replaces
            return tensor
        if index is None or is_sharded(tensor):  # Gossip.state_dict() keeps DTensors as they are
            return tensor
        return shard_like(parameters[index], tensor.to(parameters[index].device))

    return _map_tensors(state_dict, restore, type(optimizer).__name__)
