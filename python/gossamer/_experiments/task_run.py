"""One run of a ``Task``, in the simulator or in real processes."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from .._core import Network, TaskConfig
from .._runtime.errors import ConfigError
from .._runtime.peer import to_arguments
from .run import Run
from .task import Task, builds_model
from .task_topology import with_graph


def check_task_settings(task: Task, settings: Mapping[str, Any]) -> None:
    """Raises ConfigError for the settings that a task rules out, and that a config cannot express."""

    def is_set(section: str, key: str) -> bool:
        keys = settings.get(section)
        return f"{section}.{key}" in settings or (isinstance(keys, Mapping) and key in keys)

    if is_set("trainer", "task"):
        raise ConfigError("trainer.task selects a built-in model, but the task has its own; remove it")
    if is_set("seeds", "model") and not builds_model(task):
        raise ConfigError(
            "seeds.model has no effect, because the task's model has its weights; pass a function that "
            "builds the model, or remove it"
        )


class TaskRun:
    """The task and the settings of a call of ``simulate()`` or ``launch()``.

    Raises:
        ConfigError: An argument does not apply to a task.
    """

    def __init__(self, task: Task, run: Run, simulated: bool) -> None:
        if run.params:
            raise ConfigError(
                "`params` are the arguments of a function; for a task, use settings such as "
                "trainer={'optimizer': {'learning_rate': 0.1}}"
            )
        check_task_settings(task, run.settings)
        _, settings = run.override(None, {}, is_temporary=run.out is None)
        self._arguments = to_arguments(with_graph(task, run.config, settings, run.peers))
        self._task, self._run, self._simulated = task, run, simulated

    def prepare(self, directory: Path) -> None:
        """Validates the settings, and writes them to the output directory. Call it first."""
        config = self._load_config(checks=True)
        if config.unused_warning:
            warnings.warn(config.unused_warning, stacklevel=5)
        config.prepare_output(str(directory), self._run.force)

    def simulate(
        self,
        network: Network,
        directory: Path,
        on_start: Callable[[str], None],
        on_progress: Callable[[int, float], None],
    ) -> None:
        """Trains all peers.

        ``on_start`` gets a sentence that says in which way, and ``on_progress`` the peers' total steps and
        the virtual seconds.
        """
        from .task_trainer import open_task  # imports PyTorch

        config = self._load_config(checks=False)  # the simulator checks it
        with open_task(self._task, config, simulated=True) as model:
            config.simulate(model, network, str(directory), on_start, on_progress)

    def run_peer(self, directory: Path) -> None:
        """Trains the peer of this process. Raises SystemExit if it has stopped on request."""
        from .task_trainer import open_task

        config = self._load_config(checks=True)
        with open_task(self._task, config, simulated=False) as model:
            exit_code = config.run_peer(model, str(directory))
        if exit_code:
            raise SystemExit(exit_code)

    def _load_config(self, checks: bool) -> TaskConfig:
        """The result is not kept, because ``launch()`` may have to pickle this object."""
        file = os.fspath(self._run.config or "")
        config = TaskConfig.load(file, self._arguments, self._run.peers, self._simulated, checks)
        if self._run.out is None:
            config.mark_temporary()
        return config
