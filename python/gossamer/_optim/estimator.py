"""The interface of the estimators that make a peer's update resemble DDP's.

See docs/guides/migrating-from-ddp.md.
"""

import dataclasses
from typing import Any, Generic, NamedTuple, TypeVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.tensors import record_blocking_event
from .._core import ScaledUpdate
from .optimizers import Traits

_Value = TypeVar("_Value")


class TableUse(NamedTuple):
    """How an update has treated a parameter with a sparse gradient."""

    name: str
    clock: int  # the number of gradients that it has had since the exact start
    last_use: Tensor  # for each row, the value of `clock` when it was last used, or 0
    shared: float  # the probability, beyond chance, that another peer uses the same row in a step
    excess: float  # how many times too far a row can move if the peers always share it
    is_first_owner: bool  # whether no earlier optimizer has the same parameter


class ParameterUse(NamedTuple):
    """How an update has treated a dense parameter for which the peers have gradients in different steps."""

    name: str
    key: int
    has_own_gradient: bool
    updates: float  # how many updates DDP would make for each local gradient


@dataclasses.dataclass(eq=False)
class Update:
    """One optimizer's update. Each estimator sees what the earlier ones have filled in.

    Attributes:
        optimizer: An optimizer that changes the parameters itself, and not a container.
        keys: The result of ``OptimizerSet.usage_keys()``. It is None unless the learning-rate multiplier is
            measured from local gradients.
        traits: The description of the optimizer, if it gets a multiplier.
        dense: The dense gradients by the parameter's index. It is filled only during ``before_update()``, and
            only if there are multipliers.
        sparse: Likewise, the sparse gradients.
        scaled_groups: The parameter groups with their multipliers.
        scaled: The results of ``UpdateRule.scale()``.
        peers: The number of members that the multiplier assumes.
        tables: How the parameters with sparse gradients were treated, for the checks.
        parameters: How the dense parameters that the peers use in different steps were treated.
        has_fragments: Whether the rule sees this update, and its step exchanges only a part of the model.
        is_compiled: Whether the script runs it under ``torch.compile()``.
    """

    optimizer: Optimizer
    keys: dict[int, int] | None = None
    traits: Traits | None = None
    dense: dict[int, Tensor] = dataclasses.field(default_factory=dict)
    sparse: dict[int, Tensor] = dataclasses.field(default_factory=dict)
    scaled_groups: list[tuple[dict[str, Any], float]] = dataclasses.field(default_factory=list)
    scaled: list[ScaledUpdate] = dataclasses.field(default_factory=list)
    peers: float = 1.0
    tables: list[TableUse] = dataclasses.field(default_factory=list)
    parameters: list[ParameterUse] = dataclasses.field(default_factory=list)
    has_fragments: bool = False
    is_compiled: bool = False


class Estimator:
    """Estimates something that DDP knows exactly. All methods do nothing by default."""

    def before_update(self, update: Update) -> None:
        """May change the optimizer's hyperparameters, state and gradients for the duration of the update."""

    def after_update(self, update: Update) -> None:
        """Completes the update, and undoes the temporary changes."""

    def cancel_update(self, update: Update) -> None:
        """Undoes the temporary changes of an update that has failed, or that runs its closure again."""

    def end_updates(self) -> None:
        """Runs when the optimizers of a step are done, before the node barrier."""

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        """Collective in a node: gives the processes that have missed an update the estimates of another."""

    def end_step(self) -> None:
        """Runs just before the exchange, also in a process that only follows the others of its node."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        """Loads the state, which is another peer's unless it is this process's ``own``."""


class HostCopies:
    """Copies tensors to the host without waiting for a GPU. A copy is complete when the next step ends."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._has_started = False  # in the current step
        self._previous: torch.cuda.Event | None = None  # marks when those of the previous step are complete

    def start(self, tensor: Tensor) -> Tensor:
        """Returns the destination of the copy. A tensor on the host is returned itself."""
        if tensor.is_cpu:
            return tensor
        self._has_started = True
        return tensor.to("cpu", non_blocking=tensor.is_cuda)

    def wait_for_previous_step(self) -> None:
        """Waits for the copies of the previous step."""
        if self._previous:
            self._previous.synchronize()
        self._previous = None

    def end_step(self) -> None:
        """Does that too."""
        self.wait_for_previous_step()
        if self._has_started and self._device.type == "cuda":
            self._previous = record_blocking_event(self._device)
        self._has_started = False

    def wait(self) -> None:
        """Waits for all copies."""
        if self._device.type == "cuda":
            record_blocking_event(self._device).synchronize()


class DelayedValues(Generic[_Value]):
    """Holds values whose tensors are on their way to the host for one step, so that nothing waits for a GPU.

    Attributes:
        current: Those of the current step.
        copies: Makes their tensors.
    """

    def __init__(self, device: torch.device) -> None:
        self.copies = HostCopies(device)
        self._previous: list[_Value] = []
        self.current: list[_Value] = []

    def end_step(self) -> list[_Value]:
        """Returns the values of the previous step."""
        self.copies.end_step()
        complete = self._previous
        self._previous = self.current
        self.current = []
        return complete

    def steps(self) -> list[list[_Value]]:
        """Waits for all copies, and returns the lists of the previous and the current step."""
        self.copies.wait()
        return [self._previous, self.current]

    def load(self, steps: list[list[Any]], *, own: bool) -> None:
        """Restores ``steps()``, whose values must be tuples. Those of another peer are dropped."""
        self._previous = []
        self.current = []
        if own:
            self._previous = [_on_host(value) for value in steps[0]]
            self.current = [_on_host(value) for value in steps[1]]


def _on_host(value: tuple[Any, ...]) -> Any:
    return tuple(item.cpu() if isinstance(item, Tensor) else item for item in value)
