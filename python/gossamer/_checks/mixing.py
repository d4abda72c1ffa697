"""Detects, by their behaviour, optimizers that undo the mixing."""

import dataclasses
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.tensors import flatten, has_strides_of, local
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import is_built_in, weight_copies_of
from .observer import StepCheck


@dataclasses.dataclass
class _Evidence:
    """What ``DiscardedMixingCheck`` knows about one optimizer."""

    exchanges_left: int = 256  # how many more exchanges to watch; 0 once the optimizer has passed
    stepped: Tensor | None = None  # the sampled weights after the previous update
    probe: float = 0.0  # how far the next probe shifts the weights; 0 unless the optimizer is suspected
    lost_probes: int = 0  # the number of probes so far
    support: int = 0  # not negative if at least three quarters of the weights have followed their shift


class _Sample(NamedTuple):
    """What ``DiscardedMixingCheck`` watches during one update."""

    evidence: _Evidence
    parameter: Tensor
    before: Tensor
    shift: Tensor | None


class DiscardedMixingCheck(StepCheck):
    """Rejects an optimizer that overwrites the weights from a private copy, which undoes the mixing.

    The check compares a sample of the optimizer's largest parameter before and after each update. If an
    update moves the weights back to where they were before the exchange, the optimizer becomes a suspect.
    That is no proof, because the gradient of skewed data can do the same.

    The check then probes the optimizer: it shifts the sampled weights between the backward pass and the
    update. An ordinary update keeps that shift, and the check removes it afterwards. Clipping, rounding or
    strong weight decay may erase most of it, but the weights still move in its direction. Only an optimizer
    with a private copy ignores it altogether.

    A probe can change the rounding, so this is the only check with any effect on training. It skips the
    optimizers that Gossamer knows; see ``is_built_in()``.
    """

    _SAMPLE_SIZE = 256
    _PROBES = 4

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self._comm = comm
        self._optimizers = optimizers
        self._evidence: dict[str, _Evidence] = {}  # by a name that identifies the optimizer across restarts
        self._running: _Sample | None = None

    def keeps_watching(self) -> bool:
        return not self._optimizers.are_built_in()  # a resumed run must probe in the same steps

    def optimizer_starts(self, optimizer: Optimizer) -> None:
        if not (self._comm.has_local_model and self._comm.sync_mode.gossips) or is_built_in(optimizer):
            return
        evidence = self._evidence.setdefault(self._optimizers.key(optimizer), _Evidence())
        if not evidence.exchanges_left:
            return
        parameter = self._choose(optimizer)
        if parameter is None:
            return
        before = self._sample(parameter).clone()
        shift = None
        if evidence.probe:
            # The signs alternate between neighbouring weights, and from one probe to the next.
            positions = torch.arange(len(before), device=before.device) + evidence.lost_probes
            signs = 1 - 2 * (positions % 2)
            shift = (evidence.probe * signs).to(before.dtype)
            self._sample(parameter).add_(shift)
        self._running = _Sample(evidence, parameter, before, shift)

    def optimizer_interrupted(self, optimizer: Optimizer) -> None:
        """Hides the shift from a closure, and from the script after an exception."""
        if self._running and self._running.shift is not None:
            self._sample(self._running.parameter).sub_(self._running.shift)
        self._running = None

    def optimizer_finished(self, optimizer: Optimizer) -> None:
        if self._running is None:
            return
        evidence, parameter, before, shift = self._running
        self._running = None
        sample = self._sample(parameter)
        if shift is None:
            self._observe(evidence, before.float().cpu(), sample.to("cpu", torch.float32, copy=True))
        else:
            self._judge_probe(optimizer, evidence, sample, before, shift)

    def _judge_probe(
        self, optimizer: Optimizer, evidence: _Evidence, sample: Tensor, before: Tensor, shift: Tensor
    ) -> None:
        """Removes the shift from the updated ``sample``, and raises if the optimizer keeps ignoring it."""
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
            advice = self._comm.run.or_all_reduce(
                "name the copy's key in optimizer.state with "
                "gossamer.register_optimizer(..., weight_copy=KEY)"
            )
            self._comm.peer.refusals.refuse(
                f"{type(optimizer).__name__}.step() overwrites the weights from its own copy, which discards "
                f"the mixing; {advice}"
            )
            evidence.exchanges_left = 0

    def state_dict(self) -> dict[str, Any]:
        """A probe changes the rounding, so a resumed run must make it at the same step."""
        return {name: dataclasses.asdict(evidence) for name, evidence in self._evidence.items()}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._evidence = {name: _Evidence(**values) for name, values in state.items()}

    def _observe(self, evidence: _Evidence, before: Tensor, after: Tensor) -> None:
        """Suspects an optimizer whose update has mostly undone the exchange that preceded it."""
        unmixed, evidence.stepped = evidence.stepped, after
        if unmixed is None or unmixed.shape != before.shape or torch.equal(unmixed, before):
            return
        if (after - unmixed).norm() < (after - before).norm() / 2:
            evidence.probe = 32 * (after - before).abs().max().item()
        else:
            evidence.exchanges_left -= 1

    def _choose(self, optimizer: Optimizer) -> Tensor | None:
        """Returns the largest parameter that can be sampled, and that has no declared copy."""
        flat = self._comm.flat
        declared: set[Tensor] = set()
        for updater in self._optimizers.updaters_in(optimizer):
            declared.update(weight_copies_of(updater))
        candidates = []
        for index in self._optimizers.indices(optimizer):
            parameter, view = flat.parameters[index], flat.views[index]
            if not parameter.requires_grad or parameter in declared:
                continue
            if view.numel() and has_strides_of(local(parameter), view):
                candidates.append(parameter)
        return max(candidates, key=Tensor.numel, default=None)

    def _sample(self, parameter: Tensor) -> Tensor:
        values = flatten(local(parameter))
        stride = (len(values) // self._SAMPLE_SIZE) | 1  # an odd stride visits different columns
        return values[::stride]
