"""Gives the C++ ``UpdateRule`` access to Adam's second moments, which some runs share."""

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.measures import FLOAT_TYPES
from .._comm.tensors import in_order_of
from .._core import MomentWork
from .adam_state import read_moments, write_moments
from .estimator import Estimator, HostCopies, Update


class SharedMoments(Estimator):
    """Runs the rule's work on the optimizer's own tensors, without waiting for a GPU."""

    def __init__(self, comm: Communicator, copies: HostCopies) -> None:
        self._comm = comm
        self._copies = copies

    def after_update(self, update: Update) -> None:
        for scaled in update.scaled:
            work = self._comm.rule.take_moment_work(scaled)
            if work is not None:
                self._run(work, update.optimizer)

    def _run(self, work: MomentWork, optimizer: Optimizer) -> None:
        comm = self._comm
        workspace = torch.frombuffer(bytearray(work.workspace), dtype=torch.float32)
        if comm.cuda_device is not None:
            workspace = workspace.pin_memory().to(comm.flat.device, non_blocking=True)
        states = [optimizer.state[comm.flat.parameters[index]] for index in work.tensors]
        operands = [
            _as_operand(read_moments(state), comm.flat.views[index], workspace.device)
            for index, state in zip(work.tensors, states, strict=True)
        ]

        comm.follow_current_stream()
        arrays = [(operand.data_ptr(), operand.numel(), FLOAT_TYPES[operand.dtype]) for operand in operands]
        comm.rule.run_moment_work(work, arrays, (workspace.data_ptr(), workspace.numel()))

        for state, operand in zip(states, operands, strict=True):
            write_moments(state, operand)
        if work.result_size:
            comm.rule.observe_moments(work, self._copies.start(workspace[: work.result_size]).numpy())


def _as_operand(moment: Tensor, weights: Tensor, device: torch.device) -> Tensor:
    """Returns the tensor if the kernels can use it, and otherwise a copy in the order of its weights."""
    is_plain = type(moment) is Tensor and moment.dtype in FLOAT_TYPES
    if is_plain and moment.device == device:
        return in_order_of(moment, weights)
    return torch.empty_like(weights, dtype=torch.float32, device=device).copy_(moment)
