"""Turns Ctrl-C and a job scheduler's termination signals into a request to checkpoint and stop."""

import enum
import logging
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

logger = logging.getLogger("gossamer")

STOP_SIGNALS = {signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP}
_HANDLED_SIGNALS = STOP_SIGNALS | {signal.SIGINT}
_PEER_PID = "_GOSSAMER_PEER_PID"
_POLL_INTERVAL_S = 0.02


class Place(enum.Enum):
    """What the main thread is running."""

    SCRIPT = enum.auto()  # the script's own code, and not as a callback
    FORWARD_PASS = enum.auto()  # of any PyTorch module, whoever has called it
    PACKAGE = enum.auto()  # anything else inside a call of this package


class StopSignalHandler:
    """Forwards stop signals to ``request``, and keeps them from killing this process's DataLoader workers.

    Schedulers signal every process of a job, but the workers are needed until the checkpoint is saved.
    Programs that the workers start are not affected.

    Args:
        request: Called for each signal.
        grace_period_s: The time that the process has to exit after the first one.
        can_interrupt: Returns whether the script can save if it is interrupted at a given place. Once two
            thirds of the grace period have passed, another thread polls this function.
        interrupt: Called once in the main thread, like a signal handler, when that function returns True.

    Attributes:
        received: Whether a signal has arrived.
        expects_kill: Whether one other than SIGUSR1 has. SIGUSR1 is only a scheduler's advance notice.
    """

    def __init__(
        self,
        request: Callable[[], None],
        grace_period_s: float,
        can_interrupt: Callable[[Place], bool],
        interrupt: Callable[[], None],
    ) -> None:
        self.request = request
        self.received = False
        self.expects_kill = False
        self._policy = StopPolicy(grace_period_s)
        self._can_interrupt = can_interrupt
        self._interrupt = interrupt
        self._delay_s = grace_period_s * 2 / 3  # the worker interrupts its own waits after half
        self._done = threading.Event()  # no interruption is needed any more
        self._expects_own_signal = False
        os.environ[_PEER_PID] = str(os.getpid())
        multiprocessing.util.register_after_fork(self, _protect_worker)

    def install(self) -> None:
        """Handles the stop signals that the application neither handles nor ignores."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in _HANDLED_SIGNALS:
            handler = signal.getsignal(number)
            if number == signal.SIGINT and hasattr(sys, "ps1"):
                continue  # a notebook loses nothing when a cell is interrupted
            if handler is _default_handler(number) or isinstance(handler, StopSignalHandler):
                signal.signal(number, self)

    def close(self, stopping: bool) -> None:
        """Removes the handlers, unless a duplicate signal could still disturb an orderly stop."""
        os.environ.pop(_PEER_PID, None)
        self._done.set()
        if stopping or threading.current_thread() is not threading.main_thread():
            return
        for number in _HANDLED_SIGNALS:
            if signal.getsignal(number) is self:
                signal.signal(number, _default_handler(number))

    def note_signal(self, number: int) -> None:
        """Requests the stop, and begins the grace period. A framework's own handler may call it too."""
        _discard_closed_output()
        self.request()
        if number != signal.SIGUSR1:
            self.expects_kill = True
        if not self.received:
            self.received = True
            threading.Thread(target=self._signal_when_overdue, daemon=True).start()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._expects_own_signal:
            self._expects_own_signal = False
            if not self._done.is_set() and self._can_interrupt(_place_of(frame)):  # it may have moved on
                self._done.set()
                self._interrupt()
            return
        if self._policy.should_exit_now(number):
            signal.signal(number, _default_handler(number))
            signal.raise_signal(number)
        self.note_signal(number)
        if number == signal.SIGINT:
            logger.warning("gossamer: saving and stopping; press Ctrl-C again to abort")

    def _signal_when_overdue(self) -> None:
        """Signals the main thread once the stop is overdue, because nothing else can interrupt it."""
        main = threading.main_thread().ident
        assert main is not None
        self._done.wait(self._delay_s)
        while not self._done.wait(_POLL_INTERVAL_S):
            handled = [number for number in _HANDLED_SIGNALS if signal.getsignal(number) is self]
            if self._expects_own_signal or not handled:
                continue
            if self._can_interrupt(_place_of(sys._current_frames().get(main))):
                self._expects_own_signal = True
                signal.pthread_kill(main, handled[0])


def _default_handler(number: int) -> Callable[[int, FrameType | None], object] | signal.Handlers:
    return signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL


def _place_of(frame: FrameType | None) -> Place:
    """Classifies a stack by its innermost call of a PyTorch module or of this package.

    ``launch()`` does not count as such a call, because it only starts the script.
    """
    while frame:
        module = frame.f_globals.get("__name__", "")
        if module in ("gossamer._runtime.launch", "gossamer._experiments.launch"):
            break
        if module.startswith("gossamer."):
            return Place.PACKAGE
        if module == "torch.nn.modules.module" and frame.f_code.co_name.endswith("_call_impl"):
            return Place.FORWARD_PASS
        frame = frame.f_back
    return Place.SCRIPT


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
    """Runs in a new ``multiprocessing`` child, and makes it ignore stop signals except from its peer."""
    parent = multiprocessing.parent_process()
    peer_pid = int(os.environ.pop(_PEER_PID, 0))
    if parent is None or parent.pid != peer_pid:
        return

    def filter_signals() -> None:
        for number in _HANDLED_SIGNALS:
            accept_signal_only_from(peer_pid, number)  # Process.terminate() must still work

    def exit_with_parent() -> None:  # which may have died of a signal that this process ignored
        parent.join()
        os._exit(0)

    for number in _HANDLED_SIGNALS:
        if isinstance(signal.getsignal(number), StopSignalHandler):
            signal.signal(number, _default_handler(number))
    filter_signals()
    threading.Thread(target=exit_with_parent, daemon=True).start()
    # A DataLoader worker is about to replace the handler of SIGTERM, and has no hook that runs after that.
    loader = sys.modules.get("torch.utils.data._utils.signal_handling")
    if loader:
        install = loader._set_worker_signal_handlers

        def install_and_filter() -> None:
            install()
            filter_signals()

        vars(loader)["_set_worker_signal_handlers"] = install_and_filter


# Workers started through a forkserver inherit the peer's environment, but not its after-fork callbacks.
if _PEER_PID in os.environ:
    multiprocessing.util.register_after_fork(_protect_worker, _protect_worker)
