"""Describes the hyperparameters that a script has chosen, to compare them with those of a checkpoint."""

import collections
import inspect
import numbers
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .held_objects import held_schedulers

# An optimizer that contains others has their settings, but not their constructors.
_COMMON_SETTINGS = ("lr", "weight_decay", "betas", "eps", "momentum")
# Constructor arguments that select an optimizer's kernels.
IMPLEMENTATION_OPTIONS = ("foreach", "fused", "capturable", "differentiable")
# Those, and the ones that hold progress.
_NOT_SETTINGS = {"params", "last_epoch", "verbose", *IMPLEMENTATION_OPTIONS}


def hyperparameters(owner: Any) -> dict[str, str]:
    """Returns the numbers, flags and strings among the arguments of an optimizer or scheduler, as text.

    The other entries of their state, such as step counts, change during training. Other objects have none.
    """
    if isinstance(owner, Optimizer):
        return _of_optimizer(owner)
    return _of_scheduler(owner, held_schedulers(owner) if isinstance(owner, LRScheduler) else [])


def _of_scheduler(owner: Any, held: list[LRScheduler]) -> dict[str, str]:
    values = {}
    if isinstance(owner, LRScheduler):
        for name in argument_names(owner):
            text = _format(getattr(owner, name, None))
            if text:
                values[name] = text
    # SequentialLR and ChainedScheduler contain schedulers, as does Accelerate's wrapper.
    parts = list(getattr(owner, "_schedulers", []))
    if hasattr(owner, "scheduler"):
        parts.append(owner.scheduler)
    for part in [*parts, *(each for each in held if each not in parts)]:
        for name, text in _of_scheduler(part, []).items():
            key = f"{type(part).__name__}.{name}"
            if values.get(key):  # several parts have the same class
                text = f"{values[key]}, {text}"
            values[key] = text
    return values


def copy_values(group: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a copy of a parameter group without its parameters."""
    values = {}
    for key, value in group.items():
        if key == "params":
            continue
        if isinstance(value, Tensor):  # schedulers change a learning rate of this type in place
            value = value.clone()
        values[key] = value
    return values


def _of_optimizer(optimizer: Optimizer) -> dict[str, str]:
    # Accelerate's wrapper has the groups of the optimizer inside it, but not its constructor.
    names = [*_COMMON_SETTINGS, *argument_names(getattr(optimizer, "optimizer", optimizer))]
    groups = [_unscheduled(group) for group in optimizer.param_groups]
    values = {}
    for name in names:
        texts = [_format(group.get(name)) for group in groups]
        if any(texts):
            values[name] = ", ".join(filter(None, texts))
    return values


def _unscheduled(group: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a parameter group without the effect of PyTorch's schedulers."""
    values = dict(group)
    if "initial_lr" in group:
        values["lr"] = group["initial_lr"]
    if "max_momentum" in group:  # OneCycleLR and CyclicLR also cycle the momentum
        values.pop("momentum", None)
        values.pop("betas", None)
    return values


def argument_names(owner: Any) -> list[str]:
    """Returns the names of the constructor's settings, and of those that it may pass to base classes."""
    names: list[str] = []
    for kind in type(owner).__mro__:
        constructor = vars(kind).get("__init__")
        if inspect.isfunction(constructor):
            names += inspect.signature(constructor).parameters
    return [name for name in names if name not in _NOT_SETTINGS]


def _format(value: Any) -> str:
    """Returns an empty string for a value that is not a plain setting, such as a function."""
    if isinstance(value, bool | str):
        return str(value)
    if isinstance(value, numbers.Real) or (isinstance(value, Tensor) and value.numel() == 1):
        return f"{float(value):.7g}"  # the precision of a float32 tensor
    if isinstance(value, collections.Counter):  # the milestones of MultiStepLR
        value = sorted(value.elements())
    if isinstance(value, list | tuple):
        items = [_format(item) for item in value]
        if items and all(items):
            return f"({', '.join(items)})"
    return ""
