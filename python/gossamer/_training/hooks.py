"""Autograd and optimizer hooks that drive communication from an unmodified training loop."""

import collections
import contextlib
import dataclasses
import enum
import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch._dynamo import compiled_autograd
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .._comm.communicator import Communicator
from .._comm.parameters import FlatParameters
from .._optim.estimator import Update
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import count_hooked_steps, is_hooked_wrapper
from .._runtime.peer import WorkerHandle
from .patches import observe_compiled_autograd, observe_scalers
from .step import TrainingStep

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class BackwardHooks:
    """Calls ``on_gradient(index)`` for every new gradient and ``on_end(indices)`` once per backward pass.

    Compiled autograd traces the hooks into its graph. They then only record the indices, so that the graph
    stays whole, and ``end_compiled()`` makes the calls.
    """

    def __init__(
        self,
        flat: FlatParameters,
        on_gradient: Callable[[int], None],
        on_end: Callable[[set[int]], None],
        cleanup: contextlib.ExitStack,
    ) -> None:
        self._on_gradient = on_gradient
        self._on_end = on_end
        self._indices: set[int] = set()
        self._tasks: set[int] = set()
        self._deferred = cleanup.enter_context(contextlib.ExitStack())
        for index, parameter in enumerate(flat.parameters):
            hook = functools.partial(self._accumulated, index)
            cleanup.enter_context(parameter.register_post_accumulate_grad_hook(hook))

    def _accumulated(self, index: int, _: Tensor) -> None:
        if compiled_autograd.in_compiled_autograd_region:
            self._indices.add(index)
        else:
            self._process(index)

    def end_compiled(self) -> None:
        indices, self._indices = self._indices, set()
        for index in sorted(indices, reverse=True):
            self._on_gradient(index)
        if indices:
            self._on_end(indices)

    # Dynamo also traces the hooks of an ordinary backward pass that a compiled function starts.
    @torch.compiler.disable
    def _process(self, index: int) -> None:
        self._indices.add(index)
        self._on_gradient(index)
        if torch._C._current_graph_task_id() not in self._tasks:  # the decorator costs more than this test
            self._schedule()

    @torch.compiler.disable
    def _schedule(self, *_: object) -> None:
        task = torch._C._current_graph_task_id()
        if task not in self._tasks:
            self._tasks.add(task)
            # Queueing twice runs _end() after the callbacks in which DDP and FSDP2 finalize their gradients.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._end))

    @torch.compiler.disable
    def _end(self) -> None:
        # Reentrant checkpointing runs a nested backward pass inside a node. Defer to the outer pass.
        outer = torch._C._current_autograd_node()
        successors = []
        if outer:
            successors = [node for node, _ in outer.next_functions if node]
        if successors:
            for node in successors:
                self._deferred.enter_context(node.register_prehook(self._schedule))
            return
        self._deferred.close()
        self._tasks.clear()
        indices, self._indices = self._indices, set()
        self._on_end(indices)


class _Role(enum.Enum):
    """What a call of ``step()`` means for the training step."""

    OUTERMOST = enum.auto()  # the script's own call
    INNER = enum.auto()  # updates other parameters inside that call, as a part of a container does
    IGNORED = enum.auto()  # belongs to the update around it, as super().step() does, or is no update at all


@dataclasses.dataclass(eq=False)
class _Call:
    """A call of ``step()`` that has begun, and is not known to have ended."""

    optimizer: Optimizer
    role: _Role
    handled_error: int  # identifies the exception that the script was handling at its start, if any
    arguments: Callable[[], object] = lambda: None  # a weak reference, which dies with the call's frames
    in_pre_hooks: bool = False
    in_closure: bool = False
    saw_backward: bool = False  # outside of its closure
    is_updating: bool = False  # between before_update() and after_update()
    update: Update | None = None
    stepped: list[Optimizer] = dataclasses.field(default_factory=list)  # inside it, with turns of their own
    hooks: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    def track(self, kwargs: dict[str, Any]) -> dict[str, Any]:
        """Returns the keyword arguments that the call must use."""
        arguments = collections.OrderedDict(kwargs)  # a plain dict does not support weak references
        self.arguments = weakref.ref(arguments)
        return arguments


