"""Observes the events of a step for which PyTorch has no hooks, by wrapping methods of its classes."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._dynamo import compiled_autograd
from torch.amp import GradScaler
from torch.autograd.profiler import record_function

from .._runtime.errors import ConfigError

_STEP_SCOPE = "Optimizer.step#"  # followed by the name of the class

# The collectives, by the names of their functions. Each has several methods in ProcessGroup, which PyTorch
# renames from time to time, but which begin with that name apart from underscores. The first match counts.
_COLLECTIVES = (
    "all_reduce",
    "all_gather",
    "all_to_all",
    "barrier",
    "broadcast",
    "gather",
    "reduce_scatter",
    "reduce",
    "scatter",
)


@contextlib.contextmanager
def observe_scalers(
    before_scaling: Callable[[GradScaler], None], before_unscaling: Callable[[GradScaler, Any], None]
) -> Iterator[None]:
    """Reports the calls of every GradScaler.

    Args:
        before_scaling: Called before an enabled scaler scales a loss.
        before_unscaling: Called before a scaler looks for overflows, with the optimizer.
    """

    def scaling(scaler: GradScaler, *_: Any, **__: Any) -> None:
        if scaler.is_enabled():
            before_scaling(scaler)

    def unscaling(scaler: GradScaler, optimizer: Any, *_: Any, **__: Any) -> None:
        before_unscaling(scaler, optimizer)

    with (
        _reporting_calls("scale", scaling),
        _reporting_calls("unscale_", unscaling),
        _reporting_calls("step", unscaling),  # which leaves the unscaling to a fused optimizer
    ):
        yield


def _reporting_calls(name: str, report: Callable[..., None]) -> contextlib.AbstractContextManager[None]:
    original = getattr(GradScaler, name)

    @functools.wraps(original)
    def report_and_call(scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
        report(scaler, *args, **kwargs)
        return original(scaler, *args, **kwargs)

    return _replacing(GradScaler, name, report_and_call)


@contextlib.contextmanager
def observe_failed_steps(before_step: Callable[[], Callable[[], None] | None]) -> Iterator[None]:
    """Reports the calls of ``Optimizer.step()`` that raise, and for which PyTorch skips the post-step hooks.

    PyTorch runs each call and its hooks inside a profiler scope, whose exit sees the exception. A wrapper
    around ``step()`` would miss calls, because schedulers and scripts keep references to the original.

    Args:
        before_step: Called before the hooks of each call. It may return a function to run if the call fails.
    """
    original_enter = record_function.__enter__
    original_exit = record_function.__exit__

    @functools.wraps(original_enter)
    def enter_scope(scope: Any) -> Any:
        if scope.name.startswith(_STEP_SCOPE):
            scope.gossamer_on_failure = before_step()
        return original_enter(scope)

    @functools.wraps(original_exit)
    def exit_scope(scope: Any, kind: Any, error: Any, trace: Any) -> None:
        original_exit(scope, kind, error, trace)
        if kind is None:
            return
        on_failure = getattr(scope, "gossamer_on_failure", None)
        if on_failure:
            on_failure()

    with (
        _replacing(record_function, "__enter__", enter_scope),
        _replacing(record_function, "__exit__", exit_scope),
    ):
        yield


def observe_compiled_autograd(after_pass: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Reports the end of compiled backward passes, which run no final callbacks."""
    compiler: Any = compiled_autograd.AutogradCompilerInstance
    original = compiler.end_capture

    def end_capture(*args: Any) -> tuple[Any, Any]:
        run, graph = original(*args)

        @torch.compiler.disable
        def run_and_report(*inputs: Any) -> Any:
            outputs = run(*inputs)
            after_pass()
            return outputs

        return run_and_report, graph

    return _replacing(compiler, "end_capture", end_capture)


@contextlib.contextmanager
def observe_collectives(before: Callable[[str, dist.ProcessGroup, Any], None]) -> Iterator[None]:
    """Reports the name, the group and the arguments of each collective that Python code starts."""

    def reporting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def report_and_call(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
            before(name, group, args)
            return method(group, *args, **kwargs)

        return report_and_call

    with contextlib.ExitStack() as patches:
        for attribute in list(vars(dist.ProcessGroup)):
            letters = attribute.replace("_", "")
            name = next((name for name in _COLLECTIVES if letters.startswith(name.replace("_", ""))), None)
            if name and not attribute.startswith("__"):
                method = reporting(name, getattr(dist.ProcessGroup, attribute))
                patches.enter_context(_replacing(dist.ProcessGroup, attribute, method))
        yield


@contextlib.contextmanager
def redirect_clipping(
    replacement: Callable[[str, list[Tensor]], Callable[..., Any] | None],
) -> Iterator[None]:
    """Lets other functions take the place of those in ``torch.nn.utils`` that clip gradients.

    A script may have imported them by name, so replacing the module's attributes would miss its calls. Each
    is a decorator's wrapper, however, and this replaces the function that the wrapper calls.

    Args:
        replacement: Takes the name of the function and the parameters of a call. It returns what to call with
            the same arguments instead, or None.

    Raises:
        ConfigError: This release of PyTorch defines the functions in another way.
    """

    def redirected(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def clip(parameters: Any, *args: Any, **kwargs: Any) -> Any:
            listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
            function = replacement(name, listed) or original
            return function(listed or parameters, *args, **kwargs)  # PyTorch warns about an empty generator

        return torch.compiler.disable(clip)

    with contextlib.ExitStack() as patches:
        for name in "clip_grad_norm_", "clip_grad_value_", "clip_grads_with_norm_":
            wrapper = getattr(nn.utils, name)
            original = getattr(wrapper, "__wrapped__", None)
            cell = next((cell for cell in wrapper.__closure__ or () if cell.cell_contents is original), None)
            if cell is None or original is None:
                raise ConfigError(
                    f"cannot make {name}() of PyTorch {torch.__version__} see the gradients of all peers; "
                    "upgrade Gossamer, or install an earlier release of PyTorch"
                )
            patches.callback(setattr, cell, "cell_contents", original)
            cell.cell_contents = redirected(name, original)
        yield


@contextlib.contextmanager
def _replacing(owner: type, name: str, method: Callable[..., Any]) -> Iterator[None]:
    original = vars(owner)[name]
    setattr(owner, name, method)
    try:
        yield
    finally:
        setattr(owner, name, original)
