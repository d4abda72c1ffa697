"""Decentralized training of PyTorch models."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Concatenate, Literal, ParamSpec, SupportsFloat, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from .._checks.all_checks import Checks
from .._comm import messages
from .._comm.all_reduce import all_reduce
from .._comm.communicator import Communicator
from .._comm.gpu_memory import reserve_gradients
from .._comm.hosts import is_launched_as_node, shares_rank_with_siblings
from .._comm.node import Node, ddp_wrappers
from .._comm.parameters import reshard
from .._comm.serialization import deep_copy, encode
from .._comm.tensors import float_chunks, is_sharded
from .._core import ErrorCode, Options, ScriptApi, StateSource
from .._optim.copies import WeightCopies
from .._optim.estimators import Estimators
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import unwrap_optimizers
from .._runtime import rng
from .._runtime.errors import ConfigError, Error, QueueFullError, SourceLostError
from .._runtime.loop import check_count
from .._runtime.peer import Ending, JobValue, StrPath, WorkerHandle, job_facts, make_options
from .._runtime.topology import Links, Neighbours, measure_links, to_native
from .._runtime.versions import check_version
from .._state.epochs import EpochBatches
from .._state.loads import WeightLoadTracker
from .._state.replica import ModelReplica
from .._state.state import StatePart, TrainingState
from .buffers import BufferSync
from .evaluation import EvaluationFunction
from .foreign_collectives import forget_finished_job
from .losses import to_float
from .steps import StepBoundaries

_MAX_TIMEOUT_S = 1e9  # a longer one would overflow the runtime's clock, and is as good as none


def join(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    algorithm: str | None = None,
    topology: Any = None,
    compression: str | dict[str, Any] | None = "auto",
    **kwargs: Any,
) -> Gossip:
    """Makes this process a peer of a training run.

    Blocks until all peers have joined, then broadcasts rank 0's parameters and buffers. From then on,
    ``backward()`` and ``optimizer.step()`` communicate as the algorithm requires. Start the peers with
    ``gossamer run``, torchrun, srun, mpirun or ``launch()``.

    Args:
        model: The model, already on its device.
        optimizer: One or more optimizers. Others are attached automatically at their first step.
        algorithm: For example ``"d-psgd"``, ``"choco-sgd"``, ``"ad-psgd"`` or ``"all-reduce"``.
        topology: The communication graph, for example ``"ring"``.
        compression: The codec, for example ``"sign"``.
        **kwargs: See ``Gossip``, which describes all arguments in detail.

    Returns:
        The peer's handle. Call its ``finish()`` after training, or use it as a context manager.

    Raises:
        ConfigError: The model, an optimizer or a setting is unsupported or differs between peers.
        PeerLostError: Another peer failed or did not join in time.
    """
    return Gossip(model, optimizer, algorithm, topology, compression, **kwargs)


_P = ParamSpec("_P")
_R = TypeVar("_R")


def _collective(method: Callable[Concatenate[Gossip, _P], _R]) -> Callable[Concatenate[Gossip, _P], _R]:
    """Ends a skipped step first, and makes errors name the method instead of its inner collectives."""

    @functools.wraps(method)
    def call(self: Gossip, /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        name = f"{method.__name__}()"
        self._before_collective(name)
        with self._peer.calling(name):
            return method(self, *args, **kwargs)

    return call


def _billed(method: Callable[Concatenate[Gossip, _P], _R]) -> Callable[Concatenate[Gossip, _P], _R]:
    """Adds the cost of a collective to the evaluation in progress, or else to the step that it follows."""

    @functools.wraps(method)
    def call(self: Gossip, /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        if self._peer.evaluating:
            with self._comm.guard():
                self._peer.reporter.before_collective()
            return method(self, *args, **kwargs)
        result = method(self, *args, **kwargs)
        if self._comm.run.algorithm == "custom":  # the result may be for the model
            self._step.script_exchanged()
        else:
            self._step.script_communicated()
        return result

    return call


class Gossip:
    """A process's handle on a training run, created by ``join()`` or ``GossipDataParallel``.

    Methods described as collective must be called by all processes, in the same order and after the same
    number of steps. Environment variables such as ``GOSSAMER_ALGORITHM`` override the arguments.
    In an elastic run, collectives cover the current members; see the fault tolerance guide.

    Args:
        model: A module whose trainable parameters are float32, bfloat16 or float16 and on one device.
        optimizer: One or more optimizers. Others are attached automatically at their first step.
        algorithm: An algorithm listed by ``gossamer algorithms``. The default, ``"auto"``, is one-bit
            gossip that adapts itself to the network, after initial steps that average gradients as DDP does
            (``exact_steps``). It also applies to your own ``topology``. With ``"custom"``, your script mixes
            the models, using ``neighbours()`` and ``exchange()``, or ``send()`` and ``receive()``. Pass
            ``name`` to name its rule in the results, and ``synchronization="async"`` if the peers step at
            their own pace.
        topology: A ``Topology``, or anything that it accepts: a family (``"ring"``), a file, a networkx
            graph, a mixing matrix or a config section. A function is called with the number of each round,
            and must return the same graph on all peers.
        compression: A codec (``"sign"``), a config section such as ``{"codec": "qsgd", "bits": 4}``, None
            for no compression, or ``"auto"`` for the algorithm's default.
        config: Path to a YAML config file. Arguments override it.
        out: Directory for metrics and final models. The default is ``out/<script>-<time>``. None disables it.
        force: Whether to overwrite existing results in ``out``, and to start over if its run has finished.
        evaluate: Takes the model or nothing, and returns its loss, ``(loss, accuracy)`` or a dict of numbers.
            For the report, ``finish()`` calls it on every process, with the local model and then with the
            averaged model. If it raises, the model is still saved. A trial call at the start of training
            reveals mistakes early. It runs in ``eval()`` mode without gradients, and the modes and the global
            random number generators are restored afterwards.
        evaluate_every: Also evaluates both models at step 0 and after every this many steps of ``steps()`` or
            ``epochs()``. The averaged model is left out where waiting for it would change the run: in
            asynchronous and stale runs, with backup workers, and once a peer has finished. ``simulate()``
            needs no wait, and so has it in those kinds of runs too.
        gradient_accumulation_steps: Reduces gradients only in every Nth backward pass. This is an
            alternative to ``no_sync()``. A step with fewer passes reduces them in ``clip_grad_norm_()`` or
            ``optimizer.step()``, and nothing else may change them before. With the setting ``balance``, it
            is the mean over the peers, and each takes ``micro_batches`` passes.
        broadcast_buffers: Whether all-reduce and the exact start copy rank 0's buffers to all peers before
            the forward pass that follows a reduction, like DDP. They do by default, unless the run is
            elastic. Under gossip, buffers stay local until the model is averaged.
        init_sync: Whether to copy rank 0's parameters and buffers to all peers. With False, each peer keeps
            its own. Algorithms that need a common start then refuse unequal parameters: the default,
            all-reduce, those with replicas such as CHOCO-SGD, and any with exact steps or an outer optimizer.
        check_overflow: Whether to check local gradients for NaN and infinity, so that a peer keeps
            communicating when the loop skips its step. On a GPU this makes ``backward()`` wait, so by default
            it is done there only once a GradScaler has scaled a loss. Pass True if a loop without ``steps()``
            or ``epochs()`` skips such steps by itself.
        node_group: Whether each node is one peer, whose processes average their gradients in every step. By
            default, each host is a node if there are several, and the algorithm is ``"auto"`` without a
            ``topology``, or all-reduce with more than 32 processes. So are the processes of ``gossamer run
            --nproc-per-node`` and, in an elastic run, each torchrun that has a ``GOSSAMER_RANK``. False makes
            each process a peer, and True always groups them. For DDP or FSDP2 within the node, pass the
            result of ``gossamer.node_group()``. If ``torch.distributed`` spans only one node of the job, pass
            either that or True to allow reductions and samplers that cover only this node.
        resizable: The state that the script creates or resizes during training, as names or patterns, such
            as ``["*.history"]``. In a job with an invitation, another member may choose its
            shapes, so list only what no kernel uses unchecked. Any other buffer, optimizer state or
            registered state must have the form that it has in this process, or that its parameter implies.
            The error for such state gives its name. Other jobs accept any shape.
        job: Strings and numbers that say what this job trains, such as ``{"model": name, "context": 512}``.
            A peer whose values differ from rank 0's, or from those of the checkpoint that it resumes, raises
            ConfigError with both. Only ``"steps"`` and ``"epochs"`` may change on a resume. A value that
            contains ``sha256:`` is compared from there on, so it may begin with a local path.
        **settings: Any other config key, such as ``balance="auto"`` or ``mixing={"step_size": 0.4}``.

    Attributes:
        model: The joined model.
        rank: Index of this process.
        world_size: Number of processes. In an elastic run, the maximum number. An invited job leaves out its
            room for later machines, except that each of those counts the ranks up to its own.
        local_rank: Index of this process on its host, or within ``node_group``.
        local_world_size: Number of processes on this host, or within ``node_group``.
        node_rank: Index of this peer in the topology. Equal to ``rank`` if each process is a peer.
        num_nodes: Number of peers in the topology. Equal to ``world_size`` if each process is a peer.
        algorithm: Name of the algorithm.
        mixes_models: True if peers have different local models, False if they average gradients.
        output_dir: Directory of the results, or an empty string.
        config: The complete configuration as YAML.
    """

    # DDP's arguments and the wrapper change these; see DdpGossip.
    _syncs_initial_buffers = True
    _broadcasts_in_forward = False
    _collectives_remedy = "run them less often, and record the loss with gossip.log()"
    _keeps_weights = True  # on a stop without a checkpoint; see FrameworkGossip

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        algorithm: str | None = None,
        topology: Any = None,
        compression: str | dict[str, Any] | None = "auto",
        *,
        config: StrPath | None = None,
        out: StrPath | None = "",
        force: bool = False,
        evaluate: Callable[..., Any] | None = None,
        evaluate_every: int | None = None,
        gradient_accumulation_steps: int = 1,
        broadcast_buffers: bool | None = None,
        init_sync: bool = True,
        check_overflow: bool | None = None,
        node_group: torch.distributed.ProcessGroup | bool | None = None,
        resizable: Sequence[str] = (),
        job: Mapping[str, JobValue] | None = None,
        **settings: Any,
    ) -> None:
        check_version(torch)
        _check_arguments(model, gradient_accumulation_steps, evaluate, evaluate_every)
        if not (isinstance(resizable, list | tuple) and all(isinstance(name, str) for name in resizable)):
            raise ConfigError(f"resizable must be a list of names or patterns, got {resizable!r:.80}")
        test = None
        if evaluate is not None:
            test = EvaluationFunction(evaluate, model)
        optimizers = _list_optimizers(optimizer)
        options = make_options(
            ScriptApi.PYTORCH,
            config,
            out,
            force,
            algorithm=algorithm,
            topology=topology,
            compression=compression,
            **settings,
        )
        options.init_sync = init_sync
        options.job = job_facts(job)
        if evaluate_every:
            options.consistency = [("evaluate_every", str(evaluate_every))]

        # Join the run.
        forget_finished_job()
        reshard(model)
        node = _choose_node(model, node_group, options)
        groups_hosts = node is None and node_group is None
        module = model
        if isinstance(model, DistributedDataParallel):
            module = model.module
        self.model = model
        if options.is_elastic():  # rank 0 may be absent
            self._broadcasts_in_forward = False
        buffers_with_gradients = broadcast_buffers is not False and not self._broadcasts_in_forward
        comm = Communicator(options, module, node, buffers_with_gradients, groups_hosts)
        comm.expects_node_world = bool(node_group)
        self._comm = comm
        self._peer = comm.peer
        self._checkpointer = self._peer.checkpointer
        self._finished = False
        self._lacks_data_position = False

        # Prepare to train. From here on, a failure must be reported to the other peers.
        with comm.guard(recoverable=False):
            self._describe_run()
            if gradient_accumulation_steps > 1:
                self._peer.worker.set_nominal_micro_batches(gradient_accumulation_steps)
            if comm.run.elastic and not broadcast_buffers:
                buffers_with_gradients = False  # one member's bad statistics must not reach all members
            self._create_state(buffers_with_gradients, resizable)
            self.attach(*optimizers)

            self.output_dir: str = self._peer.reporter.output_dir
            if comm.node:  # only the leader has one
                self.output_dir = comm.node.all_gather(self.output_dir)[0]
            is_experiment = bool(WorkerHandle.simulated or WorkerHandle.launched)
            self._steps = StepBoundaries(
                comm,
                self._optimizers,
                self._estimators,
                self._replica,
                self._state,
                self._loads,
                self._buffers,
                self._checks,
                output_dir=self.output_dir,
                evaluate=test,
                evaluate_every=evaluate_every,
                records_start=is_experiment and (evaluate_every is not None or not init_sync),
                accumulation_steps=gradient_accumulation_steps,
                broadcast_buffers=buffers_with_gradients,
                check_overflow=check_overflow,
            )
            self._step = self._steps.step
            self._loop = self._steps.loop
            self._start(init_sync)
            reserve_gradients(comm)
            if self._keeps_weights:
                self._keep_weights_on_stop(self.output_dir)

    def _describe_run(self) -> None:
        """Sets the public attributes that tell the script its place in the run."""
        comm = self._comm
        self.node_rank = comm.group.rank
        self.num_nodes = comm.group.world_size
        self.rank = comm.rank
        self.world_size = self.num_nodes * comm.node_size
        if comm.node:
            self.local_rank = comm.node.local_rank
            self.local_world_size = comm.node.size
        else:
            self.local_rank = comm.run.local_rank
            self.local_world_size = comm.run.local_world_size
        self.algorithm = comm.run.algorithm
        self.config = comm.run.config
        self.mixes_models = comm.mixes_models

    def _create_state(self, buffers_with_gradients: bool, resizable: Sequence[str]) -> None:
        """Creates the objects that follow the model and its optimizers, and that checkpoints save."""
        comm = self._comm
        self._optimizers: OptimizerSet = OptimizerSet(comm)
        self._replica: ModelReplica = ModelReplica(comm, WeightCopies(self._optimizers))
        self._loads: WeightLoadTracker = WeightLoadTracker(comm)
        self._estimators: Estimators = Estimators(comm, self._optimizers)
        self._checks: Checks = Checks(comm, self._optimizers, self._collectives_remedy)
        self._buffers: BufferSync = BufferSync(comm, self.model, buffers_with_gradients)
        parts: dict[str, StatePart] = {
            "estimators": self._estimators,
            "buffers": self._buffers,
            "mixing_check": self._checks.mixing,
        }
        self._state: TrainingState = TrainingState(
            comm, self._checkpointer, self._replica, self._optimizers, parts, resizable
        )

    def _keep_weights_on_stop(self, directory: str, remedy: str = "") -> None:
        usage = "call safetensors.torch.load_model(model, path, strict=False)"  # a frozen base is left out
        self._loop.keep_weights_on_stop(directory, usage, remedy)

    def _start(self, init_sync: bool) -> None:
        """Collective: gives all processes their first model, or gives this one the state of a running job."""
        flat, node = self._comm.flat, self._comm.node
        flat.bind()
        if node and not node.sharded:
            for chunk in float_chunks(flat.segments):
                node.broadcast(chunk)
            flat.write()
        with self._comm.updating_model() as worker:
            worker.start(self._state)
        with self._peer.setting_up():
            if init_sync:
                self._replica.broadcast_initial_state(self._syncs_initial_buffers)
            else:
                self._replica.keep_initial_state()
        self._comm.accept_model()
        self._loads.mark(verify=not self._comm.progress.rejoined)
        if self._comm.progress.rejoined:
            self._state.guard_progress()
            rng.branch(self._comm.progress.steps)  # do not replay the first batches

    # Training

    @property
    def active(self) -> bool:
        """Whether this process is still part of the run."""
        return self._peer.active

    @property
    def step(self) -> int:
        """Number of completed steps of the job, including those before resuming or rejoining."""
        if self._peer.earlier_step is not None:
            return self._peer.earlier_step
        if self.active:
            return self._peer.progress.job_step
        return self.stats()["step"]

    @property
    def micro_batches(self) -> int:
        """Number of micro-batches that this process takes in the current step, which is at least 1.

        It is ``gradient_accumulation_steps``, unless the setting ``balance`` gives faster peers more and
        slower ones fewer, or a ``DealtSampler`` has fewer left in its epoch. Always divide each loss by
        ``gradient_accumulation_steps``. For example::

            for _ in range(gossip.micro_batches):
                (loss_of(next(batches)) / 8).backward()
        """
        return self._step.micro_batches()

    @property
    def rejoined(self) -> bool:
        """Whether this process joined an elastic run in progress, and so missed the earlier collectives."""
        return self._peer.progress.rejoined

    @property
    def in_dry_run(self) -> bool:
        """Whether this new process of an elastic run is in the setup or the iteration that it runs alone.

        It exchanges nothing, and its collectives cover only itself. On a slow link, it has only its initial
        weights, so do not export or evaluate them.
        """
        return self.active and self._peer.progress.in_dry_run

    @property
    def in_exact_start(self) -> bool:
        """Whether this step is one of the first ``exact_steps``, which average gradients as DDP does.

        On a slow link, it may become false at the end of a backward pass, whose gradients then stay local.
        """
        return self.active and self._peer.exchange.in_exact_start

    def steps(self, total: int) -> Iterator[int]:
        """Runs the training loop until ``step`` reaches ``total``, starting where a resumed run left off.

        For example::

            for step in gossip.steps(1000):
                ...  # forward, backward, optimizer.step(), scheduler.step()

        The loop saves to the directory of ``resume()``, or else to ``checkpoints`` in the output directory,
        and continues from there when the job is started again. Checkpoints, stop requests and rejoins take
        effect only between iterations, and the last checkpoint follows the last one. SIGTERM, SIGUSR1 and
        SIGHUP request a stop.

        Each iteration is one training step, so accumulate gradients within it. If the optimizer is skipped,
        as by GradScaler, the step still counts. After ``break``, ``finish()`` saves the last checkpoint, and
        the run counts as complete.

        The peers of an asynchronous algorithm share the work: the loop ends when they have taken ``total``
        steps each on average. The step number follows that mean, so it repeats on a fast peer and jumps on a
        slow one, but every peer gets ``total - 1`` exactly once. Registered schedulers follow it. Take the
        batches from an endless stream. After a collective call in the loop, all peers take every step.

        Args:
            total: The number of steps in the whole run.

        Yields:
            The number of completed steps. It jumps if this peer rejoins an elastic run, and after the first
            iteration of a new process, which is normally a dry run.

        Raises:
            SystemExit: With code 130, after the final checkpoint of a stop request.
            ConfigError: An iteration took two steps or left gradients without a step, or an earlier loop has
                already run to ``total``. Also if the other members of an elastic job have another ``total``.
        """
        check_count("total", total, minimum=0)
        return self._steps.watch_loop(self._loop.steps(total), "steps", total)

    def epochs(
        self,
        loader: Iterable[Any],
        total: int,
        *,
        batches_per_step: int | None = None,
        repeat_epoch: bool = False,
        allow_uneven: bool = False,
    ) -> Iterator[tuple[int, EpochBatches]]:
        """Like ``steps()``, but iterates over a data loader, starting at the batch where the run left off.

        For example::

            for epoch, batches in gossip.epochs(loader, 10):
                for inputs, targets in batches:
                    ...  # one training step
                scheduler.step()

        It calls ``set_epoch()`` on the loader, its samplers and its dataset, also inside a wrapper such as a
        prefetcher. Checkpoints include the state of the generators that shuffle it. The code after the inner
        loop runs once per epoch, and the code before it runs again when a run resumes within the epoch. A
        resumed epoch may have no batches left. ``break`` in the inner loop ends the epoch.

        A loader with ``state_dict()`` and ``load_state_dict()``, such as torchdata's, restores its own
        position. With a ``DistributedSampler``, the rest of an epoch is divided anew if the number of
        processes or the batch size has changed.

        With the setting ``balance``, each peer gets lists of its own length. The peers divide the order of a
        ``DistributedSampler`` or a ``DealtSampler`` by their shares, so that an epoch uses each sample once,
        in as many steps as under DDP. Each reads any other loader at its own pace.

        If the loader shuffles, the peers of an asynchronous algorithm share the work: an epoch ends when
        they have used as many batches as all of their loaders have. A slow peer leaves some of its samples
        out, and a fast one uses some again, so ``len(batches)`` is only the mean over the peers.

        Args:
            loader: This rank's DataLoader, or another iterable that can be read once per epoch.
            total: The number of epochs in the whole run.
            batches_per_step: For gradient accumulation: each iteration receives a list of this many batches.
                The last list of an epoch may be shorter. Gradients are reduced once, in the backward pass of
                the list's last batch, as with ``gradient_accumulation_steps``. With ``balance``, it is the
                mean over the peers; keep dividing each loss by it.
            repeat_epoch: Whether to begin an interrupted epoch again if its remaining samples cannot be
                found.
            allow_uneven: Whether the ranks' loaders may differ in length by more than one step and 2 %, so
                that some ranks train on alone. Pass it on all ranks. Only a new synchronous job with fixed
                members and without ``balance`` compares them, which is a collective.

        Yields:
            The number of completed epochs, and the remaining batches of the next one.

        Raises:
            ConfigError: Resuming would skip or repeat samples. It is raised before the first step. Also if
                the length of a shared dataset or the batch differs from the other peers' or the checkpoint's,
                if the ranks' loaders differ in length, or if a sampler spans only one machine of the job.
        """
        check_count("total", total, minimum=0)
        if batches_per_step is not None:
            check_count("batches_per_step", batches_per_step)
            self._step.set_batches_per_step(batches_per_step)
        if isinstance(loader, Generator):
            raise ConfigError(
                "a generator can be read only once; pass the data loader itself, or use steps()"
            )
        if self._lacks_data_position:
            raise ConfigError(
                "epochs() would begin with the first batch, because start_at() restores no data position; "
                "iterate with steps(), and restore the data loader together with the model"
            )
        loop = self._state.epochs.run(self._loop, loader, total, batches_per_step, repeat_epoch, allow_uneven)
        return self._steps.watch_loop(loop, "epochs", total)

    def end_step(self, lr: float) -> None:
        """Takes the place of ``optimizer.step()`` after a hand-written update in ``steps()`` or ``epochs()``.

        For example::

            for step in gossip.steps(1000):
                ...  # forward and backward
                with torch.no_grad():
                    for parameter in model.parameters():
                        parameter -= lr * parameter.grad.sign()
                gossip.end_step(lr)  # mixes the model

        Args:
            lr: The learning rate of the update, for the metrics and the algorithms that depend on it.

        Raises:
            ConfigError: The model has an optimizer, or the algorithm changes the gradients before the update.
        """
        self._step.end_manual_step(float(lr))

    def skip_step(self) -> None:
        """Takes the place of ``optimizer.step()`` in a step that this process skips, as after a bad batch.

        The step counts, and the peer still mixes its model, so no other peer waits for it. It leaves the
        gradients alone. ``steps()`` and ``epochs()`` do this at the end of an iteration without a step. With
        several optimizers, call it once, after those that do step.

        Raises:
            ConfigError: The algorithm needs gradients from all peers, and the step has not reduced any.
        """
        self._steps.skip_step()

    def request_stop(self) -> None:
        """Makes the training loop save and exit, as SIGTERM does. Safe in signal handlers and threads.

        ``steps()`` and ``epochs()`` save a checkpoint, and raise SystemExit with code 130. A plain loop saves
        only its weights in the output directory, and ``optimizer.step()`` raises SystemExit with code 143.

        With fixed membership all peers stop, and in an elastic run only this one.
        """
        self._loop.request_stop()

    def attach(self, *optimizers: Optimizer) -> None:
        """Attaches optimizers that were not passed to ``join()``. Only attached ones can resume or rejoin.

        Args:
            *optimizers: Optimizers of the model, containers of such optimizers, or wrappers such as
                Accelerate's and Lightning's.

        Raises:
            ConfigError: An optimizer has parameters outside the model or does not suit the algorithm.
        """
        for optimizer in _list_optimizers(optimizers):
            self._optimizers.attach(optimizer)
        if optimizers:
            self._estimators.lr_scale.validate()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulates gradients locally. The next backward pass outside the block reduces their sum.

        Also use it for backward passes that are not for training, as for a saliency map, and then call
        ``zero_grad()``. Replay a CUDA graph inside it too, or its gradients go unnoticed.
        """
        requests = self._step.sync.requests
        previous = requests.enabled
        requests.enabled = False
        try:
            with contextlib.ExitStack() as stack:
                if self._comm.node:
                    for wrapper in self._comm.node.wrappers:
                        stack.enter_context(wrapper.no_sync())
                yield
        finally:
            requests.enabled = previous

    def clip_grad_norm_(
        self, max_norm: float, norm_type: float = 2.0, *, parameters: Tensor | Iterable[Tensor] | None = None
    ) -> Tensor:
        """Clips the gradients by the norm of their average over all processes, as DDP would.

        With the default and the tuned presets, ``torch.nn.utils.clip_grad_norm_()`` does the same. With an
        algorithm as published, that function clips the local gradient.

        Call it on all processes, after ``backward()`` and GradScaler's ``unscale_()``. Where gradients are
        not averaged, the norm is an estimate, and the local gradient may stay above ``max_norm``. The default
        may hold back a part of an unusually large gradient, and add it to the next step's.

        Args:
            max_norm: The largest norm of the averaged gradient. With ``math.inf``, the norm is only measured.
            norm_type: The order of the norm. Only plain all-reduce supports values other than 2.
            parameters: The parameters to clip together. The default is the whole model.

        Returns:
            The norm before clipping, as a scalar on the model's device. It is not finite if this peer's
            gradient is not.

        Raises:
            ConfigError: The norm type is unsupported, a parameter is not in the joined model, or the model
                trains with Opacus.
        """
        if not hasattr(max_norm, "__float__"):
            raise TypeError(
                f"max_norm must be a number, got {type(max_norm).__name__}; call clip_grad_norm_(max_norm), "
                "and pass parameters=... to clip only some"
            )
        if parameters is None:
            parameters = self._comm.flat.parameters
        elif isinstance(parameters, Tensor):
            parameters = [parameters]
        return self._step.clip(list(parameters), float(max_norm), float(norm_type))

    def estimate_mean(self, value: Tensor | float, name: str = "") -> Tensor:
        """Returns the mean of a number over all processes, such as their token counts, without waiting.

        Dividing a summed loss by the mean count gives all tokens the same weight. Call it on all processes
        in the same order. Recent values stand in for the current ones of the other peers. If gradients are
        averaged and the run is not elastic, as in the exact start, it is a collective with an exact result.

        Args:
            value: This process's value in the current step.
            name: Distinguishes quantities if the order of the calls differs between steps.

        Returns:
            A float32 scalar on the device of ``value``, without a gradient.

        Raises:
            ConfigError: ``value`` has several elements.
        """
        if not isinstance(value, Tensor):
            value = torch.tensor(float(value), device="cpu")
        if value.numel() != 1:
            raise ConfigError(f"value must have one element, got the shape {list(value.shape)}")
        return self._step.estimate_mean(value, name)

    def extend_timeout(self, seconds: float) -> contextlib.AbstractContextManager[None]:
        """Lets this process keep the others waiting for longer than ``timeouts.hang`` inside the block.

        Use it for long work on only some of the peers::

            with gossip.extend_timeout(3600):
                if gossip.rank == 0:
                    evaluate(model)

        If DDP or FSDP2 runs within a node, all its processes must enter the block.

        Args:
            seconds: The additional time. May be ``math.inf``.
        """
        return self._peer.extend_timeout(seconds)

    @_collective
    def reset_algorithm(self) -> None:
        """Collective: resets the algorithm's state after the script has overwritten the weights.

        This happens automatically after ``load_state_dict()`` and for changes before the first step.
        """
        self._loads.clear()
        if not self.rejoined:
            self._state.release_progress()
        self._steps.guard.require_local("reset_algorithm()")
        self._loads.reset()

    @contextlib.contextmanager
    def averaged_model(self) -> Iterator[nn.Module]:
        """Collective: temporarily replaces the local model with the average over all peers.

        Use it to evaluate or export the model during training. Floating-point buffers are averaged, and
        other buffers come from rank 0. Under all-reduce, all buffers come from rank 0. Except with FSDP2, a
        ``state_dict()`` taken inside the block keeps the averaged values afterwards; clone any other view of
        a parameter that must. Weights and masks that the block loads or modifies are kept. Other changes of
        buffers and extra state are undone, and so is the ``eval()`` of a schedule-free optimizer. Nested
        blocks and blocks after ``finish()`` do nothing.

        The peers leave the block together. Its time and traffic count as evaluation, and not as training.
        Values that it logs get the prefix ``averaged_``. If the run has found its links to be slow, the
        peers send 8-bit differences from the last average, with an error of about 1% of what was learnt
        since. ``finish()`` always averages in full precision.

        The average overwrites the parameters in place. Meanwhile, the local model of a GPU is kept in host
        memory, and that of a CPU in a temporary file.

        Yields:
            The joined model.
        """
        if self._replica.is_averaged or self._finished:
            yield self.model
            return
        with contextlib.ExitStack() as block:
            self._note_collective()
            with self._peer.calling("averaged_model()"):
                block.enter_context(self._steps.averaged_model())
            yield self.model
            with self._peer.calling("the end of averaged_model()"):
                block.close()

    @_collective
    @_billed
    def average_module(self, module: nn.Module) -> None:
        """Collective: averages a copy of the model, such as its EMA, over all peers in place.

        A moving average tracks the local model, so it differs between peers. Call this before evaluating or
        exporting it, and before ``finish()``, which averages only a registered ``AveragedModel`` by itself.
        The result equals the moving average of the averaged model. On a slow link, each call after the first
        sends 8-bit differences, as ``averaged_model()`` does.

        Args:
            module: A module with the same structure on all processes. Integer buffers come from rank 0.

        Raises:
            ConfigError: The module shares trainable parameters with the joined model.
        """
        if any(id(parameter) in self._comm.flat.index for parameter in module.parameters()):
            raise ConfigError("average_module() is for copies of the model; use averaged_model() instead")
        self._steps.before_averaging(module)
        self._replica.average_module(module)
        self._checks.local_model.module_averaged()

    # Collectives

    def _before_collective(self, name: str) -> None:
        if self.active:
            self._note_collective()
            self._steps.before_collective(name)

    def _note_collective(self) -> None:
        self._peer.progress.note_collective(ends_epoch=self._state.epochs.ending is not None)

    @_billed
    def barrier(self) -> None:
        """Collective: blocks until all processes have called it."""
        self._before_collective("barrier()")
        self._comm.barrier()

    @_billed
    def broadcast(self, value: Any, src: int = 0) -> Any:
        """Collective: returns the value of rank ``src``. Does not modify ``value``.

        Args:
            value: Tensors, NumPy arrays, numbers and strings, nested in any containers. Other ranks may pass
                None.
            src: The sending rank. After a dry run, this peer takes its place; see ``in_dry_run``.

        Returns:
            A copy of the value. Tensors are on the CPU, unless ``value`` is itself a tensor on a device.

        Raises:
            SourceLostError: ``src`` is not a member of this elastic run, or failed during the call.
        """
        if not 0 <= src < self._comm.world_size:
            raise ConfigError(f"src must be a rank from 0 to {self._comm.world_size - 1}, got {src}")
        self._before_collective("broadcast()")
        try:
            result = self._comm.broadcast(value, src)
        except SourceLostError:
            # Raising would end every replacement. A value of the setup would last, so that call does raise.
            if not self._state.last_step_was_dry_run:
                raise
            result = self._comm.substitute_broadcast(value, src)
        return _to_device_of(value, result)

    @_collective
    @_billed
    def all_gather(self, value: Any) -> list[Any]:
        """Collective: returns every process's value in rank order. Accepts the types of ``broadcast()``."""
        values = self._comm.all_gather(value, copies=True, of_script=True).values()
        return [_to_device_of(value, item) for item in values]

    @_collective
    @_billed
    def all_reduce(self, value: Any, op: Literal["mean", "sum", "min", "max"] = "mean") -> Any:
        """Collective: combines a number or tensor over all processes. Does not modify ``value``.

        Args:
            value: A number, or a tensor with the same shape on all processes.
            op: The reduction. The mean of integers is a float64.

        Returns:
            A number or tensor that is bitwise identical on all processes.

        Raises:
            ConfigError: ``op`` is unknown, or the shapes differ.
        """
        if isinstance(value, Tensor):
            return all_reduce(self._comm, value, op)
        if isinstance(value, float):  # PyTorch would round it to float32
            return all_reduce(self._comm, torch.tensor(value, dtype=torch.float64), op).item()
        result = all_reduce(self._comm, torch.as_tensor(value), op)
        if result.dim():
            return result
        return result.item()

    # Custom graphs and mixing rules

    @_collective
    @_billed
    def set_topology(self, topology: Any) -> None:
        """Collective: uses another graph from the next round on.

        The local models and the step count are kept, and checkpoints include the graph. An algorithm with
        state per edge, such as the default, completes its last exchange and starts the edges from the mean of
        the models, which costs an all-reduce. Other algorithms keep their state.

        Args:
            topology: A ``Topology``, or anything that it accepts. A schedule is indexed by the run's round.

        Raises:
            ConfigError: The graph is invalid or differs between peers, the run is elastic or asynchronous, or
                the algorithm cannot use the graph. The run keeps its graph.
        """
        graph = to_native(topology, self.num_nodes)
        self._step.before_using_model()
        with self._replica.unaveraged(), self._comm.updating_model() as worker:
            worker.check_model()
            self._comm.exchange.set_topology(graph)

    def neighbours(self, round: int) -> Neighbours:
        """Returns this peer's edges and mixing weights in a round of the current topology.

        It does not communicate. With ``algorithm="custom"``, your script counts the rounds::

            edges = gossip.neighbours(step)
            received = gossip.exchange(x, edges.send_to, edges.receive_from)
            x = edges.self_weight * x + sum(weight * received[j] for j, weight in edges.receive_from.items())

        Args:
            round: The number of the round, from 0. A static graph is the same in all of them.

        Raises:
            ConfigError: The run is elastic, or its algorithm uses no graph.
        """
        round = operator.index(round)
        check_count("round", round, minimum=0)
        with self._peer.guard():
            return Neighbours(*self._comm.exchange.neighbours(round))

    def exchange(
        self, value: Any, send_to: Iterable[int], receive_from: Iterable[int] | None = None
    ) -> dict[int, Any]:
        """Sends a value to some peers and returns the values of others. Does not modify ``value``.

        Every process must make each call, if necessary with empty lists, but waits only for its neighbours.
        The data takes the same path as the models, and is included in ``stats()`` and the report.

        Args:
            value: Tensors of any dtype and shape, NumPy arrays, numbers and strings, nested in any
                containers. It may differ between peers and between calls.
            send_to: The ranks that receive ``value``. If nodes are peers, both lists contain node ranks, and
                data flows between processes that have the same local rank.
            receive_from: The ranks whose ``send_to`` contains this peer. Defaults to ``send_to``.

        Returns:
            The value of each peer in ``receive_from``, ordered by rank. Tensors are on the model's device.

        Raises:
            ConfigError: A rank is invalid, or the run is elastic. If the lists of two peers do not match,
                this call or a later one fails, at the latest ``finish()``.
        """
        targets = sources = self._check_peers(send_to, "neighbours")
        if receive_from is not None:
            sources = self._check_peers(receive_from, "neighbours")
        received = self._comm.send_receive(value, targets, sources)
        self._step.script_exchanged()
        return _move_tensors(received, self._comm.flat.device)

    def send(self, value: Any, to: int) -> None:
        """Sends a copy of a value to one peer, without waiting for it. Requires ``algorithm="custom"``.

        The message travels while both peers compute, and waits until the receiver calls ``receive()``. The
        messages from one peer to another arrive exactly once, and in order. They count as traffic in
        ``stats()`` and the report. The guide to extending says what checkpoints and ``finish()`` do to them.

        Args:
            value: Dense tensors, NumPy arrays, numbers, strings, bytes and None, nested in lists, tuples and
                dicts.
            to: The rank of any other peer, which need not be a neighbour.

        Raises:
            QueueFullError: That peer has yet to receive 1,024 earlier messages of this one, or the new one
                would bring them to more than 64 MiB and more than 16 float32 models. Nothing is sent.
            ConfigError: The rank or the value is invalid, the algorithm is not custom, or nodes are peers.
        """
        self._reject_nodes("send()")
        (to,) = self._check_peers([to], "receivers")
        pieces = messages.pack(value)
        with self._comm.guard():
            try:
                self._comm.exchange.send(to, pieces)
            except Error as error:
                if error.code == ErrorCode.WOULD_BLOCK:
                    raise QueueFullError(*error.args) from None
                raise
        self._step.script_exchanged()

    def receive(
        self, timeout: float = 0, *, source: int | None = None, like: Any = None
    ) -> list[tuple[int, Any]]:
        """Returns the messages of ``send()`` that have arrived, and removes them from the queue.

        For example::

            for sender, theirs in gossip.receive(like=x):
                x = (x + theirs) / 2

        Args:
            timeout: If no message has arrived, the seconds to wait for the first one. It may be ``math.inf``.
                The wait also ends once all peers that could send one have called ``finish()``.
            source: Takes only the messages of this rank, and leaves the others in the queue.
            like: An example of the expected value. Each message must have the same containers, keys, dtypes
                and shapes. By default, it may be anything that ``send()`` accepts. Whether a tensor or number
                is finite is not checked.

        Returns:
            The sender's rank and the value of each message, in the order of arrival. The list may be empty.
            Tensors are on the model's device.

        Raises:
            ConfigError: An argument is invalid, the algorithm is not custom, or nodes are peers.
            Error: A message is malformed or not ``like`` the example. This ends the run.
        """
        self._reject_nodes("receive()")
        if not timeout >= 0:
            raise ConfigError(f"timeout must be a number of seconds from 0 to math.inf, got {timeout}")
        if source is not None:
            (source,) = self._check_peers([source], "sources")
        form = None if like is None else messages.form_of(like)
        with self._comm.guard():
            arrived = self._comm.exchange.receive(
                source, None if timeout > _MAX_TIMEOUT_S else float(timeout)
            )
            values = [(sender, messages.unpack(data, sender, form)) for sender, data in arrived]
        if values:
            self._step.script_exchanged()
        return _move_tensors(values, self._comm.flat.device)

    def time(self) -> float:
        """Returns the seconds for which this peer has trained. In ``simulate()``, they are virtual.

        This is the clock of the column ``seconds`` in the results. It stands still during evaluations. A
        simulated step takes its ``compute`` time inside ``optimizer.step()``, ``end_step()`` or
        ``skip_step()``. A process that joins a run in progress counts from 0, while the results add the time
        of its join.
        """
        with self._peer.guard():
            return self._peer.reporter.seconds()

    def exclude(self, ranks: Iterable[int]) -> None:
        """Leaves peers out of the averaged model, the metrics and the checks for divergence.

        Use it for attackers, or for peers that are idle. They still mix with their neighbours, make all
        collective calls and get the averaged model, and their time and traffic still count. Their weights may
        become infinite or NaN without an error. Collectives such as ``all_reduce()`` include them.

        All peers must make each call with the same ranks, and after the same step unless the run is
        asynchronous. The call does not wait for the others, so it is cheap enough for every step. A step's
        metrics follow the last call in its iteration. Checkpoints include the ranks.

        Args:
            ranks: The peers to leave out from now on, in place of those of the previous call. It may be
                empty. If nodes are peers, these are node ranks.

        Raises:
            ConfigError: A rank is invalid, no peer would remain, the run is elastic, or the algorithm has no
                averaged model, as with all-reduce. If the peers disagree, a later call fails, at the latest
                ``finish()``.
        """
        peers = self._check_peers(ranks, "excluded peers")
        if self._replica.is_averaged:
            raise ConfigError("exclude() is not allowed inside averaged_model(); call it before the block")
        with self._comm.guard():
            self._comm.exchange.exclude(peers)
        self._step.script_exchanged()

    @property
    def excluded(self) -> list[int]:
        """The sorted ranks of the last ``exclude()``, which may precede the checkpoint of a resumed run."""
        return self._peer.exchange.excluded

    def _check_peers(self, ranks: Iterable[int], role: str) -> list[int]:
        peers = [operator.index(rank) for rank in ranks]
        invalid = [rank for rank in peers if not 0 <= rank < self.num_nodes]
        if invalid:
            remedy = ""
            if self._comm.node:
                remedy = "; the peers are nodes, so use node_rank or pass node_group=False"
            raise ConfigError(
                f"{role} must be ranks from 0 to {self.num_nodes - 1}, got {invalid[0]}{remedy}"
            )
        return peers

    def _reject_nodes(self, call: str) -> None:
        if self._comm.node_size > 1:
            raise ConfigError(
                f"{call} needs one process per peer, because those of a node would get its messages at "
                "different steps; pass node_group=False, or use exchange()"
            )

    @_billed
    def links(self) -> Links:
        """Collective: measures the latency and throughput between all pairs of peers.

        Each peer exchanges probes of at most 4 MiB with one partner after another, which takes up to 32 round
        trips per partner and counts as traffic. In ``simulate()``, it measures the simulated network.

        Returns:
            The same measurements on all peers, so that they can derive the same graph.

        Raises:
            ConfigError: The run is elastic.
        """
        self._before_collective("links()")
        with self._comm.guard():
            return measure_links(self._comm.group)

    # Metrics

    def log(self, loss: SupportsFloat | None = None, **scalars: SupportsFloat | None) -> None:
        """Records scalars in the run's metrics. Tensors on a GPU are read when the next step ends.

        Args:
            loss: The training loss, before or after ``optimizer.step()``. Several losses of a step, such as
                those of micro-batches, are averaged. Without ``steps()`` or ``epochs()``, a number that is
                logged between a step and the next backward pass belongs to the earlier step, unless one was
                logged before the very first backward pass. A loss tensor goes with its own backward pass.
            **scalars: Any other values for the last step. The report and the dashboard plot each of them,
                beginning with ``test_loss``. Like the loss, a value that is logged in all or at least 32
                steps of a longer reporting interval (``report.interval_steps``) is recorded once, as its mean
                or, for ``test_loss`` and ``accuracy``, its last value. Otherwise all values are kept, even
                several of one step.
                Inside ``averaged_model()``, every value is kept, and its name gets the prefix ``averaged_``.
                The name of one of Gossamer's own measurements, such as ``lr_scale``, gets the suffix
                ``_logged``.
        """
        averaged = self._replica.is_averaged or self._steps.evaluations.is_final
        if averaged or not self.active:  # these values belong to no training step
            for name, value in {**scalars, "loss": loss}.items():
                if value is not None:
                    self._peer.log(name, to_float(value), averaged)
            return
        if loss is not None:
            self._step.log_loss(loss)
        for name, value in scalars.items():
            if value is not None:
                self._step.losses.add_scalar(name, value)

    @property
    def plan(self) -> str:
        """A table of how the run communicates, with the reason for each choice.

        After the exact start, only the number of fragments may still change. Reading it does not
        communicate.
        """
        return self._peer.plan()

    def stats(self) -> dict[str, Any]:
        """Returns this process's counters without communicating. They do not include evaluations.

        Returns:
            ``step``, ``steps_taken`` (by this peer, which differs in asynchronous runs), ``rounds``,
            ``skipped`` (asynchronous exchanges that did not start, because the last one was still open),
            ``bytes_sent``, ``bytes_received``, ``waited_s`` (seconds spent waiting for neighbours),
            ``staleness`` (rounds since the last payload, by neighbour), ``correction_norm`` (norm of the last
            mixing update) and ``consensus_distance`` (known only to the peer that aggregates metrics,
            normally rank 0). Unknown values are None.
        """
        return self._peer.stats()

    def metrics(self) -> dict[str, float]:
        """Returns the known ``stats()``, ``lr_scale`` and ``agreement`` as plain floats, for loggers."""
        measured = self._estimators.lr_scale
        stats = {**self.stats(), "lr_scale": measured.value, "agreement": measured.agreement}
        stats["max_staleness"] = max(stats.pop("staleness").values(), default=0)
        return {name: float(value) for name, value in stats.items() if value is not None}

    # Checkpoints

    def register_state(self, *, owner: str | None = None, **objects: object) -> None:
        """Includes objects in checkpoints and in the state that a rejoining peer receives.

        If state was already loaded under an object's name, the object is restored immediately.
        ``evaluate`` runs with registered modules in ``eval()`` mode, and leaves their modes as they were.

        Args:
            owner: ``"job"`` if any peer's copy of the state will do, or ``"rank"`` if a process must never
                load another's. By default, random generators, data loaders and other iterable objects belong
                to the rank. Modules, lists, dicts and all other objects belong to the job.
            **objects: Objects with ``state_dict()`` and ``load_state_dict()``, random generators of PyTorch,
                NumPy or Python, tensors, arrays, or lists and dicts of these and of plain values. All are
                restored in place. None is ignored.

        Raises:
            TypeError: A value, such as a number, cannot be restored in place.
            ConfigError: A state dict contains an object that would need pickling, or a scheduler could not
                follow the step of an elastic or asynchronous run.
        """
        self._state.register(objects, owner)

    @_collective
    def save(self, directory: StrPath, keep: int | None = None, **values: Any) -> None:
        """Collective: saves a checkpoint in a numbered subdirectory of ``directory``.

        It contains each process's local model, optimizers, registered objects, random number generators and
        algorithm state. A frozen base model is left out. The checkpoint is committed in the background. If
        writing fails, a warning is logged, earlier checkpoints are kept and training continues.

        Inside ``steps()`` or ``epochs()``, call it at the end of the iteration or epoch, because a resumed
        run continues with the next one.

        Args:
            directory: The checkpoint directory. Only one run may use it at a time.
            keep: Number of checkpoints to keep. Defaults to ``checkpoint.keep``, which is 2.
            **values: Values for ``resume()`` to return, such as the epoch.

        Raises:
            ConfigError: A value would need pickling, or another run is using the directory.
        """
        if keep is not None:
            check_count("keep", keep)
        encode(values, "save()", {})
        self._step.before_using_model()
        directory = self._peer.checkpoint_path(directory)
        previous, self._state.user_values = self._state.user_values, values
        with self._replica.unaveraged():
            self._steps.guard.check()
            with self._comm.updating_model(recoverable=False):
                self._step.losses.flush()
                self._checkpointer.save(directory, keep)
        claimed = self._checkpointer.directory
        if claimed and Path(directory).resolve() != Path(claimed).resolve():
            self._state.user_values = previous  # automatic checkpoints do not repeat those of a side copy

    def wait_for_checkpoint(self) -> None:
        """Collective: blocks until the last ``save()`` is committed. ``finish()`` also waits.

        Raises:
            Error: The checkpoint could not be written. Training can continue.
        """
        with self._comm.guard():
            step, error = self._checkpointer.wait()
        if error:
            raise Error(f"the checkpoint of step {step} was not saved: {error}")

    @_collective
    def resume(self, directory: StrPath, *, read_only: bool = False) -> dict[str, Any]:
        """Collective: loads the newest usable checkpoint, if there is one. Call it before the first step.

        With the same configuration, synchronous training continues bitwise identically. If the number of
        peers or the communication settings changed, it continues from the average of the saved models.
        Optimizers must have been passed to ``join()`` or ``attach()``. Without this call, ``steps()`` and
        ``epochs()`` resume from the output directory.

        Args:
            directory: A checkpoint directory, or the output directory of a run. ``steps()`` and ``epochs()``
                save there from now on. A single step, such as ``out/run/checkpoints/500``, is only read.
            read_only: Continues from the checkpoint with its step and optimizer state, but saves elsewhere
                and leaves the directory alone. Once this job has checkpoints of its own, a restart continues
                from those instead. For only the weights, use ``start_from()``. By default, the directory is
                created and locked now.

        Returns:
            The values passed to ``save()``, or an empty dict if there is no checkpoint.

        Raises:
            ConfigError: The checkpoint is for a different model, the hosts have checkpoints of different
                runs, or another run is using the directory. Also if this process has joined an elastic job
                that saves elsewhere, or names an earlier step of the directory that it saves to.
            Error: Checkpoints exist but none is usable, the directory is not writable, or it is only read and
                has no checkpoint.
        """
        read_only = read_only or self._loop.names_step(directory)
        if not read_only:
            self._steps.resumes = True
        source = self._loop.resume(directory, read_only)
        if source == StateSource.NONE:
            return {}
        return dict(self._state.user_values)

    @_collective
    def start_from(self, directory: StrPath) -> bool:
        """Collective: begins a new run with the weights of another one, as for fine-tuning.

        Call it before the first step. It loads the average of the models in the newest checkpoint, including
        their buffers. The step count, optimizers, schedulers and data position are those of the new run. A
        job that is restarted continues from its own checkpoints instead.

        Args:
            directory: The other run's output directory, its checkpoint directory, or one step in that. It is
                not modified.

        Returns:
            Whether the weights were loaded. False if this job continues its own run.

        Raises:
            ConfigError: The checkpoint is for a different model, or this process has taken a step.
            Error: The directory has no usable checkpoint.
        """
        return self._loop.start_from(directory)

    @_collective
    def start_at(self, step: int) -> bool:
        """Collective: continues a run whose state the script has loaded by itself.

        Load the model, the optimizers and the schedulers first, as with ``torch.distributed.checkpoint``, and
        call it after any ``resume()``. ``steps()``, checkpoints, metrics and the exact start then count from
        ``step``. A job that is restarted continues from its own checkpoints instead, and a peer that rejoins
        keeps the state that it has received.

        Args:
            step: The number of steps that the loaded state has completed.

        Returns:
            Whether the run starts at ``step``. False if this job continues its own run.

        Raises:
            ConfigError: The processes pass different steps, or this one has taken a step.
        """
        check_count("step", step, minimum=0)
        starts = self._loop.start_at(step)
        if starts and step > 0:
            self._lacks_data_position = True
        return starts

    @_collective
    def state_dict(self) -> dict[str, Any]:
        """Collective: returns a copy of everything that ``save()`` stores, for custom checkpoint formats.

        Every process has different state and must store its own. Exchanges in flight are completed first,
        which may change the model.
        """
        self._step.before_using_model()
        with self._replica.unaveraged():
            self._steps.guard.check()
            with self._comm.updating_model() as worker:
                worker.check_model()
                algorithm = torch.frombuffer(self._checkpointer.save_algorithm_state(), dtype=torch.uint8)
            return {**deep_copy(self._state.collect()), "algorithm": algorithm}

    @_collective
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Collective: restores this rank's ``state_dict()``. Call it before the first step.

        A process that has ``rejoined`` keeps the newer state that it received.

        Raises:
            ConfigError: The model, number of peers or communication settings differ, or the ranks' states
                come from different runs. Nothing is loaded.
        """
        if self.rejoined:
            return
        self._steps.guard.require_local("load_state_dict()")
        self._state.validate(state)
        self._state.release_progress()
        with self._comm.guard():
            if not self._comm.run.elastic:  # rejects a different configuration before anything is loaded
                self._checkpointer.load_algorithm_state(state["algorithm"].cpu())
            self._state.restore(state, StateSource.EXACT, lambda tensor: tensor)
            if self._comm.run.elastic:  # restarts the algorithm from the loaded weights
                self._checkpointer.load_algorithm_state(state["algorithm"].cpu())
        self._comm.accept_model()
        self._loads.mark()

    # Shutdown

    def finish(self) -> None:
        """Ends training, replaces the local model with the averaged model and removes all hooks.

        All processes must call it, but they may have taken different numbers of steps. It writes the report
        and ``model.safetensors`` to the output directory, and returns only once a peer has that file on disk.
        It also averages each registered ``AveragedModel`` of the job, as ``average_module()`` does. Further
        calls do nothing.

        Raises:
            Error: No peer can write the file. The model has its final values nevertheless.
            SystemExit: With code 0, if an elastic run has finished without this peer. With code 130 or 143,
                if a stop request leaves no time to average the models; see ``request_stop()``.
            ConfigError: The job has resumed from a checkpoint beyond the total of its loops.
            PeerLostError: Another peer failed, or this peer was evicted from an elastic run and cannot
                rejoin.
        """
        if not self.active:
            return
        with self._comm.guard(recoverable=False), contextlib.ExitStack() as cleanup:
            self._steps.guard.require_local("finish()")
            self._steps.before_collective("finish()")
            self._step.losses.flush()
            self._buffers.apply_received()
            self._steps.follow_node()
            self._steps.evaluations.end_training()
            modes = cleanup.enter_context(contextlib.ExitStack())
            modes.enter_context(self._replica.in_training_mode())
            self._comm.push_model()
            restore = cleanup.enter_context(self._loads.final_weights())
            ending = Ending(
                lambda: self._after_rounds(restore),
                self._combine_buffers,
                lambda: self._run_evaluation(modes),
                self._export,
            )
            self._peer.finish(self._optimizers.lr(), ending)
        self._finished = True
        self._steps.collectives.check_after_finish()

    def abort(self, error: BaseException) -> None:
        """Leaves the run without averaging and reports ``error`` to the other peers."""
        self._peer.abort(error)

    def _after_rounds(self, restore_weights: Callable[[], None]) -> None:
        self._comm.pull_model()
        restore_weights()
        for check in self._checks.everyone:
            check.training_ended()
        self._replica.copies.select_result()
        self._comm.push_model()

    def _combine_buffers(self, source: int | None) -> None:
        self._replica.finalize(source, self._state.averaged_models())
        self._steps.evaluations.is_final = True

    def _export(self) -> None:
        """Lets a subclass save the final model in another format before this peer leaves the run."""

    def _run_evaluation(self, modes: contextlib.ExitStack) -> tuple[float, float]:
        """Evaluates the final model. ``modes`` holds ``in_training_mode()``, which is left meanwhile."""
        if not self._steps.evaluations.enabled:
            return math.nan, math.nan
        try:
            modes.close()
            return self._steps.evaluations.final()
        finally:
            modes.enter_context(self._replica.in_training_mode())
            self._comm.push_model()

    def __enter__(self) -> Gossip:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.finish()
        else:
            self._peer.abort_or_exit(error)

    def __repr__(self) -> str:
        text = f"rank {self.rank} of {self.world_size}"
        if self._comm.node:
            text += f", node {self.node_rank} of {self.num_nodes}"
        if not self.active:
            text += ", inactive"
        return f"<Gossip {text}>"


def _check_arguments(model: Any, accumulation_steps: int, evaluate: Any, evaluate_every: int | None) -> None:
    if not isinstance(model, nn.Module):
        raise TypeError(
            f"model must be a torch.nn.Module, got {type(model).__name__}; combine several models in a "
            "torch.nn.ModuleList"
        )
    check_count("gradient_accumulation_steps", accumulation_steps)
    if evaluate_every is not None:
        check_count("evaluate_every", evaluate_every)
        if evaluate is None:
            raise ConfigError("evaluate_every needs a function to call; pass evaluate=")


def _choose_node(
    model: nn.Module, node_group: torch.distributed.ProcessGroup | bool | None, options: Options
) -> Node | None:
    """Collective: returns the processes that the script or the launcher has made one peer, if any.

    Raises:
        ConfigError: ``node_group`` contradicts the launcher, or the model's parallelism needs one.
    """
    if node_group is None and options.is_elastic() and shares_rank_with_siblings():
        node_group = True
    if is_launched_as_node():
        if node_group is False:
            raise ConfigError(
                "an invitation or --nproc-per-node makes these processes one peer; remove node_group=False"
            )
        node_group = node_group or True
    if node_group:
        return Node(node_group, model)

    if any(map(is_sharded, model.parameters())):
        raise ConfigError("the model is sharded; pass its process group to join(node_group=...)")
    if any(part.process_group.size() > 1 for part in ddp_wrappers(model)):
        raise ConfigError(
            "the model is wrapped in DistributedDataParallel; remove the wrapper, or restrict it to one "
            "node and pass its process group to join(node_group=...)"
        )
    return None


def _list_optimizers(given: Any) -> list[Optimizer]:
    """Takes None, an optimizer, a wrapper, or a list or tuple of those."""
    if not isinstance(given, list | tuple):
        given = [given]
    optimizers = []
    for item in given:
        if item is not None:
            optimizers += unwrap_optimizers(item)
    return optimizers


def _move_tensors(received: _R, device: torch.device) -> _R:
    """Moves the tensors in received values from the CPU to a device."""
    if device.type == "cpu":
        return received
    moved: _R = tree_map_only(Tensor, lambda tensor: tensor.to(device), received)
    return moved


def _to_device_of(reference: Any, value: Any) -> Any:
    if isinstance(reference, Tensor) and isinstance(value, Tensor):
        return value.to(reference.device)
    return value
