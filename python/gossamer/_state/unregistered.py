"""Finds the schedulers and averaged models that a script has not registered, which would start over.

Neither is reachable from the optimizer or the model, so they are noticed when the script uses them.
"""

import contextlib
import gc
import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, lr_scheduler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from .._comm.communicator import Communicator
from .._comm.patches import plateau_and_average_updates, rate_computations, scheduler_steps
from .._comm.serialization import encode
from .._comm.tensors import checksum, local
from .._optim.held_objects import load_into, state_of
from .._optim.optimizer_set import OptimizerSet
from .._runtime.errors import ConfigError

_MAX_PARTS = 64  # a longer list in a registered object holds data


class UnregisteredObjects:
    """An object that the first steps of a loop reveal must be registered; see ``find()``.

    It would be too late to refuse one that comes into use afterwards, such as SWA's model. Checkpoints
    include such an object, and it gets its state back when a resumed script first uses or registers it.

    Args:
        comm: The peer's communicator.
        optimizers: Those of the model.
        registered: A view of the objects of ``register_state()``.

    Attributes:
        has_trained: Whether this process has begun an iteration.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, registered: Collection[Any]) -> None:
        self._model, self._optimizers, self._registered = comm.flat.model, optimizers, registered
        self.has_trained = False
        self._is_in_loop = False  # before the first one, a script may move a scheduler by itself
        self._covered: weakref.WeakSet[Any] = weakref.WeakSet()  # those that are or were registered
        self._seen: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()  # in their order
        self._used: weakref.WeakSet[Any] = weakref.WeakSet()
        self._adopted: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._pending: dict[str, Any] = {}  # the loaded states of those
        self._is_in_call = False
        self._peer = comm.peer
        self._patches = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        self._precedes_steps: bool | None = None  # None while no calls are observed
        self._observe_calls()

    # The state

    def state_dict(self) -> dict[str, Any]:
        adopted = {name: value for name, value in self._adopted.items() if value not in self._covered}
        return {**self._pending, **{name: state_of(value) for name, value in adopted.items()}}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._pending = dict(state)
        self._observe_calls()

    def on_register(self, value: Any) -> Any:
        """Returns the state that was saved for an object before the script registered it, or None."""
        self._cover(value)
        if not self._is_relevant(value):
            return None
        names = [name for name in self._pending if _kind_in(name) == _kind_in(self._name(value))]
        return self._pending.pop(min(names)) if names else None

    def unclaimed_modules(self, before_use: bool = False) -> list[str]:
        """Returns the classes of the modules whose loaded state has not found them.

        Args:
            before_use: Leaves out an AveragedModel that will be recognized at its next update.
        """
        kinds = [_kind_in(name) for name in self._pending if name != _kind_in(name)]
        if before_use:
            kinds = [kind for kind in kinds if not kind.startswith("AveragedModel ") or kinds.count(kind) > 1]
        return [kind.split()[0] for kind in kinds]

    def forget_modules(self, classes: Collection[str]) -> None:
        """Drops the loaded states of these ``unclaimed_modules``."""
        self._pending = {
            name: state for name, state in self._pending.items() if name.split()[0] not in classes
        }

    # The script's uses

    def begin_loop(self) -> None:
        """What an earlier loop has used is in the checkpoints by now, so ``find()`` leaves it out."""
        self._is_in_loop = True
        for value in self._used:
            self._seen.pop(value, None)
        self._observe_calls()

    def end_step(self) -> None:
        """Removes the patches that are no longer needed. A plain loop needs none."""
        if self._is_in_loop:
            self._observe_calls()
        elif self._precedes_steps is not None:
            self._precedes_steps = None
            self._patches.close()

    def _observe_calls(self) -> None:
        """Only a scheduler that has a loaded state to get must be seen before its ``step()`` begins."""
        precedes_steps = bool(self._pending) and any(name == _kind_in(name) for name in self._pending)
        if precedes_steps == self._precedes_steps or not self._peer.active:
            return
        self._precedes_steps = precedes_steps
        self._patches.close()
        self._patches.enter_context(plateau_and_average_updates.reporting_to(self._peer, self._use))
        if precedes_steps:
            self._patches.enter_context(scheduler_steps.reporting_to(self._peer, self._use))
        else:
            self._patches.enter_context(rate_computations.reporting_to(self._peer, self._compute_rates))

    def _compute_rates(self, scope: Any, call: Callable[[], Any]) -> Any:
        return self._use(_outermost_stepping(scope.o), call)

    def _use(self, value: Any, call: Callable[[], Any]) -> Any:
        """Makes a call of a scheduler or an averaged model. Those of its parts inside it do not count."""
        if self._is_in_call or value in self._covered:
            return call()
        self._is_in_call = True
        try:
            self.note_use(value)
            return call()
        finally:
            self._is_in_call = False

    def is_new(self, value: Any) -> bool:
        """Returns whether an object is neither registered nor has been used."""
        return value not in self._used and not self._search(value)

    def note_use(self, value: Any) -> bool:
        """Returns whether this use has given the object its saved state."""
        if value in self._covered or value in self._used or not self._is_relevant(value):
            return False
        self._seen[value] = None
        if isinstance(value, LRScheduler) and not hasattr(value, "_last_lr"):  # its constructor is running
            if self.has_trained:  # it takes the place of the saved one
                self._pending.pop(self._name(value), None)
            return False
        if not self._is_in_loop or self._search(value):
            return False
        self._used.add(value)
        name = self._name(value)
        state = self._pending.pop(name, None)
        if state is not None:
            load_into(value, state)
            del self._seen[value]
        with contextlib.suppress(ConfigError):  # it would make every checkpoint fail
            encode(state_of(value), name, {})
            self._adopted[name] = value
        return state is not None

    def find(self) -> tuple[str, str] | None:
        """Returns an unregistered object's description and the name for it, if any has been noticed."""
        for value in list(self._seen):
            if not (self._search(value) or isinstance(value, ReduceLROnPlateau)):  # see note_use()
                if isinstance(value, nn.Module):
                    return f"a copy of the model ({type(value).__name__})", "ema"
                if value in self._used or not _is_abandoned(vars(value)):
                    return f"the {type(value).__name__}", "scheduler"
        if marked := self.scheduled_optimizers():
            parts = (part for value in self._registered for part in _parts(value))
            scheduled = {id(_optimizer_of(part)) for part in parts if not isinstance(part, Optimizer)}
            if any(id(optimizer) not in scheduled and _has_scheduler(optimizer) for optimizer in marked):
                return "the learning-rate scheduler", "scheduler"
        return None

    def scheduled_optimizers(self) -> list[Optimizer]:
        """Returns those that an LRScheduler has marked, even one that has not been called since joining."""
        return [each for each in self._optimizers.updaters if hasattr(each.step, "_wrapped_by_lr_sched")]

    def _search(self, value: Any) -> bool:
        """Returns whether an object is part of the model or of a registered object."""
        for owner in self._model, *self._registered:  # a registered object may have gained parts
            if value not in self._covered:
                self._cover(owner)
        return value in self._covered

    def _cover(self, owner: Any) -> None:
        self._covered.update(part for part in _parts(owner) if isinstance(part, nn.Module | LRScheduler))

    def _is_relevant(self, value: Any) -> bool:
        optimizer = _optimizer_of(value) if isinstance(value, LRScheduler) else None
        return self._optimizers.trains_model(optimizer) if optimizer else isinstance(value, nn.Module)

    def _name(self, value: Any) -> str:
        """A scheduler replaces an earlier one of its class and optimizer. Modules of a kind are numbered."""
        kind = type(value).__name__
        if not isinstance(value, nn.Module):
            return f"{kind} of {self._optimizers.key(_optimizer_of(value))}"
        update = getattr(value, "multi_avg_fn", None) or getattr(value, "avg_fn", None)
        kind = f"{kind} with {getattr(update, '__qualname__', None)}"
        return f"{kind}#{sum(_kind_in(name) == kind for name in self._adopted)}"


