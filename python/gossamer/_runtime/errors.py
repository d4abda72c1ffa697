"""Exceptions raised by Gossamer."""

from typing import Any

from .._core import ErrorCode, PeerNames, exit_code

_ESCAPES = {code: f"\\x{code:02x}" for code in [*range(0x20), *range(0x7F, 0xA0)] if chr(code) not in "\n\t"}


def printable(text: str) -> str:
    """Escapes control characters, so that text from a peer or a file cannot drive the terminal."""
    return text.translate(_ESCAPES)


class Error(RuntimeError):
    """Base class of Gossamer's exceptions.

    Attributes:
        results: If ``simulate()`` or ``launch()`` raises because training has diverged: the ``Results`` until
            then, provided that a step was recorded. Otherwise None.
    """

    code = ErrorCode.INTERNAL
    results: Any = None

    def __str__(self) -> str:
        return printable(super().__str__())

    @property
    def exit_code(self) -> int:
        """The exit code that the ``gossamer`` command uses for this error."""
        return exit_code(self.code)


class ConfigError(Error, ValueError):
    """An argument, setting or model is invalid or unsupported."""

    code = ErrorCode.INVALID_ARGUMENT


class FinishedJobError(ConfigError):
    """A script with several jobs has started one that had already finished. It can go on with the next."""


class PeerLostError(Error):
    """Another peer failed or timed out, so this peer cannot continue."""

    code = ErrorCode.PEER_GONE


class SourceLostError(Error):
    """The source of a broadcast is not available in an elastic run. Training can continue."""

    code = ErrorCode.NOT_FOUND


class QueueFullError(Error):
    """``send()`` has sent nothing, because the queue to that peer is full. Training can continue."""

    code = ErrorCode.WOULD_BLOCK


# After these errors, a peer remains part of the run.
RECOVERABLE = ConfigError, QueueFullError, SourceLostError

for _class in Error, ConfigError, FinishedJobError, PeerLostError, QueueFullError, SourceLostError:
    _class.__module__ = "gossamer"  # tracebacks show the name under which scripts catch it

_TYPES: dict[ErrorCode, type[Error]] = {
    ErrorCode.INVALID_ARGUMENT: ConfigError,
    ErrorCode.VERSION: ConfigError,
    ErrorCode.PEER_GONE: PeerLostError,
    ErrorCode.TIMED_OUT: PeerLostError,
    ErrorCode.EVICTED: PeerLostError,
    ErrorCode.ABORTED: PeerLostError,
}


def from_core(code: ErrorCode, message: bytes) -> Error:
    """Creates the exception for an error of the C++ runtime. Called by the binding."""
    text = message.decode(errors="replace")
    if code == ErrorCode.DIVERGED:
        text = f"training diverged: {text}"
    error = _TYPES.get(code, Error)(text)
    error.code = code
    return error


def use_peer_names(error: Error, names: PeerNames) -> Error:
    """Makes the message of ``error`` call the peers by their names, and returns ``error``."""
    error.args = (names.apply(str(error).encode(errors="replace")).decode(errors="replace"),)
    return error


def to_core(error: BaseException) -> tuple[ErrorCode, bytes]:
    """Returns the code and message with which a peer reports the exception that ended it."""
    if isinstance(error, Error) and not isinstance(error, RECOVERABLE):
        code, message = error.code, str(error)
    else:
        code = ErrorCode.INTERNAL if isinstance(error, Exception) else ErrorCode.INTERRUPTED
        message = f"{type(error).__name__}: {error}".rstrip(": ")
    return code, message.encode(errors="replace")
