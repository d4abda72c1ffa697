"""Notices a moving average that a script keeps by hand, in a copy of the model.

Such a script asks the copy for its parameters or its state dict after ``optimizer.step()``. Those methods are
observed only from then to the end of the iteration, so that a compiled forward pass never sees the patches.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import checksum, is_dense, local
from .._runtime.peer import WorkerHandle
from .observed_calls import ObservedCalls

_reads = ObservedCalls([(nn.Module, "named_parameters"), (nn.Module, "state_dict")])
_SAMPLED_ELEMENTS = 256  # per parameter


class ModelCopies:
    """Finds the modules with the model's shapes that move part of the way to its weights after a step."""

    def __init__(self, comm: Communicator) -> None:
        self._flat = comm.flat
        self._peer: WorkerHandle = comm.peer
        self._watching = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        self._samples: weakref.WeakKeyDictionary[nn.Module, list[Tensor]] = weakref.WeakKeyDictionary()
        self._is_in_call = False

    def watch(self) -> None:
        """Call after a step."""
        self.stop()
        self._watching.enter_context(_reads.reporting_to(self._peer, self._read))

    def stop(self) -> None:
        self._watching.close()

    def updated(self) -> list[nn.Module]:
        """Stops watching, and returns the copies that have gained a state of their own since ``watch()``."""
        self.stop()
        samples, self._samples = self._samples, weakref.WeakKeyDictionary()
        return [module for module, before in samples.items() if self._has_averaged(module, before)]

    def _has_averaged(self, module: nn.Module, before: list[Tensor]) -> bool:
        model, after = self._flat.model, _sample(module)
        if all(map(torch.equal, before, after)) or has_weights_of(module, model):
            return False
        return all(map(_lies_between, after, before, _sample(model)))

    def _read(self, module: nn.Module, call: Callable[[], Any]) -> Any:
        if self._is_in_call:
            return call()
        self._is_in_call = True  # this method and state_dict() make further calls
        try:
            if module not in self._samples and self._is_copy(module):
                self._samples[module] = _sample(module)
            return call()
        finally:
            self._is_in_call = False

    def _is_copy(self, module: nn.Module) -> bool:
        if any(id(parameter) in self._flat.index or parameter.is_meta for parameter in module.parameters()):
            return False
        return list(_shapes(module)) == list(_shapes(self._flat.model))


def _sample(module: nn.Module) -> list[Tensor]:
    """Returns copies of the first values of each floating-point parameter."""
    values = (local(each).detach() for each in module.parameters() if each.is_floating_point())
    return [each.flatten()[:_SAMPLED_ELEMENTS].to("cpu", copy=True) for each in values if is_dense(each)]


def _lies_between(values: Tensor, one: Tensor, other: Tensor) -> bool:
    """Returns whether all values lie between those of two tensors, up to rounding."""
    if not values.shape == one.shape == other.shape:  # they are sharded differently
        return False
    slack = 4 * torch.finfo(values.dtype).eps * values.double().abs()
    to_one, to_other = values.double() - one.double(), values.double() - other.double()
    return bool(((to_one * to_other <= 0) | (torch.minimum(to_one.abs(), to_other.abs()) <= slack)).all())


def _shapes(module: nn.Module) -> Iterator[torch.Size | None]:
    for parameter in module.parameters():
        yield None if nn.parameter.is_lazy(parameter) else parameter.shape


def has_weights_of(module: nn.Module, model: nn.Module) -> bool:
    """Returns whether a module's parameters are the model's, perhaps on another device or in another type."""

    def are_equal(theirs: Tensor, own: Tensor) -> bool:
        return checksum(theirs) == checksum(local(own).detach().to(local(theirs)))

    return all(map(are_equal, module.parameters(), model.parameters()))
