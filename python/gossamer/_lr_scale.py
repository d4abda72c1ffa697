"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``LrScaleEstimator`` determines the multiplier. This module samples the parameters for it and applies
the result. See "Adaptive optimizers" in docs/algorithms.md.
"""

import bisect
import collections
import copy
import inspect
import itertools
import math
import random
import statistics
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from ._communicator import Communicator
from ._core import LrScaleEstimator
from ._tensors import local
from .errors import ConfigError

# Each sampled tensor costs two kernel launches per step.
_GROUP_TENSORS = 16  # the most to sample from one parameter group
_OPTIMIZER_TENSORS = 64  # divided among the groups, which get at least one each
_ADAPTIVE_NAMES = ("adafactor", "lion", "muon", "rmsprop")  # Adam variants are recognized by their betas


class _Measurement:
    """Passes samples of one parameter group to an estimator."""

    def __init__(self) -> None:
        self._estimator = LrScaleEstimator()
        self._parameter_ids: list[int] = []
        self._indices: list[tuple[Tensor, Tensor]] = []
        self._before: Tensor | None = None
        self._decay_factor = 1.0
        self._samples: Tensor | None = None
        self._copied: torch.cuda.Event | None = None
        self._node_scale: dict[tuple[int, float], float] = {}

    def before_step(self, parameters: list[Tensor], draws: int, decay_factor: float) -> None:
        if (ids := list(map(id, parameters))) != self._parameter_ids:
            self._parameter_ids, self._indices = ids, _choose_sample(parameters, draws)
        self._before, self._decay_factor = self._sample(), decay_factor

    def after_step(self) -> None:
        assert self._before is not None
        samples = torch.stack([self._before, self._sample()]).float()
        # The next step reads the copy, so that this one does not wait for the GPU.
        self._samples = samples.to("cpu", non_blocking=samples.is_cuda)
        self._copied = torch.cuda.current_stream(samples.device).record_event() if samples.is_cuda else None

    def estimator(self) -> LrScaleEstimator:
        """Returns the estimator after it has observed all completed steps."""
        if self._samples is not None:
            if self._copied is not None:
                self._copied.synchronize()
            self._estimator.observe(self._samples, self._decay_factor)
            self._samples = None
        return self._estimator

    def scale(self, limit: float, comm: Communicator) -> float:
        estimator = self.estimator()
        if not (comm.node and comm.flat.sharded):
            return estimator.scale(limit)
        # The shards of one model measure different parameters, but must share a learning rate.
        if (key := (estimator.windows, limit)) not in self._node_scale:
            self._node_scale = {key: statistics.median(comm.node.all_gather(estimator.scale(limit)))}
        return self._node_scale[key]

    def _sample(self) -> Tensor:
        values = [local(parameter).take(indices) for parameter, indices in self._indices]
        return torch.cat(values) if values else torch.empty(0)


def _choose_sample(parameters: list[Tensor], draws: int) -> list[tuple[Tensor, Tensor]]:
    """Returns up to ``draws`` parameters, chosen in proportion to their size, with element indices."""
    sizes = [local(parameter).numel() for parameter in parameters]
    if not any(sizes):
        return []
    ends, offsets = list(itertools.accumulate(sizes)), random.Random(0)
    # Evenly spaced positions would select the same tensor in every layer.
    shares = collections.Counter(
        bisect.bisect(ends, (draw + offsets.random()) / draws * ends[-1]) for draw in range(draws)
    )
    generator, sample = torch.Generator().manual_seed(0), []
    for index, share in shares.items():
        count = share * LrScaleEstimator.SAMPLE_SIZE // _GROUP_TENSORS
        indices = torch.randint(sizes[index], (count,), generator=generator, device="cpu").unique()
        sample.append((parameters[index], indices.to(parameters[index].device)))
    return sample


class LrScale:
    """Scales the learning rate only during ``optimizer.step()``, so schedulers see the original value.

    Attributes:
        value: The largest multiplier of any parameter group in the last step that used one.
    """

    def __init__(self, setting: float | Literal["auto"], comm: Communicator) -> None:
        if setting != "auto" and not (isinstance(setting, int | float) and 0 < setting < math.inf):
            raise ConfigError(f"lr_scale must be 'auto' or a positive number, got {setting!r}")
        self.value = 1.0
        self._setting, self._comm = setting, comm
        self._measurements: dict[str, _Measurement] = collections.defaultdict(_Measurement)
        self._measuring: list[_Measurement] = []
        self._step_scales: list[float] = []
        self._originals: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._decoupled: dict[type, bool] = {}

    def check(self, optimizers: list[Optimizer]) -> None:
        """Rejects an explicit multiplier that would have no effect."""
        if self._setting not in ("auto", 1) and not any(map(_is_adaptive, optimizers)):
            raise ConfigError(
                "lr_scale only applies to Adam variants, Adafactor, Lion, Muon and RMSprop with an explicit "
                "learning rate; change the learning rate instead"
            )

    def apply(self, optimizer: Optimizer, name: str) -> None:
        """Scales the update, but not the weight decay, until ``finish_update()`` or ``restore()``.

        Args:
            optimizer: The optimizer that is about to step.
            name: Identifies the optimizer across restarts.
        """
        self._measuring.clear()
        limit = self._comm.peer.worker.max_lr_scale if self._setting == "auto" else self._setting
        if limit == 1:
            self.value = 1.0
        if limit == 1 or not _is_adaptive(optimizer):
            return
        units = _scaling_units(optimizer)
        draws = min(max(_OPTIMIZER_TENSORS // len(units), 1), _GROUP_TENSORS)
        for index, groups in enumerate(units):
            scale = limit
            if self._setting == "auto":
                measurement = self._measurements[f"{name}/{index}"]
                scale = measurement.scale(limit, self._comm)
                measurement.before_step(
                    [p for group in groups for p in group["params"] if p.requires_grad],
                    draws,
                    1 - float(groups[0]["lr"]) * self._decoupled_decay(optimizer, groups[0]),
                )
                self._measuring.append(measurement)
            self._step_scales.append(scale)
            for group in groups:
                self._scale_group(optimizer, group, scale)

    def _scale_group(self, optimizer: Optimizer, group: dict[str, Any], scale: float) -> None:
        scaled = {"lr": group["lr"] * scale}
        # Gradients below Adam's and RMSprop's epsilon are not normalized, so their step must not grow.
        if isinstance(group.get("eps"), float) and ("betas" in group or "centered" in group):
            scaled["eps"] = group["eps"] * scale
        if self._decoupled_decay(optimizer, group):
            scaled["weight_decay"] = group["weight_decay"] / scale
        self._originals.append((group, {key: group[key] for key in scaled}))
        group.update(scaled)

    def finish_update(self) -> None:
        """Ends an optimizer's step. Must be called before the model is mixed."""
        self.restore()
        while self._measuring:
            self._measuring.pop().after_step()

    def end_step(self) -> None:
        """Adds the multiplier to the metrics of the training step that just ended."""
        if self._step_scales:
            self.value = max(self._step_scales)
            self._step_scales.clear()
            self._comm.peer.worker.log("lr_scale", self.value)

    def state_dict(self) -> dict[str, bytes]:
        return {name: measurement.estimator().save() for name, measurement in self._measurements.items()}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        self._measurements.clear()
        for name, saved in state.items():
            self._measurements[name].estimator().load(saved)

    def restore(self) -> None:
        while self._originals:
            group, original = self._originals.pop()
            group.update(original)

    def _decoupled_decay(self, optimizer: Optimizer, group: dict[str, Any]) -> float:
        """Returns the group's weight decay if it is multiplied by the learning rate, or else 0."""
        if not group.get("weight_decay"):
            return 0
        kind = type(optimizer)
        if "decoupled_weight_decay" in group or kind.__module__.startswith("torch.optim."):
            decoupled = group.get("decoupled_weight_decay", kind.__name__ in ("AdamW", "Adafactor", "Muon"))
        elif (decoupled := self._decoupled.get(kind)) is None:
            decoupled = self._decoupled[kind] = _probe_decoupled_decay(kind, group)
        return float(group["weight_decay"]) if decoupled else 0


