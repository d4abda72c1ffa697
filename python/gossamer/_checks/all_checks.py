"""The list of all checks."""

from collections.abc import Iterator

from .._comm.communicator import Communicator
from .._optim.optimizer_set import OptimizerSet
from .assumptions import CommunicatingOptimizerCheck, LocalModelCheck, PerStepCollectiveCheck
from .decisions import decision_checks
from .mixing import DiscardedMixingCheck
from .observer import StepCheck
from .rare_rows import DenseTableCheck, PartlySharedRowsCheck, RareParameterCheck, UnevenRowsCheck
from .rescaling import LocalRescalingCheck
from .setup import ForeignReductionCheck, IdenticalBatchCheck, ManualUpdateCheck, MisplacedClippingCheck


class Checks:
    """The observers of one peer. Iterating over it yields them.

    Args:
        comm: The peer's communicator.
        optimizers: Those of the model.
        collectives_remedy: What to do about ``torch.distributed`` collectives in every step.

    Attributes:
        local_model: Evaluations pause this check.
        mixing: Checkpoints include the state of this check.
        per_gradient: The few observers that look at single gradients, of which a step has many.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet, collectives_remedy: str) -> None:
        self.local_model = LocalModelCheck(comm)
        self.mixing = DiscardedMixingCheck(comm, optimizers)
        self.per_gradient: list[StepCheck] = [ForeignReductionCheck(comm), IdenticalBatchCheck(comm)]
        self._observers: list[StepCheck] = [
            *self.per_gradient,
            ManualUpdateCheck(comm, optimizers),
            MisplacedClippingCheck(comm),
            self.mixing,
            CommunicatingOptimizerCheck(comm),
            self.local_model,
            PerStepCollectiveCheck(comm, collectives_remedy),
            LocalRescalingCheck(comm),
            *decision_checks(comm),
            DenseTableCheck(comm),
            UnevenRowsCheck(comm),
            PartlySharedRowsCheck(comm),
            RareParameterCheck(comm),
        ]

    def __iter__(self) -> Iterator[StepCheck]:
        return iter(self._observers)
