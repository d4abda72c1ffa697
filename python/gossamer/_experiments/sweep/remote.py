"""Runs trials through a ``concurrent.futures.Executor``, whose workers may be on other machines.

A trial travels with the files that it names, and with the user's modules. A worker that sees the same files
uses them in place. Any other one recreates them below a temporary root directory. The trial then runs in a
new interpreter, because simulations use process-wide state and the worker may have threads, and its directory
returns as an archive.
"""

from __future__ import annotations

import dataclasses
import functools
import io
import itertools
import os
import pickle
import queue
import site
import subprocess
import sys
import sysconfig
import tempfile
import uuid
import zipfile
from collections.abc import Generator, Mapping
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Any

from ..._runtime.errors import ConfigError, Error
from ..variables import config_variables
from .fingerprint import files_in, runtime
from .runner import Ended, Trial, make_scratch, run_trial

# The search path comes first, because the package itself may be found only through it.
_BOOTSTRAP = f"""
import pickle, sys
sys.path, arguments = pickle.load(sys.stdin.buffer)
from {__name__} import run_job
run_job(*arguments)
"""


@dataclasses.dataclass
class _Job:
    """What a worker needs for one trial. All paths are absolute, and are those of the sweep's machine."""

    run: bytes  # Trial.run, which only the trial's own process unpickles
    files: dict[str, tuple[bytes, int]]  # the contents and the mode, by path
    absolute: list[str]  # those files that the user has named by their absolute path
    directory: str  # the working directory
    search_path: list[str]  # where the user's modules are
    variables: dict[str, str]
    # Executors may answer an equal call with an earlier result, such as the loss of a worker.
    unique: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


class Remote:
    """Submits up to ``jobs`` trials at a time to an executor, or all of them if that is None."""

    def __init__(self, executor: Executor, jobs: int | None) -> None:
        if not isinstance(executor, Executor):
            raise ConfigError(
                f"executor must be a concurrent.futures.Executor, got a {type(executor).__name__}; for a "
                "Dask client, pass client.get_executor()"
            )
        self._executor, self._jobs = executor, jobs
        self._build = runtime()

    def __str__(self) -> str:
        return "on the executor"

    def run(self, trials: list[Trial], cache: Path) -> Generator[Ended, None, None]:
        """Implements ``Backend``. If the executor loses a trial, the others finish before this raises."""
        pending = list(trials)
        running: dict[Future[tuple[bytes, int]], Trial] = {}
        done: queue.SimpleQueue[Future[tuple[bytes, int]]] = queue.SimpleQueue()
        lost: list[tuple[Trial, BaseException]] = []
        modules = _own_modules()
        try:
            while running or (pending and not lost):
                while pending and not lost and len(running) < (self._jobs or len(trials)):
                    trial = pending.pop(0)
                    job = _pack(trial, modules)
                    try:
                        future = self._executor.submit(serve, self._build, job)
                    except Exception as error:  # it has been shut down, or has lost its workers
                        lost.append((trial, error))
                    else:
                        running[future] = trial
                        future.add_done_callback(done.put)
                if running:
                    future = done.get()
                    trial = running.pop(future)
                    try:
                        archive, exit_code = future.result()
                    except Exception as error:
                        lost.append((trial, error))
                    else:
                        scratch = make_scratch(cache)
                        zipfile.ZipFile(io.BytesIO(archive)).extractall(scratch)
                        yield Ended(trial, scratch, exit_code)
        finally:
            for future in running:
                future.cancel()
        if lost:
            trial, cause = lost[0]
            raise Error(
                f"the executor did not complete {trial.label} ({type(cause).__name__}: {cause}); repeat the "
                "call, which with `out` and `depends` keeps the finished runs"
            ) from cause


