"""Which part of each parameter the processes of a node hold, under FSDP2 and tensor parallelism.

Each process exchanges its own shards with the processes that have its local rank on the other nodes. Several
processes may hold the same shard, as those of a tensor-parallel group do with the weights of a normalization
layer. The one with the lowest local rank is then the shard's owner. See docs/guides/large-models.md.
"""

import bisect
import contextlib
import functools
import hashlib
import inspect
import itertools
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError
from .local_group import NodeCollectives
from .parameters import trainable_parameters
from .tensors import CHUNK_SIZE, clean_name, copy_all, is_sharded, local


class _Chunk(NamedTuple):
    """A range of one shard that several processes hold."""

    offset: int | None  # among this process's parameters, or None if it does not hold the shard
    size: int


class _Broadcast(NamedTuple):
    """Chunks that their owner sends in one collective."""

    owner: int
    chunks: list[_Chunk]


class ShardMap:
    """Collective: finds the owner of each shard of a model whose parameters are DTensors.

    Args:
        group: The processes of the node, which must have the same parameter names.
        model: The sharded model. Under tensor parallelism alone, some parameters may be plain tensors.

    Attributes:
        fingerprint: Equal for two nodes if each local rank holds the same shards in both.

    Raises:
        ConfigError: The sharding is unsupported, or the processes would train separate models.
    """

    def __init__(self, group: NodeCollectives, model: nn.Module) -> None:
        _check_fsdp_covers(model)
        _check_meshes(model, group.ranks)
        self._group = group
        trainable = trainable_parameters(model)
        self._parameters = list(trainable.values())
        self._device = self._parameters[0].device
        sizes = [local(parameter).numel() for parameter in self._parameters]
        self._offsets = list(itertools.accumulate(sizes, initial=0))

        own_shards = {clean_name(name): _identify_shard(name, p) for name, p in model.named_parameters()}
        shards_by_rank, sizes_by_rank = zip(*group.all_gather((own_shards, sizes)), strict=True)
        self.fingerprint = hashlib.sha256(repr(shards_by_rank).encode()).hexdigest()

        self._owned: set[int] = set()
        chunks_by_owner: dict[int, list[_Chunk]] = {}
        for index, name in enumerate(trainable):
            holders_by_shard: dict[str, list[int]] = {}
            for rank, shards in enumerate(shards_by_rank):
                holders_by_shard.setdefault(shards[name], []).append(rank)
            for holders in holders_by_shard.values():
                owner = holders[0]
                if owner == group.rank:
                    self._owned.add(index)
                if len(holders) > 1:
                    chunks = self._split(index, sizes_by_rank[owner][index], group.rank in holders)
                    chunks_by_owner.setdefault(owner, []).extend(chunks)
        self._broadcasts = _plan_broadcasts(chunks_by_owner)

    def _split(self, index: int, size: int, is_held: bool) -> list[_Chunk]:
        """Divides a shard of a parameter into chunks that fit a temporary buffer."""
        chunks = []
        for start in range(0, size, CHUNK_SIZE):
            offset = self._offsets[index] + start if is_held else None
            chunks.append(_Chunk(offset, min(CHUNK_SIZE, size - start)))
        return chunks

    def add_hooks(self, cleanup: contextlib.ExitStack) -> None:
        """Gives each gradient the placement of its parameter, until ``cleanup`` is closed.

        Under sequence parallelism without FSDP2, a process would otherwise hold only one term of a sum.
        """
        for parameter in filter(is_sharded, self._parameters):
            cleanup.enter_context(parameter.register_hook(functools.partial(_redistribute, parameter)))

    def copy_from_owners(self, vector: list[Tensor]) -> None:
        """Collective: makes the copies of each shard identical again after an exchange.

        They travel between different processes, so compression, rounding and asynchrony affect each
        differently.

        Args:
            vector: The segments of this process's parameters or gradients, which may follow a header.
        """
        if not self._broadcasts:
            return
        starts = list(itertools.accumulate(map(len, vector), initial=0))
        header_size = starts[-1] - self._offsets[-1]

        def view(offset: int, size: int) -> Tensor:
            start = header_size + offset
            segment = bisect.bisect_right(starts, start) - 1
            return vector[segment].narrow(0, start - starts[segment], size)

        for owner, chunks in self._broadcasts:
            sizes = [chunk.size for chunk in chunks]
            buffer = torch.empty(sum(sizes), dtype=torch.float32, device=self._device)
            held, staged = [], []
            for chunk, part in zip(chunks, buffer.split(sizes), strict=True):
                if chunk.offset is not None:
                    held.append(view(chunk.offset, chunk.size))
                    staged.append(part)
            if owner == self._group.rank:
                copy_all(held, staged)
            self._group.broadcast(buffer, owner)
            if owner != self._group.rank:
                copy_all(staged, held)

    def select_owned(self, tensors: dict[int, Tensor]) -> dict[int, Tensor]:
        """Takes local shards by parameter index, and drops those that another process accounts for."""
        return {index: tensor for index, tensor in tensors.items() if index in self._owned}

    def clip(self, gradients: dict[int, Tensor], max_norm: float, norm_type: float) -> Tensor:
        """Collective: clips local shards, given by parameter index, and returns the node's gradient norm.

        ``clip_grad_norm_()`` of PyTorch cannot combine different meshes, or reduce on the CPU over NCCL.
        """
        owned = [gradient for gradient in self.select_owned(gradients).values() if gradient.numel()]
        norms = torch.zeros(self._group.size, dtype=torch.float32, device=self._device)
        if owned:
            measure = inspect.unwrap(nn.utils.get_total_norm)  # the wrapper may be redirected to this peer
            norms[self._group.rank] = measure(owned, norm_type)
        self._group.gather_in_place(norms)
        total: Tensor = torch.linalg.vector_norm(norms, norm_type)
        if gradients:
            torch._foreach_mul_(list(gradients.values()), (max_norm / (total + 1e-6)).clamp(max=1))
        return total


