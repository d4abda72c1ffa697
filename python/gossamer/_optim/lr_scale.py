"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``LrScaleEstimator`` determines the multiplier. This module samples the gradients for it and applies
the result. See docs/optimizers.md.
"""

import bisect
import collections
import dataclasses
import itertools
import math
import random
import warnings
import weakref
import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.parameters import FlatParameters
from .._comm.tensors import local
from .._core import Worker, gradient_sample_size
from .._runtime.errors import ConfigError
from .estimator import DelayedValues, Estimator, Update
from .optimizer_set import OptimizerSet
from .optimizers import LR_POWERS, Traits, has_no_known_correction, traits_of

# Each sampled tensor costs a kernel launch per step.
_MAX_TENSORS = 16  # per parameter group
_MIN_VALUES_PER_TENSOR = 32

# The arguments of Worker.observe_gradient(). None stands for empty bytes, which torch.load() rejects.
_Observation = tuple[str, Tensor, float, float, bytes | None, bool]


def measures_local_gradients(worker: Worker) -> bool:
    """Returns whether the current step has a multiplier that follows this peer's own gradients."""
    return not worker.fixed_lr_scale and worker.max_lr_scale > 1 and not worker.in_exact_start


class _Sampler:
    """Reads a fixed sample of the gradients of some parameters, which is the same on all peers.

    Attributes:
        same_matrix: For each sampled element, 1 if it is from the same matrix as the previous one, or else 0.
    """

    def __init__(self, flat: FlatParameters, positions: list[int]) -> None:
        self.positions = positions
        sizes = [flat.views[position].numel() for position in positions]
        count = gradient_sample_size(sum(sizes), flat.offsets[-1])
        self._parts = [
            (flat.parameters[positions[index]], elements.to(flat.device))
            for index, elements in _choose_sample(sizes, count)
        ]
        self.same_matrix = bytes(
            i > 0 and parameter.ndim > 1 for parameter, elements in self._parts for i in range(len(elements))
        )

    def read(self, coupled_decay: float, loss_scale: Tensor | None) -> Tensor:
        """Returns the float32 values that the optimizer sees, after unscaling and adding its decay."""
        if not self._parts:
            return torch.empty(0, dtype=torch.float32, device="cpu")
        sample = torch.cat([_take(parameter.grad, elements) for parameter, elements in self._parts]).float()
        if loss_scale is not None:
            sample /= loss_scale.to(sample.device)
        if coupled_decay:
            weights = torch.cat([_take(parameter, elements) for parameter, elements in self._parts])
            sample.add_(weights, alpha=coupled_decay)
        return sample


