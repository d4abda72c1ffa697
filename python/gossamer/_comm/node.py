"""Interoperation with torch.distributed, including peers that consist of several processes.

The processes of a node hold the same model, or shards of it. Each exchanges one slice with the processes that
have the same local rank on the other nodes. torch.distributed may span the whole job, or only one node. See
docs/reference/clusters.md and docs/guides/large-models.md. runtime/coordination/node_membership.h explains
how a node enters an elastic run.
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

from .._core import (
    Group,
    NodeListeners,
    Options,
    Reporter,
    RunSettings,
    Worker,
    launch_info,
    load_rdma_libraries,
    slice_size,
    store_address,
)
from .._runtime import torch_ports
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError, PeerLostError
from .._runtime.peer import reject_in_simulation
from .local_group import NodeCollectives, machine_identity
from .parameters import trainable_parameters
from .patches import hide_gpu_from_nccl
from .placement import copy_model, order_by_host
from .segment_gather import SegmentGather
from .shards import ShardMap
from .sibling_watch import SiblingWatch
from .tensors import is_sharded, slice_segments

Layout = list[tuple[str, tuple[int, ...]]]

# The runtime's watchdog detects hung processes, and respects extend_timeout().
COLLECTIVE_TIMEOUT = datetime.timedelta(days=20)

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
    with contextlib.ExitStack() as context:
        backend = options = None
        if torch.cuda.is_available():
            load_rdma_libraries()
        if not dist.is_initialized():
            backend = _init_process_group()
            options = context.enter_context(_connect_on_first_use())
        if local_world_size:
            nodes = _group_ranks([rank // local_world_size for rank in range(dist.get_world_size())])
        else:
            # GROUP_RANK tells apart several torchrun agents on one host.
            nodes = _reduce(f"{machine_identity()} {os.environ.get('GROUP_RANK')}", _group_ranks)
        if options is not None:
            options._timeout = COLLECTIVE_TIMEOUT  # PyTorch warns if the two differ
        own_group, _ = dist.new_subgroups_by_enumeration(
            nodes, timeout=COLLECTIVE_TIMEOUT, backend=backend, pg_options=options
        )
    _reduce(None, lambda _: None)  # rank 0 must not exit with the store while other nodes still connect
    return cast(dist.ProcessGroup, own_group)


def _group_ranks(keys: list[Any]) -> list[list[int]]:
    """Takes one key per rank, and returns the groups of ranks that have the same key."""
    groups: dict[Any, list[int]] = {}
    for rank, key in enumerate(keys):
        groups.setdefault(key, []).append(rank)
    return list(groups.values())


@contextlib.contextmanager
def _connect_on_first_use() -> Iterator[Any]:
    """Makes new NCCL groups wait for their first collective, which PyTorch's newer implementation does not.

    Yields:
        The ``pg_options`` for those groups, or None.
    """
    c10d: Any = dist.distributed_c10d
    if not torch.cuda.is_available() or not hasattr(c10d, "_nccl2_device"):
        yield None
        return
    options = None
    if hasattr(c10d.ProcessGroupNCCL.Options, "lazy_init"):  # earlier versions wait if they get no GPU
        options = c10d.ProcessGroupNCCL.Options()
        options.lazy_init = True
    with hide_gpu_from_nccl():
        yield options


def _init_process_group() -> str:
    """Creates a default group that connects its processes only if it is used. Returns the nodes' backend."""
    global _master_host
    backend = lazy_backend = "gloo"
    if torch.cuda.is_available():
        backend = lazy_backend = "cpu:gloo,cuda:nccl"
        if torch.__version__ < "2.8":  # its Gloo cannot connect on first use
            lazy_backend = "nccl"
    arguments: dict[str, Any] = {}
    has_world = {"MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE"} <= os.environ.keys()
    if not has_world and "GOSSAMER_INVITED" in os.environ:  # torch.distributed would trust the other machines
        arguments = {"rank": 0, "world_size": 1, "store": dist.HashStore()}
    elif not has_world:
        rank, world_size = launch_info()
        address = store_address()
        _master_host = address.rpartition(":")[0].strip("[]")
        arguments = {"rank": rank, "world_size": world_size}
        if address:
            arguments["init_method"] = f"tcp://{address}"
        else:
            arguments["store"] = dist.HashStore()
    elif not {"TORCHELASTIC_RUN_ID", "GOSSAMER_RANK"} & os.environ.keys():
        launch_info()  # fails if the variables were inherited and conflict with srun's or mpirun's
    if "store" in arguments:  # this process is alone
        torch_ports.keep_groups_on_loopback()
    torch_ports.confine()
    # Rank 0 may host the store, which has a socket for every process.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    sockets = arguments.get("world_size") or int(os.environ["WORLD_SIZE"])
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft + sockets, hard), hard))
    with _connect_on_first_use() as options, contextlib.ExitStack() as cleanup:
        if "TORCH_GLOO_LAZY_INIT" not in os.environ:
            os.environ["TORCH_GLOO_LAZY_INIT"] = "1"
            cleanup.callback(os.environ.pop, "TORCH_GLOO_LAZY_INIT")
        dist.init_process_group(lazy_backend, pg_options=options, **arguments)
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
        timeout = cast(Any, store).timeout.total_seconds()  # zero means none
        if 0 < timeout < waited:
            store.wait([key], datetime.timedelta(milliseconds=1))  # raises PyTorch's error
        time.sleep(min(0.001 + waited / 10, 0.2))
    return store.get(key)


