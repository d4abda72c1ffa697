"""Runs trials through a ``concurrent.futures.Executor``, whose workers may be on other machines.

A trial travels as a ``Shipment``, with the files that it names and the sources of the user's modules. A
worker that sees the same files uses them in place. Any other one recreates them below a temporary root
directory. The trial then runs in a new interpreter, because simulations use process-wide state and the worker
may have threads, and its directory returns as an archive.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
import os
import pickle
import queue
import subprocess
import sys
import tempfile
import uuid
import zipfile
from collections.abc import Collection, Generator
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Any

from ..._runtime.errors import ConfigError, Error
from ..._runtime.own_modules import has_compiled_code, own_search_path, sources_in
from ..._runtime.shipment import Packer, Shipment
from ..variables import config_variables
from .fingerprint import files_in, runtime
from .runner import Ended, Trial, make_scratch, run_trial

# The search path comes first, because the package itself may be found only through it.
_BOOTSTRAP = f"""
import pickle, sys
with open(sys.argv[1], "rb") as file:
    sys.path, arguments = pickle.load(file)
from {__name__} import run_job
run_job(*pickle.loads(arguments))
"""
_POLL_INTERVAL_S = 0.2
# Dask sets this for its workers, and for a script that starts them. With any value, glibc maps every array
# above 128 KiB anew, which slows training down.
_ALLOCATOR_VARIABLE = "MALLOC_TRIM_THRESHOLD_"


@dataclasses.dataclass
class _Job:
    """What a worker needs for one trial. All paths are absolute, and are those of the sweep's machine."""

    run: Shipment  # Trial.run, which only the trial's own process unpickles
    files: dict[str, tuple[bytes, int]]  # the contents and the mode, by path
    absolute: list[str]  # those files that the user has named by their absolute path
    directory: str  # the working directory
    search_path: list[str]  # where the user's modules are
    packages: list[str]  # the directories of the user's packages
    variables: dict[str, str]
    default_variables: dict[str, str]  # for which the worker's own value takes precedence
    stop_file: str  # a worker that sees it abandons the trial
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
        self._packer = functools.cache(Packer)
        self._sources = functools.cache(sources_in)
        self._is_compiled = functools.cache(has_compiled_code)
        self._read_source = functools.cache(_read)  # all trials get the same version

    def __str__(self) -> str:
        return "on the executor"

    def run(self, trials: list[Trial], cache: Path) -> Generator[Ended, None, None]:
        """Implements ``Backend``. If the executor loses a trial, the others finish before this raises."""
        pending = list(trials)
        running: dict[Future[tuple[bytes, int]], Trial] = {}
        done: queue.SimpleQueue[Future[tuple[bytes, int]]] = queue.SimpleQueue()
        lost: list[tuple[Trial, BaseException]] = []
        stop_file = Path(tempfile.gettempdir(), f"gossamer-stop-{uuid.uuid4().hex}")
        try:
            while running or (pending and not lost):
                while pending and not lost and len(running) < (self._jobs or len(trials)):
                    trial = pending.pop(0)
                    job = self._pack(trial, stop_file)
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
            if running:
                _abandon(list(running), stop_file)
        if lost:
            trial, cause = lost[0]
            raise Error(
                f"the executor did not complete {trial.label} ({type(cause).__name__}: {cause}); repeat the "
                "call, which with `out` and `depends` keeps the finished runs"
            ) from cause

    def _pack(self, trial: Trial, stop_file: Path) -> bytes:
        packer = self._packer(trial.uses_torch)  # the other trials run no Python code of the user's
        try:
            run, needs = packer.pack(trial.run)
        except Exception as error:
            raise ConfigError(
                f"the executor's workers need a copy of the code and the settings of {trial.label}, but they "
                f"cannot be pickled ({error}); create such objects inside the function"
            ) from error
        # A package with compiled code must be installed on the workers, and its sources alone would hide it.
        locations = [
            path for paths in packer.locations.values() for path in paths if not self._is_compiled(path)
        ]
        files = {str(file): self._read_source(file) for file in self._sources(tuple(locations))}
        inputs = [os.path.abspath(file) for path in trial.inputs for file in files_in(path)]
        files |= {file: files.get(file) or _read(Path(file)) for file in inputs}
        absolute = [
            os.path.abspath(file) for path in trial.inputs if path.is_absolute() for file in files_in(path)
        ]
        packages = [str(path) for path in locations if str(path) not in files]
        variables, defaults = _variables_for(needs.words)
        directories = os.getcwd(), own_search_path(), packages
        return pickle.dumps(_Job(run, files, absolute, *directories, variables, defaults, str(stop_file)))