class StepHooks:
    """Translates PyTorch's hooks into the events of a ``TrainingStep``.

    PyTorch runs the optimizer hooks for the script's call of ``step()``, and for those that a subclass, a
    container or a hook makes inside it. After an exception it skips the post-step hooks, so a call that has
    failed looks like one that is still running. ``_drop_failed_calls()`` tells them apart.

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
        cleanup = comm.peer.cleanup
        self.backward = BackwardHooks(comm.flat, step.on_gradient, self._end_backward, cleanup)
        cleanup.enter_context(_dispatch_steps(comm.peer, self))
        if comm.flat.device.type != "cpu" and not WorkerHandle.simulated:
            # A backward pass can wait for other peers, and Ctrl-C does not reach autograd's device threads.
            cleanup.enter_context(torch.autograd.set_multithreading_enabled(False))
        cleanup.callback(self.drop_calls)

    def _end_backward(self, indices: set[int]) -> None:
        if not any(call.in_closure for call in self._calls):
            for call in self._calls:
                call.saw_backward = True
        self._step.end_backward(indices)

    def end_compiled_pass(self) -> None:
        self.backward.end_compiled()

    def before_scaling(self) -> None:
        self._step.before_scaling()

    def before_unscaling(self) -> None:
        self._step.before_unscaling()

    def pre_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Arguments | None:
        """Runs at the start of every optimizer's ``step()``, before the optimizer's own hooks."""
        if is_hooked_wrapper(optimizer):
            return None
        self._drop_failed_calls(optimizer)
        if not self._optimizers.indices(optimizer):
            if not self._calls:  # a wrapper may step an optimizer of master weights
                self._personal_step(optimizer)
            return None

        call = _Call(optimizer, self._role_of(optimizer), _handled_error())
        if call.role is _Role.OUTERMOST:
            self._step.begin_optimizer(optimizer, has_closure=callable(_closure_of(args, kwargs)))
        elif call.role is _Role.INNER and not self._is_part(optimizer):
            self._step.admit(optimizer)
        self._calls.append(call)
        if call.role is _Role.IGNORED:
            return args, call.track(kwargs)

        # The optimizer's hooks are the script's code, so the update begins after them and ends before them.
        if optimizer._optimizer_step_post_hooks:
            handle = optimizer.register_step_post_hook(self._for_call(call, self._end_update))
            optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)  # type: ignore[attr-defined]
            call.hooks.enter_context(handle)
        if optimizer._optimizer_step_pre_hooks:
            call.in_pre_hooks = True
            call.hooks.enter_context(
                optimizer.register_step_pre_hook(self._for_call(call, self._after_hooks))
            )
            return args, call.track(kwargs)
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
            if self._find(call.optimizer, kwargs) is call:
                return method(call, args, kwargs)
            return None

        return torch.compiler.disable(hook)

    def _after_hooks(self, call: _Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Arguments:
        """Begins the update, or arranges for it to begin whenever the closure has computed gradients."""
        call.in_pre_hooks = False
        closure = _closure_of(args, kwargs)
        if not callable(closure):
            self._begin_update(call)
            return args, call.track(kwargs)

        def closure_with_reduction() -> Any:
            self._cancel_update(call)
            call.in_closure = True
            try:
                loss = closure()
            finally:
                call.in_closure = False
            if call.role is _Role.OUTERMOST:
                self._step.reduce_for(call.optimizer)
            self._begin_update(call)
            return loss

        if len(args) > 1:
            return (args[0], closure_with_reduction, *args[2:]), call.track(kwargs)
        return args, call.track({**kwargs, "closure": closure_with_reduction})

    def _begin_update(self, call: _Call) -> None:
        call.update = self._step.before_update(call.optimizer, call.role is _Role.OUTERMOST)
        call.is_updating = True

    def _cancel_update(self, call: _Call) -> None:
        if call.is_updating:
            call.is_updating = False
            self._step.cancel_update(call.optimizer, call.update, call.role is _Role.OUTERMOST)

    def _end_update(self, call: _Call, *_: object) -> None:
        if call.is_updating:
            call.is_updating = False
            self._step.after_update(call.optimizer, call.update, call.role is _Role.OUTERMOST)

    def post_step(self, optimizer: Optimizer, _: object, kwargs: dict[str, Any]) -> None:
        """Runs at the end of every ``step()`` that has succeeded, after the optimizer's own hooks."""
        call = self._find(optimizer, kwargs)
        if call is None or is_hooked_wrapper(optimizer):
            return
        self.drop_calls(self._calls.index(call) + 1)  # this call has handled their exceptions
        self._calls.pop()
        call.hooks.close()
        self._end_update(call)
        if call.role is _Role.OUTERMOST:
            self._step.end_optimizer([optimizer, *call.stepped])
        elif call.role is _Role.INNER and not self._is_part(optimizer):
            self._calls[0].stepped.append(optimizer)

    def _find(self, optimizer: Optimizer, kwargs: dict[str, Any]) -> _Call | None:
        """Returns the call with these arguments or, if a hook has replaced them, the innermost one."""
        calls = [call for call in self._calls if call.optimizer is optimizer]
        for call in calls:
            if call.arguments() is kwargs:
                return call
        if calls:
            return calls[-1]
        return None

    def _drop_failed_calls(self, optimizer: Optimizer) -> None:
        """Call when ``optimizer`` starts to step. A traceback keeps a failed call's arguments alive."""
        error = _handled_error()
        for position, call in enumerate(self._calls):
            # The script has gone on to other things, or is handling an exception that arose since.
            has_ended = call.arguments() is None or call.saw_backward
            has_raised = error != call.handled_error and error != id(None)
            if call.optimizer is optimizer:
                has_ended |= has_raised or not self._may_call_base_class(self._calls[position:])
            elif optimizer not in self._optimizers.updaters_in(call.optimizer):
                has_ended |= has_raised  # whereas a container may retry one of its parts
            if has_ended:
                self.drop_calls(position)
                return

    @staticmethod
    def _may_call_base_class(calls: list[_Call]) -> bool:
        """Only ``super().step()`` enters the optimizer of the first call again without being a retry."""
        optimizer = calls[0].optimizer
        if calls[0].in_pre_hooks or any(call.optimizer is not optimizer for call in calls):
            return False
        return len(calls) < count_hooked_steps(optimizer)

    def drop_calls(self, first: int = 0) -> None:
        """Undoes the preparations of the calls from this position on, which have failed."""
        while len(self._calls) > first:
            call = self._calls.pop()
            call.hooks.close()
            self._cancel_update(call)
            if call.role is _Role.OUTERMOST:
                self._step.optimizer_failed()

    def drop_ended_calls(self) -> None:
        """Like ``drop_calls()``, for a moment that may be inside a call, as in a closure."""
        if self._calls and self._calls[0].arguments() is None:
            self.drop_calls()


