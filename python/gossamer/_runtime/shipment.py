"""Gives a new interpreter what a fork inherits: a value, the user's own modules, and PyTorch's settings."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import io
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from .module_pickling import ModulePickler
from .module_restoring import StateImporter
from .module_state import ModuleObjects, ModuleState, Variable
from .own_modules import Needs, importable_names, loaded_modules, own_locations, sources_in, top_level

_LARGE_BYTES = 1 << 20
_CUDNN_FLAGS = "allow_tf32", "benchmark", "deterministic", "enabled"


@dataclasses.dataclass
class Shipment:
    """A pickled value with its surroundings."""

    pickled: bytes  # the value, and the calls that restore PyTorch's settings
    modules: dict[str, ModuleState]
    imports: list[str]  # the modules that the value and the main script lead to
    arguments: list[str]  # sys.argv
    package: str | None  # of the main script, for its relative imports

    def unpack(self, place: Callable[[str], str] = str) -> Any:
        """Returns the value, in the new interpreter. ``place`` says where an absolute path is there."""
        sys.argv = self.arguments
        sys.modules["__main__"].__package__ = self.package
        importer = StateImporter(self.modules, place)
        sys.meta_path.insert(0, importer)
        importer.import_all(self.imports)
        value, settings = importer.loads(self.pickled)
        for apply_setting in settings:
            apply_setting()
        return value


class Packer:
    """Packs values, during a time in which the modules do not change.

    Args:
        with_state: Whether the values contain code of the user's. Otherwise they travel alone.

    Attributes:
        locations: The files and directories of each name that has been looked up, if it is the user's own.
    """

    def __init__(self, with_state: bool = True) -> None:
        self._with_state = with_state
        self.locations: dict[str, list[Path]] = {
            name: own_locations(name) for name in set(map(top_level, list(sys.modules)))
        }
        modules = loaded_modules(name for name, paths in self.locations.items() if paths and with_state)
        self._objects = ModuleObjects(modules.keys())
        self._needs: dict[str, Needs] = collections.defaultdict(Needs)  # of each package
        self._has_read_sources: set[str] = set()
        self._modules = {
            name: ModuleState(
                str(module.__file__),
                getattr(module.__spec__, "_initializing", False),
                self._objects.describe(module, self._needs[top_level(name)]),
            )
            for name, module in modules.items()
        }
        self._of_main = {top_level(name) for name in _modules_of_main() if name in modules}

    def pack(self, value: Any) -> tuple[Shipment, Needs]:
        """Raises whatever pickling the value raises."""
        file = io.BytesIO()
        pickler = ModulePickler(file, self._objects.modules, self._objects.addresses)
        pickler.renews_locks = False
        pickler.dump((value, _torch_settings() if self._with_state else []))
        needs = self._follow(pickler.needs)
        modules = dict(self._modules)
        for name, module in modules.items():
            if top_level(name) not in needs.modules and not needs.computes_imports:
                modules[name] = dataclasses.replace(
                    module, variables=list(map(_without_large_value, module.variables))
                )
        # The script may have imported a module only for its effect on others, as to register a model.
        imported = needs.modules | self._follow(Needs(set(self._of_main))).modules
        imports = [name for name in modules if top_level(name) in imported and not modules[name].is_loading]
        package = getattr(sys.modules["__main__"], "__package__", None)
        return Shipment(file.getvalue(), modules, imports, list(sys.argv), package), needs

    def _follow(self, needs: Needs) -> Needs:
        """Adds the references and imports of all own modules that these lead to."""
        loaded = set(map(top_level, self._modules))
        visited: set[str] = set()
        while pending := (needs.modules | (needs.words & loaded)) - visited:
            visited |= pending
            needs.modules |= pending
            for name in pending:
                needs.add(self._needs_of_package(name))
        if needs.computes_imports:
            for name in importable_names() - self.locations.keys():
                self.locations[name] = own_locations(name)
        return needs

    def _needs_of_package(self, name: str) -> Needs:
        if name not in self._has_read_sources:
            self._has_read_sources.add(name)
            if name not in self.locations:
                self.locations[name] = own_locations(name)
            for file in sources_in(self.locations[name]):
                self._needs[name].add_source(file)
        return self._needs[name]


def _modules_of_main() -> Iterator[str]:
    """Yields the modules that the variables of the main script are, or come from."""
    for value in list(vars(sys.modules["__main__"]).values()):
        kind = type(value)
        if issubclass(kind, ModuleType):
            yield value.__name__
        else:
            yield value.__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__


def _without_large_value(variable: Variable) -> Variable:
    if len(variable.pickled or b"") <= _LARGE_BYTES:
        return variable
    reason = "it is large, and no code of the run names its module; import that inside the training function"
    return dataclasses.replace(variable, pickled=None, reason=reason)


def _torch_settings() -> list[Callable[[], Any]]:
    """Returns the calls that restore those of PyTorch's global settings that change results."""
    torch = sys.modules.get("torch")
    if torch is None:
        return []
    calls: list[Callable[[], Any]] = [functools.partial(torch.set_default_dtype, torch.get_default_dtype())]
    if (device := torch.get_default_device()).type != "cpu":
        calls.append(functools.partial(torch.set_default_device, device))
    if torch.are_deterministic_algorithms_enabled():
        warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
        calls.append(functools.partial(torch.use_deterministic_algorithms, True, warn_only=warn_only))
    # The getters of the precision raise after a script has set `fp32_precision`, their successor.
    with contextlib.suppress(RuntimeError):
        if (precision := torch.get_float32_matmul_precision()) != "highest":
            calls.append(functools.partial(torch.set_float32_matmul_precision, precision))
    for name in _CUDNN_FLAGS:
        with contextlib.suppress(RuntimeError):
            calls.append(functools.partial(_set_cudnn_flag, name, getattr(torch.backends.cudnn, name)))
    return calls


def _set_cudnn_flag(name: str, value: bool) -> None:
    cudnn = sys.modules["torch"].backends.cudnn
    if getattr(cudnn, name) != value:
        setattr(cudnn, name, value)
