"""Catches up with what the script has done to the model, before the runtime uses it."""

from .._comm.communicator import Communicator
from .._runtime.errors import ConfigError
from .._state.loads import WeightLoadTracker
from .._state.replica import ModelReplica
from .._state.state import TrainingState


class ModelGuard:
    """Adopts reassigned and loaded weights, and rejects the changes that a run cannot follow."""

    def __init__(
        self, comm: Communicator, replica: ModelReplica, state: TrainingState, loads: WeightLoadTracker
    ) -> None:
        self._flat = comm.flat
        self._replica = replica
        self._state = state
        self._loads = loads

    def may_block(self) -> bool:
        """Returns whether ``check()`` has to wait for the other peers."""
        return self._loads.needs_collective()

    def check(self) -> None:
        """Handles whatever the script has done to the model since the last check."""
        self._flat.validate()
        if self._replica.is_averaged:
            return
        self._state.check_progress()
        self._loads.check()

    def check_in_backward(self) -> None:
        """Like ``check()``, but straight-through quantization may have swapped the weights out for now."""
        with self._flat.sparing_aliases():
            self.check()

    def require_local(self, operation: str) -> None:
        """Like ``check()``, but raises ConfigError inside ``averaged_model()``."""
        if self._replica.is_averaged:
            raise ConfigError(f"{operation} is not allowed inside averaged_model(); exit the block first")
        self.check()

    def require_trainable(self, operation: str) -> None:
        """Like ``require_local()``, but also raises ConfigError if the weights can only be the final ones."""
        self.require_local(operation)
        self._loads.require_trainable()

    def mark_trained(self) -> None:
        """Call at the end of each step."""
        self._loads.trained = True
