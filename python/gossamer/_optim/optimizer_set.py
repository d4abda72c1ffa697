"""The optimizers of a joined model."""

import math
import weakref
import zlib
from collections.abc import Callable

import torch
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .hyperparameters import hyperparameters
from .mixing_check import DiscardedMixingCheck
from .optimizers import parameters_of, traits_of


class OptimizerSet:
    """The optimizers that train the model.

    Attributes:
        attached: All known optimizers.
        settings: The hyperparameters with which each began the run.
        idle: Those that a training step does not wait for, because they missed an earlier one.
        stepped: Those that have stepped in the current training step.
        manual_lr: The learning rate of the last hand-written update.
        mixing_check: What is known about whether their steps keep the mixing.
        on_attach: Called after an optimizer was added.
        on_discover: Called before an optimizer is added at its first step.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._index = comm, comm.flat.index
        self.attached: list[Optimizer] = []
        self.settings: weakref.WeakKeyDictionary[Optimizer, dict[str, str]] = weakref.WeakKeyDictionary()
        self.idle: set[Optimizer] = set()
        self.stepped: set[Optimizer] = set()
        self.manual_lr = math.nan
        self.mixing_check = DiscardedMixingCheck(comm)
        self.on_attach: Callable[[], None] = lambda: None
        self.on_discover: Callable[[Optimizer], None] = lambda _: None

    def attach(self, optimizer: Optimizer) -> None:
        if optimizer not in self.attached:
            self.validate(optimizer)
            self.attached.append(optimizer)
            self.settings[optimizer] = hyperparameters(optimizer)
            self.on_attach()

    def discover(self, optimizer: Optimizer) -> None:
        """Attaches an optimizer at its first step. It replaces one with the same class and parameters."""
        self.validate(optimizer)
        self.on_discover(optimizer)
        self.attached = [other for other in self.attached if self.key(other) != self.key(optimizer)]
        self.idle = {*self.idle.intersection(self.attached), optimizer}
        self.attach(optimizer)

    def all_stepped(self) -> bool:
        return self.stepped | self.idle >= set(self.attached)

    def validate(self, optimizer: Optimizer) -> None:
        worker = self._comm.peer.worker
        for parameter in parameters_of(optimizer):
            if parameter.requires_grad and id(parameter) not in self._index:
                raise ConfigError(
                    f"the optimizer has a parameter of shape {list(parameter.shape)} that is not in the "
                    "joined model; add it to the model before joining or, if it must stay local, give it an "
                    "optimizer of its own that is not passed to join()"
                )
        if worker.requires_plain_sgd and not (
            isinstance(optimizer, torch.optim.SGD) and not any(g["momentum"] for g in optimizer.param_groups)
        ):
            raise ConfigError(
                f"{worker.algorithm} has its own update rule; use torch.optim.SGD without momentum"
            )

    def indices(self, optimizer: Optimizer) -> list[int]:
        """Returns the positions of the optimizer's parameters in the flat vector."""
        return self._comm.flat.positions(parameters_of(optimizer))

    def by_name(self) -> dict[str, Optimizer]:
        """Returns the optimizers under names that are stable across restarts."""
        named: dict[str, Optimizer] = {}
        for optimizer in self.attached:
            name = self.key(optimizer)
            while name in named:
                name += "+"
            named[name] = optimizer
        return named

    def lr(self) -> float:
        """Returns the largest learning rate, or NaN if there is none."""
        rates = [group.get("lr") for optimizer in self.attached for group in optimizer.param_groups]
        return max((float(rate) for rate in rates if rate is not None), default=self.manual_lr)

    def relative_lrs(self, lr: float) -> list[tuple[int, float]]:
        """Returns (index, learning rate / ``lr``) for the parameters with a smaller learning rate."""
        return [
            (self._index[id(parameter)], float(group["lr"]) / lr)
            for optimizer in self.attached
            for group in optimizer.param_groups
            if group.get("lr") is not None and float(group["lr"]) < lr
            for parameter in group["params"]
            if id(parameter) in self._index
        ]

    def momenta(self) -> dict[int, float]:
        """Returns the momentum with which each parameter is updated, by its index, if that is known."""
        momenta: dict[int, float] = {}
        for optimizer in self.attached:
            traits = traits_of(optimizer)
            if traits is None:
                continue
            for group in optimizer.param_groups:
                momenta |= dict.fromkeys(self._comm.flat.positions(group["params"]), traits.lookahead_of(group))
        return momenta

    def key(self, optimizer: Optimizer) -> str:
        """Identifies an optimizer by its class and parameters."""
        return f"{type(optimizer).__name__}-{zlib.crc32(str(self.indices(optimizer)).encode()):08x}"
