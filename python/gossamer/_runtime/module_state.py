"""Lists the state of the user's own modules as variables, each with a digest and a pickled value."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import io
from collections.abc import Collection, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, NoReturn, cast

from .module_digests import Survey, survey
from .module_pickling import (
    BASES,
    CACHED_FUNCTION,
    CALL,
    DEFINITION,
    OVERLOADS,
    Address,
    ModulePickler,
    can_fill,
    definition_of,
    is_unique,
    name_in_library,
)
from .own_modules import Needs

_DISPATCHER = cast(FunctionType, functools.singledispatch(len)).__code__
_DESCRIPTORS: dict[type, list[str]] = {
    staticmethod: ["__func__"],
    classmethod: ["__func__"],
    property: ["fget", "fset"],
    functools.cached_property: ["func"],
}


@dataclasses.dataclass(frozen=True)
class Variable:
    """A variable of a module, or of one of its classes.

    Attributes:
        digest: None if no value of the other process may stand for it.
        pickled: None if the value stays behind, for which there is a ``reason``.
    """

    address: Address
    digest: bytes | None
    pickled: bytes | None
    reason: str = ""
    holds_itself: bool = False


@dataclasses.dataclass(frozen=True)
class ModuleState:
    """A module of the script, with the path of its source. ``is_loading`` if its import has not ended."""

    file: str
    is_loading: bool
    variables: list[Variable]


class Unsent:
    """Stands for a variable that has stayed behind. Using it raises RuntimeError with the ``reason``."""

    def __init__(self, address: Address, reason: str) -> None:
        self._message = f"this process has no copy of {'.'.join(address)}: {reason}"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # libraries look for these in all variables of a module
            raise AttributeError(name)
        self._refuse()

    def _refuse(self, *arguments: Any, **keywords: Any) -> NoReturn:
        raise RuntimeError(self._message)

    __call__ = __bool__ = __eq__ = __str__ = __format__ = __float__ = __index__ = __fspath__ = _refuse
    __len__ = __iter__ = __next__ = __contains__ = __getitem__ = __setitem__ = __enter__ = __exit__ = _refuse


class ModuleObjects:
    """Remembers the first place in these modules that holds each object."""

    def __init__(self, modules: Collection[str]) -> None:
        self.modules = modules
        self.addresses: dict[int, Address] = {}
        self.objects: dict[Address, Any] = {}

    def survey(self, value: Any) -> Survey:
        return survey(value, self.modules, self.addresses)

    def add(self, address: Address, value: Any, parts: Mapping[str, Any]) -> None:
        if issubclass(type(value), (type, FunctionType)):
            has_identity = value.__module__ in self.modules or value.__module__ == "__main__"
        else:
            has_identity = is_unique(value) and not name_in_library(value, self.modules)
        objects = {address: value} if has_identity else {}
        for place, each in (objects | {(*address, name): part for name, part in parts.items()}).items():
            self.addresses.setdefault(id(each), place)
            self.objects[place] = each

    def describe(self, module: ModuleType, needs: Needs) -> list[Variable]:
        """Returns and adds the variables of a module. Call it in the order in which imports have ended."""
        variables = []
        for address, value in variables_of(module, (module.__name__,)):
            file = io.BytesIO()
            pickler = ModulePickler(file, self.modules, self.addresses)
            digest, parts = self.survey(value)
            try:
                pickler.dump(value)
                holds_itself = pickler.root_references > 1
                variables.append(Variable(address, digest, file.getvalue(), holds_itself=holds_itself))
            except Exception as error:
                # The import recreates code, such as a compiled function, but not the position of a file.
                is_code = callable(value) or hasattr(type(value), "__get__")
                remedy = "create that object inside a function, or import its module only in the function"
                variables.append(Variable(address, digest if is_code else None, None, f"{error}; {remedy}"))
                parts = {}
            needs.add(pickler.needs)
            self.add(address, value, parts)
        return variables


def variables_of(owner: Any, prefix: Address) -> Iterator[tuple[Address, Any]]:
    """Yields those of a module or a class, without the ones that the interpreter or a metaclass maintains."""
    for name, value in list(vars(owner).items()):
        kind, address = type(value), (*prefix, name)
        is_special = name.startswith("_") and name.endswith("_") and kind is not FunctionType
        is_users = name.isupper() or name == "__dataclass_fields__"
        if (is_special and not is_users) or name == "_abc_impl":
            continue
        if not issubclass(kind, type):
            yield from _wrapped_variables(value, address)
            yield address, value
        elif (value.__module__, *value.__qualname__.split(".")) == address:
            yield address, value
            yield (*address, BASES), value.__bases__
            yield from variables_of(value, address)
            yield (*address, DEFINITION), definition_of(value)
        elif len(prefix) == 1 or not name.startswith("_"):
            yield address, value


def _wrapped_variables(value: Any, address: Address) -> Iterator[tuple[Address, Any]]:
    """Yields what a decorator holds. Pickle would store only the name of the decorated function."""
    kind = type(value)
    if kind is FunctionType or kind is CACHED_FUNCTION:
        if value.__module__ != address[0]:
            return
        names = ["__wrapped__"]
    else:
        names = _DESCRIPTORS.get(kind, [])
    for name in names:
        if type(inner := getattr(value, name, None)) in (FunctionType, CACHED_FUNCTION):
            yield from _wrapped_variables(inner, (*address, name))
            yield (*address, name), inner
    if kind is FunctionType and value.__code__ is _DISPATCHER:
        yield (*address, OVERLOADS), dict(value.registry)
    # A cached function without parameters is a variable that is set on its first use.
    if kind is CACHED_FUNCTION and value.cache_info().currsize and not inspect.signature(value).parameters:
        if can_fill(value()):
            yield (*address, CALL), value()
