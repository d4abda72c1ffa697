"""Makes each host one peer if the script has not chosen.

runtime/worker/jobs/host_discovery.h decides which runs qualify.

The groups are private. They need no ``init_process_group()``, and the script may call it, or
``destroy_process_group()``, at any time.
"""

import os
import socket
import warnings
import zlib
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .._core import Group, HostProcess, Options, cuda_pci_address, has_foreign_members, load_rdma_libraries
from .local_group import NodeCollectives
from .node import COLLECTIVE_TIMEOUT, NodeAssignment, has_process_group, host_identity
from .parameters import trainable_parameters
from .store import CONNECT_TIMEOUT, serve_store


class HostGrouping:
    """Collective: groups the processes by host where that reduces the traffic between hosts.

    Args:
        options: Those of the run, which must not be resolved yet.
        model: This process's model.
        port: A free port, which the caller keeps reserved until it has joined.

    Attributes:
        assignment: This process's node, or None if each process remains a peer.
    """

    def __init__(self, options: Options, model: nn.Module, port: int) -> None:
        self.assignment: NodeAssignment | None = None
        parameters = trainable_parameters(model)
        device = next(iter(parameters.values())).device
        size = sum(parameter.numel() for parameter in parameters.values())
        world_size = dist.get_world_size() if has_process_group() else 1
        # Any process may turn out to be the first of its host, which serves the store of the host's group.
        with socket.create_server(("127.0.0.1", 0)) as listener:
            own = HostProcess(
                host=host_identity(),
                layout=_layout_checksum(parameters),
                can_be_grouped=_can_be_grouped(device),
                rendezvous_port=port,
                store_port=listener.getsockname()[1],
            )
            discovery = options.discover_hosts(size, world_size, own.serialize())
            self._obstacle, self._per_host = discovery.obstacle, discovery.local_world_size
            if has_foreign_members():
                # Such a member could claim to be on this host, and make us connect to a local port of its
                # choice.
                return
            processes = [HostProcess.parse(message) for message in discovery.messages]
            ranks_by_host = _ranks_by_host(processes)
            nodes = list(ranks_by_host.values())

            if not 1 < len(nodes) < len(processes):
                return  # groups would save no traffic
            if any(process.layout != own.layout for process in processes):
                return  # joining as separate peers reports how the models differ
            self._per_host = max(map(len, nodes))
            self._obstacle = _find_obstacle(processes, nodes, size)
            if self._obstacle:
                return

            ranks = ranks_by_host[own.host]
            local_rank = ranks.index(discovery.rank)
            store = _open_store(listener, processes[ranks[0]].store_port, local_rank)
        counterpart = processes[nodes[0][local_rank]]  # on the host of rank 0
        rendezvous = f"{discovery.root_prefix}{counterpart.rendezvous_port}"
        group, nccl_obstacle = _connect(store, ranks, local_rank, device)
        self.assignment = NodeAssignment(group, nodes, rendezvous, nccl_obstacle=nccl_obstacle)

    def warn_about_cost(self, group: Group) -> None:
        """Warns on one peer if hosts with several processes could not be grouped."""
        if self._obstacle and group.rank == group.aggregator and 1 < self._per_host < group.size:
            warnings.warn(
                f"the {self._per_host} processes of a host are separate peers\n"
                f"its network link carries up to {self._per_host} times the traffic of one peer, which can "
                "be more than with DDP\n"
                f"they cannot act as one peer: {self._obstacle}\n"
                "to accept the cost, pass node_group=False",
                stacklevel=1,
            )


def shares_rank_with_siblings() -> bool:
    """Returns whether a node's agent has passed one ``GOSSAMER_RANK`` on to several processes."""
    run = os.environ.get("TORCHELASTIC_RUN_ID")
    if run is None or run.startswith("gossamer-"):  # `gossamer run` imitates torchrun
        return False
    return "GOSSAMER_RANK" in os.environ and os.environ.get("LOCAL_WORLD_SIZE", "1") != "1"


def is_launched_as_node() -> bool:
    """Returns whether an invitation or ``--nproc-per-node`` makes this process and others one peer."""
    if not {"GOSSAMER_INVITED", "GOSSAMER_NPROC_PER_NODE"} & os.environ.keys():
        return False
    return has_process_group() or shares_rank_with_siblings()


