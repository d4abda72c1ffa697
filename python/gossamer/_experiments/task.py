"""A PyTorch model with its loss and data, for the built-in trainer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from .._core import recorded_name
from .._runtime.errors import ConfigError
from .._runtime.peer import AVERAGED_PREFIX
from .columns import COLUMNS, PEER_COLUMNS, RECORDED
from .task_inputs import Inputs, map_inputs, named_inputs

if TYPE_CHECKING:
    from torch import Tensor, nn

Pair: TypeAlias = "tuple[Inputs, Tensor]"  # inputs and targets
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
    which is several times faster than a function. If that cannot run the model, the loss or the transform, it
    computes one peer after the other, and warns once. Batched kernels round differently, so ``simulate()``
    and ``launch()`` agree only within rounding, and only without random layers such as dropout.

    Each peer has its own random numbers and its own buffers, such as BatchNorm's statistics. The model, the
    loss and the transform must therefore take random numbers from PyTorch's global generator, and keep any
    state in buffers. They must reach parameters only through the modules of the running model, which is a
    copy.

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
            submodules in evaluation mode stay so. Parameters without ``requires_grad`` stay frozen, may
            have any type, and are not copied. The others must be float32, or float64 for a rule, or bfloat16,
            for which the peers keep float32 values.
        loss: Returns the mean loss of a batch as a scalar, given the outputs and the targets. If the outputs
            have ``logits``, as those of a Hugging Face model do, a loss of ``torch.nn`` gets only these.
        train: The inputs and the targets of the training set, with shapes ``(samples, ...)``. The inputs are
            a tensor, or a tuple or a dict of tensors, which become the model's positional or keyword
            arguments. If ``forward()`` has only one parameter, that gets the tuple or dict. All are copied
            to the model's device. Partitions other than ``iid`` need class labels as targets: integers of
            shape ``(samples,)``. Or a list with one such pair for each peer, in place of a partition.
        test: The same for the test set. With a list, each peer tests its model on its own pair, and the
            averaged model is tested on all of them together. The results include an accuracy if the targets
            are class labels and the outputs or their ``logits`` have the shape ``(batch, classes)``. It omits
            the samples whose label is not one of these classes.
        transform: Called as ``transform(inputs, training)`` on each batch of each peer, and returns the
            inputs of the model. ``training`` is False for test batches, which data augmentation should skip.
        metrics: Further results by name, or another ``accuracy``. Each is called as
            ``metric(outputs, targets)`` for a whole test set, and returns a number. It may use any library.

    Raises:
        ConfigError: An argument has the wrong type or shape.
    """

    model: nn.Module | Callable[[], nn.Module]
    loss: Callable[[Any, Tensor], Tensor]
    train: Samples
    test: Samples
    transform: Callable[[Any, bool], Inputs] | None = None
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
        train, test = count_samples(self.train), count_samples(self.test)
        name = getattr(self.model, "__name__", type(self.model).__name__)
        return f"<Task: {name}, {train} training and {test} test samples>"


def builds_model(task: Task) -> bool:
    """Whether the initial weights depend on the seed."""
    import torch

    return not isinstance(task.model, torch.nn.Module)


def parts_of(samples: Any) -> list[Pair]:
    """Returns the inputs and targets of each peer, or the one pair of all peers."""
    return list(samples) if _is_divided(samples) else [samples]


def count_samples(samples: Samples) -> int:
    return sum(len(targets) for _, targets in parts_of(samples))


def sizes_by_peer(samples: Samples) -> list[int]:
    """Returns an empty list unless each peer has its own samples."""
    return [len(targets) for _, targets in parts_of(samples)] if _is_divided(samples) else []


def describe_error(error: Exception) -> str:
    """Describes an exception of the user's code."""
    return f"{type(error).__name__}: {error}"


def _is_divided(samples: Any) -> bool:
    """The inputs of a single pair may be a tuple too, but its targets cannot."""
    if not isinstance(samples, tuple | list) or not samples:
        return False
    return isinstance(samples[0], tuple | list) and isinstance(samples[-1], tuple | list)


def _without_rest(samples: Any) -> Any:
    """A pickle has the whole storage of a slice, which a sweep would send to its workers with each run."""

    def trim(tensor: Tensor) -> Tensor:
        return tensor.clone() if tensor.untyped_storage().nbytes() > tensor.nbytes else tensor

    if _is_divided(samples):
        return list(map(_without_rest, samples))
    inputs, targets = samples
    return map_inputs(trim, inputs), trim(targets)


def _check_samples(name: str, samples: Any) -> None:
    if not _is_divided(samples):
        _check_pair(name, samples)
        return
    for peer, pair in enumerate(samples):
        _check_pair(f"{name}[{peer}]", pair)
        own, first = _kinds_of_tensors(pair), _kinds_of_tensors(samples[0])
        if own.keys() != first.keys():
            raise ConfigError(
                f"{name}[{peer}] has {', '.join(own)}, but {name}[0] has {', '.join(first)}; give all peers "
                "the same inputs"
            )
        for key, kind in own.items():
            if kind != first[key]:
                raise ConfigError(
                    f"a sample of {name}[{peer}] is {kind} in its {key}, but one of {name}[0] is "
                    f"{first[key]}; pad or convert them to one shape and type"
                )


def _kinds_of_tensors(pair: Pair) -> dict[str, str]:
    tensors = named_inputs(pair[0]) | {"targets": pair[1]}
    return {key: f"{tuple(each.shape[1:])} of {each.dtype} on {each.device}" for key, each in tensors.items()}


def _check_pair(name: str, samples: Any) -> None:
    import torch

    usage = (
        f"{name} must be a pair of tensors, the inputs and the targets, and data for each peer a list of "
        "such pairs. The inputs may also be a tuple or a dict of tensors. Convert NumPy arrays with "
        "torch.from_numpy() and a Dataset with torch.utils.data.default_collate(list(dataset)), call a "
        'tokenizer with padding=True and return_tensors="pt", and write a training function for data that '
        "does not fit into tensors"
    )
    if not isinstance(samples, tuple | list) or len(samples) != 2 or not named_inputs(samples[0]):
        raise ConfigError(usage)
    inputs, targets = named_inputs(samples[0]), samples[1]
    for key, value in (inputs | {"targets": targets}).items():
        if not isinstance(value, torch.Tensor) or value.ndim == 0:
            found = "a scalar" if isinstance(value, torch.Tensor) else f"the type {type(value).__name__}"
            raise ConfigError(f"{name} has {found} as its {key}; {usage}")
    for key, value in inputs.items():
        if len(value) != len(targets) or len(value) == 0:
            raise ConfigError(
                f"{name} has {len(value)} {key} and {len(targets)} targets; pass at least one sample, and "
                "one target for each"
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
