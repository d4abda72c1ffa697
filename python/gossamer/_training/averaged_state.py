"""Lets ``state_dict()`` return the averaged model, while the parameters keep their local values."""

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from .._comm.tensors import checksum
from .._state.local_hook import add_local_hook

_Place = tuple[nn.Module, str]


@dataclasses.dataclass
class _Average:
    value: Tensor  # in host memory, until a state dict needs it
    local_checksum: int | None = None  # of the value that it replaces
    served_checksum: int | None = None  # of ``value``, when a state dict first got it

    def was_written(self) -> bool:
        return self.served_checksum is not None and self.served_checksum != checksum(self.value)


class AveragedState:
    """A copy of the averaged model for a script that exports on one rank, and may or may not train on.

    Swapping the average in would be simpler, but nothing tells reliably when training needs the local model
    again. A tensor that the script changes or loads after the copy was made appears with its new value.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._averages: dict[_Place, _Average] = {}
        self._hooks = contextlib.ExitStack()

    def capture(self, averaged_model: Callable[[], contextlib.AbstractContextManager[Any]]) -> None:
        """Collective: copies the tensors that differ inside that block, and serves them until ``clear()``."""
        before = {place: checksum(tensor) for place, tensor in self._tensors()}
        copies: dict[Tensor, _Average] = {}  # tied weights must stay tied
        averages = {}
        with averaged_model():
            for place, tensor in self._tensors():
                if tensor not in copies and checksum(tensor) != before.get(place):
                    copies[tensor] = _Average(tensor.detach().to("cpu", copy=True))
                if tensor in copies:
                    averages[place] = copies[tensor]
        for place, tensor in self._tensors():  # an asynchronous peer has applied its last exchange meanwhile
            if place in averages:
                averages[place].local_checksum = checksum(tensor)
        self._averages = averages
        for module in {module for module, _ in averages}:
            self._hooks.enter_context(add_local_hook(module.register_state_dict_post_hook, self._substitute))

    def clear(self) -> None:
        """Frees the copy."""
        self._averages = {}
        self._hooks.close()

    def writes(self) -> list[tuple[Tensor, Tensor]]:
        """Returns each tensor that the script has meant to change through a state dict, and its new value."""
        written = [(place, average) for place, average in self._averages.items() if average.was_written()]
        return [(getattr(module, name), average.value) for (module, name), average in written]

    def covers(self, module: nn.Module) -> bool:
        """Returns whether a state dict would have the averages of the module's own tensors."""
        copied = [(name, tensor) for name, tensor in _own_tensors(module) if (module, name) in self._averages]
        return bool(self._averages) and all(self._average_of(module, name, tensor) for name, tensor in copied)

    def _tensors(self) -> Iterator[tuple[_Place, Tensor]]:
        for module in self._model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # TorchScript has no hooks
                for name, tensor in _own_tensors(module):
                    yield (module, name), tensor

    def _average_of(self, module: nn.Module, name: str, tensor: Tensor) -> _Average | None:
        average = self._averages.get((module, name))
        return average if average and average.local_checksum == checksum(tensor) else None

    def _substitute(self, module: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
        for name, tensor in _own_tensors(module):
            if state.get(prefix + name, tensor) is tensor:  # left out, or keep_vars asks for the object
                continue
            if average := self._average_of(module, name, tensor):
                if average.served_checksum is None:
                    average.value = average.value.to(tensor.device)
                    average.served_checksum = checksum(average.value)
                state[prefix + name] = average.value


def _own_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    return itertools.chain(
        module.named_parameters(recurse=False, remove_duplicate=False),
        module.named_buffers(recurse=False, remove_duplicate=False),
    )
