"""Several processes of one node as one peer.

They have the same model. Each exchanges a slice of it with the processes of the same number on the other nodes, and an
all-gather puts the slices together. docs/gpu.md has the equations.
"""

import contextlib
import os
import re
import socket
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from .peer import PeerLostError, ConfigError, place


_host = None  # of rank 0, if this file has started torch.distributed


def node_group(processes=None):
    """The processes of this node, as a group of torch.distributed. All processes of the run call it.

        node = gossamer.node_group()
        model = DistributedDataParallel(model, process_group=node)
        optimizer = ...
        gossip = gossamer.join(model, optimizer, node_group=node)

    A node is a host, or what one agent of torchrun has started, or so many `processes` with consecutive ranks. Calls
    torch.distributed.init_process_group() if the program has not.
    """
    if not dist.is_initialized():
        _connect_all()
    places = gather_objects((socket.gethostname(), os.environ.get('GROUP_RANK')))
    if processes:
        places = [rank // processes for rank in range(len(places))]
    groups = [dist.new_group([rank for rank, other in enumerate(places) if other == place])
              for place in dict.fromkeys(places)]  # all processes make all groups
    return groups[list(dict.fromkeys(places)).index(places[dist.get_rank()])]


def _connect_all():
    backend = 'cpu:gloo,cuda:nccl' if torch.cuda.is_available() else 'gloo'
    if 'GOSSAMER_RANK' not in os.environ and 'MASTER_ADDR' in os.environ and 'RANK' in os.environ:
        dist.init_process_group(backend)
        return
    global _host
    here = place()
    _host = here['rendezvous'].rpartition(':')[0].strip('[]')
    # The nodes choose other places to meet, so this one is free.
    where = {'init_method': f'tcp://{here["rendezvous"]}'} if _host else {'store': dist.HashStore()}
    dist.init_process_group(backend, rank=here['rank'], world_size=here['peers'], **where)


def gather_objects(value, group=None):
    values = [None] * dist.get_world_size(group)
    dist.all_gather_object(values, value, group=group)
    return values


class Node:
    """This process among those of its node.

    process, processes   which one this is, and how many there are
    node, nodes          the same of the nodes
    """

    def __init__(self, group):
        self._group = node_group() if group is True or group == 'auto' else group
        if not isinstance(self._group, dist.ProcessGroup):
            raise ConfigError('node_group is True, or a group of torch.distributed with the processes of this node (as '
                                f'gossamer.node_group() makes it), not {group!r}')
        self._ranks = dist.get_process_group_ranks(self._group)
        self.process, self.processes = dist.get_rank(self._group), len(self._ranks)
        # Keeps the port from other programs until the peer listens there.
        self._port = socket.socket()
        self._port.bind(('', 0))
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        all_told = gather_objects((self._ranks, self._port.getsockname()[1], os.getpid(), os.stat('/proc/self/ns/pid').st_ino))
        self._nodes = sorted({tuple(ranks) for ranks, *_ in all_told})
        if sum(map(len, self._nodes)) != len(all_told) or len({len(ranks) for ranks in self._nodes}) > 1:
            raise ConfigError(f'the nodes have the processes {", ".join(map(str, map(list, self._nodes)))} of {len(all_told)}; '
                                'let each process be in one node, and each node have as many')
        self.node, self.nodes = self._nodes.index(tuple(self._ranks)), len(self._nodes)
        self.place = dist.get_rank(), dist.get_world_size()
        self._reasons = 0  # of the other processes, until the first asks the other nodes
        self._processes = {rank: all_told[rank][2] for rank in self._ranks if all_told[rank][3] == all_told[dist.get_rank()][3]}
        host = _host or os.environ.get('MASTER_ADDR')
        if not host and self.nodes > 1:
            raise ConfigError('the host of rank 0 is not known; set MASTER_ADDR to its name')
        host = host or '127.0.0.1'
        port = all_told[self._nodes[0][self.process]][1]
        self._rendezvous = f'[{host}]:{port}' if ':' in host else f'{host}:{port}'

    def request(self, tensors):
        """What gossamer_join() is told."""
        sizes = [_product(shape) for _, shape in tensors]
        slice_size = self.slice_size(sum(sizes))
        begin, end, at, slices = self.process * slice_size, (self.process + 1) * slice_size, 0, []
        if (self.processes - 1) * slice_size >= sum(sizes):
            raise ConfigError(f'the model has {sum(sizes)} parameters, too few to be cut into {self.processes} slices; leave '
                                'node_group out')
        for (name, shape), size in zip(tensors, sizes):
            inside = min(at + size, end) - max(at, begin)
            if inside > 0:
                slices.append([name, shape if inside == size else [inside]])
            at += size
        return {'tensors': slices, 'node': self.about(sum(sizes))}

    def about(self, parameters):
        return {'processes': self.processes, 'process': self.process, 'nodes': self.nodes, 'rank': self.node,
                'rendezvous': self._rendezvous, 'parameters': parameters}

    def release_port(self):
        """After gossamer_join(), which listens there."""
        self._port.close()

    def slice_size(self, size):
        """Elements that each process exchanges; the last one may have fewer."""
        each = -(-size // self.processes)
        aligned = -(-each // 256) * 256
        return aligned if (self.processes - 1) * aligned < size else each

    def room(self, size):
        """How many elements gather() needs."""
        return self.processes * self.slice_size(size)

    # ---- All processes of the node call these together

    def slice(self, vector):
        each = self.slice_size(vector.numel())
        return vector[self.process * each:(self.process + 1) * each]

    def whole(self, vector):
        """The model of the node, of which this process may have only a part."""
        return vector

    def gather(self, vector):
        """Gives each process the others' slices. The vector's memory has room for whole slices."""
        self._gather_equal(torch.as_strided(vector, (self.room(vector.numel()),), (1,)))

    def _gather_equal(self, slices):
        with self._names_the_lost():
            dist.all_gather_into_tensor(slices, slices.chunk(self.processes)[self.process], group=self._group)

    def share(self, vector):
        """Gives all the vector of the first."""
        with self._names_the_lost():
            dist.broadcast(vector, self._ranks[0], group=self._group)

    def sum(self, vector):
        with self._names_the_lost():
            dist.all_reduce(vector, group=self._group)
        return vector

    def mean(self, values, average, device):
        """The mean over all processes of all nodes. `average` returns the mean of a slice over the nodes."""
        room = torch.zeros(self.room(values.numel()), device=device)
        room[:values.numel()] = values
        self.sum(room).div_(self.processes)
        own = room.chunk(self.processes)[self.process]
        own.copy_(average(own))
        self._gather_equal(room)
        return room[:values.numel()]

    def text_of_first(self, text):
        return gather_objects(text, self._group)[0]

    def pause_all(self, why, ask, device):
        """`ask` brings the reasons of this node to the others, and returns those of all. The first process alone calls it."""
        reasons, self._reasons = self._reasons | why, 0
        all_reasons = ask(reasons) if self.process == 0 else 0
        bits = [[number >> bit & 1 for bit in range(8)] for number in (0 if self.process == 0 else why, all_reasons)]
        told = torch.tensor(bits, device=device)
        with self._names_the_lost():
            dist.all_reduce(told, dist.ReduceOp.MAX, group=self._group)
        self._reasons, all_reasons = (sum(bit << place for place, bit in enumerate(row)) for row in told.tolist())
        if self.process != 0:
            self._reasons = 0
        return all_reasons

    # ---- Refusals and ends

    def averages(self, model):
        """Whether DistributedDataParallel averages all gradients in this node."""
        wrapped = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
        for module in wrapped:
            if dist.get_process_group_ranks(module.process_group) != self._ranks:
                raise ConfigError('DistributedDataParallel averages the gradients of other processes than those of node_group; '
                                    'give both the same group: DistributedDataParallel(model, process_group=node)')
        inside = {id(parameter) for module in wrapped for parameter in module.parameters()}
        return all(id(parameter) in inside for parameter in model.parameters() if parameter.requires_grad)

    def names(self, text):
        """The peers of this exchange are processes, and users know them by their ranks in torch.distributed."""
        def name(found):
            node = int(found[1])
            return f'process {self._nodes[node][self.process]} (node {node})' if node < self.nodes else found[0]
        return re.sub(r'\bpeer (\d+)', name, text)

    def lost(self, problem):
        """If an error of torch.distributed comes from the end of a process of this node, the sentence that names it."""
        if not isinstance(problem, RuntimeError) or not re.search('gloo|nccl|connection', str(problem), re.I):
            return None
        until = time.monotonic() + 1  # a connection closes before its process has ended
        while time.monotonic() < until:
            # Those that noticed it first have ended as well.
            ended = [f'process {rank} (node {self.node}, pid {process})' for rank, process in self._processes.items()
                     if not _runs(process)]
            if ended:
                return f'{" and ".join(ended)} ended before the others, and a node cannot go on without all of its processes'
            time.sleep(.05)
        return None

    @contextlib.contextmanager
    def _names_the_lost(self):
        try:
            yield
        except RuntimeError as problem:
            text = self.lost(problem)
            if not text:
                raise
            raise PeerLostError(text) from None


def _product(shape):
    product = 1
    for length in shape:
        product *= length
    return product


def _runs(process):
    try:
        with open(f'/proc/{process}/stat') as file:
            return file.read().rpartition(') ')[2][0] not in 'ZX'
    except OSError:
        return False
