"""Passes logged losses and other scalars to the metrics without waiting for the GPU."""

import enum
from collections.abc import Callable
from typing import SupportsFloat

from torch import Tensor

from .._comm.tensors import start_download
from .._runtime.peer import WorkerHandle


class LogPosition(enum.Enum):
    """Where the script is. Without an explicit loop, only a backward pass shows that a step has begun."""

    START = enum.auto()  # before the first backward pass and step
    IN_STEP = enum.auto()
    AFTER_STEP = enum.auto()  # in the iteration that has taken the step
    BETWEEN_STEPS = enum.auto()  # after a step, and before the next backward pass


class LossLog:
    """Attributes each loss to its step, whether the script logs it before or after ``optimizer.step()``.

    A step's record stays open until the next step ends, so a value on a GPU is read only then.
    """

    def __init__(self, peer: WorkerHandle) -> None:
        self._peer = peer
        self._logs_before_backward = False  # as the first step of a plain loop has shown
        self._current: list[float | Callable[[], float]] = []
        self._downloads: list[Callable[[], float]] = []
        self._scalars: list[tuple[str, Callable[[], float]]] = []

    def add(self, loss: SupportsFloat, position: LogPosition) -> None:
        value = _start_download(loss) or to_float(loss)
        self._logs_before_backward |= position == LogPosition.START
        if position == LogPosition.IN_STEP or (
            position != LogPosition.AFTER_STEP and self._logs_before_backward
        ):
            self._current.append(value)
        elif position == LogPosition.BETWEEN_STEPS and isinstance(loss, Tensor) and loss.grad_fn:
            # It belongs to the last step, unless its own backward pass is still to come.
            read = _reader(value)
            self._downloads.append(read)
            loss.register_hook(lambda _: self._move_to_current_step(read))
        elif callable(value):
            self._downloads.append(value)
        else:
            self._peer.reporter.log("loss", value)

    def add_scalar(self, name: str, value: SupportsFloat) -> None:
        """Records a value for the last completed step, in the order of the calls."""
        download = _start_download(value)
        if WorkerHandle.simulated or self._peer.evaluating or not (download or self._scalars):
            self._peer.log(name, to_float(value))
        else:  # a number must not overtake the values that are still on the GPU
            self._scalars.append((name, download or _reader(to_float(value))))

    def end_step(self) -> list[float]:
        """Returns those losses of the step that is ending which are known already."""
        self.flush()
        values, self._current = self._current, []
        self._downloads += [value for value in values if callable(value)]
        return [value for value in values if not callable(value)]

    def _move_to_current_step(self, read: Callable[[], float]) -> None:
        if read in self._downloads:
            self._downloads.remove(read)
            self._current.append(read)

    def flush(self) -> None:
        """Records the values of all completed steps."""
        while self._downloads:
            self._peer.reporter.log("loss", self._downloads.pop(0)())
        while self._scalars:
            name, read = self._scalars.pop(0)
            self._peer.log(name, read())


def to_float(value: SupportsFloat) -> float:
    if isinstance(value, Tensor):  # PyTorch warns about converting one that requires a gradient
        value = value.detach()
    return float(value)


def _reader(value: float | Callable[[], float]) -> Callable[[], float]:
    if callable(value):
        return value
    return lambda: value


def _start_download(value: SupportsFloat) -> Callable[[], float] | None:
    """Returns a function that waits for a CUDA scalar's value, or None for any other value."""
    if type(value) is not Tensor or not value.is_cuda or value.numel() != 1:
        return None
    download = start_download(value)
    return lambda: float(download())
