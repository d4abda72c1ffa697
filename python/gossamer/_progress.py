"""Keeps a script's setup code from overwriting the progress of an elastic run."""

import warnings
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ._backup import Snapshot
from ._communicator import Communicator
from ._core import StateSource
from ._hooks import OptimizerSet
from ._serialization import decode, encode
from ._state import TrainingState
from ._tensors import checksum


class ProgressGuard:
    """Holds a copy of received or resumed state until the first step.

    A restarted process runs the whole script again, including code that initializes or loads the weights
    after ``join()``. Writes to a tensor cannot be intercepted, so they are detected and undone instead.
    """

    def __init__(self, comm: Communicator, state: TrainingState, optimizers: OptimizerSet) -> None:
        self._comm, self._state, self._optimizers = comm, state, optimizers
        self._backup: Snapshot | None = None
        self._encoded: Any = None
        self._indices: dict[str, int] = {}  # of the tensors in the backup
        self._weights: list[int] = []
        self._moments: dict[Optimizer, list[int]] = {}
        comm.peer.cleanup.callback(self.release)

    @property
    def active(self) -> bool:
        return self._backup is not None

    def protect(self) -> None:
        """Copies the current state."""
        self.release()
        tensors: dict[str, Tensor] = {}
        self._encoded = encode(self._state.collect(), "state", tensors)
        self._indices = {name: index for index, name in enumerate(tensors)}
        self._backup = Snapshot(list(tensors.values()))
        self._weights = self._weight_checksums()
        self.watch_optimizers()

    def watch_optimizers(self) -> None:
        """Call after attaching an optimizer, which loads its state."""
        for optimizer in self._optimizers.attached if self.active else ():
            if optimizer not in self._moments:
                self._moments[optimizer] = _state_checksums(optimizer)

    def undo_changes(self) -> None:
        """Restores all state if the weights or an optimizer have changed. Collective within a node.

        Buffers and registered objects do not count as changes, because a forward pass or a data loader
        advances them before the first step.
        """
        backup, comm = self._backup, self._comm
        assert backup is not None
        changed = self._weights != self._weight_checksums() or any(
            _state_checksums(optimizer) != saved for optimizer, saved in self._moments.items()
        )
        if not (any(comm.node.all_gather(changed)) if comm.node else changed):
            return

        def read(entry: Any) -> Any:
            return decode(entry, lambda name: backup.read(self._indices[name]))

        # Model tensors stay encoded, so that they are read one at a time.
        state = {key: dict(value[1]) if key == "model" else read(value) for key, value in self._encoded[1]}
        # This source also clears the gradients, which belong to the discarded weights.
        self._state.restore({**state, "user": self._state.user_values}, StateSource.PEER, read)
        self._state.advance_schedulers()
        comm.flat.write()
        comm.push_model()
        self._moments.clear()
        self.watch_optimizers()
        warnings.warn(
            "the script changed the weights or the optimizer state after this process had loaded the state of "
            f"step {comm.peer.worker.steps}, so the changes were undone; initialize them before join(), or "
            "only if gossip.step == 0",
            stacklevel=2,
        )

    def release(self) -> None:
        """Frees the copy. Later changes are kept."""
        if self._backup:
            self._backup.close()
        self._backup = self._encoded = None
        self._moments.clear()

    def _weight_checksums(self) -> list[int]:
        flat = self._comm.flat
        return [checksum(parameter) for parameter in (*flat.parameters, *flat.frozen.values())]


def _state_checksums(optimizer: Optimizer) -> list[int]:
    tensors: dict[str, Tensor] = {}
    encode(optimizer.state_dict()["state"], "state", tensors)
    return [checksum(tensor) for tensor in tensors.values()]
