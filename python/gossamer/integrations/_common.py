"""Helpers that several integrations share."""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from .._framework import FrameworkGossip

logger = logging.getLogger("gossamer")

# Names the per-peer state in a framework's checkpoint.
PEER_STATE = "gossamer_peer_state"


def has_own_checkpoints(settings: dict[str, Any]) -> bool:
    """Returns whether Gossamer's checkpoints replace the framework's, as in a standalone member."""
    return bool(settings.get("checkpoint_dir"))


def pretrained_name(model: torch.nn.Module) -> str | None:
    """Returns the name of the first pretrained Hugging Face model in a module, or None.

    It lacks the directory, which may differ between machines.
    """
    names = (getattr(getattr(module, "config", None), "name_or_path", None) for module in model.modules())
    path = Path(next((name for name in names if name and isinstance(name, str)), ""))
    if (path / "trainer_state.json").exists():  # a checkpoint, whose name says nothing about the model
        return None
    return path.name or None


def sharding_remedy(cpu_option: str) -> str:
    """Returns what to do if Accelerate has overlooked the other processes of the run.

    Args:
        cpu_option: How the framework is told to train on CPUs, as in "cpu=True to GossipAccelerator".
    """
    if not torch.cuda.is_available():
        return f"pass {cpu_option} when training without GPUs"
    return (
        "Accelerate needs torchrun's variables, such as LOCAL_RANK; under srun or mpirun, import Gossamer's "
        "integration before you create TrainingArguments or any object of Accelerate"
    )


def averaged(gossip: FrameworkGossip | None) -> contextlib.AbstractContextManager[Any]:
    """Returns ``gossip.averaged_model()`` during training, and a no-op before and after it."""
    if gossip and gossip.active:
        return gossip.averaged_model()
    return contextlib.nullcontext()


def training_passes(gossip: FrameworkGossip | None) -> contextlib.AbstractContextManager[None]:
    """Returns ``gossip.training_passes()``, or a no-op before the run has begun."""
    if gossip is None:
        return contextlib.nullcontext()
    return gossip.training_passes()


@contextlib.contextmanager
def one_backward_pass(gossip: FrameworkGossip | None) -> Iterator[None]:
    """Reduces the gradients once, after the block, however many backward passes a loss makes in it.

    A library that finds a DistributedDataParallel wrapper achieves that with its ``no_sync()``.
    """
    if not (gossip and gossip.active):
        yield
        return
    with gossip.backward_hooks.merging_passes():
        yield
    gossip.backward_hooks.end_merged_pass()


def no_sync(gossip: FrameworkGossip | None) -> contextlib.AbstractContextManager[None]:
    """Returns ``gossip.no_sync()`` during training, and a no-op before and after it."""
    if gossip and gossip.active:
        return gossip.no_sync()
    return contextlib.nullcontext()


@contextlib.contextmanager
def wrapping(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replaces a method of an object within the block. ``wrapper`` receives the original first."""
    own = vars(owner).get(name)
    setattr(owner, name, functools.partial(wrapper, getattr(owner, name)))
    try:
        yield
    finally:
        delattr(owner, name)
        if own is not None:
            setattr(owner, name, own)
