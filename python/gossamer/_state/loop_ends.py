"""Gives the code between two loops the weights that it had, when a resumed script runs it again.

That code may export the model, or copy it as a teacher. Each process therefore writes its weights beside the
checkpoints when a loop ends, and keeps the file if another loop follows.
"""

import contextlib
import pickle
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.serialization import Decoder, MalformedError, encode, from_json, to_json
from .._comm.tensors import as_bytes, assign, local
from .local_hook import add_local_hook
from .state import TrainingState

# A script with more loops keeps no files, so that they cannot fill the disk. Keeping only some would make the
# script overwrite its best model with an early one.
_MAX_FILES = 8
# The collectives that may run on earlier weights. Any other one might save them, or adapt the algorithm.
_READING_CALLS = {"averaged_model", "average_module", "barrier", "broadcast", "all_gather", "all_reduce"}


class LoopEnds:
    """The model and the registered modules at the ends of the job's earlier loops, by the loops' names."""

    def __init__(self, comm: Communicator, state: TrainingState, is_resumable: Callable[[], bool]) -> None:
        self._comm, self._state, self._is_resumable = comm, state, is_resumable
        self._names: list[str] = []  # of the loops that have a file
        self._latest: str | None = None  # the loop that has ended, until another one begins
        self._has_too_many = False
        self._is_complete = True  # False if the job has run loops before there were such files
        self._prefix: Path | None = None  # of the files that this process has written
        self._repeated: str | None = None  # the loop whose following code is running again
        self._is_shown = False
        self._hooks = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        comm.peer.cleanup.callback(self.remove_unused_files)

    def state_dict(self) -> dict[str, Any]:
        return {
            "names": list(self._names),
            "processes": self._comm.regular_size,
            "has_too_many": self._has_too_many,
            "is_complete": self._is_complete,
        }

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._is_complete = state.get("is_complete", False)
        self._has_too_many = state.get("has_too_many", False)
        self._names = list(state["names"]) if state.get("processes") == self._comm.regular_size else []

    # The job that runs a loop

    def save(self, loop: str) -> None:
        """Call when a loop ends. Like a failed checkpoint, a failure does not end training."""
        has_its_weights = self._state.has_stepped or self._state.has_loaded_only  # unlike a peer that rejoins
        if not (has_its_weights and self._is_resumable()) or self._has_too_many or loop in self._names:
            return
        self._latest = loop
        if len(self._names) == _MAX_FILES:
            return
        self._prefix = self._path("")
        modules = {name: _tensors_of(module) for name, module in self._state.modules_by_name().items()}
        tensors: dict[str, Tensor] = {}
        try:
            header = to_json(encode([self._state.model.values(), modules], "", tensors)).decode()
            torch.save([header, {name: as_bytes(value) for name, value in tensors.items()}], self._path(loop))
        except (OSError, RuntimeError) as error:
            self._latest = None
            self.remove_unused_files()
            warnings.warn(f"cannot save the weights at the end of the loop: {error}", stacklevel=2)

    def begin_loop(self) -> None:
        """Call when a new loop begins."""
        if self._latest is not None:
            self._names.append(self._latest)
            self._latest = None
        if len(self._names) > _MAX_FILES:
            self._names, self._has_too_many, self._prefix = [], True, self._path("")
            self.remove_unused_files()

    def _path(self, loop: str) -> Path:
        checkpointer = self._comm.peer.checkpointer
        name = f"{checkpointer.run_id}-{loop}" if loop else ""
        return Path(checkpointer.directory, f"loop-end-{self._comm.rank}-{name}").absolute()

    def remove_unused_files(self) -> None:
        """Removes those that no further loop has followed, whose space the final model may need."""
        if self._prefix is None:
            return
        endings = tuple(f"-{name}" for name in self._names)
        with contextlib.suppress(OSError):
            for path in self._prefix.parent.glob(f"{self._prefix.name}*"):
                if not path.name.endswith(endings):
                    path.unlink()

    # The job that skips it

    def begin_repeat(self, loop: str) -> None:
        """Call after a skipped loop, once the state is kept."""
        self.end_repeat()
        self._repeated = loop
        self._show()
        model = self._comm.flat.model
        if not isinstance(model, torch.jit.ScriptModule):
            hook = add_local_hook(model.register_state_dict_pre_hook, self._before_read, self._before_read)
            self._hooks.enter_context(hook)

    def end_repeat(self) -> None:
        self._hooks.close()
        self._repeated, self._is_shown = None, False

    def before_collective(self, name: str) -> None:
        """Call while the state is kept, and outside of ``averaged_model()``."""
        is_reading = name.removesuffix("()") in _READING_CALLS
        if is_reading and self._is_shown:
            self._state.adopt_model()
            return
        self._state.undo_changes()
        self._is_shown = False
        if is_reading:
            self._show()
        elif name == "finish()":
            self.end_repeat()

    def _before_read(self, *_: object) -> None:
        if not self._is_shown:
            self._show()
        if not self._is_shown and self._is_complete and not self._state.changes.accepts:
            self._comm.peer.refusals.refuse(
                "the job has resumed in a later loop, and lacks the weights with which this one ended, so "
                "the script would export or copy later ones; skip that code if the loop before it has taken "
                "no step in this process"
            )

    def _show(self) -> None:
        if self._repeated is None or self._repeated not in self._names:
            return
        try:
            header, data = torch.load(self._path(self._repeated), "cpu", weights_only=True, mmap=True)
            model, modules = Decoder(data.get).decode(from_json(header.encode()), {})
        except (OSError, RuntimeError, ValueError, pickle.UnpicklingError, MalformedError):
            return
        self._is_shown = True
        for name, module in self._state.modules_by_name().items():
            saved = modules.get(name, {})
            for key, tensor in _tensors_of(module).items():
                if key in saved and saved[key].shape == local(tensor).shape:
                    assign(tensor, saved[key])
        self._state.model.set_values(model)
        self._state.adopt_model()


def _tensors_of(module: nn.Module) -> dict[str, Tensor]:
    return {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
