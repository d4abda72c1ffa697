"""Detects setup mistakes that would otherwise train the wrong model without an error."""

import math
import warnings
from collections.abc import Collection

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.node import has_process_group
from .._comm.tensors import checksum, stored_values
from .._core import FirstGradient
from .._optim.batch_statistics import Clipping
from .._optim.optimizer_set import OptimizerSet
from .observer import StepCheck
from .privacy import is_private


class ForeignReductionCheck(StepCheck):
    """Rejects a model whose gradients something else, such as DistributedDataParallel, reduces across peers.

    It observes the first training step. A backward pass fails the check if it runs a collective that spans
    several peers, and also rewrites a gradient after autograd has accumulated it.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = not (comm.node and comm.node.reduces_gradients)
        self._collectives = 0
        self._gradients: dict[Tensor, tuple[int, int]] = {}

    def gradient_collected(self, index: int) -> None:
        if self._active and has_process_group():
            parameter = self._comm.flat.parameters[index]
            if not self._gradients:
                self._collectives = self._comm.count_collectives()
            self._gradients[parameter] = _identity(parameter.grad)

    def backward_ended(self, indices: Collection[int]) -> None:
        gradients, self._gradients = self._gradients, {}
        rewritten = any(_identity(parameter.grad) != old for parameter, old in gradients.items())
        if rewritten and self._comm.count_collectives() != self._collectives:
            self._comm.peer.refusals.refuse(
                "the gradients are also averaged across peers by DistributedDataParallel or a similar "
                "wrapper; remove it, or restrict it to one node and pass its process group to "
                "join(node_group=...); if Trainer, Accelerate or Lightning added it, use "
                "gossamer.integrations instead of join()"
            )

    def step_ended(self, gossiped: bool) -> None:
        self._active = False


def _identity(tensor: Tensor | None) -> tuple[int, int]:
    """Returns a value that changes when a tensor is replaced or modified."""
    if tensor is None:
        return 0, 0
    return tensor._cdata, tensor._version


class MisplacedClippingCheck(StepCheck):
    """Rejects a loop that clips between ``zero_grad()`` and ``backward()``.

    The call clips nothing. It still costs an all-reduce, because another rank might have had gradients.
    """

    _STEPS = 2  # in a row; in a single one, all ranks may just have dropped a batch

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._has_backward = False
        self._has_reduced = False
        self._norm: Tensor | None = None  # of gradients that were reduced before any backward pass
        self._is_misplaced = False
        self._earlier_steps = 0

    def keeps_watching(self) -> bool:
        return self._earlier_steps > 0

    def gradients_reduced(self) -> None:
        self._has_reduced = self._comm.sync_mode.reduces_in_backward

    def gradients_clipped(self, clipping: Clipping) -> None:
        if self._has_reduced and not self._has_backward:
            self._norm = clipping.norm

    def backward_ended(self, indices: Collection[int]) -> None:
        if self._has_backward:
            return
        self._has_backward = True
        self._is_misplaced = self._norm is not None and self._norm.item() == 0
        if self._is_misplaced and self._earlier_steps + 1 >= self._STEPS:
            self._comm.peer.refusals.refuse(
                "the loop calls clip_grad_norm_() while no rank has gradients, which clips nothing and costs "
                "an all-reduce; call it after backward() and before zero_grad()"
            )

    def step_ended(self, gossiped: bool) -> None:
        if self._is_misplaced:
            self._earlier_steps += 1
        else:
            self._earlier_steps = 0
        self._has_backward = self._has_reduced = self._is_misplaced = False
        self._norm = None


class UndeclaredAccumulationCheck(StepCheck):
    """Warns once, on rank 0, if the script adds to a gradient that has crossed the network already.

    The reduction cannot simply wait for the update, because the script may read the gradient before that.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._active = comm.rank == 0 and comm.group.size > 1
        self._has_backward = False  # since the gradients were last applied or cleared
        self._has_crossed = False

    def backward_ended(self, indices: Collection[int]) -> None:
        self._has_backward = True

    def gradients_reduced(self) -> None:
        if not (self._active and self._has_backward and self._comm.sync_mode.reduces_in_backward):
            return
        if self._has_crossed:
            self._active = False
            steps = "each step of the exact start" if self._comm.mixes_models else "each step"
            warnings.warn(
                "the script accumulates gradients without declaring it\n"
                f"{steps} sends them over the network after every backward pass instead of once\n"
                "set gradient_accumulation_steps to the number of passes per step, or run all but the last "
                "under no_sync()",
                stacklevel=1,
            )
        self._has_crossed = True

    def gradients_clipped(self, clipping: Clipping) -> None:
        self._has_crossed = False  # the script has needed that reduction

    def gradients_discarded(self) -> None:
        self._has_backward = self._has_crossed = False

    def gradients_final(self, indices: Collection[int]) -> None:
        self.gradients_discarded()

    def step_ended(self, gossiped: bool) -> None:
        self.gradients_discarded()


