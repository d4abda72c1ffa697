"""Chooses the batches of an asynchronous peer that takes more or fewer steps than its data loader has."""

import contextlib
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader


class SamplerTap:
    """Takes the place of a data loader's sampler, to see its indices and to skip them without loading.

    It has no effect on a subclass of DataLoader, such as a stateful one, which may count its batches.

    Args:
        loader: The data loader.
        observe: Receives the indices of each batch when the loader draws them.
    """

    def __init__(self, loader: Any, observe: Callable[[Any], None] = lambda indices: None) -> None:
        self._observe = observe
        self._loader = getattr(loader, "base_dataloader", loader)  # Accelerate's loaders wrap another
        self._name = "sampler" if getattr(self._loader, "batch_sampler", None) is None else "batch_sampler"
        self._source: Any = getattr(self._loader, self._name, None)
        self._indices: Iterator[Any] = iter(())
        self._drawn = 0
        self.is_supported = type(self._loader) is DataLoader

    def __iter__(self) -> Iterator[Any]:
        self._drawn = 0
        self._indices = map(self._draw, self._source)
        return self._indices

    def _draw(self, indices: Any) -> Any:
        self._drawn += 1
        self._observe(indices)
        return indices

    def count_prefetched(self, remaining: int) -> int:
        """Returns how many of the pass's ``remaining`` batches the loader has begun to load."""
        return max(remaining - (len(self) - self._drawn), 0) if self._drawn else 0

    def __len__(self) -> int:
        return len(self._source)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_source"), name)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Taps the iterator that the block creates or, with persistent workers, resets."""
        if self.is_supported:
            self._install(self)
        try:
            yield
        finally:
            if self.is_supported:
                self._install(self._source)

    def _install(self, sampler: Any) -> None:
        vars(self._loader)[self._name] = sampler
        if self._loader._iterator is not None:
            self._loader._iterator._index_sampler = sampler

    def drop(self, count: int) -> int:
        """Skips up to ``count`` batches that the loader has not begun to load, and returns their number."""
        return sum(1 for _ in itertools.islice(self._indices, count))


class SharedPass:
    """One pass over a data loader, which keeps pace with the job.

    When the job has moved on by several steps, the peer uses a random one of their batches. It therefore
    reaches the end of the pass with the end of the epoch, and samples all parts of it, whatever the order of
    the data. A fast peer gets there earlier, and spreads a further pass over the rest of the epoch.

    Batches that workers have loaded in advance are used if possible. This favours the first few of a pass
    over the last few, but a peer with slow storage loads little that it does not use.

    Args:
        batches: The remaining batches.
        tap: That of their loader. It must have been installed if ``batches`` has started the sampler.
        count: The number of remaining batches.
        group: The number of batches per step.
        steps: The steps of the job that remain in the epoch.
    """

    def __init__(self, batches: Iterator[Any], tap: SamplerTap, count: int, group: int, steps: range) -> None:
        self._batches, self._tap, self._group, self._steps = batches, tap, group, steps
        self._count, self._groups = count, -(-count // group)
        self._read = 0  # the groups that have been used or dropped
        self._decided = 0  # these, and the following ones that will be dropped
        self._has_started = False
        # The processes of a node make the same choices, and the script's random state stays as it is.
        self._random = random.Random(steps.start)

    def take(self, step: int) -> list[Any]:
        """Returns the batches for this step of the job, or none if the pass has ended."""
        if self._decided >= self._groups:
            return []
        end = min(max(self._due(step), self._decided + 1), self._groups)
        prefetched = self._tap.count_prefetched(self._count - self._read * self._group)
        if prefetched and end == self._groups:
            # If the last step also preferred a prefetched batch, the end of the data would never be used.
            chosen = self._random.randrange(self._read, end)
            skipped = (chosen - self._read) * self._group
            self._load(skipped - self._tap.drop(max(skipped - prefetched, 0)))
        else:
            chosen = self._random.randrange(self._decided, end)
            self._drop((chosen - self._read) * self._group)
        self._read, self._decided = chosen + 1, end
        return self._load(self._group)

    def finish(self) -> None:
        """Runs the loader to its end, at which a sampler may choose the order of its next pass."""
        self._drop((self._groups - self._read) * self._group + 1)
        self._read = self._decided = self._groups

    def _due(self, step: int) -> int:
        """Returns how many groups belong to the job's steps up to and including this one."""
        elapsed = step + 1 - self._steps.start
        if not self._tap.is_supported:  # it would take too long to load a whole further pass in a few steps
            return elapsed
        return -(-elapsed * self._groups // max(len(self._steps), 1))

    def _load(self, count: int) -> list[Any]:
        with contextlib.ExitStack() as scope:
            if not self._has_started:  # Accelerate's loaders start their sampler only now
                self._has_started = True
                scope.enter_context(self._tap.installed())
            return list(itertools.islice(self._batches, count))

    def _drop(self, count: int) -> None:
        """Loads only those batches that are beyond the tap's reach, such as the last ones of the workers."""
        while count > 0:
            count -= self._tap.drop(count)
            if count == 0 or not self._load(1):
                return
            count -= 1
