"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``ShadowOptimizer`` determines the multipliers. This module samples the updates for it and applies the
result. See docs/update-rule.md.
"""

import dataclasses
import warnings
import weakref
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.measures import read_samples
from .._comm.tensors import in_order_of, local
from .._core import choose_sample
from .._runtime.errors import ConfigError
from .estimator import DelayedValues, Estimator, Update
from .optimizer_set import OptimizerSet
from .optimizers import LR_POWERS, Normalization, Traits, has_no_known_correction, traits_of

# The arguments of Worker.observe_update(), with the step counts in a tensor.
_Observation = tuple[
    list[tuple[int, int, bool, int, bool]], Tensor, Tensor, Normalization, float, float, bool
]


def measures_local_gradients(comm: Communicator) -> bool:
    """Returns whether the current step has a multiplier that follows this peer's own gradients."""
    worker = comm.peer.worker
    return not worker.fixed_lr_scale and worker.max_lr_scale > 1 and not comm.exchange.in_exact_start


class _Sampler:
    """Reads a fixed sample of each parameter's elements, which is the same on all peers.

    Attributes:
        descriptions: Each parameter's size, whether it is a matrix, and the size of its sample.
    """

    def __init__(self, comm: Communicator) -> None:
        self._flat = flat = comm.flat
        share = 0, 1
        if comm.node:
            share = comm.node.local_rank, comm.node.size
        size = sum(parameter.numel() for parameter in flat.parameters)
        self._positions = [choose_sample(view.numel(), len(flat.views), size, *share) for view in flat.views]
        self.descriptions = [
            (parameter.numel(), parameter.ndim > 1, count)
            for parameter, (_, _, count) in zip(flat.parameters, self._positions, strict=True)
        ]

    def read(self, indices: list[int], tensors: list[Any]) -> Tensor:
        """Concatenates float32 samples of dense tensors that have the shapes of these parameters."""
        orders, views = self._flat.orders, self._flat.views
        stored = [
            tensor
            if type(tensor) is Tensor and (tensor.shape, tensor.stride()) == orders[index]
            else in_order_of(local(tensor), views[index])
            for index, tensor in zip(indices, tensors, strict=True)
        ]
        return read_samples(stored, [self._positions[index] for index in indices])


def _to_host(tensor: Tensor) -> Tensor:
    return tensor if tensor.is_cpu else tensor.to("cpu", non_blocking=tensor.is_cuda)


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

    keys: dict[int, int]  # of the parameters with a dense gradient, by their index
    states: list[Any]  # the optimizer's for each of them, unless the update has yet to create it
    gradients: Tensor  # sampled before the update, which may overwrite them
    normalization: Normalization
    scale: float
    second_moment: float

    @property
    def is_adam(self) -> bool:
        return self.normalization[-1]


@dataclasses.dataclass
class _ScaledUpdate:
    """What ``LrScale.before_update()`` leaves for ``after_update()``."""

    overrides: list[_Override] = dataclasses.field(default_factory=list)
    measurements: list[_Measurement] = dataclasses.field(default_factory=list)


