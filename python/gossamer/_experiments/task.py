"""A PyTorch model with its loss and data, for the built-in trainer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._runtime.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Task:
    """A PyTorch model, a loss function and data, which Gossamer's built-in training loop trains.

    ``simulate()``, ``launch()`` and ``sweep()`` accept a task in place of a training function. The config
    section ``trainer`` then sets the length of the run, the optimizer, its schedule, the batch size and the
    partition of the data::

        task = gossamer.Task(model, torch.nn.functional.cross_entropy, (images, labels), (test_x, test_y))
        trainer = {"steps": 200, "batch_size": 16, "optimizer": {"learning_rate": 0.1}}
        results = gossamer.simulate(task, peers=256, algorithm="d-psgd", topology="ring", trainer=trainer)

    The simulator computes the gradients of many peers in one call of ``torch.vmap``, on the model's device,
    which is several times faster than a function. Batched kernels round differently, so ``simulate()`` and
    ``launch()`` agree only within rounding, and only without random layers such as dropout.

    Each peer has its own random numbers and its own buffers, such as BatchNorm's statistics. The model, the
    loss and the transform must therefore take random numbers from PyTorch's global generator, and keep any
    state in buffers. They must reach parameters only through the modules of the running model, which is a
    copy. Otherwise the run raises ``ConfigError``, as it does for code that ``torch.vmap`` cannot run, such
    as ``Tensor.item()`` or a branch on the value of a tensor.

    Args:
        model: Maps a batch of inputs to outputs. All peers start from a copy of its weights at the time of
            the run, whatever the seed, and the model itself is not changed. The copies train in ``train()``
            mode and are tested in ``eval()`` mode. If the model is in training mode, its submodules in
            evaluation mode stay so. Trainable parameters and floating-point buffers must be float32.
            Parameters without ``requires_grad`` stay frozen.
        loss: Returns the mean loss of a batch as a scalar, given the outputs and the targets.
        train: The inputs and the targets of the training set, with shapes ``(samples, ...)``. Both are copied
            to the model's device. Partitions other than ``iid`` need class labels as targets: integers of
            shape ``(samples,)``.
        test: The same for the test set. The results include an accuracy if the targets are class labels and
            the outputs have the shape ``(batch, classes)``.
        transform: Called as ``transform(inputs, training)`` on each batch of each peer, and returns the
            inputs of the model. ``training`` is False for test batches, which data augmentation should skip.

    Raises:
        ConfigError: An argument has the wrong type or shape.
    """

    model: nn.Module
    loss: Callable[[Any, Tensor], Tensor]
    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    transform: Callable[[Tensor, bool], Tensor] | None = None

    def __post_init__(self) -> None:
        import torch

        if not isinstance(self.model, torch.nn.Module):
            raise ConfigError(f"model must be a torch.nn.Module, got a {type(self.model).__name__}")
        if not callable(self.loss) or isinstance(self.loss, type):
            raise ConfigError(
                "loss must be a function of outputs and targets, such as torch.nn.functional.cross_entropy"
            )
        if self.transform is not None and not callable(self.transform):
            raise ConfigError("transform must be a function of `inputs` and `training`, or None")
        _check_samples("train", self.train)
        _check_samples("test", self.test)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"train": _without_rest(self.train), "test": _without_rest(self.test)}

    def __repr__(self) -> str:
        samples = f"{len(self.train[0])} training and {len(self.test[0])} test samples"
        return f"<Task: {type(self.model).__name__}, {samples}>"


def _without_rest(samples: tuple[Tensor, Tensor]) -> tuple[Tensor, ...]:
    """A pickle has the whole storage of a slice, which a sweep would send to its workers with each run."""
    return tuple(each.clone() if each.untyped_storage().nbytes() > each.nbytes else each for each in samples)


def _check_samples(name: str, samples: Any) -> None:
    import torch

    is_pair = isinstance(samples, tuple | list) and len(samples) == 2
    if not is_pair or not all(isinstance(each, torch.Tensor) and each.ndim > 0 for each in samples):
        raise ConfigError(
            f"{name} must be a pair of tensors, the inputs and the targets; convert NumPy arrays with "
            "torch.from_numpy(), and write a training function only for data that does not fit into tensors"
        )
    inputs, targets = samples
    if len(inputs) != len(targets) or len(inputs) == 0:
        raise ConfigError(
            f"{name} has {len(inputs)} inputs and {len(targets)} targets; pass at least one sample, and one "
            "target for each"
        )
