"""Detects, by its behaviour, code that assumes identical replicas. These checks apply if models are mixed."""

import collections
import contextlib
import dataclasses
import time
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ._communicator import Communicator
from ._optimizers import is_built_in, parameters_of, weight_copies_of
from ._replica import LocalHook
from ._tensors import flatten, has_strides_of, local
from .errors import ConfigError


class CommunicatingOptimizerCheck:
    """Rejects an optimizer that runs collectives across peers, as one that shards its work does."""

    # A single later step proves nothing, because another thread may have communicated during it.
    _STEPS = 3

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._before: int | None = None
        self._recent: dict[type, collections.deque[bool]] = {}

    def begin(self) -> None:
        """Call before the update, and again after each closure, which is the script's code."""
        self._before = self._comm.count_collectives() if self._comm.has_local_model else None

    def end(self, optimizer: Optimizer) -> None:
        before, self._before = self._before, None
        if before is None:
            return
        recent = self._recent.setdefault(type(optimizer), collections.deque(maxlen=self._STEPS))
        recent.append(self._comm.count_collectives() > before)
        if all(recent):
            raise ConfigError(
                f"{type(optimizer).__name__}.step() or one of its hooks runs torch.distributed collectives "
                "across peers, which assumes that all ranks have the same gradients and weights; use the "
                "optimizer's single-device variant, or algorithm='all-reduce'"
            )


@dataclasses.dataclass
class _Evidence:
    """What ``DiscardedMixingCheck`` knows about one optimizer."""

    exchanges_left: int = 256
    stepped: Tensor | None = None  # the sample after the previous step
    probe: float = 0.0  # the size of the next probe, if the optimizer is suspected
    lost_probes: int = 0
    support: int = 0  # not negative if three quarters of the moves went in the direction of their shift


