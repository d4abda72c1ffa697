"""Averages or resets the moving averages in an optimizer's state."""

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._comm.communicator import Communicator
from .._comm.tensors import is_dense, is_opaque, local
from .._runtime.errors import ConfigError
from .optimizer_set import OptimizerSet
from .optimizers import nested_optimizers, parameters_of

# Moving averages of the gradient or its square. Counters and quantized state must not be averaged.
_MOMENTS = (
    "exp_avg",
    "max_exp_avg_sq",
    "momentum_buffer",
    "square_avg",
    "grad_avg",
    "row_var",
    "col_var",
    "variance",
)
# Those that the next updates add to the weights. The others only scale an update.
_MOMENTUM = ("exp_avg", "exp_avg_diff", "momentum", "momentum_buffer")


def known_moments(optimizer: Optimizer) -> list[Tensor]:
    """Returns the state that is known to be a moving average of the gradient or its square."""
    moments = []
    for part in nested_optimizers(optimizer):
        for parameter in parameters_of(part):
            state = getattr(part, "state", {}).get(parameter)
            if not isinstance(state, dict):
                continue
            for key, value in state.items():
                is_plain = isinstance(value, Tensor) and not is_opaque(value) and is_dense(local(value))
                if is_plain and str(key).startswith(_MOMENTS):
                    moments.append(value)
    return moments


def known_momentum(optimizer: Optimizer) -> list[Tensor]:
    """Returns the state that the next updates add to the weights, unless it is quantized."""
    momentum = []
    for part in nested_optimizers(optimizer):
        for parameter in parameters_of(part):
            state = getattr(part, "state", {}).get(parameter)
            if not isinstance(state, dict):  # an optimizer's state may have any form
                continue
            for key in state.keys() & _MOMENTUM:
                value = state[key]
                is_plain = isinstance(value, Tensor) and value.is_floating_point() and not is_opaque(value)
                if is_plain and value.shape == parameter.shape:
                    momentum.append(value)
    return momentum


@torch.no_grad()
def reset_momentum(optimizer: Optimizer) -> None:
    """Sets the known momentum to zero, as before the first step."""
    for value in known_momentum(optimizer):
        local(value).zero_()


@torch.no_grad()
def average_moments(comm: Communicator, optimizers: OptimizerSet) -> None:
    """Collective: replaces each moment with its mean over all peers, for ``mixing.optimizer_state_every``.

    Raises:
        ConfigError: An optimizer has state, but none that is known to be a moment.
    """
    moments: dict[str, Tensor] = {}
    for name, optimizer in optimizers.updaters_by_name().items():
        tensors = {}
        for index, parameter in enumerate(parameters_of(optimizer)):
            for key, value in optimizer.state.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    tensors[index, key] = value
        found = {
            f"{name}.{index}.{key}": value
            for (index, key), value in tensors.items()
            if str(key).startswith(_MOMENTS) and value.is_floating_point() and is_dense(value)
        }
        if (tensors and not found) or any(map(is_opaque, tensors.values())):
            raise ConfigError(
                f"the state of {type(optimizer).__name__} cannot be averaged; remove "
                "mixing.optimizer_state_every"
            )
        moments.update(found)
    # A parameter has no state on a peer where it has not received a gradient yet.
    names_by_rank = comm.all_gather(list(moments))
    common = set(moments).intersection(*names_by_rank.values())
    for name in sorted(common):
        own, mean = local(moments[name]), comm.average(moments[name])
        # A second moment can overflow while the weights stay finite, which must not spread.
        own.copy_(mean.where(mean.isfinite(), own))