def has_process_group() -> bool:
    """Returns whether torch.distributed connects this process to others."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def host_identity() -> str:
    """Returns a value that is equal for processes that reach each other over the loopback interface."""
    return f"{machine_identity()} {os.stat('/proc/self/ns/net').st_ino}"


def ddp_wrappers(model: nn.Module) -> list[DistributedDataParallel]:
    """Returns the modules in which DDP reduces gradients."""
    return [
        module
        for module in model.modules()
        if isinstance(module, DistributedDataParallel)
        and not is_instance(module, "gossamer._training.parallel.GossipDataParallel")
    ]


def share_address(port: int, root: int) -> str:
    """Collective: returns "host:port" of rank ``root``. ``port`` is a free port on this host."""

    def select(entries: list[Any]) -> dict[str, Any]:
        hosts, identities, ports, roots = zip(*entries, strict=True)
        return {
            "first host": hosts[0],
            "is one host": len(set(identities)) == 1,
            "roots": {str(rank): (hosts[rank], ports[rank]) for rank in roots},
        }

    result = _reduce((socket.gethostname(), host_identity(), port, root), select)
    host, root_port = result["roots"][str(root)]
    if result["is one host"]:
        host = "127.0.0.1"
    elif host == result["first host"]:
        # The launcher's address is known to be reachable, whereas a host name may not resolve.
        host = _master_host or os.environ.get("MASTER_ADDR") or host
    return format_address(host, root_port)


def format_address(host: str, port: int) -> str:
    if ":" in host:  # IPv6
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def use_world_as_run(options: Options, port: int) -> None:
    """Collective: makes each process of torch.distributed a peer. ``port`` is a free port on this host."""
    if _world_is_one_peer():
        raise ConfigError(
            "all processes of torch.distributed have the same GOSSAMER_RANK, so they are one peer; pass "
            "node_group=torch.distributed.group.WORLD"
        )
    options.set_launch(dist.get_rank(), dist.get_world_size(), share_address(port, 0))


def _world_is_one_peer() -> bool:
    """Collective: returns whether torch.distributed spans one of several peers, and not the whole job.

    Raises:
        ConfigError: It spans neither, so that each world would train its own model.
    """

    def count_distinct(values: list[Any]) -> int:
        if None in values:
            return 0
        return len(set(values))

    # GOSSAMER_PEERS counts whatever GOSSAMER_RANK numbers: processes, torchrun agents or nodes.
    present = _reduce(os.environ.get("GOSSAMER_RANK"), count_distinct)
    started = os.environ.get("GOSSAMER_PEERS")
    if present == 0 or started == str(present):
        return False
    if started is None:
        if present == dist.get_world_size():
            return False
        raise ConfigError(
            "several processes of torch.distributed have the same GOSSAMER_RANK; set GOSSAMER_PEERS to the "
            "number of nodes"
        )
    if present == 1:
        return True
    raise ConfigError(
        f"torch.distributed has {dist.get_world_size()} processes with {present} values of GOSSAMER_RANK, "
        f"but GOSSAMER_PEERS is {started}; call init_process_group() for all processes of the job, or give "
        "all processes of a node the same GOSSAMER_RANK"
    )


@dataclasses.dataclass
class NodeAssignment:
    """Which processes form which node.

    Attributes:
        group: The processes of this node.
        ranks_by_node: The ranks of every node's processes, as far as they are known.
        rendezvous: "host:port" for the processes that have this local rank. Empty if the script has supplied
            the group, in which case the node agrees on an address later.
        has_own_world: Whether torch.distributed spans only this node, so that the others are not yet known.
        nccl_obstacle: Why a group that Gossamer has created for GPUs uses Gloo, with the remedy.
    """

    group: NodeCollectives
    ranks_by_node: list[list[int]]
    rendezvous: str = ""
    has_own_world: bool = False
    nccl_obstacle: str = ""


def _assignment_of(group: object) -> NodeAssignment:
    """Collective: interprets the argument ``node_group``."""
    if group is True:
        group = node_group()
    if not isinstance(group, dist.ProcessGroup):
        raise ConfigError(
            f"node_group must be True, False or a process group from gossamer.node_group(), got {group!r}"
        )

    def distinct_groups(groups: list[Any]) -> list[Any]:
        return sorted(set(map(tuple, groups)))

    ranks = dist.get_process_group_ranks(group)
    nodes = [list(node) for node in _reduce(ranks, distinct_groups)]
    sizes = [len(node) for node in nodes]
    if sum(sizes) != dist.get_world_size() or len(set(sizes)) > 1:
        raise ConfigError(f"node groups must be disjoint and of equal size, got {nodes}")
    has_own_world = _world_is_one_peer()
    if has_own_world and len(nodes) > 1:
        raise ConfigError(
            f"all processes of torch.distributed have the same GOSSAMER_RANK, but form {len(nodes)} node "
            "groups; pass node_group=torch.distributed.group.WORLD"
        )

    messages: Any = group
    if "cpu:" not in dist.get_backend_config(group):
        name = _reduce(None, lambda _: os.urandom(8).hex())  # torchrun's store outlives a restart
        store = dist.PrefixStore(f"gossamer/{name}/{ranks[0]}", dist.distributed_c10d._get_default_store())
        messages = dist.ProcessGroupGloo(store, group.rank(), len(ranks), COLLECTIVE_TIMEOUT)
    collectives = NodeCollectives(group, messages, ranks, owned=False)
    return NodeAssignment(collectives, nodes, has_own_world=has_own_world)


class Node:
    """Collective: the processes that form one peer.

    Args:
        group: The argument ``node_group``, or the result of grouping the processes by host.
        model: This process's model, including any wrappers.

    Attributes:
        group: The collectives between the processes.
        ranks_by_node: The ranks in the run of every node's processes. Final once the worker exists.
        shards: Which process holds which part of the model, or None if each holds all of it.
        wrappers: The DistributedDataParallel modules in the model.
        elastic: Whether the node is a member of an elastic run. Set by ``configure()``.
        reduces_gradients: Whether PyTorch's parallelism already gives the node one gradient.

    Raises:
        ConfigError: The groups or the model's parallelism are unsupported.
    """

    def __init__(self, group: NodeAssignment | dist.ProcessGroup | bool, model: nn.Module) -> None:
        if isinstance(group, NodeAssignment):
            assignment = group
            self.wrappers = []  # hosts are grouped only if each wrapper has one process
        else:
            assignment = _assignment_of(group)
            self.wrappers = ddp_wrappers(model)
        self.group, self.ranks_by_node = assignment.group, assignment.ranks_by_node
        self._rendezvous, self._has_own_world = assignment.rendezvous, assignment.has_own_world
        self._nccl_obstacle = assignment.nccl_obstacle
        self.local_rank, self.size = self.group.rank, self.group.size
        self.node_rank = self.ranks_by_node.index(self.group.ranks)
        self._model = model
        self._hooks = contextlib.ExitStack()
        self._watch: SiblingWatch | None = None
        self._model_gather: tuple[list[Tensor], SegmentGather] | None = None
        self.elastic = False

        self._check_wrappers(model)
        self._check_same_parameters(model)
        self.shards: ShardMap | None = None
        if any(map(is_sharded, model.parameters())):
            self.shards = ShardMap(self.group, model)
        wrapped = {id(parameter) for module in self.wrappers for parameter in module.parameters()}
        is_wrapped = all(id(p) in wrapped for p in model.parameters() if p.requires_grad)
        self.reduces_gradients = self.sharded or is_wrapped

    @property
    def sharded(self) -> bool:
        """Whether FSDP2 or tensor parallelism divides the model between the processes."""
        return self.shards is not None

    @property
    def sharding(self) -> str:
        """A fingerprint of which process holds which shard. Empty if the model is not sharded."""
        if self.shards is None:
            return ""
        return self.shards.fingerprint

    def contains(self, group: dist.ProcessGroup) -> bool:
        """Returns whether all processes of a group belong to this node."""
        if group.size() > self.size:  # listing the ranks of a large group is slow
            return False
        return set(dist.get_process_group_ranks(group)) <= set(self.group.ranks)

    def _check_wrappers(self, model: nn.Module) -> None:
        for module in model.modules():
            # Its shards are plain tensors, which cannot be told from replicas.
            if is_instance(module, "torch.distributed.fsdp.FullyShardedDataParallel"):
                raise ConfigError("FullyShardedDataParallel is not supported; use FSDP2's fully_shard()")
        for wrapper in self.wrappers:
            if dist.get_process_group_ranks(wrapper.process_group) != self.group.ranks:
                raise ConfigError(
                    "DistributedDataParallel and node_group use different process groups; wrap the model "
                    "with DistributedDataParallel(model, process_group=node), or use fully_shard() to "
                    "combine data and tensor parallelism"
                )

    def _check_same_parameters(self, model: nn.Module) -> None:
        """Rejects pipeline stages and per-process experts, which would otherwise overwrite each other."""
        own = []
        for name, parameter in trainable_parameters(model).items():
            kind = "sharded " if is_sharded(parameter) else ""
            own.append(f"{kind}{name} {list(parameter.shape)}")
        by_rank = self.group.all_gather(own)
        for rank, theirs in zip(self.group.ranks, by_rank, strict=True):
            for first, other in itertools.zip_longest(by_rank[0], theirs, fillvalue="no parameter"):
                if first != other:
                    raise ConfigError(
                        f"rank {self.group.ranks[0]} has {first} where rank {rank} of the same node has "
                        f"{other}; pipeline parallelism is not supported, so build the same model in every "
                        "process, and divide it with fully_shard() or parallelize_module()"
                    )

    def configure(self, options: Options, port: int) -> None:
        """Collective: describes the node in ``options``. ``port`` is a free port on this host."""
        self.elastic = options.is_elastic()
        if len(self.ranks_by_node) > 1 and not self._rendezvous:
            self._follow_topology(options)
        if self.elastic:
            rendezvous = ""
            self._place_in_elastic_run(options, port)
        elif self._has_own_world:
            rendezvous = self._find_other_nodes(options, port)
        elif self._rendezvous:
            rendezvous = self._rendezvous
        else:
            rendezvous = share_address(port, self.ranks_by_node[0][self.local_rank])
        # Shards of the same shape may still be different parts of a parameter.
        options.consistency += [("the sharding of the parameters", self.sharding)]
        options.set_node(
            local_rank=self.local_rank,
            local_world_size=self.size,
            sharded=self.sharded,
            node_rank=self.node_rank,
            num_nodes=len(self.ranks_by_node),
            rendezvous=rendezvous,
        )

    def _follow_topology(self, options: Options) -> None:
        """Collective: numbers the nodes as the topology does, if it names their hosts."""
        nodes = self.ranks_by_node
        self.ranks_by_node = _reduce(
            options.peers_on_this_host(), lambda places: order_by_host(nodes, places)
        )
        self.node_rank = self.ranks_by_node.index(self.group.ranks)
        if options.init_sync:  # the run starts from the model of node 0, which has to be that of rank 0
            copy_model(self._model, nodes[0][self.local_rank], self.ranks_by_node[0][self.local_rank])

    def _place_in_elastic_run(self, options: Options, port: int) -> None:
        """Only the leaders use the job's rendezvous. The runtime finds those of the other local ranks."""
        ranks = set(self.all_gather(os.environ.get("GOSSAMER_RANK")))
        has_one_rank = len(ranks) == 1 and None not in ranks
        if has_one_rank and len(self.ranks_by_node) == 1:
            return  # the environment places the node in the run, even if the run starts with only this node
        job_address = os.environ.get("GOSSAMER_RENDEZVOUS")  # where a replacement looks for the run
        rendezvous = job_address or self._rendezvous or share_address(port, self.ranks_by_node[0][0])
        options.set_launch(self.node_rank, len(self.ranks_by_node), rendezvous)

    def _find_other_nodes(self, options: Options, port: int) -> str:
        """Places a node with its own world in the run, and returns the rendezvous of this local rank.

        The job has one rendezvous address, but each local rank needs its own. The leaders therefore connect
        to the job's address, and learn where the processes of node 0 listen.
        """
        own_listeners = self.all_gather((socket.gethostname(), port))

        def discover_nodes() -> tuple[int, str, list[bytes]]:
            discovery = options.discover_nodes(self.size, NodeListeners(own_listeners).serialize())
            return discovery.rank, discovery.root_prefix, discovery.messages

        node_rank, root_prefix, messages = self.group.run_on_leader(discover_nodes)
        listeners_by_node = [NodeListeners.parse(message).addresses for message in messages]
        sizes = [len(listeners) for listeners in listeners_by_node]
        if len(set(sizes)) > 1:
            raise ConfigError(
                f"the nodes have {sizes} processes; start equally many on each, and run a machine with more "
                "GPUs as several nodes, each with its own GOSSAMER_RANK and CUDA_VISIBLE_DEVICES; each of "
                "those counts toward an elastic run's quorum, which the others may lose with that machine"
            )
        self._number_processes(node_rank, len(sizes))

        root_host, _ = listeners_by_node[0][0]
        host, root_port = listeners_by_node[0][self.local_rank]
        if host == root_host:  # that address is known to be reachable, whereas a host name may not resolve
            return f"{root_prefix}{root_port}"
        return format_address(host, root_port)

    def _number_processes(self, node_rank: int, num_nodes: int) -> None:
        """Gives each node consecutive ranks, because those of torch.distributed may repeat on every node."""
        self.node_rank = node_rank
        self.ranks_by_node = [
            list(range(node * self.size, (node + 1) * self.size)) for node in range(num_nodes)
        ]

    def create_worker(self, options: Options) -> Worker:
        """Collective: joins the run."""
        if self.elastic:
            self._watch = SiblingWatch(self.group)
        try:
            worker = Worker(options, self.group.all_gather_bytes)
        except BaseException:
            if self._watch:
                self._watch.close()
            raise
        if self._watch:
            self._watch.watch_for_freezes(RunSettings(worker).heartbeat_timeout_s, worker.withdraw)
            peers = Group(worker)
            self._number_processes(peers.rank, peers.size)
        if self.shards:
            self.shards.add_hooks(self._hooks)
        return worker

    def log_backend(self, reporter: Reporter, device: torch.device) -> None:
        """Says what carries the tensors within a node. Each node warns if its GPUs do not use NCCL."""
        if self.local_rank > 0 or self.size == 1:
            return
        backend = self.group.backend_name(device)
        obstacle = self._nccl_obstacle
        if not obstacle and device.type == "cuda" and backend == "Gloo":
            obstacle = 'its process group has only Gloo; call init_process_group("nccl")'
        if obstacle:
            reporter.warn(
                "this node uses Gloo instead of NCCL, which copies every gradient through host memory\n"
                + obstacle
            )
        elif self.node_rank == 0:
            reporter.info(f"within a node, tensors travel over {backend}")

    def begin_leaving(self) -> None:
        """From now on, the other processes of the node may exit."""
        if self._watch:
            self._watch.allow_exits()

    @property
    def other_has_stopped(self) -> bool:
        """Whether another process of the node has called ``stop_alone()``."""
        return self.group.other_has_stopped

    def stop_alone(self) -> None:
        """Fails the calls in which the other processes of the node wait for this one, and tells them why."""
        self.group.stop_alone()

    def confirm(self) -> None:
        """Collective: raises PeerLostError unless the last call of the worker has succeeded in all processes.

        Each process learns at a different time that another node has stopped or failed. If one returned to
        the script without the others, it would hang in a collective of NCCL and could not save its part.
        An elastic node survives other nodes, so it needs no confirmation.
        """
        if not self.elastic:
            self.group.barrier()

    def close(self, aborted: bool) -> None:
        """Removes the hooks and releases the connections."""
        if self._watch:
            self._watch.close()
        self._hooks.close()
        self.group.close(aborted)

    def split_layout(self, options: Options, layout: Layout) -> Layout:
        """Collective: records the full size in ``options`` and returns the layout of this process's slice."""
        size = sum(math.prod(shape) for _, shape in layout)
        if self.sharded:
            sizes = self.all_gather(size)
            size = sum(sizes)
            has_empty_slice = 0 in sizes
        else:
            last_start, _ = self.slice_bounds(size, self.size - 1)
            has_empty_slice = last_start >= size
            layout = list(_slice_layout(layout, *self.slice_bounds(size)))
        if has_empty_slice:
            raise ConfigError(f"cannot split {size} parameters over {self.size} processes; remove node_group")
        options.set_node_size(size)
        return layout

    def padded_size(self, size: int) -> int:
        """Returns how many elements to allocate for a vector that is passed to ``gather_slices()``."""
        if self.sharded:
            return size
        return self.size * slice_size(size, self.size)

    def slice(self, vector: list[Tensor], local_rank: int | None = None) -> list[Tensor]:
        """Returns the segments of a vector that a process exchanges, by default this one."""
        if self.sharded:
            return vector
        return slice_segments(vector, *self.slice_bounds(sum(map(len, vector)), local_rank))

    def slice_bounds(self, size: int, local_rank: int | None = None) -> tuple[int, int]:
        """Returns the range of ``slice()`` in a vector of ``size`` elements. It may extend beyond the end."""
        if self.sharded:
            return 0, size
        length = slice_size(size, self.size)
        if local_rank is None:
            local_rank = self.local_rank
        start = length * local_rank
        return start, start + length

    def gather_slices(self, vector: list[Tensor], after_barrier: bool = False) -> None:
        """Collective: gives this process the results of the node's other processes for what it holds.

        It begins with a node barrier, unless it comes ``after_barrier`` and no process can have failed since.
        """
        if self.shards:
            if not after_barrier:
                self.confirm()
            self.shards.copy_from_owners(vector)
        elif len(vector) > 1:
            self._plan_gather(vector).run(after_barrier)
        else:
            # The array was allocated with padding, so that all slices have the same length.
            padded = vector[0].as_strided((self.padded_size(len(vector[0])),), (1,))
            self.group.gather_in_place(padded, after_barrier)

    def gather_model(self, segments: list[Tensor], after_barrier: bool) -> None:
        """Like ``gather_slices()``, but keeps views of the segments until it gets another list."""
        if self.shards or len(segments) == 1:
            self.gather_slices(segments, after_barrier)
            return
        if self._model_gather is None or self._model_gather[0] is not segments:
            self._model_gather = segments, self._plan_gather(segments)
        self._model_gather[1].run(after_barrier)

    def _plan_gather(self, vector: list[Tensor]) -> SegmentGather:
        return SegmentGather(self.group, [self.slice(vector, owner) for owner in range(self.size)])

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
    """Yields the tensors in a range of the vector. Those that cross its boundaries are flattened."""
    offset = 0
    for name, shape in layout:
        size = math.prod(shape)
        overlap = min(offset + size, end) - max(offset, start)
        if overlap == size > 0:
            yield name, shape
        elif overlap > 0:
            yield name, (overlap,)
        offset += size
