"""The output directory of a sweep, which may also hold files of the user."""

import contextlib
import errno
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path

from ..._runtime.errors import ConfigError
from ..results import SWEEP_FILES, TRIAL_NAME

_LOCK_FILE = ".sweep-lock"
_locked: dict[Path, object] = {}  # by this process, which its own record locks do not exclude


def claim_directory(out: Path, force: bool) -> Path:
    """Creates the cache of trials in ``out``, and returns it."""
    cache = out / "trials"
    try:
        others = set(os.listdir(out)) - {cache.name, _LOCK_FILE} if out.exists() else set()
        trials = os.listdir(cache) if cache.exists() else []
        is_ours = any(map(TRIAL_NAME.fullmatch, trials))
        if (others - {SWEEP_FILES} or trials) and not (is_ours or SWEEP_FILES in others or force):
            raise ConfigError(
                f"{out} contains other files; choose another directory, or pass --force (force=True in "
                "Python)"
            )
        cache.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create the output directory: {error}") from None
    return cache


@contextlib.contextmanager
def lock_directory(out: Path, shard: int | None) -> Iterator[None]:
    """Raises ConfigError if a sweep is running in ``out``, unless both are different shards.

    A record lock ends with its process, and no fork inherits it. A shard locks only the byte of its index.
    """
    busy = ConfigError(f"another sweep is running in {out}; wait for its end, or choose another directory")
    path, owner = out.resolve() / _LOCK_FILE, object()
    with contextlib.ExitStack() as stack:
        if _locked.setdefault(path, owner) is not owner:
            raise busy
        stack.callback(_locked.pop, path)
        try:
            file = stack.enter_context(path.open("ab"))
        except OSError as error:
            raise ConfigError(f"cannot write to the output directory: {error}") from None
        length, start = (0, 0) if shard is None else (1, shard)  # the length 0 has no end
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):  # otherwise the file system has no locks
                raise busy from None
        yield


class OutputFiles:
    """Keeps a list of the files that a sweep writes, so that the next one replaces only those."""

    def __init__(self, out: Path) -> None:
        self._out = out
        try:
            self._names: list[str] = json.loads((out / SWEEP_FILES).read_bytes())
        except (OSError, ValueError):  # claim_directory() reports a directory that is unusable
            self._names = []

    def check(self, name: str) -> None:
        """Raises ConfigError if a file of that name exists, and no sweep has written it."""
        path = self._out / name
        if name not in self._names and os.path.lexists(path):
            raise ConfigError(
                f"the sweep would replace {path}, which no earlier sweep has written; move that file, or "
                "choose another output directory"
            )

    def add(self, name: str) -> Path:
        """Returns the path of a file that the caller is about to write. Its directory exists."""
        self.check(name)
        path = self._out / name
        path.parent.mkdir(exist_ok=True)
        if name not in self._names:
            self._names.append(name)
            (self._out / SWEEP_FILES).write_text(json.dumps(self._names))
        return path

    def remove(self, pattern: str) -> None:
        """Removes the files that match a glob pattern, if a sweep has written them."""
        for path in self._out.glob(pattern):
            name = path.relative_to(self._out).as_posix()
            if name in self._names:
                path.unlink()
                self._names.remove(name)
                (self._out / SWEEP_FILES).write_text(json.dumps(self._names))
