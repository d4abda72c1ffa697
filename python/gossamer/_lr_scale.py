"""Learning-rate scaling for optimizers that normalize their updates.

The C++ ``LrScaleEstimator`` determines the multiplier. This module samples the parameters for it and applies
the result. See "Adaptive optimizers" in docs/algorithms.md.
"""

import collections
import copy
import inspect
import math
import statistics
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from ._communicator import Communicator
from ._core import LrScaleEstimator
from ._tensors import local
from .errors import ConfigError

_MAX_SAMPLED_TENSORS = 16  # each costs two kernel launches per step
_ADAPTIVE_NAMES = ("adafactor", "lion", "muon", "rmsprop")  # Adam variants are recognized by their betas


class _Measurement:
    """Passes samples of one optimizer's parameters to an estimator."""

    def __init__(self) -> None:
        self._estimator = LrScaleEstimator()
        self._parameter_ids: list[int] = []
        self._indices: list[tuple[Tensor, Tensor]] = []
        self._before: Tensor | None = None
        self._samples: Tensor | None = None
        self._copied: torch.cuda.Event | None = None
        self._node_scale: dict[tuple[int, float], float] = {}

    def before_step(self, parameters: list[Tensor]) -> None:
        if (ids := list(map(id, parameters))) != self._parameter_ids:
            self._parameter_ids, self._indices = ids, _choose_sample(parameters)
        self._before = self._sample()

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
            self._estimator.observe(self._samples)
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


def _choose_sample(parameters: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Returns parameters and element indices. Tensors are represented in proportion to their size."""
    sizes = [local(parameter).numel() for parameter in parameters]
    generator = torch.Generator().manual_seed(0)
    sample, total, seen, assigned = [], max(sum(sizes), 1), 0, 0
    for parameter, size in zip(parameters, sizes, strict=True):
        seen += size
        if shares := round(_MAX_SAMPLED_TENSORS * seen / total) - assigned:
            assigned += shares
            count = shares * LrScaleEstimator.SAMPLE_SIZE // _MAX_SAMPLED_TENSORS
            indices = torch.randint(size, (count,), generator=generator, device="cpu").unique()
            sample.append((parameter, indices.to(parameter.device)))
    return sample


class LrScale:
    """Scales the learning rate only during ``optimizer.step()``, so schedulers see the original value.

    Attributes:
        value: The largest multiplier of any optimizer in the last step that used one.
    """

    def __init__(self, setting: float | Literal["auto"], comm: Communicator) -> None:
        if setting != "auto" and not (isinstance(setting, int | float) and 0 < setting < math.inf):
            raise ConfigError(f"lr_scale must be 'auto' or a positive number, got {setting!r}")
        self.value = 1.0
        self._setting, self._comm = setting, comm
        self._measurements: dict[str, _Measurement] = collections.defaultdict(_Measurement)
        self._measuring: _Measurement | None = None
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
        self._measuring = None
        scale = self._comm.peer.worker.max_lr_scale if self._setting == "auto" else self._setting
        if scale == 1:
            self.value = 1.0
        if scale == 1 or not _is_adaptive(optimizer):
            return
        if self._setting == "auto":
            self._measuring = self._measurements[name]
            scale = self._measuring.scale(scale, self._comm)
            self._measuring.before_step(
                [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
            )
        self._step_scales.append(scale)
        for group in optimizer.param_groups:
            scaled = {"lr": group["lr"] * scale}
            # Gradients below Adam's and RMSprop's epsilon are not normalized, so their step must not grow.
            if isinstance(group.get("eps"), float) and ("betas" in group or "centered" in group):
                scaled["eps"] = group["eps"] * scale
            if group.get("weight_decay") and self._decays_with_lr(optimizer, group):
                scaled["weight_decay"] = group["weight_decay"] / scale
            self._originals.append((group, {key: group[key] for key in scaled}))
            group.update(scaled)

    def finish_update(self) -> None:
        """Ends an optimizer's step. Must be called before the model is mixed."""
        self.restore()
        if self._measuring:
            self._measuring.after_step()
            self._measuring = None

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

    def _decays_with_lr(self, optimizer: Optimizer, group: dict[str, Any]) -> bool:
        kind = type(optimizer)
        if "decoupled_weight_decay" in group or kind.__module__.startswith("torch.optim."):
            return group.get("decoupled_weight_decay", kind.__name__ in ("AdamW", "Adafactor", "Muon"))
        if kind not in self._decoupled:
            self._decoupled[kind] = _probe_decoupled_decay(kind, group)
        return self._decoupled[kind]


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
