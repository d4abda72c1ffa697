"""Makes tensors that gossip does not exchange, such as buffers, equal on all processes.

These collectives follow the rule of averaged_model.py.
"""

import hashlib
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping

import numpy
import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.tensors import CHUNK_SIZE, as_bytes, from_bytes, is_dense, is_sharded, local
from .._core import AverageBase
from .._runtime.errors import ConfigError, SourceLostError
from .averaged_model import is_copied, is_mask


class Bases:
    """The last averages of one module's weights, from which a slow link carries only differences."""

    def __init__(self) -> None:
        self._by_names: dict[tuple[str, ...], AverageBase] = {}

    def of(self, batch: Iterable[str]) -> AverageBase:
        """Returns the base for the concatenation of the named tensors."""
        names = tuple(batch)
        if names not in self._by_names:
            regrouped = set(names)
            self._by_names = {old: base for old, base in self._by_names.items() if regrouped.isdisjoint(old)}
            self._by_names[names] = AverageBase()
        return self._by_names[names]


class TensorCombiner:
    """The collectives that compare, copy and average named tensors. Equal tensors are never sent."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._warned_about_masks = False

    def copy_from_lowest_rank(self, tensors: dict[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
        """Yields the name and the lowest rank's value of each tensor that differs between processes.

        Raises:
            ConfigError: A tensor is missing on some processes, or has another shape or type there.
        """
        names, root = self._find_differences(tensors, strict=True)
        for batch in _batches(tensors, names):
            yield from self._fetch(batch, root).items()

    def find_differing(self, tensors: dict[str, Tensor]) -> list[str]:
        """Returns the names that ``copy_from_lowest_rank()`` would yield, or raises as it does."""
        names, _ = self._find_differences(tensors, strict=True)
        return names

    def combine(
        self,
        tensors: dict[str, Tensor],
        source: int | None,
        singular: set[str],
        bases: Bases | None = None,
        buffers: Collection[str] = (),
        others: Collection[str] = (),
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields each tensor that differs between processes, with the value that all of them should use.

        Args:
            tensors: Those whose shape or existence differs, such as caches, stay local.
            source: The peer that provides all values, or None to follow ``is_copied()``.
            singular: The names of the singular vectors among the tensors.
            bases: Allows 8-bit differences on a slow link. None keeps full precision.
            buffers: The names of the tensors that keep it anyway. A variance, for example, could otherwise
                become negative.
            others: The names of the tensors of other modules, to which ``source`` does not apply.
        """
        names, root = self._find_differences(tensors, strict=False)
        own, of_others = [n for n in names if n not in others], [n for n in names if n in others]
        yield from self._combine_differing(tensors, own, root, source, singular, bases, buffers)
        yield from self._combine_differing(tensors, of_others, root, None, singular, bases, buffers)

    def _combine_differing(
        self,
        tensors: dict[str, Tensor],
        names: list[str],
        root: int,
        source: int | None,
        singular: set[str],
        bases: Bases | None,
        buffers: Collection[str],
    ) -> Iterator[tuple[Tensor, Tensor]]:
        if not names:
            return
        copied = set(names)
        if source is None:
            copied, root = self._choose_copied({name: tensors[name] for name in names}, singular)
        else:
            root = self._comm.ranks_by_node[source][0]

        for batch in _batches(tensors, [name for name in names if name in copied]):
            values, root = self._fetch_from_survivor(batch, root)
            if source is None:
                self._warn_about_masks(values, root)
            yield from zip(batch.values(), values.values(), strict=True)
        for are_buffers in False, True:
            averaged = [name for name in names if name not in copied and (name in buffers) == are_buffers]
            for batch in _batches(tensors, averaged):
                base = bases.of(batch) if bases and not are_buffers else None
                means = self._float32_means(list(batch.values()), base)
                if means is None:
                    values, root = self._fetch_from_survivor(batch, root)
                    means = list(self._finite_means([(batch[name], values[name]) for name in batch]))
                yield from zip(batch.values(), means, strict=True)

    def _choose_copied(self, tensors: dict[str, Tensor], singular: set[str]) -> tuple[set[str], int]:
        """Returns the names for which ``is_copied()`` holds on the first rank that counts, and that rank."""
        own = ""  # one character per tensor
        for name, value in tensors.items():
            own += "1" if is_copied(local(value), name in singular) else "0"
        verdicts = self._comm.all_gather(own)
        root = min(verdicts.keys() - self._comm.excluded_ranks())
        node = next(ranks for ranks in self._comm.ranks_by_node if root in ranks)
        copied = set()
        for index, (name, tensor) in enumerate(tensors.items()):
            judges = node if is_sharded(tensor) else [root]  # a shard of a mask may consist of ones
            if any(verdicts[rank][index] == "1" for rank in judges if rank in verdicts):
                copied.add(name)
        return copied, root

    def _float32_means(self, tensors: list[Tensor], base: AverageBase | None) -> list[Tensor] | None:
        """Returns the means of one of the ``_batches()``, or None if they need ``_finite_means()``."""
        if any(tensor.dtype == torch.float64 for tensor in tensors):
            return None
        parts, sharded = [local(tensor).detach() for tensor in tensors], is_sharded(tensors[0])
        values = torch.cat([part.flatten().to(self._comm.flat.device, torch.float32) for part in parts])
        self._comm.average_weights(values, sharded, base)
        is_finite = bool(values.isfinite().all())
        if sharded and self._comm.node:  # the processes of a node must make the same calls
            is_finite = all(self._comm.node.all_gather(is_finite))
        if not is_finite:
            return None
        means = values.split([part.numel() for part in parts])
        return [torch.empty_like(p).copy_(mean.view(p.shape)) for p, mean in zip(parts, means, strict=True)]

    def _warn_about_masks(self, values: dict[str, Tensor], root: int) -> None:
        if self._comm.rank != root or self._warned_about_masks:
            return
        masks = [name for name, value in values.items() if is_mask(value)]
        if masks:
            self._warned_about_masks = True
            warnings.warn(
                f"the mask {masks[0]} differs between peers, so the averaged model has that of rank {root}\n"
                "compute masks from the same weights, for example by pruning inside averaged_model() on "
                "all ranks\n"
                "to prune a tensor again, pass its `_orig` parameter as importance_scores",
                stacklevel=1,
            )

    def _finite_means(self, pairs: list[tuple[Tensor, Tensor]]) -> Iterator[Tensor]:
        """For pairs of a tensor and a value that all processes share, yields the mean of the finite elements.

        Where there are none, as in an attention mask, the result is the common value.
        """
        # The collective uses float32. Averaging differences to the common value preserves float64 precision.
        bases, differences = [], []
        for tensor, common in pairs:
            base = common.to(torch.promote_types(common.dtype, torch.float32)).nan_to_num(0, 0, 0)
            bases.append(base)
            differences.append((local(tensor) - base).flatten().to(self._comm.flat.device, torch.float32))
        difference, sharded = torch.cat(differences), is_sharded(pairs[0][0])
        del differences

        means = self._comm.average(difference, sharded)
        excluded = self._comm.excluded_ranks()
        if excluded or not means.isfinite().all():  # all processes agree on both, so all take this branch
            finite = difference.isfinite() & (self._comm.rank not in excluded)
            means = self._comm.average(difference.where(finite, 0), sharded)
            means /= self._comm.average(finite.float(), sharded)

        parts = means.split([base.numel() for base in bases])
        for (_, common), base, part in zip(pairs, bases, parts, strict=True):
            mean = part.view(base.shape).to(base.device)
            yield torch.where(mean.isfinite(), base + mean, common).to(common.dtype)

    def _find_differences(self, tensors: dict[str, Tensor], strict: bool) -> tuple[list[str], int]:
        """Returns the names of the tensors whose values differ between processes, and the lowest live rank.

        Tensors whose shape or existence differs are an error if ``strict``, and are otherwise left out.
        """
        if self._comm.world_size == 1:
            return [], 0
        layouts, digests = self._gather_summaries(tensors)
        differing = []
        for name in sorted(set().union(*layouts.values())):
            types = {layout.get(name, "missing") for layout in layouts.values()}
            if len(types) == 1:
                if self._values_differ(name, is_sharded(tensors[name]), digests):
                    differing.append(name)
            elif strict:
                raise ConfigError(
                    f"buffer {name} differs between ranks ({' vs. '.join(sorted(types))}); build the same "
                    "model on every rank"
                )
        return differing, min(layouts)

    def _gather_summaries(
        self, tensors: dict[str, Tensor]
    ) -> tuple[dict[int, dict[str, str]], dict[int, dict[str, str]]]:
        """Returns the tensors' types and shapes, and the digests of their values, by rank and name.

        A rank may be missing if a lower one has the same, unless it belongs to a node.
        """
        # Large messages take one broadcast per process, so names and types are sent only if they differ.
        layout = {name: f"{tensor.dtype} {list(tensor.shape)}" for name, tensor in tensors.items()}
        fingerprint = hashlib.sha256(repr(layout).encode()).hexdigest()
        own_digests = " ".join(map(_digest, tensors.values()))
        gathered = self._comm.all_gather((fingerprint, own_digests), omits_repeats=True)
        if all(theirs == fingerprint for theirs, _ in gathered.values()):
            summaries = {rank: (layout, text) for rank, (_, text) in gathered.items()}
        else:
            summaries = self._comm.all_gather((layout, own_digests), omits_repeats=True)

        layouts, digests = {}, {}
        for rank, (theirs, text) in summaries.items():
            layouts[rank] = theirs
            digests[rank] = dict(zip(theirs, text.split(), strict=True))
        return layouts, digests

    def _values_differ(self, name: str, sharded: bool, digests: Mapping[int, dict[str, str]]) -> bool:
        groups = [tuple(digests)]
        if sharded:  # shards are comparable only between processes with the same local rank
            groups = list(zip(*self._comm.ranks_by_node, strict=True))
        for ranks in groups:
            distinct = {digests[rank][name] for rank in ranks if rank in digests}
            if len(distinct) > 1:
                return True
        return False

    def _fetch_from_survivor(self, batch: dict[str, Tensor], root: int) -> tuple[dict[str, Tensor], int]:
        """Like ``_fetch()``, but turns to the lowest live rank if the root fails. Also returns the root."""
        while True:
            try:
                return self._fetch(batch, root), root
            except SourceLostError:
                root = min(self._comm.all_gather(None))

    def _fetch(self, batch: dict[str, Tensor], root: int) -> dict[str, Tensor]:
        """Returns the values that rank ``root`` has for one of the ``_batches()``."""
        first_name, first = next(iter(batch.items()))
        if not is_dense(first):  # it is alone in its batch
            return {first_name: self._comm.broadcast(first, root, like=first).to(first.device)}

        values = {name: local(tensor).clone() for name, tensor in batch.items()}
        if len(values) == 1:  # it may be large, so it is not copied again
            self._comm.broadcast_tensor(values[first_name], root, is_sharded(first))
            return values

        data = torch.cat([as_bytes(value).to(self._comm.flat.device) for value in values.values()])
        self._comm.broadcast_tensor(data, root, is_sharded(first))
        parts = data.split([value.nbytes for value in values.values()])
        for value, part in zip(values.values(), parts, strict=True):
            value.copy_(from_bytes(part.clone(), value.dtype, value.shape))  # the clone is aligned
        return values


def _batches(tensors: dict[str, Tensor], names: list[str]) -> Iterator[dict[str, Tensor]]:
    """Groups the named tensors for collectives: small dense ones together, and shards apart from the rest."""
    for sharded in False, True:
        batch: dict[str, Tensor] = {}
        size = 0
        for name in names:
            tensor = tensors[name]
            if is_sharded(tensor) != sharded:
                continue
            count = tensor.numel()
            if not is_dense(tensor):  # it cannot be concatenated, so it needs a batch of its own
                count = CHUNK_SIZE + 1
            if batch and size + count > CHUNK_SIZE:
                yield batch
                batch, size = {}, 0
            batch[name] = tensor
            size += count
        if batch:
            yield batch


def _digest(tensor: Tensor) -> str:
    parts = [tensor]
    if not is_dense(tensor):
        coo = tensor.detach().to_sparse_coo().coalesce()
        parts = [coo.indices(), coo.values()]
    # Tensor.numpy() would make the storage fixed in size, but quantization observers resize their buffers.
    arrays = (numpy.from_dlpack(as_bytes(part).cpu()) for part in parts)
    return "".join(hashlib.sha256(array.data).hexdigest()[:16] for array in arrays)
