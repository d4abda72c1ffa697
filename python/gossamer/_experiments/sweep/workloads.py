"""What a sweep can train: the built-in models, a PyTorch task, a Python function, or a command."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import json
import math
import os
import re
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy

from ..._core import ErrorCode, Network, TrialConfig, parse_yaml
from ..._core import check_values as native_check_values
from ..._runtime.errors import ConfigError, Error
from ..._runtime.launch import prepare_to_fork
from ..._runtime.topology import Topology, size_of
from ..._runtime.validate import load_network
from ..graph_seed import is_seeded, redrawn
from ..launch import launch
from ..run import import_generators
from ..simulate import simulate
from ..task import Task
from ..task_run import check_task_settings
from ..task_topology import ANY_GRAPH, PartitionGraphs
from ..variables import config_variables
from .fingerprint import (
    UnknownCodeError,
    check_loaded_sources,
    fingerprint,
    listed_paths,
    named_files,
    runtime,
)
from .grid import PARAMETER, SIMULATOR_KEYS, Cell, Keys, Settings, has_peers, substitute
from .runner import Outcome, Runner, Trial
from .training import (
    repeat,
    run_function,
    run_processes,
    run_task,
    simulate_trainer,
    to_sets,
)

# The random streams of a run. All but the last have their seeds in the config section `seeds`.
STREAMS = ("split", "partition", "model", "batches", "exchange", "network", "graph")

_DATA_FILE_KEYS = ("file", "test_file", "images", "labels", "test_images", "test_labels")
_PROBE_ROUNDS = 24  # a multiple of the periods of most schedules
_VARIABLE_PROBE_STEPS = 1440


@dataclasses.dataclass(frozen=True)
class Budget:
    """The length of each run. Zero means no limit."""

    steps: int = 0
    bytes: float = 0
    seconds: float = 0


@dataclasses.dataclass(frozen=True)
class Shortening:
    """How a tuning trial differs from a reported run."""

    steps: int = 0  # an upper limit, unless it is 0
    divisor: int = 1
    min_steps: int = 1
    validation: float = 0

    def apply(self, steps: int) -> int:
        """Returns the steps of a tuning trial, given those of a reported run. 0 means no limit."""
        if self.steps:
            steps = min(steps, self.steps) if steps else self.steps
        return max(steps // self.divisor, min(self.min_steps, steps))


@dataclasses.dataclass
class SweepOptions:
    """What all cells of a sweep share."""

    base: str
    budget: Budget
    vary: Collection[str]  # the streams that take the cell's seed
    depends: Sequence[Any] | None


class Workload:
    """Turns cells into trials."""

    built_in = False
    simulated = True
    task: Task | None = None  # for the built-in trainer
    parameters: Collection[str] = ()

    def __init__(self, options: SweepOptions) -> None:
        self.options = options
        self.warnings: list[str] = []
        self.setting_warnings: dict[str, None] = {}  # an ordered set; unlike `warnings`, not about the cache
        self._runtime = runtime()
        self._unique = uuid.uuid4().hex
        self._graphs: PartitionGraphs | None = None

    @functools.cached_property
    def keys(self) -> Keys:
        return Keys(self.parameters, self.built_in)

    def rejection(self, cell: Cell) -> str:
        """Returns why the settings are incompatible, or an empty string. Raises if a value is invalid."""
        if not self.simulated:
            _reject_simulated_conditions(cell)
        cell.check_peers()
        try:
            self._check(self._config(cell))
        except Error as error:
            check_values(cell)
            if error.code == ErrorCode.NOT_FOUND:
                raise
            return str(error)
        return ""

    def period(self, cell: Cell) -> int:
        """Returns the steps until the first exchange and any first global average."""
        config = self._config(cell)
        return config.local_steps * max(1, config.average_every)

    def processes(self, cell: Cell) -> int:
        return 1

    def check_shortening(self) -> None:
        """Raises if trials cannot be shortened."""

    def probe(self, cell: Cell) -> Trial | None:
        """Returns a trial that measures the time and traffic of a step, if the budget needs them."""
        return None

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        """Returns the trial of an accepted cell, given the outcome of its ``probe()``."""
        raise NotImplementedError

    def _check(self, config: TrialConfig) -> None:
        config.check()

    def _config(self, cell: Cell, shortening: Shortening | None = None) -> TrialConfig:
        """Does not apply ``shortening``, but a graph may depend on the training samples that it leaves."""
        settings = cell.settings()
        function = settings.get("topology")
        if self.task is None or not callable(function):
            return self._load(cell)
        config = self._load(cell)
        if shortening:
            config.hold_out(shortening.validation)
        self._graphs = self._graphs or PartitionGraphs(self.task)
        graph = self._graphs.compute(function, config.task_config(), settings)
        return self._load(cell, graph)

    def _load(self, cell: Cell, graph: Any = ANY_GRAPH) -> TrialConfig:
        """For a task, ``graph`` takes the place of a topology function."""
        stand_ins = {"topology": graph, "algorithm": "custom"} if self.task else {}

        def without_functions(layer: Settings) -> Settings:
            plain: Settings = {}
            for key, value in layer.items():
                is_replaced = callable(value) and key in stand_ins
                plain |= self.keys.assign(key, stand_ins[key], key) if is_replaced else {key: value}
            return plain

        settings = without_functions(cell.settings())
        layers = [(origin, to_sets(without_functions(layer))) for origin, layer in cell.layers()]
        task_layers = []
        if self.task is not None:
            check_task_settings(self.task, settings)
            task_layers = [("task", [("trainer.task", "pytorch")])]
            if self.task.peers:
                task_layers.append(("task", [("topology.peers", str(self.task.peers))]))
        load = functools.partial(TrialConfig.load, self.options.base)
        if "topology" in settings and not has_peers(settings["topology"]):
            peers = (
                settings.get("topology.peers") or load(task_layers, not self.built_in, self.simulated).peers
            )
            layers.append(("peers", [("topology.peers", json.dumps(peers))]))
        config = load(task_layers + layers, not self.built_in, self.simulated)
        if self.task is not None and config.unused_warning:
            self.setting_warnings[config.unused_warning] = None
        for stream in self.options.vary:
            is_set = (
                is_seeded(self.options.base, settings) if stream == "graph" else f"seeds.{stream}" in settings
            )
            if not is_set:
                config.set_seed(stream, cell.seed)
        if self.built_in and self.options.budget != Budget():
            config.steps, config.seconds = self.options.budget.steps or config.steps, 0
        return config

    def _check_budget(self, remedy: str) -> None:
        if self.options.budget.steps and "steps" not in self.parameters:
            raise ConfigError(f"budget: your code decides how long it trains; to pass it the steps, {remedy}")

    def _user_key(self, cell: Cell, shortening: Shortening | None, *parts: Any) -> tuple[str, bool]:
        """Returns the key of a trial of the user's code, and whether earlier results can be reused."""
        return self._code_key([label_of_trial(cell), repr(cell.tuned), repr(shortening)], parts)

    @functools.cached_property
    def _task_key(self) -> tuple[str, bool]:
        """The same for the task, whose data is hashed only once."""
        return self._code_key([], (self.task,))

    @functools.cached_property
    def _depends_key(self) -> str:
        check_loaded_sources(self._depends_paths)
        return fingerprint([self.options.depends or [], [(str(path), path) for path in self._depends_paths]])

    @functools.cached_property
    def _depends_paths(self) -> list[Path]:
        return listed_paths(self.options.depends)

    def _code_key(self, names: list[str], parts: tuple[Any, ...]) -> tuple[str, bool]:
        """``names`` tell the keys of this sweep apart if ``parts`` cannot be hashed."""
        try:
            key = fingerprint([self._runtime, self._depends_key, parts])
            reason = "the sweep does not state what else the code `depends` on (an empty list for nothing)"
            if self.options.depends is not None:
                return key, True
        except UnknownCodeError as error:
            key = fingerprint([self._unique, *names])
            reason = str(error)
        warning = f"results of earlier sweeps are not reused, because {reason}"
        if warning not in self.warnings:
            self.warnings.append(warning)
        return key, False


