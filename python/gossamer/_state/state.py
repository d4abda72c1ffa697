"""Collects and restores a process's training state. The C++ worker owns the checkpoint files and protocol."""

import contextlib
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from .._comm.communicator import Communicator
from .._comm.forms import Forms
from .._comm.serialization import encode
from .._comm.tensors import checksum
from .._core import STATE_CHECK_INTERVAL, Checkpointer, StateSource
from .._data.shares import Shares
from .._optim.changes import HyperparameterChanges, ScriptValues
from .._optim.held_objects import state_of
from .._optim.hyperparameters import hyperparameters
from .._optim.optimizer_set import OptimizerSet
from .._optim.schedulers import SchedulerSync
from .._runtime import rng
from .._runtime.errors import ConfigError, printable
from .._runtime.generator_state import set_states, states_of
from .adapters import adapt, belongs_to_rank
from .container_state import ContainerState
from .epoch_start import EpochStart
from .epochs import Epochs
from .magnitudes import StateMagnitudes
from .model_state import ModelState
from .optimizer_state import OptimizerStates, state_checksums
from .rank_state import RankFile, is_loader
from .registered import RegisteredObjects, Stateful
from .replica import ModelReplica
from .scalers import Scalers
from .size import state_bytes
from .snapshot import KeptState
from .stored_form import Entry, StoredForm, drop_incomplete, drop_replica, rejecting_foreign
from .unregistered import UnregisteredObjects

_MAX_SETTINGS = 16  # per name; a script may register a new scheduler in every epoch


