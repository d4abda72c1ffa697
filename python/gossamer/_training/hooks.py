"""Autograd and optimizer hooks that drive communication from an unmodified training loop."""

import collections
import contextlib
import functools
import math
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch._dynamo import compiled_autograd
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from .._comm.communicator import Communicator
from .._comm.parameters import FlatParameters
from .._comm.reducer import ExactReducer, Reducer
from .._comm.tensors import local, measure_magnitudes
from .._optim.batch_statistics import BatchStatistics
from .._optim.lr_scale import LrScale
from .._optim.optimizer_set import OptimizerSet
from .._optim.optimizers import is_hooked_wrapper, parameters_of
from .._runtime.errors import ConfigError
from .._runtime.peer import Peer
from .assumptions import CommunicatingOptimizerCheck
from .diagnostics import ForeignReductionCheck, IdenticalBatchCheck, ManualUpdateCheck
from .lockstep import Lockstep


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
        self._on_gradient, self._on_end = on_gradient, on_end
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
        self._schedule()

    @torch.compiler.disable
    def _schedule(self, *_: object) -> None:
        if (task := torch._C._current_graph_task_id()) not in self._tasks:
            self._tasks.add(task)
            # Queueing twice runs _end() after the callbacks in which DDP and FSDP2 finalize their gradients.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._end))

    @torch.compiler.disable
    def _end(self) -> None:
        # Reentrant checkpointing runs a nested backward pass inside a node. Defer to the outer pass.
        outer = torch._C._current_autograd_node()
        if successors := [node for node, _ in outer.next_functions if node] if outer else []:
            for node in successors:
                self._deferred.enter_context(node.register_prehook(self._schedule))
            return
        self._deferred.close()
        self._tasks.clear()
        indices, self._indices = self._indices, set()
        self._on_end(indices)


class SyncRequests:
    """Tracks ``no_sync()``. With ``GossipDataParallel`` it applies to forward passes, as with DDP.

    Attributes:
        forward_called: Set by the wrapper. It reads nothing, so one compiled graph serves both modes.
    """

    def __init__(self) -> None:
        self.forward_called = False
        self._enabled = True
        self._wrapped = False  # the wrapper has ever run
        self._pending = False  # a forward pass since the last backward pass has requested a reduction
        self._decision: bool | None = None

    @property
    def enabled(self) -> bool:
        """False inside ``no_sync()``."""
        return self._enabled

    @enabled.setter
    def enabled(self, value: bool) -> None:
        self._count_forward()
        self._enabled = value

    def decision(self) -> bool | None:
        """Returns whether the running backward pass reduces, or None if it has bypassed the wrapper."""
        self._count_forward()
        return self._decision if self._wrapped else self._enabled

    def end_backward(self) -> None:
        self._count_forward()
        self._pending = False

    def end_step(self) -> None:
        self._count_forward()
        self._decision = self._pending or None

    def _count_forward(self) -> None:
        if self.forward_called:
            self.forward_called, self._wrapped = False, True
            self._decision = self._pending = self._pending or self._enabled


class _StepCall:
    """Tells the script's call of ``step()`` from those that a subclass or wrapper makes inside it.

    PyTorch runs the hooks for all of them, but skips the post-step hooks after an exception. A depth count
    alone would then go stale, so a call also ends when its arguments are released or a backward pass follows.
    """

    def __init__(self) -> None:
        self._depth = 0
        self._arguments: weakref.ref[dict[str, Any]] | None = None
        self._in_closure = False

    @property
    def is_running(self) -> bool:
        return self._arguments is not None and self._arguments() is not None

    def enter_nested(self) -> bool:
        """Counts a call and returns True if another one is running."""
        nested = self.is_running
        self._depth += nested
        return nested

    def enter(self, kwargs: dict[str, Any]) -> dict[str, Any]:
        """Starts the outermost call, and returns the keyword arguments that it must use."""
        arguments = collections.OrderedDict(kwargs)  # a plain dict does not support weak references
        self._depth, self._arguments = 1, weakref.ref(arguments)
        return arguments

    def exit(self) -> bool:
        """Ends a call and returns whether it was the outermost."""
        self._depth -= 1
        if self._depth == 0:
            self._arguments = None
        return self._depth == 0

    @contextlib.contextmanager
    def closure(self) -> Iterator[None]:
        self._in_closure = True
        try:
            yield
        finally:
            self._in_closure = False

    def end_backward(self) -> None:
        if not self._in_closure:
            self._arguments = None


