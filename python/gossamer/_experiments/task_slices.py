"""Divides the gradients of a task's peers into slices, and computes those on all cores.

A *slice* is the peers of one call of ``torch.vmap``. Its size bounds the memory of the activations. Batched
kernels round differently for other sizes, so the size does not depend on the number of cores.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from concurrent import futures

import torch

# The weights and inputs of a slice. On a CPU, they should stay in the cache. A GPU needs few, large kernels.
_CPU_ELEMENTS = 2**21
_GPU_ELEMENTS = 2**26


def seed_generator(device: torch.device, seed: int) -> None:
    """Seeds the global generators that a model on ``device`` draws from."""
    if device.type == "cpu":
        torch.default_generator.manual_seed(seed)  # much faster than seeding all devices
    else:
        torch.manual_seed(seed)


class _RunAloneError(Exception):
    """A slice must be repeated while no other one runs."""


class SliceRunner:
    """Calls a function for each slice of peers. Call ``close()`` afterwards.

    Attributes:
        is_thread_safe: Whether slices may run at the same time. The first slice always runs alone.
    """

    def __init__(self, device: torch.device) -> None:
        self.is_thread_safe = True
        self._device = device
        self._is_on_cpu = device.type == "cpu"
        self._pool = futures.ThreadPoolExecutor(len(os.sched_getaffinity(0)), "gossamer gradients")
        self._is_random: dict[int, bool] = {}  # by the elements of a peer, which depend on its batch size
        self._is_in_threads = False
        self._has_drawn = False  # in the current slice
        self._seeded_state = torch.get_rng_state()

    def run(self, seeds: list[int], elements: int, compute: Callable[[slice], None]) -> None:
        """Takes a seed for each peer, and the number of one peer's weights and inputs."""
        slices = self._divide(len(seeds), elements)
        if self._is_on_cpu and len(slices) > 1 and elements not in self._is_random:
            self._is_random[elements] = self._compute_alone(slices.pop(0), seeds, compute)
        # All threads would draw from PyTorch's global generator, in any order.
        if len(slices) == 1 or self._is_random.get(elements, True) or not self.is_thread_safe:
            for part in slices:
                self._compute_alone(part, seeds, compute)
        else:
            for part in self._run_in_threads(slices, compute):
                self._is_random[elements] |= self._compute_alone(part, seeds, compute)

    def seed(self, seed: int) -> None:
        """Lets a slice seed the generators for one of its peers. Call ``require_own_draws()`` afterwards."""
        if not self._is_in_threads:
            self._has_drawn = self._has_drawn or self._generator_has_changed()
            seed_generator(self._device, seed)
            self._seeded_state = torch.get_rng_state()

    def require_alone(self) -> None:
        """If other slices are running, ends this one, which must not have written anything, to repeat it."""
        if self._is_in_threads:
            raise _RunAloneError

    def require_own_draws(self) -> None:
        """The same if any of them has drawn random numbers, as a branch may that the first has not taken."""
        if self._is_in_threads and self._generator_has_changed():
            raise _RunAloneError

    def close(self) -> None:
        self._pool.shutdown()

    def _divide(self, peers: int, elements: int) -> list[slice]:
        limit = max((_CPU_ELEMENTS if self._is_on_cpu else _GPU_ELEMENTS) // elements, 1)
        count = -(-peers // limit)
        if count > 1:
            count = min(count + count % 2, peers)  # an odd one would leave a core idle
        bounds = [peers * index // count for index in range(count + 1)]
        return list(itertools.starmap(slice, itertools.pairwise(bounds)))

    def _compute_alone(self, part: slice, seeds: list[int], compute: Callable[[slice], None]) -> bool:
        """Returns whether the slice has drawn random numbers on the CPU."""
        self.seed(seeds[part.start])
        self._has_drawn = False
        compute(part)
        return self._has_drawn or self._generator_has_changed()

    def _generator_has_changed(self) -> bool:
        return not torch.equal(self._seeded_state, torch.get_rng_state())

    def _run_in_threads(self, slices: list[slice], compute: Callable[[slice], None]) -> list[slice]:
        """Returns the slices that must be repeated."""
        dtype, enabled = torch.get_autocast_dtype("cpu"), torch.is_autocast_enabled("cpu")

        def compute_like_caller(part: slice) -> bool:
            try:
                with torch.autocast("cpu", dtype, enabled):  # each thread has its own setting
                    compute(part)
            except _RunAloneError:
                return False
            return True

        started: list[futures.Future[bool]] = []
        self._is_in_threads, self._seeded_state = True, torch.get_rng_state()
        try:
            started.extend(self._pool.submit(compute_like_caller, part) for part in slices)
            return [part for part, future in zip(slices, started, strict=True) if not future.result()]
        finally:  # the caller may free what the threads use
            for future in started:
                future.cancel()
            futures.wait(started)
            self._is_in_threads = False
