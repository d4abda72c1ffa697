"""Describes the parameter groups of PyTorch's optimizers to the C++ ``UpdateRule``."""

from collections.abc import Iterable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from .._comm.parameters import FlatParameters
from .._core import ParameterGroup
from .estimator import Update
from .optimizers import Group, Traits, traits_of


def known_groups(
    flat: FlatParameters, optimizers: Iterable[Optimizer], has_fragments: bool
) -> list[ParameterGroup]:
    """Returns the groups of those optimizers whose class is registered, without their weight decay."""
    groups = []
    for optimizer in optimizers:
        traits = traits_of(optimizer)
        if traits is None:
            continue
        for group in optimizer.param_groups:
            indices = flat.positions(group["params"])
            lr = None
            frozen = []
            if has_fragments:  # only fragments need these values, and reading a rate waits for the GPU
                if group.get("lr") is not None:
                    lr = float(group["lr"])
                frozen = [index for index in indices if _is_frozen(flat.parameters[index])]
            groups.append(_describe(group, traits, indices, None, has_fragments, lr, frozen))
    return groups


def updated_groups(flat: FlatParameters, update: Update) -> list[ParameterGroup]:
    """Returns the groups of a completed update, each with the parameters that had a dense gradient.

    Call it once the optimizer has the script's settings again.
    """
    traits = traits_of(update.optimizer)
    if traits is None:
        return []
    # The optimizer may have freed its gradients, but those that were sampled are known to have been dense.
    sampled = {index for scaled in update.scaled for index in scaled.tensors}
    groups = []
    for group in update.optimizer.param_groups:
        indices = []
        for index in flat.positions(group["params"]):
            if index not in sampled:
                gradient = flat.parameters[index].grad
                if gradient is None or gradient.is_sparse:
                    continue
            indices.append(index)
        decay = None
        if traits.adaptive and group.get("lr") is not None:
            decay = traits.shrinkage_of(group)
        groups.append(_describe(group, traits, indices, decay, update.has_fragments))
    return groups


def _is_frozen(parameter: Tensor) -> bool:
    return not parameter.requires_grad and parameter.grad is None


def _describe(
    group: Group,
    traits: Traits,
    indices: list[int],
    decay: float | None,
    has_fragments: bool,
    lr: float | None = None,
    frozen: Sequence[int] = (),
) -> ParameterGroup:
    return ParameterGroup(
        indices,
        momentum=traits.lookahead_of(group),
        nesterov=traits.nesterov or bool(group.get("nesterov")),
        adaptive=bool(traits.adaptive),
        normalizes_momentum=traits.normalizes_momentum,
        persistent=traits.persistent,
        decay=decay,
        accepts_split=has_fragments and traits.accepts_momentum(group),
        lr=lr,
        frozen=frozen,
    )
