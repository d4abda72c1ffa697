"""Gives PyTorch's functions for clipping the meaning that they have under DDP, where they see the mean."""

import math
from collections.abc import Callable
from typing import Any, NoReturn

from torch import Tensor, nn

from .._checks.privacy import is_private
from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .step import TrainingStep


class TorchClipping:
    """Replaces the functions of ``torch.nn.utils`` that have the names of its methods.

    Attributes:
        is_enabled: Whether any call needs ``replacement()``.
    """

    def __init__(self, comm: Communicator, step: TrainingStep) -> None:
        self._comm = comm
        self._step = step
        self._estimates = comm.run.tuned and comm.group.size > 1
        self.is_enabled = self._estimates or comm.flat.device.type == "cuda"
        self._clipped_in = 0, 0  # ``step.taken`` and ``step.optimizer_calls`` at the last call
        self._discards_before: dict[int, int] = {}  # ``step.discards`` at its first call, by a parameter's id

    def replacement(self, name: str, parameters: list[Tensor]) -> Callable[..., Any] | None:
        """Returns the method for a call of that function, or None if PyTorch's code is right for it."""
        if not any(id(parameter) in self._comm.flat.index for parameter in parameters):
            return None
        # DDP has only the local gradient under no_sync() too, and Opacus must not reveal its norm.
        if not self._step.sync.requests.enabled or is_private(self._comm):
            return None
        if not self._estimates:  # the algorithm runs as published, or this peer has the whole gradient anyway
            self._step.end_replays()
            return None
        method: Callable[..., Any] = getattr(self, name)
        return method

    def clip_grad_norm_(
        self,
        parameters: list[Tensor],
        max_norm: float,
        norm_type: float = 2.0,
        error_if_nonfinite: bool = False,
        foreach: bool | None = None,
    ) -> Tensor:
        max_norm, norm_type = float(max_norm), float(norm_type)
        if max_norm == math.inf and norm_type != 2:  # only a measurement, for which there is no estimate
            gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
            return nn.utils.get_total_norm(gradients, norm_type, error_if_nonfinite, foreach)
        if max_norm < math.inf:
            self._reject_separate_gradients(parameters)
        norm = self._step.clip(parameters, max_norm, norm_type)
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError("the norm of the gradients is non-finite, and error_if_nonfinite is set")
        return norm

    def _reject_separate_gradients(self, parameters: list[Tensor]) -> None:
        """A step that clips one gradient after another, as DP-SGD does, may rely on the bound for each."""
        step = self._step
        attempt = step.taken, step.optimizer_calls  # the script may repeat a step whose optimizer has failed
        if self._clipped_in != attempt or step.state.has_updated:
            self._clipped_in, self._discards_before = attempt, {}
        for parameter in parameters:
            if self._discards_before.setdefault(id(parameter), step.discards) != step.discards:
                raise ConfigError(
                    "this step clips several gradients of the same parameters, with zero_grad() between "
                    "them, but under gossip clip_grad_norm_() bounds only an estimate of the peers' mean; to "
                    "bound each one, as for DP-SGD, run backward() and clip_grad_norm_() under no_sync(); if "
                    "you mean the mean, call gossip.clip_grad_norm_(); to skip a step, call "
                    "gossip.skip_step()"
                )

    def clip_grad_value_(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._refuse("clipping by value")

    def clip_grads_with_norm_(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._refuse("clip_grads_with_norm_()")

    def _refuse(self, action: str) -> NoReturn:
        advice = self._comm.run.or_all_reduce("clip by the norm with torch.nn.utils.clip_grad_norm_()")
        raise ConfigError(
            f"{action} needs the averaged gradient, which a peer does not have under gossip; {advice}"
        )