def _scaling_units(optimizer: Optimizer) -> list[list[dict[str, Any]]]:
    """Partitions the parameter groups into sets that share a multiplier."""
    groups = optimizer.param_groups
    # Prodigy and D-Adaptation estimate one step size, "d", and reject groups with different learning rates.
    return [groups] if "d" in groups[0] else [[group] for group in groups]


def _is_adaptive(optimizer: Optimizer) -> bool:
    classes = " ".join(kind.__name__ for kind in type(optimizer).__mro__).lower()
    known = any(name in classes for name in _ADAPTIVE_NAMES)
    return all(
        (known or ("betas" in group and "eps" in group)) and group.get("lr") is not None
        for group in optimizer.param_groups
    )


def _probe_decoupled_decay(kind: type, group: dict[str, Any]) -> bool:
    """Tests whether an optimizer class shrinks weights by ``lr * weight_decay``.

    Third-party optimizers have no common flag for this, so a scratch instance steps with a zero gradient.
    """
    lr, decay = 0.125, 0.25
    weight = torch.ones(2, 2, device=group["params"][0].device, requires_grad=True)
    weight.grad = torch.zeros_like(weight)
    options = {key: value for key, value in group.items() if key not in ("params", "param_names")}
    try:
        options = copy.deepcopy(options)  # a group may hold mutable state, such as a step counter
        # Constructors validate their flags against the learning rate, as Adafactor does for relative_step.
        flags = {
            k: options[k] for k in inspect.signature(kind).parameters if isinstance(options.get(k), bool)
        }
        with torch.random.fork_rng(devices=[]):
            kind([{**options, "params": [weight], "lr": lr, "weight_decay": decay}], lr=lr, **flags).step()
    except Exception as error:
        raise ConfigError(
            f"cannot determine how {kind.__name__} applies weight decay; pass lr_scale=1"
        ) from error
    return math.isclose(1 - weight[0, 0].item(), lr * decay, rel_tol=0.05)
