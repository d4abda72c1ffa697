"""Runs a training function as real processes on this machine."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from .._core import Options
from .._runtime import rng
from .._runtime.errors import ConfigError, Error
from .._runtime.launch import run_processes
from .._runtime.peer import StrPath, WorkerHandle, reject_in_simulation
from .results import Results, require_pandas
from .run import OWN_OUT_LINK, Run, import_generators, reject_unfinished_run, shows_progress
from .task import Task
from .task_run import TaskRun


def launch(
    function: Callable[..., Any] | Task,
    peers: int | None = None,
    *,
    params: Mapping[str, Any] | None = None,
    seed: int | None = None,
    config: StrPath | None = None,
    out: StrPath | None = None,
    force: bool = False,
    progress: bool | None = None,
    **settings: Any,
) -> Results:
    """Runs a training function or a ``Task`` in one process per peer, on this machine.

    It takes the arguments of ``simulate()``, except for ``network`` and ``faults``. With the same arguments,
    a synchronous run of a function gives bitwise the same weights in both. A task agrees within
    rounding::

        results = gossamer.launch(train, peers=4, params={"lr": 0.1}, topology="ring", seed=2)

    The function may be defined in a notebook cell. Each process gets torchrun's environment variables, one
    PyTorch thread and different random numbers. Its output is forwarded to ``sys.stdout``.

    On a host with GPUs, PyTorch does not work in a fork. Each process is then a new interpreter, which
    receives the function, its arguments and the global variables that it uses through cloudpickle.

    Args:
        function: Trains one peer, using ``join()``, ``GossipDataParallel``, ``Session`` or an integration
            once. It may also use none of them, as a DDP baseline does. The results then have only its values.
            Or a ``Task``.
        peers: Number of processes. The default is the size of the ``topology`` argument if it has one, or
            else 4.
        params: Keyword arguments for ``function``, or for a task's rule.
        seed: Seeds the peers' generators, each differently, and sets the config key ``seed``.
        config: A config file that replaces all settings of the function's ``join()`` call.
        out: Directory that keeps the report and the models. By default, it is the ``out`` that the
            function passes to ``join()``, if any.
        force: Whether to overwrite existing results in ``out``, or those of an earlier run of the function.
        progress: Whether to show the run's log and status line, in addition to its warnings. By default, they
            are shown in terminals and notebooks.
        **settings: Config keys that override those of the function, such as ``topology="ring"``.

    Returns:
        The metrics, final results and return values, labelled with the above arguments. The values must be
        picklable. A peer that has exited with code 0, or has stopped on request while the others finished,
        has None.

    Raises:
        ConfigError: An argument or setting is invalid, or the host has GPUs and the function or its arguments
            cannot be pickled.
        Error: A peer failed. The message contains its traceback, and the other peers are stopped with
            SIGTERM, so that they can save. If training has diverged, ``results`` has the metrics until then.
        ImportError: pandas is not installed.
        SystemExit: With code 130, if all peers have saved and stopped on request, as after SIGTERM.
            With code 143, if they have stopped without a checkpoint.
    """
    reject_in_simulation("launch()", "pass the training function to simulate() directly")
    require_pandas("launch()")
    for name in "network", "faults":
        if name in settings:
            raise ConfigError(f"launch() uses this machine's network; remove `{name}`, or call simulate()")
    if out is not None and not force:
        _reject_finished_run(out)
    run = Run(function, peers, params, seed, config, out, force, settings, conditions={})
    import_generators()

    def train(directory: Path) -> dict[int, Any]:
        if callable(settings.get("algorithm")):
            return _launch_rule(run, progress, directory)
        if isinstance(function, Task):
            task = TaskRun(function, run, simulated=False)
            task.prepare(directory)
            call = functools.partial(task.run_peer, directory)
        else:
            call = functools.partial(function, **run.params)
        try:
            values = run_processes(
                _LaunchedProcess(call, run, directory, shows_progress(progress)), run.peers
            )
        except Error as error:
            if error.__cause__:
                error.args = (error.args[0].rstrip() + run.misplaced_parameters(error.__cause__),)
            raise
        return dict(enumerate(values))

    return run.collect(train)


def _launch_rule(run: Run, progress: bool | None, directory: Path) -> dict[int, Any]:
    from .rules.run import RuleRun  # imports PyTorch

    rule = RuleRun(run, simulated=False)
    return rule.launch(rule.prepare(directory), functools.partial(launch, progress=progress), directory)


def _reject_finished_run(out: StrPath) -> None:
    """``join()`` would resume a finished run, and its old results would get this call's labels."""
    if Path(out, "summary.json").exists():
        raise ConfigError(f"{out} has the results of a run; choose another, or overwrite it with force=True")


class _LaunchedProcess:
    """Calls the function in a new process, and adapts its ``join()`` to the arguments of ``launch()``."""

    def __init__(self, call: Callable[[], Any], run: Run, directory: Path, progress: bool) -> None:
        self._call = call
        self._run = run
        self._directory = directory
        self._progress = progress
        self._checkpoint_root = WorkerHandle.checkpoint_root  # a new interpreter would not inherit it
        self._has_joined = False

    def __call__(self) -> Any:
        for name in self._run.hidden_variables():
            del os.environ[name]
        if not self._progress:
            os.environ.setdefault("GOSSAMER_LOG", "warn")
        WorkerHandle.checkpoint_root = self._checkpoint_root
        WorkerHandle.launched = self
        torch = import_generators()
        if torch:
            torch.set_num_threads(1)
        rng.seed(self._run.seed)
        rng.branch(int(os.environ["RANK"]))  # as in simulate()
        return self._call()

    def override(
        self, config: StrPath | None, out: StrPath | None, force: bool, settings: dict[str, Any]
    ) -> tuple[StrPath | None, StrPath, bool, dict[str, Any]]:
        """Takes the arguments of ``join()``, and returns the config file, ``out``, ``force`` and settings."""
        if self._has_joined and not self._run.force:
            raise ConfigError(
                "the function joins a second run, whose results would replace those of the first; call "
                "launch() for each run, or pass force=True"
            )
        self._has_joined = True
        if out and self._run.out is None:
            force = force or self._run.force
            self._use_own_directory(out, force)
            is_temporary = False
        else:
            out, force = self._directory, self._run.force
            is_temporary = self._run.out is None
        config, settings = self._run.override(config, settings, is_temporary)
        return config, out, force, settings

    def _use_own_directory(self, out: StrPath, force: bool) -> None:
        """Checks the function's directory like that of ``launch()``, and tells the caller where it is."""
        reject_unfinished_run(out)
        if not force:
            _reject_finished_run(out)
        if os.environ["RANK"] == "0":
            link = self._directory / OWN_OUT_LINK
            link.unlink(missing_ok=True)
            link.symlink_to(Path(out).absolute())

    def configure(self, options: Options) -> None:
        """Names the run after the function."""
        options.name = self._run.name
