"""Runs trials concurrently, and caches each result in a directory."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import multiprocessing.connection
import os
import shutil
import signal
import sys
import time
import traceback
import uuid
import warnings
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

from ..._core import format_duration
from ..._runtime.errors import Error
from ..._runtime.forks import ModuleSnapshot, forks_suffice, in_new_interpreter
from ..._runtime.launch import die_with_parent
from .fingerprint import FileWatch

# Training goes on when the disk is full, and the runtime warns of this at its end.
_LOST_RECORDS = b"metrics records could not be written"


@dataclasses.dataclass
class Outcome:
    """The result of a trial. Without an ``error``, the last row has the final results."""

    rows: list[dict[str, float]] = dataclasses.field(default_factory=list)
    error: str = ""
    elapsed_s: float = 0
    warnings: list[str] = dataclasses.field(default_factory=list)  # those that its Python code issued
    would_recur: bool = False  # whether the error is known to follow from the trial, and not from its machine


@dataclasses.dataclass
class Trial:
    """A single training run."""

    label: str
    key: str  # trials with equal keys have equal results
    # Called in the trial's own process, with the output directory of the run. It can be pickled.
    run: functools.partial[Outcome]
    inputs: Sequence[Path] = ()  # the files and directories that it reads
    before_fork: Callable[[], Any] = lambda: None
    reuse: bool = True  # whether the result of an earlier sweep can be trusted
    uses_torch: bool = False


@dataclasses.dataclass
class Ended:
    """A trial whose process has ended, with the directory that it has written."""

    trial: Trial
    scratch: Path
    exit_code: int


def make_scratch(cache: Path) -> Path:
    """Creates the directory for the files of a trial that is not in the cache yet."""
    scratch = cache / f"unfinished-{uuid.uuid4().hex}"
    scratch.mkdir()
    return scratch


class Backend(Protocol):
    """Gives each trial a process. ``str()`` says where or how many."""

    def run(self, trials: list[Trial], cache: Path) -> Generator[Ended, None, None]:
        """Yields the trials as they end. Closing the generator abandons the others."""


@dataclasses.dataclass
class Forks:
    """Runs ``jobs`` trials at a time on this machine."""

    jobs: int
    _modules: ModuleSnapshot = dataclasses.field(default_factory=ModuleSnapshot)

    def __str__(self) -> str:
        return f"{self.jobs} at a time"

    def run(self, trials: list[Trial], cache: Path) -> Generator[Ended, None, None]:
        pending = list(trials)
        running: dict[Any, tuple[Trial, Path, Any]] = {}
        try:
            while pending or running:
                while pending and len(running) < self.jobs:
                    trial = pending.pop(0)
                    scratch, process = self._start(trial, cache)
                    running[process.sentinel] = trial, scratch, process
                # A process that the trial has left behind may keep the sentinel open, hence the timeout.
                multiprocessing.connection.wait(list(running), timeout=1)
                ended = [sentinel for sentinel, (_, _, process) in running.items() if not process.is_alive()]
                for sentinel in ended:
                    trial, scratch, process = running.pop(sentinel)
                    yield Ended(trial, scratch, process.exitcode)
        finally:
            for _, scratch, process in running.values():
                process.kill()
                process.join()
                shutil.rmtree(scratch, ignore_errors=True)

    def _start(self, trial: Trial, cache: Path) -> tuple[Path, Any]:
        """Starts a trial. Returns the directory that it writes to, and its process."""
        trial.before_fork()
        scratch = make_scratch(cache)
        child: Callable[[], None] = functools.partial(run_trial, trial.run, scratch)
        if trial.uses_torch and not forks_suffice():
            child = in_new_interpreter(
                functools.partial(run_trial, self._modules.attach_to(trial.run), scratch)
            )
        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        return scratch, process


class Runner:
    """Runs the trials that are not in the cache. Several runners, also on different hosts, may share it.

    Args:
        sources: The files on which the keys of all trials depend, in addition to their ``inputs``.
    """

    def __init__(
        self, directory: Path, backend: Backend, log: Callable[[str], None], sources: Sequence[Path]
    ) -> None:
        self.directory, self.backend, self._log, self.sources = directory, backend, log, sources
        self._files = FileWatch()
        self._files.add(sources)
        self._outcomes: dict[str, Outcome] = {}

    def __getitem__(self, trial: Trial) -> Outcome:
        return self._outcomes[trial.key]

    def warnings(self) -> list[str]:
        """Returns the warnings of all trials, whose own output the user does not see."""
        return [text for outcome in self._outcomes.values() for text in outcome.warnings]

    def missing(self, trials: Iterable[Trial]) -> list[Trial]:
        """Loads cached outcomes, and returns the distinct trials that have none."""
        missing: dict[str, Trial] = {}
        for trial in trials:
            self._files.add(trial.inputs)
            if trial.key not in self._outcomes and trial.reuse:
                outcome = _load(self.directory / trial.key)
                if outcome and (outcome.would_recur or not outcome.error):
                    self._outcomes[trial.key] = outcome
            if trial.key not in self._outcomes:
                missing.setdefault(trial.key, trial)
        return list(missing.values())

    def run(self, trials: Iterable[Trial]) -> None:
        """Blocks until every trial has an outcome.

        Raises:
            Error: The user's code raised an exception that is not one of Gossamer's.
        """
        pending = self.missing(trials)
        started = time.monotonic()
        with contextlib.closing(self.backend.run(pending, self.directory)) as running:
            for done, ended in enumerate(running, 1):
                self._outcomes[ended.trial.key] = self._collect(ended.trial, ended.scratch, ended.exit_code)
                self._log_progress(ended.trial, done, len(pending) - done, time.monotonic() - started)

    def _log_progress(self, trial: Trial, done: int, left: int, elapsed_s: float) -> None:
        message = f"{done}/{done + left} {trial.label}"
        if self[trial].error:
            message += f": failed: {self[trial].error}"
        if left:
            seconds_per_trial = elapsed_s / done
            message += f"; {format_duration(seconds_per_trial * left)} left"
        self._log(message)

    def _collect(self, trial: Trial, scratch: Path, exit_code: int) -> Outcome:
        """Moves the directory of a trial that has ended into the cache, and returns its outcome."""
        target = self.directory / trial.key
        outcome = _load(scratch) or Outcome(error=f"the process exited with code {exit_code}")
        exception = (scratch / "traceback").read_text() if (scratch / "traceback").exists() else ""
        if changed := self._files.first_changed([*self.sources, *trial.inputs]):
            (scratch / "outcome.json").unlink(missing_ok=True)  # the key describes the earlier contents
            outcome.warnings.append(
                f"{changed} has changed during the sweep, so its runs may have read different versions; "
                "repeat the sweep, which does not reuse the later runs"
            )
        shutil.rmtree(target, ignore_errors=True)
        try:
            scratch.rename(target)
        except OSError:
            if not target.exists():  # otherwise another shard has just finished the same trial
                raise
            shutil.rmtree(scratch, ignore_errors=True)
        if exception:
            raise Error(f"{trial.label} failed:\n{exception}")
        return outcome


def _load(directory: Path) -> Outcome | None:
    try:
        return Outcome(**json.loads((directory / "outcome.json").read_text()))
    except (OSError, ValueError, TypeError):  # absent or truncated, so the trial runs again
        return None


def run_trial(run: Callable[[Path], Outcome], scratch: Path) -> None:
    """Runs in the trial's own process, and leaves the outcome in ``scratch``."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles it
    sys.stdout = sys.stderr = (scratch / "log").open("w", buffering=1)
    for descriptor in 1, 2:
        os.dup2(sys.stdout.fileno(), descriptor)
    started = time.monotonic()
    issued: list[str] = []
    warnings.showwarning = lambda message, *_: issued.append(str(message))  # type: ignore[assignment]
    try:
        outcome = run(scratch / "run")
    except BaseException as error:
        traceback.print_exc()
        # Divergence or incompatible settings are a result. Anything else is a bug that would spoil all runs.
        cause = error.__cause__ or error
        if not isinstance(cause, Error):
            (scratch / "traceback").write_text(traceback.format_exc())
            return
        outcome = Outcome(error=str(cause))
    if _LOST_RECORDS in (scratch / "log").read_bytes():
        outcome = Outcome(error=f"some {_LOST_RECORDS.decode()}; free disk space, and repeat the sweep")
    outcome.elapsed_s, outcome.warnings = time.monotonic() - started, list(dict.fromkeys(issued))
    (scratch / "outcome.json").write_text(json.dumps(dataclasses.asdict(outcome)))
