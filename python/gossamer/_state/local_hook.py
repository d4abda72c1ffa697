"""Module hooks that do not become part of the user's model."""

import functools
import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from torch.utils.hooks import RemovableHandle


def add_local_hook(
    register: Callable[[Any], RemovableHandle],
    callback: Callable[..., None],
    on_copy: Callable[[], None] = lambda: None,
) -> RemovableHandle:
    """Registers a hook that stays out of the model's copies and pickles, and reports them to ``on_copy``."""
    handle = register(_LocalHook(callback, on_copy))
    # A subclass would have to replace the module's dictionary, to which the script's own handles refer.
    vars(handle.hooks_dict_ref())["__reduce_ex__"] = functools.partial(_reduce_hooks, handle.hooks_dict_ref)
    return handle


class _LocalHook:
    def __init__(self, callback: Callable[..., None], on_copy: Callable[[], None]) -> None:
        self._callback, self.on_copy = callback, on_copy

    def __call__(self, *args: object) -> None:
        self._callback(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        """Leaves a standard-library no-op in a module to which a tool such as a quantizer moved the hook."""
        return functools.partial, (sys.audit, "gossamer.hook")


def _reduce_hooks(hooks: Callable[[], Any], _protocol: int) -> tuple[Any, ...]:
    kept = []
    for key, hook in hooks().items():
        inner = getattr(hook, "hook", hook)  # PyTorch wraps the hooks that precede a load
        if isinstance(inner, _LocalHook):
            inner.on_copy()
        else:
            kept.append((key, hook))
    return OrderedDict, (), None, None, iter(kept)
