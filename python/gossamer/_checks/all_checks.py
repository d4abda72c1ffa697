"""The list of all checks."""

import weakref
from collections.abc import Iterator

from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._optim.optimizer_set import OptimizerSet
from .assumptions import CommunicatingOptimizerCheck, LocalModelCheck, PerStepCollectiveCheck
from .decisions import decision_checks
from .mixing import DiscardedMixingCheck
from .observer import StepCheck
from .rare_rows import DenseTableCheck, PartlySharedRowsCheck, RareParameterCheck, UnevenRowsCheck
from .rescaling import LocalRescalingCheck
from .setup import (
    ForeignReductionCheck,
    IdenticalBatchCheck,
    ManualUpdateCheck,
    MisplacedClippingCheck,
    UndeclaredAccumulationCheck,
)

INSPECTED_STEPS = 16  # all checks watch this many steps at the start of each period
INSPECTION_PERIOD = 256  # steps


class Checks:
    """The observers of one peer. Iterating over it yields those that watch the current step.

    A script that passes the checks is likely to keep passing them. To save time, all of them watch only the
    first few steps of each period, and the rest is left to those whose ``keeps_watching()`` is true. A new
    period also begins when the exact start ends, and when an optimizer takes its first step.

    Warnings about the whole run come from the main process, which is rank 0 unless that is absent.

    Args:
        comm: The peer's communicator.
        optimizers: The optimizers that update the model.
        collectives_remedy: What to do about ``torch.distributed`` collectives in every step.

    Attributes:
        local_model: Evaluations pause this check.
        mixing: Checkpoints include the state of this check.
        everyone: All observers, for the events that happen rarely.
        per_gradient: The few that still look at single gradients, of which a step has many.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, collectives_remedy: str) -> None:
        self.local_model = LocalModelCheck(comm)
        self.mixing = DiscardedMixingCheck(comm, optimizers)
        self.per_gradient: list[StepCheck] = [ForeignReductionCheck(comm), IdenticalBatchCheck(comm)]
        self.everyone: list[StepCheck] = [
            *self.per_gradient,
            ManualUpdateCheck(comm, optimizers),
            MisplacedClippingCheck(comm),
            UndeclaredAccumulationCheck(comm),
            self.mixing,
            CommunicatingOptimizerCheck(comm, optimizers),
            self.local_model,
            PerStepCollectiveCheck(comm, collectives_remedy),
            LocalRescalingCheck(comm),
            *decision_checks(comm.run, comm.group, comm.progress, comm.rank),
            DenseTableCheck(comm),
            UnevenRowsCheck(comm),
            PartlySharedRowsCheck(comm),
            RareParameterCheck(comm),
        ]
        self._comm, self._exchange = comm, comm.exchange
        self._is_exact = False
        self._seen: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._inspect()

    def __iter__(self) -> Iterator[StepCheck]:
        return iter(self._watching)

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Call whenever an optimizer steps. Its first step may come long after it was attached."""
        if optimizer not in self._seen:
            self._seen.add(optimizer)
            self._inspect()

    def _inspect(self) -> None:
        """Begins a period, in whose first steps all checks watch."""
        self._steps = 0
        self._watching = self.everyone

    def end_step(self, gossiped: bool) -> None:
        """Reports the end of a step, and selects the observers of the next one."""
        for check in self:
            check.step_ended(gossiped)
        if self.per_gradient:
            self.per_gradient = [check for check in self.per_gradient if check.keeps_watching()]
        self._steps += 1
        was_exact, self._is_exact = self._is_exact, self._exchange.in_exact_start
        if self._steps == INSPECTION_PERIOD or (was_exact and not self._is_exact):
            self._inspect()
        elif self._steps >= INSPECTED_STEPS:
            self._watching = [check for check in self._watching if check.keeps_watching()]
        self._follow_aggregator()

    def _follow_aggregator(self) -> None:
        """Tells the checks if this process has taken over from a main process that has failed."""
        was_main, self._comm.aggregator = self._comm.is_main, self._comm.group.aggregator
        if self._comm.is_main and not was_main:
            for check in self.everyone:
                check.became_main()
            self._inspect()
