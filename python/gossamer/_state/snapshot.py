"""Keeps the training state while the script runs code that must not change it."""

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from .._comm.tensors import assign, local
from .._optim.held_objects import state_of
from .._optim.hyperparameters import copy_values
from .._runtime import rng
from .reloading import is_same_state


class Snapshot:
    """A state dict whose tensors have copies in host memory, so that a GPU does not hold them twice."""

    def __init__(self, state: Any) -> None:
        tensors = {id(leaf): leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)}
        self._state = copy.deepcopy(state, dict(tensors))
        self._values = [(tensor, local(tensor).detach().to("cpu", copy=True)) for tensor in tensors.values()]

    def copies(self) -> Any:
        """Returns the state dict with the copies in place of its tensors."""
        return copy.deepcopy(self._state, {id(tensor): value for tensor, value in self._values})

    def restore(self) -> Any:
        """Writes the values back into those tensors, and returns the state dict."""
        with torch.no_grad():
            for tensor, value in self._values:
                assign(tensor, value)
        return copy.deepcopy(self._state, {id(tensor): tensor for tensor, _ in self._values})


class KeptState:
    """The model's state, that of further objects, and the random number generators.

    Args:
        model: The model's state.
        gpu: The CUDA device whose generator to keep.
        load: Loads a state into one of the further objects.

    Attributes:
        model: Its snapshot.
    """

    def __init__(self, model: Any, gpu: int | None, load: Callable[[Any, Any], None]) -> None:
        self.model, self._load = Snapshot(model), load
        self._gpu, self._random = gpu, rng.get_state(gpu)
        self._others: dict[str, tuple[Any, Snapshot]] = {}

    def add(self, owners: Mapping[str, Any]) -> None:
        """Keeps the present state of these optimizers or registered objects."""
        self._others.update({name: (owner, Snapshot(state_of(owner))) for name, owner in owners.items()})

    def module_copies(self) -> dict[str, Any]:
        """Returns the kept states of the registered modules, and leaves those as they are."""
        others = self._others.items()
        return {name: snapshot.copies() for name, (owner, snapshot) in others if isinstance(owner, nn.Module)}

    def restore_others(self, with_modules: bool = True) -> None:
        """Restores everything but the model. An object that has not changed does not load again."""
        # The optimizers come last, because a scheduler may set their rates when it loads.
        for owner, snapshot in sorted(self._others.values(), key=lambda kept: isinstance(kept[0], Optimizer)):
            if isinstance(owner, nn.Module) and not with_modules:
                continue
            if is_same_state(state_of(owner), snapshot.copies()):
                continue
            state = snapshot.restore()
            # An optimizer that has gained parameters has another name, under which it loads its saved state.
            if not isinstance(owner, Optimizer) or _count_groups(state) in (None, len(owner.param_groups)):
                self._load(owner, state)
        rng.set_state(self._random, self._gpu)

    @contextlib.contextmanager
    def in_effect(self) -> Iterator[None]:
        """Like ``restore_others()``, but the script keeps its modules and the values of parameter groups."""
        optimizers = [owner for owner, _ in self._others.values() if isinstance(owner, Optimizer)]
        values = [list(map(copy_values, optimizer.param_groups)) for optimizer in optimizers]
        self.restore_others(with_modules=False)
        yield
        for optimizer, groups in zip(optimizers, values, strict=True):
            for group, own in zip(optimizer.param_groups, groups, strict=True):
                group.update(own)


def _count_groups(state: Any) -> int | None:
    """Returns the parameter groups in an optimizer's state dict, if that has PyTorch's form."""
    return len(state["param_groups"]) if isinstance(state, Mapping) and "param_groups" in state else None