def _check_fsdp_covers(model: nn.Module) -> None:
    """FSDP2 gives the processes different batches, and averages only the gradients that it manages."""
    modules = [m for m in model.modules() if is_instance(m, "torch.distributed.fsdp.FSDPModule")]
    if not modules:
        return
    managed: set[int] = set()
    for module in modules:
        managed.update(map(id, filter(is_sharded, module.parameters())))
    for name, parameter in model.named_parameters():
        if id(parameter) not in managed:
            raise ConfigError(f"{name} is not sharded; call fully_shard(model) on the root module too")


def _check_meshes(model: nn.Module, node_ranks: list[int]) -> None:
    """Requires the model to be spread over all processes of the node, and over no others."""
    parameters: list[Any] = list(filter(is_sharded, model.parameters()))
    distinct = {parameter.device_mesh for parameter in parameters}
    meshes = [set(mesh.mesh.flatten().tolist()) for mesh in distinct]
    for ranks in meshes:
        if not ranks <= set(node_ranks):
            raise ConfigError(
                f"the model is sharded over ranks {sorted(ranks)}, but node_group has ranks {node_ranks}; "
                "use a mesh within the node, as in fully_shard(model, mesh=DeviceMesh.from_group(node, "
                "'cuda')), or give each node its own torchrun"
            )
    largest = max(meshes, key=len)
    if len(largest) < len(node_ranks):
        raise ConfigError(
            f"the model is sharded over only {len(largest)} of the node's {len(node_ranks)} processes, so "
            "the others would train a separate model; apply fully_shard() over the remaining dimension of "
            "the mesh, or make node_group as small as the mesh"
        )


def _identify_shard(name: str, parameter: Any) -> str:
    """Returns a text that is equal for processes that hold the same part of a parameter."""
    if not is_sharded(parameter):
        return ""
    mesh = parameter.device_mesh
    cuts = []
    for placement, index, count in zip(parameter.placements, mesh.get_coordinate(), mesh.shape, strict=True):
        if placement.is_partial():
            raise ConfigError(f"{name} has the placement {placement}; use Shard or Replicate")
        if count > 1 and not placement.is_replicate():
            interleaving = int(getattr(placement, "split_factor", 1))
            cuts.append(f"part {index} of {count} of dimension {placement.dim}, interleaved {interleaving}")
    return "; ".join(cuts)


def _plan_broadcasts(chunks_by_owner: dict[int, list[_Chunk]]) -> list[_Broadcast]:
    """Packs each owner's chunks into collectives of at most CHUNK_SIZE elements."""
    broadcasts: list[_Broadcast] = []
    for owner, chunks in sorted(chunks_by_owner.items()):
        room = 0
        for chunk in chunks:
            if chunk.size > room:
                broadcasts.append(_Broadcast(owner, []))
                room = CHUNK_SIZE
            broadcasts[-1].chunks.append(chunk)
            room -= chunk.size
    return broadcasts


def _redistribute(parameter: Any, gradient: Any) -> Any:
    if gradient.placements == parameter.placements:
        return gradient
    return gradient.redistribute(placements=parameter.placements)
