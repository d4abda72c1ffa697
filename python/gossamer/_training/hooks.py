"""Autograd and optimizer hooks that drive communication from an unmodified training loop."""

import collections
import contextlib
import dataclasses
import enum
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch._C import _current_graph_task_id
from torch._dynamo import compiled_autograd
from torch.amp import GradScaler
from torch.compiler import is_dynamo_compiling
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from .._comm.communicator import Communicator
from .._comm.parameters import FlatParameters
from .._comm.patches import (
    SharedPatch,
    observe_collectives,
    observe_compiled_autograd,
    observe_default_group,
    observe_failed_steps,
    observe_scaling,
    observe_unscaling,
    redirect_clipping,
)
from .._comm.tensors import is_capturing, is_sharded
from .._optim.estimator import Update
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import is_hooked_wrapper
from .._runtime.peer import WorkerHandle
from .foreign_collectives import ForeignCollectives
from .step import TrainingStep
from .torch_clipping import TorchClipping

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class _ShardHooks(collections.OrderedDict[int, Any]):
    """The post-accumulate hooks of a shard, which do not make FSDP2 wait for its copy to the host.

    FSDP2 asks whether there are any twice: before it assigns the gradient, to choose a blocking copy, and
    afterwards, to call them. Gossamer's hook reads the gradient only in the first steps.
    """

    def __init__(self, parameter: Tensor, step: TrainingStep) -> None:
        super().__init__()
        self._parameter, self._step = weakref.ref(parameter), weakref.ref(step)

    def __bool__(self) -> bool:
        parameter, step = self._parameter(), self._step()
        if len(self) != 1 or parameter is None or step is None or step.reads_gradients_in_backward:
            return len(self) > 0
        return parameter.grad is not None


def _is_offloaded(parameter: Any) -> bool:
    return is_sharded(parameter) and parameter.device_mesh.device_type != parameter.device.type


