"""The global random number generators of Python, NumPy and PyTorch."""

import contextlib
import random
import struct
import sys
from collections.abc import Iterator
from typing import Any

from .._core import ErrorCode
from .errors import from_core

_MERSENNE_WORDS = 624  # the size of the state of NumPy's and PyTorch's generator
# The start of PyTorch's state: the seed, the draws until the next refill, a flag, and the next word's index.
_TORCH_HEADER = struct.Struct("=QiiQ")


def get_state(gpu: int | None = None, *, with_gpu: bool = True) -> dict[str, Any]:
    """Returns the generators' state in a form that ``torch.load(weights_only=True)`` accepts.

    Args:
        gpu: The CUDA device whose generator to include. The default is the current one.
        with_gpu: Whether to include one at all.
    """
    import numpy

    kind, keys, *rest = numpy.random.get_state()
    state: dict[str, Any] = {
        "python": random.getstate(),
        "numpy": (kind, numpy.asarray(keys).tolist(), *rest),
        "torch": None,
        "cuda": None,
    }
    torch = sys.modules.get("torch")
    if torch:
        state["torch"] = torch.get_rng_state()
        if with_gpu and torch.cuda.is_initialized():
            state["cuda"] = torch.cuda.get_rng_state("cuda" if gpu is None else gpu)
    return state


def set_state(state: dict[str, Any], gpu: int | None = None) -> None:
    """Restores the result of ``get_state()``. Raises Error if a generator would read beyond its state."""
    random.setstate(state["python"])
    set_numpy_state(state["numpy"])
    torch = sys.modules.get("torch")
    if torch and state["torch"] is not None:
        check_torch_state(state["torch"])
        torch.set_rng_state(state["torch"].cpu())
        if state["cuda"] is not None and torch.cuda.is_available():
            torch.cuda.set_rng_state(state["cuda"].cpu(), "cuda" if gpu is None else gpu)


def set_numpy_state(state: Any) -> None:
    """Restores NumPy's generator from a list or tuple. Raises Error as ``set_state()`` does."""
    import numpy

    kind, keys, position, has_gauss, gauss = state
    check_position(position)
    numpy.random.set_state((kind, keys, position, has_gauss, gauss))


def check_torch_state(state: Any) -> None:
    """Like ``check_position()``, for the state of one of PyTorch's generators on the CPU."""
    _, left, _, index = _TORCH_HEADER.unpack(bytes(state[: _TORCH_HEADER.size].tolist()))
    check_position(index + left - 1)


def check_position(position: int, words: int = _MERSENNE_WORDS) -> None:
    """The libraries use it as an index without checking it, and a checkpoint may come from another member."""
    if not 0 <= position <= words:
        raise from_core(ErrorCode.CORRUPT, b"the loaded state of a random number generator is corrupt")


def seed(value: int, *, with_gpus: bool = True) -> None:
    """Seeds each imported generator, with or without those of the GPUs."""
    random.seed(value)
    numpy = sys.modules.get("numpy")
    if numpy:
        numpy.random.seed(value % 2**32)
    torch = sys.modules.get("torch")
    if torch and with_gpus:
        torch.manual_seed(value)
    elif torch:
        torch.default_generator.manual_seed(value)


def branch(key: int) -> None:
    """Reseeds each imported generator from its own next value and ``key``."""
    random.seed(random.getrandbits(64) + key)
    numpy = sys.modules.get("numpy")
    if numpy:
        numpy.random.seed((numpy.random.randint(2**31) + key) % 2**32)
    torch = sys.modules.get("torch")
    if torch:
        torch.manual_seed(int(torch.randint(2**62, (), device="cpu")) + key)


@contextlib.contextmanager
def preserved() -> Iterator[None]:
    """Restores the generators when the block ends."""
    state = get_state()
    try:
        yield
    finally:
        set_state(state)
