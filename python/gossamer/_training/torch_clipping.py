"""Gives PyTorch's functions for clipping the meaning that they have under DDP, where they see the mean."""

from collections.abc import Callable
from typing import Any, NoReturn

from torch import Tensor

from .._checks.privacy import is_private
from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .step import TrainingStep


class TorchClipping:
    """Replaces the functions of ``torch.nn.utils`` that have the names of its methods.

    Attributes:
        is_enabled: False if the algorithm runs as published, or this peer has the whole gradient anyway.
    """

    def __init__(self, comm: Communicator, step: TrainingStep) -> None:
        self._comm = comm
        self._step = step
        self.is_enabled = comm.run.tuned and comm.group.size > 1

    def replacement(self, name: str, parameters: list[Tensor]) -> Callable[..., Any] | None:
        """Returns the method for a call of that function, or None if PyTorch's code is right for it."""
        if not any(id(parameter) in self._comm.flat.index for parameter in parameters):
            return None
        # DDP has only the local gradient under no_sync() too, and Opacus must not reveal its norm.
        if not self._step.sync.requests.enabled or is_private(self._comm):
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
        norm = self._step.clip(parameters, float(max_norm), float(norm_type))
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError("the norm of the gradients is non-finite, and error_if_nonfinite is set")
        return norm

    def clip_grad_value_(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._refuse("clipping by value")

    def clip_grads_with_norm_(self, *args: Any, **kwargs: Any) -> NoReturn:
        self._refuse("clip_grads_with_norm_()")

    def _refuse(self, action: str) -> NoReturn:
        advice = self._comm.run.or_all_reduce("clip by the norm with torch.nn.utils.clip_grad_norm_()")
        raise ConfigError(
            f"{action} needs the averaged gradient, which a peer does not have under gossip; {advice}"
        )