def _outermost_stepping(scheduler: LRScheduler) -> LRScheduler:
    """Takes a scheduler whose ``step()`` is running. Returns the one that the script has called."""
    frame: FrameType | None = sys._getframe()
    while frame:
        if frame.f_globals is vars(lr_scheduler) and frame.f_code.co_name == "step":
            scheduler = frame.f_locals["self"]
        frame = frame.f_back
    return scheduler


def _kind_in(name: str) -> str:
    """Removes a module's number from its name."""
    return name.partition("#")[0]


def _optimizer_of(scheduler: Any) -> Any:
    """Returns the optimizer that an object refers to, without Accelerate's wrapper, or None."""
    optimizer = getattr(scheduler, "optimizer", None)
    if type(optimizer).__module__.startswith("accelerate."):
        return _optimizer_of(optimizer)
    return optimizer


def _has_scheduler(optimizer: Optimizer) -> bool:
    """An optimizer keeps its mark after a scheduler has gone, as that of a search for the learning rate."""
    for holder in gc.get_referrers(optimizer):  # either an object or its attributes
        attributes = vars(holder) if issubclass(type(holder), LRScheduler) else holder
        is_scheduler = type(attributes) is dict and {"optimizer", "base_lrs"} <= attributes.keys()
        if is_scheduler and not _is_abandoned(attributes):
            return True
    return False


def _is_abandoned(scheduler: Mapping[str, Any]) -> bool:
    """Takes a scheduler's attributes. Returns whether it has run, and other rates have been set since."""
    rates = [group["lr"] for group in scheduler["optimizer"].param_groups]
    return scheduler.get("last_epoch", 0) > 0 and list(scheduler.get("_last_lr", rates)) != rates


def _parts(value: Any, depth: int = 4) -> Iterator[Any]:
    """Yields the modules and schedulers whose state may be part of a registered object's."""
    if isinstance(value, nn.Module):
        yield from value.modules()
        return
    if isinstance(value, Optimizer | torch.Tensor) or depth == 0:
        return
    attributes = getattr(value, "__dict__", {})
    if "optimizer" in attributes:
        yield value
    members = attributes.values()
    if isinstance(value, list | tuple | Mapping) and len(value) <= _MAX_PARTS:
        members = [*members, *(value.values() if isinstance(value, Mapping) else value)]
    for member in members:
        yield from _parts(member, depth - 1)


def has_weights_of(module: nn.Module, model: nn.Module) -> bool:
    """Returns whether a module's parameters are the model's, perhaps on another device or in another type."""

    def are_equal(theirs: Tensor, own: Tensor) -> bool:
        return checksum(theirs) == checksum(local(own).detach().to(local(theirs)))

    return all(map(are_equal, module.parameters(), model.parameters()))
