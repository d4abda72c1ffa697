"""Carries the short messages of node barriers: through shared memory if possible, and otherwise over Gloo."""

import contextlib
import datetime
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor

from .._core import SharedGather
from .._runtime.errors import Error


class Gathering(Protocol):
    """An all-gather of messages in progress. It can be awaited like a ``Work`` of torch.distributed."""

    def wait(self, timeout: datetime.timedelta) -> bool:
        """Returns whether it is complete. Raises RuntimeError if it has failed, and maybe after a timeout."""

    def is_completed(self) -> bool:
        """Returns whether it is complete or has failed."""

    def messages(self) -> list[bytes]:
        """Returns the message of each process, maybe with padding, once ``wait()`` has returned True."""


class MessageChannel(Protocol):
    """Connects the processes of a node.

    Attributes:
        capacity: The longest message, in bytes.
    """

    capacity: int

    def start(self, message: bytes) -> Gathering:
        """Begins an all-gather without blocking. The caller must have awaited the previous one."""

    def disconnect(self) -> None:
        """Fails the incomplete and later all-gathers of all processes, unless closing the group does so."""


class GlooGathering:
    """Gathers messages over a process group or backend. All processes must pass the same ``width``."""

    def __init__(self, group: Any, message: bytes, width: int) -> None:
        # A tensor that refers to a Python object would make Gloo's thread take the GIL to free it.
        own = torch.frombuffer(bytearray(message.ljust(width)), dtype=torch.uint8).clone()
        self._rows = torch.empty(group.size(), width, dtype=torch.uint8, device="cpu")
        self._work = start_gather(group, self._rows.view(-1), own)

    def wait(self, timeout: datetime.timedelta) -> bool:
        return bool(self._work.wait(timeout))

    def is_completed(self) -> bool:
        return bool(self._work.is_completed())

    def messages(self) -> list[bytes]:
        return [row.tobytes() for row in self._rows.numpy()]


class GlooChannel:
    """For processes on several hosts or in separate containers. Every message is padded to the capacity."""

    capacity = 4096

    def __init__(self, group: Any) -> None:
        self._group = group

    def start(self, message: bytes) -> Gathering:
        return GlooGathering(self._group, message, self.capacity)

    def disconnect(self) -> None:
        """Does nothing, because the group is not this object's to close."""


class _SharedGathering:
    """The latest round of a ``SharedGather``. It keeps the messages, which later rounds overwrite."""

    def __init__(self, gather: SharedGather) -> None:
        self._gather = gather
        self._messages: list[bytes] = []

    def wait(self, timeout: datetime.timedelta) -> bool:
        if not self._messages:
            self._messages = self._gather.wait(timeout.total_seconds()) or []
        return bool(self._messages)

    def is_completed(self) -> bool:
        return bool(self._messages) or not self._gather.is_waiting

    def messages(self) -> list[bytes]:
        return self._messages


class SharedMemoryChannel:
    """For the processes of one host. See runtime/node/shared_gather.h."""

    def __init__(self, gather: SharedGather) -> None:
        self._gather = gather
        self.capacity = gather.capacity

    def start(self, message: bytes) -> Gathering:
        self._gather.post(message)
        return _SharedGathering(self._gather)

    def disconnect(self) -> None:
        self._gather.disconnect()


def share_memory(
    pids: list[int], rank: int, all_gather: Callable[[Any], list[Any]]
) -> SharedMemoryChannel | None:
    """Collective: connects processes of one PID namespace. Returns None in all of them if one is unable to.

    Args:
        pids: The ID of each process, by local rank.
        rank: The local rank of this process.
        all_gather: Returns the value of every process, by other means.
    """
    gather = None
    if rank == 0:
        with contextlib.suppress(Error):
            gather = SharedGather.create(pids)
    handle = all_gather(gather.handle if gather else None)[0]
    if rank > 0 and handle:
        with contextlib.suppress(Error):  # another user's process, or a sandbox
            gather = SharedGather.open(pids, rank, handle)
    if all(all_gather(gather is not None)) and gather:
        return SharedMemoryChannel(gather)
    return None


def start_gather(group: Any, output: Tensor, own: Tensor) -> Any:
    """Starts an all-gather into one tensor, and returns its ``Work``."""
    gather = getattr(group, "all_gather_single", None) or group._allgather_base  # its earlier name
    return gather(output, own)
