"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``UpdateRule`` determines the multipliers. This module samples the updates for it, and applies its
settings to the optimizers. See docs/concepts/how-the-default-works.md.
"""

import dataclasses
import math
import warnings
import weakref
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .._core import ScaledUpdate
from .._runtime.errors import ConfigError
from .applied_gradients import MomentUpdate
from .compiled_updates import LateScale, can_scale_afterwards
from .estimator import Estimator, HostCopies, Update
from .optimizer_set import OptimizerSet
from .optimizers import (
    LR_POWERS,
    Traits,
    example_registration,
    has_no_known_correction,
    is_built_in,
    traits_of,
)
from .samples import Sampler


class _Override:
    """Temporarily replaces a hyperparameter of a parameter group."""

    def __init__(self, group: dict[str, Any], key: str, value: Any, scale: float) -> None:
        self.key, self.scale = key, scale
        self._group, self._original, self._value = group, group[key], value
        group[key] = value
        self._version = getattr(value, "_version", None)  # counts in-place changes of a tensor

    def modified(self) -> bool:
        current = self._group[self.key]
        return current is not self._value or getattr(current, "_version", None) != self._version

    def undo(self) -> None:
        self._group[self.key] = self._original


class _Measurement(NamedTuple):
    """One update of the parameter groups that share their settings."""

    scaled: ScaledUpdate
    states: list[Any]  # the optimizer's for each of its parameters, unless the update has yet to create it
    gradients: Tensor  # sampled before the update, which may overwrite them
    is_adam: bool
    # Only for an Adam of the script, whose step() may change the gradients:
    moments: MomentUpdate | None = None
    raw_gradients: Tensor | None = None  # without the weight decay


@dataclasses.dataclass
class _RunningUpdate:
    """What ``LrScale.before_update()`` leaves for ``after_update()``."""

    overrides: list[_Override] = dataclasses.field(default_factory=list)
    measurements: list[_Measurement] = dataclasses.field(default_factory=list)
    late_scales: list[LateScale] = dataclasses.field(default_factory=list)


class LrScale(Estimator):
    """Changes the hyperparameters only during an update, so schedulers and hooks see the script's values.

    Attributes:
        value: The largest multiplier of any parameter group in the last step that used one.
        agreement: The cosine between the peers' mean update and DDP's, once it has been measured.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, copies: HostCopies) -> None:
        self.value = 1.0
        self.agreement: float | None = None
        self._comm = comm
        self._optimizers = optimizers
        self._fixed = comm.rule.fixed_lr_scale  # None if the multiplier is measured
        self._sampler = Sampler(comm)
        self._copies = copies
        self._running: dict[Update, _RunningUpdate] = {}
        self._with_state: set[int] = set()  # the keys for which the optimizer has had a state
        self._disabled: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def validate(self) -> None:
        """Rejects an explicit multiplier that would have no effect on the known optimizers."""
        if self._fixed in (None, 1):
            return
        has_effect = False
        for optimizer in self._optimizers.updaters:
            traits = traits_of(optimizer)
            problem = _why_not_scalable(optimizer, traits, self._comm)
            if problem:
                raise ConfigError(f"lr_scale cannot be applied: {problem[0]}; {problem[1]}")
            if traits and traits.adaptive:
                has_effect = True
        if not has_effect:
            raise ConfigError(
                "lr_scale only applies to adaptive optimizers such as Adam; change the learning rate instead"
            )

    def adapts_to_spikes(self) -> bool:
        """Returns whether an update needs other settings for a spike, even for one that is not clipped."""
        if not self._comm.rule.measures_local_gradients:
            return False
        return any(traits and traits.adam for traits in map(traits_of, self._optimizers.updaters))

    def classify(self, update: Update) -> None:
        """Fills in what all estimators need to know: the update's keys, traits, peers and gradients."""
        nominal = self._comm.rule.nominal_lr_scale
        if nominal == 1 and not self._comm.rule.weighs_updates:
            self.value = 1.0
            return
        if self._comm.rule.measures_local_gradients:
            update.keys = self._optimizers.usage_keys(update.optimizer)
        update.traits = self._adaptive_traits(update.optimizer)
        update.peers = nominal**2
        parameters = self._comm.flat.parameters
        for index in update.keys or self._optimizers.indices(update.optimizer):
            gradient = parameters[index].grad
            if gradient is None:
                continue
            if gradient.is_sparse:
                update.sparse[index] = gradient
            else:
                update.dense[index] = gradient

    def before_update(self, update: Update) -> None:
        """Gives the optimizer the rule's settings, and samples its gradients."""
        traits = update.traits
        if traits is None:
            return
        running = _RunningUpdate()
        self._running[update] = running
        for unit in _scaling_units(update.optimizer, traits):
            keys = self._sampled_keys(update, unit)
            states = self._states(update.optimizer, keys)
            scaled = self._comm.rule.scale(list(keys), list(keys.values()), traits.normalization_of(unit[0]))
            update.scaled.append(scaled)
            if scaled.needs_samples:
                gradients = self._sample_gradients(update, traits, unit[0], list(keys))
                running.measurements.append(_Measurement(scaled, states, gradients, traits.is_adam(unit[0])))
            for group in unit:
                if not (update.is_compiled and can_scale_afterwards(update, traits, group)):
                    running.overrides += _exact_settings(group, traits, scaled)
                elif scaled.lr_scale != 1 or scaled.beta2 is not None:
                    running.overrides += _constant_settings(group, traits, scaled, update.peers)
                    running.late_scales.append(LateScale(update, traits, group, scaled))
                update.scaled_groups.append((group, scaled.lr_scale))
            if (
                scaled.needs_samples
                and keys
                and traits.is_adam(unit[0])
                and not is_built_in(update.optimizer)
            ):
                beta2 = traits.second_moment_of(unit[0])  # that of this update
                running.measurements[-1] = running.measurements[-1]._replace(
                    moments=MomentUpdate.begin(self._sampler, list(keys), states, beta2),
                    raw_gradients=self._read_gradients(list(keys)),
                )

    def _adaptive_traits(self, optimizer: Optimizer) -> Traits | None:
        """Returns the traits of an optimizer that needs a multiplier, and can be given one.

        Raises:
            ConfigError: It is unknown, and may learn many times more slowly than under DDP.
        """
        if optimizer in self._disabled:
            return None
        traits = traits_of(optimizer)
        problem = _why_not_scalable(optimizer, traits, self._comm)
        if problem:
            if traits is None and self._fixed is None and not has_no_known_correction(optimizer):
                raise ConfigError(
                    f"{problem[0]}; {problem[1]}; to run it without corrections, pass lr_scale=1"
                )
            self._disable(optimizer, *problem)
            return None
        if traits and traits.adaptive:
            return traits
        return None

    def _sampled_keys(self, update: Update, unit: list[dict[str, Any]]) -> dict[int, int]:
        """Returns the keys of the parameters whose multipliers are measured, by their index."""
        if self._fixed:
            return {}
        all_keys = update.keys or self._optimizers.usage_keys(update.optimizer)
        indices = self._comm.flat.positions([parameter for group in unit for parameter in group["params"]])
        return {index: all_keys[index] for index in indices if index in update.dense}  # see SparseRowScale

    def _states(self, optimizer: Optimizer, keys: dict[int, int]) -> list[Any]:
        """Returns the optimizer's state of each parameter, and tells the rule if one has disappeared."""
        parameters = self._comm.flat.parameters
        states = list(map(optimizer.state.get, [parameters[index] for index in keys]))
        for key, state in zip(keys.values(), states, strict=True):
            if state:
                self._with_state.add(key)
            elif key in self._with_state:  # the script has cleared the state, or replaced the optimizer
                self._with_state.remove(key)
                self._comm.statistics.forget(key)
        return states

    def _sample_gradients(
        self, update: Update, traits: Traits, group: dict[str, Any], indices: list[int]
    ) -> Tensor:
        """Samples the gradients as the optimizer will see them."""
        gradients = self._sampler.read(indices, [update.dense[index] for index in indices])
        loss_scale = getattr(update.optimizer, "grad_scale", None)
        if loss_scale is not None and indices:
            gradients /= loss_scale.to(gradients.device)
        if traits.decay_of(group) == "coupled":
            weights = self._sampler.read(indices, [self._comm.flat.parameters[index] for index in indices])
            gradients.add_(weights, alpha=float(group["weight_decay"]))
        return gradients

    def _read_gradients(self, indices: list[int]) -> Tensor | None:
        """Samples the gradients as they are, unless the optimizer has removed one."""
        gradients = [self._comm.flat.parameters[index].grad for index in indices]
        if any(gradient is None or gradient.is_sparse for gradient in gradients):
            return None
        return self._sampler.read(indices, gradients)

    def _final_states(self, update: Update, measurement: _Measurement) -> list[Any]:
        if all(measurement.states):
            return measurement.states
        parameters = self._comm.flat.parameters
        return [update.optimizer.state[parameters[index]] for index in measurement.scaled.tensors]

    def _as_applied(self, update: Update, measurement: _Measurement) -> _Measurement:
        """Replaces the gradients by those that the completed update has applied."""
        if measurement.moments is None:
            return measurement
        indices, before = measurement.scaled.tensors, measurement.gradients
        states = self._final_states(update, measurement)
        after = self._read_gradients(indices)
        if after is not None and measurement.raw_gradients is not None:
            after = before + (after - measurement.raw_gradients)  # exactly `before` if nothing has changed
        squares = self._sampler.read_squares(indices, states)
        return measurement._replace(gradients=measurement.moments.applied(before, after, squares, states))

    def _observe(self, update: Update, measurement: _Measurement) -> None:
        """Passes the samples of a completed update to the rule, along with Adam's state."""
        scaled, values = measurement.scaled, measurement.gradients
        indices = scaled.tensors
        steps = None
        if indices and measurement.is_adam:
            states = self._final_states(update, measurement)
            squares = self._sampler.read_squares(indices, states)
            values = torch.cat([values, squares])
            steps = self._copies.start(self._sampler.read_steps(states)).numpy()
        unused = [use.key for use in update.parameters if not use.has_own_gradient]
        self._comm.rule.observe_update(scaled, self._copies.start(values).numpy(), steps, unused)

    def after_update(self, update: Update) -> None:
        """Restores the hyperparameters. Raises ConfigError if the update changed one while it was scaled."""
        running = self._running.pop(update, None)
        if running is None:
            return
        modified = [override for override in running.overrides if override.modified()]
        for override in running.overrides:
            if override not in modified or override.scale != 1:
                override.undo()
        if not modified:
            measurements = [self._as_applied(update, measurement) for measurement in running.measurements]
            for late_scale in running.late_scales:
                late_scale.apply()
            for measurement in measurements:
                self._observe(update, measurement)
            return
        cause = f"{type(update.optimizer).__name__}.step() sets '{modified[0].key}'"
        remedy = "use a scheduler outside step(), or pass lr_scale=1"
        # The new value may or may not be derived from the scaled one, so it cannot be converted back.
        if self._fixed or any(override.scale != 1 for override in modified):
            raise ConfigError(f"{cause}, which conflicts with the learning-rate multiplier; {remedy}")
        self._disable(update.optimizer, cause, remedy)

    def cancel_update(self, update: Update) -> None:
        for override in self._running.pop(update, _RunningUpdate()).overrides:
            override.undo()

    def _disable(self, optimizer: Optimizer, cause: str, remedy: str) -> None:
        self._disabled.add(optimizer)
        # A checkpoint would otherwise resume with a multiplier that this optimizer cannot use.
        for key in self._optimizers.usage_keys(optimizer).values():
            self._comm.statistics.forget(key)
        warnings.warn(
            f"{cause}, so the learning-rate multiplier is disabled and training may be slower than with DDP; "
            f"{remedy}",
            stacklevel=1,
        )

    def log(self) -> None:
        """Adds the multiplier and the agreement of the step that has just ended to the metrics."""
        report = self._comm.rule.report()
        if report is None:
            return
        self.value = report.lr_scale
        self.agreement = report.agreement
        if report.warning:
            warnings.warn(report.warning, stacklevel=1)

    def state_dict(self) -> dict[str, Any]:
        return {"with_state": sorted(self._with_state)}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._with_state = set(state["with_state"])


