"""The optimizers of a joined model."""

import math
import weakref
import zlib
from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .hyperparameters import hyperparameters
from .optimizers import is_built_in, nested_optimizers, parameters_of, parts_of
from .turns import OptimizerTurns

GroupNumbers = dict[str, list[dict[str, Any]]]  # those in the parameter groups, by the optimizer's name


class OptimizerSet:
    """The optimizers that train the model.

    Some optimizers, called *containers* here, leave their updates to other optimizers, their *parts*. The
    script steps the container, but the parts have the learning rates, the multipliers and usually the state.

    Attributes:
        turns: The optimizers that a step waits for.
        updaters: The optimizers that change the parameters themselves, which excludes containers.
        attached: The optimizers whose state dicts are part of a checkpoint.
        settings: The hyperparameters with which each attached optimizer began the run.
        manual_lr: The learning rate of the last hand-written update.
        on_attach: Called after an optimizer was added.
        on_discover: Called before an optimizer is added at its first step.
        on_next_step: Unless it is None, called once, before the next update by any optimizer.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.turns = OptimizerTurns()
        self.updaters: list[Optimizer] = []
        self.attached: list[Optimizer] = []
        self.settings: weakref.WeakKeyDictionary[Optimizer, dict[str, str]] = weakref.WeakKeyDictionary()
        self.manual_lr = math.nan
        self.on_attach: Callable[[], None] = lambda: None
        self.on_discover: Callable[[Optimizer], None] = lambda _: None
        self.on_next_step: Callable[[], None] | None = None
        self._parts: weakref.WeakKeyDictionary[Optimizer, list[Optimizer]] = weakref.WeakKeyDictionary()

    @property
    def idle(self) -> set[Hashable]:
        return self.turns.idle

    @property
    def stepped(self) -> set[Hashable]:
        return self.turns.stepped

    def attach(self, optimizer: Optimizer) -> None:
        """Adds an optimizer that the script has named.

        Raises:
            ConfigError: It has parameters outside the model, or does not suit the algorithm.
        """
        if optimizer in self.attached or optimizer in self.updaters:
            return
        self.validate(optimizer)
        self.add(optimizer)
        self.on_attach()

    def add(self, optimizer: Optimizer) -> None:
        """Like ``attach()``, but leaves the validation to the optimizer's first step, and calls nothing."""
        self._add_turn(optimizer)
        self.updaters += [other for other in self.updaters_in(optimizer) if other not in self.updaters]
        self._save(optimizer)

    def admit(self, optimizer: Optimizer) -> bool:
        """Call whenever the script steps an optimizer. Returns whether that is new to this object.

        Raises:
            ConfigError: As for ``attach()``. The script may have added parameter groups since.
        """
        self.validate(optimizer)
        is_new = optimizer not in self.turns.optimizers
        if is_new:
            self._discover(optimizer)
        if self.on_next_step:
            self.on_next_step()
            self.on_next_step = None
        return is_new

    def _discover(self, optimizer: Optimizer) -> None:
        unknown = [updater for updater in self.updaters_in(optimizer) if updater not in self.updaters]
        if unknown and self.parts(optimizer) and self._has_own_state_dict(optimizer):
            self.on_discover(optimizer)
        for updater in unknown:
            self.on_discover(updater)
            self._forget_predecessor(updater)
        self._add_turn(optimizer)
        self.updaters += unknown
        # It may step for the first time after the step has ended. That must not begin another one.
        if unknown and len(self.turns.optimizers) > 1:
            self.turns.idle.add(optimizer)
        if unknown:
            self._save(optimizer)
            self.on_attach()

    def _add_turn(self, optimizer: Optimizer) -> None:
        """Makes steps wait for an optimizer, instead of for its parts or for a container that holds it."""
        replaced = self._descendants(optimizer)
        for container in list(self._parts):
            if optimizer in self._descendants(container):
                replaced.append(container)
        self.turns.add(optimizer, replaced)

    def _save(self, optimizer: Optimizer) -> None:
        """Makes checkpoints include the state of an optimizer, and of its parts, once."""
        if self._has_own_state_dict(optimizer):  # such a container knows how to save its parts
            parts = self._descendants(optimizer)
            self.attached = [other for other in self.attached if other not in parts]
        else:
            for part in self.parts(optimizer):
                self._save(part)
        if optimizer not in self.attached:
            self.attached.append(optimizer)
            for each in nested_optimizers(optimizer):  # by its first step, an inner one may have another rate
                self.settings.setdefault(each, hyperparameters(each))

    @staticmethod
    def _has_own_state_dict(optimizer: Optimizer) -> bool:
        return type(optimizer).state_dict is not Optimizer.state_dict

    def _forget_predecessor(self, updater: Optimizer) -> None:
        """An optimizer that the script creates anew replaces one with the same class and parameters."""
        for old in [other for other in self.updaters if self.key(other) == self.key(updater)]:
            containers = [container for container in list(self._parts) if old in self._descendants(container)]
            dropped = [old, *containers]
            self.updaters.remove(old)
            self.attached = [other for other in self.attached if other not in dropped]
            self.turns.remove(dropped)

    def validate(self, optimizer: Optimizer) -> None:
        """Raises ConfigError for parameters outside the model, or if the algorithm needs plain SGD."""
        for parameter in parameters_of(optimizer):
            if id(parameter) not in self._comm.flat.index and parameter.requires_grad:
                raise ConfigError(
                    f"the optimizer has a parameter of shape {list(parameter.shape)} that is not in the "
                    "joined model; add it to the model before joining or, if it must stay local, give it an "
                    "optimizer of its own that is not passed to join()"
                )
        if self._comm.run.requires_plain_sgd and not all(map(_is_plain_sgd, self.updaters_in(optimizer))):
            raise ConfigError(
                f"{self._comm.run.algorithm} has its own update rule; use torch.optim.SGD without momentum"
            )

    def parts(self, optimizer: Optimizer) -> list[Optimizer]:
        """Returns the parts of a container that train the model, or nothing for any other optimizer."""
        parts = self._parts.get(optimizer)
        if parts is None:
            self._parts[optimizer] = []  # ends the search if a part refers back to its container
            found = [part for part in parts_of(optimizer) if self.indices(part)]
            parts = [part for part in found if optimizer not in self._descendants(part)]
            self._parts[optimizer] = parts
        return parts

    def _descendants(self, optimizer: Optimizer) -> list[Optimizer]:
        found = []
        for part in self.parts(optimizer):
            found += [part, *self._descendants(part)]
        return found

    def updaters_in(self, optimizer: Optimizer) -> list[Optimizer]:
        """Returns the optimizer itself, or those inside it that are not containers."""
        return [other for other in [optimizer, *self._descendants(optimizer)] if not self.parts(other)]

    def indices(self, optimizer: Optimizer) -> list[int]:
        """Returns the positions of the optimizer's parameters in the flat vector."""
        return self._comm.flat.positions(parameters_of(optimizer))

    def trains_model(self, optimizer: Optimizer) -> bool:
        """Returns whether any of the optimizer's parameters is in the flat vector."""
        return not self._comm.flat.index.keys().isdisjoint(map(id, parameters_of(optimizer)))

    def key(self, optimizer: Optimizer) -> str:
        """Identifies an optimizer by its class and parameters."""
        return f"{type(optimizer).__name__}-{zlib.crc32(str(self.indices(optimizer)).encode()):08x}"

    def by_name(self) -> dict[str, Optimizer]:
        """Returns the attached optimizers under names that are stable across restarts."""
        return self._name(self.attached)

    def group_numbers(self) -> GroupNumbers:
        """Returns the floats in the groups of the attached optimizers, such as their learning rates."""
        return {
            name: [
                {key: value for key, value in group.items() if type(value) is float}
                for group in optimizer.param_groups
            ]
            for name, optimizer in self.by_name().items()
        }

    def assign_numbers(self, numbers: GroupNumbers) -> None:
        """Reverses ``group_numbers()``. Entries may be missing."""
        for name, optimizer in self.by_name().items():
            for group, own in zip(optimizer.param_groups, numbers.get(name, []), strict=False):
                group.update(own)

    def updaters_by_name(self) -> dict[str, Optimizer]:
        """Returns the updaters under names that are the same on all peers."""
        return self._name(self.updaters)

    def _name(self, optimizers: list[Optimizer]) -> dict[str, Optimizer]:
        named: dict[str, Optimizer] = {}
        for optimizer in optimizers:
            name = self.key(optimizer)
            while name in named:
                name += "+"
            named[name] = optimizer
        return named

    def usage_keys(self, updater: Optimizer) -> dict[int, int]:
        """Returns a key for each of an optimizer's parameters, by the parameter's index.

        The update rule keeps its statistics under these keys. Two optimizers that share a parameter may use
        it in different steps, so they get different keys for it.
        """
        keys = {index: index for index in self.indices(updater)}
        for earlier in self.updaters[: self.updaters.index(updater)]:
            for index in keys.keys() & self.indices(earlier):
                keys[index] += len(self._comm.flat.parameters)
        return keys

    def lr(self) -> float:
        """Returns the largest learning rate, or NaN if there is none."""
        rates = []
        for optimizer in self.updaters:
            rates += [float(group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None]
        return max(rates, default=self.manual_lr)

    def relative_lrs(self, lr: float) -> list[tuple[int, float]]:
        """Returns (index, learning rate / ``lr``) for the parameters with a smaller learning rate."""
        ratios = []
        for optimizer in self.updaters:
            for group in optimizer.param_groups:
                if group.get("lr") is not None and float(group["lr"]) < lr:
                    ratio = float(group["lr"]) / lr
                    ratios += [(index, ratio) for index in self._comm.flat.positions(group["params"])]
        return ratios

    def are_built_in(self) -> bool:
        """Returns whether Gossamer describes all optimizers itself, which implies that none communicates."""
        return all(map(is_built_in, [*self.attached, *self.updaters]))


def _is_plain_sgd(optimizer: Optimizer) -> bool:
    if not isinstance(optimizer, torch.optim.SGD):
        return False
    return not any(group["momentum"] for group in optimizer.param_groups)
