"""Learns from recent steps how the norm of the peers' mean gradient follows from that of one peer's."""

import collections
from typing import Any, NamedTuple

import numpy

_STEPS = 32  # that are remembered
_DECAY = 0.85  # of the weight of a step, with each later one
_LEVEL_STEPS = 8
_USUAL_DEVIATIONS = 2.5
_PRIOR_WEIGHT = 0.5  # in the regression, as a sum of squared changes of a logarithm


class NormModel(NamedTuple):
    """Predicts the squared norm of the mean of some gradients from this peer's.

    The result is the sum of the squared norms times ``shares``. Since the noise of this peer's batch says
    little about the other batches, it is then corrected by ``(sampled / level) ** -independence``, where
    ``sampled`` is the squared norm according to the current samples. That quotient is limited to the usual
    noise, from ``1 / spread`` to ``spread``, because a larger change has another cause.
    """

    shares: numpy.ndarray  # for each parameter
    missing: numpy.ndarray  # for each, the usual squared norm of the mean if this peer has no gradient
    level: float = 1.0
    spread: float = 1.0
    independence: float = 0.0


class NormHistory:
    """Squared norms of recent gradients. Each is an array with an entry for every parameter."""

    def __init__(self) -> None:
        self._own: collections.deque[numpy.ndarray] = collections.deque(maxlen=_STEPS)
        self._pairs: collections.deque[numpy.ndarray] = collections.deque(maxlen=_STEPS)  # own and mean
        self._peers = 0

    @property
    def has_means(self) -> bool:
        return bool(self._pairs)

    def add_own(self, own: numpy.ndarray) -> None:
        """Records this peer's values in one step."""
        if numpy.isfinite(own).all():
            self._own.append(own.astype(numpy.float64))

    def add_mean(self, own: numpy.ndarray, mean: numpy.ndarray, peers: int) -> None:
        """Records this peer's values in one step, along with those of the mean over ``peers``."""
        pair = numpy.stack([own, mean])
        if not (numpy.isfinite(pair).all() and mean.any()):
            return
        if peers != self._peers:
            self._pairs.clear()
        self._peers = peers
        self._pairs.append(pair)

    def model(self, indices: list[int], peers: int, clipped: list[tuple[float, float]]) -> NormModel:
        """Fits a model for these parameters.

        Args:
            indices: Of the parameters.
            peers: The current number.
            clipped: Their total own and mean values in recent steps, oldest first, if these are known better
                than from samples.
        """
        if not self._pairs:  # halfway between independent and equal gradients
            return NormModel(numpy.full(len(indices), peers**-0.5), numpy.zeros(len(indices)))
        own, mean = numpy.stack(self._pairs)[:, :, indices].transpose(1, 0, 2)
        weights = _recency(len(own))
        missing = _quotient(weights @ (mean * (own == 0)), weights @ (own == 0), 0)
        mean = mean * (own > 0)
        totals = numpy.array(clipped) if len(clipped) >= _LEVEL_STEPS else numpy.c_[own.sum(1), mean.sum(1)]
        logarithms = numpy.log(totals[(totals > 0).all(1)])
        if not len(logarithms):  # the samples have missed the gradients, whose elements then hardly coincide
            return NormModel(numpy.full(len(indices), 1 / peers), missing)

        share = float(numpy.exp(numpy.average(logarithms @ [-1, 1], weights=_recency(len(logarithms)))))
        shares = numpy.full(len(indices), share)
        if len(clipped) < _LEVEL_STEPS:
            weights = _quotient(weights, own.sum(1), 0)  # a spike must not count more than another step
            own, mean = weights @ own, weights @ mean
            shares = _quotient(mean * share * own.sum() / mean.sum(), own, 1 / peers)

        sizes = numpy.array([values[indices].sum() for values in self._own])
        sizes = numpy.log(sizes[sizes > 0])
        if len(sizes) < 3:
            return NormModel(shares, missing)
        # The median change is about one standard deviation of the noise, and ignores trends and spikes.
        noise = _USUAL_DEVIATIONS * float(numpy.median(abs(numpy.diff(sizes))))
        changes = numpy.diff(logarithms, axis=0)
        x, y = changes[abs(changes[:, 0]) <= 2 * noise].T
        dependence = (x @ y + _PRIOR_WEIGHT * share) / (x @ x + _PRIOR_WEIGHT)
        level = float(numpy.exp(numpy.median(sizes[-_LEVEL_STEPS:])))
        return NormModel(shares, missing, level, float(numpy.exp(noise)), float(1 - dependence.clip(0, 1)))

    def state_dict(self) -> dict[str, Any]:
        return {
            "own": [values.tobytes() for values in self._own],
            "pairs": [pair.tobytes() for pair in self._pairs],
            "peers": self._peers,
        }

    @classmethod
    def from_state(cls, state: dict[str, Any], parameters: int) -> "NormHistory":
        """Reverses ``state_dict()``, for a model with that many ``parameters``."""
        history = cls()
        own, pairs = ([numpy.frombuffer(saved) for saved in state[name]] for name in ("own", "pairs"))
        history._own.extend(values for values in own if values.size == parameters)
        history._pairs.extend(pair.reshape(2, -1) for pair in pairs if pair.size == 2 * parameters)
        history._peers = state["peers"]
        return history


def _recency(count: int) -> numpy.ndarray:
    """Returns the weights of so many steps, oldest first. Gradients change fastest at the start."""
    return min(_DECAY, count / (count + 4)) ** numpy.arange(count)[::-1]


def _quotient(dividend: numpy.ndarray, divisor: numpy.ndarray, default: float) -> numpy.ndarray:
    return numpy.divide(dividend, divisor, out=numpy.full(len(divisor), float(default)), where=divisor > 0)
