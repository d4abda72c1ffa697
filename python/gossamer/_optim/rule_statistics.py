"""Takes care of the C++ ``UpdateStatistics``, which hold all that the update rule remembers."""

from typing import Any

from .._comm.communicator import Communicator
from .estimator import Estimator, HostCopies


class RuleStatistics(Estimator):
    """Makes sure that the copies from the GPU are complete whenever the runtime reads them.

    Attributes:
        update_copies: Makes the arrays for ``UpdateRule.observe_update()``.
        statistic_copies: Makes those for ``UpdateRule.observe_statistic()``.
    """

    def __init__(self, comm: Communicator) -> None:
        self._node = comm.node
        self._statistics = comm.statistics
        self.update_copies = HostCopies(comm.flat.device)
        self.statistic_copies = HostCopies(comm.flat.device)

    def end_updates(self) -> None:
        self.update_copies.end_step()
        self._statistics.end_updates()

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        assert self._node
        self._wait_for_copies()
        theirs = self._node.all_gather(self._statistics.save_for_node())[source]
        if is_behind:
            self._statistics.load_from_node(theirs)

    def end_step(self) -> None:
        self.statistic_copies.end_step()
        self._statistics.end_step()

    def state_dict(self) -> dict[str, Any]:
        self._wait_for_copies()
        return {"estimator": self._statistics.save()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._statistics.load(state["estimator"], own)

    def _wait_for_copies(self) -> None:
        self.update_copies.wait()
        self.statistic_copies.wait()
