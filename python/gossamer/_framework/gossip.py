"""A peer whose training loop belongs to a framework."""

import contextlib
import copy
import itertools
import json
import math
import os
import shutil
import sys
import warnings
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from .._checks.privacy import is_private
from .._comm.deferred_sums import DeferredSums
from .._comm.hosts import shares_rank_with_siblings
from .._comm.node import ddp_wrappers
from .._comm.tensors import is_sharded, local
from .._core import StateSource
from .._data import loaders, own_pace
from .._data.dealt import Dealer, DealtLoader
from .._data.orders import BatchOrder, Order, SampleOrder, are_distributed, is_plain_loader, seed_of
from .._runtime import rng
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError, PeerLostError
from .._runtime.peer import JobValue, StrPath, job_facts, reject_in_simulation
from .._state.rank_state import RankFile
from .._training.ddp import DdpGossip
from .hyperparameters import FrameworkHyperparameters, script_values
from .services import FrameworkServices

_SHARDING = "sharding"  # a file in the directory of the per-peer state, if the model is sharded
_JOB_RECORD_FIELDS = "facts", "loop_unit", "loop_total", "loop_data"
_COMMON_DATASET = (
    "give all peers the same dataset with a length and a plain sampler, without shard_data=False, "
    "dispatch_batches or split_batches"
)


