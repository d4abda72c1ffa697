"""Operations on the whole model: the initial broadcast, and swapping in the averaged model."""

import contextlib
import copy
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import (
    alias,
    assign,
    checksum,
    clean_name,
    has_strides_of,
    is_dense,
    local,
    storage_users,
)
from .._optim.copies import Mode, WeightCopies, swap_modes
from .._runtime.errors import ConfigError
from .averaged_model import is_copied, is_mask, singular_vectors
from .averaging import Bases, TensorCombiner
from .backup import Backup
from .pretrained_files import has_adapters
from .swap import StateDictViews, Swap


class ModelReplica:
    """This process's copy of the model.

    Attributes:
        copies: The optimizers' copies of the weights, which are averaged with the model.
        unique_frozen: Frozen parameters that the script cannot recreate, so they must be saved.
        frozen_checksums: Checksums of the frozen parameters after joining.
        is_final: Whether the model is the result of the run.
    """

    def __init__(self, comm: Communicator, copies: WeightCopies) -> None:
        self._comm, self._flat, self._model = comm, comm.flat, comm.flat.model
        self.copies = copies
        self.unique_frozen: set[str] = set()
        self.frozen_checksums: dict[str, int] = {}
        self.is_final = False
        self._combiner = TensorCombiner(comm)
        self._bases: weakref.WeakKeyDictionary[nn.Module, Bases] = weakref.WeakKeyDictionary()
        self._swapped: Swap | None = None  # holds the local values while the averaged model is active
        self._backup: Backup | None = None  # the local values of the trainable parameters
        self._modes: list[Mode] = []  # the optimizers' flags that belong to those values

    @property
    def is_averaged(self) -> bool:
        return self._swapped is not None

    def buffers(self) -> dict[str, Tensor]:
        """Returns the current buffers. Modules may reassign them at any time."""
        return {clean_name(name): buffer for name, buffer in self._model.named_buffers()}

    def broadcast_initial_state(self, with_buffers: bool) -> None:
        """Copies rank 0's frozen parameters and buffers. The worker broadcasts the trainable parameters."""
        if not self._comm.progress.rejoined:  # a peer that rejoins receives them with the training state
            tensors: dict[str, Tensor] = dict(self._flat.frozen)
            if with_buffers:
                tensors.update(self.buffers())
            for name, value in self._combiner.copy_from_lowest_rank(tensors):
                assign(tensors[name], value)
                if name in self._flat.frozen:  # it differed, so the script initializes it at random
                    self.unique_frozen.add(name)
        self.frozen_checksums = {name: checksum(value) for name, value in self._flat.frozen.items()}

    def keep_initial_state(self) -> None:
        """Collective: takes the place of ``broadcast_initial_state()`` if each peer keeps its own values.

        Raises:
            ConfigError: Frozen parameters differ, although the algorithm needs a common start.
        """
        if not self._comm.progress.rejoined:
            self.unique_frozen.update(self._combiner.find_differing(dict(self._flat.frozen)))
        if self.unique_frozen and self._comm.run.needs_common_start:
            raise ConfigError(
                f"init_sync=False has left the peers with different values of {min(self.unique_frozen)}, but "
                f"{self._comm.run.algorithm} needs a common start with these settings; remove the argument"
            )
        self.frozen_checksums = {name: checksum(value) for name, value in self._flat.frozen.items()}

    def omitted_parameters(self) -> set[str]:
        """Returns the frozen parameters that files leave out: an unmodified base model, as with LoRA."""
        self._find_modified_frozen()
        return self.omissible_parameters()

    def omissible_parameters(self) -> set[str]:
        """Like ``omitted_parameters()``, but does not look for recent modifications."""
        if self._comm.world_size == 1 and not has_adapters(self._model):
            return set()  # only a comparison between processes reveals a random initialization
        omitted = self._flat.frozen.keys() - self.unique_frozen
        omitted_size = sum(self._flat.frozen[name].numel() for name in omitted)
        trained_size = sum(parameter.numel() for parameter in self._flat.parameters)
        if omitted_size <= trained_size:  # a file that loads by itself is worth that much space
            return set()
        return omitted

    def _find_modified_frozen(self) -> None:
        for name, initial in self.frozen_checksums.items():
            if checksum(self._flat.frozen[name]) != initial:
                self.unique_frozen.add(name)

    @contextlib.contextmanager
    def averaged(self, was_loaded: Callable[[], bool]) -> Iterator[None]:
        """Collective: swaps in the averaged model. A state dict from inside the block stays averaged.

        Args:
            was_loaded: Returns whether the block has replaced weights with ``load_state_dict()``.
        """
        # Both swaps happen in training mode, but the block itself runs in the mode that the script has set.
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
        if always or self._comm.has_local_model:
            for module in modes:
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
        in_eval_mode = {}
        if merges:
            in_eval_mode = {name: _fingerprint(local(value)) for name, value in tensors().items()}
        values = {}
        with self.in_training_mode(always=True):
            omitted = self.omitted_parameters()
            for name, tensor in tensors().items():
                if name in omitted:
                    continue
                value = local(tensor)
                if merges and in_eval_mode.get(name) != _fingerprint(value):  # eval() will change it again
                    value = value.detach().to("cpu", copy=True)
                values[name] = value
        return values, omitted

    @contextlib.contextmanager
    def _averaged(self, was_loaded: Callable[[], bool]) -> Iterator[None]:
        with torch.inference_mode(False):
            swapped = self._averaged_untrained()
        with self._averaged_parameters(was_loaded) as trained:
            originals = [_fingerprint(value) for _, value in swapped]
            with (
                self._swapping(swapped) as swap,
                _extra_state_kept(self._model, was_loaded),
                _buffers_kept_in_place(self._model, {id(tensor) for tensor, _ in swapped}),
            ):
                yield

        # The local model is back. It adopts what the block has changed on purpose.
        modified = []
        for (tensor, value), original in zip(swap.pairs, originals, strict=True):
            if _was_modified(value, original):
                modified.append((tensor, value))
        # If only buffers changed, they are statistics of the averaged model and do not fit the local one.
        keep = trained or any(isinstance(tensor, nn.Parameter) for tensor, _ in modified)
        for tensor, value in modified:
            if keep or is_mask(value):
                assign(tensor, value)
        if trained:
            self._comm.accept_model()

    def _averaged_untrained(self) -> list[tuple[Tensor, Tensor]]:
        """Returns the tensors besides the trainable parameters that the averaged model replaces."""
        if not self._comm.mixes_models:  # like DDP, use the buffers of the first peer
            return self._combine_untrained(source=0)
        replacements = self._combine_untrained(self._comm.exchange.server, self._bases_of(self._model))
        # Copy the buffers that are already equal, too, so that the two models are independent.
        combined = {id(tensor) for tensor, _ in replacements}
        for buffer in self.buffers().values():
            if id(buffer) not in combined and not buffer.is_inference():
                replacements.append((buffer, local(buffer).clone()))
        return replacements

    @contextlib.contextmanager
    def _averaged_parameters(self, was_loaded: Callable[[], bool]) -> Iterator[set[int]]:
        """Averages the trainable parameters in place, and later restores those that the block did not modify.

        Parameters of which an optimizer keeps a copy are restored unless they were loaded, because that
        optimizer may move them for the evaluation.

        Yields:
            A set that receives the indices of the modified parameters when the block ends.
        """
        flat = self._flat
        modified: set[int] = set()
        if not (self._comm.has_local_model or self.copies.pairs()):
            yield modified
            return
        with torch.inference_mode(False):
            backup = Backup(flat.views)
            self._backup = backup
            aliases = self._swap(self._parameter_aliases())
        state_dicts = StateDictViews(flat.model)
        self._modes = self.copies.modes()
        try:
            if self._comm.has_local_model:
                with self._comm.updating_model():
                    self._comm.exchange.average_model()
            originals = [_fingerprint(local(parameter)) for parameter in flat.parameters]
            yield modified
            for index, parameter in enumerate(flat.parameters):
                if _was_modified(local(parameter), originals[index]):
                    modified.add(index)
            if modified and was_loaded():
                self._modes = []  # the loaded weights belong to the optimizers' current flags
            else:
                modified.difference_update(flat.positions(p for p, _ in self.copies.pairs()))
        finally:
            swap_modes(self._modes)
            with torch.inference_mode(False), contextlib.closing(backup):
                self._backup = None
                self._toggle(aliases)
                if flat.device.type == "cuda":  # the vector may have followed a parameter to other memory
                    flat.adopt_moved()
                values = {id(parameter): value for parameter, value in aliases.pairs}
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

    def _parameter_aliases(self) -> list[tuple[Tensor, Tensor]]:
        """Returns the parameters with new storage objects, which reveal if the script keeps a view."""
        if self._flat.sharded:
            return []
        aliases: list[tuple[Tensor, Tensor]] = []
        for parameter, view in zip(self._flat.parameters, self._flat.views, strict=True):
            if has_strides_of(parameter, view):
                aliases.append((parameter, alias(parameter.data)))
        return aliases

    def varying_tensors(self) -> dict[str, Tensor]:
        """Returns the dense tensors that ``averaged()`` combines, under names that all peers share."""
        tensors = self._untrained()
        tensors.update({f"parameter {index}": p for index, p in enumerate(self._flat.parameters)})
        return {name: t for name, t in tensors.items() if is_dense(t) and not t.is_inference()}

    def untrained_names(self) -> set[str]:
        """Returns the names of the buffers and frozen parameters."""
        return self.buffers().keys() | self._flat.frozen.keys()

    def copied_tensors(self, tensors: dict[str, Tensor]) -> list[str]:
        """Returns the names of those tensors that the averaged model copies if this is the first peer."""
        untrained = self.untrained_names()
        singular = self._singular_vectors()
        copied = []
        for name, tensor in tensors.items():
            if name in untrained and is_copied(local(tensor), name in singular):
                copied.append(name)
        return copied

    @contextlib.contextmanager
    def substituted(self, values: list[tuple[Tensor, Tensor]], modes: list[Mode]) -> Iterator[None]:
        """Like ``averaged()``, but with given values and optimizer flags. It undoes all changes of them."""
        with contextlib.ExitStack() as leaving, contextlib.ExitStack() as block:
            with self.in_training_mode():
                block.enter_context(self._swapping(values))
                block.callback(swap_modes, swap_modes(modes))
            try:
                with _extra_state_kept(self._model, lambda: False):
                    yield
            finally:
                leaving.enter_context(self.in_training_mode())

    @contextlib.contextmanager
    def unaveraged(self) -> Iterator[None]:
        """Temporarily restores the local model if the averaged one is active."""
        swap = self._swapped
        if swap is None:
            yield
            return
        self._toggle(swap)
        self._swap_backup()
        try:
            yield
        finally:
            self._swap_backup()
            self._toggle(swap)

    def _swap_backup(self) -> None:
        if self._backup:
            self._flat.validate()
            self._flat.read(keep_rounding_error=True)
            self._backup.swap()
            self._modes = swap_modes(self._modes)
            self._flat.write()

    def finalize(self, source: int | None, averages: Mapping[str, nn.Module]) -> None:
        """Collective: adopts the worker's final vector, and combines the other tensors in the same way.

        Args:
            source: The peer that has the final model, or None if that is the average.
            averages: Other modules to average. One that some process lacks stays as it is.
        """
        self._comm.pull_model()
        own = {id(tensor) for tensor in (*self._model.parameters(), *self._model.buffers())}
        others: dict[str, Tensor] = {}
        singular = self._singular_vectors()
        for prefix, module in averages.items():
            named = *module.named_parameters(), *module.named_buffers()
            others |= {f"{prefix}/{name}": tensor for name, tensor in named if id(tensor) not in own}
            singular |= {f"{prefix}/{name}" for name in singular_vectors(module)}
        tensors = self._untrained() | others
        with torch.inference_mode(False):
            combined = list(self._combiner.combine(tensors, source, singular, None, self.buffers(), others))
        for tensor, value in combined:
            assign(tensor, value)
        self.is_final = True

    def average_module(self, module: torch.nn.Module) -> None:
        """Collective: averages the parameters and buffers of another module in place."""
        buffers = dict(module.named_buffers())
        tensors = {**dict(module.named_parameters()), **buffers}
        singular, bases = singular_vectors(module), self._bases_of(module)
        with torch.inference_mode(False):
            for tensor, value in self._combiner.combine(tensors, None, singular, bases, buffers):
                assign(tensor, value)

    def _bases_of(self, module: nn.Module) -> Bases:
        return self._bases.setdefault(module, Bases())

    def _swap(self, replacements: list[tuple[Tensor, Tensor]]) -> Swap:
        """Gives each tensor its value. Passing the result to ``_toggle()`` undoes this."""
        swap = Swap(replacements)
        self._toggle(swap)
        return swap

    def _toggle(self, swap: Swap) -> None:
        self._flat.reshard()
        swap.toggle()

    @contextlib.contextmanager
    def _swapping(self, replacements: list[tuple[Tensor, Tensor]]) -> Iterator[Swap]:
        """Inside the block, the model counts as averaged. A state dict from there keeps its values."""
        swap = self._swapped = self._swap(replacements)
        state_dicts = StateDictViews(self._model) if swap.in_place() else None
        try:
            yield swap
        finally:
            if state_dicts:
                state_dicts.detach(swap.in_place())
            self._toggle(swap)
            self._swapped = None

    def _combine_untrained(
        self, source: int | None, bases: Bases | None = None
    ) -> list[tuple[Tensor, Tensor]]:
        """Returns common values for the buffers, frozen parameters and weight copies that differ."""
        tensors, singular = self._untrained(), self._singular_vectors()
        return list(self._combiner.combine(tensors, source, singular, bases, self.buffers()))

    def _singular_vectors(self) -> set[str]:
        return set(map(clean_name, singular_vectors(self._model)))

    def _untrained(self) -> dict[str, Tensor]:
        self._find_modified_frozen()
        tensors = {**self.buffers(), **{name: self._flat.frozen[name] for name in self.unique_frozen}}
        if self._comm.mixes_models:
            tensors.update(self.copies.by_name())
        return tensors


