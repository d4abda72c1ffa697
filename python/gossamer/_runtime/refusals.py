"""Raises the errors that rest on an inference from a script's behaviour, and may therefore be wrong."""

import contextlib
import warnings

from .._core import Checkpointer, RunSettings
from .errors import ConfigError, Error


class Refusals:
    """The setting ``strict_checks`` decides whether a suspected mistake ends the job."""

    def __init__(self, run: RunSettings, checkpointer: Checkpointer) -> None:
        self._is_strict = run.has_strict_checks
        self._checkpointer: Checkpointer | None = checkpointer
        self._reported: set[str] = set()

    def release_worker(self) -> None:
        """Call when the peer leaves the run. A check may use this object for longer."""
        self._checkpointer = None

    def refuse(self, message: str) -> None:
        """Withdraws the checkpoints of a resumed job that has yet to pass its checks, and raises ConfigError.

        Without strict checks, it warns once and returns, so the caller must be able to go on.

        Args:
            message: The cause, and how to correct the script.
        """
        if self._is_strict:
            if self._checkpointer:
                with contextlib.suppress(Error):  # a worker that is busy loading has none to withdraw
                    self._checkpointer.refuse_resume()
            raise ConfigError(f"{message}; if the script is correct as it is, set strict_checks=false")
        if message not in self._reported:
            self._reported.add(message)
            warnings.warn(message, stacklevel=2)
