"""Interoperation with torch.distributed, including peers that consist of several processes.

The processes of a node hold the same model, or FSDP2 shards of it. Each exchanges one slice with the
processes that have the same local rank on the other nodes. See docs/gpu.md.
"""

import contextlib
import dataclasses
import datetime
import itertools
import json
import math
import os
import resource
import socket
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .. import _core
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError, PeerLostError
from .._runtime.peer import reject_in_simulation
from .local_group import LocalGroup
from .tensors import CHUNK_SIZE, is_sharded, slice_segments

Layout = list[tuple[str, tuple[int, ...]]]

_master_host = ""  # set if node_group() initialized torch.distributed without MASTER_ADDR
_store_calls = itertools.count()


def node_group(local_world_size: int | None = None) -> dist.ProcessGroup:
    """Creates one process group per node, for ``join(node_group=...)``.

    All processes must call it, and it connects only those of one node. It initializes torch.distributed if
    necessary::

        node = gossamer.node_group()
        model = DistributedDataParallel(model, process_group=node)
        gossip = gossamer.join(model, optimizer, node_group=node)

    Args:
        local_world_size: Number of consecutive ranks per node. By default, a node is a host, or the
            processes of one torchrun agent.

    Returns:
        The group that contains this process.
    """
    reject_in_simulation("a node group", "simulate each node as one peer")
    backend = None if dist.is_initialized() else _init_process_group()

    def group_ranks(keys: list[Any]) -> list[list[int]]:
        nodes: dict[Any, list[int]] = {}
        for rank, key in enumerate(keys):
            nodes.setdefault(key, []).append(rank)
        return list(nodes.values())

    if local_world_size:
        nodes = group_ranks([rank // local_world_size for rank in range(dist.get_world_size())])
    else:
        nodes = _reduce(f"{socket.gethostname()} {os.environ.get('GROUP_RANK')}", group_ranks)
    with _connect_on_first_use() if backend else contextlib.nullcontext():
        return cast(dist.ProcessGroup, dist.new_subgroups_by_enumeration(nodes, backend=backend)[0])


@contextlib.contextmanager
def _connect_on_first_use() -> Iterator[None]:
    """Makes new NCCL groups wait for their first collective, and use the GPU of its tensors.

    PyTorch's newer implementation would otherwise connect at once, on a GPU that it derives from the rank.
    """
    c10d: Any = dist.distributed_c10d
    if not hasattr(c10d, "_nccl2_device"):
        yield
        return
    guess_device, c10d._nccl2_device = c10d._nccl2_device, lambda _: None
    try:
        yield
    finally:
        c10d._nccl2_device = guess_device


def _init_process_group() -> str:
    """Creates a default group that connects its processes only if it is used. Returns the nodes' backend."""
    global _master_host
    backend = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
    # Gloo can connect on first use only from PyTorch 2.8 on.
    lazy_backend = "nccl" if torch.cuda.is_available() and torch.__version__ < "2.8" else backend
    arguments: dict[str, Any] = {}
    if not {"MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE"} <= os.environ.keys():
        rank, world_size, address = _core.launch_info()
        _master_host = address.rpartition(":")[0].strip("[]")
        # The address is free for this use, because nodes choose their own rendezvous ports.
        arguments = {"init_method": f"tcp://{address}"} if address else {"store": dist.HashStore()}
        arguments.update(rank=rank, world_size=world_size)
    elif not {"TORCHELASTIC_RUN_ID", "GOSSAMER_RANK"} & os.environ.keys():
        _core.launch_info()  # fails if the variables were inherited and conflict with srun's or mpirun's
    # Rank 0 may host the store, which has a socket for every process.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    sockets = arguments.get("world_size") or int(os.environ["WORLD_SIZE"])
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft + sockets, hard), hard))
    with _connect_on_first_use(), contextlib.ExitStack() as cleanup:
        if "TORCH_GLOO_LAZY_INIT" not in os.environ:
            os.environ["TORCH_GLOO_LAZY_INIT"] = "1"
            cleanup.callback(os.environ.pop, "TORCH_GLOO_LAZY_INIT")
        dist.init_process_group(lazy_backend, **arguments)
    return backend


def _reduce(value: Any, reduce: Callable[[list[Any]], Any]) -> Any:
    """Collective: returns rank 0's result of ``reduce`` on the values of all ranks, which must suit JSON.

    It goes through the store, because a collective of the default group would connect the nodes.
    """
    if dist.get_backend() == dist.Backend.MPI:  # it has no store
        values: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(values, value)
        return reduce(values)
    store = dist.PrefixStore(f"gossamer/{next(_store_calls)}", dist.distributed_c10d._get_default_store())
    rank, world_size = dist.get_rank(), dist.get_world_size()
    store.set(str(rank), json.dumps(value))
    if rank == 0:
        values = [json.loads(_get(store, str(other))) for other in range(world_size)]
        store.set("result", cast(str, zlib.compress(json.dumps(reduce(values)).encode())))
    result = json.loads(zlib.decompress(_get(store, "result")))
    if store.add("readers", 1) == world_size:
        store.set("done", "")
    if rank == 0:  # if it exits now, so may the store
        _get(store, "done")
        for key in [*map(str, range(world_size)), "result", "readers", "done"]:
            store.delete_key(key)  # torchrun's store outlives a restart
    return result