def _read(file: Path) -> tuple[bytes, int]:
    return file.read_bytes(), file.stat().st_mode & 0o777


def _variables_for(words: Collection[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the environment variables of a trial whose code has these strings, and further defaults.

    One that the script has inherited, such as ``HOME``, may be a property of the machine.
    """
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    inherited = {name: value for name, _, value in (entry.partition("=") for entry in entries)}
    named = {name: value for name, value in os.environ.items() if name in words}
    named.pop(_ALLOCATOR_VARIABLE, None)
    variables = {name: value for name, value in named.items() if inherited.get(name) != value}
    if _ALLOCATOR_VARIABLE in inherited:  # it applies to a local run too
        variables[_ALLOCATOR_VARIABLE] = inherited[_ALLOCATOR_VARIABLE]
    return variables | config_variables(), named


def _abandon(futures: list[Future[Any]], stop_file: Path) -> None:
    """Stops the trials. An executor of the standard library cannot cancel those that have started."""

    def clean_up(_: Future[Any]) -> None:
        if all(future.done() for future in futures):
            stop_file.unlink(missing_ok=True)

    with contextlib.suppress(OSError):  # the reason for stopping matters more
        stop_file.touch()
    for future in reversed(futures):  # so that no waiting trial takes the place of a stopped one
        future.cancel()
    for future in futures:
        future.add_done_callback(clean_up)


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
        arguments = pickle.dumps((job.run, root, [*job.search_path, *job.packages], scratch))
        call = Path(temporary, "call")
        call.write_bytes(pickle.dumps((search_path, arguments)))
        dropped = {*config_variables(), _ALLOCATOR_VARIABLE}
        inherited = {name: value for name, value in os.environ.items() if name not in dropped}
        process = subprocess.Popen(
            [sys.executable, "-c", _BOOTSTRAP, call],
            stdin=subprocess.DEVNULL,
            cwd=root + job.directory,
            env=job.default_variables | inherited | job.variables,
        )
        try:
            while process.poll() is None:
                if os.path.exists(job.stop_file) or _is_cancelled_on_dask():
                    raise Error("the sweep has abandoned this run")
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_INTERVAL_S)
        finally:
            process.kill()
            process.wait()
        return _archive(scratch), process.returncode


def _is_cancelled_on_dask() -> bool:
    """Dask cannot stop a running task. It only marks one that is cancelled, or whose client has gone."""
    distributed = sys.modules.get("distributed")
    if distributed is None:
        return False
    try:
        worker = distributed.get_worker()
        return bool(worker.state.tasks[worker.get_current_task()].state == "cancelled")
    except (ValueError, KeyError):  # this thread belongs to another executor
        return False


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


def run_job(shipment: Shipment, root: str, own_directories: list[str], scratch: Path) -> None:
    """Runs in the trial's own process. The files that have travelled are below ``root``."""

    def place(path: str) -> str:
        """Replaces an absolute path. Relative ones follow the working directory."""
        is_own = any(map(Path(path).is_relative_to, own_directories))
        return root + path if os.path.isfile(root + path) or (is_own and os.path.isdir(root + path)) else path

    def run(out: Path) -> Any:
        return shipment.unpack(place if root else str)(out)  # an error here is reported like the trial's own

    run_trial(run, scratch)
