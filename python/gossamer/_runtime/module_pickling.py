"""Pickles values that refer to the user's own modules, for a process that imports those modules too.

An object that a module has in a variable is pickled as its address there, so it stays one object.
A function that is pickled by value gets its module's variables, where cloudpickle would give it copies.
"""

from __future__ import annotations

import collections
import contextlib
import copyreg
import enum
import functools
import importlib
import inspect
import marshal
import mmap
import pickle
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Collection, Mapping
from pathlib import Path, PosixPath
from types import CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle

from .own_modules import Needs, top_level

# A module's name, followed by those of nested variables, or by one of those below.
# The last name may be that of a part of a value; see module_digests.py.
Address = tuple[str, ...]
CALL = "()"  # the result of a function
OVERLOADS = "[]"  # the functions that are registered with one of `functools.singledispatch`
BASES = "__bases__"
DEFINITION = "{}"  # what a class has derived from its body, which cannot be changed afterwards

CACHED_FUNCTION = type(functools.cache(len))

_FUNCTION_ATTRIBUTES = "__name__", "__qualname__", "__module__", "__defaults__", "__kwdefaults__", "__dict__"
_LOCKS = {type(threading.Lock()): threading.Lock, type(threading.RLock()): threading.RLock}
_PICKLE_METHODS = "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"
_BUILTIN_CONTAINERS = list, set, tuple, frozenset, str, bytes, int, float, collections.OrderedDict


def resolve(address: Address) -> Any:
    value: Any = importlib.import_module(address[0])
    for name in address[1:]:
        value = child_of(value, name)
    return value


def child_of(owner: Any, name: str) -> Any:
    """Follows one name of an address. Raises LookupError if it leads nowhere."""
    if name == CALL:
        return owner()
    if name == DEFINITION:
        return definition_of(owner)
    if isinstance(owner, type | ModuleType) and name != BASES:
        return vars(owner)[name]
    try:
        return dict(owner.registry) if name == OVERLOADS else getattr(owner, name)
    except AttributeError:
        raise LookupError(name) from None


def definition_of(kind: type) -> list[Any]:
    """Returns the values of an enumeration, or else the defaults with which a class creates instances."""
    if issubclass(kind, enum.Enum):
        return [member.value for member in kind]
    try:
        defaults = [each.default for each in inspect.signature(kind).parameters.values()]
    except Exception:  # it has none, or its metaclass computes it
        return []
    return [each for each in defaults if type(each) in (bool, int, float, str)]


def is_mutable_instance(value: Any) -> bool:
    kind = type(value)
    is_mutable = bool(kind.__dictoffset__) or kind.__hash__ is None
    return is_mutable and not issubclass(kind, (type, FunctionType, ModuleType))


def is_unique(value: Any) -> bool:
    """Returns whether a copy would not do, as for a mutable object, a generator of numbers or a sentinel."""
    kind = type(value)
    if kind is object or is_mutable_instance(value):
        return True
    is_code = kind.__module__ == "builtins" or issubclass(kind, (type, ModuleType))
    return kind.__hash__ is object.__hash__ and not is_code


def is_plain(value: Any) -> bool:
    """Returns whether the attributes of an object, and its entries if it is a dict, are all that it has."""
    kind = type(value)
    if kind in (dict, SimpleNamespace):
        return True
    if issubclass(kind, (type, FunctionType, ModuleType, *_BUILTIN_CONTAINERS)) or not kind.__dictoffset__:
        return False
    has_methods = any(
        getattr(kind, name, None) is not getattr(object, name, None) for name in _PICKLE_METHODS
    )
    return not has_methods and not copyreg._slotnames(kind)  # type: ignore[attr-defined]


def contents_of(value: Any) -> tuple[dict[Any, Any], dict[str, Any] | None]:
    """Returns the entries and the attributes of a plain object. The latter are None if they are the same."""
    entries = dict(dict.items(value)) if isinstance(value, dict) else {}
    attributes = getattr(value, "__dict__", {})
    return entries, None if attributes is value else dict(attributes)


