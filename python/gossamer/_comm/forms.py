"""Makes sure that another member of an invited job chooses only values, and never their form.

Native kernels, even PyTorch's own, trust the class, type and shape of a tensor, and write past the end of one
that is too short. Received data is therefore compared with the receiver's own value for the same place.
"""

import dataclasses
import fnmatch
import glob
import numbers
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from .._core import has_foreign_members
from .framing import Message
from .serialization import MalformedError, PackedTensor, class_path, encode, loads
from .tensors import is_dense, is_opaque, is_sharded, local, shard_like, sharding_of

# Takes the place of an own value whose counterpart the caller checks in another way.
UNCHECKED = object()

# Returns whether a tensor is acceptable in a place where the receiver has none.
Implied = Callable[[Tensor], bool]

_KINDS: dict[str, Any] = {
    "a number": numbers.Number | numpy.generic,
    "a string": str,
    "bytes": bytes,
    "a path": pathlib.PurePath,
    "a dtype": torch.dtype,
    "a dict": Mapping,
    "a list": list | tuple,
    "a set": set,
}


@dataclasses.dataclass(frozen=True)
class Kept:
    """Marks an own value that stays, whatever the sender has in its place."""

    value: Any


def is_scalar(tensor: Tensor) -> bool:
    """Returns whether a tensor is just another way to store a number."""
    return is_dense(tensor) and not is_sharded(tensor) and tensor.shape in ((), (1,))


class Forms:
    """Gives the values of another member the forms of this process's own.

    A value's name consists of the keys and indices that lead to it, with dots between them.

    Args:
        resizable: The argument of ``Gossip``: patterns of the names whose shapes the sender may choose.
    """

    def __init__(self, resizable: Sequence[str] = ()) -> None:
        self._patterns = [*resizable, *(f"{pattern}.*" for pattern in resizable)]

    def conform(self, value: Any, own: Any, name: str, implied: Implied = lambda _: False) -> Any:
        """Returns a received value, whose tensors have the classes, types and devices of those in ``own``.

        Args:
            value: The result of a ``Decoder`` for foreign data.
            own: What this process has in the same place, or None.
            name: The value's name.
            implied: Decides about the tensors for which ``own`` has no counterpart. By default, even a
                scalar is refused, because it might become the state of an optimizer that nobody has checked.

        Raises:
            MalformedError: The value has another form.
        """
        if own is UNCHECKED or value is own:
            return value
        if isinstance(own, Kept):
            return own.value
        if isinstance(own, Tensor):
            return self._conform_tensor(value, own, name)
        if isinstance(own, pathlib.PurePath):  # the sender's refers to its own machine
            return own
        if isinstance(value, PackedTensor):
            raise _unknown_class(value, own, name)
        if isinstance(value, Tensor | numpy.ndarray | pathlib.PurePath):
            if not _fits(value, own, implied):
                self._require_resizable(value, own, name)
            return value

        if _kind(value) != _kind(own) and own is not None and (value is not None or _holds_arrays(own)):
            self._require_resizable(value, own, name)
        if isinstance(value, Mapping):
            items = self._conform_items(value, own if isinstance(own, Mapping) else {}, name, implied)
            return type(value)(items)  # type: ignore[call-arg]
        if isinstance(value, list | tuple | set):
            own_items = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
            return type(value)(self._conform_items(dict(enumerate(value)), own_items, name, implied).values())
        return value

    def _conform_items(
        self, items: Mapping[Any, Any], own: Mapping[Any, Any], name: str, implied: Implied
    ) -> dict[Any, Any]:
        for key in own.keys() - items.keys():
            if _holds_arrays(own[key]):
                self._require_resizable(None, own[key], f"{name}.{key}")
        return {
            self.conform(key, None, name): self.conform(item, own.get(key), f"{name}.{key}", implied)
            for key, item in items.items()
        }

    def _conform_tensor(self, value: Any, own: Tensor, name: str) -> Any:
        if is_opaque(own):
            return self._unpack(value, own, name)
        if isinstance(value, PackedTensor):
            raise _unknown_class(value, own, name)
        if isinstance(value, int | float) and is_scalar(own):
            return torch.full_like(own, value)
        if not isinstance(value, Tensor):
            self._require_resizable(value, own, name)
            return self.conform(value, None, name)

        # Machines may differ in precision, but a conversion between other types would change the meaning.
        is_convertible = value.dtype == own.dtype or (value.is_floating_point() and own.is_floating_point())
        is_sharded_alike = not is_sharded(value) or sharding_of(value) == sharding_of(own)
        if not (is_convertible and is_sharded_alike and value.layout == own.layout):
            raise MalformedError(f"{_difference(value, own, name)}; run the same script on all machines")
        if local(value).shape != local(own).shape:
            self._require_resizable(value, own, name)
        if is_sharded(value):
            return shard_like(own, local(value).to(own.device, own.dtype))
        return value.to(own.device, own.dtype)

    def _unpack(self, value: Any, own: Any, name: str) -> Tensor:
        """Builds a tensor of the subclass that ``own`` has. Only its inner tensors come from the sender."""
        if isinstance(value, Tensor) and is_opaque(value):  # no decoder of foreign data has built it
            return value
        wrapper: Any = local(own) if is_sharded(own) else own
        if not (isinstance(value, PackedTensor) and value.kind == class_path(wrapper)):
            raise _unknown_class(value, own, name)
        keys, context = wrapper.__tensor_flatten__()
        is_alike = encode([value.context, value.shape], name, {}) == encode(
            [context, wrapper.shape], name, {}
        )
        if not is_alike or value.inner.keys() != set(keys):
            raise MalformedError(
                f"another member's {name!r} is a {value.kind} with another shape or other options than on "
                "this machine; use the same settings and version of its library on all machines"
            )
        strict = Forms()  # the sizes of the inner tensors follow from the outer shape
        inner = {
            key: strict.conform(value.inner[key], getattr(wrapper, key), f"{name}.{key}") for key in keys
        }
        return shard_like(own, wrapper.__tensor_unflatten__(inner, context, wrapper.shape, wrapper.stride()))

    def _require_resizable(self, value: Any, own: Any, name: str) -> None:
        if not any(fnmatch.fnmatchcase(name, pattern) for pattern in self._patterns):
            argument = f"resizable={[glob.escape(name)]}"  # it must not match more than this name
            raise MalformedError(
                f"{_difference(value, own, name)}; run the same script on all machines, or, only if your "
                f"script creates or resizes it during training, pass {argument} to join()"
            )


