"""Detects setup mistakes that would otherwise train the wrong model without an error."""

import gc
import math
import traceback
import warnings

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ._communicator import Communicator
from ._node import Node, has_process_group
from ._tensors import checksum, local
from .errors import ConfigError

# Maps the module in which a framework calls the optimizer to the class that supports that framework.
_INTEGRATIONS = {
    "transformers.trainer": "transformers.GossipTrainer",
    "accelerate.optimizer": "accelerate.GossipAccelerator",
    "lightning.pytorch.core.optimizer": "lightning.GossipStrategy",
    "pytorch_lightning.core.optimizer": "lightning.GossipStrategy",
}


def reject_framework_loops() -> None:
    """Raises ConfigError if called from the optimizer step of a framework that is unaware of the peers."""
    for frame, _ in reversed(list(traceback.walk_stack(None))):
        module = frame.f_globals.get("__name__", "")
        if module == "accelerate.optimizer":
            state = getattr(frame.f_locals.get("self"), "gradient_state", None)
            if not (state and state.in_dataloader):  # the script shards its own data
                continue
        if module in _INTEGRATIONS:
            raise ConfigError(
                f"{module.partition('.')[0]} cannot shard data, evaluate or save correctly after join(); "
                f"use gossamer.integrations.{_INTEGRATIONS[module]} instead"
            )


def reject_ddp_wrappers(model: torch.nn.Module, node: Node | None) -> None:
    """Raises ConfigError if DistributedDataParallel also synchronizes the parameters across peers."""

    def is_wrapped() -> bool:
        # A module has no link to its wrapper, but every instance refers to its class.
        return any(
            issubclass(type(wrapper), DistributedDataParallel)
            and hasattr(wrapper, "reducer")
            and any(p.requires_grad for p in set(model.parameters()) & set(wrapper.parameters()))
            and dist.get_world_size(wrapper.process_group) > (node.size if node else 1)
            for wrapper in gc.get_referrers(
                DistributedDataParallel, *DistributedDataParallel.__subclasses__()
            )
        )

    if has_process_group() and is_wrapped():
        gc.collect()  # the wrapper may already have been discarded
        if is_wrapped():
            raise ConfigError(
                "the model is also wrapped in DistributedDataParallel; remove the wrapper, or restrict it "
                "to one node and pass its process group to join(node_group=...); if Trainer, Accelerate or "
                "Lightning added it, use gossamer.integrations instead of join()"
            )


class ManualUpdateCheck:
    """Rejects a loop that updates the weights without an optimizer, because it would never communicate."""

    _MAX_VERSIONS = 4  # methods such as SAM perturb the weights before their first step

    def __init__(self) -> None:
        self._parameter: Tensor | None = None
        self._checksums: set[int] = set()

    def observe(self, parameter: Tensor) -> None:
        """Takes a parameter that has a gradient. Call it after each backward pass until an optimizer steps."""
        if self._parameter is None:
            self._parameter = parameter
        self._checksums.add(checksum(self._parameter))
        if len(self._checksums) > self._MAX_VERSIONS:
            raise ConfigError(
                "the weights change without optimizer.step(), so the peers would never communicate; pass a "
                "torch.optim.Optimizer of the model's own parameters to attach(), or use plain all-reduce"
            )


class IdenticalBatchCheck:
    """Warns on rank 0 if all peers compute the same first gradient. No peer waits for the comparison."""

    _TOPIC = "first-gradient"

    def __init__(self, comm: Communicator) -> None:
        worker = comm.peer.worker
        self._comm = comm
        self._sending = worker.peers > 1 and comm.is_node_leader and not worker.rejoined
        self._receiving = self._sending and worker.rank == 0
        self._norms: list[Tensor] = []
        self._received: dict[int, str] = {}

    def observe(self, gradient: Tensor | None) -> None:
        """Records a parameter's gradient before it is reduced."""
        if self._sending and gradient is not None:
            values = gradient.coalesce().values() if gradient.is_sparse else local(gradient)
            self._norms.append(torch.linalg.vector_norm(values, dtype=torch.float32))

    def end_backward(self) -> None:
        if self._norms:
            total = sum(torch.stack(self._norms).tolist())
            self._norms.clear()
            if 0 < total < math.inf:  # zero and overflowed gradients say nothing about the data
                self._sending = False
                with self._comm.worker() as worker:
                    worker.send(0, self._TOPIC, repr(total))

    def poll(self) -> None:
        if not self._receiving:
            return
        worker = self._comm.peer.worker
        self._received.update(worker.receive(self._TOPIC))
        self._receiving = len(self._received) < worker.peers
        if not self._receiving and len(set(self._received.values())) == 1:
            warnings.warn(
                "all peers appear to train on identical batches; shard the data with DistributedSampler, "
                "or seed each rank differently",
                stacklevel=2,
            )
