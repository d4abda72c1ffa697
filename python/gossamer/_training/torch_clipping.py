"""Gives PyTorch's functions for gradient norms their meaning under DDP, where they see the mean."""

import inspect
import math
from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from .._checks.privacy import is_private
from .._comm.communicator import Communicator
from .._comm.tensors import stored_values
from .._optim.batch_statistics import Clipping
from .._runtime.errors import ConfigError
from .clipping_bounds import ClippingBounds
from .step import TrainingStep
from .step_state import Phase
from .total_norm import find_gradients, stand_ins


class TorchClipping:
    """Replaces the functions of ``torch.nn.utils`` that have the names of its methods.

    Attributes:
        is_enabled: Whether any call needs ``replacement()``.
        bounds: Those of the recent calls, which a checkpoint must keep.
    """

    def __init__(self, comm: Communicator, step: TrainingStep) -> None:
        self._comm = comm
        self._step = step
        self._norms = step.estimators.norms
        self._estimates = self._norms.is_enabled
        self.is_enabled = self._estimates or comm.flat.device.type == "cuda"
        self.bounds = ClippingBounds()
        self._clipped_in = 0, 0  # ``step.taken`` and ``step.optimizer_calls`` at the last call
        self._discards_before: dict[int, int] = {}  # ``step.discards`` at its first call, by a parameter's id

    def replacement(self, name: str, parameters: list[Tensor]) -> Callable[..., Any] | None:
        """Returns the method for a call of that function, or None if PyTorch's code is right for it."""
        if name == "get_total_norm":
            return self.get_total_norm if self._needs_estimate(parameters) else None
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

    def _needs_estimate(self, tensors: list[Tensor]) -> bool:
        state, requests = self._step.state, self._step.sync.requests
        if not self._estimates or not requests.enabled or is_private(self._comm):
            return False
        if state.phase is Phase.ACCUMULATING and state.has_backward:  # DDP would not have reduced that pass
            return False
        if self._norms.is_averaged and not self._unreduced_in():
            return False
        return any(index is not None for index in find_gradients(self._comm.flat, tensors))

    def _unreduced_in(self) -> int:
        """Returns the argument for ``MeanNorm.estimate()``. A measurement must not start a reduction."""
        step = self._step
        if step.state.is_reduced or (step.state.phase is Phase.COUNTED and not self._are_new()):
            return 0
        return self._comm.node_size if step.sync.node.reduces else 1

    def _are_new(self) -> bool:
        """Returns whether the script or a CUDA graph has replaced the gradients of the last step."""
        sync = self._step.sync
        if sync.requests.was_disabled or sync.history.replaced(range(len(self._comm.flat.parameters))):
            return True
        return sync.history.any_written() and not self._step.state.overflowed  # GradScaler unscales those

    def get_total_norm(
        self, tensors: list[Tensor], norm_type: float = 2.0, *args: Any, **kwargs: Any
    ) -> Tensor:
        if float(norm_type) == 2:  # there is no estimate of other norms
            tensors = stand_ins(self._comm.flat, self._norms, tensors, self._unreduced_in())
        norm: Tensor = inspect.unwrap(nn.utils.get_total_norm)(tensors, norm_type, *args, **kwargs)
        return norm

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
            return self.get_total_norm(gradients, norm_type, error_if_nonfinite, foreach)
        if max_norm < math.inf:
            self._reject_separate_gradients(parameters)
        if max_norm < math.inf and norm_type == 2 and self._is_outdone(parameters, max_norm):
            norm = self.clip_grad_norm_(parameters, math.inf, norm_type, error_if_nonfinite)
            self._clip_by_norm(parameters, max_norm, norm)
            return norm
        if max_norm == math.inf and (processes := self._unreduced_in()):
            statistics = self._step.estimators.statistics
            indices = statistics.validate_clipping(parameters, norm_type)
            norm = statistics.measure(indices, unreduced_in=processes)
        else:
            norm = self._step.clip(parameters, max_norm, norm_type)
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError("the norm of the gradients is non-finite, and error_if_nonfinite is set")
        return norm

    def _is_outdone(self, parameters: list[Tensor], max_norm: float) -> bool:
        trained = self._comm.flat.positions(parameter for parameter in parameters if parameter.requires_grad)
        return self.bounds.add(self._comm.progress.steps, trained, max_norm)

    def _clip_by_norm(self, parameters: list[Tensor], max_norm: float, norm: Tensor) -> None:
        """Leaves the gradients' versions as they are, or those of a finished step would look new."""
        values = [stored_values(each.grad).data for each in parameters if each.grad is not None]
        if values:
            factor = (max_norm / (norm + 1e-6)).clamp(max=1).to(values[0].device)
            torch._foreach_mul_(values, factor)
            self._step.note_clipping(Clipping(norm, self._comm.flat.positions(parameters), factor))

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
