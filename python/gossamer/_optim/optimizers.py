"""The table that tells the learning-rate multiplier and the mixing how each optimizer class behaves."""

import dataclasses
import functools
import inspect
import math
from collections.abc import Callable, Mapping
from typing import Any, Literal

from torch import Tensor
from torch.optim import Optimizer

from .._comm.tensors import local
from .._core import Normalization
from .._runtime.classes import is_instance, loaded_class
from .._runtime.errors import ConfigError

Group = Mapping[str, Any]
WeightDecay = Literal["decoupled", "proportional", "corrected", "independent", "coupled"]

# The decay per step is proportional to this power of the learning rate.
LR_POWERS: dict[WeightDecay, int] = {
    "decoupled": 1,
    "proportional": 1,
    "corrected": 2,
    "independent": 0,
    "coupled": 0,
}

# Subclasses of Optimizer that leave the state and the step to an inner one, and the attribute that holds it.
# PyTorch adds hooks to their step() in the first zero_grad().
_HOOKED_WRAPPERS = {"timm.optim.Lookahead": "_base_optimizer"}

# Their steps are neither proportional to the gradients nor of a fixed size, so no entry can describe them.
_WITHOUT_CORRECTION = ("torch.optim.Adadelta", "torch.optim.Rprop", "timm.optim.MADGRAD")


@dataclasses.dataclass(frozen=True)
class Traits:
    """The arguments of ``register_optimizer()``."""

    adaptive: bool
    weight_decay: WeightDecay | Callable[[Group], WeightDecay] | None = None
    momentum: str | float | None = None
    second_moment: str | float | None = None
    epsilon: str | None = None
    shared_lr: bool = False
    factored: bool = False
    weight_copy: str | None = None
    persistent: bool = True  # whether the momentum carries an update over into the next step
    adam: bool = False  # whether it has Adam's betas and bias correction, and a state of adam_state.py
    nesterov: bool = False  # whether its momentum is Nesterov's even if a group does not say so
    sgd: bool = False  # whether it has the momentum, the dampening and the buffer of torch.optim.SGD
    muon: bool = False  # whether it updates all its parameters as torch.optim.Muon does
    compiled: bool = False  # whether it compiles its step again for each hyperparameter that is not a tensor

    @property
    def normalizes_momentum(self) -> bool:
        """Whether the optimizer normalizes its average of gradients, as Lion and Muon do."""
        return bool(self.adaptive and self.momentum)

    def decay_of(self, group: Group) -> WeightDecay | None:
        """Returns the form of a parameter group's weight decay, or None if it has none."""
        if not group.get("weight_decay"):
            return None
        if callable(self.weight_decay):
            return _check_decay(self.weight_decay(group))
        return _check_decay(self.weight_decay)

    def momentum_of(self, group: Group) -> float:
        """Returns the decay rate of the average of gradients that the optimizer normalizes, or 0."""
        if self.momentum is None:
            return 0.0
        # Lion's mix of two averages has about as much noise as one whose weight is their geometric mean.
        weights = [1 - rate for rate in _rates(self.momentum, group)]
        return 1 - math.pow(math.prod(weights), 1 / len(weights))

    def first_moment_of(self, group: Group) -> float:
        """Returns the decay rate of the average of gradients that Adam divides by its second moment, or 0."""
        rates = _rates(self.second_moment, group)
        if len(rates) > 1:
            return rates[0]
        return 0.0

    def lookahead_of(self, group: Group) -> float:
        """Returns the share of an update that the next one is expected to repeat."""
        return min(max(self.momentum_of(group), self.first_moment_of(group), 0.0), 1.0)

    def accepts_momentum(self, group: Group) -> bool:
        """Returns whether a group can take another momentum for one step, and has only dense gradients."""
        if self.sgd:
            return not any(weight.grad is not None and weight.grad.is_sparse for weight in group["params"])
        return self.muon or (self.adam and "betas" in group and not self.nesterov)

    def second_moment_of(self, group: Group) -> float:
        """Returns the decay rate of the average of squares that the optimizer divides by, or 0."""
        return _rates(self.second_moment, group)[-1]

    def normalization_of(self, group: Group) -> Normalization:
        """Describes an adaptive optimizer to the shadow."""
        epsilon = 0.0
        if self.epsilon:
            epsilon = float(group.get(self.epsilon, 0))
        return Normalization(
            momentum=self.momentum_of(group),
            second_moment=self.second_moment_of(group),
            epsilon=epsilon,
            factored=bool(self.factored),
            adam=self.is_adam(group),
        )

    def is_adam(self, group: Group) -> bool:
        """Returns whether a group divides by ``exp_avg_sq``, and not by its maximum."""
        return self.adam and "betas" in group and not group.get("amsgrad")

    def shrinkage_of(self, group: Group) -> float | None:
        """Returns the share of each weight that a step removes besides its update, if that is known."""
        decay = self.decay_of(group)
        if decay == "decoupled":
            return float(group["lr"]) * float(group["weight_decay"])
        if decay in (None, "coupled"):
            return 0.0
        return None