def _get(store: dist.Store, key: str) -> bytes:
    """Like ``store.get()``, but Python can handle signals such as Ctrl-C while the key is missing."""
    start = time.monotonic()
    while not store.check([key]):
        waited = time.monotonic() - start
        if 0 < cast(Any, store).timeout.total_seconds() < waited:
            store.wait([key], datetime.timedelta(milliseconds=1))  # raises PyTorch's error
        time.sleep(min(0.001 + waited / 10, 0.2))
    return store.get(key)


def has_process_group() -> bool:
    """Returns whether torch.distributed connects this process to others."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def ddp_wrappers(model: nn.Module) -> list[DistributedDataParallel]:
    """Returns the modules in which DDP reduces gradients."""
    return [
        module
        for module in model.modules()
        if isinstance(module, DistributedDataParallel)
        and not is_instance(module, "gossamer._training.parallel.GossipDataParallel")
    ]


def share_address(port: int, root: int) -> str:
    """Collective: returns "host:port" of rank ``root``, which runs on the same host as rank 0."""

    def select(entries: list[Any]) -> tuple[str, dict[str, int]]:
        hosts, ports, roots = zip(*entries, strict=True)
        return hosts[0] if len(set(hosts)) > 1 else "127.0.0.1", {str(rank): ports[rank] for rank in roots}

    first_host, ports = _reduce((socket.gethostname(), port, root), select)
    return format_address(_master_host or os.environ.get("MASTER_ADDR") or first_host, ports[str(root)])


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclasses.dataclass
class Placement:
    """How the processes form nodes.

    Attributes:
        group: The processes of this node.
        ranks_by_node: The global ranks of every node's processes.
        rendezvous: "host:port" for the processes that have this local rank. If it is empty, the script has
            supplied the group, and torch.distributed connects all processes.
    """

    group: LocalGroup
    ranks_by_node: list[list[int]]
    rendezvous: str = ""


def _placement_of(group: object) -> Placement:
    """Collective: returns the placement that the argument ``node_group`` describes."""
    group = node_group() if group is True else group
    if not isinstance(group, dist.ProcessGroup):
        raise ConfigError(
            f"node_group must be True, False or a process group from gossamer.node_group(), got {group!r}"
        )
    ranks = dist.get_process_group_ranks(group)
    nodes = _reduce(ranks, lambda groups: [list(ranks) for ranks in sorted(set(map(tuple, groups)))])
    sizes = list(map(len, nodes))
    if sum(sizes) != dist.get_world_size() or len(set(sizes)) > 1:
        raise ConfigError(f"node groups must be disjoint and of equal size, got {nodes}")
    messages: Any = group
    if "cpu:" not in dist.get_backend_config(group):
        name = _reduce(None, lambda _: os.urandom(8).hex())  # torchrun's store outlives a restart
        store = dist.PrefixStore(f"gossamer/{name}/{ranks[0]}", dist.distributed_c10d._get_default_store())
        messages = dist.ProcessGroupGloo(store, group.rank(), len(ranks))
    return Placement(LocalGroup(group, messages, ranks, owned=False), nodes)


class Node:
    """The processes that form one peer.

    Attributes:
        group: The collectives between them.
        ranks_by_node: The global ranks of every node's processes.
        sharded: Whether FSDP2 shards the model over the node.
        wrappers: The DistributedDataParallel modules in the model.
        reduces_gradients: Whether DDP or FSDP2 already averages all gradients within the node.
    """

    def __init__(self, group: Placement | dist.ProcessGroup | bool, model: nn.Module) -> None:
        placement = group if isinstance(group, Placement) else _placement_of(group)
        self.group, self.ranks_by_node = placement.group, placement.ranks_by_node
        self._ranks, self._rendezvous = self.group.ranks, placement.rendezvous
        self.local_rank, self.size = self.group.rank, self.group.size
        self.node_rank = self.ranks_by_node.index(self._ranks)
        self.sharded = any(map(is_sharded, model.parameters()))
        self.wrappers = [] if placement is group else ddp_wrappers(model)  # otherwise each has one process
        wrapped = {id(parameter) for module in self.wrappers for parameter in module.parameters()}
        self.reduces_gradients = self.sharded or all(
            id(p) in wrapped for p in model.parameters() if p.requires_grad
        )
        self._check_model(model)

    def contains(self, group: dist.ProcessGroup) -> bool:
        """Returns whether all processes of a group belong to this node."""
        return group.size() <= self.size and set(dist.get_process_group_ranks(group)) <= set(self._ranks)

    def _check_model(self, model: nn.Module) -> None:
        if any(dist.get_process_group_ranks(ddp.process_group) != self._ranks for ddp in self.wrappers):
            raise ConfigError(
                "DistributedDataParallel and node_group use different process groups; wrap the model with "
                "DistributedDataParallel(model, process_group=node)"
            )
        for name, parameter in model.named_parameters() if self.sharded else ():
            mesh = getattr(parameter, "device_mesh", None)
            if mesh is None:
                raise ConfigError(f"{name} is not sharded; call fully_shard(model) on the root module too")
            if mesh.mesh.tolist() != self._ranks:
                raise ConfigError(
                    "fully_shard() and node_group use different process groups; call "
                    "fully_shard(model, mesh=DeviceMesh.from_group(node, 'cuda'))"
                )

    def configure(self, options: _core.Options, port: int) -> None:
        """Collective: describes the node in ``options``. ``port`` is a free port on this host."""
        options.set_node(
            local_rank=self.local_rank,
            local_world_size=self.size,
            sharded=self.sharded,
            node_rank=self.node_rank,
            num_nodes=len(self.ranks_by_node),
            rendezvous=self._rendezvous or share_address(port, self.ranks_by_node[0][self.local_rank]),
        )

    def create_worker(self, options: _core.Options) -> _core.Worker:
        """Collective: joins the run."""
        return _core.Worker(options, self.all_gather)

    def split_layout(self, options: _core.Options, layout: Layout) -> Layout:
        """Collective: records the full size in ``options`` and returns the layout of this process's slice."""
        size = sum(math.prod(shape) for _, shape in layout)
        if self.sharded:
            sizes = self.all_gather(size)
            size, too_small = sum(sizes), 0 in sizes
        else:
            length = _core.slice_size(size, self.size)
            too_small = (self.size - 1) * length >= size
            layout = list(_slice_layout(layout, self.local_rank * length, (self.local_rank + 1) * length))
        if too_small:
            raise ConfigError(f"cannot split {size} parameters over {self.size} processes; remove node_group")
        options.set_node_size(size)
        return layout

    def padded_size(self, size: int) -> int:
        """Returns how many elements to allocate for a vector that is passed to ``gather_slices()``."""
        return size if self.sharded else self.size * _core.slice_size(size, self.size)

    def slice(self, vector: list[Tensor], local_rank: int | None = None) -> list[Tensor]:
        """Returns the segments of a vector that a process exchanges, by default this one."""
        if self.sharded:
            return vector
        return slice_segments(vector, *self.slice_bounds(sum(map(len, vector)), local_rank))

    def slice_bounds(self, size: int, local_rank: int | None = None) -> tuple[int, int]:
        """Returns the range of ``slice()`` in a vector of ``size`` elements. It may extend beyond the end."""
        if self.sharded:
            return 0, size
        length = _core.slice_size(size, self.size)
        start = length * (self.local_rank if local_rank is None else local_rank)
        return start, start + length

    def gather_slices(self, vector: list[Tensor]) -> None:
        """Fills in the slices of the node's other processes."""
        if self.sharded:
            return
        if len(vector) > 1:
            self._gather_segments(vector)
        else:
            self.group.gather_in_place(vector[0].as_strided((self.padded_size(len(vector[0])),), (1,)))

    def _gather_segments(self, vector: list[Tensor]) -> None:
        """Gathers through a buffer of at most 256 MiB, in 16-bit words, so that no value is converted."""
        slices = [
            [part.view(torch.int16) for part in self.slice(vector, owner)] for owner in range(self.size)
        ]
        longest = max(sum(map(len, parts)) for parts in slices)
        width = max(math.ceil(longest / 8), 2 * CHUNK_SIZE // self.size)
        width = min(width, longest, 32 * CHUNK_SIZE // self.size)
        buffer = vector[0].new_empty(self.size, width, dtype=torch.int16)
        for start in range(0, longest, width):
            received: list[Tensor] = []
            targets: list[Tensor] = []
            for owner, row in enumerate(buffer):
                parts = slice_segments(slices[owner], start, start + width)
                sizes = list(map(len, parts))
                if owner != self.local_rank:
                    received += row[: sum(sizes)].split(sizes)
                    targets += parts
                elif parts:
                    torch.cat(parts, out=row[: sum(sizes)])
            self.group.gather_in_place(buffer.view(-1).view(torch.uint8))
            if targets:
                torch._foreach_copy_(targets, received)

    def broadcast(self, tensor: Tensor, local_rank: int = 0) -> None:
        self.group.broadcast(tensor, local_rank)

    def average(self, tensor: Tensor) -> None:
        self.group.average(tensor)

    def all_gather(self, value: Any) -> list[Any]:
        return self.group.all_gather(value)

    def describe_peers(self) -> str:
        """Explains the peer numbers in the runtime's messages."""
        return (
            f"peers are numbered by node, and this is local rank {self.local_rank} of node {self.node_rank}"
        )

    def explain_failure(self, error: BaseException) -> PeerLostError | None:
        """Identifies the exited process, if any, that may have caused a torch.distributed error."""
        return self.group.explain_failure(error)


def _slice_layout(layout: Layout, start: int, end: int) -> Iterator[tuple[str, tuple[int, ...]]]:
    offset = 0
    for name, shape in layout:
        size = math.prod(shape)
        if (overlap := min(offset + size, end) - max(offset, start)) > 0:
            yield name, shape if overlap == size else (overlap,)
        offset += size
