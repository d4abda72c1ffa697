"""Lets a peer observe the calls of methods of PyTorch's classes, for which there are no hooks."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from .._runtime.peer import WorkerHandle

# Receives the object and a function that makes the call. Returns the call's result.
Observer = Callable[[Any, Callable[[], Any]], Any]


class ObservedCalls:
    """Patches some methods while any peer observes them. Simulated peers share the patches."""

    def __init__(self, methods: Sequence[tuple[type, str]]) -> None:
        self._methods = methods
        self._observers: dict[WorkerHandle | None, Observer] = {}
        self._patches = contextlib.ExitStack()

    @contextlib.contextmanager
    def reporting_to(self, peer: WorkerHandle, observer: Observer) -> Iterator[None]:
        """Passes that peer's calls inside the block through ``observer``."""
        if not self._observers:
            for owner, name in self._methods:
                original = vars(owner)[name]
                self._patches.callback(setattr, owner, name, original)
                setattr(owner, name, self._observed(original))
        self._observers[peer] = observer
        try:
            yield
        finally:
            del self._observers[peer]
            if not self._observers:
                self._patches.close()

    def _observed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def observe_and_call(value: Any, *args: Any, **kwargs: Any) -> Any:
            observer = None if torch.compiler.is_compiling() else self._observers.get(WorkerHandle.current())
            if observer is None:
                return method(value, *args, **kwargs)
            return observer(value, functools.partial(method, value, *args, **kwargs))

        return observe_and_call