def _pack(trial: Trial, modules: list[Path]) -> bytes:
    import cloudpickle

    try:
        run = cloudpickle.dumps(trial.run)
    except Exception as error:
        raise ConfigError(
            f"the executor's workers need a copy of the code and the settings of {trial.label}, but they "
            f"cannot be pickled ({error}); create such objects inside the function"
        ) from error
    files = {
        os.path.abspath(file): (file.read_bytes(), file.stat().st_mode & 0o777)
        for path in [*trial.inputs, *modules]
        for file in files_in(path)
    }
    absolute = [
        os.path.abspath(file) for path in trial.inputs if path.is_absolute() for file in files_in(path)
    ]
    return pickle.dumps(_Job(run, files, absolute, os.getcwd(), _own_search_path(), config_variables()))


def _own_search_path() -> list[str]:
    """Returns the entries of ``sys.path`` that are not part of the Python installation."""
    installed = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    entries = map(os.path.abspath, sys.path)
    return [entry for entry in entries if not any(map(Path(entry).is_relative_to, installed))]


def _own_modules() -> list[Path]:
    """Returns the sources of the loaded modules in that search path, with the rest of their packages."""
    loaded = {name.partition(".")[0] for name in list(sys.modules)} - {"gossamer", ""}
    sources: list[Path] = []
    for directory, name in itertools.product(_own_search_path(), loaded):
        package, module = Path(directory, name), Path(directory, f"{name}.py")
        if module.is_file():
            sources.append(module)
        elif package.is_dir() and str(package) in getattr(sys.modules.get(name), "__path__", ()):
            if not any(package.rglob("*.so")):  # compiled code must be installed on the workers
                sources += package.rglob("*.py")
    return sources


def serve(build: str, message: bytes) -> tuple[bytes, int]:
    """Runs on a worker. Returns an archive of the trial's directory, and the exit code of its process."""
    if build != runtime():
        raise ConfigError("a worker has another build of Gossamer; install the same wheel on all machines")
    job: _Job = pickle.loads(message)
    with tempfile.TemporaryDirectory(prefix="gossamer-") as temporary:
        scratch = Path(temporary, "trial")
        scratch.mkdir()
        root = ""
        if not _sees_files(job):
            root = os.path.join(temporary, "root")
            _recreate_files(job, root)
        search_path = [*(root + entry for entry in job.search_path), *map(os.path.abspath, sys.path)]
        own_variables = config_variables()
        process = subprocess.run(
            [sys.executable, "-c", _BOOTSTRAP],
            input=pickle.dumps((search_path, (job.run, {path: root + path for path in job.files}, scratch))),
            cwd=root + job.directory,
            env={name: value for name, value in os.environ.items() if name not in own_variables}
            | job.variables,
            check=False,
        )
        return _archive(scratch), process.returncode


def _sees_files(job: _Job) -> bool:
    try:
        same = all(Path(path).read_bytes() == contents for path, (contents, _) in job.files.items())
    except OSError:
        return False
    return same and os.access(job.directory, os.X_OK)


def _recreate_files(job: _Job, root: str) -> None:
    for path in job.absolute:  # the user's code might read it there
        if os.path.isfile(path) and Path(path).read_bytes() != job.files[path][0]:
            raise ConfigError(f"a worker has another version of {path}; update or remove it there")
    os.makedirs(root + job.directory)
    for path, (contents, mode) in job.files.items():
        file = Path(root + path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(contents)
        file.chmod(mode)


def _archive(directory: Path) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(
        buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
    ) as archive:
        for file in files_in(directory):
            archive.write(file, file.relative_to(directory))
    return buffer.getvalue()


def run_job(message: bytes, places: Mapping[str, str], scratch: Path) -> None:
    """Runs in the trial's own process. ``places`` says where this machine has each file."""

    def run(out: Path) -> Any:
        call: functools.partial[Any] = pickle.loads(message)  # an error here is reported like the trial's own
        return call.func(*_relocated(call.args, places), out)

    run_trial(run, scratch)


def _relocated(value: Any, places: Mapping[str, str]) -> Any:
    """Replaces the absolute paths in nested settings. Relative ones follow the working directory."""
    if type(value) is dict:
        return {key: _relocated(item, places) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_relocated(item, places) for item in value)
    if isinstance(value, str | Path) and os.path.isabs(value) and os.path.abspath(value) in places:
        place = places[os.path.abspath(value)]
        return place if isinstance(value, str) else Path(place)
    return value
