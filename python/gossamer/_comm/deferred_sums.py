"""Exact sums over all processes, whose results a caller takes some steps after it has begun them."""

import collections

import numpy

from .._core import ErrorCode
from .._runtime.errors import from_core
from .communicator import Communicator

_TOPIC = "deferred-sum"
_WIRE_TYPE = "<f8"


class DeferredSums:
    """A queue of sums of small vectors, for a run with fixed membership. A peer may have only one.

    All processes must call ``begin()`` and ``take()`` at the same points of the script, as with collectives.
    Each peer sends its vector to peer 0, which adds them in the order of the ranks and returns the result.
    Nobody waits if peer 0 has called ``advance()`` between the last peer's ``begin()`` and the first one's
    ``take()``.

    Args:
        comm: The peer's communicator.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._is_root = comm.group.rank == 0
        self._senders = range(1, comm.group.size) if self._is_root else range(1)
        self._inbox: dict[int, collections.deque[bytes]] = {
            peer: collections.deque() for peer in self._senders
        }
        self._open: collections.deque[numpy.ndarray] = collections.deque()  # this peer's vectors
        self._complete: collections.deque[numpy.ndarray] = collections.deque()

    def begin(self, values: list[float]) -> None:
        """Contributes to a new sum. It waits only for the processes of this node."""
        comm = self._comm
        with comm.guard():
            parts = comm.node.all_gather(values) if comm.node else [values]
            own = numpy.array(parts, _WIRE_TYPE).sum(0)
            if not self._is_root:
                comm.group.send(0, _TOPIC, own.tobytes())
        self._open.append(own)

    def advance(self, wait: bool = False) -> None:
        """Completes the sums whose messages have arrived. With ``wait``, it first waits for a new message."""
        with self._comm.guard():
            for sender, message in self._comm.group.receive(_TOPIC, wait):
                if sender not in self._inbox:
                    raise from_core(ErrorCode.CORRUPT, f"peer {sender} sent an unexpected sum".encode())
                self._inbox[sender].append(message)
            while self._open and all(self._inbox.values()):
                self._complete.append(self._combine(self._open.popleft()))

    def take(self) -> list[float]:
        """Removes and returns the oldest sum, which is bitwise the same in all processes.

        Raises:
            PeerLostError: A peer has failed before the sum was complete.
            Error: The vectors differ in length.
        """
        self.advance()
        while not self._complete:
            self.advance(wait=True)
        return self._complete.popleft().tolist()

    def _combine(self, own: numpy.ndarray) -> numpy.ndarray:
        received = [self._read(sender, own.nbytes) for sender in self._senders]
        if not self._is_root:
            return received[0]
        total = sum(received, own)
        for peer in self._senders:
            self._comm.group.send(peer, _TOPIC, total.tobytes())
        return total

    def _read(self, sender: int, size: int) -> numpy.ndarray:
        message = self._inbox[sender].popleft()
        if len(message) != size:
            problem = f"peer {sender} sent {len(message)} bytes for a sum of {size}; log alike on all ranks"
            raise from_core(ErrorCode.CORRUPT, problem.encode())
        return numpy.frombuffer(message, _WIRE_TYPE)
