"""Inspects data loaders, and repeats the random numbers with which they begin a pass."""

import contextlib
import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from .._runtime import rng
from .._runtime.generator_state import GeneratorState, set_states, states_of

_MAX_WRAPPED_LOADERS = 256  # a longer list in a wrapper holds data


def samplers_of(loader: Any) -> list[Any]:
    """Returns a data loader's nested samplers, from the outermost to the one that determines the order."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return []
    samplers: list[Any] = [loader]
    while True:
        nested = (getattr(samplers[-1], name, None) for name in ("batch_sampler", "sampler"))
        if (inner := next((value for value in nested if value is not None), None)) is None:
            return samplers[1:]
        samplers.append(inner)


def wrapped_loaders(wrapper: Any) -> list[DataLoader[Any]]:
    """Returns the DataLoaders among the attributes of a wrapper, such as a prefetcher, and of nested ones."""
    if isinstance(wrapper, DataLoader):
        return []
    found, seen = [], {id(wrapper)}
    values = list(getattr(wrapper, "__dict__", {}).values())
    for value in values:  # it grows
        if id(value) in seen or isinstance(value, Dataset | torch.nn.Module):
            continue
        seen.add(id(value))
        if isinstance(value, DataLoader):
            found.append(value)
        elif isinstance(value, list | tuple | Mapping):
            if len(value) <= _MAX_WRAPPED_LOADERS:
                values += value.values() if isinstance(value, Mapping) else value
        elif isinstance(value, Iterable):
            values += getattr(value, "__dict__", {}).values()
    return found


def parts_of(loader: Any, unwraps: bool = True) -> list[Any]:
    """Returns a loader, its samplers and its dataset and, if it ``unwraps``, those that a wrapper holds."""
    parts = [loader, *samplers_of(loader), getattr(loader, "dataset", None)]
    if unwraps and not isinstance(loader, DataLoader):
        parts += [getattr(loader, name, None) for name in ("batch_sampler", "sampler")]
        for inner in wrapped_loaders(loader):
            parts += parts_of(inner)
    return list({id(part): part for part in parts if part is not None}.values())


def set_epoch(loader: Any, epoch: int, unwraps: bool = True) -> None:
    """Calls ``set_epoch()`` on the ``parts_of()`` a loader. A wrapper that has one passes it on by itself."""
    for part in parts_of(loader, unwraps and not hasattr(loader, "set_epoch")):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def keeps_iterator(loader: Any) -> bool:
    """Returns whether this is a subclass of DataLoader whose passes all come from one iterator."""
    if not isinstance(loader, DataLoader):
        return False
    return any(isinstance(value, Iterator) for name, value in vars(loader).items() if name != "_iterator")


def repeat_previous_pass(loader: Any, previous: int) -> None:
    """Reads a pass if the workers of a kept iterator draw the next one's order before ``set_epoch()``."""
    for each in loader, *wrapped_loaders(loader):
        if keeps_iterator(each) and each.num_workers and exact_length(each):
            with rng.preserved():
                set_epoch(each, previous)
                for _ in each:
                    pass


def stated_length(loader: Any) -> int | None:
    """Returns ``len(loader)``, or None if it has none."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def known_length(loader: Any) -> int | None:
    """Returns the number of batches, or None if it is unknown. The length of a stream is only an estimate."""
    is_stream = isinstance(getattr(loader, "dataset", loader), IterableDataset)
    return None if is_stream else stated_length(loader)


def exact_length(loader: Any) -> int:
    """Like ``known_length()``, but returns 0 if it is unknown."""
    return known_length(loader) or 0


def data_shape(loader: Any) -> tuple[int | None, int | None]:
    """Returns the length of a loader's dataset and its batch size, or None for what it does not tell.

    A stream has no such length, because its ``len()`` may count only the samples of this process.
    """
    dataset = getattr(loader, "dataset", None)
    samples = (
        len(dataset) if isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset) else None
    )
    for part in getattr(loader, "batch_sampler", None), loader, dataset:
        batch_size = getattr(part, "batch_size", None)
        if isinstance(batch_size, int):
            return samples, batch_size
    return samples, None


def shares_dataset(loader: Any, world_size: int) -> bool:
    """Returns whether a loader's sampler or stream declares that it deals its samples out to all processes.

    PyTorch's convention for that is ``num_replicas``, and Accelerate's is ``num_processes``.
    """
    parts = [*samplers_of(loader), getattr(loader, "dataset", None)]
    names = "num_replicas", "num_processes"
    return any(getattr(part, name, None) == world_size for part in parts for name in names)


def is_stateful(loader: Any) -> bool:
    """Returns whether a loader can save and restore its position."""
    # Accelerate's loaders always have these methods, but support them only on request.
    enabled = getattr(loader, "use_stateful_dataloader", True)
    return enabled and hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def can_skip_indices(loader: Any) -> bool:
    """Returns whether a loader's batches can be skipped without loading them."""
    return type(loader) is DataLoader and bool(samplers_of(loader)) and loader.batch_sampler is not None


