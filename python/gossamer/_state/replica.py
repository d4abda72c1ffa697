"""Operations on the whole model: the initial broadcast, averaging, and tracking loaded weights."""

import collections
import contextlib
import copy
import functools
import hashlib
import sys
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from .._comm.communicator import Communicator
from .._comm.tensors import (
    CHUNK_SIZE,
    alias,
    as_bytes,
    checksum,
    clean_name,
    has_strides_of,
    is_dense,
    is_sharded,
    local,
    storage_users,
)
from .._optim.copies import Mode, WeightCopies, swap_modes
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError, SourceLostError
from .backup import Backup

_PEFT_LAYER = "peft.tuners.tuners_utils.BaseTunerLayer"


class Replica:
    """This process's copy of the model.

    Attributes:
        copies: The optimizers' copies of the weights, which are averaged with the model.
        unique_frozen: Frozen parameters that the script cannot recreate, so they must be saved.
        frozen_checksums: Checksums of the frozen parameters after joining.
    """

    def __init__(self, comm: Communicator, copies: WeightCopies) -> None:
        self._comm, self._flat, self._model = comm, comm.flat, comm.flat.model
        self.copies = copies
        self.unique_frozen: set[str] = set()
        self.frozen_checksums: dict[str, int] = {}
        self._warned_about_masks = False
        # While the averaged model is active: each replaced tensor and its local value.
        self._swapped: list[tuple[Tensor, Tensor]] | None = None
        self._backup: Backup | None = None  # the local values of the trainable parameters
        self._modes: list[Mode] = []  # the optimizers' flags that belong to those values

    @property
    def is_averaged(self) -> bool:
        return self._swapped is not None

    def buffers(self) -> dict[str, Tensor]:
        """Returns the current buffers. Modules may reassign them at any time."""
        return {clean_name(name): buffer for name, buffer in self._model.named_buffers()}

    def singular_vectors(self) -> set[str]:
        """Returns the buffers of spectral norm. Their signs are arbitrary, so they must not be averaged."""
        return set(map(clean_name, _singular_vectors(self._model)))

    def broadcast_initial_state(self, with_buffers: bool) -> None:
        """Copies rank 0's frozen parameters and buffers. The worker broadcasts the trainable parameters."""
        if not self._comm.peer.worker.rejoined:
            tensors = {**self._flat.frozen, **(self.buffers() if with_buffers else {})}
            names = self._compare(tensors, strict=True)[0]
            for batch in _batches(tensors, names):
                for name, value in zip(batch, self._fetch(list(batch.values()), 0), strict=True):
                    assign(tensors[name], value)
            self.unique_frozen.update(self._flat.frozen.keys() & names)
        self.frozen_checksums = {name: checksum(value) for name, value in self._flat.frozen.items()}

    def omitted_parameters(self) -> set[str]:
        """Returns the frozen parameters that files leave out: an unmodified base model, as with LoRA."""
        self._find_modified_frozen()
        if self._comm.world_size == 1 and not any(is_instance(m, _PEFT_LAYER) for m in self._model.modules()):
            return set()  # only a comparison between processes reveals a random initialization
        omitted = self._flat.frozen.keys() - self.unique_frozen
        size = sum(self._flat.frozen[name].numel() for name in omitted)
        return omitted if size > sum(parameter.numel() for parameter in self._flat.parameters) else set()

    def _find_modified_frozen(self) -> None:
        self.unique_frozen.update(
            [
                name
                for name, value in self.frozen_checksums.items()
                if checksum(self._flat.frozen[name]) != value
            ]
        )

    @contextlib.contextmanager
    def averaged(self, was_loaded: Callable[[], bool]) -> Iterator[None]:
        """Collective: swaps in the averaged model. A state dict from inside the block stays averaged.

        Args:
            was_loaded: Returns whether the block has replaced weights with ``load_state_dict()``.
        """
        with contextlib.ExitStack() as leaving, contextlib.ExitStack() as block:
            with self.in_training_mode():
                block.enter_context(self._averaged(was_loaded))
            try:
                yield
            finally:
                leaving.enter_context(self.in_training_mode())

    @contextlib.contextmanager
    def in_training_mode(self, *, always: bool = False) -> Iterator[None]:
        """Undoes ``eval()`` inside the block, which may replace the weights.

        A module such as a LoRA layer merges some of its weights into others in ``eval()``, and can separate
        them again only as long as they stay the same.

        Args:
            always: Whether to do so even if all peers have the same model.
        """
        modes = {module: module.training for module in self._model.modules()}
        for module in modes if always or self._comm.has_local_model else ():
            if _may_be_merged(module):
                module.train()
        try:
            yield
        finally:
            for module, training in modes.items():  # parents come first
                if module.training != training:
                    module.train(training)

    def training_values(self, tensors: Callable[[], dict[str, Tensor]]) -> tuple[dict[str, Tensor], set[str]]:
        """Returns the values of ``tensors()`` in training mode without the omitted ones, and their names.

        Only those that ``eval()`` has changed are copies.
        """
        merges = any(map(_may_be_merged, self._model.modules()))
        before = {name: _fingerprint(local(value)) for name, value in tensors().items()} if merges else {}
        with self.in_training_mode(always=True):
            omitted = self.omitted_parameters()
            values = {name: local(value) for name, value in tensors().items() if name not in omitted}
            for name, value in values.items() if merges else ():
                if before.get(name) != _fingerprint(value):
                    values[name] = value.detach().to("cpu", copy=True)
        return values, omitted

    @contextlib.contextmanager
    def _averaged(self, was_loaded: Callable[[], bool]) -> Iterator[None]:
        with torch.inference_mode(False):
            source = self._comm.peer.worker.server if self._comm.mixes_models else 0
            swapped = self._combine_untrained(source)
            if self._comm.mixes_models:
                # Copy the buffers that are already equal, too, so that the two models are independent.
                combined = {id(tensor) for tensor, _ in swapped}
                swapped += [
                    (b, local(b).clone())
                    for b in self.buffers().values()
                    if id(b) not in combined and not b.is_inference()
                ]
        with self._averaged_parameters(was_loaded) as trained:
            originals = [_fingerprint(value) for _, value in swapped]
            self._swapped = self._swap(swapped)
            try:
                with (
                    _extra_state_kept(self._model, was_loaded),
                    _buffers_kept_in_place(self._model, {id(tensor) for tensor, _ in swapped}),
                ):
                    yield
            finally:
                swapped, self._swapped = self._swap(self._swapped), None
        modified = [item for item, old in zip(swapped, originals, strict=True) if _was_modified(item[1], old)]
        # If only buffers changed, they are statistics of the averaged model and do not fit the local one.
        keep = trained or any(isinstance(tensor, nn.Parameter) for tensor, _ in modified)
        for tensor, value in modified:
            if keep or _is_mask(value):
                assign(tensor, value)
        if trained:
            self._comm.accept_model()

    @contextlib.contextmanager
    def _averaged_parameters(self, was_loaded: Callable[[], bool]) -> Iterator[set[int]]:
        """Averages the trainable parameters in place, and later restores those that the block did not modify.

        Parameters of which an optimizer keeps a copy are restored unless they were loaded, because that
        optimizer may move them for the evaluation.

        Yields:
            A set that receives the indices of the modified parameters when the block ends.
        """
        flat, modified = self._flat, set[int]()
        if not (self._comm.has_local_model or self.copies.pairs()):
            yield modified
            return
        with torch.inference_mode(False):
            self._backup = backup = Backup(flat.views)
            # Separate storage objects reveal whether the script keeps a view from inside the block.
            pairs = () if flat.sharded else zip(flat.parameters, flat.views, strict=True)
            swapped = self._swap([(p, alias(p.data)) for p, view in pairs if has_strides_of(p, view)])
        state_dicts = _StateDictViews(flat.model)
        self._modes = self.copies.modes()
        try:
            if self._comm.has_local_model:
                with self._comm.updating_model() as worker:
                    worker.average_model()
            originals = [_fingerprint(local(parameter)) for parameter in flat.parameters]
            yield modified
            modified.update(i for i, p in enumerate(flat.parameters) if _was_modified(local(p), originals[i]))
            if modified and was_loaded():
                self._modes = []
            else:
                modified.difference_update(flat.positions(p for p, _ in self.copies.pairs()))
        finally:
            swap_modes(self._modes)
            with torch.inference_mode(False), contextlib.closing(backup):
                self._backup = None
                values = {id(parameter): value for parameter, value in self._swap(swapped)}
                state_dicts.detach(values.values())
                for index, parameter in enumerate(flat.parameters):
                    if index in modified:
                        flat.views[index].copy_(local(values.get(id(parameter), parameter)))
                    else:
                        backup.restore(index)
                flat.write()
        if any(storage_users(value) > 1 for value in values.values()):
            warnings.warn(
                "a view of a parameter from inside averaged_model() now has the local values; clone it "
                "inside the block or take it from state_dict(), and evaluate under torch.no_grad()",
                stacklevel=1,
            )

    def varying_tensors(self) -> dict[str, Tensor]:
        """Returns the dense tensors that ``averaged()`` combines, under names that all peers share."""
        tensors = self._untrained()
        tensors.update({f"parameter {index}": p for index, p in enumerate(self._flat.parameters)})
        return {name: t for name, t in tensors.items() if is_dense(t) and not t.is_inference()}

    def not_averaged(self, tensors: dict[str, Tensor]) -> list[str]:
        """Returns the names of the ``varying_tensors()`` for which a mean makes no sense."""
        excluded, untrained = self.singular_vectors(), self._untrained()
        return [
            name
            for name, t in tensors.items()
            if name in untrained and (not t.is_floating_point() or name in excluded or _is_mask(t))
        ]

    @contextlib.contextmanager
    def substituted(self, values: list[tuple[Tensor, Tensor]], modes: list[Mode]) -> Iterator[None]:
        """Like ``averaged()``, but with given values and optimizer flags. It undoes all changes of them."""
        with self.in_training_mode():
            self._swapped, previous_modes = self._swap(values), swap_modes(modes)
        try:
            with _extra_state_kept(self._model, lambda: False):
                yield
        finally:
            with self.in_training_mode():
                self._swap(self._swapped)
                self._swapped = None
                swap_modes(previous_modes)

    @contextlib.contextmanager
    def unaveraged(self) -> Iterator[None]:
        """Temporarily restores the local model if the averaged one is active."""
        if self._swapped is None:
            yield
            return
        averaged = self._swap(self._swapped)
        self._swap_backup()
        try:
            yield
        finally:
            self._swap_backup()
            self._swapped = self._swap(averaged)

    def _swap_backup(self) -> None:
        if self._backup:
            self._flat.validate()
            self._flat.read(keep_rounding_error=True)
            self._backup.swap()
            self._modes = swap_modes(self._modes)
            self._flat.write()

    def finalize(self, source: int | None) -> None:
        """Collective: adopts the worker's final vector, and combines the other tensors in the same way."""
        self._comm.pull_model()
        for tensor, value in self._combine_untrained(source):
            assign(tensor, value)

    def average_module(self, module: torch.nn.Module) -> None:
        """Collective: averages the parameters and buffers of another module in place."""
        tensors = {**dict(module.named_parameters()), **dict(module.named_buffers())}
        with torch.inference_mode(False):
            for tensor, value in self._combine(tensors, None, _singular_vectors(module)):
                assign(tensor, value)

    def _swap(self, replacements: list[tuple[Tensor, Tensor]]) -> list[tuple[Tensor, Tensor]]:
        self._flat.reshard()
        torch.clear_autocast_cache()  # it holds casts of the old values
        previous = []
        with torch.inference_mode(False):
            for tensor, value in replacements:
                old = local(tensor)
                if is_sharded(tensor):  # FSDP2 keeps pointers to its shards, so exchange the contents
                    saved = old.clone()
                    old.copy_(value)
                    old = value.copy_(saved)
                else:
                    tensor.data = value
                previous.append((tensor, old))
        return previous

    def _combine_untrained(self, source: int | None) -> list[tuple[Tensor, Tensor]]:
        """Returns common values for the buffers, frozen parameters and weight copies that differ."""
        return list(self._combine(self._untrained(), source, self.singular_vectors()))

    def _untrained(self) -> dict[str, Tensor]:
        self._find_modified_frozen()
        tensors = {**self.buffers(), **{name: self._flat.frozen[name] for name in self.unique_frozen}}
        if self._comm.mixes_models:
            tensors.update(self.copies.by_name())
        return tensors

    def _combine(
        self, tensors: dict[str, Tensor], source: int | None, excluded: set[str]
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields each differing tensor with its mean, or with the value of peer ``source`` if that is set."""
        names, root = self._compare(tensors, strict=False)
        if source is not None:
            root = self._comm.ranks_by_node[source][0]
        for batch in _batches(tensors, names):
            values = None
            while values is None:
                try:
                    values = dict(zip(batch, self._fetch(list(batch.values()), root), strict=True))
                except SourceLostError:
                    root = min(self._comm.all_gather(None))
            masks = [n for n, t in batch.items() if source is None and _is_mask(values[n])]
            if masks and self._comm.rank == root and not self._warned_about_masks:
                self._warned_about_masks = True
                warnings.warn(
                    f"the mask {masks[0]} differs between peers, so the averaged model has that of rank "
                    f"{root}; compute masks from the same weights, for example by pruning inside "
                    "averaged_model() on all ranks. To prune a tensor again, pass its `_orig` parameter as "
                    "importance_scores",
                    stacklevel=1,
                )
            averaged = [
                n
                for n, t in batch.items()
                if t.is_floating_point() and is_dense(t) and n not in excluded and n not in masks
            ]
            if source is None and averaged:
                means = self._finite_means([(batch[name], values[name]) for name in averaged])
                values.update(zip(averaged, means, strict=True))
            yield from zip(batch.values(), values.values(), strict=True)

    def _finite_means(self, pairs: list[tuple[Tensor, Tensor]]) -> Iterator[Tensor]:
        """For pairs of a tensor and a value that all processes share, yields the mean of the finite elements.

        Where there are none, as in a mask, the result is the common value.
        """
        # Averaging differences to a common value preserves float64 precision.
        bases = [c.to(torch.promote_types(c.dtype, torch.float32)).nan_to_num(0, 0, 0) for _, c in pairs]
        difference = torch.cat(
            [
                (local(t) - base).flatten().to(self._flat.device, torch.float32)
                for (t, _), base in zip(pairs, bases, strict=True)
            ]
        )
        sharded = is_sharded(pairs[0][0])
        means = self._comm.average(difference, sharded)
        if not means.isfinite().all():
            finite = difference.isfinite()
            means = self._comm.average(difference.where(finite, 0), sharded)
            means /= self._comm.average(finite.float(), sharded)
        for (_, common), base, part in zip(
            pairs, bases, means.split([b.numel() for b in bases]), strict=True
        ):
            mean = part.view(base.shape).to(base.device)
            yield torch.where(mean.isfinite(), base + mean, common).to(common.dtype)

    def _compare(self, tensors: dict[str, Tensor], strict: bool) -> tuple[list[str], int]:
        """Returns the names of the tensors whose values differ between processes, and the lowest live rank.

        Tensors whose shape or existence differs, such as caches, are an error if ``strict`` and otherwise
        stay local.
        """
        if self._comm.world_size == 1:
            return [], 0
        # Large messages take one broadcast per process, so names and types are sent only if they differ.
        layout = {name: f"{t.dtype} {list(t.shape)}" for name, t in tensors.items()}
        fingerprint = hashlib.sha256(repr(layout).encode()).hexdigest()
        gathered = self._comm.all_gather((fingerprint, " ".join(_digest(tensors[name]) for name in layout)))
        layouts = dict.fromkeys(gathered, layout)
        if any(theirs != fingerprint for theirs, _ in gathered.values()):
            layouts = self._comm.all_gather(layout)
        summaries = {
            rank: dict(
                zip(
                    layouts[rank],
                    zip(layouts[rank].values(), gathered[rank][1].split(), strict=True),
                    strict=True,
                )
            )
            for rank in gathered.keys() & layouts.keys()
        }
        differing = []
        for name in sorted(set().union(*summaries.values())):
            types = {entry[name][0] if name in entry else "missing" for entry in summaries.values()}
            if len(types) == 1:
                # Shards are comparable only between processes with the same local rank.
                groups = (
                    zip(*self._comm.ranks_by_node, strict=True) if is_sharded(tensors[name]) else [summaries]
                )
                if any(len({summaries[rank][name] for rank in ranks}) > 1 for ranks in groups):
                    differing.append(name)
            elif strict:
                raise ConfigError(
                    f"buffer {name} differs between ranks ({' vs. '.join(sorted(types))}); build the same "
                    "model on every rank"
                )
        return differing, min(summaries)

    def _fetch(self, tensors: list[Tensor], src: int) -> list[Tensor]:
        """Returns the values that rank ``src`` has for one of the ``_batches()``."""
        if not is_dense(tensors[0]):
            return [self._comm.broadcast(tensors[0], src).to(tensors[0].device)]
        values, sharded = [local(tensor).clone() for tensor in tensors], is_sharded(tensors[0])
        if len(values) == 1:
            self._comm.broadcast_tensor(values[0], src, sharded)
            return values
        data = torch.cat([as_bytes(value).to(self._flat.device) for value in values])
        self._comm.broadcast_tensor(data, src, sharded)
        for value, part in zip(values, data.split([value.nbytes for value in values]), strict=True):
            value.copy_(part.clone().view(value.dtype).view(value.shape))  # the clone is aligned
        return values


def _batches(tensors: dict[str, Tensor], names: list[str]) -> Iterator[dict[str, Tensor]]:
    """Groups the named tensors for collectives: small dense ones together, and shards apart from the rest."""
    for sharded in False, True:
        batch: dict[str, Tensor] = {}
        size = 0
        for name in names:
            if is_sharded(tensor := tensors[name]) != sharded:
                continue
            count = tensor.numel() if is_dense(tensor) else CHUNK_SIZE + 1
            if batch and size + count > CHUNK_SIZE:
                yield batch
                batch, size = {}, 0
            batch[name] = tensor
            size += count
        if batch:
            yield batch


def assign(tensor: Tensor, value: Tensor) -> None:
    """Overwrites a parameter or buffer, in place where possible."""
    target = local(tensor)
    if is_dense(target) and target.shape == value.shape and 0 not in target.stride():
        with torch.inference_mode(tensor.is_inference()):
            target.copy_(value)
    else:
        tensor.data = value.to(tensor.device)


def _may_be_merged(module: nn.Module) -> bool:
    return not module.training and type(module).train is not nn.Module.train


def _is_mask(tensor: Tensor) -> bool:
    """Returns whether a tensor consists of zeros and ones, and has both. A mean of masks is not a mask."""
    if not (is_dense(tensor) and (tensor.is_floating_point() or tensor.dtype == torch.bool)):
        return False
    ones = int((tensor == 1).sum())
    return 0 < ones < tensor.numel() and ones == int((tensor != 0).sum())


@contextlib.contextmanager
def _buffers_kept_in_place(model: nn.Module, tracked: set[int]) -> Iterator[None]:
    """Turns the block's assignments to persistent buffers into changes of the tensors with these ids.

    It also undoes their conversion, as by ``model.half()`` or ``model.cpu()`` before an export.
    """
    slots = [
        (module, name, buffer)
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if id(buffer) in tracked
    ]
    try:
        yield
    finally:
        for module, name, old in slots:
            new = getattr(module, name, None)
            if new is old or not isinstance(new, Tensor) or new.shape != old.shape:
                continue
            if (new.dtype, new.device) != (old.dtype, old.device):
                setattr(module, name, old)
            elif name not in module._non_persistent_buffers_set:
                assign(old, new.detach())
                setattr(module, name, old)


@contextlib.contextmanager
def _extra_state_kept(model: nn.Module, was_loaded: Callable[[], bool]) -> Iterator[None]:
    """Undoes the block's changes of ``get_extra_state()``, such as fp8 scales, unless it loaded weights."""
    saved = [
        (module, copy.deepcopy(module.get_extra_state()))
        for module in model.modules()
        if type(module).get_extra_state is not nn.Module.get_extra_state
        and type(module).set_extra_state is not nn.Module.set_extra_state
        and not isinstance(module, torch.jit.ScriptModule)
    ]
    try:
        yield
    finally:
        for module, state in () if was_loaded() else saved:
            module.set_extra_state(state)


def _singular_vectors(model: nn.Module) -> set[str]:
    names: set[str] = set()
    for path, module in model.named_modules():
        stems = [hook.name for hook in module._forward_pre_hooks.values() if isinstance(hook, SpectralNorm)]
        for stem in [""] if isinstance(module, _SpectralNorm) else stems:
            names.update(f"{path}.{stem}_{side}".lstrip(".") for side in "uv")
    return names


class _StateDictViews:
    """Records the tensors that ``state_dict()`` returns, so that only those which are kept need a copy."""

    def __init__(self, model: nn.Module) -> None:
        self._views: list[weakref.ref[Tensor]] = []
        # TorchScript modules do not support the public form of this hook.
        self._hooks = [
            module._register_state_dict_hook(LocalHook(self._record)) for module in model.modules()
        ]

    def _record(self, module: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if (view := state.get(prefix + name, parameter)) is not parameter:
                self._views.append(weakref.ref(view))

    def detach(self, parameters: Iterable[Tensor]) -> None:
        """Stops recording, and moves the live views of ``parameters`` to copies. Tied tensors stay tied."""
        for hook in self._hooks:
            hook.remove()
        sources = {parameter.data_ptr(): parameter for parameter in parameters}
        copy_of = functools.cache(lambda address: sources[address].clone())
        for reference in self._views:
            if (view := reference()) is not None and view.data_ptr() in sources:
                # NumPy arrays of the view still point to the old memory.
                weakref.finalize(view, id, view.untyped_storage())
                with torch.inference_mode(view.is_inference()):
                    view.data = copy_of(view.data_ptr()).as_strided(view.shape, view.stride())


def _fingerprint(tensor: Tensor) -> tuple[object, ...]:
    return tensor.dtype, tensor.shape, checksum(tensor) if is_dense(tensor) else None


def _was_modified(tensor: Tensor, original: tuple[object, ...]) -> bool:
    """Returns whether the values differ from a ``_fingerprint()``. A conversion does not count."""
    current = _fingerprint(tensor)
    return current[:2] == original[:2] and current != original


def _digest(tensor: Tensor) -> str:
    parts = [tensor]
    if not is_dense(tensor):
        coo = tensor.detach().to_sparse_coo().coalesce()
        parts = [coo.indices(), coo.values()]
    # Tensor.numpy() would make the storage fixed in size, but quantization observers resize their buffers.
    arrays = (numpy.from_dlpack(as_bytes(part).cpu()) for part in parts)
    return "".join(hashlib.sha256(array.data).hexdigest()[:16] for array in arrays)


class Anchor:
    """Resets the algorithm's state when the script replaces the weights.

    Algorithms such as CHOCO-SGD and DiLoCo keep copies of earlier weights, and would mistake loaded weights
    for a huge update.

    Attributes:
        trained: Whether this process has taken a step.
        is_final: Whether the weights of an elastic run were replaced after that. It cannot reset its
            algorithm, so they can only become the final model.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._flat = comm, comm.flat
        self._checksum: int | None = None  # of the weights that the state belongs to, until they are trained
        self._verify = self.trained = self.is_final = False
        # Since the last check: how often each module was loaded, and the checksum before the first load.
        self._loads: collections.Counter[nn.Module] = collections.Counter()
        self._before_loads: int | None = None
        # One load_state_dict() call visits a shared module once per name.
        self._visits = collections.Counter(
            m for _, m in self._flat.model.named_modules(remove_duplicate=False)
        )
        for module in self._visits:
            trainable = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
            if trainable and not isinstance(module, torch.jit.ScriptModule):
                count = LocalHook(lambda loaded, _: self._loads.update([loaded]))
                comm.peer.cleanup.enter_context(module.register_load_state_dict_post_hook(count))
                comm.peer.cleanup.enter_context(
                    module.register_load_state_dict_pre_hook(LocalHook(self._loading))
                )

    def _loading(self, *_: object) -> None:
        if self._comm.mixes_models and not self._loads and self._before_loads is None:
            self._before_loads = self._current_checksum()

    def mark(self, *, verify: bool = False) -> None:
        """Records that the state fits the weights. With ``verify``, the next check compares them again."""
        if self._comm.mixes_models:
            self.clear()
            self._checksum, self._verify = self._current_checksum(), verify

    def was_loaded(self) -> bool:
        """Returns whether the script has loaded weights since the last check."""
        return bool(self._loads)

    def needs_collective(self) -> bool:
        """Returns whether ``check()`` may have to wait for the other peers."""
        return self._comm.mixes_models and (self._verify or bool(self._loads))

    def forget_undone_loads(self) -> None:
        """Ignores weights that were loaded only temporarily, which one rank may do alone to evaluate them."""
        reloaded = any(count > self._visits[module] for module, count in self._loads.items())
        if reloaded and self._before_loads == self._current_checksum():
            self._loads.clear()
            self._before_loads = None

    def check(self) -> None:
        """Re-anchors if the weights were replaced. Collective, but only after weights were loaded."""
        self.forget_undone_loads()
        if self._loads and not self._comm.mixes_models:
            self._comm.accept_model()
        elif self._verify or self._loads:
            changed = self._checksum != self._current_checksum()
            with self._comm.peer.calling("load_state_dict()") if self._loads else contextlib.nullcontext():
                changed = any(self._comm.all_gather(changed).values())
            if changed:
                self.reset()
        self.clear()

    def reset(self) -> None:
        self._flat.bind()
        with self._comm.updating_model() as worker:
            self.is_final = worker.elastic and (self.trained or worker.rejoined)
            if self.is_final:
                worker.accept_model()
            else:
                worker.reset_algorithm()
        self.clear()

    def require_trainable(self) -> None:
        if self.is_final:
            raise ConfigError(
                "an elastic run cannot go on training after load_state_dict() or reset_algorithm(); replace "
                "the weights before the first step or after the last one, or use membership.mode: fixed"
            )

    @contextlib.contextmanager
    def final_weights(self) -> Iterator[Callable[[], None]]:
        """Yields a function that undoes the last rounds, if they mix updates from before a load."""
        views = self._flat.views if self.is_final else []
        with contextlib.closing(Backup(views)) as backup:

            def restore() -> None:
                for index in range(len(views)):
                    backup.restore(index)
                self._flat.write()

            yield restore

    def clear(self) -> None:
        self._checksum = self._before_loads = None
        self._verify = False
        self._loads.clear()

    def _current_checksum(self) -> int:
        return hash(tuple(map(checksum, self._flat.parameters)))


class LocalHook:
    """A module hook that stays out of the model's copies and pickles, and reports them to ``on_copy``."""

    def __init__(self, callback: Callable[..., None], on_copy: Callable[[], None] = lambda: None) -> None:
        self._callback, self._on_copy = callback, on_copy

    def __call__(self, *args: object) -> None:
        self._callback(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        self._on_copy()
        # sys.audit() serves as a standard-library no-op, so a pickled model loads without Gossamer.
        return functools.partial, (sys.audit, "gossamer.hook")
