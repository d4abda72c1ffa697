"""What ``simulate()`` and ``launch()`` have in common: their arguments, and how they return results."""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import inspect
import json
import numbers
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar

from .._core import ErrorCode, config_keys
from .._runtime.errors import ConfigError, Error
from .._runtime.peer import StrPath
from .._runtime.validate import to_plain
from .results import LABELS_FILE, Results, has_records, read_run, without_run
from .task import Task

_DEFAULT_SEED = 1  # that of the config key `seed`
_DEFAULT_PEERS = 4
_MAX_LABEL_LENGTH = 80

# A launched function that names its own output directory leaves this link to it in the temporary one.
OWN_OUT_LINK = "own-out"


class Run:
    """The validated arguments of one call. ``simulate()`` describes them.

    Args:
        conditions: The network and the faults, which become labels.

    Attributes:
        name: That of the function.
        seed: Seeds the peers' generators.
        settings: The config keys that override those of the function.
        graph_seed: In a run of a sweep, the seed for a random graph that has none.
    """

    graph_seed: ClassVar[int | None] = None

    def __init__(
        self,
        function: Callable[..., Any] | Task,
        peers: int | None,
        params: Mapping[str, Any] | None,
        seed: int | None,
        config: StrPath | None,
        out: StrPath | None,
        force: bool,
        settings: Mapping[str, Any],
        conditions: Mapping[str, Any],
    ) -> None:
        from .._runtime.topology import size_of  # imports NumPy, which the `gossamer` command does not need

        if isinstance(function, Task):
            _reject_short_trainer_keys(settings)
        elif not callable(function):
            raise ConfigError(
                f"expected a training function or a Task, got {function!r:.80}; to train the built-in model "
                "of a config file, use `gossamer simulate FILE` or `gossamer run FILE`"
            )
        self.settings: dict[str, Any] = to_plain(settings)
        stated = self.settings.get("topology.peers") or size_of(self.settings.get("topology"))
        if peers is None and not stated and isinstance(function, Task):
            peers = function.peers
        self.peers = _count_peers(peers, stated)
        if seed is not None and not (isinstance(seed, numbers.Integral) and 0 <= seed < 2**63):
            raise ConfigError(f"seed must be a non-negative integer, got {seed!r}")
        if out is not None:
            reject_unfinished_run(out, is_task=isinstance(function, Task))
        self.function = function
        self.params = dict(params or {})
        self.name: str = getattr(function, "__name__", type(function).__name__)
        self.config = config
        self.force = force
        self.out = out
        self._graph_seed = Run.graph_seed  # a new interpreter would not inherit it
        self._labels = _label_run({**conditions, "config": config}, self.params, self.settings)
        self.seed = _DEFAULT_SEED
        if seed is not None:
            self.seed = self.settings["seed"] = self._labels["seed"] = int(seed)

    def override(
        self, config: StrPath | None, settings: dict[str, Any], is_temporary: bool
    ) -> tuple[StrPath | None, dict[str, Any]]:
        """Takes the config file and the settings of ``join()``, and returns those to use.

        A run whose output directory ``is_temporary`` does not spend time on saving its models.
        """
        overrides = dict(self.settings)
        if is_temporary:
            overrides["report.save_models"] = False
        if self.config is not None:
            config, settings = self.config, {"topology": None, "compression": "auto"}
        replaced = tuple(f"{key}." for key in overrides)
        kept = {key: value for key, value in settings.items() if not f"{key}.".startswith(replaced)}
        if self._graph_seed is None:
            return config, kept | overrides
        from .graph_seed import with_seed  # imports NumPy

        return config, with_seed(config, kept | overrides, self.peers, self._graph_seed)

    def hidden_variables(self) -> list[str]:
        """Returns the environment variables of the caller's launcher, and those that override a setting."""
        hidden = ["RUN", "OUT", "FORCE", *(key.upper().replace(".", "_") for key in self.settings)]
        prefixes = tuple(f"GOSSAMER_{name}_" for name in hidden)
        return [name for name in os.environ if f"{name}_".startswith(prefixes)]

    def collect(self, train: Callable[[Path], Mapping[int, Any]]) -> Results:
        """Calls ``train`` with the output directory. It returns the function's values by rank."""
        with directory_or_temporary(self.out) as path:
            directory = Path(path).absolute()
            try:
                values = train(directory)
            except Error as error:
                directory = _follow_link(directory)
                if error.code == ErrorCode.DIVERGED and has_records(directory):
                    error.results = self._read(directory, {})
                raise
            directory = _follow_link(directory)
            if (directory / "summary.json").exists() or has_records(directory):
                return self._read(directory, values)
        return without_run(values).assign(run=self.name, **self._labels)

    def _read(self, directory: Path, values: Mapping[int, Any]) -> Results:
        (directory / LABELS_FILE).write_text(json.dumps(self._labels))
        return read_run(directory, self.name if self.out is None else directory.name, values)

    def misplaced_parameters(self, error: BaseException) -> str:
        """Returns a remedy if a setting that may have caused ``error`` is a parameter of the function."""
        if not isinstance(error, ConfigError | TypeError) or isinstance(self.function, Task):
            return ""
        try:
            parameters = inspect.signature(self.function).parameters
        except ValueError:  # built-in functions have no signature
            return ""
        names = self.settings.keys() & parameters.keys()
        if not names:
            return ""
        name = min(names)
        return f"; to pass {name} to the function, use params={{{name!r}: ...}}"


