"""All estimators of a peer, behind the interface of one."""

from collections.abc import Callable
from typing import Any

from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .batch_statistics import BatchStatistics
from .estimator import Estimator, Update
from .inner_momentum import InnerMomentum
from .late_spikes import LateSpikes
from .lr_scale import AdagradSums, LrScale
from .mean_norm import MeanNorm
from .optimizer_set import OptimizerSet
from .rare_rows import SparseRowScale, UnusedParameters
from .rule_statistics import RuleStatistics
from .shared_moments import SharedMoments


class Estimators(Estimator):
    """Runs the estimators in the order in which they depend on each other.

    Attributes:
        lr_scale: The learning-rate multiplier.
        norms: The norm of the mean gradient, for calls that only measure it.
        spikes: What clipping leaves to the next step.
        statistics: The norms and means of the combined batch.
    """

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        remembered = RuleStatistics(comm)
        self.lr_scale = LrScale(comm, optimizers, remembered.update_copies)
        self.spikes = LateSpikes(comm, remembered.statistic_copies)
        self.norms = MeanNorm(comm, remembered.update_copies)
        self.statistics = BatchStatistics(
            comm, remembered.statistic_copies, self.spikes, self.lr_scale, self.norms
        )
        rows = SparseRowScale(comm)
        self._all: dict[str, Estimator] = {
            "moments": SharedMoments(comm, remembered.update_copies),  # the last one after an update
            "momentum": InnerMomentum(comm),  # the others see the momentum that it sets
            "unused": UnusedParameters(comm, optimizers, rows),  # the others see the gradients that it adds
            "lr_scale": self.lr_scale,
            "rows": rows,
            "adagrad": AdagradSums(comm),
            "spikes": self.spikes,  # at the end of a step, it needs the copies of the previous one
            "norms": self.norms,
            "statistics": remembered,
        }
        self._before_update = self._methods("before_update")
        self._after_update = self._methods("after_update")[::-1]
        self._end_updates = self._methods("end_updates")[::-1]
        self._end_step = self._methods("end_step")

    def _methods(self, name: str) -> list[Callable[..., None]]:
        """Returns that method of each estimator in which it does anything."""
        default = getattr(Estimator, name)
        return [
            getattr(each, name) for each in self._all.values() if getattr(type(each), name) is not default
        ]

    def before_update(self, update: Update) -> None:
        self.lr_scale.classify(update)
        for method in self._before_update:
            method(update)
        # The optimizer may free its gradients, and so may the script if it runs out of memory.
        update.dense, update.sparse = {}, {}

    def after_update(self, update: Update) -> None:
        for method in self._after_update:
            method(update)

    def cancel_update(self, update: Update) -> None:
        for estimator in reversed(self._all.values()):
            estimator.cancel_update(update)

    def end_updates(self) -> None:
        for method in self._end_updates:
            method()

    def copy_within_node(self, source: int, is_behind: bool) -> None:
        for estimator in self._all.values():
            estimator.copy_within_node(source, is_behind)

    def end_step(self) -> None:
        for method in self._end_step:
            method()

    def state_dict(self) -> dict[str, Any]:
        return {name: estimator.state_dict() for name, estimator in self._all.items()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        state = {"spikes": {}, "norms": {}, **state}  # the first checkpoints have neither
        if state.keys() != self._all.keys():
            raise ConfigError(
                "the state was saved by another version of Gossamer; resume with that version, or take only "
                "the checkpoint's weights with start_from()"
            )
        for name, estimator in self._all.items():
            estimator.load_state_dict(state[name], own=own)