class StepHooks:
    """Decides when gradients are reduced and when a training step ends.

    A step ends when every optimizer that is not idle has stepped. If one steps twice first, the optimizers
    that did not step become idle.

    GradScaler skips ``optimizer.step()`` after an overflow. With local gradients this happens on one peer
    only, whose neighbours would wait for it. A backward pass with non-finite gradients therefore counts as
    the step, and the peer exchanges its unchanged model.

    Attributes:
        sync: Which backward passes reduce. As with DDP, one that bypasses the wrapper does not.
        backward: The hooks of the parameters.
        lockstep: Runs the reductions, within the node first.
    """

    def __init__(
        self,
        comm: Communicator,
        optimizers: OptimizerSet,
        lr_scale: LrScale,
        statistics: BatchStatistics,
        *,
        accumulation_steps: int,
        broadcast_buffers: bool,
        check_overflow: bool | None,
        check_model: Callable[[], None],
        check_blocks: Callable[[], bool],
        before_update: Callable[[], None],
        look_ahead: Callable[[], None],
        end_step: Callable[[], None],
        personal_step: Callable[[Optimizer], None],
    ) -> None:
        self.sync = SyncRequests()
        self.updated = False  # an optimizer has run since this was last cleared
        self._update_check = ManualUpdateCheck()
        self._reduction_check = ForeignReductionCheck(comm)
        self._communication_check = CommunicatingOptimizerCheck(comm)
        self._call = _StepCall()
        self._initializing = False  # the running step() only creates the optimizer's state
        self.batch_check = IdenticalBatchCheck(comm)
        self._comm, self._flat = comm, comm.flat
        self._optimizers, self._lr_scale, self._statistics = optimizers, lr_scale, statistics
        self._exact_reducer = ExactReducer(comm, broadcast_buffers, check_model)
        always_exact = comm.peer.worker.averages_exactly and not comm.mixes_models
        self._algorithm_reducer = self._exact_reducer if always_exact else Reducer(comm)
        self._check_blocks = check_blocks
        self.lockstep = Lockstep(
            comm, check_model, lambda: self._reducer.reduce(), self._exact_reducer.early, statistics
        )
        self._accumulation_steps = accumulation_steps
        self._check_overflow = False if comm.peer.worker.averages_gradients else check_overflow
        if self._check_overflow is None and (self._flat.device.type == "cpu" or Peer.simulated):
            self._check_overflow = True
        elif self._check_overflow is None:  # the check waits for the GPU, but so does a GradScaler
            comm.peer.cleanup.enter_context(_observe_scalers(self._expect_overflows))
        self._before_update, self._end_step, self._personal_step = before_update, end_step, personal_step
        self._look_ahead = look_ahead
        self._backward_passes = 0  # since the last optimizer step
        self._reduced = False  # Reducer.reduce() has seen the current gradients
        self._exchanged = False  # Reducer.exchange_for_step() has run in this step
        self._just_ended = False  # there was no backward pass since the last step ended
        self.has_seen_backward = False
        self._unchecked: set[int] = set()  # gradients not yet checked for overflow
        # Optimizers whose overflowed step was already counted. None stands for one that is not yet known.
        self._overflowed: dict[Optimizer | None, RemovableHandle] = {}
        cleanup = comm.peer.cleanup
        self.backward = BackwardHooks(self._flat, self._on_gradient, self._on_backward_end, cleanup)
        cleanup.enter_context(_dispatch_steps(comm.peer, self))
        if self._flat.device.type != "cpu" and not Peer.simulated:
            # A backward pass can wait for other peers, and Ctrl-C does not reach autograd's device threads.
            cleanup.enter_context(torch.autograd.set_multithreading_enabled(False))
        cleanup.callback(lr_scale.restore)
        cleanup.callback(self._algorithm_reducer.release)

    @property
    def _reducer(self) -> Reducer:
        return self._exact_reducer if self._comm.peer.worker.in_exact_start else self._algorithm_reducer

    @property
    def is_between_steps(self) -> bool:
        """Whether there was no backward pass since the last step ended."""
        return self._just_ended

    def _expect_overflows(self) -> None:
        self._check_overflow = True

    def _sync_requested(self) -> bool | None:
        reduces = self._reducer.exchanges_in_backward or self.lockstep.reduces
        return self.sync.decision() if reduces else self.sync.enabled

    def _should_sync(self) -> bool:
        wrappers = self._comm.node.wrappers if self._comm.node else ()
        return (
            bool(self._sync_requested())
            and (self._backward_passes + 1) % self._accumulation_steps == 0
            and all(wrapper.require_backward_grad_sync for wrapper in wrappers)
        )

    def _on_gradient(self, index: int) -> None:
        self.batch_check.observe(self._flat.parameters[index].grad)
        # A hook must not wait for peers that may be blocked in a collective of their own backward pass.
        if sync := self._should_sync() and not self._check_blocks():
            self.lockstep.gradient_ready(index)
        self._reducer.gradient_ready(index, sync)
        self._reduction_check.observe(self._flat.parameters[index])

    def _on_backward_end(self, indices: set[int]) -> None:
        self._call.end_backward()
        self._reduction_check.end_backward()
        self._reduced = self._should_sync()
        self._backward_passes += self._sync_requested() is not None
        self.sync.end_backward()
        self._just_ended, self.has_seen_backward = False, True
        if self._reduced:
            self.lockstep.reduce()
        self._reducer.end_backward()
        if indices and not self._optimizers.attached and not self._algorithm_reducer.exchanges_in_backward:
            self._update_check.observe(self._flat.parameters[max(indices)])
        self.batch_check.end_backward()
        self._statistics.end_backward(indices)
        self._unchecked |= indices
        if self._reduced and self._check_overflow:
            self._count_overflowed_steps(self._unchecked)
            self._unchecked.clear()

    def _count_overflowed_steps(self, indices: set[int]) -> None:
        finite = _are_finite([self._flat.parameters[index].grad for index in indices], self._flat.device)
        overflowed = {index for index, ok in zip(indices, finite, strict=True) if not ok}
        if self._comm.node and self._flat.sharded:
            overflowed = set().union(*self._comm.node.all_gather(overflowed))
        if not overflowed and not self._overflowed:
            return
        if not self._comm.mixes_models:
            raise ConfigError(
                "a gradient is NaN or infinite, and steps cannot be skipped when gradients are compressed "
                "or delayed; use bfloat16 instead of GradScaler, or lower the learning rate"
            )
        owners: dict[Optimizer | None, set[int]] = {
            optimizer: indices.intersection(self._optimizers.indices(optimizer))
            for optimizer in self._optimizers.attached
            if optimizer not in self._optimizers.stepped and optimizer not in self._optimizers.idle
        }
        if not overflowed:
            self._forget_overflow(None)
        for optimizer, owned in (owners or {None: indices}).items():
            if owned and not owned & overflowed:
                self._forget_overflow(optimizer)
            elif owned and optimizer not in self._overflowed:
                self._remember_overflow(optimizer, self._flat.parameters[min(owned & overflowed)])
                self._before_update()
                if self._reducer.exchanges_in_step and not self._exchanged:
                    self._reducer.exchange_zeros()
                    self._exchanged = True
                self._count_step(optimizer)

    def _remember_overflow(self, optimizer: Optimizer | None, parameter: Tensor) -> None:
        @torch.compiler.disable
        def before_accumulation(_: Tensor) -> None:
            # Until zero_grad() clears the overflow, backward passes accumulate into the same step.
            if _are_finite([parameter.grad], parameter.device)[0]:
                self._forget_overflow(optimizer)

        self._overflowed[optimizer] = parameter.register_hook(before_accumulation)

    def _forget_overflow(self, optimizer: Optimizer | None) -> None:
        if handle := self._overflowed.pop(optimizer, None):
            handle.remove()

    def pre_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not self._optimizers.indices(optimizer):
            if not self._call.is_running:  # a wrapper may step an optimizer of master weights
                self._personal_step(optimizer)
            return None
        if self._call.enter_nested():
            return None
        if torch._C._current_graph_task_id() != -1 and self._reducer.needs_all_gradients:
            raise ConfigError(
                "optimizer.step() runs during backward(), before the gradients are reduced; step after "
                "backward(), or use an algorithm that only mixes models, with exact_steps=0 and "
                "node_group=False"
            )
        self._lr_scale.restore()  # in case the previous step raised
        self._initializing = not (self._backward_passes or self._optimizers.stepped) and _is_null_step(
            optimizer
        )
        if self._initializing:
            return args, self._call.enter(kwargs)
        self._before_update()
        self.updated = True
        if optimizer in self._optimizers.attached:
            self._optimizers.validate(optimizer)
        else:
            self._optimizers.discover(optimizer)
            self._lr_scale.check(self._optimizers.attached)
            self._just_ended &= len(self._optimizers.attached) > 1
        if not self._optimizers.stepped and not self._already_counted(optimizer):
            self._look_ahead()
        closure: Any = args[1] if len(args) > 1 else kwargs.get("closure")

        def closure_with_reduction() -> Any:
            self._lr_scale.restore()
            with self._call.closure(), self._optimizers.mixing_check.unshifted():
                loss = closure()
                self._prepare_update(optimizer)
            return loss

        if not callable(closure):
            self._prepare_update(optimizer)
        elif len(args) > 1:
            args = (args[0], closure_with_reduction, *args[2:])
        else:
            kwargs = {**kwargs, "closure": closure_with_reduction}
        self._optimizers.mixing_check.begin(optimizer, self._optimizers.key)
        return args, self._call.enter(kwargs)

    def _already_counted(self, optimizer: Optimizer) -> bool:
        """Whether the optimizer's step is part of a training step that was counted without it."""
        late = self._just_ended and optimizer in self._optimizers.idle
        return late or optimizer in self._overflowed or None in self._overflowed

    def reduce_assigned_gradients(self) -> None:
        """Reduces gradients that no backward pass has produced. Otherwise, only ``step()`` would."""
        if not (self._reduced or self._backward_passes or self._optimizers.stepped):
            self.lockstep.reduce()

    def _prepare_update(self, optimizer: Optimizer) -> None:
        self._statistics.rescaling_check.before_update(self._optimizers.indices(optimizer))
        if not self._already_counted(optimizer):
            if optimizer in self._optimizers.stepped:
                self._optimizers.idle = set(self._optimizers.attached) - self._optimizers.stepped
                self._finish_step()
                self._just_ended = False
            if not self._reduced:  # gradients were assigned by hand or computed under no_sync()
                self.lockstep.reduce()
                self._reduced = True
            if self._reducer.exchanges_in_step:
                self._exchange_gradients(optimizer)
            if (worker := self._comm.peer.worker).compares_gradients:
                gradients = [self._flat.parameters[i].grad for i in self._optimizers.indices(optimizer)]
                groups = [[] if gradient is None else [_values(gradient)] for gradient in gradients]
                worker.applied_gradient(measure_magnitudes(groups)())
        self._backward_passes = 0
        self._lr_scale.apply(optimizer)
        self._communication_check.begin()

    def _exchange_gradients(self, optimizer: Optimizer) -> None:
        algorithm = self._comm.peer.worker.algorithm
        if self._exchanged and self._backward_passes:
            raise ConfigError(
                f"{algorithm} processes gradients once per step with these settings; finish all backward "
                "passes before the first optimizer.step(), or use d-psgd or plain all-reduce"
            )
        if getattr(optimizer, "grad_scale", None) is not None:
            raise ConfigError(f"{algorithm} needs unscaled gradients; call scaler.unscale_() before step()")
        if not self._exchanged:
            lr = self._optimizers.lr()
            self._reducer.exchange_for_step(
                lr, self._optimizers.relative_lrs(lr) if self._comm.mixes_models else ()
            )
            self._exchanged = True

    def post_step(self, optimizer: Optimizer) -> None:
        if not self._optimizers.indices(optimizer) or not self._call.exit() or self._initializing:
            return
        self._optimizers.mixing_check.end(optimizer)
        self._lr_scale.finish_update(optimizer)
        self._communication_check.end(optimizer)
        counted = self._already_counted(optimizer)
        overflowed = bool(self._overflowed)
        self._optimizers.idle.discard(optimizer)
        self._forget_overflow(optimizer)
        self._forget_overflow(None)
        if not counted:
            self._count_step(optimizer)
        elif overflowed:  # the step was expected to be skipped, so nothing has checked its result
            self._comm.check_model()

    def _count_step(self, optimizer: Optimizer | None) -> None:
        if optimizer is not None:
            self._optimizers.stepped.add(optimizer)
        if self._optimizers.all_stepped():
            self._finish_step()

    def end_manual_step(self) -> None:
        """Ends a step whose update the script has applied without an optimizer."""
        algorithm = self._comm.peer.worker.algorithm
        if self._algorithm_reducer.exchanges_in_step:
            raise ConfigError(
                f"{algorithm} processes the gradients inside optimizer.step() with these settings; put the "
                "update into a torch.optim.Optimizer, or use d-psgd or plain all-reduce"
            )
        if not (self._comm.mixes_models or self._reduced):
            raise ConfigError(f"{algorithm} has no gradients to reduce; call backward() before the update")
        self._update_check = ManualUpdateCheck()
        self._before_update()
        self.updated, self._backward_passes = True, 0
        if None in self._overflowed:  # the backward pass has already counted the step
            self._forget_overflow(None)
            self._comm.check_model()
        else:
            self._finish_step()

    def complete_step(self) -> None:
        """Ends the step of a loop iteration in which some or all optimizers were skipped."""
        if self._optimizers.stepped:
            self._optimizers.idle = set(self._optimizers.attached) - self._optimizers.stepped
            return self._finish_step()
        gradients = [parameter.grad for parameter in self._flat.parameters if parameter.grad is not None]
        finite = all(_are_finite(list(gradients), self._flat.device))
        if self._backward_passes and finite and any(_values(g).any() for g in gradients):
            raise ConfigError(
                "an iteration of the training loop left gradients without a step, and a checkpoint would "
                "lose them; accumulate within one iteration, as with epochs(batches_per_step=N), or call "
                "zero_grad() to skip the step; after a hand-written update, call gossip.end_step(lr)"
            )
        if not self._comm.mixes_models and not (self._reduced and self._reducer.exchanges_in_backward):
            raise ConfigError(
                "an iteration of the training loop did not reduce gradients, but this algorithm needs them "
                "from all peers in every step; call backward() and optimizer.step() in every iteration"
            )
        self._before_update()
        if self._reducer.exchanges_in_step:
            self._reducer.exchange_zeros()
        self._backward_passes = 0
        self._finish_step()

    def _finish_step(self) -> None:
        self._optimizers.stepped.clear()
        self.sync.end_step()
        self._reduced = self._exchanged = False
        self._just_ended = True
        self._reduction_check.stop()
        self._exact_reducer.early.reset()
        self._end_step()
        self.batch_check.poll()