def _rates(setting: str | float | None, group: Group) -> list[float]:
    """Returns the decay rates for a number, or for the key of a number or a tuple in ``group``."""
    value: Any = setting
    if isinstance(setting, str):
        value = group.get(setting)
    if not isinstance(value, tuple | list):
        value = [value]
    return [float(rate or 0) for rate in value]


def register_optimizer(
    cls: type[Optimizer],
    *,
    adaptive: bool,
    weight_decay: WeightDecay | Callable[[Group], WeightDecay] | None = None,
    momentum: str | float | None = None,
    second_moment: str | float | None = None,
    epsilon: str | None = None,
    shared_lr: bool = False,
    factored: bool = False,
    weight_copy: str | None = None,
    adam: bool = False,
) -> None:
    """Describes an optimizer class, so that it gets the right learning-rate multiplier and can be mixed.

    Most optimizers of PyTorch, Transformers, timm and schedulefree are already registered, as are the Adam
    variants of bitsandbytes and torchao. An entry also covers the subclasses that do not override ``step()``.
    Call this on every peer, before the first step::

        gossamer.register_optimizer(MyAdamW, adaptive=True, weight_decay="decoupled", adam=True)

    A key applies only to the parameter groups that have it, so one call describes a class that has groups
    for Muon and groups for AdamW.

    Args:
        cls: A subclass of ``torch.optim.Optimizer``.
        adaptive: Whether the size of a step is independent of the size of the gradients, as with Adam, Lion
            and Muon. Others, such as SGD, need no multiplier, and take only ``momentum`` and ``weight_copy``.
        weight_decay: Required if ``adaptive``. How a step uses ``group["weight_decay"]``, or a function that
            returns this for a parameter group. ``"decoupled"`` multiplies the weights by
            ``1 - lr * weight_decay`` (AdamW). ``"proportional"`` is any other decay that is proportional to
            the learning rate (LAMB), and ``"corrected"`` one that is proportional to its square (AdamC).
            ``"independent"`` does not depend on the learning rate. ``"coupled"`` is added to the gradient
            (Adam).
        momentum: For an optimizer that is not adaptive, or that normalizes its momentum, as Lion and Muon do:
            the momentum, or its key in a parameter group. The key may hold Lion's pair of ``"betas"``.
            Delayed gossip predicts the next update from it, or from the first of Adam's ``"betas"``.
        second_moment: For an optimizer that divides by a moving average of squared gradients, as Adam and
            RMSprop do: its decay rate, or the key of that rate. Of a tuple such as ``"betas"``, the last
            counts.
        epsilon: The key of a constant that is added to that divisor, such as ``"eps"``.
        shared_lr: Whether all parameter groups must have the same learning rate, as with Prodigy.
        factored: Whether the elements of a matrix share the average of squared gradients, as with Adafactor.
        weight_copy: The key in ``optimizer.state[parameter]`` of a second set of weights from which steps
            continue, such as master weights. Mixing and averaging then apply to it too. If the optimizer also
            has an ``eval()`` method, as schedule-free ones do, ``finish()`` calls it.
        adam: Whether the groups that have ``"betas"`` work as in ``torch.optim.Adam``: each step reads the
            betas and ``"eps"`` from the group, corrects the bias, and keeps ``"step"`` and ``"exp_avg_sq"``
            in the state. This implies ``second_moment`` and ``epsilon``. Only such groups get a longer
            memory, shared second moments, and the momentum that suits fragments.

    Raises:
        ConfigError: An argument is invalid, missing or without effect.
    """
    if not (isinstance(cls, type) and issubclass(cls, Optimizer)):
        raise ConfigError(f"cls must be a subclass of torch.optim.Optimizer, got {cls!r:.80}")
    if adam:
        if second_moment not in (None, "betas"):
            raise ConfigError(f"adam=True implies second_moment='betas', got {second_moment!r}")
        second_moment = "betas"
        epsilon = epsilon or "eps"
    traits = Traits(
        adaptive, weight_decay, momentum, second_moment, epsilon, shared_lr, factored, weight_copy, adam=adam
    )
    if not adaptive and traits != Traits(adaptive=False, momentum=momentum, weight_copy=weight_copy):
        raise ConfigError("the other arguments only apply with adaptive=True")
    if adaptive and not callable(weight_decay):
        _check_decay(weight_decay)
    for rate in momentum, second_moment:
        if not (rate is None or isinstance(rate, str) or 0 <= rate <= 1):
            raise ConfigError(f"momentum and second_moment must be keys or numbers from 0 to 1, got {rate!r}")
    _registered[cls] = traits
    _entry_of.cache_clear()