def _may_be_merged(module: nn.Module) -> bool:
    """Returns whether a module is in evaluation mode, and has its own code for entering it."""
    return not module.training and type(module).train is not nn.Module.train


@contextlib.contextmanager
def _buffers_kept_in_place(model: nn.Module, tracked: set[int]) -> Iterator[None]:
    """Turns the block's assignments to persistent buffers into changes of the tensors with these ids.

    It also undoes their conversion, as by ``model.half()`` or ``model.cpu()`` before an export.
    """
    slots = []
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            if id(buffer) in tracked:
                slots.append((module, name, buffer))
    try:
        yield
    finally:
        for module, name, old in slots:
            new = getattr(module, name, None)
            if new is old or not isinstance(new, Tensor) or new.shape != old.shape:
                continue
            if (new.dtype, new.device) != (old.dtype, old.device):  # a conversion
                setattr(module, name, old)
            elif name not in module._non_persistent_buffers_set:  # new values, as opposed to a cache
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
        if not was_loaded():
            for module, state in saved:
                module.set_extra_state(state)


def _fingerprint(tensor: Tensor) -> tuple[object, ...]:
    if not is_dense(tensor):
        return tensor.dtype, tensor.shape, None
    return tensor.dtype, tensor.shape, checksum(tensor)


def _was_modified(tensor: Tensor, original: tuple[object, ...]) -> bool:
    """Returns whether the values differ from a ``_fingerprint()``. A conversion does not count."""
    current = _fingerprint(tensor)
    return current[:2] == original[:2] and current != original
