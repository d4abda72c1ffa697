"""The global random number generators of Python, NumPy and PyTorch."""

import contextlib
import random
import sys
from collections.abc import Iterator
from typing import Any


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
    """Restores the result of ``get_state()``."""
    import numpy

    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])
    torch = sys.modules.get("torch")
    if torch and state["torch"] is not None:
        torch.set_rng_state(state["torch"].cpu())
        if state["cuda"] is not None and torch.cuda.is_available():
            torch.cuda.set_rng_state(state["cuda"].cpu(), "cuda" if gpu is None else gpu)


def seed(value: int) -> None:
    """Seeds each imported generator."""
    random.seed(value)
    numpy = sys.modules.get("numpy")
    if numpy:
        numpy.random.seed(value % 2**32)
    torch = sys.modules.get("torch")
    if torch:
        torch.manual_seed(value)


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
