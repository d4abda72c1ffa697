"""Turns a job scheduler's termination signals into a request to checkpoint and stop."""

import multiprocessing
import multiprocessing.util
import os
import select
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType

from .._core import StopPolicy, accept_signal_only_from

STOP_SIGNALS = {signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP}
_PEER_PID = "_GOSSAMER_PEER_PID"


class StopSignalHandler:
    """Forwards stop signals to ``request``, and keeps them from killing this process's DataLoader workers.

    Schedulers signal every process of a job, but the workers are needed until the checkpoint is saved.
    Programs that the workers start are not affected.

    Args:
        request: Called for each signal.
        grace_period_s: The time that the process has to exit after the first one.
        overdue: Called like a signal handler once two thirds of that time have passed. It takes whether
            the main thread is outside of all calls of this package.

    Attributes:
        received: Whether a signal has arrived.
    """

    def __init__(
        self, request: Callable[[], None], grace_period_s: float, overdue: Callable[[bool], None]
    ) -> None:
        self.request = request
        self.received = False
        self._policy = StopPolicy(grace_period_s)
        self._overdue = overdue
        self._delay_s = grace_period_s * 2 / 3  # the worker interrupts its own waits after half
        self._timer: threading.Timer | None = None
        self._is_overdue = False
        os.environ[_PEER_PID] = str(os.getpid())
        multiprocessing.util.register_after_fork(self, _protect_worker)

    def install(self) -> None:
        """Handles the stop signals that the application neither handles nor ignores."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in STOP_SIGNALS:
            handler = signal.getsignal(number)
            if handler is signal.SIG_DFL or isinstance(handler, StopSignalHandler):
                signal.signal(number, self)

    def close(self, stopping: bool) -> None:
        """Removes the handlers, unless a duplicate signal could still disturb an orderly stop."""
        os.environ.pop(_PEER_PID, None)
        if self._timer:
            self._timer.cancel()
        if stopping or threading.current_thread() is not threading.main_thread():
            return
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is self:
                signal.signal(number, signal.SIG_DFL)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._policy.should_exit_now(number):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        _discard_closed_output()
        self.request()
        if not self.received:
            self.received = True
            self._timer = threading.Timer(self._delay_s, self._signal_again, [number])
            self._timer.daemon = True
            self._timer.start()
        elif self._is_overdue:
            self._is_overdue = False
            self._overdue(_is_outside_package(frame))

    def _signal_again(self, number: int) -> None:
        """Only a signal makes the main thread leave what it is doing."""
        main = threading.main_thread().ident
        if main and signal.getsignal(number) is self:
            self._is_overdue = True
            signal.pthread_kill(main, number)


def _is_outside_package(frame: FrameType | None) -> bool:
    """Whether the script's own code is running, and not as a callback. ``launch()`` only starts a script."""
    while frame:
        module = frame.f_globals.get("__name__", "")
        if module == f"{__package__}.launch":
            break
        if module.startswith("gossamer."):
            return False
        frame = frame.f_back
    return True


def _discard_closed_output() -> None:
    """Keeps the script's next ``print()`` from failing before it has saved, as after a terminal's hangup."""
    outputs = select.poll()
    for descriptor in 1, 2:
        outputs.register(descriptor, 0)
    for descriptor, events in outputs.poll(0):
        if events & (select.POLLHUP | select.POLLERR):
            with open(os.devnull, "wb") as sink:
                os.dup2(sink.fileno(), descriptor)


def _protect_worker(_: object) -> None:
    parent = multiprocessing.parent_process()
    peer_pid = int(os.environ.pop(_PEER_PID, 0))
    if parent is None or parent.pid != peer_pid:
        return

    def filter_signals() -> None:
        for number in STOP_SIGNALS:
            accept_signal_only_from(peer_pid, number)  # Process.terminate() must still work

    def exit_with_parent() -> None:  # which may have died of a signal that this process ignored
        parent.join()
        os._exit(0)

    for number in STOP_SIGNALS:
        if isinstance(signal.getsignal(number), StopSignalHandler):
            signal.signal(number, signal.SIG_DFL)
    filter_signals()
    threading.Thread(target=exit_with_parent, daemon=True).start()
    # A DataLoader worker is about to replace the handler of SIGTERM, and has no hook that runs after that.
    if loader := sys.modules.get("torch.utils.data._utils.signal_handling"):
        install = loader._set_worker_signal_handlers

        def install_and_filter() -> None:
            install()
            filter_signals()

        vars(loader)["_set_worker_signal_handlers"] = install_and_filter


# Workers started through a forkserver inherit the peer's environment, but not its after-fork callbacks.
if _PEER_PID in os.environ:
    multiprocessing.util.register_after_fork(_protect_worker, _protect_worker)