def example_registration(optimizer: Optimizer) -> str:
    """Returns a call of ``register_optimizer()`` for a message, with keys that the parameter groups have."""
    keys = {key for group in optimizer.param_groups for key in group}
    arguments = [type(optimizer).__name__, "adaptive=True", "weight_decay='decoupled'"]
    if "momentum" in keys:
        arguments.append("momentum='momentum'")
    elif "betas" in keys and "eps" not in keys:  # as in Lion, which divides by nothing
        arguments.append("momentum='betas'")
    if {"betas", "eps"} <= keys:
        arguments += ["second_moment='betas'", "epsilon='eps'"]
    return f"gossamer.register_optimizer({', '.join(arguments)})"


def traits_of(optimizer: Optimizer) -> Traits | None:
    """Returns the entry of the optimizer's class or of a base class with the same ``step()``, if any.

    Raises:
        ConfigError: The entry names a hyperparameter that the optimizer does not have.
    """
    kind: Any = type(optimizer)
    traits = _entry_of(kind, kind.step)
    if traits and _registered:  # only the script's entries can be mistaken
        for key in traits.momentum, traits.second_moment, traits.epsilon:
            if isinstance(key, str) and not any(key in group for group in optimizer.param_groups):
                raise ConfigError(
                    f"the parameter groups of {kind.__name__} have no key '{key}'; correct the "
                    "arguments of gossamer.register_optimizer()"
                )
    return traits


@functools.lru_cache(maxsize=64)
def _entry_of(kind: Any, step: Any) -> Traits | None:
    for base in kind.__mro__:
        traits = _registered.get(base) or _built_in(base)
        if traits:
            # PyTorch wraps step() in each class that it instantiates.
            if inspect.unwrap(step) is inspect.unwrap(base.step):
                return traits
            return None
    return None


def is_built_in(optimizer: Optimizer) -> bool:
    """Returns whether the optimizer's entry comes with Gossamer, and is neither absent nor the script's."""
    traits = traits_of(optimizer)
    return traits is not None and not any(traits is entry for entry in _registered.values())


