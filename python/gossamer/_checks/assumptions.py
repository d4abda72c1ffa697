"""Detects, by its behaviour, code that assumes identical replicas. These checks apply if models are mixed."""

import collections
import contextlib
import warnings
from collections.abc import Callable, Iterator

import torch
from torch import nn
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.forward_calls import entry_points
from .._optim.optimizer_set import OptimizerSet
from .._state.local_hook import add_local_hook
from .observer import StepCheck


class CommunicatingOptimizerCheck(StepCheck):
    """Rejects an optimizer that runs collectives across peers, as one that shards its work does."""

    # A single later step proves nothing, because another thread may have communicated during it.
    _STEPS = 3

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self._comm = comm
        self._optimizers = optimizers
        self._before: int | None = None
        self._recent: dict[type, collections.deque[bool]] = {}

    def keeps_watching(self) -> bool:
        # An unknown optimizer may begin to communicate at any step, as after a warm-up.
        has_communicated = any(map(any, self._recent.values()))
        return has_communicated or not self._optimizers.are_built_in()

    def optimizer_starts(self, optimizer: Optimizer) -> None:
        if self._comm.has_local_model:
            self._before = self._comm.count_collectives()

    def optimizer_interrupted(self, optimizer: Optimizer) -> None:
        self._before = None

    def optimizer_finished(self, optimizer: Optimizer) -> None:
        before, self._before = self._before, None
        if before is None:
            return
        recent = self._recent.setdefault(type(optimizer), collections.deque(maxlen=self._STEPS))
        recent.append(self._comm.count_collectives() > before)
        if all(recent):
            advice = self._comm.run.or_all_reduce(
                "use the optimizer's single-device variant, or give it the process group of "
                "gossamer.node_group() and pass that to join() too"
            )
            self._comm.peer.refusals.refuse(
                f"{type(optimizer).__name__}.step() runs torch.distributed collectives across peers, which "
                f"assumes that all ranks have the same gradients and weights; {advice}"
            )


class PerStepCollectiveCheck(StepCheck):
    """Warns once if the script runs torch.distributed collectives across peers in every step."""

    _STEPS = 10

    def __init__(self, comm: Communicator, remedy: str) -> None:
        self._comm, self._remedy = comm, remedy
        self._active = comm.is_main
        self._counts: list[int] = []  # at the ends of consecutive steps with collectives
        self._step = 0  # of the last count

    def keeps_watching(self) -> bool:
        return self._active and len(self._counts) > 1

    def became_main(self) -> None:
        self._active = True

    def step_ended(self, gossiped: bool) -> None:
        if not (self._active and gossiped):
            return
        count = self._comm.count_collectives()
        previous, self._step = self._step, self._comm.progress.steps
        if self._counts and (count <= self._counts[-1] or self._step != previous + 1):  # the series has ended
            self._counts.clear()
        self._counts.append(count)
        if len(self._counts) > self._STEPS:
            self._active = False
            self._warn(per_step=(count - self._counts[0]) / self._STEPS)

    def _warn(self, per_step: float) -> None:
        warnings.warn(
            f"the script or a library runs {per_step:.3g} torch.distributed collectives per step\n"
            f"each makes all {self._comm.world_size} processes wait for the slowest, which "
            "cancels the benefit of gossip\n"
            "waited_s does not include that time\n"
            f"{self._remedy}",
            stacklevel=1,
        )


class LocalModelCheck(StepCheck):
    """Warns once if the script saves or evaluates the local model.

    Reading the model in every step is part of training, as with a moving average or a teacher, so only an
    occasional read counts. A custom rule reads and copies the local model in order to send it.

    Attributes:
        exports_average: Returns whether a module's ``state_dict()`` has the averaged weights anyway.
    """

    _REMEDY = (
        "do it inside `with averaged_model():`, which all ranks must enter, or after finish(). To measure "
        "the local models too, pass evaluate and evaluate_every to join(). For an EMA or another copy of the "
        "model, first call gossip.average_module(copy) on all ranks"
    )

    def __init__(self, comm: Communicator) -> None:
        self._model = comm.flat.model
        self._peer = comm.peer
        self._forward_calls = comm.forward_calls
        self._active = comm.is_main
        self._hooks = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        comm.peer.cleanup.callback(self._stop)
        self._steps = 0  # since the models were last identical
        self._last_reads: dict[str, int] = {}
        self._copies_every_step = self._averages_copy = False
        self._script_mixes = comm.run.algorithm == "custom"
        self.exports_average: Callable[[nn.Module], bool] = lambda _: False

    def keeps_watching(self) -> bool:
        return self._active

    def step_ended(self, gossiped: bool) -> None:
        if not gossiped:
            return
        self._steps += 1
        if self._steps == 1:
            self._watch()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Removes the hooks, so that they do not get into exported models either."""
        self._hooks.close()
        try:
            yield
        finally:
            self._watch()

    def became_main(self) -> None:
        self._active = True
        self._hooks.close()
        self._watch()

    def module_averaged(self) -> None:
        self._averages_copy = True

    def training_ended(self) -> None:
        if self._active and self._copies_every_step and not self._averages_copy:
            warnings.warn(
                "the script read state_dict() in every step, as an EMA does, so the result follows only one "
                "peer's local model; call gossip.average_module(ema) on all ranks before using it",
                stacklevel=3,
            )
        self._stop()

    def _stop(self) -> None:
        self._active = False
        self._hooks.close()

    def _watch(self) -> None:
        if not (self._active and self._steps):
            return
        for module in self._model.modules():
            trainable = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
            if trainable and not isinstance(module, torch.jit.ScriptModule):
                self._hooks.enter_context(add_local_hook(module.register_state_dict_pre_hook, self._saving))
        for module in entry_points(self._model):
            hook = add_local_hook(module.register_state_dict_pre_hook, lambda *_: None, self._copying)
            self._hooks.enter_context(hook)
        self._hooks.enter_context(self._forward_calls.observed_by(self._forward))

    def _copying(self) -> None:
        if not self._script_mixes:
            self._read("the script is saving or copying")

    def _saving(self, module: nn.Module, *_: object) -> None:
        # A stop saves the local weights on purpose.
        if self._peer.aborting or self._script_mixes or self.exports_average(module):
            return
        if self._last_reads.get("state_dict() returns") == self._steps - 1:
            self._copies_every_step = True
        self._read("state_dict() returns")

    def _forward(self, module: nn.Module, _: object) -> None:
        if not (module.training or torch.is_grad_enabled()):
            self._read("the script is evaluating")

    def _read(self, action: str) -> None:
        """Warns about a read of the model, unless the script made the same one in the previous step."""
        previous = self._last_reads.get(action, 0)
        self._last_reads[action] = self._steps
        if self._active and previous < self._steps - 1:
            self._active = False
            warnings.warn(
                f"{action} one peer's local model, which differs from the run's result; {self._REMEDY}",
                stacklevel=1,
            )
