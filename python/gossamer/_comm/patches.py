"""All replacements of PyTorch's attributes, which observe the events for which it has no hooks.

Each is installed only while something needs it. tests/python/step/patches_test.py lists those that remain in
a steady step. The address of PyTorch's store is confined before PyTorch is imported, in ``torch_ports.py``.
"""

import contextlib
import contextvars
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._dynamo import compiled_autograd
from torch.amp import GradScaler
from torch.autograd.profiler import record_function
from torch.optim import Optimizer, lr_scheduler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data.dataloader import _BaseDataLoaderIter

from .._runtime.errors import ConfigError
from .._runtime.peer import WorkerHandle

# Receives the object and a function that makes the call. Returns the call's result.
Observer = Callable[[Any, Callable[[], Any]], Any]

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


class SharedPatch:
    """Keeps a patch installed while any user needs it. Simulated peers are several users in one process."""

    def __init__(self, install: Callable[[], contextlib.AbstractContextManager[None]]) -> None:
        self._install = install
        self._users: set[object] = set()
        self._installed = contextlib.ExitStack()

    def set_needed(self, user: object, is_needed: bool) -> None:
        if is_needed:
            if not self._users:
                self._installed.enter_context(self._install())
            self._users.add(user)
        elif user in self._users:
            self._users.remove(user)
            if not self._users:
                self._installed.close()


class ObservedCalls:
    """Patches some methods while any peer observes them."""

    def __init__(self, methods: Sequence[tuple[type, str]]) -> None:
        self._methods = methods
        self._observers: dict[WorkerHandle | None, Observer] = {}
        self._patch = SharedPatch(self._installing)

    @contextlib.contextmanager
    def reporting_to(self, peer: WorkerHandle, observer: Observer) -> Iterator[None]:
        """Passes that peer's calls inside the block through ``observer``."""
        self._patch.set_needed(peer, True)
        self._observers[peer] = observer
        try:
            yield
        finally:
            del self._observers[peer]
            self._patch.set_needed(peer, False)

    @contextlib.contextmanager
    def _installing(self) -> Iterator[None]:
        with contextlib.ExitStack() as patches:
            for owner, name in self._methods:
                patches.enter_context(_replacing(owner, name, self._observed(vars(owner)[name])))
            yield

    def _observed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def observe_and_call(value: Any, *args: Any, **kwargs: Any) -> Any:
            observer = None if torch.compiler.is_compiling() else self._observers.get(WorkerHandle.current())
            if observer is None:
                return method(value, *args, **kwargs)
            return observer(value, functools.partial(method, value, *args, **kwargs))

        return observe_and_call


scheduler_steps = ObservedCalls(
    [
        (lr_scheduler.LRScheduler, "step"),
        (lr_scheduler.ChainedScheduler, "step"),
        (lr_scheduler.CosineAnnealingWarmRestarts, "step"),
        (lr_scheduler.SequentialLR, "step"),
    ]
)
# One patch sees all of those steps, but only after they have begun. The object has the scheduler in `o`.
rate_computations = ObservedCalls([(lr_scheduler._enable_get_lr_call, "__enter__")])
plateau_and_average_updates = ObservedCalls(
    [(lr_scheduler.ReduceLROnPlateau, "step"), (AveragedModel, "update_parameters")]
)
loader_draws = ObservedCalls([(_BaseDataLoaderIter, "__next__")])
# Under any TorchFunctionMode, these modules leave their fused kernels for inference, which changes results.
fused_calls = ObservedCalls(
    [(kind, "forward") for kind in (nn.MultiheadAttention, nn.TransformerEncoderLayer, nn.TransformerEncoder)]
)


