"""The objects of ``register_state()``, and the loaded states that wait for them."""

import functools
import warnings
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from .._comm.communicator import Communicator
from .._comm.forms import Forms
from .._comm.serialization import check_text, deep_copy
from .._core import Checkpointer
from .._optim.held_objects import state_of
from .._optim.schedulers import SchedulerSync
from .._runtime.errors import ConfigError, printable
from .._runtime.generator_state import GeneratorState
from . import extra_state
from .adapters import ADAPTERS
from .epochs import Epochs
from .optimizer_form import load_foreign
from .optimizer_state import load_in_place
from .rank_state import RankFile, is_loader
from .reloading import Reloader

_EPOCHS = "epochs()"  # the entry of a rank's file for the loader of that loop


class Stateful(Protocol):
    """Any object with ``state_dict()`` and ``load_state_dict()``, such as a scheduler or a GradScaler."""

    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class RegisteredObjects:
    """Decides whose state each object gets, and keeps the rank's own state in its files.

    A registered object belongs either to the job or to this rank. For an object of the job, such as a
    scheduler, any peer's copy will do. An object of the rank, such as its data loader, never loads another
    rank's state. A pending state whose name is in ``of_rank`` has therefore always come from this rank,
    whatever other peers claim.

    State from another member of an invited job is *foreign*, and must have the form of its owner's own. While
    it is pending, it remains foreign, also in this process's checkpoints.
    """

    def __init__(
        self,
        comm: Communicator,
        checkpointer: Checkpointer,
        objects: dict[str, Stateful],
        epochs: Epochs,
        schedulers: SchedulerSync,
        forms: Forms,
    ) -> None:
        self._comm, self._checkpointer, self._elastic = comm, checkpointer, comm.run.elastic
        self._epochs, self._schedulers, self._forms = epochs, schedulers, forms
        self._objects = objects
        epochs.random.registered = self.generators
        self.pending: dict[str, Any] = {}
        self.foreign: set[str] = set()  # the names of the pending objects that another member has sent
        self.of_rank: set[str] = set()  # the names of the objects that belong to this rank
        self.awaited: set[str] = set()  # those whose state must come from the rank's file
        self._has_rank_state = False  # this process has trained, or has loaded a state
        self._awaits_epochs = False  # the position of the epoch loop must come from its file too
        self._rank_files: tuple[RankFile, RankFile] | None = None  # once checkpoints have a directory
        self._before_dry_run: dict[str, Any] = {}  # the states of the rank's objects
        self._saved_processes = comm.regular_size  # of the job that saved the pending objects
        self.loaded: dict[str, Any] = {}  # the states that objects have loaded since the last step
        self._reloaders: dict[int, Reloader] = {}  # by the ids of the objects, which they keep alive

    def add(self, objects: Mapping[str, Stateful]) -> None:
        self._objects.update(objects)
        self._reloaders = {
            id(value): self._reloaders.get(id(value)) or Reloader(value)
            for value in self._objects.values()
            if Reloader.is_needed(value) and not (isinstance(value, ADAPTERS) or is_loader(value))
        }

    def set_owner(self, name: str, is_of_rank: bool) -> None:
        if is_of_rank:
            if name not in self.of_rank:  # any peer may have sent what was loaded under this name
                self._schedulers.forget_positions([name])
                if name in self.pending:
                    del self.pending[name]
                    self.foreign.discard(name)
                    self.awaited.add(name)
            self.of_rank.add(name)
        else:
            self.of_rank.discard(name)

    def states(self, names: set[str]) -> dict[str, Any]:
        # The epoch loop saves its own loader, together with the position that belongs to it.
        states = {
            name: state_of(value)
            for name, value in self._objects.items()
            if name in names and not self._epochs.owns(value)
        }
        return states | {name: state for name, state in self.pending.items() if name in names}

    def take(self, state: Mapping[str, Any], is_of_rank: bool) -> None:
        """Makes the objects' states pending. Those of this rank must have been saved by it, as its own."""
        self._saved_processes = state["epochs"]["process"][1]
        saved, saved_of_rank = dict(state["objects"]), set(state["of_rank"])
        if is_of_rank:
            own = {name: saved[name] for name in saved_of_rank & saved.keys()}
            self.awaited |= (self.of_rank & saved.keys()) - saved_of_rank
        else:
            own = {name: value for name, value in self.pending.items() if name in self.of_rank}
            own.update(self._before_dry_run)
            self._before_dry_run = {}
            if not self._has_rank_state:
                self.awaited = saved_of_rank | (self.of_rank & saved.keys())
                self._awaits_epochs = self._elastic
        self.of_rank.update(saved_of_rank - self._objects.keys())
        self.pending = {name: value for name, value in saved.items() if name not in self.of_rank}
        self.pending.update(own)
        self._has_rank_state = True

    def check_division(self, name: str, value: Stateful) -> None:
        if name in self.of_rank and is_loader(value) and self._saved_processes != self._comm.regular_size:
            raise ConfigError(
                f"the position of '{name}' was saved by {self._saved_processes} processes, and cannot be "
                f"divided between {self._comm.regular_size}; resume with the same number, iterate with "
                "epochs(), or do not register it, so that it begins again"
            )

    def load(self, name: str, value: Stateful) -> None:
        """Loads pending state. Raises ConfigError if a data loader could not continue from it."""
        # A DataLoader drops its iterator when it loads a state, so only the script can keep that alive.
        stale = None
        if isinstance(value, DataLoader) and getattr(value, "_iterator", None) is not None:
            stale = weakref.ref(value._iterator)
        state = self.loaded[name] = self.pending.pop(name)
        is_foreign = name in self.foreign
        self.foreign.discard(name)
        if is_foreign and isinstance(value, nn.Module | Optimizer | LRScheduler):
            check_text(state)
        extra_state.fill_in(state, value)
        if is_foreign:
            self._load(value, state, lambda each: load_foreign(value, each, name, self._forms))
        else:
            self.reload(value, state)
        if stale and stale() not in (None, getattr(value, "_iterator", None)):
            self._comm.peer.refusals.refuse(
                f"the script holds an iterator of '{name}' from before its position was restored, which "
                "would repeat samples; call resume() before iter(), or iterate with epochs()"
            )

    def reload(self, value: Stateful, state: Any) -> None:
        """Loads a state that needs no checks."""
        self._load(value, state, functools.partial(load_in_place, value))

    def _load(self, value: Stateful, state: Any, load: Callable[[Any], None]) -> None:
        if id(value) in self._reloaders:
            self._reloaders[id(value)].load(state, load)
        else:
            load(state)

    def generators(self) -> dict[str, GeneratorState]:
        return {name: value for name, value in self._objects.items() if isinstance(value, GeneratorState)}

    def keep_for_dry_run(self) -> None:
        """Copies the states of the rank's objects, while this process has only an outline."""
        # A member's state will not replace these. Loaders stay, because an iterator cannot rewind.
        names = {name for name in self.of_rank & self._objects.keys() if not is_loader(self._objects[name])}
        self._before_dry_run = deep_copy(self.states(names))

    def end_step(self) -> None:
        if self.awaited:
            names = printable(", ".join(sorted(self.awaited)))
            warnings.warn(
                f"rank {self._comm.rank} has no state of its own for {names}, "
                "which began anew; give each rank a checkpoint directory that outlasts a restart",
                stacklevel=2,
            )
            self.awaited = set()
        self._has_rank_state = True
        self.loaded = {}

    # The files of the rank

    def _rank_weights(self) -> set[str]:
        return {name for name in self.of_rank if isinstance(self._objects.get(name), nn.Module | Optimizer)}

    def open_rank_files(self, resumed_step: int | None) -> None:
        """Locates the files, which the worker's callbacks cannot do, and takes the awaited states."""
        if not self._checkpointer.directory:
            return
        place = self._checkpointer.directory, self._checkpointer.run_id, self._comm.rank
        self._rank_files = RankFile(*place), RankFile(*place, weights=True)
        if self._awaits_epochs:
            self._awaits_epochs = False
            self._epochs.left_at = self._rank_files[0].read()[1].get(_EPOCHS, {})
        for file in self._rank_files:
            if self.awaited:
                self._take_awaited(*file.read(), resumed_step)

    def _take_awaited(self, step: int, filed: dict[str, Any], resumed_step: int | None) -> None:
        found = self.awaited & filed.keys()
        self.pending.update({name: filed[name] for name in found})
        self.awaited -= found
        if found and resumed_step not in (None, step):
            warnings.warn(
                f"the job resumes from step {resumed_step}, but rank {self._comm.rank} has its state "
                f"of {', '.join(sorted(found))} from step {step}, so it may repeat or skip the batches in "
                "between",
                stacklevel=2,
            )

    def write_rank_files(self, with_weights: bool) -> None:
        if not self._rank_files or self.awaited:
            return
        step, (data_file, weights_file) = self._schedulers.step, self._rank_files
        large = self._rank_weights()
        states = self.states(self.of_rank - large)
        if self._elastic:
            position = self._epochs.position(step)
            if position:
                states[_EPOCHS] = position
        if states:
            data_file.write(step, states)
        if large and with_weights:
            weights_file.write(step, self.states(large))
