"""Collects and restores a process's training state. The C++ worker owns the checkpoint files and protocol."""

import contextlib
import math
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from .._comm.communicator import Communicator
from .._comm.forms import Forms, reject_packed
from .._comm.measures import measure_magnitudes
from .._comm.serialization import Decoder, MalformedError, check_text, deep_copy, encode, from_json, to_json
from .._comm.tensors import (
    as_bytes,
    checksum,
    clean_name,
    is_dense,
    local,
    unshard,
)
from .._core import STATE_CHECK_INTERVAL, Checkpointer, StateSource, TensorRole
from .._data.shares import Shares
from .._optim.changes import HyperparameterChanges, ScriptValues
from .._optim.hyperparameters import hyperparameters
from .._optim.moments import known_moments, known_momentum
from .._optim.optimizer_set import OptimizerSet
from .._optim.schedulers import SchedulerSync
from .._runtime import rng
from .._runtime.errors import ConfigError, printable
from . import extra_state
from .epochs import Epochs
from .optimizer_form import load_foreign
from .optimizer_state import OptimizerStates, keep_only_groups, state_checksums
from .rank_state import RankFile, is_loader
from .replica import ModelReplica, assign
from .size import state_bytes
from .snapshot import KeptState
from .unregistered import UnregisteredObjects

# Tensors of other types are stored as bytes.
_SAFETENSORS_DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.bool: "BOOL",
}
MODEL_FILE_DTYPES = _SAFETENSORS_DTYPES | {
    torch.complex64: "C64",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
}

_MAX_SETTINGS = 16  # per name; a script may register a new scheduler in every epoch
_EPOCHS = "epochs()"  # the entry of a rank's file for the loader of that loop

# A tensor for the worker: its name, safetensors type, shape, bytes, whether it is the model's, and its role.
_Entry = tuple[str, str, list[int], Tensor, bool, TensorRole]