def _handled_error() -> int:
    return id(sys.exc_info()[1])


def _closure_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if len(args) > 1:  # the first one is the optimizer
        return args[1]
    return kwargs.get("closure")


_hooks_by_peer: dict[WorkerHandle | None, StepHooks] = {}
_global_hooks = contextlib.ExitStack()


@contextlib.contextmanager
def _dispatch_steps(peer: WorkerHandle, hooks: StepHooks) -> Iterator[None]:
    """Passes the peer's optimizer steps to ``hooks``.

    Global hooks also see optimizers that are created after joining. Simulated peers share one pair, because
    PyTorch's list of hooks must not change while a peer is blocked in one of them.
    """
    if not _hooks_by_peer:
        _global_hooks.enter_context(register_optimizer_step_pre_hook(_for_current_peer(StepHooks.pre_step)))
        _global_hooks.enter_context(register_optimizer_step_post_hook(_for_current_peer(StepHooks.post_step)))
        _global_hooks.enter_context(observe_compiled_autograd(_for_current_peer(StepHooks.end_compiled_pass)))
        before_scaling = _for_current_peer(StepHooks.before_scaling)
        before_unscaling = _for_current_peer(StepHooks.before_unscaling)
        _global_hooks.enter_context(observe_scalers(before_scaling, before_unscaling))
    _hooks_by_peer[peer] = hooks
    try:
        yield
    finally:
        del _hooks_by_peer[peer]
        if not _hooks_by_peer:
            _global_hooks.close()


def _for_current_peer(method: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that calls a method of ``StepHooks`` for the calling peer, if that has joined."""

    def dispatch(*args: Any) -> Any:
        hooks = _hooks_by_peer.get(WorkerHandle.current())
        if hooks is None:
            return None
        return method(hooks, *args)

    return torch.compiler.disable(dispatch)