_hooks_by_peer: dict[Peer | None, StepHooks] = {}
_global_hooks = contextlib.ExitStack()


@contextlib.contextmanager
def _dispatch_steps(peer: Peer, hooks: StepHooks) -> Iterator[None]:
    """Passes the peer's optimizer steps to ``hooks``.

    Global hooks also see optimizers that are created after joining. Simulated peers share one pair, because
    PyTorch's list of hooks must not change while a peer is blocked in one of them.
    """
    if not _hooks_by_peer:
        _global_hooks.enter_context(register_optimizer_step_pre_hook(torch.compiler.disable(_pre_step)))
        _global_hooks.enter_context(register_optimizer_step_post_hook(torch.compiler.disable(_post_step)))
        _global_hooks.enter_context(_observe_compiled_autograd())
    _hooks_by_peer[peer] = hooks
    try:
        yield
    finally:
        del _hooks_by_peer[peer]
        if not _hooks_by_peer:
            _global_hooks.close()


@contextlib.contextmanager
def _observe_compiled_autograd() -> Iterator[None]:
    """Reports the end of compiled backward passes, which run no final callbacks and have no other hook."""
    compiler: Any = compiled_autograd.AutogradCompilerInstance
    original = compiler.end_capture

    def end_capture(*args: Any) -> tuple[Any, Any]:
        run, graph = original(*args)

        @torch.compiler.disable
        def run_and_report(*inputs: Any) -> Any:
            outputs = run(*inputs)
            if hooks := _hooks_by_peer.get(Peer.current()):
                hooks.backward.end_compiled()
            return outputs

        return run_and_report, graph

    compiler.end_capture = end_capture
    try:
        yield
    finally:
        compiler.end_capture = original


