"""Tells whether two processes have the same value in a variable, and which of its parts correspond."""

from __future__ import annotations

import collections
import hashlib
import pickle
import sys
from collections.abc import Collection, Mapping
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

from .module_pickling import Address, ModulePickler, is_unique


class Survey(NamedTuple):
    """Describes a value.

    Attributes:
        digest: Of what ``ModulePickler`` would store. Of a part that cannot be pickled, the type and the
            attributes count.
        parts: The mutable objects in it that have no address yet, such as the parameters of a model. Their
            names say where pickle meets them, and so are the same for a copy of the value.
    """

    digest: bytes | None
    parts: dict[str, Any]


def survey(value: Any, modules: Collection[str], addresses: Mapping[int, Address]) -> Survey:
    digest = hashlib.sha256()
    file = SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw()))
    pickler = _DigestPickler(file, modules, addresses)
    try:
        pickler.dump(value)
    except Exception:
        return Survey(None, {})
    parts = {
        f"{kind} {number} of {len(objects)}": part
        for kind, objects in pickler.parts.items()
        for number, part in enumerate(objects.values(), 1)
    }
    return Survey(digest.digest(), parts)


class _Unpicklable:
    """Names such a part in a digest."""


class _DigestPickler(ModulePickler):
    """Leaves out what differs between equal values: addresses in memory, file names and the order of sets."""

    def __init__(self, file: Any, modules: Collection[str], addresses: Mapping[int, Address]) -> None:
        super().__init__(file, modules, addresses)
        self.parts: dict[str, dict[int, Any]] = collections.defaultdict(dict)  # by their type and id()

    def persistent_id(self, value: Any) -> Any:
        if is_unique(value) and id(value) not in self._addresses:
            if not self._library_address(value):
                self.parts[type(value).__qualname__].setdefault(id(value), value)
        if type(value) is str:  # pickle would tell apart equal strings that are one object
            return int.from_bytes(value.encode(errors="surrogatepass") + b"\1", "little")
        if type(value) in (set, frozenset) and id(value) not in self._addresses:
            return ["set", *sorted(value, key=repr)]
        return super().persistent_id(value)

    def reducer_override(self, value: Any) -> Any:
        kind, torch = type(value), sys.modules.get("torch")
        if kind is CodeType:
            return tuple, ([value.co_code, list(value.co_consts), list(value.co_names)],)
        if torch and kind is torch.TypedStorage:
            data = torch.empty(0, dtype=torch.uint8, device="cpu").set_(value._untyped_storage.cpu())
            return tuple, ([value.dtype, data.numpy()],)
        try:
            reduced = super().reducer_override(value)
            if reduced is not NotImplemented or issubclass(kind, (type, FunctionType)):
                return reduced
            reduce = self.dispatch_table.get(kind)
            reduced = reduce(value) if reduce else value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            return (str, (reduced,)) if isinstance(reduced, str) else reduced  # the name may not lead to it
        except Exception:
            return _Unpicklable, (kind.__qualname__,), getattr(value, "__dict__", None)
