"""Averages optimizer state across peers, for ``mixing.optimizer_state_every``."""

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.tensors import is_dense, is_opaque, local
from .._runtime.errors import ConfigError
from .optimizer_set import OptimizerSet
from .optimizers import parameters_of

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


@torch.no_grad()
def average_moments(comm: Communicator, optimizers: OptimizerSet) -> None:
    """Collective: replaces each moment with its mean over all peers.

    Raises:
        ConfigError: An optimizer has state, but none that is known to be a moment.
    """
    moments: dict[str, Tensor] = {}
    for name, optimizer in optimizers.updaters_by_name().items():
        tensors = {
            (index, key): value
            for index, parameter in enumerate(parameters_of(optimizer))
            for key, value in optimizer.state.get(parameter, {}).items()
            if isinstance(value, Tensor)
        }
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
    for name in sorted(set(moments).intersection(*comm.all_gather(list(moments)).values())):
        own, mean = local(moments[name]), comm.average(moments[name])
        # A second moment can overflow while the weights stay finite, which must not spread.
        own.copy_(mean.where(mean.isfinite(), own))
