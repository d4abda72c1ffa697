"""Determines how an optimizer's weight decay depends on its learning rate."""

import contextlib
import copy
import functools
import inspect
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

# Enough for RAdam to start normalizing (step 6), and not a multiple of Lookahead's period (5 or 6).
_PROBE_STEPS = 11
_PROBE_LR, _PROBE_DECAY = 2**-7, 2**-3


class WeightDecay(NamedTuple):
    """How a parameter group decays.

    Attributes:
        lr_power: The decay per step is proportional to this power of the learning rate: 1 for AdamW, 2 for
            AdamC, and 0 if it is independent of the rate or, as in Adam, part of the gradient.
        like_adamw: Whether each step multiplies the weights by exactly ``1 - lr * weight_decay``.
    """

    lr_power: int = 0
    like_adamw: bool = False


def find_weight_decays(optimizer: Optimizer, indices: list[int]) -> dict[int, WeightDecay] | None:
    """Returns how these groups of an adaptive optimizer decay, or None if that cannot be determined.

    Third-party optimizers have no common flag for this, so scratch instances take a few steps.
    """
    if _keeps_decay_elsewhere(optimizer):
        return None
    by_flags: dict[frozenset[tuple[str, Any]], WeightDecay] = {}
    decays = {}
    for index in indices:
        group = optimizer.param_groups[index]
        flags = frozenset(item for item in group.items() if isinstance(item[1], bool | str | None))
        if (decay := by_flags.get(flags) or _find(optimizer, group)) is None:
            return None
        decays[index] = by_flags[flags] = decay
    return decays


def _find(optimizer: Optimizer, group: dict[str, Any]) -> WeightDecay | None:
    for kind in type(optimizer).__mro__:
        if kind is not Optimizer and kind.__module__.startswith("torch.optim."):
            decoupled = group.get("decoupled_weight_decay", kind.__name__ in ("AdamW", "Adafactor", "Muon"))
            return WeightDecay(1, True) if decoupled else WeightDecay()
        if _may_change_decay(kind):
            break
    return _probe(optimizer, group)


def _may_change_decay(kind: type) -> bool:
    """Returns False for a subclass that only wraps ``step()``. It is not probed, as it may have side effects."""
    for name, method in vars(kind).items():
        if name != "__init__" and inspect.isfunction(method) and not _is_from_torch(method):
            words = _words_of(method, set())
            if "weight_decay" in words or (name == "step" and "step" not in words):
                return True
    return False


def _words_of(function: Any, visited: set[Any]) -> set[Any]:
    """Returns the names and constants in a function, and in the global functions that it refers to."""
    function, words = inspect.unwrap(function), set[Any]()
    if function in visited or not inspect.isfunction(function) or _is_from_torch(function):
        return words
    visited.add(function)
    codes = [function.__code__]
    for code in codes:
        words.update(code.co_names, code.co_consts)
        codes += filter(inspect.iscode, code.co_consts)
    helpers = [function.__globals__.get(word) for word in words]
    return words.union(*(_words_of(helper, visited) for helper in helpers if inspect.isfunction(helper)))


def _is_from_torch(value: Any) -> bool:
    return (value.__module__ or "").startswith("torch.")


def _keeps_decay_elsewhere(optimizer: Optimizer) -> bool:
    """Returns whether the decay is stored where the multiplier cannot compensate for it."""
    if any(group.get("weight_decay") for group in optimizer.param_groups):
        return False
    values = [
        place.get(key)
        for place in (vars(optimizer), *optimizer.param_groups)
        for key in ("weight_decay", "wd")
    ]
    return any(isinstance(value, float) and value != 0 for value in values)


def _probe(optimizer: Optimizer, group: dict[str, Any]) -> WeightDecay | None:
    # The first steps of Prodigy are below the precision of float32, but some optimizers accept nothing else.
    for dtype in torch.float64, torch.float32:
        weight = torch.linspace(0.25, 2, 16, dtype=dtype, device=group["params"][0].device)
        weight = weight.view(4, 4) + torch.eye(4, dtype=dtype, device=weight.device)  # has full rank
        with contextlib.suppress(Exception):
            return _classify(functools.partial(_last_step, optimizer, group, weight), weight)
    return None


def _classify(step: Callable[..., Tensor], weight: Tensor) -> WeightDecay | None:
    def measure(lr: float) -> tuple[Tensor, Tensor, float]:
        # Two non-zero values are compared because LAMB, for example, uses another rule without decay.
        weak, strong = step(lr, _PROBE_DECAY), step(lr, 2 * _PROBE_DECAY)
        decay = weak - strong
        return strong, decay, float(decay.norm() / (weak + decay).norm())

    update, decay, share = measure(_PROBE_LR)
    # Coupled decay vanishes in the normalization, or has the same effect as adding it to the gradient.
    if (
        share < 1e-3
        or (update - step(_PROBE_LR, _PROBE_DECAY, 1 + _PROBE_DECAY)).norm() < 0.01 * decay.norm()
    ):
        return WeightDecay()
    faster, _, faster_share = measure(2 * _PROBE_LR)
    if torch.equal(faster, update):  # the optimizer derives its own rate, as with Adafactor's relative_step
        return WeightDecay()
    power = 1 + math.log2(faster_share / share)
    like_adamw = torch.allclose(decay, _PROBE_LR * _PROBE_DECAY * weight, rtol=0.05)
    return WeightDecay(round(power), like_adamw) if abs(power - round(power)) < 0.25 else None


def _last_step(
    optimizer: Optimizer, group: dict[str, Any], weight: Tensor, lr: float, decay: float, gain: float = 1
) -> Tensor:
    """Returns the update of a scratch instance that stays at ``weight``, with the gradient ``gain * weight``."""
    kind, parameter = type(optimizer), weight.clone().requires_grad_()
    omitted = "params", "param_names", "initial_lr", "step"
    options = copy.deepcopy({key: value for key, value in group.items() if key not in omitted})
    if options.get("max_lr"):  # some optimizers decay by lr / max_lr
        options["max_lr"] = 0.25
    # Constructors validate their flags against the learning rate, as Adafactor does for relative_step.
    accepted, settings = inspect.signature(kind).parameters, {**vars(optimizer), **options}
    arguments = {name: settings[name] for name in accepted if isinstance(settings.get(name), bool)}
    if "lr" in accepted or any(p.kind is p.VAR_KEYWORD for p in accepted.values()):
        arguments["lr"] = _PROBE_LR
    with torch.random.fork_rng(devices=[]):
        scratch = kind([{**options, "params": [parameter], "lr": lr, "weight_decay": decay}], **arguments)
        for _ in range(_PROBE_STEPS):
            parameter.data, parameter.grad = weight.clone(), gain * weight
            scratch.step()
    return parameter.detach() - weight
