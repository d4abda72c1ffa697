"""Reports the calls of a model without putting hooks on it.

``make_graphed_callables()`` refuses a module with hooks, and ``torch.compile()`` compiles it again whenever
one is added or removed. ``Module.__call__()`` also defers to the attribute in which ``Module.compile()``
leaves its result, and neither of the two looks at that.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch._dynamo.eval_frame import skip_code

from .tensors import is_capturing

Observer = Callable[[nn.Module, Any], None]  # takes the module, and the arguments in nested containers
_ATTRIBUTE = "_compiled_call_impl"


class ForwardCalls:
    """Sees neither the calls inside compiled code or a CUDA graph, nor those after a later ``compile()``.

    Args:
        model: The module that the script calls, or a container of such modules.
        device: That of its parameters.
        cleanup: Restores the modules.
    """

    def __init__(self, model: nn.Module, device: torch.device, cleanup: contextlib.ExitStack) -> None:
        self._device = device
        self._observers: list[Observer] = []
        for module in entry_points(model):
            call = _ReportingCall(module, self._report)
            vars(module)[_ATTRIBUTE] = call
            cleanup.callback(call.remove)

    @contextlib.contextmanager
    def observed_by(self, observer: Observer) -> Iterator[None]:
        """Calls the observer before each forward pass inside the block."""
        self._observers.append(observer)
        try:
            yield
        finally:
            self._observers.remove(observer)

    @torch.compiler.disable
    def _report(self, module: nn.Module, arguments: Any) -> None:
        if self._observers and not is_capturing(self._device):
            for observer in list(self._observers):
                observer(module, arguments)


class _ReportingCall:
    def __init__(self, module: nn.Module, report: Observer) -> None:
        self._module, self._report = module, report
        self._compiled = getattr(module, _ATTRIBUTE)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._report(self._module, (args, kwargs))
        return (self._compiled or self._module._call_impl)(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the module gets None, even if its class does not drop the attribute as Module does."""
        return type(None), ()

    def remove(self) -> None:
        if vars(self._module).get(_ATTRIBUTE) is self:
            vars(self._module)[_ATTRIBUTE] = self._compiled


skip_code(_ReportingCall.__call__.__code__)  # so that compiling begins at forward(), as it would without it


def entry_points(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the module, or the outermost ones with a ``forward()`` inside a container such as ModuleList."""
    if isinstance(module, torch.jit.ScriptModule):  # TorchScript has no hooks
        return
    if type(module).forward is not nn.Module.forward or "forward" in vars(module):
        yield module
        return
    for child in module.children():
        yield from entry_points(child)
