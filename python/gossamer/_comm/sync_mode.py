"""What a step does with its gradients."""

import enum
import functools

from .._core import Exchange, RunSettings


class SyncMode(enum.Enum):
    """How the peers keep their models together in the current step."""

    # The first steps of a gossip run, which average the gradients of each backward pass, as DDP does.
    EXACT_START = enum.auto()
    # Every step does so.
    ALL_REDUCE = enum.auto()
    # Each backward pass sends compressed buckets, with overlap="layerwise".
    COMPRESSED_BUCKETS = enum.auto()
    # The algorithm combines the gradients once per step and keeps state about them, as delayed ones do.
    GRADIENTS_IN_STEP = enum.auto()
    # The models are mixed, and the algorithm corrects the gradients once per step, as gradient tracking does.
    CORRECTED_GOSSIP = enum.auto()
    # The models are mixed, and the gradients stay within the peer.
    GOSSIP = enum.auto()

    @classmethod
    def of_algorithm(cls, run: RunSettings, exchange: Exchange) -> "SyncMode":
        """Returns the mode of the steps after the exact start."""
        if run.averages_gradients:
            return cls.ALL_REDUCE
        if exchange.buckets:
            return cls.COMPRESSED_BUCKETS
        if exchange.exchanges_gradients:
            return cls.GRADIENTS_IN_STEP
        if exchange.needs_gradients:
            return cls.CORRECTED_GOSSIP
        return cls.GOSSIP

    @functools.cached_property
    def reduces_in_backward(self) -> bool:
        """Whether the gradients cover the batches of all peers when ``backward()`` returns."""
        return self in (SyncMode.EXACT_START, SyncMode.ALL_REDUCE, SyncMode.COMPRESSED_BUCKETS)

    @functools.cached_property
    def exchanges_in_step(self) -> bool:
        """Whether the algorithm takes the unscaled and clipped local gradients, exactly once per step."""
        return self in (SyncMode.GRADIENTS_IN_STEP, SyncMode.CORRECTED_GOSSIP)

    @functools.cached_property
    def gossips(self) -> bool:
        """Whether each peer updates its own model, which the step then mixes."""
        return self in (SyncMode.CORRECTED_GOSSIP, SyncMode.GOSSIP)
