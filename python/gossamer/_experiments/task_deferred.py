"""A tensor for the logits of a whole test set, of which only one batch exists at a time.

A task's loss is called once, with this tensor and all targets, so it sees the true shapes. The tensor
supports only operations whose result is the concatenation of their results on the batches, and computes
when one of them reduces it to a value for each target. The loss is therefore that of the real tensor.
"""

from __future__ import annotations

import collections
import inspect
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.nn import functional

Parts = Callable[[], Iterator[Tensor]]  # yields the batches, which follow each other in dimension 0


class NeedsValues(BaseException):
    """The result needs the real tensor. An ``except Exception`` in the user's loss must not catch this."""


def _functions(*names: str) -> set[Any]:
    owners = torch, Tensor, functional
    return {getattr(owner, name) for name in names for owner in owners if hasattr(owner, name)}


_PROPERTIES = {"shape", "ndim", "dtype", "device", "is_cuda", "requires_grad"}
_DESCRIBING = _functions("size", "dim", "numel", "__len__", "is_floating_point")
_RESHAPING = _functions("view", "reshape", "flatten")
_REORDERING = _functions("transpose", "permute", "movedim")
_ELEMENTWISE = _functions("float", "double", "to", "contiguous", "detach", "mul", "div", "tanh")
_ELEMENTWISE |= _functions("__mul__", "__rmul__", "__truediv__")
_ALONG_DIMENSION = _functions("log_softmax")
_LOSSES = {functional.cross_entropy, functional.nll_loss}


class Deferred(Tensor):
    """Raises NeedsValues for any operation that it does not support. Create it with ``defer()``."""

    parts: Parts
    samples: int  # each has the same number of rows, and belongs to one part
    largest: Tensor | None = None  # argmax(1) of a matrix, once its parts have been computed

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function in _DESCRIBING or getattr(getattr(function, "__self__", 0), "__name__", 0) in _PROPERTIES:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        if function in _LOSSES:
            return _compute_loss(function, loss_arguments(function, args, kwargs))
        others = [*args[1:], *kwargs.values()]
        if not args or not isinstance(args[0], Deferred) or any(isinstance(each, Tensor) for each in others):
            raise NeedsValues
        if function is Tensor.argmax and others == [1] and args[0].ndim == 2:
            return _argmax(args[0])
        if function in _RESHAPING:
            return _reshape(args[0], lambda tensor: function(tensor, *args[1:], **kwargs))
        if _keeps_rows(function, args[0].ndim, others):
            return _map_rows(args[0], lambda tensor: function(tensor, *args[1:], **kwargs))
        raise NeedsValues

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> NoReturn:  # type: ignore[override]
        raise NeedsValues


def defer(parts: Parts, samples: int, rows: int, like: Tensor) -> Deferred:
    """The result has the type and device of ``like``, and its shape after dimension 0."""
    shape = rows, *like.shape[1:]
    tensor = Deferred._make_wrapper_subclass(Deferred, shape, dtype=like.dtype, device=like.device)
    tensor.parts, tensor.samples = parts, samples
    return tensor


def loss_arguments(function: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    """Returns all arguments of a call of ``cross_entropy()`` or ``nll_loss()``, by name."""
    bound = inspect.signature(function).bind(*args, **kwargs)
    bound.apply_defaults()
    return bound.arguments


def _keeps_rows(function: Any, dimensions: int, arguments: list[Any]) -> bool:
    """Whether the function treats each row by itself. ``_map_rows()`` checks that the rows stay first."""
    if function in _ALONG_DIMENSION:
        dimension = arguments[0] if arguments else None
        return type(dimension) is int and dimension % dimensions != 0
    if function is Tensor.__getitem__:
        index = arguments[0] if isinstance(arguments[0], tuple) else (arguments[0],)
        if not index or not all(each is ... or type(each) in (int, slice) for each in index):
            return False
        return len(index) <= dimensions if index[0] is ... else index[0] == slice(None)
    return function in _ELEMENTWISE or function in _REORDERING


def _map_rows(tensor: Deferred, operation: Callable[[Tensor], Tensor]) -> Deferred:
    empty = operation(torch.empty(0, *tensor.shape[1:], dtype=tensor.dtype, device=tensor.device))
    if len(empty) != 0 or 0 in empty.shape[1:]:
        raise NeedsValues
    return defer(lambda: map(operation, _parts_of(tensor)), tensor.samples, len(tensor), empty)


def _reshape(tensor: Deferred, operation: Callable[[Tensor], Tensor]) -> Deferred:
    """The elements keep their order, so it suffices that no row has those of two samples."""
    result = operation(torch.empty((), dtype=tensor.dtype, device=tensor.device).expand(tensor.shape))
    if result.dtype != tensor.dtype or len(result) % tensor.samples != 0:
        raise NeedsValues

    def parts() -> Iterator[Tensor]:
        return (part.reshape(-1, *result.shape[1:]) for part in _parts_of(tensor))

    return defer(parts, tensor.samples, len(result), result)


def _parts_of(tensor: Deferred) -> Iterator[Tensor]:
    """Also notes what the accuracy needs, which saves it a pass of the model."""
    if tensor.ndim != 2 or len(tensor) != tensor.samples:
        yield from tensor.parts()
        return
    largest = torch.empty(len(tensor), dtype=torch.int64, device=tensor.device)
    for rows, part in _with_rows(tensor.parts()):
        largest[rows] = part.argmax(1)
        yield part
    tensor.largest = largest


def _with_rows(parts: Iterator[Tensor]) -> Iterator[tuple[slice, Tensor]]:
    """Write the results into one tensor. A small one for each part would keep malloc from reusing memory."""
    done = 0
    for part in parts:
        yield slice(done, done + len(part)), part
        done += len(part)


def _argmax(matrix: Deferred) -> Tensor:
    if matrix.largest is None:
        collections.deque(_parts_of(matrix), maxlen=0)
    if matrix.largest is None:
        raise NeedsValues
    return matrix.largest


def _compute_loss(function: Any, arguments: dict[str, Any]) -> Tensor:
    scores, targets, reduction = arguments["input"], arguments["target"], arguments["reduction"]
    is_legacy = arguments["size_average"] is not None or arguments["reduce"] is not None
    if not isinstance(scores, Deferred) or is_legacy or reduction not in ("none", "sum", "mean"):
        raise NeedsValues
    if targets.is_floating_point() or scores.ndim < 2 or len(targets) != len(scores):
        raise NeedsValues
    dtype = torch.promote_types(scores.dtype, torch.float32)
    losses = torch.empty(targets.shape, dtype=dtype, device=scores.device)
    for rows, part in _with_rows(_parts_of(scores)):
        own = function(**arguments | {"input": part, "target": targets[rows], "reduction": "none"})
        losses[rows], dtype = own, own.dtype  # torch.autocast decides the type
    if reduction != "none":
        losses = losses.sum() / (divisor_of_mean(arguments) if reduction == "mean" else 1)
    return losses.to(dtype)


def divisor_of_mean(arguments: dict[str, Any]) -> float:
    """Takes the ``loss_arguments()``, and returns the total weight of the targets that are not ignored."""
    targets, weights = arguments["target"].long(), arguments["weight"]
    counted = targets[targets != arguments["ignore_index"]]
    return len(counted) if weights is None else weights[counted].cpu().double().sum().item()