class BackwardHooks:
    """Reports the beginning and end of each backward pass, and its gradients only if the step needs them.

    Compiled autograd traces the hooks into its graph. They then only record the indices, so that the graph
    stays whole, and ``end_compiled()`` makes the calls.
    """

    def __init__(
        self,
        flat: FlatParameters,
        step: TrainingStep,
        after_pass: Callable[[], None],
        cleanup: contextlib.ExitStack,
    ) -> None:
        self._step, self._after_pass = step, after_pass
        self._device = flat.device
        self._task: int | None = None  # the pass that has reported the latest gradient
        self._report_gradient: Callable[[int], None] | None = None
        self._indices: set[int] = set()  # of the parameters that have received a gradient in this pass
        self._tasks: set[int] = set()  # autograd's graph tasks, one per pass, whose end will be reported
        self._callbacks: dict[int, weakref.ref[Any]] = {}  # by task, until it has reached its end
        self._steps_before_pass = 0
        self._merging_blocks = 0  # the depth of merging_passes()
        self._merged_passes = 0  # how many have ended in such blocks, and are not yet reported
        self._has_merged = False  # whether a merged pass has ever been reported
        self._accumulates_twice = False  # whether a parameter has had several gradients in a merged pass
        self._deferred: list[RemovableHandle] = []  # hooks that defer the end to an outer pass
        cleanup.callback(self._remove_deferred)
        for index, parameter in enumerate(flat.parameters):
            if _is_offloaded(parameter) and not parameter._post_accumulate_grad_hooks:
                parameter._post_accumulate_grad_hooks = _ShardHooks(parameter, step)
            hook = functools.partial(self._accumulated, index)
            cleanup.enter_context(parameter.register_post_accumulate_grad_hook(hook))

    def _accumulated(self, index: int, _: Tensor) -> None:
        if compiled_autograd.in_compiled_autograd_region:
            self._indices.add(index)
        elif self._report_gradient or is_dynamo_compiling() or _current_graph_task_id() != self._task:
            self._process(index)
        else:
            self._indices.add(index)

    def end_compiled(self) -> None:
        if not self._indices:
            return
        if self._merged_passes:
            self._accumulates_twice = True
        report = self._step.begin_backward(max(self._indices), self._merged_passes > 0, self._is_last_pass)
        if report:
            for index in sorted(self._indices, reverse=True):
                report(index)
        self._end_pass()

    def forget_pass(self) -> None:
        """Call when no pass is running. One that fails does not report its end."""
        self._task = None
        self._callbacks.clear()
        self._merged_passes = 0

    @property
    def has_failed(self) -> bool:
        """Whether an exception has ended the last pass of this step, after its first gradient."""
        is_between_passes = _current_graph_task_id() == -1 and not self._merged_passes
        return self._task is not None and is_between_passes and self._steps_before_pass == self._step.taken

    @contextlib.contextmanager
    def merging_passes(self) -> Iterator[None]:
        """Makes the passes inside the block parts of one, which lasts until ``end_merged_pass()``."""
        self._merging_blocks += 1
        try:
            yield
        except BaseException:
            self.forget_pass()
            self._indices.clear()
            raise
        finally:
            self._merging_blocks -= 1

    def end_merged_pass(self) -> None:
        """Reports the end of that pass, unless there was none, or an outer block continues it."""
        if self._merged_passes and not self._merging_blocks:
            self._has_merged = True
            with torch.no_grad():  # as in autograd's callbacks
                self._report_end()

    @property
    def _is_last_pass(self) -> bool:
        """Whether no further part of a merged pass is expected. One would waste what has been sent early."""
        return not self._merging_blocks or (self._has_merged and not self._accumulates_twice)

    # Dynamo also traces the hooks of an ordinary backward pass that a compiled function starts.
    @torch.compiler.disable
    def _process(self, index: int) -> None:
        if _current_graph_task_id() != self._task and is_capturing(self._device):
            return  # the pass computes nothing yet
        if self._merging_blocks and index in self._indices:
            self._accumulates_twice = True
        self._indices.add(index)
        if _current_graph_task_id() != self._task:
            # Autograd drops the callbacks of a pass that fails, so this one is not nested in it.
            if self._callbacks and any(callback() is None for callback in self._callbacks.values()):
                self.forget_pass()
            is_nested = self._task is not None
            self._report_gradient = self._step.begin_backward(index, is_nested, self._is_last_pass)
            self._steps_before_pass = self._step.taken
            self._task = _current_graph_task_id()
            self._schedule()
        if self._report_gradient:
            self._report_gradient(index)

    def _schedule(self, *_: object) -> None:
        task = _current_graph_task_id()
        if task not in self._tasks:
            self._tasks.add(task)
            # Queueing twice runs _end() after the callbacks in which DDP and FSDP2 finalize their gradients.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            callback = functools.partial(queue, functools.partial(self._end, task))
            self._callbacks[task] = weakref.ref(callback)
            queue(callback)

    @torch.compiler.disable
    def _end(self, task: int) -> None:
        self._callbacks.pop(task, None)
        # Reentrant checkpointing runs a nested backward pass inside a node. Defer to the outer pass.
        outer = torch._C._current_autograd_node()
        successors = []
        if outer:
            successors = [node for node, _ in outer.next_functions if node]
        if successors:
            for node in successors:
                self._deferred.append(node.register_prehook(torch.compiler.disable(self._schedule)))
            return
        self._end_pass()

    def _end_pass(self) -> None:
        if self._merging_blocks:
            self._merged_passes += 1
        else:
            self._report_end()

    def _report_end(self) -> None:
        if self._deferred:
            self._remove_deferred()
        self._tasks.clear()
        self.forget_pass()
        indices, self._indices = self._indices, set()
        self._after_pass()
        self._step.end_backward(indices)

    def _remove_deferred(self) -> None:
        while self._deferred:
            self._deferred.pop().remove()


