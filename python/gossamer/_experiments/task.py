"""A PyTorch model with its loss and data, for the built-in trainer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from .._core import recorded_name
from .._runtime.errors import ConfigError
from .._runtime.peer import AVERAGED_PREFIX
from .columns import COLUMNS, PEER_COLUMNS, RECORDED

if TYPE_CHECKING:
    from torch import Tensor, nn

Pair: TypeAlias = "tuple[Tensor, Tensor]"  # inputs and targets
Samples: TypeAlias = "Pair | Sequence[Pair]"  # one set, or one for each peer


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
    copy. The model and the loss must run under ``torch.vmap``, which rules out ``Tensor.item()`` and a branch
    on the value of a tensor.

    The run raises ``ConfigError`` if its first training pass draws from another generator, changes an
    attribute of one of the task's modules, or changes a variable that the loss or the transform names. The
    check also looks into lists, tuples and dicts. It misses state that changes only later, and state in other
    objects, in classes or in the variables of further functions. All peers would share such state.

    As its ``topology``, a task also accepts a function. That gets a list with the ``(inputs, targets)`` on
    which each peer trains, and returns a graph.

    Args:
        model: Maps a batch of inputs to outputs. All peers start from a copy of its weights at the time of
            the run, and the model itself is not changed. Or a function without arguments, which builds the
            model for each run after the generators have been seeded with ``seeds.model``. The copies train in
            ``train()`` mode and are tested in ``eval()`` mode. If the model is in training mode, its
            submodules in evaluation mode stay so. Trainable parameters and floating-point buffers must all
            be float32, or float64 for a rule. Parameters without ``requires_grad`` stay frozen.
        loss: Returns the mean loss of a batch as a scalar, given the outputs and the targets.
        train: The inputs and the targets of the training set, with shapes ``(samples, ...)``. Both are copied
            to the model's device. Partitions other than ``iid`` need class labels as targets: integers of
            shape ``(samples,)``. Or a list with one such pair for each peer, in place of a partition.
        test: The same for the test set. With a list, each peer tests its model on its own pair, and the
            averaged model is tested on all of them together. The results include an accuracy if the targets
            are class labels and the outputs have the shape ``(batch, classes)``. It omits the samples whose
            label is not one of these classes.
        transform: Called as ``transform(inputs, training)`` on each batch of each peer, and returns the
            inputs of the model. ``training`` is False for test batches, which data augmentation should skip.
            A transform that ``torch.vmap`` cannot run, such as torchvision's random crop, runs for one peer
            after the other.
        metrics: Further results by name, or another ``accuracy``. Each is called as
            ``metric(outputs, targets)`` for a whole test set, and returns a number. It may use any library.

    Raises:
        ConfigError: An argument has the wrong type or shape.
    """

    model: nn.Module | Callable[[], nn.Module]
    loss: Callable[[Any, Tensor], Tensor]
    train: Samples
    test: Samples
    transform: Callable[[Tensor, bool], Tensor] | None = None
    metrics: Mapping[str, Callable[[Any, Tensor], Any]] | None = None

    def __post_init__(self) -> None:
        if not callable(self.model):
            raise ConfigError(
                f"model must be a torch.nn.Module or a function that builds one, got {self.model!r:.80}"
            )
        if not callable(self.loss) or isinstance(self.loss, type):
            raise ConfigError(
                "loss must be a function of outputs and targets, such as torch.nn.functional.cross_entropy"
            )
        if self.transform is not None and not callable(self.transform):
            raise ConfigError("transform must be a function of `inputs` and `training`, or None")
        _check_samples("train", self.train)
        _check_samples("test", self.test)
        train, test = len(sizes_by_peer(self.train)), len(sizes_by_peer(self.test))
        if train and test and train != test:
            raise ConfigError(f"train has samples for {train} peers, but test for {test}; use the same peers")
        if self.metrics is not None:
            _check_metrics(self.metrics)

    @property
    def peers(self) -> int | None:
        """The number of peers, if each has its own training set or test set."""
        return len(sizes_by_peer(self.train)) or len(sizes_by_peer(self.test)) or None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"train": _without_rest(self.train), "test": _without_rest(self.test)}

    def __repr__(self) -> str:
        train, test = (sum(len(inputs) for inputs, _ in parts_of(each)) for each in (self.train, self.test))
        name = getattr(self.model, "__name__", type(self.model).__name__)
        return f"<Task: {name}, {train} training and {test} test samples>"


def builds_model(task: Task) -> bool:
    """Whether the initial weights depend on the seed."""
    import torch

    return not isinstance(task.model, torch.nn.Module)


def parts_of(samples: Any) -> list[Pair]:
    """Returns the inputs and targets of each peer, or the one pair of all peers."""
    return list(samples) if _is_divided(samples) else [samples]


def sizes_by_peer(samples: Samples) -> list[int]:
    """Returns an empty list unless each peer has its own samples."""
    return [len(inputs) for inputs, _ in parts_of(samples)] if _is_divided(samples) else []


def describe_error(error: Exception) -> str:
    """Describes an exception of the user's code."""
    return f"{type(error).__name__}: {error}"


def _is_divided(samples: Any) -> bool:
    return isinstance(samples, tuple | list) and bool(samples) and isinstance(samples[0], tuple | list)


def _without_rest(samples: Any) -> Any:
    """A pickle has the whole storage of a slice, which a sweep would send to its workers with each run."""
    if _is_divided(samples):
        return list(map(_without_rest, samples))
    return tuple(each.clone() if each.untyped_storage().nbytes() > each.nbytes else each for each in samples)


def _check_samples(name: str, samples: Any) -> None:
    if not _is_divided(samples):
        _check_pair(name, samples)
        return
    for peer, pair in enumerate(samples):
        _check_pair(f"{name}[{peer}]", pair)
        for own, first in zip(pair, samples[0], strict=True):
            own_kind, first_kind = (
                f"{tuple(each.shape[1:])} of {each.dtype} on {each.device}" for each in (own, first)
            )
            if own_kind != first_kind:
                raise ConfigError(
                    f"a sample of {name}[{peer}] is {own_kind}, but one of {name}[0] is {first_kind}; pad or "
                    "convert them to one shape and type"
                )


def _check_pair(name: str, samples: Any) -> None:
    import torch

    is_pair = isinstance(samples, tuple | list) and len(samples) == 2
    if not is_pair or not all(isinstance(each, torch.Tensor) and each.ndim > 0 for each in samples):
        raise ConfigError(
            f"{name} must be a pair of tensors, the inputs and the targets, and data for each peer a list of "
            "such pairs; convert NumPy arrays with torch.from_numpy(), and write a training function for "
            "data that does not fit into tensors"
        )
    inputs, targets = samples
    if len(inputs) != len(targets) or len(inputs) == 0:
        raise ConfigError(
            f"{name} has {len(inputs)} inputs and {len(targets)} targets; pass at least one sample, and one "
            "target for each"
        )


def _check_metrics(metrics: Any) -> None:
    if not isinstance(metrics, Mapping) or not all(
        isinstance(name, str) and callable(metric) and not isinstance(metric, type)
        for name, metric in metrics.items()
    ):
        raise ConfigError("metrics must map names to functions of outputs and targets, as in {'f1': f1}")
    taken = {"", *COLUMNS, *RECORDED, *PEER_COLUMNS} - {"accuracy"}
    for name in metrics:
        if name in taken or name.startswith(AVERAGED_PREFIX) or recorded_name(name) != name:
            raise ConfigError(
                f"metrics: the results have another use for the name `{name}`; rename the metric"
            )