class ManualUpdateCheck(StepCheck):
    """Rejects a loop that updates the weights without an optimizer, because it would never communicate."""

    _MAX_VERSIONS = 4  # methods such as SAM perturb the weights before their first step

    def __init__(self, comm: Communicator, optimizers: OptimizerSet) -> None:
        self._comm = comm
        self._optimizers = optimizers
        self._parameter: Tensor | None = None
        self._checksums: set[int] = set()

    def keeps_watching(self) -> bool:
        return not self._optimizers.attached and len(self._checksums) <= self._MAX_VERSIONS

    def updated_by_hand(self) -> None:
        self._parameter = None
        self._checksums.clear()

    def backward_ended(self, indices: Collection[int]) -> None:
        # Gradients that are averaged in the backward pass keep the models equal without any step.
        if not indices or not self.keeps_watching() or self._comm.algorithm_mode.reduces_in_backward:
            return
        if self._parameter is None:
            self._parameter = self._comm.flat.parameters[max(indices)]
        self._checksums.add(checksum(self._parameter))
        if len(self._checksums) > self._MAX_VERSIONS:
            self._comm.peer.refusals.refuse(
                "the weights change without optimizer.step(), so the peers would never communicate; pass a "
                "torch.optim.Optimizer of the model's own parameters to attach(), or call "
                "gossip.end_step(lr) after each hand-written update"
            )


class IdenticalBatchCheck(StepCheck):
    """Notices if all peers compute the same first gradient. No peer waits for the comparison.

    That is a warning if DDP would do the same, and an error if torch.distributed's ranks repeat on each peer.
    """

    _TOPIC = "first-gradient"

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._peers = comm.group.member_count  # an elastic run may begin without some
        self._sending = self._peers > 1 and comm.is_node_leader and not comm.progress.rejoined
        self._receiving = self._sending and comm.is_main
        self._norms: list[Tensor] = []
        self._received: dict[int, float] = {}

    def keeps_watching(self) -> bool:
        return self._sending

    def gradient_accumulated(self, index: int) -> None:
        if self._sending and not self._norms and is_private(self._comm):
            self._sending = self._receiving = False
        if not self._sending:
            return
        gradient = self._comm.flat.parameters[index].grad
        if gradient is not None:
            if gradient.is_sparse:  # a row may appear several times
                gradient = gradient.coalesce()
            self._norms.append(
                torch.linalg.vector_norm(stored_values(gradient).detach(), dtype=torch.float32)
            )

    def backward_ended(self, indices: Collection[int]) -> None:
        if self._norms:
            total = sum(torch.stack(self._norms).tolist())
            self._norms.clear()
            if 0 < total < math.inf:  # zero and overflowed gradients say nothing about the data
                self._sending = False
                self._comm.send_to_main(self._TOPIC, FirstGradient(total).serialize())

    def step_ended(self, gossiped: bool) -> None:
        self._compare()

    def training_ended(self) -> None:
        self._compare()

    def _compare(self) -> None:
        if not self._receiving:
            return
        for sender, data in self._comm.group.receive(self._TOPIC):
            self._received[sender] = FirstGradient.parse(data).norm
        self._receiving = len(self._received) < self._peers
        if self._receiving or len(set(self._received.values())) > 1:
            return
        if self._comm.mistakes_node_for_job:
            self._comm.peer.refusals.refuse(
                "all machines train on identical batches, and torch.distributed has the same ranks on each; "
                "shard the data with DistributedSampler(dataset, gossip.world_size, gossip.rank), or seed by "
                "gossip.rank; if that is intended, pass node_group=gossamer.node_group() to join()"
            )
            return
        warnings.warn(
            "all peers appear to train on identical batches\n"
            "shard the data with DistributedSampler(dataset, gossip.world_size, gossip.rank), or seed each "
            "rank differently\n"
            "with Trainer, Accelerate or Lightning, use gossamer.integrations",
            stacklevel=2,
        )
