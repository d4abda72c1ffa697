"""Collectives between the processes of one node."""

import contextlib
import datetime
import enum
import itertools
import os
import socket
import struct
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast

import numpy
import torch
import torch.distributed as dist
from torch import Tensor

from .._core import ErrorCode
from .._runtime.errors import ConfigError, Error, PeerLostError, from_core
from .node_messages import Gathering, GlooChannel, GlooGathering, MessageChannel, share_memory, start_gather
from .serialization import dumps, loads

_T = TypeVar("_T")
WhileLate = Callable[[], contextlib.AbstractContextManager[None]]

_POLL_INTERVAL = datetime.timedelta(seconds=0.2)
_HEADER = struct.Struct("<BBq")  # of a process's message in a node barrier: its call, its section and a value
_UNUSED_TAG = 1 << 30  # no process sends a message with this tag or a higher one
_BOOT_ID = "/proc/sys/kernel/random/boot_id"


def machine_identity() -> str:
    """Returns a value that differs between machines, even if they have the same host name."""
    try:
        with open(_BOOT_ID) as file:
            return f"{socket.gethostname()} {file.read().strip()}"
    except OSError:  # some sandboxes hide it
        return socket.gethostname()


class Call(enum.IntEnum):
    """What a process is about to do together with the others of its node."""

    FINISH = 0
    LOOP_END = 1  # the last checkpoint of a loop
    BOUNDARY = 2  # the checkpoints and stop requests between two steps
    STEP = 3
    UPDATE = 4  # the lookahead before the first update of a step
    GRADIENTS = 5
    MEAN = 6
    COLLECTIVE = 7


UNNAMED_COLLECTIVE = "is in a collective"
_DESCRIPTIONS = {
    Call.FINISH: "has called finish()",
    Call.LOOP_END: "has reached the end of steps() or epochs()",
    Call.BOUNDARY: "is between two iterations of steps() or epochs()",
    Call.STEP: "ends a step",
    Call.UPDATE: "steps an optimizer",
    Call.GRADIENTS: "reduces gradients",
    Call.MEAN: "has called estimate_mean()",
    Call.COLLECTIVE: UNNAMED_COLLECTIVE,
}


class PendingSum(NamedTuple):
    """An all-reduce, or another collective, in progress."""

    wait: Callable[[], None]  # makes the result visible to the current stream; may be called repeatedly
    would_block: Callable[[], bool]  # whether wait() would block the host


class _Section(NamedTuple):
    """A part of the step in which this process runs no collective of its own accord.

    See ``NodeCollectives.enter_section()``.
    """

    call: Call
    while_late: WhileLate


_NO_SECTION = _Section(Call.COLLECTIVE, contextlib.nullcontext)


class _StopNotices:
    """Tells the processes of a host that one of them leaves on request, and has not failed.

    A collective cannot carry that notice, because the other processes may be blocked in one of the script's
    own collectives. A datagram is in the receiver's queue when sending returns, so it arrives before any
    connection closes.

    Attributes:
        address: Where this process receives notices, in the abstract socket namespace.
    """

    def __init__(self) -> None:
        self.address = f"\0gossamer-{os.urandom(16).hex()}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        weakref.finalize(self, self._socket.close)
        self._socket.setblocking(False)
        self._socket.bind(self.address)

    def send(self, address: str) -> None:
        with contextlib.suppress(OSError):  # it has exited, has a notice already, or is on another host
            self._socket.sendto(b"", address)

    def has_received(self) -> bool:
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError:
            return False
        return True