class AdagradSums(Estimator):
    """Adagrad's initial sum of squares acts as epsilon does, so it has to grow with the multiplier too."""

    def __init__(self, comm: Communicator) -> None:
        self._scales_rows = not comm.rule.fixed_lr_scale  # see SparseRowScale
        self._added: dict[Update, list[tuple[Tensor, float]]] = {}  # each sum, and what it has gained

    def before_update(self, update: Update) -> None:
        # Adagrad ignores the value of an individual group.
        initial = update.optimizer.defaults.get("initial_accumulator_value", 0)
        for group, scale in update.scaled_groups:
            offset = initial * (scale**2 - 1)
            if not offset:
                continue
            for parameter in group["params"]:
                if parameter.grad is None or (parameter.grad.is_sparse and self._scales_rows):
                    continue
                total = update.optimizer.state.get(parameter, {}).get("sum")
                if total is not None:
                    self._added.setdefault(update, []).append((local(total).add_(offset), offset))

    def after_update(self, update: Update) -> None:
        self.cancel_update(update)

    def cancel_update(self, update: Update) -> None:
        for total, offset in self._added.pop(update, []):
            total.sub_(offset)


def _exact_settings(group: dict[str, Any], traits: Traits, scaled: ScaledUpdate) -> list[_Override]:
    overrides = []
    if scaled.beta2 is not None:
        beta2 = scaled.beta2
        if traits.compiled and beta2 != scaled.usual_beta2:
            beta2 = _coarse_beta2(beta2, traits.second_moment_of(group))
        overrides.append(_replace_beta2(group, beta2, scaled.lr_scale))
    return overrides + _scale_group(group, traits, scaled.lr_scale)