class LrScale(Estimator):
    """Changes the hyperparameters only during an update, so schedulers and hooks see the script's values.

    Attributes:
        value: The largest multiplier of any parameter group in the last step that used one.
        agreement: The cosine between the peers' mean update and DDP's, once it has been measured.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self.value = 1.0
        self.agreement: float | None = None
        self._comm = comm
        self._optimizers = optimizers
        self._fixed = comm.peer.worker.fixed_lr_scale  # None if the multiplier is measured
        self._sampler = _Sampler(comm)
        self._samples: DelayedValues[_Observation] = DelayedValues(comm.flat.device)
        self._running: dict[Update, _ScaledUpdate] = {}
        self._with_state: set[int] = set()  # the keys for which the optimizer has had a state
        self._step_scales: list[float] = []
        self._disabled: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def validate(self) -> None:
        """Rejects an explicit multiplier that would have no effect on the known optimizers."""
        if self._fixed in (None, 1):
            return
        has_effect = False
        for optimizer in self._optimizers.updaters:
            traits = traits_of(optimizer)
            problem = _why_not_scalable(optimizer, traits)
            if problem:
                raise ConfigError(f"lr_scale cannot be applied: {problem[0]}; {problem[1]}")
            has_effect |= bool(traits and traits.adaptive)
        if not has_effect:
            raise ConfigError(
                "lr_scale only applies to adaptive optimizers such as Adam; change the learning rate instead"
            )

    def classify(self, update: Update) -> None:
        """Fills in what all estimators need to know: the update's keys, traits, peers and gradients."""
        worker = self._comm.peer.worker
        limit = self._fixed or worker.max_lr_scale
        if limit == 1:
            self.value = 1.0
            return
        if measures_local_gradients(self._comm):
            update.keys = self._optimizers.usage_keys(update.optimizer)
        update.traits = self._adaptive_traits(update.optimizer)
        update.peers = limit**2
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
        """Scales the update, but not the weight decay."""
        comm, optimizer, traits = self._comm, update.optimizer, update.traits
        if traits is None:
            return
        running = self._running[update] = _ScaledUpdate()
        for unit in _scaling_units(optimizer, traits):
            scale = 1.0
            if not self._fixed:
                measurement = self._measure(update, traits, unit)
                running.measurements.append(measurement)
                scale = measurement.scale
                if measurement.is_adam and not comm.exchange.in_exact_start:
                    running.overrides += [_replace_beta2(group, measurement) for group in unit]
            elif not comm.exchange.in_exact_start:
                scale = self._fixed
            self._step_scales.append(scale)
            for group in unit:
                running.overrides += _scale_group(group, traits, scale)
                update.scaled_groups.append((group, scale))

    def _adaptive_traits(self, optimizer: Optimizer) -> Traits | None:
        """Returns the traits of an optimizer that needs a multiplier, and can be given one."""
        if optimizer in self._disabled:
            return None
        traits = traits_of(optimizer)
        problem = _why_not_scalable(optimizer, traits)
        if problem:
            self._disable(optimizer, *problem)
            return None
        if traits and traits.adaptive:
            return traits
        return None

    def _measure(self, update: Update, traits: Traits, unit: list[dict[str, Any]]) -> _Measurement:
        """Samples the gradients that the optimizer sees, and looks up the multipliers."""
        flat, worker = self._comm.flat, self._comm.peer.worker
        all_keys = update.keys or self._optimizers.usage_keys(update.optimizer)
        indices = flat.positions([parameter for group in unit for parameter in group["params"]])
        keys = {index: all_keys[index] for index in indices if index in update.dense}  # see SparseRowScale
        dense = [update.dense[index] for index in keys]

        parameters = [flat.parameters[index] for index in keys]
        states = list(map(update.optimizer.state.get, parameters))
        for key, state in zip(keys.values(), states, strict=True):
            if state:
                self._with_state.add(key)
            elif key in self._with_state:  # the script has cleared the state, or replaced the optimizer
                self._with_state.remove(key)
                worker.forget_lr_scale(key)
        gradients = self._sampler.read(list(keys), dense)
        loss_scale = getattr(update.optimizer, "grad_scale", None)
        if loss_scale is not None and keys:
            gradients /= loss_scale.to(gradients.device)
        if traits.decay_of(unit[0]) == "coupled":
            gradients.add_(self._sampler.read(list(keys), parameters), alpha=float(unit[0]["weight_decay"]))

        normalization = traits.normalization_of(unit[0])
        scale, second_moment = 1.0, normalization[1]
        if not self._comm.exchange.in_exact_start:  # whose samples only prepare the shadow
            spike = max((share for index, share in update.spike_shares.items() if index in keys), default=0)
            scale, second_moment, residuals = worker.multipliers(list(keys.values()), normalization, spike)
            update.residuals.update(zip(keys, residuals, strict=True))
        return _Measurement(keys, states, gradients, normalization, scale, second_moment)

    def _observe(self, update: Update, measurement: _Measurement) -> _Observation:
        """Starts copying the samples of a completed update to the host."""
        keys, states, values, normalization, scale, second_moment = measurement
        if keys and measurement.is_adam:
            if not all(states):
                states = [update.optimizer.state[self._comm.flat.parameters[index]] for index in keys]
            squares = self._sampler.read(list(keys), [state["exp_avg_sq"] for state in states])
            values = torch.cat([values, squares])
            steps = read_samples([state["step"] for state in states], [(0, 1, 1)] * len(states))
        else:
            steps = torch.empty(0, device="cpu")
        unused = {use.key for use in update.parameters if not use.has_own_gradient}
        tensors = [
            (key, *self._sampler.descriptions[index], key not in unused) for index, key in keys.items()
        ]
        averaged = self._comm.exchange.in_exact_start
        return tensors, _to_host(values), _to_host(steps), normalization, scale, second_moment, averaged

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
            self._samples.current += [self._observe(update, each) for each in running.measurements]
            return
        cause = f"{type(update.optimizer).__name__}.step() sets '{modified[0].key}'"
        remedy = "use a scheduler outside step(), or pass lr_scale=1"
        # The new value may or may not be derived from the scaled one, so it cannot be converted back.
        if self._fixed or any(override.scale != 1 for override in modified):
            raise ConfigError(f"{cause}, which conflicts with the learning-rate multiplier; {remedy}")
        self._disable(update.optimizer, cause, remedy)

    def cancel_update(self, update: Update) -> None:
        for override in self._running.pop(update, _ScaledUpdate()).overrides:
            override.undo()

    def _disable(self, optimizer: Optimizer, cause: str, remedy: str) -> None:
        self._disabled.add(optimizer)
        # A checkpoint would otherwise resume with a multiplier that this optimizer cannot use.
        for key in self._optimizers.usage_keys(optimizer).values():
            self._comm.peer.worker.forget_lr_scale(key)
        warnings.warn(
            f"{cause}, so the learning-rate multiplier is disabled and training may be slower than with DDP; "
            f"{remedy}",
            stacklevel=1,
        )

    def end_updates(self) -> None:
        """Passes the previous step's samples to the runtime."""
        worker = self._comm.peer.worker
        for tensors, values, steps, normalization, scale, beta2, averaged in self._samples.end_step():
            worker.observe_update(
                tensors, values.numpy(), steps.tolist(), normalization, scale, beta2, averaged
            )

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        # The processes combine their statistics, and expect each other to have some. Each has its own
        # part of the shadow.
        assert self._comm.node
        worker = self._comm.peer.worker
        current, _ = self._samples.steps()  # end_updates() has run
        # This step's updates reach the runtime only in the next one.
        updates = [([], values[:0], steps[:0], *settings) for _, values, steps, *settings in current]
        theirs, their_updates = self._comm.node.all_gather((worker.save_lr_scale(), updates))[source]
        if is_behind:
            worker.load_lr_scale(theirs, True, True)
            current += their_updates

    def log(self) -> None:
        """Adds the multiplier and the agreement of the step that has just ended to the metrics."""
        if not self._step_scales:
            return
        worker = self._comm.peer.worker
        self.value = max(self._step_scales)
        self._step_scales.clear()
        self._comm.peer.reporter.log("lr_scale", self.value)
        self.agreement = worker.agreement
        if self.agreement is None:
            return
        self._comm.peer.reporter.log("agreement", self.agreement)
        reports = self._comm.is_node_leader and self._comm.group.rank == self._comm.group.aggregator
        if reports and (message := worker.take_agreement_warning()):
            warnings.warn(message, stacklevel=1)

    def state_dict(self) -> dict[str, Any]:
        return {
            "estimator": self._comm.peer.worker.save_lr_scale(),
            "with_state": sorted(self._with_state),
            "samples": self._samples.steps(),
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._comm.peer.worker.load_lr_scale(state["estimator"], own, False)
        self._with_state = set(state["with_state"])
        self._samples.load(state["samples"], own=own)


class AdagradSums(Estimator):
    """Adagrad's initial sum of squares acts as epsilon does, so it has to grow with the multiplier too."""

    def __init__(self, comm: Communicator) -> None:
        self._scales_rows = not comm.peer.worker.fixed_lr_scale  # see SparseRowScale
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


def _scale_group(group: dict[str, Any], traits: Traits, scale: float) -> list[_Override]:
    scaled = {"lr": group["lr"] * scale}
    # Gradients below epsilon are not normalized, so their step must not grow.
    if traits.epsilon and traits.epsilon in group:
        scaled[traits.epsilon] = group[traits.epsilon] * scale
    decay = traits.decay_of(group)
    if decay and LR_POWERS[decay]:
        scaled["weight_decay"] = group["weight_decay"] / scale ** LR_POWERS[decay]
    return [_Override(group, key, value, scale) for key, value in scaled.items()]


def _replace_beta2(group: dict[str, Any], measurement: _Measurement) -> _Override:
    beta1, beta2 = group["betas"]
    slow: float | Tensor = measurement.second_moment
    if isinstance(beta2, Tensor):
        slow = torch.full_like(beta2, measurement.second_moment)
    return _Override(group, "betas", (beta1, slow), measurement.scale)


def _scaling_units(optimizer: Optimizer, traits: Traits) -> list[list[dict[str, Any]]]:
    """Partitions the parameter groups into sets that share a multiplier."""
    if traits.shared_lr:
        return [optimizer.param_groups]
    return [[group] for group in optimizer.param_groups]


def _why_not_scalable(optimizer: Optimizer, traits: Traits | None) -> tuple[str, str] | None:
    """Returns a cause and a remedy if the optimizer may need a multiplier, but cannot be given one."""
    name = type(optimizer).__name__
    if traits is None and has_no_known_correction(optimizer):
        return (
            f"no correction is known for the way {name} sizes its steps",
            "tune it for gossip and pass lr_scale=1, or use AdamW or algorithm='all-reduce'",
        )
    if traits is None:
        return f"{name} is not a known optimizer", "describe it with gossamer.register_optimizer()"
    if traits.adaptive and any(group.get("lr") is None for group in optimizer.param_groups):
        return f"{name} has no explicit learning rate", "set one, or pass lr_scale=1"
    return None
