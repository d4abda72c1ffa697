"""Notices a moving average of the weights that a script keeps by hand, by following its data flow.

Whatever holds such an average, each update makes a tensor a positive combination of a parameter and of its
own earlier value, or of a tensor that it replaces. A ``TorchFunctionMode`` finds those coefficients for one
iteration. It reads no values, so it neither waits for a GPU nor misses an update that rounds to nothing.

A temporary tensor that the mode has not seen being made, such as a batch, looks like one with a history. Only
a weighted mean that is taken in place therefore counts at once. A sum or a replacement counts once the next
iteration has kept it, or has made another average of it. Activations never count, however long they live.
"""

import collections
import contextlib
import functools
import itertools
import math
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._dynamo.utils import counters
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack, _pop_mode, _push_mode
from torch.utils._pytree import tree_leaves

from .._comm.communicator import Communicator
from .._comm.patches import fused_calls
from .._comm.tensors import local

_CONVERSIONS = {"clone", "to", "type", "type_as", "cpu", "cuda", "float", "double", "half", "bfloat16"}
_CONVERSIONS |= {"contiguous", "reshape", "flatten", "detach", "requires_grad"}
_ROUNDING = 1e-12  # of a coefficient


class WeightAverages:
    """Observes parts of iterations. Only a job that has done so from its start ``is_strict`` on a resume."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._flow: _Flow | None = None
        self._suspects: set[StorageWeakRef] = set()  # the averages of the previous iteration
        self._patches = contextlib.ExitStack()
        self.is_strict = True
        comm.peer.cleanup.callback(self.stop)

    def state_dict(self) -> dict[str, Any]:
        return {"is_strict": self.is_strict}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self.is_strict = state.get("is_strict", False)

    @property
    def has_suspects(self) -> bool:
        """Whether ``has_found_unsaved()`` needs to be called after the next iteration, observed or not."""
        return bool(self._suspects)

    def start(self) -> None:
        """Observes the calling thread until ``stop()``, unless it already does."""
        if self._flow is None:
            self._flow = _Flow(self._comm.flat.parameters)
            self._patches.enter_context(fused_calls.reporting_to(self._comm.peer, self._call_unobserved))
            self._patches.enter_context(self._comm.forward_calls.observed_by(self._flow.note_inputs))
            _leave_forks_unobserved()
            _observe(self._flow)

    def stop(self) -> None:
        if self._flow is not None:
            self._flow = None
            self._patches.close()
            _observe(None)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Leaves a block unobserved, such as one that may compile or export the model."""
        modes = [] if self._flow is None else _get_current_function_mode_stack()
        if self._flow not in modes:
            yield
            return
        _observe(None)
        try:
            yield
        finally:
            _observe(self._flow)

    def _call_unobserved(self, _: nn.Module, call: Callable[[], Any]) -> Any:
        with self.paused():
            return call()

    def has_found_unsaved(self, read_state: Callable[[], object]) -> bool:
        """Stops, and returns whether the script has updated an average that ``read_state`` does not use."""
        flow = self._flow
        self.stop()
        averages = flow.averages() if flow else {}
        if averages:
            with _Reads() as reads:  # a state dict may consist of copies
                read_state()
            averages = {
                storage: parts for storage, parts in averages.items() if storage not in reads.storages
            }
        previous, self._suspects = self._suspects, set(averages)
        if flow and not flow.means_in_place().isdisjoint(averages):
            return True
        continued = set().union(*averages.values())
        return any(storage in continued or not storage.expired() for storage in previous)


def has_compiled() -> bool:
    """Returns whether this process uses ``torch.compile()``, which would compile again for a mode."""
    return bool(counters.get("stats"))


def _observe(flow: "_Flow | None") -> None:
    """Replaces this thread's ``_Flow``. The script's own modes stay on top, because their blocks may end."""
    modes = [_pop_mode() for _ in _get_current_function_mode_stack()][::-1]
    modes = [mode for mode in modes if not isinstance(mode, _Flow)]
    if flow is not None:
        default_device = getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None)  # it must be lowest
        modes.insert(modes.count(default_device), flow)
    for mode in modes:
        _push_mode(mode)


@functools.cache
def _leave_forks_unobserved() -> None:
    """The workers of a data loader would keep the mode for good."""
    os.register_at_fork(after_in_child=lambda: _observe(None))


class _Place(NamedTuple):
    """Identifies a tensor together with its aliases, and does not keep its memory alive."""

    storage: StorageWeakRef
    offset: int


def _place_of(value: Any) -> _Place | None:
    if not isinstance(value, Tensor):
        return None
    try:
        tensor = local(value)
        return _Place(StorageWeakRef(tensor.untyped_storage()), int(tensor.storage_offset()))
    except (RuntimeError, ValueError):  # it is sparse or lazy, or belongs to a transform such as vmap()
        return None


# The coefficients of the weights (under None), and of the values that tensors had before the observation.
_Mix = dict[_Place | None, float]