def _take(tensor: Tensor | None, elements: Tensor) -> Tensor:
    """Returns the elements with these row-major indices. A missing gradient consists of zeros."""
    if tensor is None:
        return torch.zeros_like(elements, dtype=torch.float32)
    if not tensor.is_sparse:
        return local(tensor).take(elements)
    width = tensor.shape[1:].numel()
    rows = tensor.detach().index_select(0, elements // width).to_dense().view(len(elements), width)
    return rows.gather(1, (elements % width)[:, None])[:, 0]


def _choose_sample(sizes: list[int], count: int) -> Iterator[tuple[int, Tensor]]:
    """Chooses tensors in proportion to their size, and yields each index with its share of ``count``."""
    if not count:
        return
    ends, generator = list(itertools.accumulate(sizes)), random.Random(0)
    draws = min(math.ceil(count / _MIN_VALUES_PER_TENSOR), _MAX_TENSORS)
    # Evenly spaced positions would select the same tensor in every layer.
    shares = collections.Counter(
        bisect.bisect(ends, (draw + generator.random()) / draws * ends[-1]) for draw in range(draws)
    )
    for index, share in shares.items():
        elements = generator.sample(range(sizes[index]), min(share * count // draws, sizes[index]))
        yield index, torch.tensor(sorted(elements), device="cpu")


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


@dataclasses.dataclass
class _ScaledUpdate:
    """What ``LrScale.before_update()`` leaves for ``after_update()``."""

    overrides: list[_Override] = dataclasses.field(default_factory=list)
    samples: list[_Observation] = dataclasses.field(default_factory=list)


class LrScale(Estimator):
    """Scales the learning rate only during an update, so schedulers and hooks see the original value.

    Attributes:
        value: The largest multiplier of any parameter group in the last step that used one.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self.value = 1.0
        self._comm = comm
        self._optimizers = optimizers
        self._fixed = comm.peer.worker.fixed_lr_scale  # None if the multiplier is measured
        self._samplers: dict[str, _Sampler] = {}
        self._samples: DelayedValues[_Observation] = DelayedValues(comm.flat.device)
        self._running: dict[Update, _ScaledUpdate] = {}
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

    def before_update(self, update: Update) -> None:
        """Scales the update, but not the weight decay."""
        worker, optimizer = self._comm.peer.worker, update.optimizer
        limit = self._fixed or worker.max_lr_scale
        if limit == 1:
            self.value = 1.0
            return
        if measures_local_gradients(worker):
            update.keys = self._optimizers.usage_keys()[optimizer]
        traits = self._adaptive_traits(optimizer)
        if traits is None:
            return
        update.traits = traits
        update.peers = limit**2

        running = self._running[update] = _ScaledUpdate()
        measured = worker.lr_scales
        for unit in _scaling_units(optimizer, traits):
            scale = self._fixed or 1.0
            if not self._fixed and self._positions(optimizer, unit):
                name = self._unit_name(optimizer, unit)
                running.samples.append(self._sample(name, optimizer, traits, unit))
                scale = measured.get(name, 1.0)
            if worker.in_exact_start:  # the samples only prepare the estimate for the steps after it
                scale = 1.0
            self._step_scales.append(scale)
            for index in unit:
                group = optimizer.param_groups[index]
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

    def _sample(self, name: str, optimizer: Optimizer, traits: Traits, unit: list[int]) -> _Observation:
        """Starts copying a sample of the unit's gradients to the host."""
        flat, group = self._comm.flat, optimizer.param_groups[unit[0]]
        trained = [
            index for index in self._positions(optimizer, unit) if flat.parameters[index].requires_grad
        ]
        if name not in self._samplers or self._samplers[name].positions != trained:
            self._samplers[name] = _Sampler(flat, trained)
        sampler = self._samplers[name]
        decay = 0.0
        if traits.decay_of(group) == "coupled":
            decay = float(group["weight_decay"])
        sample = sampler.read(decay, getattr(optimizer, "grad_scale", None))
        sample = sample.to("cpu", non_blocking=sample.is_cuda)
        shared = None
        if traits.factored and len(sample):
            shared = sampler.same_matrix
        averaged = self._comm.peer.worker.in_exact_start
        return name, sample, traits.momentum_of(group), traits.second_moment_of(group), shared, averaged

    def _positions(self, optimizer: Optimizer, unit: list[int]) -> list[int]:
        return self._comm.flat.positions(p for i in unit for p in optimizer.param_groups[i]["params"])

    def _unit_name(self, optimizer: Optimizer, unit: list[int]) -> str:
        """Returns a name that survives restarts and ``add_param_group()``.

        Optimizers may share parameters, also with others of the same class.
        """
        kind, positions = type(optimizer).__name__, self._positions(optimizer, unit[:1])
        earlier = itertools.takewhile(lambda other: other is not optimizer, self._optimizers.updaters)
        twins = sum(
            self._positions(other, [index]) == positions
            for other in earlier
            if type(other).__name__ == kind
            for index in range(len(other.param_groups))
        )
        return f"{kind}/{zlib.crc32(str(positions).encode()):08x}{'+' * twins}"

    def after_update(self, update: Update) -> None:
        """Restores the hyperparameters. Raises ConfigError if the update changed one while it was scaled."""
        running = self._running.pop(update, None)
        if running is None:
            return
        self._samples.current += running.samples
        modified = [override for override in running.overrides if override.modified()]
        for override in running.overrides:
            if override not in modified or override.scale != 1:
                override.undo()
        if not modified:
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
        for unit in _scaling_units(optimizer, traits_of(optimizer)):
            if self._positions(optimizer, unit):
                name = self._unit_name(optimizer, unit)
                self._comm.peer.worker.forget_lr_scale(name)
                for samples in self._samples.steps():
                    samples[:] = [sample for sample in samples if sample[0] != name]
        warnings.warn(
            f"{cause}, so the learning-rate multiplier is disabled and training may be slower than with DDP; "
            f"{remedy}",
            stacklevel=1,
        )

    def end_updates(self) -> None:
        """Passes the previous step's samples to the runtime."""
        for name, sample, momentum, decay, shared, averaged in self._samples.end_step():
            self._comm.peer.worker.observe_gradient(name, sample, momentum, decay, shared or b"", averaged)

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        # The processes combine their gradient statistics, and expect each other to have some.
        assert self._comm.node
        worker = self._comm.peer.worker
        theirs = self._comm.node.all_gather(worker.save_lr_scale())[source]
        if is_behind:
            worker.load_lr_scale(theirs, True)

    def log(self) -> None:
        """Adds the multiplier of the step that has just ended to the metrics."""
        if self._step_scales:
            self.value = max(self._step_scales)
            self._step_scales.clear()
            self._comm.peer.worker.log("lr_scale", self.value)

    def state_dict(self) -> dict[str, Any]:
        return {"estimator": self._comm.peer.worker.save_lr_scale(), "samples": self._samples.steps()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._comm.peer.worker.load_lr_scale(state["estimator"], own)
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


def _scaling_units(optimizer: Optimizer, traits: Traits | None) -> list[list[int]]:
    """Partitions the indices of the parameter groups into sets that share a multiplier."""
    indices = list(range(len(optimizer.param_groups)))
    if traits and traits.shared_lr:
        return [indices]
    return [[index] for index in indices]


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
