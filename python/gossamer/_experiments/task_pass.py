"""What the training passes of a ``Task`` have in common, with and without ``torch.vmap``."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from torch import Tensor, nn

from .._runtime.errors import ConfigError
from .task import Task
from .task_copies import USE_FUNCTION, RunningCopy, Tensors, refusing_changes
from .task_state import SharedState

FOREIGN_TENSOR = (
    "the task uses a trainable tensor that is not the peer's own, as when the loss reads model.parameters(); "
    "use parameters only in forward() and through their modules, freeze the tensors that are not to be "
    f"trained, or {USE_FUNCTION}"
)


class PeerSlice(NamedTuple):
    """The arguments of a pass. Each has the peers as its first dimension."""

    weights: Tensor
    buffers: Tensors
    rows: Tensor  # the batches, as indices into the training set
    seeds: list[int]


class PassResult(NamedTuple):
    """The losses and the new buffers have the peers as their first dimension."""

    losses: Tensor
    gradients: Sequence[Tensor]  # in the layout that store_gradients() takes
    buffers: Tensors


class ThreadCopies(threading.local):
    """A pass puts its tensors into the modules, so each thread has its own."""

    def __init__(self, original: nn.Module) -> None:
        self._original = original
        self._copy: RunningCopy | None = None

    def get(self) -> RunningCopy:
        self._copy = self._copy or RunningCopy(self._original)
        return self._copy


@contextlib.contextmanager
def refusing_shared_state(task: Task, module: nn.Module) -> Iterator[SharedState]:
    """Raises ConfigError if the block, a pass of this copy of the model, changes what all peers share."""
    state = SharedState(model=module, loss=task.loss, transform=task.transform)
    with refusing_changes(dict(module.named_parameters())):
        yield state
    if name := state.changed_generator():
        raise ConfigError(
            f"the task draws random numbers from {name}, which the peers would share; use PyTorch's "
            f"global generator, as in torch.rand(), or {USE_FUNCTION}"
        )
    if name := state.changed_attribute():
        raise ConfigError(
            f"a training pass of the task changes {name}, which the peers would share; keep such state "
            f"in a buffer of the model that has an initial value, or {USE_FUNCTION}. If the model only sets "
            "itself up in its first call, call it once before you make the task"
        )
