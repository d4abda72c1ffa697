"""Maps a model's trainable parameters to the vector that the runtime exchanges."""

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from .._core import ParameterTensor, format_bytes
from .._runtime.classes import is_instance
from .._runtime.errors import ConfigError, Error
from .tensors import (
    CHUNK_SIZE,
    alias,
    clean_name,
    copy_all,
    find_overlapping,
    flatten,
    has_strides_of,
    is_sharded,
    local,
    storage_users,
)


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Returns the parameters to exchange, by name. Tied parameters appear once.

    Raises:
        ConfigError: The model is not supported.
    """
    found = {clean_name(name): value for name, value in model.named_parameters() if value.requires_grad}
    if not found:
        raise ConfigError("the model has no trainable parameters; set requires_grad before joining")
    ignored = getattr(model, "_ddp_params_and_buffers_to_ignore", None)
    if ignored:
        raise ConfigError(
            f"{min(ignored)} is excluded from DDP, but all parameters and buffers of a joined model are "
            "synchronized; move it to a separate module with its own optimizer"
        )
    for name, parameter in found.items():
        if nn.parameter.is_lazy(parameter) or parameter.is_meta:
            raise ConfigError(
                f"{name} is uninitialized; load its weights or run a forward pass before joining"
            )
        if parameter.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            raise ConfigError(
                f"{name} is {parameter.dtype}, but trainable parameters must be float32, bfloat16 or "
                "float16; call model.float() before joining"
            )
    devices = {str(parameter.device) for parameter in found.values()}
    if len(devices) > 1:
        raise ConfigError(f"the model is on several devices {sorted(devices)}; use one device per process")
    return found


class FlatParameters:
    """The trainable parameters as one vector.

    On the CPU, the parameters of a float32 model are moved into one array, so exchanging them needs no copy.
    16-bit parameters and FSDP2 shards stay where they are, and the runtime converts them chunk by chunk. So
    do all parameters on a GPU, because a CUDA graph may hold their addresses, and nothing reveals that.

    Algorithms with state need the array in any case. ``read()`` and ``write()`` then copy the parameters that
    cannot move into it. For 16-bit parameters it keeps the rounding error, like master weights.

    Args:
        model: The model, which is not modified until ``bind()``.
        header_size: Elements to reserve before the first parameter; see ``GradientHeader``.
        padded_size: Maps the vector's size to the number of elements to allocate.
        allow_segments: Whether the algorithm can work without the array.

    Attributes:
        segmented: Whether the vector consists of the parameters' own memory.
        views: The part of the vector that belongs to each parameter, with that parameter's shape.
        orders: The shape and the strides of each parameter's part.
        segments: The one-dimensional tensors that form the vector. The list is replaced if one of them moves.
    """

    def __init__(
        self, model: nn.Module, header_size: int, padded_size: Callable[[int], int], allow_segments: bool
    ) -> None:
        trainable = trainable_parameters(model)
        self.model = model
        self.names, self.parameters = list(trainable), list(trainable.values())
        self.index = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self.frozen = {clean_name(name): p for name, p in model.named_parameters() if not p.requires_grad}
        self.device = self.parameters[0].device
        self.sharded = any(map(is_sharded, model.parameters()))
        self._fsdp_modules = _fsdp_modules(model) if self.sharded else []
        # empty_like() keeps memory formats such as channels_last.
        self._formats = [torch.empty_like(local(p), device="meta") for p in self.parameters]
        self.offsets = list(itertools.accumulate((f.numel() for f in self._formats), initial=header_size))
        self.orders = [(meta.shape, meta.stride()) for meta in self._formats]
        self._capacity = padded_size(self.offsets[-1])

        # These parameters cannot alias a float32 array on any device.
        immovable = [i for i, meta in enumerate(self._formats) if self.sharded or meta.dtype != torch.float32]
        self._stays = self.device.type == "cuda"  # whether no parameter may ever get other memory
        self.segmented = allow_segments and bool(immovable or self._stays) and self._are_disjoint_arrays()
        self._converts_in_place = self.segmented and bool(immovable)
        self._addresses: list[int] = []
        self._bound_addresses: list[int] = []  # those with which the parameters need no attention
        self._spares_aliases = False
        if self.segmented:
            self._copied: set[int] = set()  # the parameters that read() and write() copy
            self.views = [local(parameter) for parameter in self.parameters]
            self.segments = [self.new_header(), *map(flatten, self.views)]
        else:
            self._copied = set(range(len(self.parameters)) if self._stays else immovable)
            if not self.sharded:
                self._copied.update(self._find_aliased())
            self.segments = [self._new_model_vector()]
            self.views = self.split(self.segments[0])
        self._slots = list(self._find_slots())

    def positions(self, parameters: Iterable[Tensor]) -> list[int]:
        """Returns the indices of those parameters that are part of the vector."""
        return [index for index in map(self.index.get, map(id, parameters)) if index is not None]

    def describe(self) -> list[ParameterTensor]:
        """Describes the parameters to the update rule."""
        return [
            ParameterTensor(offset, _shape_in_memory(view), parameter.numel())
            for offset, view, parameter in zip(self.offsets[:-1], self.views, self.parameters, strict=True)
        ]

    def new_header(self) -> Tensor:
        """Allocates the first segment of a segmented vector."""
        return torch.zeros(self.offsets[0], dtype=torch.float32, device=self.device)

    def _new_model_vector(self) -> Tensor:
        try:
            return self.new_vector()
        except torch.OutOfMemoryError:
            raise Error(
                f"out of memory: GPU {self.device.index} has no room for a float32 copy of the model "
                f"({format_bytes(4 * self._capacity)}); use the default, d-psgd or ad-psgd, which need none "
                "unless parameters overlap, or a smaller model or more memory per peer"
            ) from None

    def new_vector(self) -> Tensor:
        """Allocates a vector with this layout. Only the header is initialized."""
        vector = torch.empty(self._capacity, dtype=torch.float32, device=self.device)[: self.offsets[-1]]
        vector[: self.offsets[0]] = 0
        return vector

    def split(self, vector: Tensor) -> list[Tensor]:
        """Returns one tensor per parameter that aliases ``vector``.

        Each tensor has its own storage object. With ordinary views, safetensors and
        Accelerate would treat all parameters as tied, and saving one would write the whole vector.
        """
        return [self._view(vector, index) for index in range(len(self.parameters))]

    def layout(self) -> list[tuple[str, tuple[int, ...]]]:
        """Returns the names and shapes of the vector's non-empty tensors."""
        tensors: list[tuple[str, tuple[int, ...]]] = [("gradient header", (self.offsets[0],))]
        tensors += [(name, tuple(view.shape)) for name, view in zip(self.names, self.views, strict=True)]
        return [(name, shape) for name, shape in tensors if 0 not in shape]

    def bfloat16_segments(self) -> set[str]:
        """Returns the names of the parameters whose values and gradients reach the runtime as bfloat16."""
        if not self.segmented:
            return set()
        names = set()
        for name, parameter in zip(self.names, self.parameters, strict=True):
            gradient_dtype = getattr(parameter, "grad_dtype", parameter.dtype)
            if parameter.dtype == torch.bfloat16 and gradient_dtype == torch.bfloat16:
                names.add(name)
        return names

    def consistency_fields(self) -> list[tuple[str, str]]:
        """Returns the properties, besides the layout, that must be equal on all peers."""
        return [
            ("parameter dtypes", str([meta.dtype for meta in self._formats])),
            ("memory formats", str([meta.stride() for meta in self._formats if not meta.is_contiguous()])),
            ("parameters exchanged in place", str(self._converts_in_place)),
            ("frozen parameters", str([(name, p.shape, p.dtype) for name, p in self.frozen.items()])),
        ]

    def bind(self) -> None:
        """Moves the parameters into the vector, discarding any stored rounding error."""
        self.validate()
        copy_all(*self._copied_tensors())

    def validate(self) -> None:
        """Checks that the model still has the joined parameters, and adopts any reassigned ``.data``."""
        for container, key, value, name in self._slots:
            if key not in container or container[key] is not value:
                self._check_membership(name)
                break
        for name, parameter in self.frozen.items():
            if parameter.requires_grad:
                raise ConfigError(
                    f"{name} was frozen when the model joined, so it is not exchanged; freeze it only after "
                    "joining, or call finish() and join again"
                )
        self.adopt_moved()

    def adopt_moved(self) -> None:
        """Handles the parameters to which the script has given other memory. On the CPU, they move back."""
        if self.sharded or list(map(Tensor.data_ptr, self.parameters)) == self._bound_addresses:
            return
        followed = []
        array = self.segments[0]
        start, element_size = array.data_ptr(), array.element_size()
        for index, (parameter, view) in enumerate(zip(self.parameters, self.views, strict=True)):
            address = start + element_size * self.offsets[index]
            if not self.segmented and view.data_ptr() != address and view.numel():
                # share_memory() has moved the storage out of the vector.
                view = self.views[index] = self._view(array, index).copy_(view)
                self._copied.add(index)
            if parameter.data_ptr() == view.data_ptr():
                continue
            expected = self._formats[index].dtype, view.device, view.shape
            if (parameter.dtype, parameter.device, parameter.shape) != expected:
                raise ConfigError(
                    f"{self.names[index]} changed to {parameter.dtype} {list(parameter.shape)} on "
                    f"{parameter.device}; convert, move or resize the model before joining"
                )
            if index in self._copied:
                continue
            if self._stays:
                followed.append(index)
            elif not (self._spares_aliases and storage_users(view) > 1):
                parameter.data = view.copy_(parameter.data)
        if followed:
            self._follow(followed)
        self._bound_addresses = list(map(Tensor.data_ptr, self.parameters if self._stays else self.views))

    def _follow(self, indices: list[int]) -> None:
        """Makes the parameters' new memory their segments. Where it cannot be one, the segment is a copy."""
        unfit = []
        for index in indices:
            self.views[index] = local(self.parameters[index])
            if not has_strides_of(self.views[index], self._formats[index]):
                unfit.append(index)
        self._copy_instead(unfit)
        self._copy_instead(find_overlapping(self.views))
        self._follow_parameters()

    def _copy_instead(self, indices: list[int]) -> None:
        for index in indices:
            copy = torch.empty_like(self._formats[index], device=self.device)
            self.views[index] = copy.copy_(self.views[index])
        self._copied.update(indices)

    @contextlib.contextmanager
    def sparing_aliases(self) -> Iterator[None]:
        """Keeps ``validate()`` from overwriting former ``.data`` tensors that the script still holds."""
        self._spares_aliases = True
        try:
            yield
        finally:
            self._spares_aliases = False

    def read(self, keep_rounding_error: bool) -> None:
        """Updates the vector from the parameters that do not alias it."""
        if self.segmented:
            self._follow_parameters()
        if not self._copied:
            return
        sources, targets = [], []
        for value, view in zip(*self._copied_tensors(), strict=True):
            if value.dtype == view.dtype or not keep_rounding_error:
                sources.append(value)
                targets.append(view)
                continue
            # The vector keeps what rounding to 16 bits has cut off. Chunks bound the temporary memory.
            rows = max(1, CHUNK_SIZE // max(1, view.shape[1:].numel()))
            old_chunks = torch.atleast_1d(view).split(rows)
            new_chunks = torch.atleast_1d(value).split(rows)
            for old, new in zip(old_chunks, new_chunks, strict=True):
                rounded = old.to(new.dtype)
                is_pruned = (new == 0) & (rounded != 0)  # a weight that the script has zeroed stays zero
                old.sub_(rounded).add_(new).masked_fill_(is_pruned, 0)
        copy_all(sources, targets)

    def write(self) -> None:
        """Updates the parameters that do not alias the vector."""
        self.reshard()
        if self._copied:
            values, views = self._copied_tensors()
            copy_all(views, values)

    def _copied_tensors(self) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the parameters that do not alias the vector, and their parts of it."""
        tensors, indices = self._local_tensors(), sorted(self._copied)
        return [tensors[index].data for index in indices], [self.views[index] for index in indices]

    def reshard(self) -> None:
        """Drops the full parameters that FSDP2 caches after a forward pass, which would become stale."""
        for module in self._fsdp_modules:
            module.reshard()

    def _view(self, vector: Tensor, index: int) -> Tensor:
        meta, part = self._formats[index], vector[self.offsets[index] : self.offsets[index + 1]]
        return alias(part.as_strided(meta.shape, meta.stride()))

    def _are_disjoint_arrays(self) -> bool:
        tensors = [local(parameter) for parameter in self.parameters]
        return not find_overlapping(tensors) and all(map(has_strides_of, tensors, self._formats))

    def _follow_parameters(self) -> None:
        """Updates the segments after ``share_memory()`` or FSDP2 has reallocated a parameter."""
        tensors = self._local_tensors() if self.sharded else self.views
        addresses = list(map(Tensor.data_ptr, tensors))
        if addresses == self._addresses:
            return
        self._addresses = addresses
        if self.sharded:
            self.views = [tensor.data for tensor in tensors]
        self.segments = [self.segments[0], *map(flatten, self.views)]

    def _local_tensors(self) -> list[Tensor]:
        """Returns the tensors that hold this process's part of each parameter, with no call per tensor."""
        if not self.sharded:
            return list(self.parameters)
        return [getattr(parameter, "_local_tensor", parameter) for parameter in self.parameters]

    def _find_aliased(self) -> Iterator[int]:
        """Yields the parameters whose aliases would stop following them if they moved into the vector."""
        addresses = collections.Counter(parameter.data_ptr() for parameter in self.parameters)
        for index, parameter in enumerate(self.parameters):
            # Storage that is not resizable belongs to a mapped file or to the vector of an earlier run.
            has_views = parameter.untyped_storage().resizable() and storage_users(parameter) > 1
            if has_views or addresses[parameter.data_ptr()] > 1:
                yield index

    def _find_slots(self) -> Iterator[tuple[Any, str, object, str]]:
        """Yields where each parameter and submodule is registered, to detect replacements cheaply."""
        if self.sharded:  # FSDP2 swaps parameters during every forward pass
            return
        for path, module in self.model.named_modules():
            for container in module._parameters, module._modules:
                for key, value in container.items():
                    yield container, key, value, f"{path}.{key}".lstrip(".")

    def _check_membership(self, changed: str) -> None:
        # Wrapping a submodule, as torch.compile does, is harmless because it keeps the parameters.
        if not self.index.keys() <= {id(parameter) for parameter in self.model.parameters()}:
            raise ConfigError(
                f"'{changed}' was replaced after the model joined, so it is not exchanged; call "
                "load_state_dict() without assign=True, or finish building the model before joining"
            )
        for name, parameter in self.model.named_parameters():
            if clean_name(name) in self.frozen:
                self.frozen[clean_name(name)] = parameter
        self._slots = list(self._find_slots())


def reshard(model: nn.Module) -> None:
    """Returns all FSDP2 modules to their sharded state."""
    for module in _fsdp_modules(model):
        module.reshard()


def _fsdp_modules(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if is_instance(module, "torch.distributed.fsdp.FSDPModule")]


def _shape_in_memory(tensor: Tensor) -> list[int]:
    """Returns the sizes of the dimensions, from the one with the largest stride to that with the smallest."""
    dimensions = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    return [tensor.shape[dimension] for dimension in dimensions]