def _constant_settings(
    group: dict[str, Any], traits: Traits, scaled: ScaledUpdate, peers: float
) -> list[_Override]:
    """Returns settings that are the same in every step. ``LateScale`` applies the difference."""
    overrides = []
    if scaled.usual_beta2 is not None:
        overrides.append(_replace_beta2(group, scaled.usual_beta2, scaled.lr_scale))
    # The optimizer applies most of the multiplier, or small updates of 16-bit weights would vanish.
    return overrides + _scale_group(group, traits, math.sqrt(peers))


def _scale_group(group: dict[str, Any], traits: Traits, scale: float) -> list[_Override]:
    scaled = {"lr": group["lr"] * scale}
    # Gradients below epsilon are not normalized, so their step must not grow.
    if traits.epsilon and traits.epsilon in group:
        scaled[traits.epsilon] = group[traits.epsilon] * scale
    decay = traits.decay_of(group)
    if decay and LR_POWERS[decay]:
        scaled["weight_decay"] = group["weight_decay"] / scale ** LR_POWERS[decay]
    if traits.compiled:  # a new number would make it compile its step again
        for key, value in scaled.items():
            if not isinstance(value, Tensor):
                scaled[key] = torch.tensor(value, dtype=torch.float32, device="cpu")
    return [_Override(group, key, value, scale) for key, value in scaled.items()]


