"""Swaps the global random number generators between simulated peers, which happens twice in each step.

Unlike those of ``rng``, these states never leave the process, so they need no portable form and no checks.
"""

import ctypes
import functools
import random
import sys
from typing import Any, NamedTuple

from .errors import ConfigError

_MERSENNE_BYTES = 4 * (624 + 1)  # NumPy's words, and the position in them


class Generators(NamedTuple):
    """The states of the generators. ``normal`` is the second of a pair of values that NumPy has drawn."""

    python: tuple[Any, ...]
    numpy: bytes
    normal: float | None
    torch: Any
    cuda: Any


def take() -> Generators:
    """Returns the generators' states. Nothing may use the generators until ``put()`` has followed."""
    import numpy

    # NumPy's get_state() and set_state() convert the words one by one, which is many times slower.
    memory, _ = _numpy_memory(numpy.random.mtrand._rand._bit_generator)
    words = memory.raw
    # The spare normal value is stored elsewhere. If there is one, a draw returns it and leaves the words.
    normal: float | None = numpy.random.standard_normal()
    if memory.raw != words:
        normal = None
        numpy.random.standard_normal()  # removes the spare value of that draw

    host = cuda = None
    if torch := sys.modules.get("torch"):
        host = torch.default_generator.get_state()
        if torch.cuda.is_initialized():
            cuda = torch.cuda.get_rng_state("cuda")
    return Generators(random.getstate(), words, normal, host, cuda)


def put(states: Generators) -> None:
    """Installs the result of any earlier ``take()``. Call it once after each ``take()``."""
    import numpy

    random.setstate(states.python)
    memory, lock = _numpy_memory(numpy.random.mtrand._rand._bit_generator)
    with lock:
        memory.raw = states.numpy
    if states.normal is not None:
        kind, words, position, *_ = numpy.random.get_state()
        numpy.random.set_state((kind, numpy.asarray(words).tolist(), int(position), 1, states.normal))
    if states.torch is not None:
        torch = sys.modules["torch"]
        torch.default_generator.set_state(states.torch)
        if states.cuda is not None:
            torch.cuda.set_rng_state(states.cuda, "cuda")


@functools.lru_cache(1)  # which also keeps the memory's owner alive
def _numpy_memory(generator: Any) -> tuple[ctypes.Array[ctypes.c_char], Any]:
    """Returns the state of a bit generator, and the lock that guards it."""
    import numpy

    if not isinstance(generator, numpy.random.MT19937):
        raise ConfigError(
            "simulate() needs NumPy's default global generator; instead of calling set_bit_generator(), "
            "create a numpy.random.Generator inside the function"
        )
    return (ctypes.c_char * _MERSENNE_BYTES).from_address(generator.ctypes.state_address), generator.lock