class _Role(enum.Enum):
    """What a call of ``step()`` means for the training step."""

    OUTERMOST = enum.auto()  # the script's own call
    INNER = enum.auto()  # updates other parameters inside that call, as a part of a container does
    IGNORED = enum.auto()  # belongs to the update around it, as super().step() does, or is no update at all


@dataclasses.dataclass(eq=False)
class _Call:
    """A call of ``step()`` that is running."""

    optimizer: Optimizer
    role: _Role
    is_compiled: bool
    is_updating: bool = False  # between before_update() and after_update()
    update: Update | None = None
    stepped: list[Optimizer] = dataclasses.field(default_factory=list)  # inside it, with turns of their own
    hooks: list[RemovableHandle] = dataclasses.field(default_factory=list)

    def remove_hooks(self) -> None:
        for hook in self.hooks:
            hook.remove()


class StepHooks:
    """Translates PyTorch's hooks into the events of a ``TrainingStep``.

    PyTorch runs the optimizer hooks for the script's call of ``step()``, and for those that a subclass, a
    container or a hook makes inside it. A call that succeeds ends in ``post_step()``, and one that raises in
    ``after_failure()``.

    Args:
        personal_step: Called for the steps of optimizers whose parameters are all outside the model.
    """

    def __init__(
        self,
        comm: Communicator,
        optimizers: OptimizerSet,
        step: TrainingStep,
        personal_step: Callable[[Optimizer], None],
    ) -> None:
        self._optimizers = optimizers
        self._step = step
        self._personal_step = personal_step
        self._calls: list[_Call] = []  # the outermost comes first
        self._has_scaler = False
        self.collectives = ForeignCollectives(comm)
        self.clipping = TorchClipping(comm, step)
        cleanup = comm.peer.cleanup
        self.backward = BackwardHooks(comm.flat, step, self.patch_collectives, cleanup)
        cleanup.enter_context(_dispatch_steps(comm.peer, self))
        for patch in _unscaling, _collectives, _default_group:
            cleanup.callback(patch.set_needed, self, False)
        _unscaling.set_needed(self, True)  # for the first step, because a CUDA graph may contain scale()
        self.patch_collectives()
        if comm.flat.device.type != "cpu" and not WorkerHandle.simulated:
            # A backward pass can wait for other peers, and Ctrl-C does not reach autograd's device threads.
            cleanup.enter_context(torch.autograd.set_multithreading_enabled(False))
        cleanup.callback(self.drop_calls)

    def end_step(self) -> None:
        """Selects the patches for the next step."""
        _unscaling.set_needed(self, self._has_scaler)
        self.patch_collectives()

    def patch_collectives(self) -> None:
        """Call whenever the script may have created its process group, or has begun to use Opacus."""
        _collectives.set_needed(self, self.collectives.needs_calls)
        _default_group.set_needed(self, self.collectives.awaits_default_group)

    def end_compiled_pass(self) -> None:
        self.backward.end_compiled()

    def before_scaling(self, scaler: GradScaler) -> None:
        self._note_scaler()
        if scaler.is_enabled():
            self._step.before_scaling(scaler)

    def before_unscaling(self, scaler: GradScaler, optimizer: Optimizer) -> None:
        self._note_scaler()
        self._step.before_unscaling(scaler, optimizer)

    def _note_scaler(self) -> None:
        self._has_scaler = True
        _unscaling.set_needed(self, True)

    def before_collective(self, name: str, group: torch.distributed.ProcessGroup, arguments: Any) -> None:
        by_optimizer = any(call.is_updating for call in self._calls)  # and not by a hook or a closure
        self.collectives.check(name, group, arguments, by_optimizer)

    def replace_clipping(self, name: str, parameters: list[Tensor]) -> Callable[..., Any] | None:
        return self.clipping.replacement(name, parameters)

    def pre_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any], is_compiled: bool
    ) -> _Arguments | None:
        """Runs at the start of every optimizer's ``step()``, before the optimizer's own hooks."""
        if is_hooked_wrapper(optimizer):
            return None
        if not self._optimizers.trains_model(optimizer):
            if not self._calls:  # a wrapper may step an optimizer of master weights
                self._personal_step(optimizer)
            return None

        call = _Call(optimizer, self._role_of(optimizer), is_compiled)
        if call.role is _Role.OUTERMOST:
            self._step.begin_optimizer(optimizer, has_closure=callable(_closure_of(args, kwargs)))
        elif call.role is _Role.INNER and not self._is_part(optimizer):
            self._step.admit(optimizer)
        self._calls.append(call)
        if call.role is _Role.IGNORED:
            return None

        # The optimizer's hooks are the script's code, so the update begins after them and ends before them.
        if optimizer._optimizer_step_post_hooks:
            handle = optimizer.register_step_post_hook(self._for_call(call, self._end_update))
            optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)  # type: ignore[attr-defined]
            call.hooks.append(handle)
        if optimizer._optimizer_step_pre_hooks:
            call.hooks.append(optimizer.register_step_pre_hook(self._for_call(call, self._after_hooks)))
            return None
        return self._after_hooks(call, args, kwargs)

    def _role_of(self, optimizer: Optimizer) -> _Role:
        if not self._calls:
            if self._step.only_creates_state(optimizer):
                return _Role.IGNORED
            return _Role.OUTERMOST
        if self._calls[0].role is _Role.IGNORED:
            return _Role.IGNORED
        indices = set(self._optimizers.indices(optimizer))
        for call in self._calls:
            if call.optimizer is optimizer:
                return _Role.IGNORED
            if call.update and not indices.isdisjoint(self._optimizers.indices(call.optimizer)):
                return _Role.IGNORED
        return _Role.INNER

    def _is_part(self, optimizer: Optimizer) -> bool:
        return any(optimizer in self._optimizers.parts(call.optimizer) for call in self._calls)

    def _for_call(self, call: _Call, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a hook that calls ``method``, except inside the calls that a subclass makes."""

        def hook(_: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            if self._innermost(call.optimizer) is call:
                return method(call, args, kwargs)
            return None

        return torch.compiler.disable(hook)

    def _after_hooks(self, call: _Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Arguments | None:
        """Begins the update, or arranges for it to begin whenever the closure has computed gradients."""
        closure = _closure_of(args, kwargs)
        if not callable(closure):
            self._begin_update(call, has_closure=False)
            return None

        def closure_with_reduction() -> Any:
            self._cancel_update(call)
            loss = closure()
            self._after_closure(call)
            return loss

        if len(args) > 1:
            return (args[0], closure_with_reduction, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure_with_reduction}

    @torch.compiler.disable
    def _after_closure(self, call: _Call) -> None:
        if call.role is _Role.OUTERMOST:
            self._step.reduce_for(call.optimizer)
        self._begin_update(call, has_closure=True)

    def _begin_update(self, call: _Call, has_closure: bool) -> None:
        is_outermost = call.role is _Role.OUTERMOST
        call.update = self._step.before_update(call.optimizer, is_outermost, has_closure, call.is_compiled)
        call.is_updating = True

    @torch.compiler.disable
    def _cancel_update(self, call: _Call) -> None:
        if call.is_updating:
            call.is_updating = False
            self._step.cancel_update(call.optimizer, call.update, call.role is _Role.OUTERMOST)

    def _end_update(self, call: _Call, *_: object) -> None:
        if call.is_updating:
            call.is_updating = False
            self._step.after_update(call.optimizer, call.update, call.role is _Role.OUTERMOST)

    def post_step(self, optimizer: Optimizer, *_: object) -> None:
        """Runs at the end of every ``step()`` that has succeeded, after the optimizer's own hooks."""
        call = self._innermost(optimizer)
        if call is None:
            return
        self._calls.pop()
        call.remove_hooks()
        self._end_update(call)
        if call.role is _Role.OUTERMOST:
            self._step.end_optimizer([optimizer, *call.stepped])
        elif call.role is _Role.INNER and not self._is_part(optimizer):
            self._calls[0].stepped.append(optimizer)

    def after_failure(self, optimizer: Optimizer) -> None:
        """Runs at the end of every ``step()`` that has raised."""
        positions = [position for position, call in enumerate(self._calls) if call.optimizer is optimizer]
        if positions:
            self.drop_calls(positions[-1])

    def _innermost(self, optimizer: Optimizer) -> _Call | None:
        """Returns the call whose hooks are running, unless that optimizer is not tracked."""
        if self._calls and self._calls[-1].optimizer is optimizer:
            return self._calls[-1]
        return None

    @property
    def in_optimizer(self) -> bool:
        return bool(self._calls)

    @torch.compiler.disable
    def drop_calls(self, first: int = 0) -> None:
        """Undoes the preparations of the calls from this position on, which have failed or are skipped."""
        while len(self._calls) > first:
            call = self._calls.pop()
            call.remove_hooks()
            self._cancel_update(call)


def _closure_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if len(args) > 1:  # the first one is the optimizer
        return args[1]
    return kwargs.get("closure")


_hooks_by_peer: dict[WorkerHandle | None, StepHooks] = {}
_global_hooks = contextlib.ExitStack()
_unscaling = SharedPatch(lambda: observe_unscaling("unscale_", _for_current_peer(StepHooks.before_unscaling)))
_collectives = SharedPatch(lambda: observe_collectives(_for_current_peer(StepHooks.before_collective)))
_default_group = SharedPatch(lambda: observe_default_group(_for_current_peer(StepHooks.patch_collectives)))


@contextlib.contextmanager
def _dispatch_steps(peer: WorkerHandle, hooks: StepHooks) -> Iterator[None]:
    """Passes the peer's optimizer steps to ``hooks``.

    Global hooks also see optimizers that are created after joining. Simulated peers share one pair, because
    PyTorch's list of hooks must not change while a peer is blocked in one of them.
    """
    is_first = not _hooks_by_peer
    _hooks_by_peer[peer] = hooks
    try:
        if is_first:
            _install_global_hooks(hooks.clipping.is_enabled)
        yield
    finally:
        del _hooks_by_peer[peer]
        if not _hooks_by_peer:
            _global_hooks.close()


def _install_global_hooks(redirects_clipping: bool) -> None:
    pre_step = _for_current_peer(StepHooks.pre_step)

    def pre_hook(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return pre_step(optimizer, args, kwargs, torch.compiler.is_compiling())

    _global_hooks.enter_context(register_optimizer_step_pre_hook(pre_hook))
    _global_hooks.enter_context(register_optimizer_step_post_hook(_for_current_peer(StepHooks.post_step)))
    _global_hooks.enter_context(observe_failed_steps(_for_current_peer(StepHooks.after_failure)))
    _global_hooks.enter_context(observe_compiled_autograd(_for_current_peer(StepHooks.end_compiled_pass)))
    _global_hooks.enter_context(observe_scaling(_for_current_peer(StepHooks.before_scaling)))
    _global_hooks.enter_context(observe_unscaling("step", _for_current_peer(StepHooks.before_unscaling)))
    if redirects_clipping:
        _global_hooks.enter_context(redirect_clipping(_for_current_peer(StepHooks.replace_clipping)))


def _for_current_peer(method: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that calls a method of ``StepHooks`` for the calling peer, if that has joined."""

    def dispatch(*args: Any) -> Any:
        hooks = _hooks_by_peer.get(WorkerHandle.current())
        if hooks is None:
            return None
        return method(hooks, *args)

    return torch.compiler.disable(dispatch)