def with_batch_sampler(loader: DataLoader[Any], batch_sampler: Iterable[Any]) -> DataLoader[Any]:
    """Returns a copy of a plain DataLoader that loads other batches."""
    result = copy.copy(loader)
    vars(result).update(batch_sampler=batch_sampler, _iterator=None)
    return result


def generators_of(loader: Any) -> list[torch.Generator]:
    """Returns the generators that belong to a loader and its samplers, and to those that it wraps."""
    owners = [owner for each in (loader, *wrapped_loaders(loader)) for owner in (each, *samplers_of(each))]
    found = (getattr(owner, "generator", None) for owner in owners)
    return [generator for generator in found if isinstance(generator, torch.Generator)]


def generator_states(loader: Any) -> list[torch.Tensor]:
    """Returns the states of ``generators_of(loader)``."""
    return [generator.get_state() for generator in generators_of(loader)]


def set_generator_states(loader: Any, states: list[torch.Tensor]) -> None:
    """Restores the result of ``generator_states()``."""
    for generator, state in zip(generators_of(loader), states, strict=False):
        generator.set_state(state)


class RandomStart:
    """The random state with which a pass over a loader begins. With it, the loader repeats that pass.

    Attributes:
        states: Those of the loader's ``own`` generators and, once the pass has begun, the ``global`` ones.
            Checkpoints must keep them.
        registered: Returns the generators of ``register_state()`` by name. A dataset or sampler may use them,
            but so may the script, so they are treated like the global ones.
    """

    def __init__(self) -> None:
        self.states: dict[str, Any] = {}
        self.registered: Callable[[], Mapping[str, GeneratorState]] = dict

    @property
    def has_begun(self) -> bool:
        return "global" in self.states

    def state_dict(self, loader: Any) -> dict[str, Any]:
        return self.states or {"own": generator_states(loader)}

    def restore(self, loader: Any, is_first_pass: bool) -> None:
        """Gives a loader the ``states`` that a checkpoint has provided, if any."""
        if not self.states:
            return
        for each in wrapped_loaders(loader) or [loader]:
            if not is_first_pass and getattr(each, "persistent_workers", False):
                with rng.preserved():  # only the first iter() of such a loader draws a seed for the workers
                    iter(each)
        with self._preserving_registered():
            set_generator_states(loader, self.states["own"])
        if not self.has_begun:
            self.states = {}

    @contextlib.contextmanager
    def beginning_pass(self, loader: Any, repeats: bool) -> Iterator[None]:
        """Records the state for the block's ``iter(loader)`` or, if the block ``repeats`` one, applies it."""
        if not repeats:
            self.states = {"own": generator_states(loader), "global": rng.get_state()}
            if registered := self.registered():
                self.states["registered"] = states_of(registered)
            yield
            return
        with rng.preserved(), self._preserving_registered():
            rng.set_state(self.states["global"])
            set_states(self.registered(), self.states.get("registered", {}))
            set_generator_states(loader, self.states["own"])
            yield

    @contextlib.contextmanager
    def _preserving_registered(self) -> Iterator[None]:
        known = self.states.get("registered", {})
        generators = {name: generator for name, generator in self.registered().items() if name in known}
        states = states_of(generators)
        try:
            yield
        finally:
            set_states(generators, states)
