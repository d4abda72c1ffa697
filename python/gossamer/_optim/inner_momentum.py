"""Gives an optimizer the momentum that the C++ ``UpdateRule`` chooses for a run with fragments."""

from typing import Any

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._core import MomentumSplit
from .estimator import Estimator, Update
from .optimizers import Group, Traits, traits_of


class InnerMomentum(Estimator):
    """Changes the momentum only during an update, so schedulers and checkpoints see the script's value."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._replaced: dict[Update, list[tuple[dict[str, Any], dict[str, Any]]]] = {}  # group, old values

    def before_update(self, update: Update) -> None:
        if not update.has_fragments:
            return
        traits = traits_of(update.optimizer)
        if traits is None:
            return
        for group in update.optimizer.param_groups:
            split = self._comm.rule.momentum_split(traits.lookahead_of(group), traits.normalizes_momentum)
            if split is None or not traits.accepts_momentum(group):
                continue
            settings = _settings(group, traits, split)
            self._replaced.setdefault(update, []).append((group, {key: group[key] for key in settings}))
            group.update(settings)

    def after_update(self, update: Update) -> None:
        self.cancel_update(update)

    def cancel_update(self, update: Update) -> None:
        for group, original in self._replaced.pop(update, []):
            group.update(original)


def _settings(group: Group, traits: Traits, split: MomentumSplit) -> dict[str, Any]:
    if traits.adam:
        beta1, beta2 = group["betas"]
        if isinstance(beta1, Tensor):
            return {"betas": (torch.full_like(beta1, split.inner), beta2)}
        return {"betas": (split.inner, beta2)}
    if traits.muon:
        return {"momentum": split.inner}
    # SGD adds the gradient to its buffer with the weight 1 - dampening.
    dampening = 1 - split.gradient_weight * (1 - group["dampening"])
    return {"momentum": split.inner, "dampening": dampening, "nesterov": False}