def reject_packed(value: Any, name: str) -> None:
    """Raises MalformedError for a tensor subclass in a value of which this process has no counterpart."""
    if isinstance(value, PackedTensor):
        raise _unknown_class(value, None, name)
    if isinstance(value, Mapping):
        reject_packed(list(value.items()), name)
    elif isinstance(value, list | tuple | set):
        for item in value:
            reject_packed(item, name)


def receive(message: Message, like: Tensor | None = None) -> Any:
    """Like ``loads()``, but for a message of another peer, which is foreign in an invited job.

    Args:
        message: What that peer has sent.
        like: A tensor whose form a foreign value must have. Without it, any plain value is accepted.
    """
    if not has_foreign_members():
        return loads(message)
    value = loads(message, is_foreign=True)
    if like is not None:
        return Forms().conform(value, like, "value")
    reject_packed(value, "value")
    return value


def _fits(value: Tensor | numpy.ndarray | pathlib.PurePath, own: Any, implied: Implied) -> bool:
    if isinstance(value, numpy.ndarray):
        return isinstance(own, numpy.ndarray) and (value.shape, value.dtype) == (own.shape, own.dtype)
    if not isinstance(value, Tensor):
        return False
    return implied(value) if own is None else _kind(own) == "a number" and is_scalar(value)


def _holds_arrays(value: Any) -> bool:
    return any(isinstance(leaf, Tensor | numpy.ndarray) for leaf in tree_leaves(value))


def _kind(value: Any) -> str:
    if value is None:
        return "missing"
    return next((text for text, kind in _KINDS.items() if isinstance(value, kind)), type(value).__name__)


def _describe(value: Any) -> str:
    if isinstance(value, PackedTensor):
        return f"a {value.kind!r:.80}"
    if isinstance(value, numpy.ndarray):
        return f"an array of {value.dtype} {list(value.shape)}"
    if not isinstance(value, Tensor):
        return _kind(value)
    kind = type(value).__name__ if value.layout == torch.strided else f"{value.layout} tensor"
    return f"a {kind} of {value.dtype} {list(value.shape)}"


def _difference(value: Any, own: Any, name: str) -> str:
    return f"another member's {name!r} is {_describe(value)}, but on this machine it is {_describe(own)}"


def _unknown_class(value: Any, own: Any, name: str) -> MalformedError:
    return MalformedError(
        f"{_difference(value, own, name)}; in a job with an invitation, a tensor subclass can only replace "
        "one of the same class, so use plain tensors, or run the same script on all machines"
    )