class StatePart(Protocol):
    """One of Gossamer's own objects with state, which may come from another peer."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None: ...


class TrainingState:
    """The model, optimizers, registered objects and random number generators of one process.

    Loaded state is *pending* until the script attaches or registers its owner.

    Attributes:
        model: The model's part of the state.
        user_values: The keyword arguments of the last ``save()``, or those that were loaded.
        reports_changes: Whether to compare loaded hyperparameters with those of the script.
        changes: Does that.
        unregistered: The objects that the script uses without registering them.
        scalers: The GradScalers among those.
        records: The parts that serve only to resume. Peers do not send them, and older checkpoints lack them.
        has_loaded: Whether this process continues from a checkpoint or from another peer's state.
        epochs: The position of the epoch loop.
        shares: The peers' numbers of micro-batches.
        last_step_was_dry_run: Whether the only step of this process so far was a dry run.
        is_outline: Whether this process has only a member's small state, for a dry run on its own weights.
        on_undo: Called when ``undo_changes()`` or ``adopt_model()`` has replaced the weights.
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
        self._replica, self._optimizers, self._parts = replica, optimizers, parts
        self._gpu: int | None = None
        if self._flat.device.type == "cuda":
            self._gpu = self._flat.device.index
        self.user_values: dict[str, Any] = {}
        self.reports_changes = True
        self.last_step_was_dry_run = False
        self.is_outline = False
        self.loop_total: Callable[[], int] = lambda: 0
        self._random_in_loop: dict[str, Any] | None = None  # loaded, until that loop continues
        self._objects: dict[str, Stateful] = {}
        self._owners: dict[str, str | None] = {}  # the arguments with which they were registered
        self._forms = Forms(resizable)
        self._resumed_step: int | None = None  # of the loaded state, unless a running peer has sent it
        self._steps_taken = 0  # by this process
        # The first boundary replaces the files, which may be from steps that a resumed job repeats.
        self._filed_at: int | None = None
        self._in_dry_run = False  # as of the last catch_up(); the worker's callbacks cannot ask it
        self.model = ModelState(comm, replica, self._forms)
        self._optimizer_states = OptimizerStates(optimizers, self._forms)
        self._magnitudes = StateMagnitudes(self.model, optimizers, self._optimizer_states)
        self._stored = StoredForm(comm, checkpointer, replica, optimizers)
        # Checksums of the weights (under None) and the optimizers, while the script must not change them.
        self._guarded: dict[Optimizer | None, list[int]] = {}
        self._elastic = comm.run.elastic
        self.shares = Shares(comm)
        self._epoch_start = EpochStart(optimizers, self._objects, self.random_state, self.set_random_state)
        self.epochs = Epochs(self.shares, self._elastic, self._objects.values(), comm, self._epoch_start)
        self._schedulers = SchedulerSync(self._elastic, comm.run.asynchronous)
        self._registered = RegisteredObjects(
            comm, checkpointer, self._objects, self.epochs, self._schedulers, self._forms
        )
        self.epochs.skip_schedules = lambda epoch: self._schedulers.skip_epoch(self._objects, epoch)
        optimizers.on_attach = self._load_pending
        optimizers.on_discover = self._optimizer_states.on_discover
        self.has_loaded = False
        self.changes = HyperparameterChanges(comm.run.accepts_changed_job)
        self._compares: bool | None = None  # whether the loaded settings are this rank's; None from a peer
        # By name, the class and the hyperparameters of each scheduler that the script has registered.
        self._settings: dict[str, list[dict[str, str]]] = {}
        self._saved_settings: dict[str, list[dict[str, str]]] = {}
        self._kept: KeptState | None = None
        self.on_undo: Callable[[], None] = lambda: None
        self.unregistered = UnregisteredObjects(comm, optimizers, self._objects.values())
        self.scalers = Scalers(optimizers, self._objects.values())
        self.records: dict[str, StatePart] = {
            "unregistered": self.unregistered,
            "epoch_start": self._epoch_start,
        }

    def register(self, objects: Mapping[str, Any], owner: str | None = None) -> None:
        if owner not in (None, "job", "rank"):
            raise ConfigError(f"owner must be 'job' or 'rank', got {owner!r}")
        objects = adapt(objects, self._objects)
        new = self._new_among(objects)
        self._add(objects, owner)
        self.catch_up()
        self._keep(new)  # the code between loops may have changed the others

    def _new_among(self, objects: Mapping[str, Stateful]) -> dict[str, Stateful]:
        return {name: value for name, value in objects.items() if self._objects.get(name) is not value}

    def _add(self, objects: Mapping[str, Stateful], owner: str | None) -> None:
        for name, value in objects.items():
            encode(state_of(value), name, {})  # fail now rather than at the first checkpoint
            self._schedulers.check(name, value, of_rank=owner == "rank")
        for name, value in objects.items():
            self._registered.set_owner(name, owner == "rank" or (owner is None and belongs_to_rank(value)))
            self._note_registration(name, value)
            self._owners[name] = owner
        self._registered.add(objects)

    def _keep(self, objects: Mapping[str, Stateful]) -> None:
        if self._kept:
            self._kept.add({name: value for name, value in objects.items() if not is_loader(value)})

    def _add_new_members(self) -> dict[str, Stateful]:
        """Registers the objects that the script has put into registered containers, and returns them."""
        new: dict[str, Stateful] = {}
        for name, container in list(self._objects.items()):
            if isinstance(container, ContainerState):
                members = self._new_among(adapt(container.members(), self._objects))
                self._add(members, self._owners[name])
                new |= members
        return new

    def begin_loop(self) -> None:
        self.unregistered.begin_loop()
        if new := self._add_new_members():
            self.catch_up()
            self._keep(new)

    def _note_registration(self, name: str, value: Stateful) -> None:
        if (adopted := self.unregistered.on_register(value)) is not None:
            self._registered.pending.setdefault(name, adopted)
        if self._kept and name in self._registered.loaded and self._objects.get(name) is not value:
            # The loaded state is that of a later loop's object.
            self._registered.pending[name] = self._registered.loaded[name]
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
        self._kept = KeptState(self.model.values(), self._gpu, self._registered.reload)
        self._keep(self._objects)
        self._kept.add(self._optimizer_states.by_name())
        self._optimizer_states.has_successors = has_begun

    def undo_changes(self, is_final: bool = False) -> None:
        """Returns the model to the kept state. If that ``is_final``, so does everything else."""
        if self._kept is None:
            return
        self.model.set_values(self._kept.model.restore())
        self.on_undo()
        if is_final:
            rest = self._kept
            self._kept = None
            rest.restore_others()

    def adopt_model(self) -> None:
        """While the state is kept, lets collectives use the present weights, and spares the algorithm."""
        self._flat.validate()
        self._comm.push_model()
        self.on_undo()

    def registered_modules(self) -> list[nn.Module]:
        return list(self.modules_by_name().values())

    def modules_by_name(self) -> dict[str, nn.Module]:
        return {name: value for name, value in self._objects.items() if isinstance(value, nn.Module)}

    def averaged_models(self) -> dict[str, nn.Module]:
        """Returns each ``AveragedModel`` in the job's modules, unless this process has not updated it."""
        return {
            path: part
            for name, module in self.modules_by_name().items()
            for path, part in module.named_modules(prefix=name)
            if isinstance(part, AveragedModel) and name not in self._registered.of_rank and part.n_averaged
        }

    def read_saved_tensors(self) -> None:
        """Touches the tensors that a checkpoint would save of the script's objects, for an observer."""
        model = self._flat.model
        objects = [state_of(value) for value in self._objects.values() if not is_loader(value)]
        states = [[*model.parameters(), *model.buffers()], self.model.extra_states(), objects]
        with contextlib.suppress(ConfigError):  # check_optimizers() explains it
            encode([states, self.unregistered.state_dict(), self._optimizer_states.collect()], "", {})

    def catch_up(self) -> None:
        """Loads the state that is waiting, and brings schedulers up to the step count.

        Call it between steps.
        """
        self._in_dry_run = self._comm.progress.in_dry_run
        if self._registered.of_rank or (self._elastic and self.epochs.in_use):
            self._registered.open_rank_files(self._resumed_step)
        if not self.epochs.is_leaving_epoch:
            self._load_pending()
            self._schedulers.catch_up(self._objects, self._comm.progress.job_step)

    def continue_random_numbers(self) -> None:
        """Undoes the draws of a resumed script's setup, such as ``iter(loader)``. Call it between steps.

        The run that saved the state had made them before its loop.
        """
        if self._random_in_loop is not None and self._is_in_loop():
            rng.set_state(self._random_in_loop, self._gpu)
            set_states(self._registered.generators(), self._registered.loaded)
            self._random_in_loop = None

    def random_state(self) -> dict[str, Any]:
        """Returns the state of the global generators and of the registered ones."""
        return {**rng.get_state(), "registered": states_of(self._registered.generators())}

    def set_random_state(self, state: dict[str, Any]) -> None:
        rng.set_state(state)
        set_states(self._registered.generators(), state.get("registered", {}))

    def _is_in_loop(self) -> bool:
        return self._schedulers.step < self.loop_total()

    def file_rank_state(self) -> None:
        """Lets the next process of this rank continue its data from here. Call it between steps."""
        if not self._elastic or self._filed_at == self._steps_taken:
            return
        self._filed_at = self._steps_taken
        with_weights = self._steps_taken % RankFile.WEIGHTS_INTERVAL == 0
        self._write_rank_files(with_weights)

    def _write_rank_files(self, with_weights: bool) -> None:
        if not self._in_dry_run:
            self._registered.write_rank_files(with_weights)

    @contextlib.contextmanager
    def following_admission(self) -> Iterator[None]:
        """Wrap each step boundary. The end of a dry run may advance the step, the model or all state."""
        if self._in_dry_run:
            self._schedulers.expect_jump([*self._objects, *self._registered.pending])
            with self._replica.copies.following():
                yield
        else:
            yield
        if self.is_outline:
            self._registered.keep_for_dry_run()

    def end_step(self) -> None:
        self._registered.end_step()
        self._random_in_loop = self._kept = None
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
            self._magnitudes.prepare()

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
            return list(map(checksum, self.model.parameters().values()))
        return state_checksums(optimizer)

    def collect(self, with_parameters: bool = True) -> dict[str, Any]:
        """Returns the state. Its tensors are not copies."""
        self._epoch_start.end_repetition()
        if self._kept is None:
            return self._collect(with_parameters)
        with self._kept.in_effect():
            state = self._collect(with_parameters)
        # The modules may have the weights of an earlier loop, which the script has yet to export.
        for name, kept in self._kept.module_copies().items():
            if name in state["objects"] and name not in self._registered.pending:
                state["objects"][name] = kept
        return {**state, **self._kept.model.copies()} if with_parameters else state

    def _collect(self, with_parameters: bool) -> dict[str, Any]:
        self._replica.copies.stop_following()  # an evicted peer saves during the exchange
        for name in self._add_new_members() if self.has_stepped else ():
            self._registered.pending.pop(name, None)  # the object has been in use without it
        loaders = [name for name, value in self._objects.items() if self.epochs.owns(value)]
        names = {*self._objects, *self._registered.pending}
        if not with_parameters:  # the state is for another rank
            names -= self._registered.of_rank
        return {
            **self.model.collect(with_parameters),
            "optimizers": self._optimizer_states.collect(),
            "objects": self._registered.states(names),
            "foreign": sorted(self._registered.foreign),
            "of_rank": sorted(self._registered.of_rank - set(loaders)),
            "loaders": loaders,
            "scalers": self.scalers.state_dict(),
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

    def _unmade_scheduler_calls(self) -> dict[str, int]:
        """A failure may interrupt the script between a step or an epoch and its ``scheduler.step()``."""
        if not self._comm.peer.aborting:
            return {}
        return self._schedulers.unmade_calls(self._objects, self.epochs.ending)

    def validate(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if the state belongs to a different model."""
        self.model.validate(state)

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
        self.model.restore(state, source, read, is_foreign)
        if source == StateSource.WEIGHTS:  # start_from() begins a new run
            return

        optimizers = dict(state["optimizers"])
        if is_foreign:  # a malformed entry must not leave the others pending without this mark
            for entry in optimizers.values():
                entry["is_foreign"] = True
        self._optimizer_states.pending = optimizers
        saved_rank, _ = state["epochs"]["process"]
        is_of_rank = source != StateSource.PEER and not is_foreign and saved_rank == self._comm.rank
        self._resumed_step = None if source == StateSource.PEER else int(state["schedulers"]["step"])
        self._registered.take(state, is_of_rank)
        self.has_loaded, self._kept = True, None
        self._compares = None if source == StateSource.PEER else is_of_rank
        if source != StateSource.PEER:
            records = {} if is_foreign else state.get("records", {})
            self._saved_settings = records.get("settings", {})
            for name, record in self.records.items():
                record.load_state_dict(records.get(name, {}), own=is_of_rank)
            for name, value in self._objects.items():
                if name not in self._registered.pending and (adopted := self.unregistered.on_register(value)):
                    self._registered.pending[name] = adopted
        foreign = state["objects"] if is_foreign else state.get("foreign", ())
        self._registered.foreign = (self._registered.pending.keys() & foreign) - self._registered.of_rank
        # Processes that now share their gradients need one scale, but may have saved different ones.
        shares_gradients = self._comm.node or not self._comm.algorithm_mode.gossips
        is_regrouped = source == StateSource.AVERAGED and shares_gradients
        self.scalers.load_state_dict([] if is_regrouped else state.get("scalers", []))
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
        self._schedulers.forget_positions(
            self._registered.of_rank - set(state["of_rank"] if is_of_rank else ())
        )
        if self.changes.accepts:  # those positions have the earlier hyperparameters
            self._schedulers.forget_positions(state["objects"])

    def _warn_about_missing(self, state: Mapping[str, Any]) -> None:
        missing = self._objects.keys() - state["objects"].keys() - {*state["loaders"], *state["of_rank"]}
        missing -= self._registered.loaded.keys()  # it was saved before the script registered it
        if state["optimizers"]:
            missing |= self._optimizers.by_name().keys() - state["optimizers"].keys()
        if missing:
            warnings.warn(f"the checkpoint has no state for {', '.join(sorted(missing))}", stacklevel=3)

    def update_model(self) -> None:
        """Called by the worker before an automatic checkpoint."""
        self._comm.push_model()

    def model_changed(self) -> None:
        """Called by the worker if it gives up a checkpoint after it has changed the model."""
        self._comm.pull_model()

    def measure_state(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Called by the worker to check the buffers and the optimizers' state."""
        return self._magnitudes.measure(recent)

    def export_state(self, with_parameters: bool) -> tuple[bytes, list[Entry]]:
        """Called by the worker for a checkpoint or a rejoining peer. Returns the metadata and the tensors."""
        if with_parameters:
            # Completing the exchanges in flight may have changed it. An elastic run does not do that, and the
            # processes of its nodes may save without each other.
            self._comm.pull_model(gathers=not self._elastic)
            self._write_rank_files(with_weights=self._kept is None)
        return self._stored.encode(self.collect(with_parameters))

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
        with rejecting_foreign() if is_foreign else contextlib.nullcontext():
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
        keeps_own = is_outline and self._steps_taken > 0  # an outline for a dry run precedes the first step
        if source == StateSource.PEER:
            self._replica.copies.stop_following()
            if not keeps_own:
                self._optimizer_states.discard()
        state, read = self._stored.decode(metadata, source, absent, is_foreign)
        self.validate(state)
        self.is_outline = is_outline and not keeps_own
        if is_outline:
            drop_incomplete(state, absent)
        if keeps_own:
            drop_replica(state)
        elif reset_momentum:  # the mark stays with an entry that has to wait for its optimizer
            for entry in state["optimizers"].values():
                entry["reset_momentum"] = True
        self.restore(state, source, read, is_foreign, is_outline)

    def model_file(self) -> tuple[list[tuple[str, str, list[int]]], Callable[[int], Tensor], dict[str, str]]:
        """Called by the worker; see ``StoredForm.model_file()``."""
        return self._stored.model_file()

    def saved_bytes(self) -> int:
        """Called by the worker. Returns a lower bound on the size of every rank's checkpoint."""
        omitted = self._replica.omissible_parameters()
        model = [tensor for name, tensor in self.model.tensors(True).items() if name not in omitted]
        of_job = [value for name, value in self._objects.items() if name not in self._registered.of_rank]
        return state_bytes([*model, *self._optimizers.by_name().values(), *of_job])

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
        unused = [*self._optimizer_states.pending, *self._registered.pending]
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
            if name in self._registered.pending or name in self._registered.awaited:
                self._registered.check_division(name, value)
            if name not in self._registered.pending or self._is_replaced_later(name):
                continue
            if isinstance(value, LRScheduler):
                self._load_scheduler(name, value, compares)
                loaded.append(value)
            elif self.changes.accepts:
                self._registered.load(name, value)
            else:
                with self._optimizer_states.keeping_loaded_groups():
                    self._registered.load(name, value)
        if loaded and compares:
            states = self._registered.pending.values()
            self.changes.apply(any(isinstance(state, Mapping) and "_last_lr" in state for state in states))

    def _is_replaced_later(self, name: str) -> bool:
        """Returns whether a name's state is for a scheduler of another class, which the script registers."""
        classes = [settings["class"] for settings in self._saved_settings.get(name, [])]
        kind = type(self._objects[name]).__name__
        return kind in classes and kind != classes[-1]

    def _load_scheduler(self, name: str, scheduler: LRScheduler, compares: bool) -> None:
        own = self._settings[name][-1]
        script = ScriptValues(scheduler, own)
        self._registered.load(name, scheduler)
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