def fill(value: Any, contents: tuple[dict[Any, Any], dict[str, Any] | None]) -> None:
    """Replaces the contents of a plain object, without its own methods, which may need those contents."""
    entries, attributes = contents
    if isinstance(value, dict):
        dict.clear(value)
        dict.update(value, entries)
    if attributes is None:
        object.__setattr__(value, "__dict__", value)
    elif type(value) is not dict:
        vars(value).clear()
        vars(value).update(attributes)


def can_fill(value: Any) -> bool:
    return type(value) in (list, set) or is_plain(value)


def fill_from(target: Any, source: Any) -> None:
    """Gives an object for which ``can_fill()`` holds the contents of another one of its type."""
    if type(target) is list:
        target[:] = source
    elif type(target) is set:
        target.clear()
        target.update(source)
    else:
        fill(target, contents_of(source))


def copy_function(target: FunctionType, source: FunctionType) -> bool:
    """Makes ``target`` behave like ``source``. Returns False unless they are versions of one function."""
    old, new = target.__code__, source.__code__
    if target.__globals__ is not source.__globals__ or old.co_freevars != new.co_freevars:
        return False
    if (target.__qualname__, old.co_name) != (source.__qualname__, new.co_name):
        return False
    target.__code__ = new
    _fill_function(target, _state_of(source))
    return True


def name_in_library(value: Any, own_modules: Collection[str]) -> Address | None:
    """Returns the address of a library's one instance, such as the generator behind ``random.random()``."""
    home = type(value).__module__
    if home in ("builtins", "__main__") or home in own_modules or home not in sys.modules:
        return None
    return next(((home, name) for name, item in vars(sys.modules[home]).items() if item is value), None)


class ModulePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles one value. ``addresses`` has the objects of the ``modules``, by their ``id()``.

    Attributes:
        needs: What the value needs.
        root_references: How often the value occurs in the pickle. More than once means that it holds itself.
        renews_locks: Whether a lock becomes a new one, as an import would create it.
    """

    def __init__(self, file: Any, modules: Collection[str], addresses: Mapping[int, Address]) -> None:
        super().__init__(file)
        self.needs = Needs()
        self.root_references = 0
        self.renews_locks = True
        self._modules, self._addresses = modules, addresses
        self._root: Any = None
        self._cells: dict[int, CellType] = {}  # an empty one for each cell of a closure
        self._storages: dict[Any, Any] = {}
        self._is_library_class: dict[type, bool] = {}
        # The main script's functions share their globals, also with those that other picklers store.
        self._main_globals = self.globals_ref[id(vars(sys.modules["__main__"]))] = {"__name__": "__main__"}

    def dump(self, value: Any) -> None:
        self._root = value
        super().dump(value)

    def persistent_id(self, value: Any) -> Any:
        """Marks the addresses, and the absolute paths, which ``ModuleUnpickler`` may replace."""
        self.root_references += value is self._root
        if address := self._addresses.get(id(value)):
            self.needs.modules.add(top_level(address[0]))
            return "address", "\0".join(address).encode()
        if value is self._main_globals:
            return "main", b""
        if type(value) is str and value.isidentifier():
            self.needs.words.add(value)
        if type(value) in (str, PosixPath) and str(value).startswith("/"):
            return type(value).__name__, str(value).encode(errors="surrogatepass")
        return None

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is CodeType:  # cloudpickle would drop the file's name, which tracebacks need
            self.needs.add_code(value)
            return marshal.loads, (marshal.dumps(value),)
        if issubclass(kind, ModuleType) and sys.modules.get(name := value.__name__) is value:
            self.needs.modules.add(top_level(name))
            return importlib.import_module, (name,)
        if issubclass(kind, (type, FunctionType)):
            if value.__module__ in self._modules:
                self.needs.modules.add(top_level(value.__module__))
            return self._reduce_function(value) if kind is FunctionType else super().reducer_override(value)
        return self._reduce_instance(value)

    def _reduce_function(self, function: FunctionType) -> Any:
        reduced = super().reducer_override(function)
        module = sys.modules.get(function.__globals__.get("__name__", ""))
        if module is None or module.__name__ not in self._modules or vars(module) is not function.__globals__:
            return reduced
        if reduced is NotImplemented and function is not self._root:  # it has a name
            return reduced
        # The cells are filled afterwards, because their contents may refer to the function.
        cells = tuple(self._cells.setdefault(id(cell), CellType()) for cell in function.__closure__ or ())
        arguments = function.__code__, module, cells
        return _create_function, arguments, _state_of(function), None, None, _fill_function

    def _reduce_instance(self, value: Any) -> Any:
        kind = type(value)
        if kind in _LOCKS and self.renews_locks:
            return _LOCKS[kind], ()
        if kind is functools.cached_property:  # its lock cannot be pickled
            return kind, (value.func,), {"attrname": value.attrname}
        if kind is CACHED_FUNCTION and value.__module__ == "__main__":  # its name leads nowhere there
            return _cache, (value.__wrapped__, value.cache_parameters())
        if kind is threading.local:
            return kind, (), vars(value)
        if kind in (weakref.WeakKeyDictionary, weakref.WeakValueDictionary):
            return kind, (dict(value),)
        if kind in self.dispatch_table:
            return NotImplemented
        if kind.__module__ in self._modules and is_plain(value):
            value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)  # raises if a compiled base class has further state
            return _create_object, (kind,), contents_of(value), None, None, fill
        numpy, torch = sys.modules.get("numpy"), sys.modules.get("torch")
        if numpy and kind is numpy.memmap and value.mode == "r" and isinstance(value.base, mmap.mmap):
            order = "C" if value.flags.c_contiguous else "F"
            return kind, (value.filename, value.dtype, "r", value.offset, value.shape, order)
        if torch and issubclass(kind, torch.Tensor) and value._backward_hooks:  # PyTorch would drop them
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                rebuild, arguments = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            return rebuild, arguments, list(value._backward_hooks.values()), None, None, _register_hooks
        if torch and kind is torch.TypedStorage:  # each view of a tensor would get a copy
            first = self._storages.setdefault((value._untyped_storage._cdata, value.dtype), value)
            return NotImplemented if first is value else (_same, (first,))
        address = self._library_address(value)
        return (resolve, (address,)) if address else NotImplemented

    def _library_address(self, value: Any) -> Address | None:
        """Searches only for classes that have such an instance, because a dataset may have many objects."""
        kind = type(value)
        if kind not in self._is_library_class:
            variables = getattr(sys.modules.get(kind.__module__), "__dict__", {})
            self._is_library_class[kind] = any(type(item) is kind for item in variables.values())
        return name_in_library(value, self._modules) if self._is_library_class[kind] else None


class ModuleUnpickler(pickle.Unpickler):
    """``find`` returns the object at an address, and ``place`` where this machine has an absolute path."""

    def __init__(self, file: Any, find: Callable[[Address], Any], place: Callable[[str], str]) -> None:
        super().__init__(file)
        self._find, self._place = find, place

    def persistent_load(self, reference: tuple[str, bytes]) -> Any:
        kind, text = reference[0], reference[1].decode(errors="surrogatepass")
        if kind == "main":
            return vars(sys.modules["__main__"])
        if kind == "address":
            return self._find(tuple(text.split("\0")))
        return self._place(text) if kind == "str" else Path(self._place(text))


def _create_function(code: CodeType, module: ModuleType, cells: tuple[CellType, ...]) -> FunctionType:
    return FunctionType(code, vars(module), closure=cells)


def _state_of(function: FunctionType) -> tuple[dict[str, Any], dict[int, Any]]:
    """Returns the attributes of a function, and the contents of its cells."""
    contents = {}
    for index, cell in enumerate(function.__closure__ or ()):
        with contextlib.suppress(ValueError):  # it is empty
            contents[index] = cell.cell_contents
    return {name: getattr(function, name) for name in _FUNCTION_ATTRIBUTES}, contents


def _fill_function(function: Any, state: tuple[dict[str, Any], dict[int, Any]]) -> None:
    attributes, contents = state
    for name, value in attributes.items():
        setattr(function, name, value)
    for index, value in contents.items():
        function.__closure__[index].cell_contents = value


def _register_hooks(tensor: Any, hooks: list[Callable[..., Any]]) -> None:
    for hook in hooks:
        tensor.register_hook(hook)


def _cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _create_object(kind: Any) -> Any:
    return dict.__new__(kind) if issubclass(kind, dict) else object.__new__(kind)


def _same(value: Any) -> Any:
    return value
