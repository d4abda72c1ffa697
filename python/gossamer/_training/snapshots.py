"""Averages the models of simulated peers outside of virtual time, so that no peer waits or sends for it.

A peer adds its model to a shared sum and trains on. It evaluates the mean at a later step boundary, once all
others have added theirs.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import math
import statistics
import weakref
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._optim.copies import Mode
from .._runtime.peer import MAX_LEAD_STEPS, SimulatedHost
from .._state.averaged_model import FiniteMean
from .._state.replica import ModelReplica


class _Mean:
    """The models that the peers have added for one evaluation."""

    def __init__(self, step: int) -> None:
        self.step, self.is_closed = step, False
        self.steps: list[int] = []  # of the models
        self._priority = math.inf  # of the peer that provides the tensors which are not averaged
        self._copied: dict[str, Tensor] = {}
        self._means: dict[str, FiniteMean] = {}  # of the buffers and frozen parameters
        self._sums: dict[str, Tensor] = {}  # of the weights, where a value that is not finite must show
        self._shapes: dict[str, torch.Size] = {}  # of both

    def add(self, replica: ModelReplica, step: int, priority: int, averages: bool) -> None:
        tensors = {name: tensor.detach() for name, tensor in replica.varying_tensors().items()}
        if not self.steps:
            self._begin(tensors, replica.untrained_names())
        for name, shape in list(self._shapes.items()):
            if name not in tensors or tensors[name].shape != shape:
                del self._shapes[name]  # such as a cache, which stays local
            elif name in self._means:
                self._means[name].add(tensors[name][None])
            else:
                self._sums[name] += tensors[name]
        if priority < self._priority:
            self._priority = priority
            names = list(tensors)
            if averages:
                names = replica.copied_tensors(tensors)
            self._copied = {name: tensors[name].clone() for name in names}
        self.steps.append(step)

    def _begin(self, tensors: dict[str, Tensor], untrained: set[str]) -> None:
        for name, tensor in tensors.items():
            self._shapes[name] = tensor.shape
            if name in untrained:
                self._means[name] = FiniteMean(tensor)
            else:
                dtype = torch.promote_types(tensor.dtype, torch.float64)
                self._sums[name] = torch.zeros_like(tensor, dtype=dtype)

    def values_for(self, replica: ModelReplica) -> Iterator[tuple[Tensor, Tensor]]:
        for name, tensor in replica.varying_tensors().items():
            if tensor.shape == self._shapes.get(name):
                yield tensor, torch.empty_like(tensor).copy_(self._value(name, tensor.detach()))

    def _value(self, name: str, own: Tensor) -> Tensor:
        if name in self._copied:
            return self._copied[name]
        if name in self._means:
            return self._means[name].result(own)
        return self._sums[name] / len(self.steps)


@dataclasses.dataclass
class Snapshot:
    """What a peer needs to evaluate a mean as it would have at ``step``."""

    step: int
    mean: _Mean
    others: list[tuple[Tensor, Tensor]]  # tensors outside the model, such as a personal head, with values
    modes: list[Mode]


class Snapshots:
    """One peer's part in the averages of a simulation.

    Synchronous peers add their models at the same step. Asynchronous ones reach a step at very different
    times, so they add theirs whenever the mean number of steps passes a multiple of ``every``.
    """

    def __init__(
        self,
        host: SimulatedHost,
        comm: Communicator,
        replica: ModelReplica,
        every: int,
        registered_modules: Callable[[], list[nn.Module]],
    ) -> None:
        self._registered_modules = registered_modules
        self._host, self._comm, self._replica, self._every = host, comm, replica, every
        self.asynchronous = comm.run.asynchronous
        self._priority = comm.rank  # the lowest provides the tensors that are not averaged
        if comm.rank == comm.exchange.server:
            self._priority = -1
        self._averages = comm.mixes_models and comm.exchange.server is None
        self._all: list[Snapshots]
        self._means: weakref.WeakValueDictionary[int, _Mean]  # by step
        self._all, self._means = host.shared.setdefault(Snapshots, ([], weakref.WeakValueDictionary()))
        self._all.append(self)
        comm.peer.cleanup.callback(self._all.remove, self)
        self._step: int | None = None
        self._passed = -1  # it adds to no mean up to this step
        self._has_finished = False
        self._counts = True
        self._pending: collections.deque[Snapshot] = collections.deque()
        self._used_modules: weakref.WeakSet[nn.Module] = weakref.WeakSet()

    @contextlib.contextmanager
    def observing(self) -> Iterator[None]:
        """Notes the modules that an evaluation runs, which may train on before the mean is complete."""

        def note(module: nn.Module, _: object) -> None:
            if not torch.compiler.is_compiling():
                self._used_modules.add(module)

        with nn.modules.module.register_module_forward_pre_hook(note):
            yield

    def take(self, step: int) -> bool:
        """Call at each step boundary. Returns whether the model became part of a mean."""
        self._step, members = step, self._members()
        self._note_exclusion()
        due = step
        if self.asynchronous:
            progress = statistics.fmean(peer._step for peer in members if peer._step is not None)
            if progress < step:  # peers that keep the same pace all add the model of one step
                progress = min(step, progress + MAX_LEAD_STEPS)
            due = int(progress) // self._every * self._every
        mean = None  # keeps a new mean alive until a snapshot refers to it, because `_means` is weak
        # A peer that rejoins may reach a step whose mean the others have already evaluated.
        if due % self._every == 0 and due not in self._means and all(p._passed < due for p in members):
            mean = _Mean(due)
            self._means[due] = mean
            for peer in members:
                if peer._has_finished and self.asynchronous:
                    peer._add(due)
        means = self._add(due)
        for mean in means:
            self._pending.append(
                Snapshot(step, mean, self._copy_other_modules(), self._replica.copies.modes())
            )
        return bool(means)

    def finish(self) -> None:
        """Call after the last step. An asynchronous peer's model remains part of the later means."""
        self._has_finished = True
        self._note_exclusion()
        if self.asynchronous:
            self._add(max(self._means, default=-1))

    def completed(self, run_has_ended: bool) -> Iterator[tuple[Snapshot, bool]]:
        """Removes the snapshots that await no more models. Yields whether each has those of all peers."""
        while self._pending:
            mean = self._pending[0].mean
            awaited = [peer for peer in self._members() if peer._passed < mean.step]
            is_whole = not any(peer._has_finished for peer in awaited)
            if awaited and is_whole and not (run_has_ended or mean.is_closed):
                return
            mean.is_closed = True
            yield self._pending.popleft(), is_whole and bool(mean.steps)

    @contextlib.contextmanager
    def restored(self, snapshot: Snapshot) -> Iterator[None]:
        """Makes the mean the current model, and its step the one at which values are logged."""
        values = [*snapshot.mean.values_for(self._replica), *snapshot.others]
        self._comm.peer.earlier_step = snapshot.step
        try:
            with self._replica.substituted(values, snapshot.modes):
                yield
        finally:
            self._comm.peer.earlier_step = None

    def _note_exclusion(self) -> None:
        """Other peers may add this one's model, but their threads cannot ask its runtime."""
        self._counts = self._comm.rank not in self._comm.excluded_ranks()

    def _members(self) -> list[Snapshots]:
        return [peer for peer in self._all if peer is self or not peer._host.crashed]

    def _add(self, due: int) -> list[_Mean]:
        """Adds this peer's model to the open means up to step ``due`` that lack it, and returns those."""
        first = self._passed + 1
        if not self.asynchronous:  # its model belongs only to the mean of its own step
            first = max(first, due)
        means = [mean for step, mean in self._means.items() if first <= step <= due and not mean.is_closed]
        if self._counts:
            for mean in means:
                with self._replica.in_training_mode():
                    mean.add(self._replica, self._step or 0, self._priority, self._averages)
        self._passed = max(self._passed, due)
        return means

    def _copy_other_modules(self) -> list[tuple[Tensor, Tensor]]:
        """Returns the tensors outside the model that an evaluation may use, each with a copy."""
        model = self._comm.flat.model
        tensors: set[Tensor] = set()
        for module in self._used_modules:
            for tensor in (*module.parameters(recurse=False), *module.buffers(recurse=False)):
                is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
                if not is_frozen:
                    tensors.add(tensor)
        for module in self._registered_modules():  # a function can use their tensors without running them
            tensors.update(module.parameters(), module.buffers())
        return [(t, t.detach().clone()) for t in tensors - {*model.parameters(), *model.buffers()}]