def has_no_known_correction(optimizer: Optimizer) -> bool:
    """Returns whether the optimizer is left out of the table because the multiplier does not fit it."""
    return any(is_instance(optimizer, path) for path in _WITHOUT_CORRECTION)


def weight_copies_of(optimizer: Optimizer) -> dict[Tensor, Tensor]:
    """Returns the ``weight_copy`` of each parameter that has one.

    Raises:
        ConfigError: The state under that key does not have the form of the weights.
    """
    traits = traits_of(optimizer)
    if not (traits and traits.weight_copy):
        return {}
    copies = {}
    for parameter in parameters_of(optimizer):
        copy = optimizer.state.get(parameter, {}).get(traits.weight_copy)
        if copy is None:
            continue
        if not (isinstance(copy, Tensor) and copy.is_floating_point() and copy.shape == parameter.shape):
            raise ConfigError(
                f"the state '{traits.weight_copy}' of {type(optimizer).__name__} is not a floating-point "
                "copy of the weights; correct the arguments of gossamer.register_optimizer()"
            )
        if local(copy).data_ptr() != local(parameter).data_ptr():  # float() does not copy a float32 tensor
            copies[parameter] = copy
    return copies


def is_hooked_wrapper(optimizer: object) -> bool:
    """Returns whether ``step()`` may run hooks although an inner optimizer has the state and steps."""
    kind: Any = type(optimizer)
    return _is_hooked_wrapper_class(kind)


@functools.lru_cache(maxsize=64)
def _is_hooked_wrapper_class(kind: type) -> bool:
    """The answer cannot change, because a library is loaded before any subclass of its classes exists."""
    wrappers = filter(None, map(loaded_class, _HOOKED_WRAPPERS))
    return issubclass(kind, tuple(wrappers))


def unwrap_optimizers(optimizer: Any) -> list[Optimizer]:
    """Returns the optimizer itself, or those inside a wrapper whose ``step()`` has no hooks, as Accelerate's.

    Raises:
        TypeError: The object neither is nor has an optimizer.
    """
    for name, attribute in _HOOKED_WRAPPERS.items():
        if is_instance(optimizer, name):
            return unwrap_optimizers(getattr(optimizer, attribute))
    if isinstance(optimizer, Optimizer) and getattr(type(optimizer).step, "hooked", False):
        return [optimizer]
    inner = getattr(optimizer, "optimizer", None)
    if isinstance(inner, Optimizer):
        return unwrap_optimizers(inner)
    parts = _held_optimizers(optimizer)
    if not parts:
        raise TypeError(
            f"expected a torch.optim.Optimizer, got {type(optimizer).__name__}; if it wraps one, pass that "
            "instead"
        )
    return _unwrap_all(parts)


def _unwrap_all(optimizers: list[Optimizer]) -> list[Optimizer]:
    found = []
    for optimizer in optimizers:
        found += unwrap_optimizers(optimizer)
    return found