def _ranks_by_host(processes: list[HostProcess]) -> dict[str, list[int]]:
    ranks: dict[str, list[int]] = {}
    for rank, process in enumerate(processes):
        ranks.setdefault(process.host, []).append(rank)
    return ranks


def _layout_checksum(parameters: dict[str, nn.Parameter]) -> int:
    layout = [(name, p.shape, p.dtype, p.stride()) for name, p in parameters.items()]
    return zlib.crc32(repr(layout).encode())


def _can_be_grouped(device: torch.device) -> bool:
    return device.type in ("cpu", "cuda") and dist.is_available() and dist.is_gloo_available()


def _find_obstacle(processes: list[HostProcess], nodes: list[list[int]], num_parameters: int) -> str:
    """Returns why the hosts cannot become peers, or an empty string."""
    fewest, most = min(map(len, nodes)), max(map(len, nodes))
    if fewest != most:
        return f"the hosts have {fewest} to {most} processes; start equally many on each"
    if not all(process.can_be_grouped for process in processes):
        return "that needs a model on a CPU or a CUDA device, and PyTorch with Gloo"
    if num_parameters < most**2:  # slices are rounded up, so the last one could be empty
        return f"{num_parameters} parameters are too few to divide between them"
    return ""


def _open_store(listener: socket.socket, port: int, local_rank: int) -> dist.Store:
    """Collective in a host: local rank 0 serves a store on its ``listener``, and the others connect."""
    if local_rank > 0:
        return dist.TCPStore("127.0.0.1", port, timeout=CONNECT_TIMEOUT)
    return serve_store(listener)


def _connect_gloo(store: dist.Store, local_rank: int, size: int) -> Any:
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(hostname="127.0.0.1")]
    options._timeout = CONNECT_TIMEOUT
    backend = gloo(dist.PrefixStore("gloo", store), local_rank, size, options)
    backend._set_default_timeout(COLLECTIVE_TIMEOUT)
    return backend


def _connect_nccl(store: dist.Store, local_rank: int, size: int, device: torch.device) -> Any:
    load_rdma_libraries()
    nccl: Any = dist.ProcessGroupNCCL
    options = nccl.Options()
    options._timeout = COLLECTIVE_TIMEOUT
    arguments = [dist.PrefixStore("nccl", store), local_rank, size, options]
    if nccl is getattr(dist.distributed_c10d, "ProcessGroupNCCL2", None):
        # The newer implementation connects at once, and would derive the device from the rank.
        arguments.append(device)
    return nccl(*arguments)


def _connect(
    store: dist.Store, ranks: list[int], local_rank: int, device: torch.device
) -> tuple[NodeCollectives, str]:
    """Collective in a host: uses NCCL for tensors where that is possible, and otherwise Gloo.

    Also returns why processes on GPUs have to use Gloo, or an empty string.
    """
    tensors = messages = _connect_gloo(store, local_rank, len(ranks))
    gpu = None
    if device.type == "cuda":
        gpu = cuda_pci_address(device.index)
    gpus = NodeCollectives(messages, messages, ranks, owned=False).all_gather(gpu)
    obstacle = ""
    if any(gpus):
        obstacle = _find_nccl_obstacle(ranks, gpus)
        if not obstacle:
            tensors = _connect_nccl(store, local_rank, len(ranks), device)
    return NodeCollectives(tensors, messages, ranks, owned=True), obstacle


def _find_nccl_obstacle(ranks: list[int], gpus: list[str | None]) -> str:
    """Returns why NCCL cannot connect the processes, or an empty string.

    Like NCCL up to 2.29, it tells GPUs apart by their PCI addresses, which the MIG slices of a card share.
    """
    remedy = "put the model on gossamer.local_device()"
    if None in gpus:
        return f"rank {ranks[gpus.index(None)]} trains on the CPU; {remedy}"
    for rank, gpu in zip(ranks, gpus, strict=True):
        first = ranks[gpus.index(gpu)]
        if first != rank:
            return f"ranks {first} and {rank} share a GPU or its card; give each process one, and {remedy}"
    if not dist.is_nccl_available():
        return "this build of PyTorch has no NCCL; install one that has"
    return ""
