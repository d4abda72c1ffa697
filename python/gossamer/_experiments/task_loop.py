"""Computes the training passes of a ``Task`` in plain PyTorch, for one peer after the other."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from .._runtime.errors import ConfigError, Error
from .task import Task, describe_error
from .task_copies import Tensors, call_model, refusing_changes
from .task_data import SampleSet
from .task_model import TaskModel
from .task_outputs import compute_loss
from .task_pass import FOREIGN_TENSOR, PassResult, PeerSlice, ThreadCopies, refusing_shared_state
from .task_slices import SliceRunner
from .task_state import SharedState


class _Peer(NamedTuple):
    parameters: Tensors
    buffers: Tensors
    inputs: Any
    targets: Tensor


class LoopedPasses:
    """Each peer's random numbers depend only on its own seed, as in a process of its own."""

    def __init__(self, task: Task, model: TaskModel, samples: SampleSet, runner: SliceRunner) -> None:
        self._task = task
        self._model = model
        self._samples = samples
        self._runner = runner
        self._copies = ThreadCopies(model.module)
        self._checked: set[bool] = set()  # values of `differentiates`

    def run(self, peers: PeerSlice, differentiates: bool) -> PassResult:
        """Raises Error if the task has a bug."""
        try:
            with torch.set_grad_enabled(differentiates):
                if differentiates not in self._checked:
                    self._check(peers)
                    self._checked.add(differentiates)
                result = self._run_all(peers)
        except ConfigError:
            raise
        except Exception as error:
            self._runner.require_alone()
            self._explain(error, peers)
        self._runner.require_own_draws()
        return result

    def store_gradients(self, result: PassResult, out: Tensor) -> None:
        count = len(self._model.parameters)
        for peer, row in enumerate(out):
            torch.cat(list(result.gradients[peer * count : (peer + 1) * count]), out=row)

    def _run_all(self, peers: PeerSlice) -> PassResult:
        running = self._copies.get()
        losses, new_buffers = [], []
        gradients: list[Tensor] = []
        for peer in self._begin_passes(peers):
            with running.holding(peer.parameters | peer.buffers):  # checkpointing runs the modules again
                loss = self._forward(peer)
                if torch.is_grad_enabled():
                    loss.backward()  # type: ignore[no-untyped-call]
                    gradients += map(_flat_gradient, peer.parameters.values())
                new_buffers.append(running.read_buffers(peer.buffers))
            losses.append(loss.detach())
        stacked = {name: torch.stack([each[name] for each in new_buffers]) for name in peers.buffers}
        return PassResult(torch.stack(losses), gradients, stacked)

    def _begin_passes(self, peers: PeerSlice) -> Iterator[_Peer]:
        """Yields each peer with the generators seeded for it."""
        weights = {name: values.unbind() for name, values in self._model.split_weights(peers.weights).items()}
        for index, (rows, seed) in enumerate(zip(peers.rows, peers.seeds, strict=True)):
            self._runner.seed(seed)
            torch.clear_autocast_cache()  # an enclosing torch.autocast would keep the weights of all passes
            yield _Peer(
                {name: nn.Parameter(values[index]) for name, values in weights.items()},
                {name: values[index].clone() for name, values in peers.buffers.items()},
                self._samples.inputs(rows),
                self._samples.targets(rows),
            )

    def _forward(self, peer: _Peer, state: SharedState | None = None) -> Tensor:
        inputs = peer.inputs if self._task.transform is None else self._task.transform(peer.inputs, True)
        outputs = call_model(self._copies.get().module, inputs)
        if state and state.changed_attribute():
            self._runner.is_thread_safe = False  # the loss may take a value from the model in that way
        return compute_loss(self._task.loss, outputs, peer.targets)

    def _check(self, peers: PeerSlice) -> None:
        """Raises ConfigError if the first peer's forward pass changes or trains what is not its own."""
        running = self._copies.get()
        peer = next(self._begin_passes(peers))
        with (
            refusing_changes(peer.parameters),
            refusing_shared_state(self._task, running.module),
            running.holding(peer.parameters | peer.buffers),
        ):
            state = SharedState(loss=self._task.loss)
            leaves = _other_leaves(self._forward(peer, state), peer.parameters.values())
        # A pass may create leaves of its own, as Hugging Face does for gradient checkpointing.
        if any(leaf() is not None for leaf in leaves):
            gc.collect()
        if any(leaf() is not None for leaf in leaves):
            raise ConfigError(FOREIGN_TENSOR)

    def _explain(self, error: Exception, peers: PeerSlice) -> NoReturn:
        size = peers.rows.shape[1]
        failure = f"the task failed on a training batch of size {size}: {describe_error(error)}"
        if not self._succeeds(peers._replace(rows=peers.rows.repeat(1, 2))):
            raise Error(failure) from error
        raise ConfigError(
            f"{failure}\nlarger batches work, but a batch is at most trainer.batch_size and the peer's "
            "shard; if the partition has left so small a shard, use equal-dirichlet or fewer peers, or "
            "give each peer more samples"
        ) from error

    def _succeeds(self, peers: PeerSlice) -> bool:
        try:
            self._run_all(peers)
        except Exception:
            return False
        return True


def _flat_gradient(parameter: Tensor) -> Tensor:
    if parameter.grad is None:
        return parameter.new_zeros(parameter.numel())
    return parameter.grad.to_dense().flatten()


def _other_leaves(loss: Tensor, own: Iterable[Tensor]) -> list[weakref.ref[Tensor]]:
    """Returns the further tensors that would get a gradient."""
    leaves = set()
    seen: set[Any] = {None}
    nodes: list[Any] = [loss.grad_fn]
    while nodes:
        if (node := nodes.pop()) in seen:
            continue
        seen.add(node)
        nodes += [each for each, _ in node.next_functions]
        if hasattr(node, "variable"):
            leaves.add(node.variable)
    return [weakref.ref(leaf) for leaf in leaves.difference(own)]
