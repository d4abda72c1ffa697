"""Keeps loaded state from choosing an optimizer's kernels, or the form of the tensors that they get.

A state dict may have any structure, and an optimizer may be nested in others. The checks therefore examine
``param_groups`` and ``state`` after loading, which only moves and converts tensors, and before any step.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Adam, AdamW, Optimizer

from .._comm.forms import UNCHECKED, Forms, Kept, is_scalar
from .._comm.serialization import MalformedError
from .._comm.tensors import is_dense, is_sharded, local, sharding_of
from .._core import has_foreign_members
from .._optim.held_objects import load_into, state_of
from .._optim.hyperparameters import IMPLEMENTATION_OPTIONS, argument_names
from .._optim.optimizers import is_built_in, nested_optimizers, parameters_of
from .._runtime.classes import is_instance

# PyTorch's optimizers with fused kernels, and their state that has one element per weight.
_FUSABLE = SGD, Adagrad, Adam, AdamW
_FUSED_STATE = {"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum"}


def load_foreign(owner: Any, state: Any, name: str, forms: Forms) -> None:
    """Loads another member's state dict into an optimizer or a registered object.

    Raises:
        MalformedError: The state does not have the form that the owner's own would have.
    """
    state = forms.conform(state, _own_state_dict(owner), name)
    with keeping_form(owner, forms):
        load_into(owner, state)


@contextlib.contextmanager
def keeping_form(owner: Any, forms: Forms | None) -> Iterator[None]:
    """Checks what the block loads into ``owner``, or into the optimizers inside it.

    They keep their implementation options, such as ``fused``, which depend on the machine. After an error
    they get their earlier state back, so that the checkpoint of a failing process has nothing unchecked.

    Args:
        owner: Any object.
        forms: For state from another member of an invited job, and None for the user's own.

    Raises:
        MalformedError: The loaded state does not fit an optimizer.
    """
    snapshots = [_Snapshot(optimizer) for optimizer in optimizers_in(owner)]
    try:
        yield
        for snapshot in snapshots:
            snapshot.keep_implementation()
            if forms:
                snapshot.conform_groups()
                snapshot.conform_state(forms)
            _check_fused_shapes(snapshot.optimizer)
    except BaseException:
        for snapshot in snapshots:
            snapshot.restore()
        raise


def optimizers_in(owner: Any) -> list[Optimizer]:
    """Like ``nested_optimizers()``, without wrappers whose groups and state refer to another optimizer."""
    found = [item for item in nested_optimizers(owner) if isinstance(item, Optimizer)]
    return [optimizer for optimizer in found if {"param_groups", "state"} <= vars(optimizer).keys()]


def _own_state_dict(owner: Any) -> Any:
    """Returns the owner's state dict, in which the parts that ``keeping_form()`` checks are ``UNCHECKED``."""
    packed_groups: list[Any] = []

    def record(_: Optimizer, state_dict: dict[str, Any]) -> None:
        packed_groups.append(state_dict.get("param_groups"))

    def mark(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [mark(item) for item in value]
        if not isinstance(value, Mapping):
            return value
        marked = {key: mark(item) for key, item in value.items()}
        if "param_groups" in value and any(value["param_groups"] is groups for groups in packed_groups):
            marked.update(state=UNCHECKED, param_groups=UNCHECKED)
        elif isinstance(marked.get("param_groups"), list):  # the optimizer is hidden deeper in the owner
            marked["param_groups"] = [_keep_structure(group) for group in marked["param_groups"]]
        return marked

    with contextlib.ExitStack() as hooks:
        for optimizer in optimizers_in(owner):
            if hasattr(optimizer, "_optimizer_state_dict_post_hooks"):  # not all call Optimizer.__init__()
                hooks.enter_context(optimizer.register_state_dict_post_hook(record))
        return mark(state_of(owner))


def _keep_structure(group: Any) -> Any:
    """Keeps the entries of a saved group that select the kernels, and assign each state to a parameter."""
    if not isinstance(group, Mapping):
        return group
    kept = {key: Kept(group[key]) for key in ("params", *IMPLEMENTATION_OPTIONS) if key in group}
    return {**group, **kept}


class _Snapshot:
    """An optimizer's groups and state before loading. The tensors are not copies."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        self._name = type(optimizer).__name__
        self._groups = [dict(group) for group in optimizer.param_groups]
        self._state = {
            key: dict(value) if isinstance(value, dict) else value for key, value in optimizer.state.items()
        }

    def restore(self) -> None:
        self.optimizer.param_groups[:] = self._groups
        self.optimizer.state.clear()
        self.optimizer.state.update(self._state)

    def keep_implementation(self) -> None:
        for group, own in zip(self.optimizer.param_groups, self._groups, strict=False):
            changed = [key for key in IMPLEMENTATION_OPTIONS if group.get(key) is not own.get(key)]
            for key in changed:
                group.pop(key, None)
                if key in own:
                    group[key] = own[key]
            if changed:
                self._move_step_counts(group)

    def _move_step_counts(self, group: dict[str, Any]) -> None:
        """``load_state_dict()`` has placed them for the options of the process that saved them."""
        for parameter in group["params"]:
            state = self.optimizer.state.get(parameter)
            if not (isinstance(state, dict) and isinstance(state.get("step"), Tensor)):
                continue
            if group.get("fused") or group.get("capturable"):
                state["step"] = state["step"].to(parameter.device, torch.float32)
            else:
                state["step"] = state["step"].cpu()

    def conform_groups(self) -> None:
        """The sender may change numbers, as schedulers do, but not the arguments that select a variant."""
        if len(self.optimizer.param_groups) != len(self._groups):
            raise MalformedError(f"another member's {self._name} has other parameter groups")
        arguments = argument_names(self.optimizer)
        for group, own in zip(self.optimizer.param_groups, self._groups, strict=True):
            for key in (group.keys() | own.keys()) - {"params"}:
                value, own_value = group.get(key, own.get(key)), own.get(key)
                if isinstance(own_value, int | float) and isinstance(value, Tensor) and is_scalar(value):
                    value = value.item()
                group[key] = value = Forms().conform(value, own_value, f"{self._name}.{key}", is_scalar)
                if key in arguments and not _is_same_variant(value, own_value):
                    raise MalformedError(
                        f"another member's {self._name} has {key}={value!r:.80}, but this machine's has "
                        f"{own_value!r}; create the same optimizer on all machines"
                    )

    def conform_state(self, forms: Forms) -> None:
        state = self.optimizer.state
        parameters = set(parameters_of(self.optimizer))
        for key in state.keys() - parameters:  # values that belong to no parameter
            state[key] = forms.conform(state[key], self._state.get(key), f"{self._name}.{key}", is_scalar)
        for group_index, group in enumerate(self.optimizer.param_groups):
            for index, parameter in enumerate(group["params"]):
                loaded, own = state.get(parameter, {}), self._state.get(parameter, {})
                if not (isinstance(loaded, dict) and isinstance(own, dict)):  # it may have any structure
                    implied = functools.partial(_is_implied, self.optimizer, group, parameter, None)
                    state[parameter] = forms.conform(loaded, self._state.get(parameter), self._name, implied)
                    continue
                # Without a state, the first step creates one. A scheduler leaves its optimizer's as it was.
                if not loaded or _is_unchanged(loaded, own):
                    continue
                quantized = _quantized_state(self.optimizer, group_index, index)
                if quantized is not None:
                    self._conform_exactly(loaded, quantized)
                    continue
                for key, value in loaded.items():
                    implied = functools.partial(_is_implied, self.optimizer, group, parameter, key)
                    loaded[key] = forms.conform(value, own.get(key), f"{self._name}.{key}", implied)

    def _conform_exactly(self, loaded: dict[Any, Any], own: Mapping[Any, Any]) -> None:
        """Which keys a state has also selects kernels, and ``resizable`` does not apply."""
        if loaded.keys() != own.keys():
            raise MalformedError(
                f"another member's {self._name} has the state {list(loaded)!r:.200}, but this machine's "
                f"would have {list(own)}; create the same optimizer on all machines"
            )
        for key, value in own.items():
            loaded[key] = Forms().conform(loaded[key], value, f"{self._name}.{key}")


def _quantized_state(optimizer: Any, group_index: int, index: int) -> Mapping[Any, Any] | None:
    """Returns the state that bitsandbytes or torchao would create for a parameter, and None for others."""
    if is_instance(optimizer, "bitsandbytes.optim.optimizer.Optimizer8bit"):
        return _initial_bitsandbytes_state(optimizer, group_index, index)
    if not is_instance(optimizer, "torchao.optim.adam._AdamBase"):
        return None
    group = optimizer.param_groups[group_index]
    is_signed = {"exp_avg": True, "exp_avg_sq": False}
    if group["amsgrad"]:
        is_signed["max_exp_avg_sq"] = False
    moments = {
        key: optimizer._new_buffer(group["params"][index], signed) for key, signed in is_signed.items()
    }
    return {"step": torch.tensor(0.0), **moments}


def _is_unchanged(state: Mapping[Any, Any], earlier: Mapping[Any, Any]) -> bool:
    return state.keys() == earlier.keys() and all(state[key] is earlier[key] for key in state)


def _initial_bitsandbytes_state(optimizer: Any, group_index: int, index: int) -> Mapping[Any, Any]:
    """Returns the state that a parameter's first step would create. The kernels get bare pointers to it."""
    group = optimizer.param_groups[group_index]
    parameter = group["params"][index]
    if not optimizer.initialized:  # modules can ask for another precision than the optimizer's
        optimizer.check_overrides()
    loaded, is_paged = optimizer.state.pop(parameter), optimizer.is_paged
    optimizer.is_paged = False  # paged memory is never freed
    try:
        optimizer.init_state(group, parameter, group_index, index)
        return dict(optimizer.state[parameter])
    finally:
        optimizer.state[parameter], optimizer.is_paged = loaded, is_paged


def _is_same_variant(value: Any, own: Any) -> bool:
    """Returns whether two values of a constructor's argument differ at most in their numbers."""
    if isinstance(own, bool | str | torch.dtype):
        return bool(value == own)
    if isinstance(own, list | tuple):
        return value is not None and len(value) == len(own) and all(map(_is_same_variant, value, own))
    if own is None:  # a schedule may set a rate that the constructor has left open
        return value is None or isinstance(value, int | float)
    return value is not None


def _is_implied(
    optimizer: Optimizer, group: Mapping[str, Any], parameter: Tensor, key: Any, tensor: Tensor
) -> bool:
    """Returns whether a tensor can be a parameter's state, although this process has none to compare."""
    if key == "step":
        return is_scalar(tensor)
    shape = local(parameter).shape
    if not is_dense(tensor):  # the momentum of sparse gradients
        return (
            tensor.is_sparse and tensor.shape == shape and type(optimizer) is SGD and not group.get("fused")
        )
    has_shape = sharding_of(tensor) == sharding_of(parameter) and local(tensor).shape == shape
    if has_shape and tensor.dtype in (parameter.dtype, torch.promote_types(parameter.dtype, torch.float32)):
        return True
    # Apart from the fused kernels, the optimizers that Gossamer describes use operators that check their
    # arguments. Some keep scalars, or factors such as Adafactor's. Any other might have its own kernels.
    is_factor = set(tensor.shape) <= {1, *shape} and tensor.dim() <= max(len(shape), 2)
    is_plain = tensor.is_floating_point() and not is_sharded(tensor)
    return is_factor and is_plain and is_built_in(optimizer) and not _is_fusable(optimizer, key)


def _is_fusable(optimizer: Optimizer, key: Any) -> bool:
    return isinstance(optimizer, _FUSABLE) and key in _FUSED_STATE


def _check_fused_shapes(optimizer: Optimizer) -> None:
    """Also covers the user's own checkpoints, whose parameters may be in another order, and ``resizable``."""
    if not isinstance(optimizer, _FUSABLE):
        return
    # A subclass with its own step() may use other shapes, but it may also call the fused kernels.
    if not (has_foreign_members() or is_built_in(optimizer)):
        return
    for parameter in parameters_of(optimizer):
        state = optimizer.state.get(parameter, {})
        for key in state.keys() & _FUSED_STATE:
            if isinstance(state[key], Tensor) and local(state[key]).shape != local(parameter).shape:
                raise MalformedError(
                    f"the loaded '{key}' of {type(optimizer).__name__} has the shape {list(state[key].shape)}"
                    f", but its parameter has {list(parameter.shape)}; pass the same parameters, in the same "
                    "order, as the process that saved it"
                )
