"""Follows the results of ``Peer.compress()`` through a rule, so that none travels uncompressed unnoticed.

Only such a result itself has a payload. A tensor that the rule computes from it would be sent in full.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._C import _functorch
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakTensorKeyDictionary

from ..._runtime.errors import ConfigError
from .codec import Compressed
from .vectorize import AcrossPeers

_AVERAGE_PAYLOADS = (
    "pass the result unchanged to peer.mix() on the complete graph, or take the mean of peer.fetch() with "
    "all ranks"
)
_SEND_UNCHANGED = (
    "pass each result unchanged, as an argument of its own, and reshape, join, scale or add what comes "
    "back, as in `torch.cat([each.flatten() for each in peer.{}(*compressed_layers)])`"
)


@dataclasses.dataclass(eq=False)
class _Payload:
    result: weakref.ref[Tensor]  # once that is gone, the payload can no longer be sent
    is_sent: bool = False


class _Origin(NamedTuple):
    """Says that a tensor was computed from compressed values.

    Attributes:
        payloads: Those that decide whether one of theirs is ever sent; see ``_deciding()``.
        is_restated: Whether the tensor only has compressed values in another form, such as scaled or joined.
            Otherwise it also depends on other tensors, and so is dense.
    """

    payloads: frozenset[_Payload]
    is_restated: bool


class Payloads(TorchFunctionMode):
    """Sees the rule's operations while it is entered."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._results = WeakTensorKeyDictionary()  # each has its Compressed and its _Payload
        # By memory, so that a view and its base have the same origin.
        self._origins: weakref.WeakKeyDictionary[torch.UntypedStorage, _Origin] = weakref.WeakKeyDictionary()
        self._sent_densely: dict[frozenset[_Payload], str] = {}  # with the method that has sent the value

    def add(self, result: Tensor, compressed: Compressed) -> None:
        """Takes a result of ``Peer.compress()``."""
        payload = _Payload(weakref.ref(result))
        self._results[result] = compressed, payload
        self._origins[_memory(result)] = _Origin(frozenset([payload]), is_restated=True)

    def send(self, method: str, values: list[Tensor]) -> list[Compressed | None]:
        """Returns the payloads of a message's values. Raises ConfigError as ``send_densely()`` does."""
        found: list[Compressed | None] = []
        for value in values:
            compressed, payload = self._results.get(value, (None, None))
            if compressed and compressed.is_unchanged:
                payload.is_sent = True
                found.append(compressed)
            else:
                found.append(None)
        dense = [value for value, compressed in zip(values, found, strict=True) if not compressed]
        self.send_densely(method, dense)
        return found

    def send_declared(self, values: list[Tensor]) -> None:
        """Takes values whose size the rule has declared, which pays for the payloads that they come from."""
        for value in _vectors(values):
            if origin := self._origins.get(_memory(value)):
                for payload in origin.payloads:
                    payload.is_sent = True

    def send_densely(self, method: str, values: list[Tensor]) -> None:
        """Takes values that travel in full. Raises ConfigError if one only restates compressed values."""
        for value in _vectors(values):
            if not (origin := self._origins.get(_memory(value))):
                continue
            if origin.is_restated:
                raise ConfigError(
                    f"peer.{method}() would send a value that comes from peer.compress() at its full size, "
                    f"instead of the payload; {_remedy(method)}"
                )
            self._sent_densely.setdefault(origin.payloads, method)

    def final_warning(self) -> str | None:
        """Says if the rule has sent a value that comes from compressed ones, but none of their payloads."""
        for payloads, method in self._sent_densely.items():
            if not any(payload.is_sent for payload in payloads):
                return (
                    f"peer.{method}() has sent a value at its full size, because it combines a result of "
                    "peer.compress() with other tensors, and that result itself was never sent\n"
                    f"to pay only for the payload, {_remedy(method)}"
                )
        return None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = function(*args, **kwargs)
        # What the methods of `peer` return is new.
        if not self._origins or (args and args[0] is AcrossPeers):
            return result
        name = getattr(function, "__name__", "")
        outputs = list(_vectors(args[0] if name == "__setitem__" else result))
        if outputs and (origin := self._origin_of(name, _inputs(name, args, kwargs))):
            for output in outputs:
                self._origins[_memory(output)] = origin
        return result

    def _origin_of(self, name: str, inputs: list[Tensor]) -> _Origin | None:
        origins = [self._origins.get(_memory(each)) for each in inputs]
        known = [origin for origin in origins if origin]
        if not known:
            return None
        payloads = _deciding(payload for origin in known for payload in origin.payloads)
        has_one_source = len(set(map(_memory, inputs))) == 1
        only_rearranges = has_one_source or name.endswith(("cat", "concatenate", "stack"))
        return _Origin(payloads, only_rearranges and all(each and each.is_restated for each in origins))


def _deciding(payloads: Iterable[_Payload]) -> frozenset[_Payload]:
    """Returns one that was sent, or else those that still can be, so that origins do not grow with a run."""
    undecided = set()
    for payload in payloads:
        if payload.is_sent:
            return frozenset([payload])
        if payload.result() is not None:
            undecided.add(payload)
    return frozenset(undecided)


def _remedy(method: str) -> str:
    return _AVERAGE_PAYLOADS if method == "average" else _SEND_UNCHANGED.format(method)


def _inputs(name: str, args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    """Returns the tensors whose elements an operation reads, as opposed to only their shape or dtype."""
    if name.endswith("_like") or name.startswith("new_"):
        return []
    if name.endswith("_as") or name == "to":
        return list(_vectors(args[:1]))
    return list(_vectors([args, list(kwargs.values())]))


def _vectors(value: Any) -> Iterator[Tensor]:
    """Yields the tensors in nested lists and tuples. A scalar, such as a norm, has no payload to save."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from _vectors(item)
    elif isinstance(value, Tensor) and value.layout == torch.strided and value.numel() > 1:
        yield value


def _memory(tensor: Tensor) -> torch.UntypedStorage:
    while _functorch.is_functorch_wrapped_tensor(tensor):
        tensor = _functorch.get_unwrapped(tensor)
    return tensor.untyped_storage()
