"""Decentralized data-parallel training for PyTorch.

Add two lines to a training script and start it with ``gossamer run --peers 4 -- python train.py``::

    gossip = gossamer.join(model, optimizer)
    ...  # the training loop is unchanged
    gossip.finish()

Scripts written for DistributedDataParallel can wrap the model in ``GossipDataParallel`` instead.
"""

import importlib
from typing import TYPE_CHECKING, Any

from ._core import version
from ._experiments.launch import launch
from ._experiments.results import Results, results
from ._experiments.results import require_pandas as _require_pandas
from ._experiments.simulate import simulate
from ._experiments.task import Task
from ._runtime import signals as _signals  # noqa: F401 (a peer's forkserver workers rely on importing _signals)
from ._runtime import torch_ports as _torch_ports
from ._runtime.errors import (
    ConfigError,
    Error,
    FinishedJobError,
    PeerLostError,
    QueueFullError,
    SourceLostError,
)

if TYPE_CHECKING:
    from . import plot
    from ._comm.device import local_device
    from ._comm.node import node_group
    from ._experiments.rules.peer import Peer
    from ._experiments.sweep.driver import sweep
    from ._optim.optimizers import register_optimizer
    from ._runtime.partition import partition
    from ._runtime.session import Session
    from ._runtime.topology import Links, Neighbours, Topology
    from ._training.gossip import Gossip, join
    from ._training.parallel import GossipDataParallel
    from ._training.sampler import DealtSampler

_torch_ports.confine_if_launched()

__version__ = version()
__all__ = [
    "ConfigError",
    "DealtSampler",
    "Error",
    "FinishedJobError",
    "Gossip",
    "GossipDataParallel",
    "Links",
    "Neighbours",
    "Peer",
    "PeerLostError",
    "QueueFullError",
    "Results",
    "Session",
    "SourceLostError",
    "Task",
    "Topology",
    "join",
    "launch",
    "local_device",
    "node_group",
    "partition",
    "plot",
    "register_optimizer",
    "results",
    "simulate",
    "sweep",
    "version",
]

# These are imported on first use, because importing PyTorch or pandas takes seconds.
_LAZY_MODULES = {
    "DealtSampler": "._training.sampler",
    "Gossip": "._training.gossip",
    "GossipDataParallel": "._training.parallel",
    "Links": "._runtime.topology",
    "Neighbours": "._runtime.topology",
    "Peer": "._experiments.rules.peer",
    "partition": "._runtime.partition",
    "Session": "._runtime.session",
    "Topology": "._runtime.topology",
    "join": "._training.gossip",
    "local_device": "._comm.device",
    "node_group": "._comm.node",
    "register_optimizer": "._optim.optimizers",
    "sweep": "._experiments.sweep.driver",
}


def __getattr__(name: str) -> Any:
    if name in ("plot", "sweep"):
        _require_pandas(name)
    if name == "plot":
        return importlib.import_module(".plot", __name__)
    if name not in _LAZY_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_LAZY_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