def observe_scaling(before: Callable[[GradScaler], None]) -> contextlib.AbstractContextManager[None]:
    """Reports each GradScaler that is about to scale a loss."""
    original = GradScaler.scale

    @functools.wraps(original)
    def report_and_call(scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
        before(scaler)
        return original(scaler, *args, **kwargs)

    return _replacing(GradScaler, "scale", report_and_call)


def observe_unscaling(
    name: str, before: Callable[[GradScaler, Optimizer], None]
) -> contextlib.AbstractContextManager[None]:
    """Reports each GradScaler that is about to look for overflows, with the optimizer.

    Args:
        name: The method "unscale_", or "step", which leaves the unscaling to a fused optimizer.
        before: Receives the reports.
    """
    original = getattr(GradScaler, name)

    @functools.wraps(original)
    def report_and_call(scaler: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        before(scaler, optimizer)
        return original(scaler, optimizer, *args, **kwargs)

    return _replacing(GradScaler, name, report_and_call)


def observe_failed_steps(after: Callable[[Optimizer], None]) -> contextlib.AbstractContextManager[None]:
    """Reports the optimizer of each ``step()`` that raises, for which PyTorch skips the post-step hooks.

    PyTorch runs each call and its hooks inside a profiler scope, whose exit sees the exception. A wrapper
    around ``step()`` would miss calls, because schedulers and scripts keep references to the original.
    """
    original = record_function.__exit__

    @functools.wraps(original)
    def exit_scope(scope: Any, kind: Any, error: Any, trace: Any) -> None:
        original(scope, kind, error, trace)
        if trace is not None and scope.name.startswith(_STEP_SCOPE):
            after(trace.tb_frame.f_locals.get("self"))

    return _replacing(record_function, "__exit__", exit_scope)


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


def observe_default_group(after: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Reports that ``init_process_group()``, which a script may have imported by name, has made its group."""
    original = dist.distributed_c10d._update_default_pg

    @functools.wraps(original)
    def call_and_report(*args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        after()

    return _replacing(dist.distributed_c10d, "_update_default_pg", call_and_report)


def hide_gpu_from_nccl() -> contextlib.AbstractContextManager[None]:
    """Keeps PyTorch's newer implementation of NCCL groups from guessing the GPU of a new one."""
    return _replacing(dist.distributed_c10d, "_nccl2_device", lambda _: None)


@contextlib.contextmanager
def redirect_clipping(
    replacement: Callable[[str, list[Tensor]], Callable[..., Any] | None],
) -> Iterator[None]:
    """Lets other functions take the place of those in ``torch.nn.utils`` that clip or measure gradients.

    A script may have imported them by name, so replacing the module's attributes would miss its calls. Each
    is a decorator's wrapper, however, and this replaces the function that the wrapper calls.

    Args:
        replacement: Takes the name of the function and the tensors of a call. It returns what to call with
            the same arguments instead, or None. It does not see the calls that PyTorch's own code makes.

    Raises:
        ConfigError: This release of PyTorch defines the functions in another way.
    """
    in_original = contextvars.ContextVar("in_original", default=False)

    def redirected(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        first = next(iter(inspect.signature(original).parameters))

        def clip(*args: Any, **kwargs: Any) -> Any:
            if in_original.get() or not (args or first in kwargs):
                return original(*args, **kwargs)
            given, *rest = args or [kwargs.pop(first)]
            listed = [given] if isinstance(given, Tensor) else list(given)
            function = replacement(name, listed)
            if function:
                return function(listed, *rest, **kwargs)
            token = in_original.set(True)
            try:
                return original(listed or given, *rest, **kwargs)  # PyTorch warns about an empty generator
            finally:
                in_original.reset(token)

        return torch.compiler.disable(clip)

    with contextlib.ExitStack() as patches:
        for name in "clip_grad_norm_", "clip_grad_value_", "clip_grads_with_norm_", "get_total_norm":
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
def _replacing(owner: object, name: str, method: Callable[..., Any]) -> Iterator[None]:
    original = vars(owner)[name]
    setattr(owner, name, method)
    try:
        yield
    finally:
        if vars(owner)[name] is method:  # the script's own patch on top of this one must stay
            setattr(owner, name, original)