class _Flow(TorchFunctionMode):
    """Follows the linear operations on whole tensors."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self._weights = {place.storage for place in map(_place_of, parameters) if place}
        self._mixes: dict[_Place, _Mix | None] = {}  # None for the result of any other operation
        self._made: set[StorageWeakRef] = set()  # by other operations, so no view of these has a history
        self._activations: set[StorageWeakRef] = set()  # the model's inputs, and what autograd builds on

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not torch.compiler.is_compiling():
            options = [value for key, value in (kwargs or {}).items() if key != "out"]
            with torch._C.DisableTorchFunction():
                self._note_call(getattr(func, "__name__", ""), [*args, *options], result)
        return result

    def note_inputs(self, _: nn.Module, arguments: Any) -> None:
        with torch._C.DisableTorchFunction():
            self._note_activations(tree_leaves(arguments))

    def _note_activations(self, values: list[Any]) -> None:
        self._activations.update(place.storage for place in map(_place_of, values) if place)

    def averages(self) -> dict[StorageWeakRef, set[StorageWeakRef]]:
        """Returns the memory of the averages that are still in use, and that of their earlier values."""
        found: dict[StorageWeakRef, set[StorageWeakRef]] = {}
        ignored = self._weights | self._activations
        for place, mix in self._mixes.items():
            if not mix or place.storage.expired() or place.storage in ignored:
                continue
            parts = {part for part, coefficient in mix.items() if coefficient > _ROUNDING}
            history = {part.storage for part in parts if part and (part == place or part.storage.expired())}
            if history and None in parts and min(mix.values()) >= -_ROUNDING:
                found.setdefault(place.storage, set()).update(history)
        return found

    def means_in_place(self) -> set[StorageWeakRef]:
        """Returns the memory that holds a weighted mean of its own earlier value and of others."""
        return {
            place.storage
            for place, mix in self._mixes.items()
            if mix and mix.get(place, 0) > _ROUNDING and math.isclose(sum(mix.values()), 1, rel_tol=1e-6)
        }

    def _note_call(self, name: str, operands: list[Any], result: Any) -> None:
        in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        target = operands[0] if in_place and operands else result
        if not (name.startswith("_foreach_") and isinstance(target, list | tuple)):
            for tensor in target if isinstance(target, tuple) else [target]:
                self._note_result(name.strip("_"), operands, tensor, in_place)
            return
        columns = (each if isinstance(each, list | tuple) else itertools.repeat(each) for each in operands)
        for tensor, *row in zip(target, *columns, strict=False):
            self._note_result(name.removeprefix("_foreach_").strip("_"), row, tensor, in_place)

    def _note_result(self, name: str, operands: list[Any], result: Any, in_place: bool) -> None:
        if not isinstance(result, Tensor) or result.is_nested:
            return
        place = _place_of(result)
        if place is None:
            return
        if terms := _linear_terms(name, operands, result):
            self._mixes[place] = self._combine(terms)
            return
        source = _place_of(operands[0]) if operands else None
        if not in_place:
            if source is not None and source.storage == place.storage:  # it is a view
                return
            self._made.add(place.storage)
        self._mixes[place] = None
        if result.grad_fn is not None:
            self._note_activations([each for each in operands if isinstance(each, Tensor) and each.grad_fn])

    def _combine(self, terms: list[tuple[Tensor, float]]) -> _Mix | None:
        total: _Mix = collections.defaultdict(float)
        for tensor, factor in terms:
            place = _place_of(tensor)
            if place is None:
                return None
            initial: _Mix | None = None if place.storage in self._made else {place: 1.0}
            mix = {None: 1.0} if place.storage in self._weights else self._mixes.get(place, initial)
            if mix is None:
                return None
            for part, coefficient in mix.items():
                total[part] += factor * coefficient
        return total


def _linear_terms(name: str, operands: list[Any], result: Tensor) -> list[tuple[Tensor, float]]:
    """Returns the tensors and factors whose sum an operation computes, or none if it does something else."""
    if name == "cat":
        return [(part, 1 / len(operands[0])) for part in operands[0]]
    size = result.numel()
    tensors = [each for each in operands if isinstance(each, Tensor) and each.dim() and each.numel() == size]
    factors = [each for each in operands if isinstance(each, int | float | Tensor)]
    factors = [each for each in factors if not any(each is tensor for tensor in tensors)]
    match name, tensors, factors:
        case _, [source, *_], _ if name in _CONVERSIONS:
            return [(source, 1.0)]
        case "copy" | "setitem", [_, source], _:
            return [(source, 1.0)]
        case "add" | "iadd" | "radd", [one, other], [] | [_]:
            return [(one, 1.0), (other, _number(factors[0]) if factors else 1.0)]
        case "sub" | "isub", [one, other], [] | [_]:
            return [(one, 1.0), (other, -_number(factors[0]) if factors else -1.0)]
        case "mul" | "imul" | "rmul", [one], [factor]:
            return [(one, _number(factor))]
        case "div" | "idiv" | "truediv" | "itruediv", [one], [divisor] if one is operands[0]:
            return [(one, 1 / (_number(divisor, unknown=2.0) or 1))]
        case "lerp", [one, other], [weight]:
            return [(one, 1 - _number(weight)), (other, _number(weight))]
    return []


def _number(value: Tensor | float, unknown: float = 0.5) -> float:
    """Reading a factor on a GPU would wait for it. Any fraction gives an average the same signs."""
    if not isinstance(value, Tensor):
        return float(value)
    is_plain = type(value) is Tensor and value.is_cpu and not value.is_complex() and _place_of(value)
    return float(value.detach()) if is_plain and value.numel() == 1 else unknown


class _Reads(TorchFunctionMode):
    """Collects the memory of all tensors that a block uses."""

    def __init__(self) -> None:
        super().__init__()
        self.storages: set[StorageWeakRef] = set()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.storages.update(place.storage for place in map(_place_of, tree_leaves(args)) if place)
        return func(*args, **(kwargs or {}))
