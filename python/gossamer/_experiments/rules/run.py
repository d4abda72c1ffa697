"""One run of a rule: for all peers at once, or as a training function for each."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pickle
import socket
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch

from ..._core import Network, RuleClock, RulePlan, RuleReport, TaskConfig, check_rule_config, read_yaml
from ..._runtime.errors import ConfigError, Error
from ..._runtime.peer import to_arguments
from ..._training.gossip import join
from ..results import Results
from ..run import Run
from ..task import Task
from ..task_run import check_task_settings
from ..task_stacked import StackedTask, open_stacked
from ..task_topology import with_graph
from ..variables import config_variables
from .bypass import Bypass
from .gossip_links import GossipLinks
from .links import Links
from .lockstep_links import LockstepLinks
from .peer import run_rule
from .report import Measured, Report
from .signature import check_call, rule_name
from .stacked_peers import StackedPeers

# simulate() or launch(), which takes a function, the number of peers and settings.
Start = Callable[..., Results]

_CONFIG_FILE = "run.yaml"
_SIMULATED = "simulated"
_SIMULATED_IN_LOCKSTEP = "simulated in lockstep"
# The run of the functions only carries the messages. It gets these sections of the rule's config.
_CARRIER_SECTIONS = "transport", "control", "timeouts"


class RuleRun:
    """The arguments of a call of ``simulate()`` or ``launch()`` whose ``algorithm`` is a function.

    Raises:
        ConfigError: An argument does not apply to a rule.
    """

    def __init__(self, run: Run, simulated: bool) -> None:
        if not isinstance(run.function, Task):
            raise ConfigError(
                'a rule is the algorithm of a gossamer.Task; a training function uses algorithm="custom", '
                "and mixes the models itself"
            )
        self._task, self._run, self._simulated = run.function, run, simulated
        rule = run.settings["algorithm"]
        check_call(rule, run.params)
        check_task_settings(self._task, run.settings)
        self._rule = functools.partial(rule, **run.params)
        _, settings = run.override(None, {}, is_temporary=run.out is None)
        settings = {"name": rule_name(rule), **settings, "algorithm": "custom"}
        self._name = str(settings["name"])
        self._settings = settings

    def prepare(self, directory: Path) -> TaskConfig:
        """Validates the settings, and writes them to the output directory."""
        with _hiding(self._run.hidden_variables()):
            arguments = to_arguments(
                with_graph(self._task, self._run.config, self._settings, self._run.peers)
            )
            file = os.fspath(self._run.config or "")
            config = TaskConfig.load(file, arguments, self._run.peers, self._simulated, checks=False)
        check_rule_config(config)
        if self._run.out is None:
            config.mark_temporary()
        if config.unused_warning:
            warnings.warn(config.unused_warning, stacklevel=5)
        config.prepare_output(str(directory), self._run.force)
        return config

    def simulate_in_lockstep(
        self, config: TaskConfig, network: Network, directory: Path, on_progress: Callable[[int, float], None]
    ) -> dict[int, Any]:
        """Returns the rule's values by rank, as do the next two methods."""
        ranks = range(self._run.peers)
        with open_stacked(self._task, config, ranks) as task:
            clock = RuleClock.create(config, network, task.model.size)
            with self._open_report(task, config, directory, _SIMULATED_IN_LOCKSTEP, _SIMULATED) as report:
                links = LockstepLinks(clock, len(ranks), task.model.device, report, on_progress)
                try:
                    return dict(enumerate(self._train(task, config, ranks, links)))
                except Error:
                    links.flush()
                    raise

    def simulate_on_engine(self, config: TaskConfig, simulate: Start, directory: Path) -> dict[int, Any]:
        with (
            open_stacked(self._task, config, range(self._run.peers)) as task,
            self._open_report(task, config, directory, _SIMULATED, _SIMULATED) as report,
            tempfile.TemporaryDirectory() as bypass,
        ):
            # Unlike an object, a closure is not copied for each peer.
            return self._run_each(
                simulate, directory, lambda: self._run_peer(config, Path(bypass), report.add_measured)
            )

    def launch(self, config: TaskConfig, launch: Start, directory: Path) -> dict[int, Any]:
        """Each process leaves its records in files, from which this one makes the report afterwards."""
        with tempfile.TemporaryDirectory() as scratch:
            spool, bypass, carrier_out = (Path(scratch, name) for name in ("records", "bypass", "out"))
            spool.mkdir()
            bypass.mkdir()
            train = functools.partial(self._run_launched_peer, directory, bypass, spool)
            try:
                return self._run_each(functools.partial(launch, out=carrier_out), directory, train)
            finally:
                if any(spool.iterdir()):
                    self._report_spool(config, directory, spool, _transport_of(carrier_out))

    def _report_spool(self, config: TaskConfig, directory: Path, spool: Path, transport: str) -> None:
        with (
            open_stacked(self._task, config, range(self._run.peers)) as task,
            self._open_report(task, config, directory, transport, socket.gethostname()) as report,
        ):
            for part in _read_all(spool):
                report.add_measured(part)

    def _run_each(self, start: Start, directory: Path, train: Callable[[], Any]) -> dict[int, Any]:
        given = read_yaml(str(directory / _CONFIG_FILE))
        settings = {section: given[section] for section in _CARRIER_SECTIONS if section in given}
        seed = given.get("seeds", {}).get("network", given["seed"])
        try:
            with _hiding(config_variables()):  # the file has their values
                results = start(train, self._run.peers, seed=seed, algorithm="custom", **settings)
        except Error as error:
            error.results = None  # those of the placeholder
            raise
        return dict(enumerate(results.values))

    def _run_launched_peer(self, directory: Path, bypass: Path, spool: Path) -> Any:
        """A config cannot be pickled, which a new interpreter would need."""
        config = TaskConfig.load(str(directory / _CONFIG_FILE), [], self._run.peers, False, checks=False)
        return self._run_peer(config, bypass, functools.partial(_append, spool))

    def _run_peer(self, config: TaskConfig, bypass: Path, sink: Callable[[Measured], None]) -> Any:
        rank = int(os.environ["RANK"])
        ranks = range(rank, rank + 1)
        with open_stacked(self._task, config, ranks) as task:
            # An `emulated_model` scales the messages by the ratio of its size to this one's.
            placeholder = torch.nn.ParameterList(
                [torch.zeros(task.model.size, dtype=torch.float32, device="cpu")]
            )
            with join(placeholder, node_group=False) as gossip:
                links = GossipLinks(gossip, Bypass(bypass, rank), task.model.device, sink)
                return self._train(task, config, ranks, links)[0]

    def _train(self, task: StackedTask, config: TaskConfig, ranks: range, links: Links) -> list[Any]:
        peers = StackedPeers(self._rule, task, config, ranks, links, shares_models=self._simulated)
        return run_rule(self._rule, peers, self._task.metrics or ())

    @contextlib.contextmanager
    def _open_report(
        self, task: StackedTask, config: TaskConfig, directory: Path, transport: str, host: str
    ) -> Iterator[Report]:
        files = RuleReport(config, str(directory), task.model.size, transport, host)
        with contextlib.closing(files):
            yield Report(files, directory, task, RulePlan(config, task.steps), self._name)


@contextlib.contextmanager
def _hiding(variables: Iterable[str]) -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in variables}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _append(spool: Path, part: Measured) -> None:
    """A peer may be killed at any time, so a record appears only once it is complete."""
    unfinished = spool / f".{part.rank}"
    unfinished.write_bytes(pickle.dumps(part))
    unfinished.rename(spool / f"{part.record.step}-{part.rank}")


def _read_all(spool: Path) -> Iterator[Measured]:
    for file in sorted(spool.glob("*-*"), key=lambda file: int(file.name.partition("-")[0])):
        yield pickle.loads(file.read_bytes())


def _transport_of(out: Path) -> str:
    summary = out / "summary.json"
    return str(json.loads(summary.read_text())["transport"]) if summary.exists() else ""
