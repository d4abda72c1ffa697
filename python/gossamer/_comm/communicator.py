"""Passes PyTorch tensors to the worker, hiding devices, CUDA streams and node groups."""

import contextlib
import functools
import math
import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .._core import (
    AverageBase,
    ErrorCode,
    Options,
    UpdateRule,
    UpdateStatistics,
    Worker,
    check_announced_size,
    check_device,
    join_pieces,
)
from .._runtime.errors import ConfigError, Error, SourceLostError
from .._runtime.launch import reserve_port
from .._runtime.peer import Guard, WorkerHandle, logger
from .forms import receive
from .forward_calls import ForwardCalls
from .framing import Message, as_tensor
from .header import BufferPacking, GradientHeader, HeaderBuffers
from .hosts import HostGrouping
from .node import Node, has_process_group, use_world_as_run
from .parameters import FlatParameters, trainable_parameters
from .serialization import dumps, lend, loads
from .sync_mode import SyncMode
from .tensors import CHUNK_SIZE, as_bytes, from_bytes, is_capturing, is_sharded, local


class IsolatedError(BaseException):
    """A call needs the worker while the communicator is isolated. It passes through ``except Exception``."""


class Communicator:
    """Joins a run and provides its collectives. Ranks count processes, even if the peers are nodes.

    Args:
        options: The run's options.
        model: The model, already on its device.
        node: The node that the script has chosen, if any.
        broadcast_buffers: Whether an exact all-reduce carries rank 0's buffers.
        groups_hosts: Whether the script has left it open if each host becomes a node.

    Attributes:
        peer: Owns the worker.
        run: What the config and the launcher have decided.
        group: The peers. Unlike those of this class, its ranks count a node once.
        exchange: What the algorithm does with gradients and models.
        progress: The step counts.
        rule: Decides how to clip, scale, damp and predict the updates.
        statistics: What the rule remembers.
        world_size: The number of ranks of all processes, including absent and spare ones.
        regular_size: The same without the spare ranks. These processes divide the data among them.
        node: The processes that form this peer, or None if it is a single process.
        flat: The trainable parameters as one vector.
        forward_calls: Reports the calls of the model.
        header: The metadata in front of the gradients, if the algorithm averages them without compression.
        algorithm_mode: The mode of the steps after the exact start. See ``sync_mode``.
        mixes_models: Whether the algorithm exchanges models, and not gradients.
        has_local_model: Whether this peer's model may differ from those of other peers.
        stages_on_host: Whether the runtime works on a copy of the model in host memory.
        aggregator: The peer that writes the run's log, as of the last step. None while joining.
        expects_node_world: Whether the script knows that torch.distributed may span only its node.
    """

    def __init__(
        self,
        options: Options,
        model: torch.nn.Module,
        node: Node | None,
        broadcast_buffers: bool,
        groups_hosts: bool,
    ) -> None:
        self._is_isolated = False
        self.expects_node_world = False
        num_parameters = len(trainable_parameters(model))
        if WorkerHandle.simulated:
            WorkerHandle.simulated.claim(trainable_parameters(model).values())
        with reserve_port() as holder:
            hosts = self._form_peer(options, model, node, groups_hosts, port=holder.getsockname()[1])
            # The layout depends on the algorithm, which is known only now that the number of peers is.
            self._lay_out_vector(options, model, num_parameters, broadcast_buffers)
            self.peer = WorkerHandle(options, self.node)
        node, flat = self.node, self.flat
        self.run = self.peer.run
        self.group = self.peer.group
        self.exchange = self.peer.exchange
        self.progress = self.peer.progress
        self.rule = UpdateRule(self.peer.worker, flat.describe())
        self.statistics = UpdateStatistics(self.peer.worker)
        if node:
            self.peer.cleanup.callback(lambda: node.close(self.peer.aborting))
            node.log_backend(self.peer.reporter, flat.device)
        elif hosts:
            hosts.warn_about_cost(self.group)
        self.mixes_models = not self.exchange.exchanges_gradients
        self.has_local_model = self.mixes_models and self.group.size > 1
        self.algorithm_mode = SyncMode.of_algorithm(self.run, self.exchange)
        self._number_ranks()

        self._runtime_device = flat.device
        if self.cuda_device is None:
            self._runtime_device = torch.device("cpu")
        self.stages_on_host = self._runtime_device != flat.device
        self._host_gradient: Tensor | None = None
        self._peer_rank, self.aggregator = self.group.rank, self.group.aggregator
        self.forward_calls = ForwardCalls(model, flat.device, self.peer.cleanup)
        self._bind_model()

    def _form_peer(
        self, options: Options, model: torch.nn.Module, node: Node | None, groups_hosts: bool, port: int
    ) -> HostGrouping | None:
        """Collective: decides which processes act as this peer, and sets ``node``.

        ``port`` is a free port on this host. Returns the attempt to group the processes by host, if any.
        """
        if not node and has_process_group() and "GOSSAMER_RENDEZVOUS" not in os.environ:
            use_world_as_run(options, port)
        hosts = None
        if groups_hosts and not WorkerHandle.simulated:
            hosts = HostGrouping(options, model, port)
            if hosts.assignment:
                node = Node(hosts.assignment, model)
        self.node: Node | None = node
        if node:
            node.configure(options, port)
        return hosts

    def _lay_out_vector(
        self, options: Options, model: torch.nn.Module, num_parameters: int, broadcast_buffers: bool
    ) -> None:
        """Collective in a node: maps the model to a vector, and describes that vector in ``options``."""
        node = self.node
        self.header: GradientHeader | None = None
        header_size = 0
        if options.reduces_exactly():
            packing = BufferPacking(model if broadcast_buffers else None)
            self.header = GradientHeader(num_parameters, HeaderBuffers(packing))
            header_size = self.header.size

        padded_size: Callable[[int], int] = int  # a single process needs no padding
        if node:
            padded_size = node.padded_size
        flat = FlatParameters(model, header_size, padded_size, options.supports_segments())
        self.flat: FlatParameters = flat

        self.cuda_device: int | None = _select_device(flat.device)
        options.device = self.cuda_device
        if self.cuda_device is not None:
            options.use_torch_allocator(self.cuda_device)  # so that both share one cache

        options.consistency += flat.consistency_fields()
        layout = flat.layout()
        if node:
            layout = node.split_layout(options, layout)
        options.header_size = header_size
        if node and node.sharded:  # each shard has its own header
            options.header_size = sum(node.all_gather(header_size))
        bf16 = flat.bfloat16_segments()
        for name, shape in layout:
            options.add_tensor(name, shape, name in bf16)

    def _number_ranks(self) -> None:
        """Derives the ranks of the processes from those of the peers."""
        node = self.node
        if node:
            self.ranks_by_node: list[list[int]] = node.ranks_by_node
            self.rank: int = node.ranks_by_node[self.group.rank][node.local_rank]
        else:
            self.ranks_by_node = _one_rank_per_node(self.group.size)
            self.rank = self.group.rank
        self.world_size = sum(map(len, self.ranks_by_node))
        self.node_size = node.size if node else 1
        self.regular_size = self.group.regular_size * self.node_size
        self.is_node_leader = not node or node.local_rank == 0

    @property
    def is_main(self) -> bool:
        """Whether this process warns about what concerns all: rank 0, or the one that has taken its place."""
        return self.is_node_leader and self.aggregator == self._peer_rank

    @property
    def sync_mode(self) -> SyncMode:
        """What the current step does with its gradients."""
        if self.exchange.in_exact_start:
            return SyncMode.EXACT_START
        return self.algorithm_mode

    @property
    def sharding(self) -> str:
        """A fingerprint of which process holds which shard. Empty if the model is not sharded."""
        if self.node is None:
            return ""
        return self.node.sharding

    def _bind_model(self) -> None:
        """Tells the worker where this process's slice of the model is."""
        self._segments = self.flat.segments
        self._slice = self._local_slice(self._segments)
        self._model = [segment.to(self._runtime_device) for segment in self._slice]
        self.peer.worker.set_model(self._model)

    def guard(self, *, recoverable: bool = True) -> Guard:
        """Like ``WorkerHandle.guard()``, but also orders the worker after the current CUDA stream."""
        if self._is_isolated:
            raise IsolatedError
        guard = self.peer.guard(recoverable=recoverable)
        if self.cuda_device is not None:
            with guard:
                self.follow_current_stream()
        return guard

    def follow_current_stream(self) -> None:
        """Orders the worker's next calls after the current CUDA stream."""
        if self.cuda_device is not None:
            self.peer.worker.set_stream(_current_stream(self.cuda_device))

    def send_to_main(self, topic: str, message: bytes) -> None:
        """Sends a control message from a node's leader to the process for which ``is_main`` holds."""
        if self.aggregator is not None:
            with self.guard():
                self.group.send(self.aggregator, topic, message)

    @contextlib.contextmanager
    def isolated(self) -> Iterator[None]:
        """Makes every call that might communicate raise IsolatedError."""
        self._is_isolated = True
        try:
            yield
        finally:
            self._is_isolated = False

    @contextlib.contextmanager
    def updating_model(self, *, recoverable: bool = True) -> Iterator[Worker]:
        """Yields the worker for a call that reads the model and may change it."""
        with self.guard(recoverable=recoverable) as worker:
            self.push_model()
            try:
                yield worker
            except ConfigError:
                self.flat.write()
                raise
            self.pull_model()

    def push_model(self) -> None:
        """Makes the current parameters visible to the worker."""
        self.flat.read(keep_rounding_error=self.mixes_models)
        if self._segments is not self.flat.segments:
            self._bind_model()
        if self.stages_on_host:
            _copy_segments(self._slice, self._model)

    def pull_model(self, *, gathers: bool = True, after_barrier: bool = False) -> None:
        """Applies the worker's changes to the parameters. If it ``gathers``, it is collective in a node."""
        if self.stages_on_host:
            _copy_segments(self._model, self._slice)
        # The processes of a node abort and save independently.
        if self.node and gathers and not self.peer.aborting:
            self.node.gather_model(self.flat.segments, after_barrier)
        self.flat.write()

    @contextlib.contextmanager
    def updating_slice(self) -> Iterator[None]:
        """Lets the rule change this process's slice. ``step()`` gathers it, so this is not a collective."""
        with self.guard():
            self.push_model()
            yield
            if self.stages_on_host:
                _copy_segments(self._model, self._slice)
            self.flat.write()

    def step(self, lr: float, loss: float) -> None:
        """Ends a training step, mixing the model if an exchange is due."""
        with self.guard() as worker:
            reads_model = worker.next_step_reads_model
            if reads_model or (self.flat.segmented and not self.stages_on_host):
                self.push_model()
            rejoins = self.progress.rejoins
            worker.step(lr, loss)
            if self.exchange.exchanged or self.progress.rejoins > rejoins:
                self.pull_model(after_barrier=worker.node_confirmed_step)
                return
            if reads_model and self.mixes_models:
                self.flat.write()
            if not worker.node_confirmed_step:
                self._confirm_in_node()

    def check_model(self) -> None:
        """Raises an error if the weights are bad. In an elastic run, fetches a neighbour's state instead."""
        with self.updating_model() as worker:
            worker.check_model()

    def accept_model(self) -> None:
        """Declares that the weights were loaded, so that they are not mistaken for a bad update."""
        with self.guard() as worker:
            self.push_model()
            worker.accept_model()

    def send_bucket(self, segments: list[Tensor], bucket: int, offset: int) -> None:
        """Starts reducing a range of the gradient. ``exchange_gradient()`` completes the reduction."""
        with self.guard():
            self.exchange.gradient(self._stage_gradient(segments, offset), math.nan, bucket)

    def exchange_gradient(self, gradient: list[Tensor], lr: float, buckets_sent: bool) -> None:
        """Lets the algorithm average or correct the gradient's segments in place."""
        with self.guard():
            self.rule.enter_barrier()
            part = self._local_slice(gradient)
            if not buckets_sent:
                self._stage_gradient(part, 0)
            if self._host_gradient is None:
                self.exchange.gradient(part, lr)
            else:
                self.exchange.gradient([self._host_gradient], lr)
                _copy_segments(self._host_gradient.split([len(segment) for segment in part]), part)
            if self.node:
                self.node.gather_slices(gradient)

    def average_gradient(self, gradient: list[Tensor]) -> None:
        """Averages segments of any size in place, if the worker averages exactly.

        The first segment is a header, which travels in float32 whatever the run's ``exact_dtype`` is.
        """
        header_size = len(gradient[0])
        if self.node:
            start, end = self.node.slice_bounds(sum(map(len, gradient)))
            header_size = max(min(header_size, end) - start, 0)
        with self.guard():
            self.exchange.set_header_size(header_size)
            part = self._local_slice(gradient)
            staged = [segment.to(self._runtime_device) for segment in part]
            self.exchange.gradient(staged, math.nan)
            if self.stages_on_host:
                _copy_segments(staged, part)
            if self.node:
                self.node.gather_slices(gradient)

    def _stage_gradient(self, segments: list[Tensor], offset: int) -> list[Tensor]:
        if not self.stages_on_host:
            return segments
        if self._host_gradient is None:
            self._host_gradient = torch.empty(sum(map(len, self._model)), dtype=torch.float32, device="cpu")
        sizes = [len(segment) for segment in segments]
        staged = self._host_gradient[offset : offset + sum(sizes)]
        _copy_segments(segments, staged.split(sizes))
        return [staged]

    @property
    def next_step_mixes(self) -> bool:
        """Whether ``step()`` may mix this peer's model with others that differ from it."""
        return self.has_local_model and self.peer.worker.next_step_reads_model

    def between_steps(self) -> bool:
        """Runs the step boundary. Returns False if the run has stopped on request."""
        with self.guard(recoverable=False) as worker:
            # With fixed membership only a checkpoint reads the model, and it asks for the update.
            if self.run.elastic or self.flat.segmented:
                self.push_model()
            rejoins = self.progress.rejoins
            proceed = worker.between_steps()
            if self.run.elastic:
                self.pull_model(gathers=self.progress.rejoins > rejoins)
            return proceed

    def average(self, tensor: Tensor, sharded: bool = False) -> Tensor:
        """Returns the float32 mean of a tensor, or of its local shard, over all processes that hold it.

        ``sharded`` marks a plain tensor as consisting of local shards.
        """
        sharded = sharded or is_sharded(tensor)
        is_overwritten = bool(self.node) and not sharded
        values = local(tensor).to(self.flat.device, torch.float32, copy=is_overwritten)
        values = values.resolve_neg().contiguous()
        if self.node and is_overwritten:
            self.node.average(values)
        mean = self._average_over_peers(values.view(-1))
        if self.node and self.node.elastic and not sharded:  # a node may have failed in only some averages
            self._share_eviction()
            self.node.broadcast(mean)
        elif not sharded:
            self._confirm_in_node()
        return mean.view(values.shape).to(tensor.device)

    def average_weights(self, values: Tensor, sharded: bool, base: AverageBase | None) -> None:
        """Replaces a float32 vector on the model's device with its mean, in the way the model is averaged.

        Args:
            values: The vector.
            sharded: Whether it consists of local shards.
            base: Lets a slow link carry only the differences from the last mean. None keeps full precision.
        """
        node = None if sharded else self.node
        own = values
        if node:  # each process sends only a slice over the network
            node.average(values)
            own = values.tensor_split(node.size)[node.local_rank]
        if own.numel():
            staged = own.to(self._runtime_device)
            with self.guard():
                self.group.average_weights(staged, base)
            own.copy_(staged)
        if not node:
            return
        if node.elastic:
            self._share_eviction()
        else:
            self._confirm_in_node()
        for local_rank, part in enumerate(values.tensor_split(node.size)):
            if part.numel():
                node.broadcast(part, local_rank)

    def average_statistic(self, value: Tensor) -> Tensor:
        """Returns the mean of one float32 number over the peers. Those that have finished count as zero."""
        own = value.to(self._runtime_device)
        mean = torch.empty_like(own)
        with self.guard():
            self.group.average_statistic(own, mean)
        return mean.to(value.device)

    def broadcast_tensor(self, tensor: Tensor, src: int, sharded: bool = False) -> None:
        """Overwrites a dense tensor with that of rank ``src``. Shards come from that rank's node."""
        source = next(node for node, ranks in enumerate(self.ranks_by_node) if src in ranks)
        target, data = local(tensor), as_bytes(tensor)
        failure = ""
        for start in range(0, data.numel(), 4 * CHUNK_SIZE):
            chunk = data[start : start + 4 * CHUNK_SIZE]
            if self.node and not (sharded or is_sharded(tensor)):
                staged = chunk.to(self.flat.device)
                self.node.broadcast(staged, self.ranks_by_node[source].index(src))
                chunk.copy_(staged)
            try:
                self._broadcast_over_peers(chunk, source)
            except SourceLostError as error:
                failure = str(error)
        if self.node and self.node.elastic:  # the source may have failed after serving some processes
            self._share_eviction()
            failure = max(self.node.all_gather(failure))  # empty only if all have succeeded
        else:
            self._confirm_in_node()
        if failure:
            raise SourceLostError(failure)
        if data.numel() and (data.data_ptr() != target.data_ptr() or target.dtype == torch.bool):
            target.copy_(from_bytes(data, target.dtype, target.shape))

    def broadcast(self, value: Any, src: int, like: Tensor | None = None) -> Any:
        """Returns the value of rank ``src``. Another member's must have the form of ``like``, if given."""
        if self.rank == src:  # its one copy of the value is both what it sends and what it returns
            data = as_tensor(join_pieces(lend(value)))
            self.broadcast_tensor(torch.tensor(len(data), device="cpu"), src)
        else:
            size = torch.tensor(0, device="cpu")
            self.broadcast_tensor(size, src)
            check_announced_size(int(size), f"the value of rank {src}")
            # A peer that has the data already is left out, so the traffic would depend on stale memory.
            data = torch.zeros(int(size), dtype=torch.uint8, device="cpu")
        self.broadcast_tensor(data, src)
        return receive(data.numpy(), like)

    def send_receive(
        self, value: Any, send_to: list[int], receive_from: list[int], like: Tensor | None = None
    ) -> dict[int, Any]:
        """Sends a value to some peers, and returns those of others. See ``broadcast()`` for ``like``."""
        pieces = lend(value) if send_to else []
        with self.guard():
            received = self.group.send_receive(pieces, send_to, receive_from)
        return {rank: receive(message, like) for rank, message in received.items()}

    def substitute_broadcast(self, value: Any, src: int) -> Any:
        """Returns the value of the process of this node that has the local rank of ``src``."""
        logger.warning(
            "rank %d has only done its dry run so far, so broadcast() returns its own value instead of that "
            "of rank %d; pass a usable value on every rank",
            self.rank,
            src,
        )
        message = dumps(value)
        if self.node:
            local_rank = next(ranks.index(src) for ranks in self.ranks_by_node if src in ranks)
            with self.guard():
                message = self.node.all_gather(message)[local_rank]
        return loads(message)

    def all_gather(
        self, value: Any, *, copies: bool = False, omits_repeats: bool = False, of_script: bool = False
    ) -> dict[int, Any]:
        """Returns every process's value, ordered by rank. Absent members of an elastic run are omitted.

        Equal small values are one object unless ``copies`` is set, as decoding dominates with many peers.
        ``omits_repeats`` allows it to leave out the values that a lower rank has too, which is cheaper still.
        A value ``of_script`` counts as traffic however small it is, unlike Gossamer's own bookkeeping.
        """
        pieces = lend(value)
        with self.guard():
            if self.node:
                by_rank = self._gather_from_nodes(self.node, pieces, of_script)
            else:
                by_rank = self.group.all_gather(pieces, omits_repeats, of_script)
        if copies:
            return {rank: receive(message) for rank, message in by_rank}
        shared = functools.cache(receive)
        return {rank: shared(data) if isinstance(data, bytes) else receive(data) for rank, data in by_rank}

    def _gather_from_nodes(self, node: Node, pieces: list[Any], of_script: bool) -> list[tuple[int, Message]]:
        """Returns the messages of all processes, with their ranks and ordered by them."""
        # They come from the processes that have this one's local rank.
        messages = dict(self.group.all_gather(pieces, of_script=of_script))
        self.group.share_eviction()
        by_local_rank = node.all_gather(messages)
        by_rank: dict[int, Message] = {}
        for index, ranks in enumerate(self.ranks_by_node):
            if all(index in heard for heard in by_local_rank):  # a node that fails is absent as a whole
                by_rank.update(zip(ranks, (heard[index] for heard in by_local_rank)))
        return sorted(by_rank.items())

    def excluded_ranks(self) -> set[int]:
        """Returns the ranks of the processes that the averaged model leaves out."""
        return {rank for peer in self.exchange.excluded for rank in self.ranks_by_node[peer]}

    def barrier(self) -> None:
        with self.guard():
            self.group.barrier()
            if self.node:
                self.node.all_gather(None)

    @property
    def mistakes_node_for_job(self) -> bool:
        """Whether torch.distributed spans only this peer, and the script may take it for the whole job."""
        if self.expects_node_world or self.world_size == self.node_size:
            return False
        return dist.is_available() and dist.is_initialized() and dist.get_world_size() <= self.node_size

    def count_collectives(self) -> int:
        """Returns how many torch.distributed collectives this process has run in groups of several peers."""
        if not has_process_group():
            return 0
        groups: dict[Any, Any] = dist.distributed_c10d._world.pg_map
        count = 0
        for group in groups:
            if self._spans_peers(group):
                with contextlib.suppress(RuntimeError):  # some backends, such as MPI, do not count
                    count += group._get_sequence_number_for_group()
        return count

    def _spans_peers(self, group: dist.ProcessGroup) -> bool:
        if self.node:
            return not self.node.contains(group)
        return group.size() > 1

    def _local_slice(self, vector: list[Tensor]) -> list[Tensor]:
        """Returns the segments of a vector that this process exchanges."""
        if self.node:
            return self.node.slice(vector)
        return vector

    def _confirm_in_node(self) -> None:
        if self.node:
            with self.peer.guard(recoverable=False):
                self.node.confirm()

    def _share_eviction(self) -> None:
        with self.guard():
            self.group.share_eviction()

    def _average_over_peers(self, values: Tensor) -> Tensor:
        mean = torch.empty_like(values, device=self._runtime_device)
        if values.numel():
            with self.guard():
                self.group.average(values.to(self._runtime_device), mean)
        return mean.to(values.device)

    def _broadcast_over_peers(self, values: Tensor, source: int) -> Tensor:
        staged = values.cpu()
        with self.guard():
            try:
                self.group.broadcast(as_bytes(staged), source)
            except Error as error:
                if error.code == ErrorCode.NOT_FOUND:
                    raise SourceLostError(*error.args) from None
                raise
        return values.copy_(staged)


def _copy_segments(sources: Sequence[Tensor], targets: Sequence[Tensor]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.copy_(source)


def _select_device(device: torch.device) -> int | None:
    """Returns the CUDA device on which the runtime works, or None for the host."""
    if device.type != "cuda" or WorkerHandle.simulated:  # the simulated network carries only host memory
        return None
    try:
        check_device(device.index)
    except Error as error:
        warnings.warn(f"every exchange will copy the model through host memory: {error}", stacklevel=2)
        return None
    return device.index


def _current_stream(device: int) -> int:
    if is_capturing(torch.device("cuda", device)):
        raise ConfigError(
            "communication cannot be captured in a CUDA graph; capture only the forward and backward pass, "
            "and call clip_grad_norm_() and optimizer.step() outside the graph"
        )
    return torch.cuda.current_stream(device).cuda_stream


@functools.lru_cache(maxsize=1)
def _one_rank_per_node(peers: int) -> list[list[int]]:
    """Simulated peers share the result, which would otherwise be most of the garbage collector's work."""
    return [[rank] for rank in range(peers)]
