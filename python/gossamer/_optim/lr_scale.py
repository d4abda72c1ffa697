"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``LrScaleEstimator`` determines the multiplier. This module samples the gradients for it and applies
the result. See docs/optimizers.md.
"""

import bisect
import collections
import itertools
import math
import random
import warnings
import weakref
import zlib
from collections.abc import Iterator
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from .._comm.communicator import Communicator
from .._comm.parameters import FlatParameters
from .._comm.tensors import local
from .._core import gradient_sample_size
from .._runtime.errors import ConfigError
from .optimizer_set import OptimizerSet
from .optimizers import LR_POWERS, Traits, parameters_of, traits_of
from .rare_rows import DenseTableCheck, SparseRowScale, UnusedParameters

# Each sampled tensor costs a kernel launch per step.
_MAX_TENSORS = 16  # per parameter group
_MIN_VALUES_PER_TENSOR = 32

# The arguments of Worker.observe_gradient(). None stands for empty bytes, which torch.load() rejects.
_Observation = tuple[str, Tensor, float, float, bytes | None, bool]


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


class LrScale:
    """Scales the learning rate only during ``optimizer.step()``, so schedulers see the original value.

    Attributes:
        value: The largest multiplier of any parameter group in the last step that used one.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self.value = 1.0
        self._comm, self._optimizers = comm, optimizers
        self._setting: float | Literal["auto"] = comm.peer.worker.fixed_lr_scale or "auto"
        self._samplers: dict[str, _Sampler] = {}
        # The samples of the previous and the current step. The delay keeps the host from waiting for the GPU.
        self._previous: list[_Observation] = []
        self._current: list[_Observation] = []
        self._copied: torch.cuda.Event | None = (
            None  # marks when the samples of the previous step are complete
        )
        self._rows, self._table_check = SparseRowScale(comm), DenseTableCheck(comm)
        self._unused = UnusedParameters(comm, optimizers, self._rows)
        self._accumulators: list[tuple[Tensor, float]] = []  # and what has been added to them
        self._step_scales: list[float] = []
        self._overrides: list[_Override] = []
        self._restore_hook: RemovableHandle | None = None
        self._disabled: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def check(self, optimizers: list[Optimizer]) -> None:
        """Rejects an explicit multiplier that would have no effect."""
        if self._setting in ("auto", 1):
            return
        all_traits = list(map(traits_of, optimizers))
        for optimizer, traits in zip(optimizers, all_traits, strict=True):
            if problem := _why_not_scalable(optimizer, traits):
                raise ConfigError(f"lr_scale cannot be applied: {problem[0]}; {problem[1]}")
        if not any(traits and traits.adaptive for traits in all_traits):
            raise ConfigError(
                "lr_scale only applies to adaptive optimizers such as Adam; change the learning rate instead"
            )

    def apply(self, optimizer: Optimizer) -> None:
        """Scales the update, but not the weight decay, until ``finish_update()`` or ``restore()``."""
        worker = self._comm.peer.worker
        limit = worker.max_lr_scale if self._setting == "auto" else self._setting
        if limit == 1:
            self.value = 1.0
            return
        measures = self._measures_local_gradients()
        keys = self._unused.observe(optimizer) if measures else {}
        if optimizer in self._disabled:
            return
        traits = traits_of(optimizer)
        if problem := _why_not_scalable(optimizer, traits):
            self._disable(optimizer, *problem, fatal=False)
            return
        if not (traits and traits.adaptive):
            return
        measured = worker.lr_scales
        if measures:
            self._table_check.observe(parameters_of(optimizer))
        for unit in _scaling_units(optimizer, traits):
            scale = limit
            if self._setting == "auto":
                scale = measured.get(self._sample(optimizer, traits, unit), 1.0)
            if worker.in_exact_start:
                scale = 1.0
            self._step_scales.append(scale)
            for index in unit:
                group = optimizer.param_groups[index]
                self._scale_group(group, traits, scale)
                if measures:
                    self._rows.begin(optimizer, keys, group, traits, scale, peers=limit**2)
                    self._unused.begin(keys, group, scale, peers=limit**2)
                self._scale_accumulators(optimizer, group, scale)
        # The optimizer's own hooks run before the global ones, and may step a scheduler.
        if hooks := optimizer._optimizer_step_post_hooks:
            hook = torch.compiler.disable(lambda *_: self._undo_overrides(optimizer))
            self._restore_hook = optimizer.register_step_post_hook(hook)
            hooks.move_to_end(self._restore_hook.id, last=False)  # type: ignore[attr-defined]

    def _measures_local_gradients(self) -> bool:
        worker = self._comm.peer.worker
        return self._setting == "auto" and worker.max_lr_scale > 1 and not worker.in_exact_start

    def _sample(self, optimizer: Optimizer, traits: Traits, unit: list[int]) -> str:
        """Starts copying a sample of the unit's gradients to the host, and returns the unit's name."""
        positions, flat = self._positions(optimizer, unit), self._comm.flat
        if not positions:
            return ""
        name, group = self._unit_name(optimizer, unit), optimizer.param_groups[unit[0]]
        trained = [position for position in positions if flat.parameters[position].requires_grad]
        if name not in self._samplers or self._samplers[name].positions != trained:
            self._samplers[name] = _Sampler(flat, trained)
        decay = float(group["weight_decay"]) if traits.decay_of(group) == "coupled" else 0.0
        sample = self._samplers[name].read(decay, getattr(optimizer, "grad_scale", None))
        sample = sample.to("cpu", non_blocking=sample.is_cuda)
        averaged = self._comm.peer.worker.in_exact_start
        shared = self._samplers[name].same_matrix if traits.factored and len(sample) else None
        self._current.append(
            (name, sample, traits.momentum_of(group), traits.second_moment_of(group), shared, averaged)
        )
        return name

    def _positions(self, optimizer: Optimizer, unit: list[int]) -> list[int]:
        return self._comm.flat.positions(p for i in unit for p in optimizer.param_groups[i]["params"])

    def _unit_name(self, optimizer: Optimizer, unit: list[int]) -> str:
        """Returns a name that survives restarts and ``add_param_group()``.

        Optimizers may share parameters, also with others of the same class.
        """
        kind, positions = type(optimizer).__name__, self._positions(optimizer, unit[:1])
        earlier = itertools.takewhile(lambda other: other is not optimizer, self._optimizers.attached)
        twins = sum(
            self._positions(other, [index]) == positions
            for other in earlier
            if type(other).__name__ == kind
            for index in range(len(other.param_groups))
        )
        return f"{kind}/{zlib.crc32(str(positions).encode()):08x}{'+' * twins}"

    def _scale_group(self, group: dict[str, Any], traits: Traits, scale: float) -> None:
        scaled = {"lr": group["lr"] * scale}
        # Gradients below epsilon are not normalized, so their step must not grow.
        if traits.epsilon and traits.epsilon in group:
            scaled[traits.epsilon] = group[traits.epsilon] * scale
        if (decay := traits.decay_of(group)) and LR_POWERS[decay]:
            scaled["weight_decay"] = group["weight_decay"] / scale ** LR_POWERS[decay]
        self._overrides += [_Override(group, key, value, scale) for key, value in scaled.items()]

    def _scale_accumulators(self, optimizer: Optimizer, group: dict[str, Any], scale: float) -> None:
        """Adagrad's initial sum of squares acts as epsilon does, so it has to grow in the same way."""
        # Adagrad ignores the value of an individual group.
        if offset := optimizer.defaults.get("initial_accumulator_value", 0) * (scale**2 - 1):
            for parameter in group["params"]:
                if parameter.grad is None or (parameter.grad.is_sparse and self._setting == "auto"):
                    continue
                if (total := optimizer.state.get(parameter, {}).get("sum")) is not None:
                    self._accumulators.append((local(total).add_(offset), offset))

    def _restore_tensors(self) -> None:
        self._unused.finish()
        while self._accumulators:
            total, offset = self._accumulators.pop()
            total.sub_(offset)

    def finish_update(self, optimizer: Optimizer) -> None:
        """Ends an optimizer's step.

        Raises:
            ConfigError: The step changed a hyperparameter while it was scaled.
        """
        self._undo_overrides(optimizer)
        self.restore()

    def _undo_overrides(self, optimizer: Optimizer) -> None:
        self._rows.finish()
        self._restore_tensors()
        overrides, self._overrides = self._overrides, []
        modified = [override for override in overrides if override.modified()]
        for override in overrides:
            if override not in modified or override.scale != 1:
                override.undo()
        if not modified:
            return
        cause = f"{type(optimizer).__name__}.step() or one of its pre-hooks sets '{modified[0].key}'"
        remedy = "use a scheduler outside step(), or pass lr_scale=1"
        # The new value may or may not be derived from the scaled one, so it cannot be converted back.
        fatal = self._setting != "auto" or any(override.scale != 1 for override in modified)
        self._disable(optimizer, cause, remedy, fatal=fatal)

    def _disable(self, optimizer: Optimizer, cause: str, remedy: str, *, fatal: bool) -> None:
        if fatal:
            raise ConfigError(f"{cause}, which conflicts with the learning-rate multiplier; {remedy}")
        self._disabled.add(optimizer)
        # A checkpoint would otherwise resume with a multiplier that this optimizer cannot use.
        for unit in _scaling_units(optimizer, traits_of(optimizer)):
            if self._positions(optimizer, unit):
                name = self._unit_name(optimizer, unit)
                self._comm.peer.worker.forget_lr_scale(name)
                for samples in self._previous, self._current:
                    samples[:] = [sample for sample in samples if sample[0] != name]
        warnings.warn(
            f"{cause}, so the learning-rate multiplier is disabled and training may be slower than with DDP; "
            f"{remedy}",
            stacklevel=1,
        )

    def end_step(self) -> None:
        """Passes the previous step's samples to the estimator. Call it before the exchange."""
        if self._measures_local_gradients():
            self._unused.end_step()
        if self._copied:
            self._copied.synchronize()
        self._rows.end_step()
        for name, sample, momentum, decay, shared, averaged in self._previous:
            self._comm.peer.worker.observe_gradient(name, sample, momentum, decay, shared or b"", averaged)
        self._previous, self._current, self._copied = self._current, [], None
        if self._previous and self._comm.flat.device.type == "cuda":
            self._copied = torch.cuda.current_stream(self._comm.flat.device).record_event()

    def log(self) -> None:
        """Adds the multiplier of the step that has just ended to the metrics."""
        if self._step_scales:
            self.value = max(self._step_scales)
            self._step_scales.clear()
            self._comm.peer.worker.log("lr_scale", self.value)

    def state_dict(self) -> dict[str, Any]:
        if self._comm.flat.device.type == "cuda":
            torch.cuda.current_stream(self._comm.flat.device).synchronize()
        return {
            "estimator": self._comm.peer.worker.save_lr_scale(),
            "samples": [self._previous, self._current],
            "rows": self._rows.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        """Loads the state. Unless it is this process's ``own``, the samples in flight are dropped."""
        self._comm.peer.worker.load_lr_scale(state["estimator"], own)
        self._rows.load_state_dict(state["rows"], own=own)
        self._previous, self._current = (
            [(name, sample.cpu(), *rest) for name, sample, *rest in samples if own]
            for samples in state["samples"]
        )

    def restore(self) -> None:
        """Undoes ``apply()``, also after a step that raised an exception."""
        self._rows.cancel()
        self._restore_tensors()
        while self._overrides:
            self._overrides.pop().undo()
        if self._restore_hook:
            self._restore_hook.remove()
            self._restore_hook = None


def _scaling_units(optimizer: Optimizer, traits: Traits | None) -> list[list[int]]:
    """Partitions the indices of the parameter groups into sets that share a multiplier."""
    indices = list(range(len(optimizer.param_groups)))
    return [indices] if traits and traits.shared_lr else [[index] for index in indices]


def _why_not_scalable(optimizer: Optimizer, traits: Traits | None) -> tuple[str, str] | None:
    """Returns a cause and a remedy if the optimizer may need a multiplier, but cannot be given one."""
    name = type(optimizer).__name__
    if traits is None:
        return f"{name} is not a known optimizer", "describe it with gossamer.register_optimizer()"
    if traits.adaptive and any(group.get("lr") is None for group in optimizer.param_groups):
        return f"{name} has no explicit learning rate", "set one, or pass lr_scale=1"
    return None
