"""Maps a model's trainable parameters to the flat float32 vector that the runtime exchanges."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from ._tensors import CHUNK_SIZE, clean_name, is_sharded, local
from .errors import ConfigError


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Returns the parameters to exchange, by name. Tied parameters appear once.

    Raises:
        ConfigError: The model is not supported.
    """
    found = {clean_name(name): value for name, value in model.named_parameters() if value.requires_grad}
    if not found:
        raise ConfigError("the model has no trainable parameters; set requires_grad before joining")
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
    if len(devices := {str(parameter.device) for parameter in found.values()}) > 1:
        raise ConfigError(f"the model is on several devices {sorted(devices)}; use one device per process")
    return found


class FlatParameters:
    """The trainable parameters as one vector.

    Float32 parameters are moved into the vector, so exchanging them needs no copy. 16-bit parameters and
    FSDP2 shards keep their own memory and are copied by ``read()`` and ``write()``. For 16-bit parameters the
    vector keeps the rounding error, so that small mixing corrections accumulate instead of vanishing.

    Args:
        model: The model, which is not modified until ``bind()``.
        header_size: Elements to reserve before the first parameter; see ``GradientHeader``.
        padded_size: Maps the vector's size to the number of elements to allocate.
    """

    def __init__(self, model: nn.Module, header_size: int, padded_size: Callable[[int], int]) -> None:
        trainable = trainable_parameters(model)
        self.model = model
        self.names, self.parameters = list(trainable), list(trainable.values())
        self.index = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self.frozen = {clean_name(name): p for name, p in model.named_parameters() if not p.requires_grad}
        self.device = self.parameters[0].device
        self.sharded = is_sharded(self.parameters[0])
        # empty_like() keeps memory formats such as channels_last.
        self._formats = [torch.empty_like(local(p), device="meta") for p in self.parameters]
        self.offsets = list(itertools.accumulate((f.numel() for f in self._formats), initial=header_size))
        self._capacity = padded_size(self.offsets[-1])
        self.data = self.new_vector()
        self.views = self.split(self.data)
        self.low_precision = [i for i, f in enumerate(self._formats) if f.dtype != torch.float32]
        self._copied = set(range(len(self.names)) if self.sharded else self.low_precision)
        self._slots = list(self._find_slots())

    def new_vector(self) -> Tensor:
        """Allocates a vector with this layout. Only the header is initialized."""
        vector = torch.empty(self._capacity, dtype=torch.float32, device=self.device)[: self.offsets[-1]]
        vector[: self.offsets[0]] = 0
        return vector

    def split(self, vector: Tensor) -> list[Tensor]:
        """Returns one tensor per parameter that aliases ``vector``.

        Passing through DLPack gives each tensor its own storage object. With ordinary views, safetensors and
        Accelerate would treat all parameters as tied, and saving one would write the whole vector.
        """
        return [
            torch.from_dlpack(vector[start:end]).as_strided(meta.shape, meta.stride())
            for meta, (start, end) in zip(self._formats, itertools.pairwise(self.offsets), strict=True)
        ]

    def layout(self) -> list[tuple[str, tuple[int, ...]]]:
        """Returns the names and shapes of the vector's non-empty tensors."""
        tensors = [(name, tuple(view.shape)) for name, view in zip(self.names, self.views, strict=True)]
        return [item for item in [("gradient header", (self.offsets[0],)), *tensors] if 0 not in item[1]]

    def consistency_fields(self) -> list[tuple[str, str]]:
        """Returns the properties, besides the layout, that must be equal on all peers."""
        return [
            ("parameter dtypes", str([meta.dtype for meta in self._formats])),
            ("memory formats", str([meta.stride() for meta in self._formats if not meta.is_contiguous()])),
            ("frozen parameters", str([(name, p.shape, p.dtype) for name, p in self.frozen.items()])),
        ]

    def bind(self) -> None:
        """Moves the parameters into the vector, discarding any stored rounding error."""
        self.validate()
        for index in self._copied:
            self.views[index].copy_(local(self.parameters[index]))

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
        if self.sharded:
            return
        for index, (parameter, view) in enumerate(zip(self.parameters, self.views, strict=True)):
            if parameter.data_ptr() == view.data_ptr():
                continue
            expected = self._formats[index].dtype, view.device, view.shape
            if (parameter.dtype, parameter.device, parameter.shape) != expected:
                raise ConfigError(
                    f"{self.names[index]} changed to {parameter.dtype} {list(parameter.shape)} on "
                    f"{parameter.device}; convert, move or resize the model before joining"
                )
            if index not in self._copied:
                parameter.data = view.copy_(parameter.data)

    def read(self, keep_rounding_error: bool) -> None:
        """Updates the vector from the parameters that do not alias it."""
        for index in self._copied:
            view, value = self.views[index], local(self.parameters[index])
            if value.dtype == torch.float32 or not keep_rounding_error:
                view.copy_(value)
                continue
            rows = max(1, CHUNK_SIZE // max(1, view.shape[1:].numel()))
            for old, new in zip(*(torch.atleast_1d(t).split(rows) for t in (view, value)), strict=True):
                old.sub_(old.to(new.dtype)).add_(new)

    def write(self) -> None:
        """Updates the parameters that do not alias the vector."""
        self.reshard()
        for index in self._copied:
            local(self.parameters[index]).copy_(self.views[index])

    def reshard(self) -> None:
        """Drops the full parameters that FSDP2 caches after a forward pass, which would become stale."""
        if self.sharded:
            reshard(self.model)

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
        self._slots = list(self._find_slots())


def reshard(model: nn.Module) -> None:
    """Returns all FSDP2 modules to their sharded state."""
    for module in model.modules():
        if callable(method := getattr(module, "reshard", None)):
            method()