class NodeCollectives:
    """Runs the collectives of a node, and turns the failure of one of its processes into an error.

    Each exchange of tensors begins with a *node barrier*, at which the processes tell each other which call
    they are in. That turns mismatched calls and dead processes into errors, where NCCL would hang. Barriers
    and other messages travel through host memory, so that they never wait for a GPU: through shared
    memory if all processes can map it, and otherwise, or if they are long, through ``messages``.

    Args:
        tensors: The process group or backend for tensors on an accelerator.
        messages: One that accepts CPU tensors. It may be the same.
        ranks: The ranks of the processes, as the launcher or torch.distributed numbers them.
        owned: Whether ``close()`` ends the backends.

    Attributes:
        rank: The local rank of this process.
        pids: The IDs of the processes that this one can see, by their ``ranks``.
        while_waiting: Called several times per second during a long wait for the others.
    """

    def __init__(self, tensors: Any, messages: Any, ranks: list[int], owned: bool) -> None:
        self._tensors, self._messages, self._owned = tensors, messages, owned
        self.ranks, self.rank, self.size = ranks, messages.rank(), len(ranks)
        self._message_backend = _backend_for(messages, torch.device("cpu"))
        self._section = _NO_SECTION
        self.pids: dict[int, int] = {}
        self.while_waiting: Callable[[], None] = lambda: None
        self._unfinished: dict[Any, Any] = {}  # the backend of each work that _wait() has yet to complete
        self._channel: MessageChannel = GlooChannel(messages)
        self._latest: Gathering | None = None  # of that channel
        self._stop_notices = _StopNotices()
        # A process ID means nothing on another host or in another container.
        namespace = machine_identity(), os.stat("/proc/self/ns/pid").st_ino
        processes = self.all_gather((os.getpid(), namespace, self._stop_notices.address))
        self._stop_addresses = {address for _, _, address in processes} - {self._stop_notices.address}
        for rank, (pid, theirs, _) in zip(ranks, processes, strict=True):
            if theirs == namespace:
                self.pids[rank] = pid
        if len(self.pids) == self.size:
            pids = list(self.pids.values())
            self._channel = share_memory(pids, self.rank, self.all_gather) or self._channel

    def close(self, aborted: bool) -> None:
        """Releases the connections, which fails the calls in which other processes wait for this one."""
        self._cancel_unfinished()
        if self._owned and self._tensors is not self._messages:
            if aborted:
                self._tensors.abort()
            elif hasattr(self._tensors, "shutdown"):
                self._tensors.shutdown()
            else:  # before PyTorch 2.7
                self._tensors._shutdown()
        self._tensors = self._messages = self._message_backend = self._latest = None
        self._channel = GlooChannel(None)

    @property
    def other_has_stopped(self) -> bool:
        """Whether another process on this host has called ``stop_alone()``."""
        return self._stop_notices.has_received()

    def stop_alone(self) -> None:
        """Fails the current and later node barriers of all processes, so that they save with this one."""
        for address in self._stop_addresses:
            self._stop_notices.send(address)
        self._channel.disconnect()
        if _is_gloo(self._message_backend):
            _disconnect(self._message_backend)

    def enter_section(self, call: Call, while_late: WhileLate = contextlib.nullcontext) -> None:
        """Begins a part of the step that usually needs no node barrier.

        If it needs one after all, that barrier also tells the other processes which part this one is in.

        Args:
            call: The part. A collective in it matches only those of processes in the same part.
            while_late: The context in which the part's first collective waits for late processes.
        """
        self._section = _Section(call, while_late)

    def leave_section(self) -> bool:
        """Returns whether this process has been in a section without any node barrier."""
        section, self._section = self._section, _NO_SECTION
        return section is not _NO_SECTION

    def start_barrier(self, call: Call, value: int = 0, message: bytes = b"") -> Gathering:
        """Announces this process's call without waiting for the others to make theirs."""
        header = _HEADER.pack(call, self._section.call, value)
        self.leave_section()
        return self._start_gathering(header + message[: self._channel.capacity - _HEADER.size])

    def complete_barrier(
        self,
        barrier: Gathering,
        while_late: WhileLate = contextlib.nullcontext,
    ) -> tuple[list[Call], list[int]]:
        """Returns the call and the value of every process.

        A long wait takes place inside ``while_late()``.
        """
        self._wait(barrier, while_late)
        calls, sections, values = zip(*map(_HEADER.unpack_from, barrier.messages()), strict=True)
        updating = [section == Call.UPDATE for section in sections]
        if any(updating) and not all(updating):
            raise ConfigError(
                f"rank {self.ranks[updating.index(True)]} has not completed an optimizer.step() that the "
                "others of its node have; after an exception, call it again with the same gradients, or call "
                "gossip.skip_step()"
            )
        return list(map(Call, calls)), list(values)

    def mismatch(self, calls: list[Call]) -> ConfigError:
        """Returns the error for calls that cannot be reconciled."""

        def describe(call: Call) -> str:
            return f"rank {self.ranks[calls.index(call)]} {_DESCRIPTIONS[call]}"

        first, last = describe(min(calls)), describe(max(calls))
        return ConfigError(
            f"{first}, but {last}; the processes of a node act as one peer, and must make collective calls "
            "in the same order and after the same number of steps"
        )

    def barrier(self) -> None:
        """Waits until all processes have called it."""
        self._begin_collective()

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the value of every process. It accepts the types of ``dumps()``."""
        return list(map(loads, self.all_gather_bytes(dumps(value))))

    def all_gather_bytes(self, message: bytes) -> list[bytes]:
        """Returns the message of every process. Short ones travel with the node barrier."""
        barrier, sizes = self._begin_collective(message)
        if _HEADER.size + max(sizes) <= self._channel.capacity:
            rows = [row[_HEADER.size :] for row in barrier.messages()]
        else:
            rows = self._gather_messages(message, max(sizes))
        return [row[:size] for row, size in zip(rows, sizes, strict=True)]

    def run_on_leader(self, function: Callable[[], _T]) -> _T:
        """Calls ``function`` on local rank 0, and returns its result or raises its Error in all processes."""
        outcome: dict[str, Any] = {}
        if self.rank == 0:
            try:
                outcome = {"result": function()}
            except Error as error:
                outcome = {"code": error.code.value, "message": str(error)}
        outcome = self.all_gather(outcome)[0]
        if "code" in outcome:
            raise from_core(ErrorCode(outcome["code"]), outcome["message"].encode())
        return cast(_T, outcome["result"])

    def count(self, flags: list[bool]) -> list[int]:
        """Returns how many processes have set each flag. Call it after a node barrier."""
        rows = self._gather_messages(bytes(flags), len(flags))
        counts: list[int] = numpy.sum([numpy.frombuffer(row, bool, len(flags)) for row in rows], 0).tolist()
        return counts

    def start_sum(self, tensor: Tensor) -> PendingSum:
        """Starts an in-place all-reduce. Call it after a node barrier."""
        return self._start(tensor, lambda group: group.allreduce([tensor], dist.AllreduceOptions()))

    def backend_name(self, device: torch.device) -> str:
        """Returns the library that carries the tensors of a device, such as "NCCL" or "Gloo"."""
        name: str = _backend_for(self._group_for(device), device).name()
        if "nccl" in name.lower():  # PyTorch has several implementations
            return "NCCL"
        return "Gloo" if name == "gloo" else name

    def average(self, tensor: Tensor) -> None:
        """Replaces a tensor with its mean over the processes."""
        self._begin_collective()
        self.start_sum(tensor).wait()
        tensor.div_(self.size)

    def broadcast(self, tensor: Tensor, local_rank: int = 0) -> None:
        """Overwrites a tensor with that of another process."""
        self._begin_collective()
        self._start(tensor, lambda group: _broadcast(group, tensor, local_rank)).wait()

    def gather_in_place(self, tensor: Tensor, after_barrier: bool = False) -> None:
        """Fills in the other processes' parts of a tensor that consists of one equal part per process."""
        if not after_barrier:
            self._begin_collective()
        own = tensor.chunk(self.size)[self.rank]
        self._start(tensor, lambda group: start_gather(group, tensor, own)).wait()

    def explain_failure(self, error: BaseException) -> PeerLostError | None:
        """Identifies the exited process, if any, that may have caused a torch.distributed error."""
        if not _may_come_from_backend(error):
            return None
        deadline = time.monotonic() + 1  # connections close shortly before their process disappears
        while time.monotonic() < deadline:
            if self.other_has_stopped:
                return PeerLostError("another process of this node has stopped on request")
            lost = self.find_exited()
            if lost:
                return lost
            time.sleep(0.05)
        return None

    def find_exited(self) -> PeerLostError | None:
        """Returns an error that names the node's processes on this host that have exited, if any have."""
        exited = [f"rank {rank} (pid {pid})" for rank, pid in self.pids.items() if not _alive(pid)]
        if not exited:
            return None
        return PeerLostError(f"this node cannot continue: {' and '.join(exited)} exited")

    def _has_suspended_process(self) -> bool:
        return any(process_state(pid) == "T" for pid in self.pids.values())

    def _begin_collective(self, message: bytes = b"") -> tuple[Gathering, list[int]]:
        """Waits until all processes are about to run a collective. Also returns the sizes of the messages."""
        section, while_late = self._section
        own = Call.BOUNDARY if section == Call.BOUNDARY else Call.COLLECTIVE
        barrier = self.start_barrier(own, len(message), message)
        calls, sizes = self.complete_barrier(barrier, while_late)
        if set(calls) == {own}:
            return barrier, sizes
        # Processes that have finished training still take part in step boundaries, and will now enter it.
        if max(calls) == Call.BOUNDARY:
            return self._begin_collective(message)
        raise self.mismatch(calls)

    def _start_gathering(self, message: bytes) -> Gathering:
        """Begins the channel's next all-gather, after the previous one."""
        previous = self._latest
        if previous in self._unfinished:  # a hook makes a collective call after a reduction was announced
            self._wait(previous)
        with self._explain_failures():
            self._latest = gathering = self._channel.start(message)
        self._unfinished[gathering] = self._message_backend
        return gathering

    def _gather_messages(self, message: bytes, longest: int) -> list[bytes]:
        """Returns the message of every process, maybe with padding. Call it after a node barrier."""
        gathering: Gathering
        if longest <= self._channel.capacity:
            gathering = self._start_gathering(message)
        else:
            with self._explain_failures():
                gathering = GlooGathering(self._messages, message, longest)
        self._wait(gathering)
        return gathering.messages()

    def _group_for(self, device: torch.device) -> Any:
        # With FSDP2's CPU offload, the parameters are on the host although the script's group has only NCCL.
        return self._messages if device.type == "cpu" else self._tensors

    def _start(self, tensor: Tensor, start: Callable[[Any], Any]) -> PendingSum:
        """Calls ``start`` with the group for the tensor's device, and tracks the work that it returns."""
        group = self._group_for(tensor.device)
        with self._explain_failures():
            work = start(group)
        backend = _backend_for(group, tensor.device)
        is_gloo = _is_gloo(backend)
        if is_gloo:
            self._unfinished[work] = backend

        def complete() -> None:
            if is_gloo:
                self._wait(work)
            else:  # NCCL makes only the stream wait, and would fail after a timeout
                with self._explain_failures():
                    work.wait()

        waits_on_device = "nccl" in backend.name().lower()

        def would_block() -> bool:
            return not waits_on_device and not work.is_completed()

        return PendingSum(complete, would_block)

    def _cancel_unfinished(self) -> None:
        """Fails the collectives that this process abandons. Gloo's destructor would wait for them."""
        unfinished, self._unfinished = self._unfinished, {}
        backends = {backend for work, backend in unfinished.items() if not work.is_completed()}
        self._channel.disconnect()
        for backend in backends:
            if _is_gloo(backend):
                _disconnect(backend)

    def _wait(self, work: Any, while_late: WhileLate = contextlib.nullcontext) -> None:
        """Waits in short intervals, between which Python handles signals such as Ctrl-C."""
        try:
            self._unfinished.setdefault(work, self._message_backend)
            while not _completes_soon(work):
                self.while_waiting()
                # A late process's own watchdog decides whether it hangs, unless that is suspended with it.
                if not self._has_suspended_process():
                    with while_late():
                        while not (_completes_soon(work) or self._has_suspended_process()):
                            self.while_waiting()
            self._unfinished.pop(work, None)
        except BaseException as error:
            self._cancel_unfinished()
            if not _may_come_from_backend(error):
                raise
            # A process that has left the run closes its connections, but may take a while to exit.
            unknown = PeerLostError(
                f"this node cannot continue: one of ranks {self.ranks} has failed ({error})"
            )
            raise self.explain_failure(error) or unknown from error

    @contextlib.contextmanager
    def _explain_failures(self) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:
            lost = self.explain_failure(error)
            if lost:
                raise lost from error
            raise