class SimulatedTrainer(Workload):
    """The built-in trainer in the simulator."""

    built_in = True

    def __init__(self, options: SweepOptions, points: int, task: Task | None) -> None:
        super().__init__(options)
        self.task = task
        self._points = points

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        config, settings = self._config(cell, shortening), cell.settings()
        budget = self.options.budget
        if budget.seconds and config.supports_time_limit:  # each peer takes as many steps as it can
            config.steps, config.seconds = budget.steps, budget.seconds
            budget = dataclasses.replace(budget, seconds=0)
        if probe and probe.error:
            return Trial(label_of_trial(cell), fingerprint(probe.error), functools.partial(repeat, probe))
        if probe:
            config.steps = steps_within(budget, probe.rows[:-1], config.local_steps, config.exact_steps)
        if not shortening:
            return self._simulation(label_of_trial(cell), config, settings, self._points, keep=True)
        shorten(config, shortening)
        if not config.depends_on_timing and not settings.get("faults"):
            settings = {}  # the network cannot change the score, so one search serves all networks
        return self._simulation(label_of_trial(cell), config, settings, 1)

    def probe(self, cell: Cell) -> Trial | None:
        config, settings, budget = self._config(cell), cell.settings(), self.options.budget
        if not budget.bytes and (not budget.seconds or config.supports_time_limit):
            return None
        config.make_probe()
        is_random = bool(settings.get("faults")) or read_network(settings).random
        if is_random:
            for stream in ("network", "graph"):
                config.set_seed(stream, cell.seed if stream in self.options.vary else 1)
        varies = is_random or config.local_steps > 1 or config.average_every or config.ratio_warmup
        config.steps = 3 * _PROBE_ROUNDS * config.local_steps
        if varies:
            config.steps = max(config.steps, _VARIABLE_PROBE_STEPS)
        exact_steps = config.exact_steps
        config.steps += exact_steps
        points = config.steps if varies or exact_steps else 3
        return self._simulation(f"timing {cell}", config, settings, points, evaluate=False)

    def _simulation(
        self,
        label: str,
        config: TrialConfig,
        settings: Settings,
        points: int,
        evaluate: bool = True,
        keep: bool = False,
    ) -> Trial:
        conditions = [settings.get(key) for key in SIMULATOR_KEYS]
        text, data = _describe(config)
        files = named_files([data, conditions])
        key = fingerprint([self._runtime, text, conditions, files, points, evaluate, keep])
        contents = fingerprint(named_files(data))
        work = functools.partial(
            simulate_trainer, self.task, text, data, contents, conditions, points, evaluate, keep
        )
        if self.task is None:
            return Trial(label, key, work, files, lambda: config.with_data(contents))
        task_key, reuse = self._task_key
        key, files = fingerprint([key, task_key]), files + self._depends_paths
        return Trial(label, key, work, files, import_torch, reuse, uses_torch=True)


