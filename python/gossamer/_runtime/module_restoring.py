"""Imports the user's own modules in a new interpreter, and gives them the values that the script has.

The imports come first, in the script's order, because they change each other's variables. A variable that
then has the script's value is left alone. So an unchanged module works as after any import, with its views,
and with whatever it has registered in a library.
"""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import io
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import Any

from . import rng
from .module_pickling import (
    BASES,
    CACHED_FUNCTION,
    CALL,
    DEFINITION,
    OVERLOADS,
    Address,
    ModuleUnpickler,
    can_fill,
    child_of,
    copy_function,
    fill_from,
    name_in_library,
    resolve,
)
from .module_state import ModuleObjects, ModuleState, Unsent, Variable, variables_of

_MISSING = object()


class StateImporter(importlib.abc.MetaPathFinder):
    """Restores the modules of ``import_all()``, and any other one once the run has imported it.

    Args:
        modules: In the order in which their imports have ended.
        place: Returns where this machine has the file or directory of an absolute path.
    """

    def __init__(self, modules: Mapping[str, ModuleState], place: Callable[[str], str]) -> None:
        self._modules, self._place = modules, place
        self._objects = ModuleObjects(modules.keys())
        # Those that `sitecustomize` has imported belong to the interpreter, and stay as they are.
        self._preloaded = frozenset(modules.keys() & sys.modules.keys())
        self._restored = set(self._preloaded)
        self._depth = 0  # of the imports in progress
        self._awaits_imports = False  # without which some values cannot be unpickled

    def import_all(self, names: Sequence[str]) -> None:
        """Warns of a module that cannot be imported, because the run may not use it."""
        failures = self._try_imports(names)
        while failures:  # they may need what the script has set in the others, or close a cycle
            previous, failures = failures, self._try_imports(failures)
            if len(failures) == len(previous):
                break
        if failures:
            self._restore_all(awaits_imports=False)
        for name, error in failures.items():
            warnings.warn(f"a run could not import your module {name}: {error}", stacklevel=1)

    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if name not in self._modules:
            return None
        if self._modules[name].is_loading:
            raise ImportError(
                f"a run needs your module {name}, but importing that starts the runs; start them from a "
                "function that the main script calls"
            )
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None)
        # The script may have loaded it by its path.
        spec = spec or importlib.util.spec_from_file_location(name, self._place(self._modules[name].file))
        if spec and spec.loader:
            spec.loader = _WrappingLoader(spec.loader, self._execute)
        return spec

    def loads(self, pickled: bytes) -> Any:
        """Returns a value that ``ModulePickler`` has stored, and imports the modules that it refers to."""
        return ModuleUnpickler(io.BytesIO(pickled), self._find, self._place).load()

    def _try_imports(self, names: Iterable[str]) -> dict[str, str]:
        """Returns the errors by module. It restores all modules again, since an import may change any."""
        failures = {}
        self._depth += 1
        for name in names:
            try:
                importlib.import_module(name)
            except (Exception, SystemExit) as error:
                failures[name] = f"{type(error).__name__}: {error}"
        self._depth -= 1
        self._restore_all(awaits_imports=bool(failures))
        return failures

    def _restore_all(self, awaits_imports: bool) -> None:
        self._awaits_imports = awaits_imports
        self._objects = ModuleObjects(self._modules.keys())
        self._restored = set(self._preloaded)
        self._restore_new_modules()

    def _execute(self, run_module: Callable[[], None]) -> None:
        # The script has imported it long before. A module that sets a seed would now make the peers alike.
        with rng.preserved():
            self._depth += 1
            try:
                run_module()
            finally:
                self._depth -= 1
        if self._depth == 0:
            self._restore_new_modules()

    def _restore_new_modules(self) -> None:
        for name in self._modules:
            if name in sys.modules and name not in self._restored:
                self._restored.add(name)
                self._restore(name)

    def _find(self, address: Address) -> Any:
        importlib.import_module(address[0])
        objects = self._objects.objects
        return objects[address] if address in objects else resolve(address)

    def _restore(self, name: str) -> None:
        variables = self._modules[name].variables
        kept = {variable.address for variable in variables}
        for address, value in reversed(list(variables_of(sys.modules[name], (name,)))):
            if type(value) is CACHED_FUNCTION and (*address, CALL) not in kept:
                value.cache_clear()  # the import has filled it before the script's values arrived
            if address not in kept and not isinstance(value, ModuleType):
                owner = resolve(address[:-1])
                if isinstance(owner, type | ModuleType) and address[-1] not in (BASES, DEFINITION):
                    delattr(owner, address[-1])
        for variable in variables:
            self._restore_variable(variable)

    def _restore_variable(self, variable: Variable) -> None:
        try:
            owner, name = resolve(variable.address[:-1]), variable.address[-1]
        except LookupError:  # the variable that holds it follows, and refers to this address
            self._objects.add(variable.address, self._load(variable), {})
            return
        if type(owner) is Unsent:
            return
        try:
            value = child_of(owner, name)
        except LookupError:
            value = _MISSING
        digest, parts = self._objects.survey(value)
        if digest is None or digest != variable.digest:
            if name == DEFINITION:
                raise RuntimeError(
                    f"the class {'.'.join(variable.address[:-1])} has other values in a new process, because "
                    "its body reads a variable that the script had changed; pass that value when you use it"
                )
            wanted = self._load(variable)
            if type(wanted) is Unsent and self._awaits_imports:
                return
            if wanted is value and type(value) is FunctionType:  # only its name could be pickled
                wanted = Unsent(variable.address, "the script has decorated it; do that in its module")
            value = self._replace(owner, variable, value, wanted)
            _, parts = self._objects.survey(value)
        self._objects.add(variable.address, value, {} if variable.pickled is None else parts)

    def _replace(self, owner: Any, variable: Variable, imported: Any, value: Any) -> Any:
        """Returns the object that the variable has afterwards."""
        name = variable.address[-1]
        if name == OVERLOADS:
            for kind, function in value.items():
                owner.register(kind, function)
            return value
        # Changing the object reaches all that hold it, unless it is the value of another variable too.
        are_new = not {id(imported), id(value)} & self._objects.addresses.keys()
        if are_new and type(imported) is type(value):
            if type(value) is FunctionType and copy_function(imported, value):
                return imported
            if can_fill(value) and not variable.holds_itself and not name_in_library(imported, self._modules):
                fill_from(imported, value)
                return imported
        if isinstance(owner, type | ModuleType):
            setattr(owner, name, value)
        elif name == "__wrapped__" and imported is not _MISSING:  # the decorator keeps it in a closure
            raise RuntimeError(
                f"{owner.__qualname__} has changed since the script imported it; restart Python"
            )
        return value

    def _load(self, variable: Variable) -> Any:
        if variable.pickled is None:
            return Unsent(variable.address, variable.reason)
        try:
            return self.loads(variable.pickled)
        except Exception as error:  # the run may never use it
            return Unsent(variable.address, f"unpickling it has failed ({type(error).__name__}: {error})")


class _WrappingLoader(importlib.abc.Loader):
    def __init__(self, loader: Any, execute: Callable[[Callable[[], None]], None]) -> None:
        self._loader, self._execute = loader, execute

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = module.__spec__.loader = self._loader  # type: ignore[union-attr]
        self._execute(lambda: self._loader.exec_module(module))
