"""A module hook that does not become part of the user's model."""

import functools
import sys
from collections.abc import Callable
from typing import Any


class LocalHook:
    """A module hook that stays out of the model's copies and pickles, and reports them to ``on_copy``."""

    def __init__(self, callback: Callable[..., None], on_copy: Callable[[], None] = lambda: None) -> None:
        self._callback, self._on_copy = callback, on_copy

    def __call__(self, *args: object) -> None:
        self._callback(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        self._on_copy()
        # sys.audit() serves as a standard-library no-op, so a pickled model loads without Gossamer.
        return functools.partial, (sys.audit, "gossamer.hook")