def _backend_for(group: Any, device: torch.device) -> Any:
    if isinstance(group, dist.ProcessGroup):
        return group._get_backend(device)
    return group


def _may_come_from_backend(error: BaseException) -> bool:
    """Gloo raises plain RuntimeErrors, and Gossamer's own errors derive from that class too."""
    return isinstance(error, RuntimeError) and not isinstance(error, Error)


def _is_gloo(backend: Any) -> bool:
    return bool(backend.name() == "gloo")


def _disconnect(backend: Any) -> None:
    """Fails all collectives of a Gloo backend, in all of its processes.

    Its ``abort()`` does nothing, but a receive that times out closes all connections of one network device.
    The tag selects the device.
    """
    backend = getattr(backend, "wrapped_pg", backend)  # with TORCH_DISTRIBUTED_DEBUG
    devices = len(backend.options._devices)
    others = set(range(backend.size())) - {backend.rank()}
    for device, source in itertools.product(range(devices), others):
        with contextlib.suppress(RuntimeError):  # the timeout, or a connection that is already closed
            work = backend.recv([torch.empty(1, device="cpu")], source, _UNUSED_TAG + device)
            work.wait(datetime.timedelta(milliseconds=1))


def _completes_soon(work: Any) -> bool:
    """Waits for one poll interval. Raises the work's error if it has failed."""
    with contextlib.suppress(RuntimeError):  # a timeout leaves the work running
        return bool(work.wait(_POLL_INTERVAL))
    return bool(work.is_completed() and work.wait(_POLL_INTERVAL))


def _broadcast(group: Any, tensor: Tensor, root: int) -> Any:
    options = dist.BroadcastOptions()
    options.rootRank = root
    return group.broadcast([tensor], options)


def process_state(pid: int) -> str:
    """Returns the letter that ``ps`` shows, or "X" if the process is gone."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return "X"
    return status.rpartition(") ")[2][0]  # follows the command's name, which may contain anything


def _alive(pid: int) -> bool:
    return process_state(pid) not in "ZX"  # a zombie has exited, but its parent has not noticed yet