class FrameworkGossip(DdpGossip, FrameworkServices):
    """A ``Gossip`` whose training loop, data sharding and checkpoints belong to a framework.

    Args:
        model: The model, already on its device.
        settings: Arguments of ``Gossip`` and DDP. ``out`` defaults to None, because the framework writes the
            results. ``save_peer_state=False`` leaves the per-peer state out of the framework's checkpoints.
            Standalone members instead use ``checkpoint_dir``, and accept ``shard_data``.
        world_size: Number of processes over which the framework shards the data, or None if the integration
            divides it between the nodes.
        sharding_remedy: What to do if that is not the number of processes in the run.
        collectives_remedy: How to avoid the framework's collectives in every step.
        has_loop: Whether the script writes the loop, and so can use ``steps()`` and ``checkpoint_dir``.
        shards_model: Whether the framework has sharded the model.
        accumulation_steps: The framework's number of backward passes per step.
        balance_obstacle: Why the framework cannot give its peers different numbers of them, if that is so.

    Attributes:
        balanced: Whether ``balance`` divides the steps among several peers.
        shares: The peers' numbers of micro-batches.
        elastic: Whether members may join and leave.
        standalone: Whether each member is a separate framework job, whose checkpoints Gossamer manages. That
            is so in an elastic run, and if no launcher spans the machines.
        has_begun_loop: Whether ``steps()`` or ``epochs()`` has been called.
        wrap_epochs: Lets an integration adapt ``epochs()``. It takes that method and its arguments.
        shard_data: Whether the members have the same data, which must be divided among them.
        asynchronous: Whether the algorithm lets each peer train at its own pace.
        hyperparameters: Compares the script's with those of the framework's checkpoint.
    """

    MAX_JOB_RECORD_BYTES = 2**20  # more than the runtime lets a job declare
    script_values = staticmethod(script_values)

    _keeps_weights = False  # the integration knows whether its framework can save instead

    def __init__(
        self,
        model: nn.Module,
        settings: Mapping[str, Any],
        world_size: int | None,
        sharding_remedy: str,
        collectives_remedy: str,
        has_loop: bool = False,
        shards_model: bool = False,
        accumulation_steps: int = 1,
        balance_obstacle: str = "",
    ) -> None:
        reject_in_simulation("a framework integration", "write the training loop with gossamer.join()")
        if "gradient_accumulation_steps" in settings:
            raise ConfigError("set gradient accumulation in the framework, not in Gossamer's settings")
        if not shards_model:
            _require_whole_model(model)
        arguments: dict[str, Any] = {
            "out": None,
            **settings,
            "gradient_accumulation_steps": accumulation_steps,
        }
        if world_size == 1 and not shares_rank_with_siblings():  # a standalone member is one framework job
            arguments.setdefault("node_group", False)
        checkpoint_dir = arguments.pop("checkpoint_dir", None)
        self.shard_data = arguments.pop("shard_data", True)
        self._omits_peer_state = not arguments.pop("save_peer_state", True)
        self._framework_loop: Iterator[int] | None = None
        self._total = 0
        self.loop_has_ended = False  # see next_step()
        self._exports = False
        self._write_export: Callable[[], None] | None = None
        self._shared_step: Iterator[None] = iter(())
        self.checkpoint_dir = checkpoint_dir
        self.has_begun_loop = False
        self.on_loop: Callable[[], None] = lambda: None
        self.wrap_epochs: Callable[..., Any] = lambda epochs, *args, **kwargs: epochs(*args, **kwargs)
        self._loader_indices = itertools.count()
        self._seed_indices = itertools.count()
        self._collectives_remedy = collectives_remedy
        self._script_uses_estimates = False
        self._refused_record: str | None = None
        super().__init__(model, arguments)
        self._comm.expects_node_world = True  # see ``standalone``
        if has_loop:
            self._peer.loss_remedy = (
                "the steps since the last save_state() are lost; to let healthy peers save them, use "
                "accelerator.gossip.steps() or epochs(), and add the setting checkpoint_dir"
            )
        self.hyperparameters = FrameworkHyperparameters(self._state)
        self.shares = self._state.shares
        self.balanced = self.shares.balanced
        with self._comm.guard(recoverable=False):
            if balance_obstacle and self._peer.worker.balanced():
                raise ConfigError(
                    f"balance is not supported here, because {balance_obstacle}; remove that setting and any "
                    "`share` in the topology file, or train with GossipTrainer, GossipAccelerator or join()"
                )
            self.elastic, self.asynchronous = self._comm.run.elastic, self._comm.run.asynchronous
            self.standalone = self.elastic or self._was_started_separately(world_size)
            if self.standalone:
                self._start_standalone(world_size, checkpoint_dir)
            else:
                self._check_common_job(settings, world_size, sharding_remedy, has_loop)

    def _check_common_job(
        self, settings: Mapping[str, Any], world_size: int | None, sharding_remedy: str, has_loop: bool
    ) -> None:
        """Raises ConfigError if the settings do not suit a run whose peers are all in one framework job."""
        wants_checkpoints = self.checkpoint_dir or "checkpoint" in settings or self._checkpointer.requested
        if wants_checkpoints and not has_loop:
            raise ConfigError(
                "checkpoint_dir and the checkpoint settings are for elastic runs; use the framework's "
                "checkpoints"
            )
        if "shard_data" in settings:
            raise ConfigError("shard_data is for elastic runs; remove it, because the framework shards")
        if world_size not in (None, self.world_size):
            raise ConfigError(
                f"the run has {self.world_size} processes, but the framework shards the data over "
                f"{world_size}; {sharding_remedy}"
            )

    def _was_started_separately(self, world_size: int | None) -> bool:
        """Returns whether the framework spans this peer only, and has not just overlooked its launcher."""
        if self.num_nodes == 1 or "GOSSAMER_RANK" not in os.environ:
            return False
        return world_size == self.world_size // self.num_nodes == int(os.environ.get("WORLD_SIZE", 1))

    def _start_standalone(self, world_size: int | None, checkpoint_dir: str | None) -> None:
        if world_size not in (None, self.world_size // self.num_nodes):
            raise ConfigError(
                "the framework's process group cannot survive a failure, so it must not span several elastic "
                "members; start them with `gossamer run --nproc-per-node N`, or remove the 'membership' "
                "setting and restart from a checkpoint after a failure"
            )
        if self._omits_peer_state:
            raise ConfigError("this run does not use the framework's checkpoints; remove save_peer_state")
        if checkpoint_dir:
            self._resume_in(checkpoint_dir)
        elif self.elastic or self.output_dir or self._checkpointer.requested:
            raise ConfigError("this run saves its own checkpoints; add the setting checkpoint_dir")
        if self.step and not self.rejoined:  # the script did not ask to resume, so its setup assumes step 0
            self._state.guard_progress()
        self._steps.first_batches.is_done = True  # the integration positions a member's data
        rng.branch(self._data_seed())
        self._initial_ranks = [] if self.rejoined else self.all_gather(self.rank)

    def declare_job(self, **facts: JobValue) -> None:
        """Adds entries to the argument ``job``, except for those that the script has set.

        Raises:
            ConfigError: One differs from the other machines', or from that of the resumed checkpoint. If that
                is not known yet, a later step raises the error.
        """
        with self._comm.guard(recoverable=False):
            self._peer.progress.declare_job(job_facts(facts))

    def declare_data(self, loader: Any, batches_per_step: int, batch_size: int | None = None) -> None:
        """Like ``declare_job()``, for the batch and the length of a shared dataset. The first call counts.

        Args:
            loader: The training data, as the framework has prepared it.
            batches_per_step: The nominal number of micro-batches.
            batch_size: The samples or tokens of a micro-batch, if the loader does not tell.
        """
        samples, size_in_loader = loaders.data_shape(loader)
        batch_size = batch_size or size_in_loader
        is_shared = self.shard_data if self.standalone else loaders.shares_dataset(loader, self.world_size)
        with self._comm.guard(recoverable=False):
            self._peer.progress.declare_data(samples if is_shared else None, batch_size, batches_per_step)

    def job_record(self) -> str:
        """Returns what the job has declared, for a checkpoint of the framework. The run may have ended."""
        if self._refused_record:  # a framework that saves on an exception still has that job's weights
            return self._refused_record
        fields = zip(_JOB_RECORD_FIELDS, self._peer.progress.describe_job(), strict=True)
        return json.dumps(dict(fields, hyperparameters=self.hyperparameters.record()), indent=1)

    def resume_job(self, record: str | None, checkpoint: StrPath) -> None:
        """Call when the framework has loaded a checkpoint. After the first step, that is no resume.

        Args:
            record: The ``job_record()`` in it. None if it has none, as when it was saved under DDP.
            checkpoint: Its path, for messages.

        Raises:
            ConfigError: The record is damaged, or from another job. Later declarations may raise that too.
        """
        if record is None or self.step:
            return
        source = os.fspath(checkpoint).encode(errors="backslashreplace").decode()
        self._refused_record = record  # unless the block succeeds
        with self._comm.guard(recoverable=False):
            try:
                if len(record) > self.MAX_JOB_RECORD_BYTES:
                    raise ValueError("the record is too large")
                fields = json.loads(record)
                facts, unit, total, data = (fields[name] for name in _JOB_RECORD_FIELDS)
                self.hyperparameters.load(fields.get("hyperparameters", {}))
                self._peer.progress.resume_job(facts, unit, total, data, source)
            except ConfigError:
                raise
            except (KeyError, RecursionError, TypeError, ValueError):
                raise ConfigError(
                    f"the checkpoint in {source} has a damaged gossamer_job_record; use another checkpoint, "
                    "or remove that record to resume without comparing the job"
                ) from None
        self._refused_record = None

    def steps(self, total: int) -> Iterator[int]:
        """Like ``Gossip.steps()``."""
        self._begin_loop()
        return super().steps(total)

    def _begin_loop(self) -> None:
        self.has_begun_loop = True
        self.on_loop()
        if self.checkpoint_dir and not self._checkpointer.directory:
            self._resume_in(self.checkpoint_dir)

    def _resume_in(self, checkpoint_dir: str) -> None:
        if self._loop.names_step(checkpoint_dir):
            raise ConfigError(
                f"{checkpoint_dir} is a single checkpoint, so this job cannot save there; set checkpoint_dir "
                "to the directory that contains it"
            )
        self.resume(checkpoint_dir)
        self._loop.resume_for_framework(checkpoint_dir)

    @property
    def has_resumed(self) -> bool:
        """Whether the job continues from Gossamer's checkpoints."""
        return self._steps.resumes and bool(self.active and self._checkpointer.directory)

    def keep_weights_on_stop(self, directory: str, remedy: str) -> None:
        """Makes a stop request save the weights if it cannot save a checkpoint.

        Args:
            directory: The framework's directory, which is used unless the run has an output directory.
            remedy: How to get checkpoints.
        """
        self._keep_weights_on_stop(self.output_dir or os.path.abspath(directory), remedy)

    def note_stop_signal(self, number: int) -> None:
        """For a framework's signal handler. Unlike ``request_stop()``, it may cut a long step short."""
        self._loop.note_stop_signal(number)

    def stop_if_requested(self, save: Callable[[], None]) -> None:
        """Call between the steps of a fixed run. After a stop request, all peers call ``save`` and exit."""

        def save_and_settle() -> None:
            save()
            if not self.saves_peer_state:  # a peer may leave only after completing its exchanges like this
                with self._comm.updating_model():
                    self._checkpointer.save_algorithm_state()

        if self.active:
            self._loop.between_framework_steps(save_and_settle)

    def abort_and_save(self, error: BaseException, save: Callable[[], bool]) -> None:
        """Like ``abort()``. A healthy peer of a fixed run then calls ``save``, which must not communicate."""

        def save_if_finite() -> bool:
            trained = (p for p in self.model.parameters() if p.requires_grad)
            return all(local(p).isfinite().all() for p in trained) and save()

        self._loop.abort_framework_loop(error, save_if_finite)

    def next_step(self, total: int) -> None:
        """Advances ``steps()`` for a standalone member's loop. Call it before the first step and after each.

        It sets ``loop_has_ended`` at ``total``, and if the resumed run had finished by stopping early.

        Args:
            total: The step at which the framework ends the loop.
        """
        if self._framework_loop is None:
            self._begin_loop()
            self._framework_loop = self._steps.watch_loop(self._loop.steps(sys.maxsize, confirms=False))
        self._total = total
        next(self._framework_loop)
        self._loop.set_planned_steps(total)
        self.loop_has_ended = not self._loop.continues(self.step, total, "steps")
        if self.loop_has_ended and self.checkpoint_dir:
            self._loop.end_if_finished()

    def set_remaining_steps(self, steps: float) -> None:
        """Tells the status line how many more steps the framework will take. A negative number is unknown."""
        self._loop.set_planned_steps(self.step + steps if steps >= 0 else 0)

    def confirm_step(self) -> bool:
        """Call after ``next_step()`` and any evaluation, just before the step itself.

        Returns:
            False if this member has joined late, and the others have stopped early. The loop must end too.
        """
        return self._loop.confirm_iteration()

    def begin_shared_step(self) -> None:
        """Begins an iteration of an asynchronous loop that the framework saves."""
        self._shared_step = self._loop.iteration(None)
        next(self._shared_step)

    def between_shared_steps(self, total: int | None) -> None:
        """Ends that iteration, if any, and moves ``step`` to that of the job. See ``set_total()``."""
        next(self._shared_step, None)
        self._loop.set_total(total)
        self._loop.between_steps()

    def note_shared_dataset(self, loader: Any) -> None:
        """Tells the run whether the loader of an asynchronous loop reads a dataset that all peers share."""
        self._loop.set_shares_dataset(loaders.shares_dataset(loader, self.world_size))

    def count_collectives(self) -> int:
        """Returns how many ``torch.distributed`` collectives this process has run with other peers."""
        return self._comm.count_collectives()

    def deferred_sums(self) -> DeferredSums:
        """Creates this peer's queue of sums that make nobody wait. Call it at most once."""
        return DeferredSums(self._comm)

    def finish(self) -> None:
        """Like ``Gossip.finish()``. A standalone member first saves the end of the framework's loop."""
        if self.active and self.loop_has_ended:
            self._loop.end(self.step, self._total, "steps")
        super().finish()

    def finish_and_export(self, write: Callable[[], None] | None) -> None:
        """Collective: like ``finish()``, but succeeds only once a node has saved the final model.

        The lowest node writes. If an elastic run loses it meanwhile, the next one starts over.

        Args:
            write: Saves the model, in all processes of one node. None if this node cannot.

        Raises:
            PeerLostError: This node has lost the run before it could learn that the model is saved.
        """
        self._exports, self._write_export = True, write
        self.finish()

    def _export(self) -> None:
        """Lets one node after the other try to write the final model, until all know that it is saved."""
        if not self._exports:
            return
        write = self._write_export
        writer = None
        has_written = False
        while True:
            try:
                reports = self._comm.all_gather((self.node_rank, write is not None, has_written)).values()
            except PeerLostError as error:
                if not has_written:
                    error.args = (f"{error}; the final checkpoint may be incomplete, so start the job again",)
                raise
            candidates = [node for node, can_write, _ in reports if can_write]
            if any(is_saved for _, _, is_saved in reports) or (writer is None and not candidates):
                return
            if not candidates:
                raise PeerLostError(f"node {writer} failed during the final checkpoint; start the job again")
            writer = candidates[0]
            if write and self.node_rank == writer:
                with self.extend_timeout(math.inf):  # exporting a large model can look like a hang
                    write()
                has_written = True

    def epochs(self, *args: Any, **kwargs: Any) -> Any:
        """Like ``Gossip.epochs()``."""
        self._begin_loop()
        return self.wrap_epochs(super().epochs, *args, **kwargs)

    def rank_files(self) -> list[RankFile]:
        """Returns the files in which the ranks keep their data positions. Call it before finishing."""
        return [
            RankFile(self._checkpointer.directory, self._checkpointer.run_id, rank)
            for rank in range(self.world_size)
        ]

    def _data_seed(self) -> int:
        """Returns a seed offset that gives each standalone member a new data order whenever it starts."""
        return zlib.crc32(f"{self.node_rank} {self.step}".encode())

    def set_batches_per_step(self, count: int) -> None:
        """Sets the nominal count of ``balance``. Raises ConfigError if the run has another one."""
        self._step.set_batches_per_step(count)

    def declare_micro_batches(self, count: int) -> None:
        """With ``balance``: the integration gives this process ``count`` micro-batches in this step."""
        self._step.declare_batches(count, count)

    def batches_before(self, batches_per_step: int) -> int:
        """Returns this process's micro-batches in all earlier steps, given the nominal count."""
        self.shares.declare_balance()
        return self.shares.own_before(self.step) if self.balanced else self.step * batches_per_step

    def deal(
        self, loader: Any, samplers: Sequence[Any], nominal: int, seed: int, distributed: type | None = None
    ) -> DealtLoader | None:
        """Collective: deals a dataset out to all processes, in the order that they would have under DDP.

        The job keeps the seed that rank 0 has at its first start, whatever a restarted process has.

        Args:
            loader: The training data, which is not modified.
            samplers: Its ``samplers_of()``, without one that the framework has put around them.
            nominal: The framework's batches per step.
            seed: For a random sampler that has none of its own.
            distributed: A subclass of DistributedSampler that divides its samples in the same way.

        Returns:
            None if each process has to read the loader at its own pace.
        """
        if not (self.shard_data and samplers and is_plain_loader(loader) and loaders.exact_length(loader)):
            return None
        order: Order
        replicas = max(getattr(sampler, "num_replicas", 1) for sampler in samplers)
        if loader.batch_sampler is not None and are_distributed(samplers, distributed):
            if not self.standalone and replicas != self.world_size:
                return None
            batches = copy.copy(samplers[0])
            batches.sampler = copy.copy(samplers[1])
            if not self._is_in_own_loop:
                batches.sampler.seed = self.shares.seeds[self._agree_on_seed(samplers[1].seed)]
            order = SampleOrder(batches)
        elif replicas > 1:
            return None
        else:
            own = seed_of(samplers[-1])
            index = self._agree_on_seed(seed if own is None else own)
            order = BatchOrder(loader, samplers, self.shares.seeds, index, keeps_length=self.standalone)
            self.check_sampler(loader, samplers, replays_generator=True)
        dealer = Dealer(order, self.shares, nominal)
        if self.standalone:
            dealer.require_batches()
            self._warn_about_absent_members()
        return DealtLoader(loader, dealer)

    def check_sampler(self, loader: Any, samplers: Sequence[Any], replays_generator: bool) -> None:
        """Warns if the order of a dealt dataset cannot be drawn again. See ``keeps_own_state()``."""
        if own_pace.keeps_own_state(loader, samplers, replays_generator):
            self.warn(
                f"the order of {type(samplers[-1]).__name__} depends on its earlier passes, but the peers "
                "must be able to draw that of any epoch again\n"
                "an epoch may therefore repeat some samples and miss others, above all after a resume\n"
                "to use each sample once per epoch, derive the order only from a fixed seed and the argument "
                "of set_epoch()"
            )

    @property
    def _is_in_own_loop(self) -> bool:
        """Whether the members may be at different places of their scripts, as after a return."""
        return self.standalone and self._loop.has_started

    def _agree_on_seed(self, own: int) -> int:
        """Collective: makes sure that the job has a seed for the next loader, and returns its index."""
        if self._is_in_own_loop:  # nobody can be asked, so the loader gets the job's first seed
            self.shares.seeds[:] = self.shares.seeds or [0]
            return 0
        seeds, index = self.shares.seeds, next(self._seed_indices)
        if self.standalone and index < len(seeds):  # it has loaded the job's state
            own = seeds[index]
        seed = own if self.rejoined else self.all_gather(own)[0]
        seeds[index : index + 1] = [seed % 2**63]
        return index

    def read_as_member(self, loader: Any, used_batches: Callable[[], int]) -> Any:
        """Returns this standalone member's part of a loader that cannot be dealt. Call it once per loader.

        Args:
            loader: Any iterable of batches. If it samples at random, it is reseeded.
            used_batches: Returns how many of its batches this member has consumed; see ``batches_before()``.
        """
        self.shares.warn_about_own_pace(_COMMON_DATASET)
        samplers = loaders.samplers_of(loader)
        if samplers and own_pace.reseed(samplers[-1], self._data_seed(), next(self._loader_indices)):
            self._warn_about_reshuffling()
            return loader
        if not self.shard_data:
            return loader
        index, count = self.node_rank, self.num_nodes
        if any(getattr(sampler, "num_replicas", 1) > self.world_size // count for sampler in samplers):
            index, count = 0, 1  # the script has sharded it, so only the position is missing
        else:
            self._warn_about_absent_members()
        return own_pace.MemberPasses(loader, lambda: used_batches() * count + index, count)

    def read_at_own_pace(self, loader: Any, position: int) -> Iterator[Any]:
        """With ``balance``: yields a loader's batches from this one on, and begins it again when it ends."""
        self.shares.warn_about_own_pace(_COMMON_DATASET)
        return (batch for _, batch in own_pace.cycle_from(loader, position, stride=1))

    def _warn_about_absent_members(self) -> None:
        present, processes = len(self._initial_ranks), self.shares.processes
        if present < processes and self._initial_ranks[:1] == [self.rank] and not self.shares.follow_members:
            node_size = self.world_size // self.num_nodes
            warnings.warn(
                f"the data is sharded for {processes // node_size} members, but the run started with "
                f"{present // node_size}\n"
                "each pass skips the batches of the absent ones\n"
                "use `balance: auto`, or lower membership.max_peers",
                stacklevel=2,
            )

    def _warn_about_reshuffling(self) -> None:
        if not (self.rejoined or self._initial_ranks[:1] == [self.rank]):
            return
        if self.shard_data and self.num_nodes > 1:
            warnings.warn(
                "each member shuffles the whole dataset by itself, so an epoch repeats some samples and "
                f"misses others\nto use each sample once per epoch, {_COMMON_DATASET}",
                stacklevel=2,
            )
        elif self.step:
            warnings.warn(
                "each member shuffles its data anew when it starts\n"
                f"continuing at step {self.step} repeats some samples of the epoch and misses others\n"
                f"to keep the position, {_COMMON_DATASET}",
                stacklevel=2,
            )

    def require_for_standalone(self, settings: Mapping[str, object]) -> None:
        """Raises ConfigError unless each of the named framework settings is in effect."""
        missing = [name for name, in_effect in settings.items() if not in_effect]
        if missing:
            raise ConfigError(
                "each member of this run is a separate framework job, so they share only their step count "
                "and Gossamer's checkpoints (the setting checkpoint_dir); use " + " and ".join(missing)
            )

    def register_schedulers(self, schedulers: Sequence[Any]) -> None:
        """Registers the schedulers of a standalone member. Raises ConfigError if one follows a metric."""
        # A joining member can miss an evaluation, and would keep a different learning rate from then on.
        adaptive = any(
            isinstance(item, ReduceLROnPlateau) or is_instance(item, "transformers.optimization.GreedyLR")
            for item in schedulers
        )
        self.require_for_standalone({"a learning-rate schedule that depends only on the step": not adaptive})
        self.register_state(**{f"scheduler_{index}": item for index, item in enumerate(schedulers)})

    @property
    def has_peer_state(self) -> bool:
        """Whether an exact resume needs more than the framework saves for DDP."""
        return self.active and self._comm.header is None

    @property
    def saves_peer_state(self) -> bool:
        """Whether the framework's checkpoints include that state."""
        return self.has_peer_state and not self._omits_peer_state

    def save_peer_state(self, directory: Path) -> None:
        """Collective: replaces ``directory`` with every peer's model, optimizer and algorithm state."""
        if self.standalone:
            return
        if self.local_rank == 0:  # state from an earlier run would override the framework's new checkpoint
            shutil.rmtree(directory, ignore_errors=True)
        if self.saves_peer_state:
            self.barrier()
            self.save(directory, keep=1, found=True)
            self.wait_for_checkpoint()
            if self._comm.sharding and self.local_rank == 0:
                directory.mkdir(parents=True, exist_ok=True)
                (directory / _SHARDING).write_text(self._comm.sharding)

    def resume_on_any_mesh(self, directory: Path, step: int) -> None:
        """Collective: like ``load_peer_state()``, for a framework that can reshard its own checkpoint.

        Args:
            directory: The per-peer state. If it has other shards, all nodes keep the state that the framework
                has loaded.
            step: The number of steps that the framework's checkpoint has completed.
        """
        self.require_for_standalone({"checkpoint_dir to resume": not self.standalone})
        path = directory / _SHARDING
        saved = path.read_text() if path.exists() else ""
        if self.has_peer_state and any(self.all_gather(directory.exists() and saved != self._comm.sharding)):
            self.continue_at(step)
        else:
            self.load_peer_state(directory)

    def continue_at(self, step: int) -> None:
        """Collective: like ``start_at()``, but ignores the checkpoints of the output directory."""
        self._loop.continue_at(step)

    def load_peer_state(self, directory: Path) -> None:
        """Collective: restores ``save_peer_state()``, after the framework has loaded its own checkpoint."""
        self.require_for_standalone({"checkpoint_dir to resume": not self.standalone})
        missing = self.has_peer_state and self.step == 0
        if missing:  # the framework has chosen this checkpoint, so the output directory's do not apply
            # The hyperparameters are compared with the job's record.
            self._state.reports_changes = False
            try:
                source = self._steps.load(lambda: self._checkpointer.resume(os.fspath(directory)))
            finally:
                self._state.reports_changes = True
            missing = source == StateSource.NONE
        if missing and self.saves_peer_state:
            self.warn(f"no per-peer state in {directory}; all peers resume from the checkpoint's model")

    def register_scaler(self, scaler: Any, schedulers: Sequence[Any] = ()) -> None:
        """Saves the state that differs between peers once one of them has skipped an overflowed step."""
        if scaler is None or not self.has_peer_state:
            return
        self.register_state(scaler=scaler)
        for index, scheduler in enumerate(schedulers):
            with contextlib.suppress(ConfigError):  # needs pickling, so the framework's copy has to do
                self.register_state(**{f"scheduler_{index}": scheduler})

    @property
    def estimates_statistics(self) -> bool:
        """Whether ``clip_grad_norm_()`` and ``estimate_mean()`` return estimates in the current step."""
        return not self._estimators.statistics.is_exact

    def estimate_mean(self, value: Tensor | float, name: str = "") -> Tensor:
        """Like ``Gossip.estimate_mean()``. Once the result is an estimate, ``log_loss()`` records nothing."""
        mean = super().estimate_mean(value, name)
        if self.estimates_statistics or self.elastic:
            self._script_uses_estimates = True
        return mean

    def log_loss(self, loss: Tensor) -> None:
        """Records the loss for the dashboard and the report, unless it is private or may use an estimate."""
        if self.active and not (self._script_uses_estimates or is_private(self._comm)):
            self.log(loss.detach().mean())

    def logger_metrics(self) -> dict[str, float]:
        """Returns ``metrics()`` under the names used in the framework's loggers."""
        return {f"gossip/{name}": value for name, value in self.metrics().items() if name != "step"}

    def refuse(self, message: str) -> None:
        """Raises ConfigError for a mistake that is only inferred, or warns if ``strict_checks`` is off."""
        self._comm.peer.refusals.refuse(message)

    def warn(self, message: str) -> None:
        """Warns only on rank 0, or on the process that has taken its place."""
        if self._comm.is_main:
            warnings.warn(message, stacklevel=2)


def _require_whole_model(model: nn.Module) -> None:
    """The framework would not know of the script's parallelism, and divide the data and save without it."""
    if any(map(is_sharded, model.parameters())):
        raise ConfigError(
            "this integration cannot train a model that the script has sharded; use fsdp=True with "
            "GossipTrainer, or call gossamer.join(node_group=...) in a plain PyTorch loop"
        )
    if any(wrapper.process_group.size() > 1 for wrapper in ddp_wrappers(model)):
        raise ConfigError("this integration replaces DistributedDataParallel; remove the wrapper")