def _follow_link(directory: Path) -> Path:
    """Returns where the results of a run that was offered ``directory`` are."""
    link = directory / OWN_OUT_LINK
    return link.readlink() if link.is_symlink() else directory


def directory_or_temporary(out: StrPath | None) -> contextlib.AbstractContextManager[StrPath]:
    """Provides ``out``, or else a directory that is removed afterwards."""
    if out is None:
        return tempfile.TemporaryDirectory()
    return contextlib.nullcontext(out)


def import_generators() -> ModuleType | None:
    """Imports the libraries whose generators a run seeds. Returns PyTorch, if it is installed.

    If the function were the first to import one of them, its generator would not be seeded.
    """
    importlib.import_module("numpy.random")
    return importlib.import_module("torch") if importlib.util.find_spec("torch") else None


def shows_progress(progress: bool | None) -> bool:
    """Resolves the argument ``progress``, which by default is true in terminals and notebooks."""
    if progress is None:
        return sys.stderr.isatty() or "ipykernel" in sys.modules
    return progress


def reject_unfinished_run(out: StrPath, is_task: bool = False) -> None:
    """Raises ConfigError if ``out`` has checkpoints, but not the summary that a run writes at its end.

    ``join()`` would resume that run, and steps with other arguments would get this call's labels.
    """
    checkpoints = Path(out, "checkpoints")
    if any(checkpoints.glob("*/manifest*.json")) and not Path(out, "summary.json").exists():
        remedy = (
            "to continue that run, choose another `out`, and let the function call "
            f"gossip.resume({str(checkpoints)!r})"
        )
        if is_task:
            remedy = f"to start from its weights in another `out`, set trainer.start_from: {checkpoints}"
        raise ConfigError(
            f"{out} has the checkpoints of an unfinished run; choose another directory, or remove them\n"
            f"{remedy}"
        )


def _reject_short_trainer_keys(names: Iterable[str]) -> None:
    """``sweep()`` accepts ``steps`` for ``trainer.steps``, so users try that here too."""
    keys = config_keys()
    top_level = {key.partition(".")[0] for key in keys}
    for name in names:
        meant = [key for key in keys if key.startswith("trainer.") and key.endswith(f".{name}")]
        if meant and name not in top_level:
            raise ConfigError(f"{name}: this key belongs in a section; use **{{{meant[0]!r}: ...}}")


def _count_peers(peers: int | None, size: int | None) -> int:
    """Returns the number of peers, from the argument ``peers`` and the ``size`` that the topology states."""
    if peers is None:
        peers = size or _DEFAULT_PEERS
    if not isinstance(peers, numbers.Integral) or peers < 1:
        raise ConfigError(f"peers must be a positive integer, got {peers!r}")
    if size not in (None, peers):
        raise ConfigError(f"the topology has {size} nodes, but the run has {peers} peers; omit `peers`")
    return int(peers)


def _label_run(files: dict[str, Any], params: dict[str, Any], settings: dict[str, Any]) -> dict[str, Any]:
    """Returns the labels that tell a run from those with other arguments."""
    from .._runtime.topology import topology_label

    labels = _labels(files | params | settings)
    if settings.get("topology") is not None:  # the run's summary has one name for all custom graphs
        labels["topology"] = topology_label(settings["topology"])
    algorithm = settings.get("algorithm")
    if algorithm == "custom" or callable(algorithm):  # the summary has the name of the rule
        del labels["algorithm"]
    return labels


def _labels(arguments: dict[str, Any]) -> dict[str, Any]:
    """Describes each argument with a scalar. The run's summary already names a graph or codec."""
    labels: dict[str, Any] = {}
    for name, value in arguments.items():
        if isinstance(value, str | bool):
            labels[name] = value
        elif isinstance(value, numbers.Integral):
            labels[name] = int(value)
        elif isinstance(value, numbers.Real):
            labels[name] = float(value)
        elif value is not None and name not in ("topology", "compression"):
            text = str(getattr(value, "__name__", value))
            is_readable = isinstance(value, os.PathLike | Mapping) or len(text) <= _MAX_LABEL_LENGTH
            labels[name] = text if is_readable else type(value).__name__
    return labels
