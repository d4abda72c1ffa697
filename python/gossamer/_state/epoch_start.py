"""Lets the script's code before the batches of an epoch run a second time, without another effect.

A job that resumes within an epoch runs that code again. It must draw the same random numbers, such as for a
permutation of the samples, and must not shuffle a registered list or lower the learning rate once more.
"""

from collections.abc import Callable
from typing import Any

from .._optim.optimizer_set import OptimizerSet

_Values = dict[tuple[str, int, str], float]  # by optimizer, parameter group and key


class EpochStart:
    """What the latest epoch's first code has begun with, and what it has done to the parameter groups.

    Args:
        optimizers: The attached ones.
        random_state: Returns that of the global and the registered generators.
        set_random_state: Restores it.
        keep: Copies what that code must leave as the checkpoint has it, and returns what restores that.
    """

    def __init__(
        self,
        optimizers: OptimizerSet,
        random_state: Callable[[], dict[str, Any]],
        set_random_state: Callable[[dict[str, Any]], None],
        keep: Callable[[], Callable[[], None]],
    ) -> None:
        self._optimizers, self._keep = optimizers, keep
        self._random_state, self._set_random_state = random_state, set_random_state
        self._record: dict[str, Any] = {}
        self._loaded_values: _Values | None = None  # those of a checkpoint, until an epoch begins
        self._end: Callable[[], None] | None = None  # while the code runs

    def state_dict(self) -> dict[str, Any]:
        if not self._record:
            return {}
        return {**self._record, "values": self._loaded_values or self._values()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._record, self._end = state if own else {}, None
        self._loaded_values = self._record.get("values")

    def begin(self, epoch: int, continues: bool) -> None:
        """Call before the code. The epoch ``continues`` unless a resumed job may have to repeat it."""
        loaded, self._loaded_values = self._loaded_values, None
        if continues and loaded is not None and self._record["epoch"] == epoch:
            self._begin_again(loaded)
        else:
            self._begin_new(epoch)

    def end(self) -> None:
        """Call when the script asks for a batch, or leaves the epoch."""
        end, self._end = self._end, None
        if end:
            end()

    def _begin_new(self, epoch: int) -> None:
        self._record, random, before = {}, self._random_state(), self._values()

        def record() -> None:
            after = self._values()
            changes = {key: (old, after[key]) for key, old in before.items() if after.get(key, old) != old}
            self._record = {"epoch": epoch, "random": random, "changes": changes}

        self._end = record

    def _begin_again(self, loaded: _Values) -> None:
        """A value that the script has assigned since it resumed, or that its code now sets anew, applies."""
        restore_kept, present = self._keep(), self._values()
        changes = {key: pair for key, pair in self._record["changes"].items() if key in present}
        self._assign({key: old for key, (old, _) in changes.items() if present[key] == loaded.get(key)})
        self._set_random_state(self._record["random"])

        def restore() -> None:
            restore_kept()
            values = self._values()
            repeated = [key for key, pair in changes.items() if values.get(key) in pair and key in loaded]
            self._assign({key: loaded[key] for key in repeated})

        self._end = restore

    def _values(self) -> _Values:
        return {
            (name, index, key): value
            for name, groups in self._optimizers.group_numbers().items()
            for index, group in enumerate(groups)
            for key, value in group.items()
        }

    def _assign(self, values: _Values) -> None:
        optimizers = self._optimizers.by_name()
        for (name, index, key), value in values.items():
            optimizers[name].param_groups[index][key] = value