class LaunchedTask(Workload):
    """A PyTorch task in ``launch()``."""

    built_in = True
    simulated = False

    def __init__(self, options: SweepOptions, task: Task) -> None:
        super().__init__(options)
        self.task: Task = task

    def processes(self, cell: Cell) -> int:
        return self._config(cell).peers

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        config = self._config(cell, shortening)
        if shortening:
            shorten(config, shortening)
        text = config.to_yaml()
        task_key, reuse = self._task_key
        key = fingerprint([task_key, "run", text])
        work = functools.partial(run_task, launch, self.task, text, config.peers, {}, 0)
        return Trial(
            label_of_trial(cell), key, work, self._depends_paths, import_torch, reuse, uses_torch=True
        )


class Processes(Workload):
    """Real processes, started by ``gossamer run``: the built-in trainer, or the user's command."""

    simulated = False

    def __init__(self, options: SweepOptions, command: Sequence[str], grid: Mapping[str, Any]) -> None:
        super().__init__(options)
        self.built_in = not command
        self._command = command
        self._placeholders = {name for word in command for name in re.findall(r"\{([\w.-]+)\}", word)}
        self._placeholders.discard("seed")
        # A placeholder for a config key or for named variants only receives the label.
        keys = Keys((), built_in=False)
        named = {name for name, values in grid.items() if isinstance(values, Mapping) and "key" not in values}
        self._config_keys: dict[str, str] = {}  # by placeholder
        for name in self._placeholders:
            key = keys.find(name)
            if key:
                self._config_keys[name] = key
        self.parameters = self._placeholders - named - set(self._config_keys)
        if command:
            self._check_budget("add the placeholder {steps} to the command")

    def processes(self, cell: Cell) -> int:
        return self._config(cell).peers

    def check_shortening(self) -> None:
        if self._command and "steps" not in self.parameters:
            raise ConfigError("tune: `steps` and `halving` need the placeholder {steps} in the command")

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        config = self._config(cell)
        if self.built_in:
            if shortening:
                shorten(config, shortening)
            text, data = _describe(config)
            files = named_files(data)
            key = fingerprint([self._runtime, "run", text, files])
            reuse = True
            words = []
        else:
            settings = cell.settings()
            values = {name: settings[key] for name, key in self._config_keys.items() if key in settings}
            values |= cell.labels | _arguments(cell, self.options.budget, shortening) | {"seed": cell.seed}
            unknown = self._placeholders - set(values)
            if unknown:
                raise ConfigError(
                    f"command: nothing sets {{{min(unknown)}}} for {cell}; add it to `grid` or `tune`"
                )
            words = [substitute(word, values) for word in self._command]
            text, data = _describe(config)
            key, reuse = self._user_key(cell, shortening, words, cell.seed, text, named_files(words))
            # A program with an absolute path, such as the interpreter, belongs to its machine.
            files = named_files(words[os.path.isabs(words[0]) :]) + self._depends_paths
        return Trial(
            label_of_trial(cell), key, functools.partial(run_processes, text, data, words), files, reuse=reuse
        )