class DiscardedMixingCheck:
    """Rejects an optimizer that overwrites the weights from a private copy, which undoes the mixing.

    It samples the optimizer's largest parameter after the first exchanges. A step that returns to the values
    from before the mixing is only a suspicion, because the gradient of skewed data can do the same. The next
    steps then start from shifted values, which the gradient has not seen. An ordinary update keeps the shift,
    which is removed again. Clipping, rounding or strong decay may erase most of it, but unlike with a private
    copy, the weights then still move in its direction.
    """

    _SAMPLE_SIZE = 256
    _PROBES = 4

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._evidence: dict[str, _Evidence] = {}
        # In the running step: the evidence, the sampled parameter, its values and their shift.
        self._step: tuple[_Evidence, Tensor, Tensor, Tensor | None] | None = None

    def begin(self, optimizer: Optimizer, name_of: Callable[[Optimizer], str]) -> None:
        """Call before the update. ``name_of`` identifies the optimizer across restarts."""
        self._shift(-1)  # in case the previous step raised
        self._step = None
        if not self._comm.has_local_model or self._comm.peer.worker.in_exact_start or is_built_in(optimizer):
            return
        evidence = self._evidence.setdefault(name_of(optimizer), _Evidence())
        if not evidence.exchanges_left or (parameter := self._choose(optimizer)) is None:
            return
        before, shift = self._sample(parameter).clone(), None
        if evidence.probe:
            signs = 1 - 2 * ((torch.arange(len(before), device=before.device) + evidence.lost_probes) % 2)
            shift = (evidence.probe * signs).to(before.dtype)
        self._step = evidence, parameter, before, shift
        self._shift(1)

    @contextlib.contextmanager
    def unshifted(self) -> Iterator[None]:
        """Hides the shift from a closure."""
        self._shift(-1)
        try:
            yield
        finally:
            self._shift(1)

    def end(self, optimizer: Optimizer) -> None:
        if self._step is None:
            return
        (evidence, parameter, before, shift), self._step = self._step, None
        sample = self._sample(parameter)
        if shift is None:
            self._observe(evidence, before.float().cpu(), sample.to("cpu", torch.float32, copy=True))
            return
        move = sample - before
        kept = (move - shift).abs() < evidence.probe / 4
        sample.copy_(torch.where(kept, sample - shift, before))
        direction = move.sign() * shift.sign()
        evidence.support += int((direction > 0).sum() - 3 * (direction < 0).sum())
        evidence.lost_probes += 1
        probed = evidence.lost_probes >= self._PROBES
        if kept.float().mean() > 0.25 or (probed and evidence.support >= 0):
            evidence.exchanges_left = 0
        elif probed:
            raise ConfigError(
                f"{type(optimizer).__name__}.step() overwrites the weights from its own copy, which discards the "
                "mixing; name the copy's key in optimizer.state with gossamer.register_optimizer(..., "
                "weight_copy=KEY), or use algorithm='all-reduce'"
            )

    def state_dict(self) -> dict[str, Any]:
        """A probe changes the rounding, so a resumed run must make it at the same step."""
        return {name: dataclasses.asdict(evidence) for name, evidence in self._evidence.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._evidence = {name: _Evidence(**values) for name, values in state.items()}

    def _observe(self, evidence: _Evidence, before: Tensor, after: Tensor) -> None:
        unmixed, evidence.stepped = evidence.stepped, after
        if unmixed is None or unmixed.shape != before.shape or torch.equal(unmixed, before):
            return
        if (after - unmixed).norm() < (after - before).norm() / 2:
            evidence.probe = 32 * (after - before).abs().max().item()
        else:
            evidence.exchanges_left -= 1

    def _choose(self, optimizer: Optimizer) -> Tensor | None:
        flat, declared = self._comm.flat, weight_copies_of(optimizer)
        candidates = [
            parameter
            for index in flat.positions(parameters_of(optimizer))
            if (parameter := flat.parameters[index]).requires_grad
            and parameter not in declared
            and flat.views[index].numel()
            and has_strides_of(local(parameter), flat.views[index])
        ]
        return max(candidates, key=Tensor.numel, default=None)

    def _sample(self, parameter: Tensor) -> Tensor:
        values = flatten(local(parameter))
        return values[:: len(values) // self._SAMPLE_SIZE | 1]  # an odd stride visits different columns

    def _shift(self, sign: int) -> None:
        if self._step and (shift := self._step[3]) is not None:
            self._sample(self._step[1]).add_(shift, alpha=sign)


class PerStepCollectiveCheck:
    """Warns once, on rank 0, if the script runs torch.distributed collectives across peers in every step."""

    _STEPS = 10

    def __init__(self, comm: Communicator, remedy: str) -> None:
        self._comm, self._remedy = comm, remedy
        self._active = comm.rank == 0
        self._counts: list[int] = []  # at the ends of consecutive steps with collectives
        self._timer = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        self._timed_since = self._blocked_s = 0.0

    def end_step(self) -> None:
        """Call after each step that does not average gradients."""
        if not self._active:
            return
        count = self._comm.count_collectives()
        self._counts = [*self._counts, count] if self._counts and count > self._counts[-1] else [count]
        if len(self._counts) == 1:
            self._timer.close()
        elif len(self._counts) == self._STEPS // 2:
            self._start_timer()
        elif len(self._counts) > self._STEPS:
            self._active = False
            self._timer.close()
            share = self._blocked_s / (time.perf_counter() - self._timed_since)
            # On a GPU, a collective blocks the stream instead of the process.
            cost = f"They take at least {share:.0%} of the step time. " if share >= 0.01 else ""
            warnings.warn(
                f"the script or a library runs {(count - self._counts[0]) / self._STEPS:.3g} torch.distributed "
                f"collectives per step. {cost}Each makes all {self._comm.world_size} processes wait for the slowest, "
                f"which cancels the benefit of gossip and is not included in waited_s; {self._remedy}",
                stacklevel=1,
            )

    def _start_timer(self) -> None:
        """Times ``Work.wait()``, in which collectives block. PyTorch records their durations only in a profiler."""
        work: Any = torch.distributed.Work
        wait = work.wait

        def timed_wait(*args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            try:
                return wait(*args, **kwargs)
            finally:
                self._blocked_s += time.perf_counter() - start

        self._timed_since, self._blocked_s = time.perf_counter(), 0.0
        self._timer.callback(setattr, work, "wait", vars(work)["wait"])
        work.wait = timed_wait


class LocalModelCheck:
    """Warns once, on rank 0, if the script saves or evaluates the local model.

    Reading the model in every step is part of training, as with a moving average or a teacher, so only an
    occasional read counts.
    """

    _REMEDY = (
        "do it inside `with averaged_model():`, which all ranks must enter, or after finish(). For an EMA or "
        "another copy of the model, first call gossip.average_module(copy) on all ranks"
    )

    def __init__(self, comm: Communicator) -> None:
        self._model = comm.flat.model
        self._active = comm.rank == 0
        self._hooks = comm.peer.cleanup.enter_context(contextlib.ExitStack())
        comm.peer.cleanup.callback(self._stop)
        self._steps = 0  # since the models were last identical
        self._last_reads: dict[str, int] = {}
        self._copies_every_step = self._averages_copy = False

    def end_step(self) -> None:
        """Call after each step that does not average gradients."""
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

    def module_averaged(self) -> None:
        self._averages_copy = True

    def finish(self) -> None:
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
                self._hooks.enter_context(module.register_state_dict_pre_hook(LocalHook(self._saving)))
        for module in self._model if isinstance(self._model, nn.ModuleList) else [self._model]:
            if not isinstance(module, torch.jit.ScriptModule):
                hook = LocalHook(self._forward, on_copy=lambda: self._read("the script is saving or copying"))
                self._hooks.enter_context(module.register_forward_pre_hook(hook))

    def _saving(self, *_: object) -> None:
        self._copies_every_step |= self._last_reads.get("state_dict() returns") == self._steps - 1
        self._read("state_dict() returns")

    def _forward(self, module: nn.Module, _: object) -> None:
        if not (torch.compiler.is_compiling() or module.training or torch.is_grad_enabled()):
            self._read("the script is evaluating")

    def _read(self, action: str) -> None:
        previous, self._last_reads[action] = self._last_reads.get(action, 0), self._steps
        if self._active and previous < self._steps - 1:
            self._active = False
            warnings.warn(
                f"{action} one peer's local model, which differs from the run's result; {self._REMEDY}",
                stacklevel=1,
            )