class Stateful(Protocol):
    """Any object with ``state_dict()`` and ``load_state_dict()``, such as a scheduler or a GradScaler."""

    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class StatePart(Protocol):
    """One of Gossamer's own objects with state, which may come from another peer."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None: ...


class TrainingState:
    """The model, optimizers, registered objects and random number generators of one process.

    Loaded state is *pending* until the script attaches or registers its owner.

    A registered object belongs either to the job or to this rank. For an object of the job, such as a
    scheduler, any peer's copy will do. An object of the rank, such as its data loader, never loads another
    rank's state. A pending state whose name is in ``_of_rank`` has therefore always come from this rank,
    whatever other peers claim.

    State from another member of an invited job is *foreign*, and must have the form of its owner's own. While
    it is pending, it remains foreign, also in this process's checkpoints.

    Attributes:
        user_values: The keyword arguments of the last ``save()``, or those that were loaded.
        reports_changes: Whether to compare loaded hyperparameters with those of the script.
        changes: Does that.
        unregistered: The objects that the script uses without registering them.
        records: The parts that serve only to resume. Peers do not send them, and older checkpoints lack them.
        has_loaded: Whether this process continues from a checkpoint or from another peer's state.
        epochs: The position of the epoch loop.
        shares: The peers' numbers of micro-batches.
        last_step_was_dry_run: Whether the only step of this process so far was a dry run.
        is_outline: Whether this process has only a member's small state, for a dry run on its own weights.
        on_undo: Called when ``undo_changes()`` has replaced the weights.
        loop_total: Returns the total of the ``steps()`` loop that is running, or 0.
    """

    def __init__(
        self,
        comm: Communicator,
        checkpointer: Checkpointer,
        replica: ModelReplica,
        optimizers: OptimizerSet,
        parts: Mapping[str, StatePart],
        resizable: Sequence[str],
    ) -> None:
        self._comm, self._flat = comm, comm.flat
        self._checkpointer = checkpointer
        self._replica, self._optimizers, self._parts = replica, optimizers, parts
        self._gpu: int | None = None
        if self._flat.device.type == "cuda":
            self._gpu = self._flat.device.index
        self.user_values: dict[str, Any] = {}
        self.reports_changes = True
        self.last_step_was_dry_run = False
        self.is_outline = False
        self._before_dry_run: dict[str, Any] = {}  # the states of the rank's objects, while `is_outline`
        self.loop_total: Callable[[], int] = lambda: 0
        self._random_in_loop: dict[str, Any] | None = None  # loaded, until that loop continues
        self._objects: dict[str, Stateful] = {}
        self._pending_objects: dict[str, Any] = {}
        self._foreign: set[str] = set()  # the names of the pending objects that another member has sent
        self._forms = Forms(resizable)
        self._of_rank: set[str] = set()  # the names of the objects that belong to this rank
        self._awaited: set[str] = set()  # those whose state must come from the rank's file
        self._has_rank_state = False  # this process has trained, or has loaded a state
        self._awaits_epochs = False  # the position of the epoch loop must come from its file too
        self._rank_files: tuple[RankFile, RankFile] | None = None  # once checkpoints have a directory
        self._resumed_step: int | None = None  # of the loaded state, unless a running peer has sent it
        self._steps_taken = 0  # by this process
        # The first boundary replaces the files, which may be from steps that a resumed job repeats.
        self._filed_at: int | None = None
        self._in_dry_run = False  # as of the last catch_up(); the worker's callbacks cannot ask it
        self._saved_processes = comm.regular_size  # of the job that saved the pending objects
        self._optimizer_states = OptimizerStates(optimizers, self._forms)
        # Checksums of the weights (under None) and the optimizers, while the script must not change them.
        self._guarded: dict[Optimizer | None, list[int]] = {}
        self._measurement: Callable[[], list[tuple[str, float, bool]]] | None = None  # in flight on a GPU
        self._elastic = comm.run.elastic
        self.shares = Shares(comm)
        self.epochs = Epochs(self.shares, self._elastic, self._objects.values(), comm.all_gather)
        self._schedulers = SchedulerSync(self._elastic, comm.run.asynchronous)
        self.epochs.skip_schedules = lambda epoch: self._schedulers.skip_epoch(self._objects, epoch)
        optimizers.on_attach = self._load_pending
        optimizers.on_discover = self._optimizer_states.on_discover
        self.has_loaded = False
        self.changes = HyperparameterChanges(comm.run.accepts_changed_job)
        self._compares: bool | None = None  # whether the loaded settings are this rank's; None from a peer
        # By name, the class and the hyperparameters of each scheduler that the script has registered.
        self._settings: dict[str, list[dict[str, str]]] = {}
        self._saved_settings: dict[str, list[dict[str, str]]] = {}
        self._loaded_objects: dict[str, Any] = {}  # the states that objects have loaded since the last step
        self._kept: KeptState | None = None
        self.on_undo: Callable[[], None] = lambda: None
        self.unregistered = UnregisteredObjects(comm, optimizers, self._objects.values())
        self.records: dict[str, StatePart] = {"unregistered": self.unregistered}

    def register(self, objects: Mapping[str, Stateful], owner: str | None = None) -> None:
        if owner not in (None, "job", "rank"):
            raise ConfigError(f"owner must be 'job' or 'rank', got {owner!r}")
        for name, value in objects.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise TypeError(
                    f"{name} needs state_dict() and load_state_dict(); pass plain values to save()"
                )
            encode(value.state_dict(), name, {})  # fail now rather than at the first checkpoint
            self._schedulers.check(name, value, of_rank=owner == "rank")
        for name, value in objects.items():
            if owner == "rank" or (owner is None and is_loader(value)):
                if name not in self._of_rank:  # any peer may have sent what was loaded under this name
                    self._schedulers.forget_positions([name])
                    if name in self._pending_objects:
                        del self._pending_objects[name]
                        self._foreign.discard(name)
                        self._awaited.add(name)
                self._of_rank.add(name)
            else:
                self._of_rank.discard(name)
            self._note_registration(name, value)
        self._objects.update(objects)
        self.catch_up()
        if self._kept:
            self._kept.add({name: value for name, value in objects.items() if not is_loader(value)})

    def _note_registration(self, name: str, value: Stateful) -> None:
        if (adopted := self.unregistered.on_register(value)) is not None:
            self._pending_objects.setdefault(name, adopted)
        if self._kept and name in self._loaded_objects and self._objects.get(name) is not value:
            self._pending_objects[name] = self._loaded_objects[name]  # it is that of a later loop's object
        if isinstance(value, LRScheduler) and self._objects.get(name) is not value:
            history = self._settings.setdefault(name, [])
            settings = {"class": type(value).__name__, **hyperparameters(value)}
            history[:] = [*(earlier for earlier in history[-_MAX_SETTINGS:] if earlier != settings), settings]

    @property
    def has_stepped(self) -> bool:
        return self._steps_taken > 0

    @property
    def has_loaded_only(self) -> bool:
        """Whether the state is that of a checkpoint, which this process has not trained yet."""
        return self._resumed_step is not None and not self.has_stepped

    @property
    def restores_data(self) -> bool:
        """Whether the script has a loader or sampler that finds its position by itself."""
        return self.shares.has_dealer or any(map(is_loader, self._objects.values()))

    # The code between loops that a resumed job had completed; see loop_history.py

    @property
    def is_kept(self) -> bool:
        return self._kept is not None

    def keep_for_later_loop(self, has_begun: bool) -> None:
        """Remembers the state. ``has_begun`` says whether the job had taken steps in that loop."""
        model, _ = self._replica.training_values(lambda: self._model_tensors(with_parameters=True))
        modules = {name: module.get_extra_state() for name, module in self._stateful_modules().items()}
        self._kept = KeptState({"model": model, "modules": modules}, self._gpu)
        self._kept.add({name: value for name, value in self._objects.items() if not is_loader(value)})
        self._kept.add(self._optimizers.by_name())
        self._optimizer_states.has_successors = has_begun

    def undo_changes(self, is_final: bool = False) -> None:
        """Returns the model to the kept state. If that ``is_final``, so does everything else."""
        if self._kept is None:
            return
        self._flat.validate()
        kept = self._kept.model.restore()
        with torch.no_grad(), self._replica.in_training_mode(always=True):
            self._restore_model(kept["model"], StateSource.EXACT, lambda tensor: tensor, is_foreign=False)
        self._comm.push_model()
        self._restore_extra_states(kept, is_foreign=False)
        self.on_undo()
        if is_final:
            rest = self._kept
            self._kept = None
            rest.restore_others()

    def registered_modules(self) -> list[nn.Module]:
        return [value for value in self._objects.values() if isinstance(value, nn.Module)]

    def catch_up(self) -> None:
        """Loads the state that is waiting, and brings schedulers up to the step count.

        Call it between steps.
        """
        self._in_dry_run = self._comm.progress.in_dry_run
        if self._of_rank or (self._elastic and self.epochs.in_use):
            self._open_rank_files()
        if not self.epochs.is_leaving_epoch:
            self._load_pending()
            self._schedulers.catch_up(self._objects, self._comm.progress.job_step)

    def continue_random_numbers(self) -> None:
        """Undoes the draws of a resumed script's setup, such as ``iter(loader)``. Call it between steps.

        The run that saved the state had made them before its loop.
        """
        if self._random_in_loop is not None and self._is_in_loop():
            rng.set_state(self._random_in_loop, self._gpu)
            self._random_in_loop = None

    def _is_in_loop(self) -> bool:
        return self._schedulers.step < self.loop_total()

    def file_rank_state(self) -> None:
        """Lets the next process of this rank continue its data from here. Call it between steps."""
        if not self._elastic or self._filed_at == self._steps_taken:
            return
        self._filed_at = self._steps_taken
        with_weights = self._steps_taken % RankFile.WEIGHTS_INTERVAL == 0
        self._write_rank_files(self._data_states(), with_weights)

    @contextlib.contextmanager
    def following_admission(self) -> Iterator[None]:
        """Wrap each step boundary. The end of a dry run may advance the step, the model or all state."""
        if self._in_dry_run:
            self._schedulers.expect_jump([*self._objects, *self._pending_objects])
            with self._replica.copies.following():
                yield
        else:
            yield
        if self.is_outline:
            # A member's state will not replace these. Loaders stay, because an iterator cannot rewind.
            names = {
                name for name in self._of_rank & self._objects.keys() if not is_loader(self._objects[name])
            }
            self._before_dry_run = deep_copy(self._object_states(names))

    def _rank_weights(self) -> set[str]:
        return {name for name in self._of_rank if isinstance(self._objects.get(name), nn.Module | Optimizer)}

    def _data_states(self) -> dict[str, Any]:
        return self._object_states(self._of_rank - self._rank_weights())

    def _open_rank_files(self) -> None:
        """Locates the files, which the worker's callbacks cannot do, and takes the awaited states."""
        if not self._checkpointer.directory:
            return
        place = self._checkpointer.directory, self._checkpointer.run_id, self._comm.rank
        self._rank_files = RankFile(*place), RankFile(*place, weights=True)
        if self._awaits_epochs:
            self._awaits_epochs = False
            self.epochs.left_at = self._rank_files[0].read()[1].get(_EPOCHS, {})
        for file in self._rank_files:
            if self._awaited:
                self._take_awaited(*file.read())

    def _take_awaited(self, step: int, filed: dict[str, Any]) -> None:
        found = self._awaited & filed.keys()
        self._pending_objects.update({name: filed[name] for name in found})
        self._awaited -= found
        if found and self._resumed_step not in (None, step):
            warnings.warn(
                f"the job resumes from step {self._resumed_step}, but rank {self._comm.rank} has its state "
                f"of {', '.join(sorted(found))} from step {step}, so it may repeat or skip the batches in "
                "between",
                stacklevel=2,
            )

    def _write_rank_files(self, data_states: Mapping[str, Any], with_weights: bool) -> None:
        if not self._rank_files or self._awaited or self._in_dry_run:
            return
        step, (data_file, weights_file) = self._schedulers.step, self._rank_files
        large = self._rank_weights()
        states = dict(data_states)
        if self._elastic:
            position = self.epochs.position(step)
            if position:
                states[_EPOCHS] = position
        if states:
            data_file.write(step, states)
        if large and with_weights:
            weights_file.write(step, self._object_states(large))

    def _object_states(self, names: set[str]) -> dict[str, Any]:
        # The epoch loop saves its own loader, together with the position that belongs to it.
        states = {
            name: value.state_dict()
            for name, value in self._objects.items()
            if name in names and not self.epochs.owns(value)
        }
        return states | {name: state for name, state in self._pending_objects.items() if name in names}

    def end_step(self) -> None:
        if self._awaited:
            warnings.warn(
                f"rank {self._comm.rank} has no state of its own for {_listed(self._awaited)}, "
                "which began anew; give each rank a checkpoint directory that outlasts a restart",
                stacklevel=2,
            )
            self._awaited = set()
        self._has_rank_state = True
        self._random_in_loop = self._kept = None
        self._loaded_objects = {}
        self._steps_taken += 1
        self.last_step_was_dry_run = self._in_dry_run
        self._optimizer_states.end_step()
        self.epochs.end_step()
        if self._comm.progress.has_pending_state:
            for parameter in self._flat.parameters:  # the gradients of a discarded model may be NaN
                if parameter.grad is not None:
                    parameter.grad.detach().zero_()
        self._schedulers.step = self._comm.progress.job_step
        # Measuring one step early means that the worker never waits for the GPU.
        if self._gpu is not None and (self._comm.progress.steps + 1) % STATE_CHECK_INTERVAL == 0:
            self._measurement = self._start_measurement()

    def end_iteration(self) -> None:
        self._schedulers.end_iteration(self._objects, self.epochs.in_use)

    def guard_progress(self) -> None:
        """Makes ``check_progress()`` reject changes to the loaded weights and optimizers."""
        self._guarded = {owner: self._checksums(owner) for owner in (None, *self._optimizers.attached)}

    def release_progress(self) -> None:
        self._guarded = {}

    def check_progress(self) -> None:
        """A restarted process runs the script's setup code again, which must not reset the run's progress."""
        if any(self._checksums(owner) != saved for owner, saved in self._guarded.items()):
            raise ConfigError(
                "the script changed the weights or the optimizer state after this process had loaded those "
                f"of step {self._comm.progress.steps}; initialize them before joining, or only if "
                "gossip.step == 0"
            )

    def _checksums(self, optimizer: Optimizer | None) -> list[int]:
        if optimizer is None:
            return list(map(checksum, self._parameters().values()))
        return state_checksums(optimizer)

    def collect(self, with_parameters: bool = True) -> dict[str, Any]:
        """Returns the state. Its tensors are not copies."""
        if self._kept is None:
            return self._collect(with_parameters)
        with self._kept.in_effect():
            return self._collect(with_parameters)

    def _collect(self, with_parameters: bool) -> dict[str, Any]:
        self._replica.copies.stop_following()  # an evicted peer saves during the exchange
        model, omitted = self._replica.training_values(lambda: self._model_tensors(with_parameters))
        loaders = [name for name, value in self._objects.items() if self.epochs.owns(value)]
        names = {*self._objects, *self._pending_objects}
        if not with_parameters:  # the state is for another rank
            names -= self._of_rank
        return {
            "model": model,
            "shapes": {name: list(local(value).shape) for name, value in self._parameters().items()},
            "sharding": self._comm.sharding,
            "omitted": {name: self._replica.frozen_checksums.get(name) for name in sorted(omitted)},
            "modules": {name: module.get_extra_state() for name, module in self._stateful_modules().items()},
            "optimizers": self._optimizer_states.collect(),
            "objects": self._object_states(names),
            "foreign": sorted(self._foreign),
            "of_rank": sorted(self._of_rank - set(loaders)),
            "loaders": loaders,
            "schedulers": self._schedulers.state_dict(self._unmade_scheduler_calls()),
            "epochs": self.epochs.state_dict(),
            "parts": {name: part.state_dict() for name, part in self._parts.items()},
            "rng": rng.get_state(self._gpu),
            "in_loop": self._is_in_loop(),
            "user": self.user_values,
            **(self._collect_records() if with_parameters else {}),
        }

    def _collect_records(self) -> dict[str, Any]:
        # Until the script's values have been compared, they must not pass for those of the job.
        settings = self._settings if self._optimizers.on_next_step is None else {}
        records = {name: record.state_dict() for name, record in self.records.items()}
        return {"records": {**records, "settings": {**self._saved_settings, **settings}}}

    def _model_tensors(self, with_parameters: bool) -> dict[str, Tensor]:
        tensors = {**self._flat.frozen, **self._persistent_buffers()}
        if with_parameters:  # float32 views include the rounding error of 16-bit parameters
            tensors.update(zip(self._flat.names, self._flat.views, strict=True))
        return tensors

    def _unmade_scheduler_calls(self) -> dict[str, int]:
        """A failure may interrupt the script between a step or an epoch and its ``scheduler.step()``."""
        if not self._comm.peer.aborting:
            return {}
        return self._schedulers.unmade_calls(self._objects, self.epochs.ending)

    def validate(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if the state belongs to a different model."""
        parameters = self._parameters()
        for name in {**parameters, **state["shapes"]}:
            saved = state["shapes"].get(name, "missing")
            current: list[int] | str = "missing"
            if name in parameters:
                current = list(local(parameters[name]).shape)
            if saved != current:
                raise ConfigError(
                    f"the checkpoint is for a different model: '{name}' is {saved} in the checkpoint and "
                    f"{current} in the model; use the same model or another directory"
                )
        if state["sharding"] and self._comm.sharding not in ("", state["sharding"]):
            raise ConfigError(
                "the checkpoint's shards belong to another device mesh or other placements; shard the model "
                "as the run that saved it did, or load its model.safetensors and use another directory"
            )
        for name, expected in state["omitted"].items():
            if expected not in (None, checksum(parameters[name])):
                raise ConfigError(
                    f"frozen parameter '{name}' is not stored in the checkpoint and has different values "
                    "now; load the same base model before resuming"
                )

    def restore(
        self,
        state: Mapping[str, Any],
        source: StateSource,
        read: Callable[[Any], Tensor],
        is_foreign: bool = False,
        is_partial: bool = False,
    ) -> None:
        """Loads validated state.

        Args:
            state: The result of ``collect()``.
            source: How the worker has obtained it.
            read: Maps an entry of ``state["model"]`` to its tensor.
            is_foreign: Whether another member of an invited job has sent it.
            is_partial: Whether the owners of missing entries are meant to keep their own state.
        """
        with self._replica.in_training_mode(always=True):
            self._restore_model(state["model"], source, read, is_foreign)
        if source != StateSource.PEER:  # a rejoining peer's worker has received the parameters itself
            self._comm.push_model()
        self._restore_extra_states(state, is_foreign)
        if source == StateSource.WEIGHTS:  # start_from() begins a new run
            return

        optimizers = dict(state["optimizers"])
        if is_foreign:  # a malformed entry must not leave the others pending without this mark
            for entry in optimizers.values():
                entry["is_foreign"] = True
        self._optimizer_states.pending = optimizers
        saved_rank, self._saved_processes = state["epochs"]["process"]
        is_of_rank = source != StateSource.PEER and not is_foreign and saved_rank == self._comm.rank
        self._resumed_step = None if source == StateSource.PEER else int(state["schedulers"]["step"])
        self._take_objects(state, is_of_rank)
        self.has_loaded, self._kept = True, None
        self._compares = None if source == StateSource.PEER else is_of_rank
        if source != StateSource.PEER:
            records = {} if is_foreign else state.get("records", {})
            self._saved_settings = records.get("settings", {})
            for name, record in self.records.items():
                record.load_state_dict(records.get(name, {}), own=is_of_rank)
            for name, value in self._objects.items():
                if name not in self._pending_objects and (adopted := self.unregistered.on_register(value)):
                    self._pending_objects[name] = adopted
        foreign = state["objects"] if is_foreign else state.get("foreign", ())
        self._foreign = (self._pending_objects.keys() & foreign) - self._of_rank
        self._optimizers.stepped.clear()
        self.epochs.load_state_dict(state["epochs"], own=is_of_rank)
        # If the script has yet to end an older epoch, its end-of-epoch code would advance the new state.
        if not self.epochs.is_leaving_epoch:
            self._load_pending()
        if not is_partial:
            self._warn_about_missing(state)
        self.user_values = state["user"]

        # Measurements and random numbers belong to one process, so only that process continues them.
        is_own = source == StateSource.EXACT
        for name, part in self._parts.items():
            if name in state["parts"] or not is_partial:
                part.load_state_dict(state["parts"][name], own=is_own)
        if is_own:
            rng.set_state(state["rng"], self._gpu)
        self._random_in_loop = None
        if is_own and state["in_loop"]:
            self._random_in_loop = state["rng"]
        self._schedulers.load_state_dict(
            state["schedulers"], state["objects"], self._forms if is_foreign else None
        )
        self._schedulers.forget_positions(self._of_rank - set(state["of_rank"] if is_of_rank else ()))
        if self.changes.accepts:  # those positions have the earlier hyperparameters
            self._schedulers.forget_positions(state["objects"])

    def _restore_extra_states(self, state: Mapping[str, Any], is_foreign: bool) -> None:
        modules = self._stateful_modules()
        if not is_foreign:
            for name, module in modules.items():
                module.set_extra_state(state["modules"][name])
            return
        owners = {type(module).__name__ for module in modules.values()}
        for name, saved in state["objects"].items():
            if extra_state.withhold(saved) and name not in state["of_rank"]:
                owners.add(name)
        if owners:
            warnings.warn(
                f"{_listed(owners)} keeps its own extra state, because set_extra_state() may unpickle what "
                "another machine sends\n"
                "to share that state, store it in buffers, or in a separate object for register_state()",
                stacklevel=2,
            )

    def _take_objects(self, state: Mapping[str, Any], is_of_rank: bool) -> None:
        """Makes the objects' states pending. Those of this rank must have been saved by it, as its own."""
        saved, saved_of_rank = dict(state["objects"]), set(state["of_rank"])
        if is_of_rank:
            own = {name: saved[name] for name in saved_of_rank & saved.keys()}
            self._awaited |= (self._of_rank & saved.keys()) - saved_of_rank
        else:
            own = {name: value for name, value in self._pending_objects.items() if name in self._of_rank}
            own.update(self._before_dry_run)
            self._before_dry_run = {}
            if not self._has_rank_state:
                self._awaited = saved_of_rank | (self._of_rank & saved.keys())
                self._awaits_epochs = self._elastic
        self._of_rank.update(saved_of_rank - self._objects.keys())
        self._pending_objects = {name: value for name, value in saved.items() if name not in self._of_rank}
        self._pending_objects.update(own)
        self._has_rank_state = True

    def _warn_about_missing(self, state: Mapping[str, Any]) -> None:
        missing = self._objects.keys() - state["objects"].keys() - {*state["loaders"], *state["of_rank"]}
        missing -= self._loaded_objects.keys()  # it was saved before the script registered it
        if state["optimizers"]:
            missing |= self._optimizers.by_name().keys() - state["optimizers"].keys()
        if missing:
            warnings.warn(f"the checkpoint has no state for {', '.join(sorted(missing))}", stacklevel=3)

    def _restore_model(
        self, model: Mapping[str, Any], source: StateSource, read: Callable[[Any], Tensor], is_foreign: bool
    ) -> None:
        targets = self._model_tensors(with_parameters=True)
        modules = {clean_name(f"{name}."): module for name, module in self._flat.model.named_modules()}
        parameters = self._parameters()
        for name, entry in model.items():
            path, _, attribute = name.rpartition(".")
            if name in targets:
                value = read(entry)
                # validate() has seen only the announced shapes, and native code relies on the real ones.
                if name in parameters and getattr(value, "shape", None) != local(targets[name]).shape:
                    raise MalformedError(f"the loaded state is corrupt: '{name}' has the wrong shape")
                if is_foreign:
                    value = self._forms.conform(value, local(targets[name]), name)
                assign(targets[name], value)
            elif f"{path}." in modules:  # a buffer that the module creates on first use
                value = read(entry)
                if is_foreign:
                    value = self._forms.conform(value, None, name)
                modules[f"{path}."].register_buffer(attribute, value.to(self._flat.device))
        self._replica.unique_frozen.update(self._flat.frozen.keys() & model.keys())
        if source != StateSource.PEER:
            self._flat.write()

    def update_model(self) -> None:
        """Called by the worker before an automatic checkpoint."""
        self._comm.push_model()

    def model_changed(self) -> None:
        """Called by the worker if it gives up a checkpoint after it has changed the model."""
        self._comm.pull_model()

    def measure_state(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Called by the worker to check the buffers and the optimizers' state."""
        earlier, self._measurement = self._measurement, None
        if earlier and recent:
            return earlier()
        return self._start_measurement()()

    def _start_measurement(self) -> Callable[[], list[tuple[str, float, bool]]]:
        """Begins to measure the largest magnitudes. Returns a function that waits for the result."""
        groups = self._measured_tensors()
        download = measure_magnitudes(list(groups.values()))

        def wait() -> list[tuple[str, float, bool]]:
            results = []
            for ((name, is_buffer), tensors), magnitude in zip(groups.items(), download(), strict=True):
                if is_buffer and magnitude == math.inf:  # a mask may gain -inf at any time
                    finite = local(tensors[0]).nan_to_num(posinf=math.inf, neginf=0)
                    (magnitude,) = measure_magnitudes([[finite]])()
                results.append((name, magnitude, is_buffer))
            return results

        return wait

    def _measured_tensors(self) -> dict[tuple[str, bool], list[Tensor]]:
        """Groups the tensors by their name in messages, and by whether they are buffers."""
        groups = {(f"buffer '{name}'", True): [value] for name, value in self._persistent_buffers().items()}
        for name, optimizer in self._optimizers.by_name().items():
            if name in self._optimizer_states.pending:  # its current state is about to be replaced
                continue
            for state in optimizer.state.values():
                if not isinstance(state, dict):  # some optimizers keep values that belong to no parameter
                    continue
                for key, value in state.items():
                    if isinstance(value, Tensor):
                        groups.setdefault((f"'{key}' of optimizer {name}", False), []).append(value)
        return groups

    def export_state(self, with_parameters: bool) -> tuple[bytes, list[_Entry]]:
        """Called by the worker for a checkpoint or a rejoining peer. Returns the metadata and the tensors."""
        if with_parameters:
            # Completing the exchanges in flight may have changed it. An elastic run does not do that, and the
            # processes of its nodes may save without each other.
            self._comm.pull_model(gathers=not self._elastic)
            self._write_rank_files(self._data_states(), with_weights=True)
        state = self.collect(with_parameters)
        model = state.pop("model")
        tensors: dict[str, Tensor] = {}
        encoded_model = {name: encode(value, name, tensors) for name, value in model.items()}
        # Another member may have named a buffer. One that is stored in parts leaves its name free, and the
        # state of a loader must not pass for it, or other members could replace that when the job resumes.
        in_model = model.keys() & tensors.keys()
        saved = {
            "model": encoded_model,
            "device": self._flat.device.type,
            "state": encode(state, "state", tensors),
        }

        # A run that resumes from the averaged model combines these tensors as averaged_model() would. They
        # include the optimizers' copies of the weights, which would otherwise undo the average.
        copies = {local(tensor).data_ptr() for _, tensor in self._replica.copies.pairs()}
        in_model.update(name for name, tensor in tensors.items() if local(tensor).data_ptr() in copies)
        copied = self._replica.copied_tensors(model)
        if copied:  # see StateTensor in runtime/storage/state_dict.h
            names = bytearray("\n".join(copied).encode())
            tensors["copied_tensors"] = torch.frombuffer(names, dtype=torch.uint8)

        roles = self._roles_of_moments()
        entries = []
        for name, tensor in tensors.items():
            role = TensorRole.ESSENTIAL
            if name.startswith("state/optimizers/"):
                role = roles.get(tensor.data_ptr(), TensorRole.TRAINED)
            elif name in model or name.startswith(("state/objects/", "state/parts/")):
                role = TensorRole.TRAINED
            if tensor.numel():
                entries.append(self._entry(name, tensor, name in in_model, role))
        return to_json(saved), entries

    def saved_bytes(self) -> int:
        """Called by the worker. Returns a lower bound on the size of every rank's checkpoint."""
        omitted = self._replica.omissible_parameters()
        model = [tensor for name, tensor in self._model_tensors(True).items() if name not in omitted]
        of_job = [value for name, value in self._objects.items() if name not in self._of_rank]
        return state_bytes([*model, *self._optimizers.by_name().values(), *of_job])

    def _roles_of_moments(self) -> dict[int, TensorRole]:
        """Returns the roles of the optimizers' moving averages, by their addresses."""
        roles: dict[int, TensorRole] = {}
        for optimizer in self._optimizers.by_name().values():
            for moment in known_moments(optimizer):
                roles[local(moment).data_ptr()] = TensorRole.MOMENT
            for moment in map(local, known_momentum(optimizer)):
                if is_dense(moment):
                    roles[moment.data_ptr()] = TensorRole.MOMENTUM
        return roles

    def _entry(self, name: str, tensor: Tensor, in_model: bool, role: TensorRole) -> _Entry:
        data = as_bytes(tensor)
        if self._comm.cuda_device is None or data.device != self._flat.device:  # the worker cannot read it
            data = data.cpu()
        if tensor.dtype not in _SAFETENSORS_DTYPES:
            return name, "U8", list(data.shape), data, in_model, role
        return name, _SAFETENSORS_DTYPES[tensor.dtype], list(tensor.shape), data, in_model, role

    def import_state(
        self,
        metadata: bytes,
        source: StateSource,
        reset_momentum: bool,
        omitted: list[str],
        is_outline: bool,
        is_foreign: bool,
    ) -> None:
        """Called by the worker with the result of ``export_state()``."""
        with _rejecting_foreign() if is_foreign else contextlib.nullcontext():
            self._import_state(metadata, source, reset_momentum, set(omitted), is_outline, is_foreign)

    def _import_state(
        self,
        metadata: bytes,
        source: StateSource,
        reset_momentum: bool,
        absent: set[str],
        is_outline: bool,
        is_foreign: bool,
    ) -> None:
        def read_bytes(name: str) -> Tensor | None:
            if name in absent:
                return None
            return torch.frombuffer(self._checkpointer.read_tensor(name), dtype=torch.uint8).clone()

        decoder = Decoder(read_bytes, is_foreign)
        keeps_own = is_outline and self._steps_taken > 0  # an outline for a dry run precedes the first step
        if source == StateSource.PEER:
            self._replica.copies.stop_following()
            if not keeps_own:
                self._optimizer_states.discard()
        try:
            saved = from_json(metadata)
            devices = self._devices_for(saved["device"])
            state = {**decoder.decode(saved["state"], devices), "model": saved["model"]}
        except (MalformedError, KeyError, TypeError) as error:
            if source == StateSource.PEER:
                raise MalformedError(f"cannot load the state that a peer has sent: {error}") from error
            raise ConfigError(
                "the checkpoint was not written by Gossip.save(); use another directory"
            ) from error
        if is_foreign:
            check_text([list(state["model"]), state["optimizers"], state["parts"], state["schedulers"]])
            for key in state.keys() - {"model", "modules", "optimizers", "objects"}:
                reject_packed(state[key], key)
        self.validate(state)
        self.is_outline = is_outline and not keeps_own
        if is_outline:
            _drop_incomplete(state, absent)
        if keeps_own:
            _drop_replica(state)
        elif reset_momentum:  # the mark stays with an entry that has to wait for its optimizer
            for entry in state["optimizers"].values():
                entry["reset_momentum"] = True
        # Model tensors are read one at a time, so there is never a second copy of the model.
        self.restore(state, source, lambda entry: decoder.decode(entry, {}), is_foreign, is_outline)

    def _devices_for(self, saved_with: str) -> dict[str, torch.device]:
        """Tensors that were on the model's accelerator follow the model, whose device may have changed."""
        if saved_with != "cpu":
            return {saved_with: self._flat.device}
        if self._gpu is not None:
            return {"cuda": self._flat.device}
        if torch.cuda.device_count():
            return {"cuda": torch.device("cuda")}
        return {}

    def model_file(self) -> tuple[list[tuple[str, str, list[int]]], Callable[[int], Tensor], dict[str, str]]:
        """Returns the arguments with which the worker saves the model. Collective within a node.

        Tied tensors keep their first name, which ``load_model()`` accepts. A peer that is aborting makes the
        call in one process only.
        """
        omitted = self._replica.omitted_parameters()
        if self._comm.node and not self._comm.peer.aborting:
            omitted = set.intersection(*self._comm.node.all_gather(omitted))
        self._flat.reshard()
        seen = {id(self._flat.frozen[name]) for name in omitted}
        headers = []
        tensors: list[Tensor] = []
        for name, value in self._flat.model.state_dict(keep_vars=True).items():
            if not isinstance(value, Tensor) or id(value) in seen:
                continue
            seen.add(id(value))
            if is_dense(local(value)) and value.dtype in MODEL_FILE_DTYPES:
                headers.append((clean_name(name), MODEL_FILE_DTYPES[value.dtype], list(value.shape)))
                tensors.append(value.detach())
            elif self._comm.is_main:
                warnings.warn(
                    f"the saved model omits {name}, whose type safetensors cannot store", stacklevel=2
                )

        def read(index: int) -> Tensor:
            tensor = tensors[index]
            return as_bytes(unshard(tensor)).cpu()

        return headers, read, {"format": "pt"}

    def check_optimizers(self) -> None:
        """Raises ConfigError now if the first checkpoint or joining peer would, before training is lost."""
        try:
            for name, entry in self._optimizer_states.collect().items():
                encode(entry["state_dict"], name, {})
        except ConfigError as error:
            raise ConfigError(
                f"{error}, or train with fixed membership and checkpoint={{'every': 'never'}}"
            ) from None

    def warn_about_unused(self) -> None:
        """Warns if loaded state never found its owner."""
        unused = [*self._optimizer_states.pending, *self._pending_objects]
        if unused:
            warnings.warn(
                f"the saved state of {printable(', '.join(unused))} has not been restored; use the same "
                "optimizers and register_state() calls as the run that saved it",
                stacklevel=2,
            )

    def _load_pending(self) -> None:
        """Gives loaded state to the optimizers and objects that are known by now."""
        compares = self.reports_changes and self._compares is not None
        loaded: list[Any] = self._optimizer_states.load_pending(self._compare if compares else None)
        for optimizer in loaded:
            if self._guarded:
                self._guarded[optimizer] = self._checksums(optimizer)
        if self._kept:
            self._kept.add({self._optimizers.key(optimizer): optimizer for optimizer in loaded})
        for name, value in self._objects.items():
            if name in self._pending_objects or name in self._awaited:
                self._check_division(name, value)
            if name not in self._pending_objects or self._is_replaced_later(name):
                continue
            if isinstance(value, LRScheduler):
                self._load_scheduler(name, value, compares)
                loaded.append(value)
            else:
                self._load_object(name, value)
        if loaded and compares:
            states = self._pending_objects.values()
            self.changes.apply(any(isinstance(state, Mapping) and "_last_lr" in state for state in states))

    def _is_replaced_later(self, name: str) -> bool:
        """Returns whether a name's state is for a scheduler of another class, which the script registers."""
        classes = [settings["class"] for settings in self._saved_settings.get(name, [])]
        kind = type(self._objects[name]).__name__
        return kind in classes and kind != classes[-1]

    def _load_scheduler(self, name: str, scheduler: LRScheduler, compares: bool) -> None:
        own = self._settings[name][-1]
        script = ScriptValues(scheduler, own)
        self._load_object(name, scheduler)
        # A scheduler's state lacks the learning rate, which its constructor has reset to that of step 0.
        self._optimizer_states.restore_groups(scheduler.optimizer)
        history = self._saved_settings.get(name)
        if compares and history:
            self._compare(name, script, own if own in history else history[-1])
        elif compares:  # the script that saved the state may have changed these values while it ran
            self.compare_settings(name, script, hyperparameters(scheduler), refuses=False)

    def _compare(self, name: str, script: ScriptValues, saved: Mapping[str, str]) -> None:
        self.compare_settings(name, script, saved, refuses=bool(self._compares))

    def compare_settings(
        self, name: str, script: ScriptValues, saved: Mapping[str, str], refuses: bool
    ) -> None:
        """Like ``HyperparameterChanges.add()``. The next update settles the differences."""
        self.changes.add(name, script, saved, refuses)
        self._optimizers.on_next_step = self._settle_changes

    def _settle_changes(self) -> None:
        self.changes.settle(warns=self._comm.is_main)
        self._optimizer_states.adopt_script_settings()

    def _check_division(self, name: str, value: Stateful) -> None:
        if name in self._of_rank and is_loader(value) and self._saved_processes != self._comm.regular_size:
            raise ConfigError(
                f"the position of '{name}' was saved by {self._saved_processes} processes, and cannot be "
                f"divided between {self._comm.regular_size}; resume with the same number, iterate with "
                "epochs(), or do not register it, so that it begins again"
            )

    def _load_object(self, name: str, value: Stateful) -> None:
        """Loads pending state. Raises ConfigError if a data loader could not continue from it."""
        # A DataLoader drops its iterator when it loads a state, so only the script can keep that alive.
        stale = None
        if isinstance(value, DataLoader) and getattr(value, "_iterator", None) is not None:
            stale = weakref.ref(value._iterator)
        state = self._loaded_objects[name] = self._pending_objects.pop(name)
        is_foreign = name in self._foreign
        self._foreign.discard(name)
        if is_foreign and isinstance(value, nn.Module | Optimizer | LRScheduler):
            check_text(state)
        extra_state.fill_in(state, value)
        if is_foreign:
            load_foreign(value, state, name, self._forms)
        else:
            value.load_state_dict(state)
        if stale and stale() not in (None, getattr(value, "_iterator", None)):
            raise ConfigError(
                f"the script holds an iterator of '{name}' from before its position was restored, which "
                "would repeat samples; call resume() before iter(), or iterate with epochs()"
            )

    def _parameters(self) -> dict[str, Tensor]:
        return {**dict(zip(self._flat.names, self._flat.parameters, strict=True)), **self._flat.frozen}

    def _persistent_buffers(self) -> dict[str, Tensor]:
        buffers = {}
        for path, module in self._flat.model.named_modules():
            for name, buffer in module.named_buffers(path, recurse=False):
                attribute = name.rpartition(".")[2]
                if attribute not in module._non_persistent_buffers_set:
                    buffers[clean_name(name)] = buffer
        return buffers

    def _stateful_modules(self) -> dict[str, nn.Module]:
        return {
            clean_name(f"{name}."): module
            for name, module in self._flat.model.named_modules()
            if type(module).get_extra_state is not nn.Module.get_extra_state
            and not isinstance(module, torch.jit.ScriptModule)
        }


@contextlib.contextmanager
def _rejecting_foreign() -> Iterator[None]:
    """Explains the errors that a missing field or one of the wrong type causes while a state is loaded."""
    try:
        yield
    except ConfigError:
        raise
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise MalformedError(
            f"cannot load the state that another member has sent: {error!r:.200}; use the same script and "
            "version of Gossamer on all machines"
        ) from error


def _listed(names: set[str]) -> str:
    return printable(", ".join(sorted(names)))


def _drop_incomplete(state: dict[str, Any], absent: set[str]) -> None:
    """Lets the owners of the ``absent`` tensors keep their own state, because zeros might not be valid."""

    def is_complete(path: str) -> bool:
        return not any(name == path or name.startswith(f"{path}/") for name in absent)

    state["model"] = {name: entry for name, entry in state["model"].items() if name not in absent}
    for kind in "objects", "parts":
        state[kind] = {
            name: saved for name, saved in state[kind].items() if is_complete(f"state/{kind}/{name}")
        }
    for name, entry in state["optimizers"].items():
        if not is_complete(f"state/optimizers/{name}"):
            keep_only_groups(entry)


def _drop_replica(state: dict[str, Any]) -> None:
    """Drops the weights from a state, along with everything that fits only them. The job's progress stays."""
    state["model"], state["parts"] = {}, {}
    for entry in state["optimizers"].values():
        if "state_dict" in entry:
            keep_only_groups(entry)
