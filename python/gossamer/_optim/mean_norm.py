"""Estimates the norm of the peers' mean gradient for a script that only measures it.

Any rank may measure at any time, so a measurement neither communicates nor leaves a trace. Instead, all peers
sample their gradients in every step, and average some of these samples in the background
(gossip/update/sample_means.h). Samples are taken when the gradients are reduced, before the script clips or
unscales them. The estimate is proportional to the gradients, so it follows any later scaling.
"""

import warnings
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.measures import FLOAT_TYPES, upload
from .._comm.tensors import local
from .estimator import Estimator, HostCopies
from .norm_history import NormHistory
from .norm_samples import NormSampler

_PERIOD = 2  # steps between averages, for one process and one fragment
_MAX_PERIOD = 16
_STEPS_PER_PERIOD = 8  # the period grows by 1 after so many


class _Samples(NamedTuple):
    own: Tensor
    mean: Tensor | None = None  # over all peers; only the exact start has it at once


class MeanNorm(Estimator):
    """Implements ``get_total_norm()``, and ``clip_grad_norm_()`` with an infinite bound.

    Args:
        comm: The peer's communicator.
        copies: Brings the samples to the host. It must have ended the step before this object does.

    Attributes:
        is_enabled: Whether the run has local gradients, and imitates DDP.
    """

    def __init__(self, comm: Communicator, copies: HostCopies) -> None:
        self._comm = comm
        self._copies = copies
        self.is_enabled = comm.run.tuned and comm.group.size > 1
        self._sampler = NormSampler(comm)
        self._history = NormHistory()
        self._latest: _Samples | None = None  # on the device; they outlast the step, as its gradients do
        self._applied: set[int] = set()  # the parameters that this step has updated
        # On their way to the host.
        self._current: _Samples | None = None
        self._previous: _Samples | None = None

    # The history

    def read_samples(self) -> Tensor:
        """Samples the gradients as they are."""
        return self._sampler.read()

    def observe(self, own: Tensor, mean: Tensor | None, *, accumulates: bool) -> None:
        """Takes the results of ``read_samples()`` for a reduction.

        Args:
            own: Those of this peer's gradients.
            mean: Those after the reduction, if it has averaged over all peers.
            accumulates: Whether the gradients include the result of the step's previous reduction.
        """
        earlier = self._latest if self._current else None
        if earlier and earlier.mean is not None and accumulates:
            own = own - earlier.mean + earlier.own
        if earlier and self._applied:  # a GAN's second pass also adds to the gradients that it has applied
            is_kept = self._upload(self._sampler.weights_of(list(self._applied))) > 0
            own = torch.where(is_kept, earlier.own, own)
            if mean is not None and earlier.mean is not None:
                mean = torch.where(is_kept, earlier.mean, mean)
        self._latest = _Samples(own, mean)
        self._current = _Samples(self._copies.start(own), None if mean is None else self._copies.start(mean))

    def mark_applied(self, indices: Collection[int]) -> None:
        """Call when an optimizer begins to update these parameters."""
        if self._current:
            self._applied.update(indices)

    def end_step(self) -> None:
        if not self.is_enabled:
            return
        self._take_means()
        samples, self._previous, self._current = self._previous, self._current, None
        self._applied.clear()
        if samples:
            self._record(samples, self._history)
        if (samples and samples.mean is not None) or not self._is_due():
            return
        if samples:
            self._comm.statistics.offer_samples(samples.own.numpy())
        elif self._history.has_means:  # the other peers need an answer even if this one has skipped the step
            self._comm.statistics.offer_samples(numpy.zeros(self._sampler.size, numpy.float32))

    def _is_due(self) -> bool:
        """Processes and fragments divide the traffic of the model, so that of the samples has to shrink."""
        comm, step = self._comm, self._comm.progress.steps
        period = min(_PERIOD * comm.node_size * comm.rule.fragments, 1 + step // _STEPS_PER_PERIOD)
        return step % min(period, _MAX_PERIOD) == 0

    def _record(self, samples: _Samples, history: NormHistory) -> None:
        own = self._sampler.squared_norms(samples.own.numpy())
        history.add_own(own)
        if samples.mean is not None:
            history.add_mean(own, self._sampler.squared_norms(samples.mean.numpy()), self._peers)

    def _take_means(self) -> None:
        for *saved, peers in self._comm.statistics.take_sample_means():
            own, mean = (numpy.frombuffer(values, numpy.float32) for values in saved)
            if len(own) == self._sampler.size:
                own, mean = map(self._sampler.squared_norms, (own, mean))
                self._history.add_mean(own, mean, peers)

    @property
    def _peers(self) -> int:
        return self._comm.rule.peers

    # Measurements

    @property
    def is_averaged(self) -> bool:
        """Whether the latest reduction has left the mean over all peers."""
        return self._latest is not None and self._latest.mean is not None

    @torch.no_grad()
    def estimate(self, gradients: list[tuple[int, Tensor | None]], *, unreduced_in: int = 0) -> Tensor:
        """Returns the squared norm of the peers' mean, as a float64 scalar on the model's device.

        Args:
            gradients: The indices of parameters, and this process's gradients or shards of them.
            unreduced_in: If they have not been reduced yet, over how many processes of the peer they will be.
        """
        comm = self._comm
        indices = [index for index, _ in gradients]
        own = _squared_norms([gradient for _, gradient in gradients], comm.flat.device)
        if not indices or (self.is_averaged and not unreduced_in):
            return own.sum()
        clipped = [] if comm.flat.sharded else comm.rule.clipped_norms(indices)
        model = self._known_history().model(indices, self._peers, clipped)
        if unreduced_in or self._latest is None:
            return (own * self._upload(_for_one_process(model.shares, unreduced_in, self._peers))).sum()

        values = self._upload(numpy.r_[model.shares, model.missing, self._sampler.weights_of(indices)])
        shares, missing, weights = values.split([len(own), len(own), self._sampler.size])
        sampled = (self._latest.own.double().square() * weights).sum()
        is_sampled = (sampled > 0) & sampled.isfinite()
        deviation = torch.where(is_sampled, sampled / model.level, 1).clamp(1 / model.spread, model.spread)
        scale = torch.where(is_sampled, own.sum() / sampled, 1)
        return (own * shares).sum() * deviation**-model.independence + scale * (missing * (own == 0)).sum()

    def _known_history(self) -> NormHistory:
        self._take_means()
        if self._history.has_means:
            return self._history
        history = NormHistory()
        if self._previous and self._previous.mean is not None:  # the exact start has had a single step
            self._copies.wait()
            self._record(self._previous, history)
        if not history.has_means:
            warnings.warn(
                "the peers have not compared their gradients yet, so for a few steps, get_total_norm() and "
                "clip_grad_norm_() with an infinite bound may be off by a factor of "
                f"{self._peers**0.25:.2g}; ignore these values, or give a new job exact_steps=1 or more",
                stacklevel=1,
            )
        return history

    def _upload(self, values: numpy.ndarray) -> Tensor:
        device = self._comm.flat.device
        if device.type == "cuda":
            return upload(values, torch.float64, device)
        return torch.from_numpy(values).to(device)

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        if not self.is_enabled:
            return {}
        self._copies.wait()
        steps = [samples or () for samples in (self._previous, self._current)]
        held = [[part.numpy().tobytes() for part in samples if part is not None] for samples in steps]
        return {"history": self._history.state_dict(), "held": held}

    def load_state_dict(self, state: dict[str, Any], *, own: bool) -> None:
        self._history, self._latest, self._previous, self._current = NormHistory(), None, None, None
        self._applied.clear()
        if not state:
            return
        self._history = NormHistory.from_state(state["history"], len(self._comm.flat.parameters))
        if own:
            self._previous, self._current = map(self._load_samples, state["held"])

    def _load_samples(self, saved: list[bytes]) -> _Samples | None:
        parts = [torch.from_numpy(numpy.frombuffer(part, numpy.float32).copy()) for part in saved]
        if not parts or any(len(part) != self._sampler.size for part in parts):
            return None
        return _Samples(*parts)


def _squared_norms(gradients: list[Tensor | None], device: torch.device) -> Tensor:
    """Returns one float64 value for each gradient."""
    values = []
    for gradient in gradients:
        if gradient is None:
            value = torch.zeros((), dtype=torch.float32, device=device)
        else:
            value = gradient.coalesce()._values() if gradient.is_sparse else local(gradient)
        values.append(value if value.dtype in FLOAT_TYPES else value.abs().float())
    if not values:
        return torch.zeros(0, dtype=torch.float64, device=device)
    if set(map(type, values)) == {Tensor}:
        norms = torch._foreach_norm(values, 2, dtype=torch.float32)
    else:
        norms = tuple(torch.linalg.vector_norm(value.float()) for value in values)
    return torch.stack([norm.to(device) for norm in norms]).double().square()


def _for_one_process(shares: numpy.ndarray, processes: int, peers: int) -> numpy.ndarray:
    """Converts shares of a node's squared norms to those of one process's, which have more noise."""
    if processes <= 1 or peers == 1:
        return shares
    noise = ((1 - shares) / (1 - 1 / peers)).clip(0, 1)
    return shares / (1 + (processes - 1) * noise)