def _coarse_beta2(value: float, original: float) -> float:
    """Rounds the beta2 of a gradient spike to one of a few values, because each costs a compilation."""
    weight = (1 - value) / (1 - original)
    return max(1 - (1 - original) * 2.0 ** round(math.log2(weight)), 0.0)


def _replace_beta2(group: dict[str, Any], value: float, scale: float) -> _Override:
    beta1, beta2 = group["betas"]
    slow: float | Tensor = value
    if isinstance(beta2, Tensor):
        slow = torch.full_like(beta2, value)
    return _Override(group, "betas", (beta1, slow), scale)


def _scaling_units(optimizer: Optimizer, traits: Traits) -> list[list[dict[str, Any]]]:
    """Partitions the parameter groups into sets that share a multiplier."""
    if traits.shared_lr:
        return [optimizer.param_groups]
    return [[group] for group in optimizer.param_groups]


def _why_not_scalable(
    optimizer: Optimizer, traits: Traits | None, comm: Communicator
) -> tuple[str, str] | None:
    """Returns a cause and a remedy if the optimizer may need a multiplier, but cannot be given one."""
    name = type(optimizer).__name__
    if traits is None and has_no_known_correction(optimizer):
        return (
            f"no correction is known for the way {name} sizes its steps",
            comm.run.or_all_reduce("tune it for gossip and pass lr_scale=1, or use AdamW"),
        )
    if traits is None:
        return (
            f"{name} is not a known optimizer",
            "describe it with gossamer.register_optimizer() before the first step: pass adaptive=False if "
            "its steps grow with the gradients, as SGD's do, or if it works like AdamW, Lion or Muon, call "
            f"{example_registration(optimizer)}",
        )
    if traits.adaptive and any(group.get("lr") is None for group in optimizer.param_groups):
        return f"{name} has no explicit learning rate", "set one, or pass lr_scale=1"
    return None