@contextlib.contextmanager
def _observe_scalers(on_scale: Callable[[], None]) -> Iterator[None]:
    """Reports when an enabled GradScaler scales a loss, for which PyTorch has no hook."""
    kind: Any = torch.amp.GradScaler
    original = kind.scale

    @functools.wraps(original)
    def scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        if scaler.is_enabled():
            on_scale()
        return original(scaler, outputs)

    kind.scale = scale
    try:
        yield
    finally:
        kind.scale = original


def _pre_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    hooks = _hooks_by_peer.get(Peer.current())
    return hooks.pre_step(optimizer, args, kwargs) if hooks and not is_hooked_wrapper(optimizer) else None


def _post_step(optimizer: Optimizer, *_: object) -> None:
    if (hooks := _hooks_by_peer.get(Peer.current())) and not is_hooked_wrapper(optimizer):
        hooks.post_step(optimizer)


def _is_null_step(optimizer: Optimizer) -> bool:
    """Whether all learning rates and gradients are zero, as when distributed checkpointing creates state."""
    return not any(group.get("lr") for group in optimizer.param_groups) and all(
        parameter.grad is not None and not _values(parameter.grad).any()
        for parameter in parameters_of(optimizer)
        if parameter.requires_grad
    )


def _values(gradient: Tensor) -> Tensor:
    return gradient._values() if gradient.is_sparse else local(gradient)


def _are_finite(gradients: list[Tensor | None], device: torch.device) -> list[bool]:
    """Checks each gradient with one pass over the data and a single device synchronization."""
    zero = torch.zeros((), dtype=torch.float32, device=device)
    sums = [zero if g is None else _values(g).sum(dtype=torch.float32) for g in gradients]
    return list(map(math.isfinite, torch.stack(sums).tolist())) if sums else []