class Function(Workload):
    """A Python function, in ``simulate()`` or in ``launch()``."""

    def __init__(self, options: SweepOptions, function: Callable[..., Any], simulated: bool) -> None:
        super().__init__(options)
        self.simulated = simulated
        self._function, self._signature = function, inspect.signature(function)
        self._defaults = {
            name: parameter.default
            for name, parameter in self._signature.parameters.items()
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        }
        self.parameters = set(self._defaults) - {"seed", "peers"}
        self._check_budget("add a parameter `steps` to the function")

    def rejection(self, cell: Cell) -> str:
        # The function's own arguments to join() are not known yet, so the run itself checks the combination.
        check_values(cell)
        cell.check_peers()
        if not self.simulated:
            _reject_simulated_conditions(cell)
        return ""

    def processes(self, cell: Cell) -> int:
        if self.simulated:
            return 1
        peers, _ = self._settings_for(cell)
        return peers

    def period(self, cell: Cell) -> int:
        settings = cell.settings()
        local_steps = settings.get("synchronization.local_steps", 1)
        average_every = settings.get("synchronization.average_every") or 1
        return local_steps * average_every

    def check_shortening(self) -> None:
        if "steps" not in self.parameters:
            raise ConfigError("tune: `steps` and `halving` need a parameter `steps` in the function")

    def _settings_for(self, cell: Cell) -> tuple[int, Settings]:
        """Returns the number of peers, and the other settings to pass to ``simulate()`` or ``launch()``."""
        settings = {key: value for key, value in cell.settings().items() if not key.startswith(PARAMETER)}
        settings.setdefault("report.save_models", False)  # the averaged model is still saved
        settings.setdefault("report.interval_steps", 1)  # a longer one would average logged values

        peers = settings.pop("topology.peers", None)
        peers = peers or size_of(settings.get("topology"))
        if peers is None:
            raise ConfigError(f"the number of peers is not known for {cell}; set `peers`")
        return peers, settings

    def _arguments_for(self, cell: Cell, shortening: Shortening | None, peers: int) -> dict[str, Any]:
        """Returns the function's keyword arguments. Raises ConfigError if it cannot be called with them."""
        arguments = _arguments(cell, self.options.budget, shortening, self._defaults.get("steps"))
        for name, value in arguments.items():
            if isinstance(value, Topology):  # the function may use it for more than join()
                arguments[name] = redrawn(value, cell.seed)
        if "seed" in self._defaults:
            arguments["seed"] = cell.seed
        if "peers" in self._defaults:
            arguments["peers"] = peers
        try:
            self._signature.bind(**arguments)
        except TypeError as error:
            raise ConfigError(f"cannot call the function for {cell}: {error}; set it in the sweep") from None
        return arguments

    def trial(self, cell: Cell, shortening: Shortening | None, probe: Outcome | None) -> Trial:
        peers, settings = self._settings_for(cell)
        arguments = self._arguments_for(cell, shortening, peers)

        # Different objects can have the same source, such as two lambdas on one line, but not the same label.
        names = [str(each) for each in cell.variants if any(map(callable, each.settings.values()))]
        names += [str(id(value)) for value in cell.tuned.values() if callable(value)]
        inputs = [cell.seed, peers, settings, arguments, config_variables(), self.simulated]
        files = named_files(inputs)
        key, reuse = self._user_key(cell, shortening, self._function, names, inputs, files)
        start = simulate if self.simulated else launch
        work = functools.partial(run_function, start, self._function, arguments, peers, cell.seed, settings)
        return Trial(
            label_of_trial(cell), key, work, files + self._depends_paths, import_torch, reuse, uses_torch=True
        )


