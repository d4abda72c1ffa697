"""Keeps the collectives of ``torch.distributed`` from hanging a run with ``balance``.

Balanced peers take different numbers of micro-batches in a step. A script that makes a collective call after
every Nth batch, which is safe under DDP, therefore makes it in different steps. The first peer would wait in
``torch.distributed``, where the runtime cannot see it, and the others would wait for its next exchange.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist

from .._comm.communicator import Communicator
from .._comm.node import has_process_group
from .._runtime.peer import WorkerHandle

# The methods of ProcessGroup that all of its processes must call, without their underscores. PyTorch has many
# variants of each, and renames them from time to time.
_COLLECTIVES = "allreduce", "allgather", "alltoall", "barrier", "broadcast", "gather", "reduce", "scatter"


@contextlib.contextmanager
def checking_collectives(comm: Communicator) -> Iterator[None]:
    """Precedes each collective of the whole run with a barrier of the runtime, which compares the steps."""
    thread = threading.get_ident()  # the worker is not thread-safe

    def checked(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def check_and_call(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
            peer = comm.peer
            is_training = WorkerHandle.current() is peer and not (peer.finishing or peer.aborting)
            if is_training and threading.get_ident() == thread and group.size() == comm.world_size:
                # Any other barrier would let this peer go on to wait for a collective that nobody has called.
                call = f"torch.distributed's {name}()"
                with peer.calling(call), peer.guard():
                    peer.group.barrier(f"{call} at step {peer.progress.job_step}")
            return method(group, *args, **kwargs)

        return check_and_call

    with contextlib.ExitStack() as restore:
        if has_process_group() and comm.group.size > 1 and not comm.run.elastic:
            for attribute, original in list(vars(dist.ProcessGroup).items()):
                for name in filter(attribute.replace("_", "").startswith, _COLLECTIVES):
                    restore.callback(setattr, dist.ProcessGroup, attribute, original)
                    setattr(
                        dist.ProcessGroup, attribute, checked(name, getattr(dist.ProcessGroup, attribute))
                    )
        yield
