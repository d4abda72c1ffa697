"""Learning-rate scaling for Adam-style optimizers.

Adam divides by the root mean square of the gradient, which on one peer includes the noise of a small batch.
The mean of n peers' updates is therefore up to sqrt(n) times smaller than DDP's update. See "Adam" in
docs/algorithms.md.
"""

import copy
import math
from typing import Any, Literal

import torch
from torch.optim import Optimizer

from ._peer import Peer
from .errors import ConfigError


class LrScale:
    """Scales the learning rate only during ``optimizer.step()``, so schedulers see the original value.

    Attributes:
        value: The multiplier of the last scaled step.
    """

    def __init__(self, setting: float | Literal["auto"], peer: Peer) -> None:
        if setting != "auto" and not (isinstance(setting, int | float) and 0 < setting < math.inf):
            raise ConfigError(f"lr_scale must be 'auto' or a positive number, got {setting!r}")
        self.value = 1.0
        self._setting, self._peer = setting, peer
        self._originals: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._decoupled: dict[type, bool] = {}

    def check(self, optimizers: list[Optimizer]) -> None:
        """Rejects an explicit multiplier that would have no effect."""
        if self._setting not in ("auto", 1) and not any(map(_is_adam, optimizers)):
            raise ConfigError(
                "lr_scale only applies to Adam-style optimizers; change the learning rate instead"
            )

    def apply(self, optimizer: Optimizer) -> None:
        """Scales the optimizer's update, but not its weight decay, until ``restore()``."""
        if not _is_adam(optimizer):
            return
        worker = self._peer.worker
        scale = worker.lr_scale if self._setting == "auto" else self._setting
        if scale != self.value and worker.rank == 0:
            worker.log_message(
                f"multiplying the learning rate of {type(optimizer).__name__} by {scale:.3g} (lr_scale)"
            )
        self.value = scale
        for group in optimizer.param_groups if scale != 1 else ():
            scaled = {"lr": group["lr"] * scale, "eps": group["eps"] * scale}
            if group.get("weight_decay") and self._decays_with_lr(optimizer, group):
                scaled["weight_decay"] = group["weight_decay"] / scale
            self._originals.append((group, {key: group[key] for key in scaled}))
            group.update(scaled)

    def restore(self) -> None:
        while self._originals:
            group, original = self._originals.pop()
            group.update(original)

    def _decays_with_lr(self, optimizer: Optimizer, group: dict[str, Any]) -> bool:
        kind = type(optimizer)
        if "decoupled_weight_decay" in group or kind.__module__.startswith("torch.optim."):
            return group.get("decoupled_weight_decay", isinstance(optimizer, torch.optim.AdamW))
        if kind not in self._decoupled:
            self._decoupled[kind] = _probe_decoupled_decay(kind, group)
        return self._decoupled[kind]


def _is_adam(optimizer: Optimizer) -> bool:
    return all(
        "betas" in group and isinstance(group.get("eps"), int | float) and group.get("lr") is not None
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
        with torch.random.fork_rng(devices=[]):
            kind([{**options, "params": [weight], "lr": lr, "weight_decay": decay}], lr=lr).step()
    except Exception as error:
        raise ConfigError(
            f"cannot determine how {kind.__name__} applies weight decay; pass lr_scale=1"
        ) from error
    return math.isclose(1 - weight[0, 0].item(), lr * decay, rel_tol=0.05)