def parts_of(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers to which a container leaves all its parameters, or nothing for any other."""
    if traits_of(optimizer):  # the entry describes the whole update, however it comes about
        return []
    parts = _unwrap_all(_held_optimizers(optimizer))
    covered = {parameter for part in parts for parameter in parameters_of(part)}
    if optimizer in parts or not covered.issuperset(parameters_of(optimizer)):
        return []
    return parts


def nested_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizer and all those inside it, at any depth."""
    found = [optimizer]
    for owner in found:  # also visits those that the loop appends
        found += [held for held in _held_optimizers(owner) if held not in found]
    return found


def _held_optimizers(owner: object) -> list[Optimizer]:
    """Returns the optimizers that are attributes of an object, or in lists, tuples or dicts that are."""
    found: list[Optimizer] = []
    for value in getattr(owner, "__dict__", {}).values():
        candidates = [value]
        if isinstance(value, Mapping):
            candidates = list(value.values())
        elif isinstance(value, list | tuple):
            candidates = list(value)
        for candidate in candidates:
            if isinstance(candidate, Optimizer) and candidate not in found:
                found.append(candidate)
    return found


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Returns an optimizer's parameters in the order that its ``state_dict()`` uses."""
    parameters: list[Tensor] = []
    for group in optimizer.param_groups:
        parameters += group["params"]
    return parameters


def _check_decay(value: Any) -> WeightDecay:
    if value not in LR_POWERS:
        raise ConfigError(f"weight_decay must be one of {', '.join(map(repr, LR_POWERS))}, got {value!r}")
    return value


def _built_in(kind: type) -> Traits | None:
    return next((traits for path, traits in _BUILT_IN.items() if loaded_class(path) is kind), None)


def _decoupled_if(flag: str, otherwise: WeightDecay = "coupled") -> Callable[[Group], WeightDecay]:
    def decay_of(group: Group) -> WeightDecay:
        if group.get(flag):
            return _timm_decoupled(group)
        return otherwise

    return decay_of


def _timm_decoupled(group: Group) -> WeightDecay:
    return "corrected" if group.get("corrected_weight_decay") else "decoupled"


def _adafactor_decay(group: Group) -> WeightDecay:
    return "proportional" if group["scale_parameter"] else "decoupled"


def _big_vision_decay(group: Group) -> WeightDecay:
    if group["unscaled_wd"]:
        return "proportional" if group.get("corrected_weight_decay") else "independent"
    return _timm_decoupled(group)


def _adabelief_decay(group: Group) -> WeightDecay:
    if not group["decoupled_decay"]:
        return "coupled"
    return "independent" if group["fixed_decay"] else "decoupled"


_registered: dict[type, Traits] = {}

_PLAIN = Traits(adaptive=False)
_adaptive = functools.partial(Traits, True)
_adam = functools.partial(Traits, True, second_moment="betas", epsilon="eps")
_ADAMW = _adam("decoupled", adam=True)
_torchao = functools.partial(_adam, adam=True, compiled=True)
_HEAVY_BALL = Traits(adaptive=False, momentum="momentum")
# Its betas interpolate between two sets of weights, and do not smooth the updates.
_SCHEDULE_FREE = _adam("decoupled", weight_copy="z", persistent=False)
_adafactor = functools.partial(Traits, True, second_moment=0.99, factored=True)

# By import path. Entries are resolved to classes, and only in libraries that the script has imported.
_BUILT_IN: dict[str, Traits] = {
    "torch.optim.ASGD": _PLAIN,
    "torch.optim.Adafactor": _adafactor("decoupled"),
    "torch.optim.Adagrad": _adaptive("coupled", second_moment=1, epsilon="eps"),
    "torch.optim.Adam": _adam(_decoupled_if("decoupled_weight_decay"), adam=True),
    "torch.optim.AdamW": _ADAMW,
    "torch.optim.Adamax": _adam("coupled"),
    "torch.optim.LBFGS": Traits(adaptive=False, persistent=False),
    "torch.optim.Muon": _adaptive("decoupled", momentum="momentum", muon=True),
    "torch.optim.NAdam": _adam(_decoupled_if("decoupled_weight_decay"), adam=True, nesterov=True),
    "torch.optim.RAdam": _adam(_decoupled_if("decoupled_weight_decay")),
    "torch.optim.RMSprop": _adam("coupled", second_moment="alpha"),
    "torch.optim.SGD": dataclasses.replace(_HEAVY_BALL, sgd=True),
    "torch.optim.SparseAdam": _adam("coupled", persistent=False),  # a row moves only when it is used
    "torchao.optim.Adam4bit": _torchao("coupled"),
    "torchao.optim.Adam8bit": _torchao("coupled"),
    "torchao.optim.AdamFp8": _torchao("coupled"),
    "torchao.optim.AdamW4bit": _torchao("decoupled"),
    "torchao.optim.AdamW8bit": _torchao("decoupled"),
    "torchao.optim.AdamWFp8": _torchao("decoupled"),
    "torchao.optim._AdamW": _torchao("decoupled"),
    # The Adam of bitsandbytes decouples the weight decay too.
    "bitsandbytes.optim.Adam": _ADAMW,
    "bitsandbytes.optim.Adam8bit": _ADAMW,
    "bitsandbytes.optim.Adam32bit": _ADAMW,
    "bitsandbytes.optim.AdamW": _ADAMW,
    "bitsandbytes.optim.AdamW8bit": _ADAMW,
    "bitsandbytes.optim.AdamW32bit": _ADAMW,
    "bitsandbytes.optim.PagedAdam": _ADAMW,
    "bitsandbytes.optim.PagedAdam8bit": _ADAMW,
    "bitsandbytes.optim.PagedAdam32bit": _ADAMW,
    "bitsandbytes.optim.PagedAdamW": _ADAMW,
    "bitsandbytes.optim.PagedAdamW8bit": _ADAMW,
    "bitsandbytes.optim.PagedAdamW32bit": _ADAMW,
    "schedulefree.AdamWScheduleFree": _SCHEDULE_FREE,
    "schedulefree.AdamWScheduleFreeClosure": _SCHEDULE_FREE,
    "schedulefree.AdamWScheduleFreePaper": _SCHEDULE_FREE,
    "schedulefree.RAdamScheduleFree": _SCHEDULE_FREE,
    "schedulefree.RAdamScheduleFreeClosure": _SCHEDULE_FREE,
    "schedulefree.SGDScheduleFree": Traits(adaptive=False, weight_copy="z", persistent=False),
    "schedulefree.SGDScheduleFreeClosure": Traits(adaptive=False, weight_copy="z", persistent=False),
    "transformers.optimization.Adafactor": _adafactor(_adafactor_decay),
    "timm.optim.AdaBelief": _adam(_adabelief_decay),
    "timm.optim.Adafactor": _adafactor(_adafactor_decay),
    "timm.optim.AdafactorBigVision": _adafactor(_big_vision_decay),
    "timm.optim.Adahessian": _adam("decoupled"),
    "timm.optim.AdamP": _adam("decoupled"),
    "timm.optim.AdamWLegacy": _adam(_timm_decoupled),
    "timm.optim.Adan": _adam("decoupled", nesterov=True),
    "timm.optim.Adopt": _adam(_decoupled_if("decoupled")),
    "timm.optim.LaProp": _adam(_timm_decoupled),
    "timm.optim.Lamb": _adaptive(
        _decoupled_if("decoupled_decay", "proportional"), momentum=0.9, epsilon="eps"
    ),
    "timm.optim.Lars": _HEAVY_BALL,
    "timm.optim.Lion": _adaptive(_timm_decoupled, momentum="betas"),
    "timm.optim.Mars": _adam("decoupled"),
    "timm.optim.Muon": _adaptive("decoupled", momentum="momentum", epsilon="eps"),
    "timm.optim.NAdamLegacy": _adam("coupled", nesterov=True),
    "timm.optim.NAdamW": _adam(_timm_decoupled, nesterov=True),
    "timm.optim.NvNovoGrad": _adam(_decoupled_if("decoupled_decay", "proportional")),
    "timm.optim.RAdamLegacy": _adam("decoupled"),
    "timm.optim.RMSpropTF": _adam(_decoupled_if("decoupled_decay"), second_moment="alpha"),
    "timm.optim.SGDP": _HEAVY_BALL,
    "timm.optim.SGDW": _HEAVY_BALL,
    "timm.optim.kron.Kron": _adaptive(_decoupled_if("decoupled_decay", "proportional"), momentum="momentum"),
}
