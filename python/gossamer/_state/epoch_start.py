"""Prepares for the script's code before the batches of an epoch to run a second time.

A job that resumes within an epoch runs that code again. It must draw the same random numbers, such as for a
permutation of the samples, and must not lower the learning rate once more. Its changes to other objects stay:
they may belong with what cannot be undone, as a best score does with an exported model.
"""

from collections.abc import Callable, Mapping
from typing import Any

from .._optim.optimizer_set import OptimizerSet
from .._optim.schedulers import undo_later_calls

_Values = dict[tuple[str, int, str], float]  # by optimizer, parameter group and key


class EpochStart:
    """What the latest epoch's first code has begun with, and what it has done to the parameter groups.

    Args:
        optimizers: The attached ones.
        registered: A view of the objects of ``register_state()``.
        random_state: Returns that of the global and the registered generators.
        set_random_state: Restores it.
    """

    def __init__(
        self,
        optimizers: OptimizerSet,
        registered: Mapping[str, Any],
        random_state: Callable[[], dict[str, Any]],
        set_random_state: Callable[[dict[str, Any]], None],
    ) -> None:
        self._optimizers, self._registered = optimizers, registered
        self._random_state, self._set_random_state = random_state, set_random_state
        self._record: dict[str, Any] = {}
        self._loaded_values: _Values | None = None  # those of a checkpoint, until an epoch begins
        # While the code runs for the first time, and while it runs again.
        self._make_record: Callable[[], None] | None = None
        self._restore: Callable[[], None] | None = None

    def state_dict(self) -> dict[str, Any]:
        if not self._record:
            return {}
        return {**self._record, "values": self._loaded_values or self._values()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        """A new rank takes the changes too, or it would end up with other rates than the rest."""
        self._record = {key: value for key, value in state.items() if own or key != "random"}
        self._loaded_values = state.get("values")
        self._make_record = self._restore = None

    def begin(self, epoch: int) -> None:
        """Call before the code."""
        loaded, self._loaded_values = self._loaded_values, None
        if loaded is not None and self._record["epoch"] == epoch:
            self._begin_again(loaded)
        else:
            self._begin_new(epoch)

    def end(self) -> None:
        """Call when the script asks for a batch, or leaves the epoch."""
        self.end_repetition()
        make_record, self._make_record = self._make_record, None
        if make_record:
            make_record()

    def end_repetition(self) -> None:
        """Returns to the checkpoint's generators and rates. Call it before the state is saved, too."""
        restore, self._restore = self._restore, None
        if restore:
            restore()

    def _begin_new(self, epoch: int) -> None:
        self._record, random, before = {}, self._random_state(), self._values()

        def make_record() -> None:
            after = self._values()
            changes = {key: (old, after[key]) for key, old in before.items() if after.get(key, old) != old}
            self._record = {"epoch": epoch, "random": random, "changes": changes}

        self._make_record = make_record

    def _begin_again(self, loaded: _Values) -> None:
        """A value that the script has assigned since it resumed, or that its code now sets anew, applies."""
        random, undo_calls, present = self._random_state(), undo_later_calls(self._registered), self._values()
        changes = {key: pair for key, pair in self._record["changes"].items() if key in present}
        self._assign({key: old for key, (old, _) in changes.items() if present[key] == loaded.get(key)})
        self._set_random_state(self._record.get("random", random))

        def restore() -> None:
            self._set_random_state(random)
            undo_calls()
            values = self._values()
            repeated = [key for key, pair in changes.items() if values.get(key) in pair and key in loaded]
            self._assign({key: loaded[key] for key in repeated})

        self._restore = restore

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