def _reject_simulated_conditions(cell: Cell) -> None:
    if any(key in cell.settings() for key in SIMULATOR_KEYS):
        raise ConfigError(
            "real processes use this machine's network; remove `network` and `faults`, or sweep a `function` "
            "with engine: simulate"
        )


def check_values(cell: Cell) -> None:
    """Raises if a value is invalid by itself, such as a typo."""
    for origin, layer in cell.layers():
        values = {key: value for key, value in layer.items() if not callable(value)}
        native_check_values(origin, to_sets(values))


def make_trials(runs: Sequence[tuple[Cell, Shortening | None]], runner: Runner) -> list[Trial]:
    """Returns a trial for each accepted cell. It first runs the probes that they need."""
    probes = [cell.workload.probe(cell) for cell, _ in runs]
    runner.run(probe for probe in probes if probe)
    return [
        cell.workload.trial(cell, shortening, runner[probe] if probe else None)
        for (cell, shortening), probe in zip(runs, probes, strict=True)
    ]


def read_network(settings: Settings) -> Network:
    return load_network(*map(settings.get, SIMULATOR_KEYS))


def label_of_trial(cell: Cell) -> str:
    tuned = "".join(f", {key.rpartition('.')[2]} {value}" for key, value in cell.tuned.items())
    return f"{cell}{tuned}, seed {cell.seed}"


def _describe(config: TrialConfig) -> tuple[str, Settings]:
    """Returns the resolved config, which contains the topology, and the keys of the dataset's files."""
    text = config.to_yaml()
    data = parse_yaml(text, "config").get("trainer", {}).get("data", {})
    return text, {f"trainer.data.{key}": value for key, value in data.items() if key in _DATA_FILE_KEYS}


def _arguments(
    cell: Cell, budget: Budget, shortening: Shortening | None, default_steps: Any = None
) -> dict[str, Any]:
    """Returns the parameters of the user's code. The parameter ``steps`` is the length of the run."""
    arguments = cell.parameters()
    if budget.steps:
        arguments["steps"] = budget.steps
    if shortening and (shortening.steps or shortening.divisor > 1):
        steps = arguments.get("steps", default_steps)
        if not isinstance(steps, int):
            raise ConfigError("tune: the length of a run is not known; set budget: {steps: N}")
        arguments["steps"] = shortening.apply(steps)
    return arguments


def shorten(config: TrialConfig, shortening: Shortening) -> None:
    config.hold_out(shortening.validation)
    config.steps = shortening.apply(config.steps)
    config.epochs /= shortening.divisor
    if shortening.steps:
        config.seconds = 0
    else:
        config.seconds /= shortening.divisor


def steps_within(budget: Budget, probe: list[dict[str, float]], local_steps: int, exact_steps: int) -> int:
    """Returns the steps that fit the budget. Unless its step limit applies, the run ends with an exchange.

    ``probe`` has the records of a short run, with its time and traffic up to each step.
    """
    limit = budget.steps or math.inf
    steps = numpy.array([row["step"] for row in probe])
    first = max(int(numpy.searchsorted(steps, exact_steps, "right")), 1)  # the exact start has other costs
    for column, amount in ("bytes_sent", budget.bytes), ("seconds", budget.seconds):
        costs = numpy.array([row[column] for row in probe])
        if amount and amount <= costs[-1]:
            limit = min(limit, numpy.interp(amount, costs, steps))
        elif amount and costs[-1] > costs[first]:  # extrapolates beyond the probe
            further_steps = (amount - costs[-1]) * (steps[-1] - steps[first]) / (costs[-1] - costs[first])
            limit = min(limit, steps[-1] + further_steps)
    if limit == math.inf:
        raise ConfigError(
            "budget: a method sends nothing or takes no time, so it would never end; add `steps`"
        )
    if limit == budget.steps or (exact_steps and limit <= exact_steps):
        return max(int(limit), 1)
    rounds = (int(limit) - exact_steps) // local_steps
    shortest = exact_steps or local_steps
    return max(exact_steps + rounds * local_steps, shortest)


def import_torch() -> None:
    import_generators()
    prepare_to_fork()
