"""Evaluation of the local and the averaged model, without any effect on training."""

from __future__ import annotations

import contextlib
import inspect
import math
import statistics
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from .._checks.assumptions import LocalModelCheck
from .._comm.communicator import Communicator, IsolatedError
from .._core import Attendance
from .._optim.optimizers import parameters_of
from .._runtime import rng
from .._runtime.errors import ConfigError
from .._runtime.peer import WorkerHandle
from .._state.replica import ModelReplica
from .buffers import BufferSync
from .losses import to_float
from .snapshots import Snapshots


class EvaluationFunction:
    """The script's ``evaluate`` argument.

    Raises:
        ConfigError: The function takes other arguments than the model.
    """

    def __init__(self, function: Callable[..., Any], model: nn.Module) -> None:
        self._function, self._model = function, model
        self._arguments = _choose_arguments(function, model)

    def __call__(self, comm: Communicator, others: list[nn.Module]) -> dict[str, float]:
        """Evaluates the current weights. Returns the results under the names of ``log()``.

        Args:
            comm: The model's communicator.
            others: Further modules that the function may run, such as a personal head.
        """
        try:
            with torch.no_grad(), rng.preserved(), _eval_mode([self._model, *others]):
                result = self._function(*self._arguments)
        finally:
            comm.flat.reshard()
            torch.clear_autocast_cache()  # casts from under no_grad() would give the next step no gradients
        if isinstance(result, Mapping):
            named = {"test_loss" if name == "loss" else name: value for name, value in result.items()}
        elif isinstance(result, tuple | list) and len(result) == 2:
            named = {"test_loss": result[0], "accuracy": result[1]}
        else:
            named = {"test_loss": result}
        try:
            return {str(name): to_float(value) for name, value in named.items()}
        except (TypeError, ValueError, RuntimeError):
            raise ConfigError(
                f"evaluate returned {result!r:.80}; return the loss, (loss, accuracy) or a dict of numbers"
            ) from None


class Evaluations:
    """Decides when the script's function runs, and records its results.

    Args:
        function: None if the script has none.
        every: The number of steps between evaluations, or None for only the final ones.
        has_output: Whether the run writes a report, without which there are no final evaluations.
        averaged_model: Makes the averaged model the current one.
        registered_modules: Returns the modules of ``register_state()``.

    Attributes:
        enabled: Whether the script has a function.
        is_final: Whether the model has become the run's final one.
    """

    def __init__(
        self,
        function: EvaluationFunction | None,
        every: int | None,
        has_output: bool,
        comm: Communicator,
        replica: ModelReplica,
        buffers: BufferSync,
        local_model_check: LocalModelCheck,
        averaged_model: Callable[[], contextlib.AbstractContextManager[None]],
        registered_modules: Callable[[], list[nn.Module]],
    ) -> None:
        self._function = function
        self._every = every
        self._comm = comm
        self._peer = comm.peer
        self._buffers = buffers
        self._local_model_check = local_model_check
        self._averaged_model = averaged_model
        self._registered_modules = registered_modules
        self._is_running = False
        self._checked_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # A process that rejoins would be alone in the function's collectives.
        self._needs_trial = has_output and not every and not comm.progress.rejoined
        self._last_step: int | None = None
        self._warns = (comm.rank == 0 or bool(WorkerHandle.simulated)) and not comm.run.elastic
        self._snapshots: Snapshots | None = None
        if WorkerHandle.simulated and every:
            self._snapshots = Snapshots(WorkerHandle.simulated, comm, replica, every, registered_modules)
        self.enabled = function is not None
        self.is_final = False

    def between_steps(self) -> None:
        """Call at each step boundary of an explicit loop."""
        self._try_once()
        step, last = self._peer.progress.job_step, self._last_step
        if not (self._function and self._every) or step == last:
            return
        is_due = step % self._every == 0
        if self._peer.run.asynchronous and last is not None:  # the step may skip a multiple
            if step < last:
                return
            is_due = step // self._every > last // self._every
        self._last_step = step
        if self._snapshots and self._simulate(self._function, self._snapshots, is_due):
            return
        if not is_due:
            return
        with self._peer.evaluation(Attendance.OPTIONAL) as is_joint:
            with self._local_model_check.paused():
                self._log(self._call(self._function), averaged=False)
            if is_joint:
                with self._averaged_model():
                    self._log(self._call(self._function), averaged=True)
        if not is_joint:
            self._warn_about_local_models(step)

    def end_plain_step(self) -> None:
        """Call after each step outside of an explicit loop."""
        if self._every:
            raise ConfigError(
                "evaluate_every has no effect in this training loop; iterate with `for step in "
                "gossip.steps(N)` or with gossip.epochs()"
            )
        self._try_once()

    def end_training(self) -> None:
        """Tells the peers that take more steps not to wait for this one."""
        if self._snapshots:
            self._snapshots.finish()
        elif self._every:
            self._peer.reporter.retire_from_evaluations()

    def final(self) -> tuple[float, float]:
        """Returns the loss and the accuracy for the run's summary, and logs the other results."""
        self._evaluate_snapshots(run_has_ended=True)
        results = {}
        if self._function:
            results = self._call(self._function)
        summary = results.pop("test_loss", math.nan), results.pop("accuracy", math.nan)
        self._log(results, self.is_final)
        return summary

    def check_personal_optimizer(self, optimizer: Optimizer) -> None:
        """Warns if an optimizer trains modules outside the model that evaluations know nothing about."""
        if not self._function or self._is_running or optimizer in self._checked_optimizers:
            return
        self._checked_optimizers.add(optimizer)
        modules = self._comm.flat.model, *self._registered_modules()
        known = {parameter for module in modules for parameter in module.parameters()}
        if any(isinstance(p, nn.Parameter) and p not in known for p in parameters_of(optimizer)):
            warnings.warn(
                f"this {type(optimizer).__name__} trains a module outside the joined model\n"
                "if `evaluate` uses that module, it may change its training, and simulations may evaluate "
                "its later weights\n"
                "pass the module to gossip.register_state() before the training loop",
                stacklevel=1,
            )

    def _call(self, function: EvaluationFunction) -> dict[str, float]:
        self._is_running = True
        try:
            with self._buffers.paused():  # rank 0's buffers wait for the script's next forward pass
                return function(self._comm, self._registered_modules())
        finally:
            self._is_running = False

    def _simulate(self, function: EvaluationFunction, snapshots: Snapshots, is_due: bool) -> bool:
        """Evaluates without any event in the simulation. Returns False if the function communicates."""
        if is_due:
            try:
                with self._peer.evaluation(Attendance.ALONE), self._local_model_check.paused():
                    with self._comm.isolated(), snapshots.observing():
                        self._log(self._call(function), averaged=False)
            except IsolatedError:
                self._snapshots = None
                return False
        if snapshots.take(self._peer.progress.job_step) and snapshots.asynchronous:
            with self._peer.evaluation(Attendance.ALONE):  # gives the step a record for the later results
                self._peer.log_measurement("evaluation_seconds", 0)
        self._evaluate_snapshots(run_has_ended=False)
        return True

    def _evaluate_snapshots(self, run_has_ended: bool) -> None:
        if not (self._function and self._snapshots):
            return
        for snapshot, is_whole in self._snapshots.completed(run_has_ended):
            if not is_whole:
                self._warn_about_local_models(snapshot.step)
                continue
            try:
                with (
                    self._local_model_check.paused(),
                    self._snapshots.restored(snapshot),
                    self._comm.isolated(),
                ):
                    self._log(self._call(self._function), averaged=True)
                    if self._snapshots.asynchronous:
                        self._peer.log_measurement("averaged_step", statistics.fmean(snapshot.mean.steps))
            except IsolatedError:
                raise ConfigError(
                    "in simulate(), `evaluate` must make collective calls either every time or never; remove "
                    "them, because the results are averaged over the peers anyway"
                ) from None

    def _warn_about_local_models(self, step: int) -> None:
        if not self._warns:
            return
        # In a simulation, any peer may be the first to notice, and only that one warns.
        if WorkerHandle.simulated:
            first = WorkerHandle.simulated.shared.setdefault(Evaluations, self)
            if first is not self:
                return
        self._warns = False
        warnings.warn(
            f"from step {step} on, evaluate_every covers only the local models, because the run is not "
            "synchronous or a peer has finished; finish() evaluates the averaged model",
            stacklevel=1,
        )

    def _try_once(self) -> None:
        """Makes a faulty function fail now instead of after training."""
        if self._function and self._needs_trial:
            self._needs_trial = False
            with self._peer.evaluation(Attendance.ALONE), self._local_model_check.paused():
                self._call(self._function)

    def _log(self, results: Mapping[str, float], averaged: bool) -> None:
        for name, value in results.items():
            self._peer.log(name, value, averaged)


def _choose_arguments(function: Callable[..., Any], model: nn.Module) -> tuple[nn.Module, ...]:
    if not callable(function):
        raise ConfigError(f"evaluate must be a function, got {function!r:.80}; pass it without calling it")
    try:
        signature = inspect.signature(function)
    except ValueError:  # built-in functions have none
        return ()
    for arguments in (), (model,):
        with contextlib.suppress(TypeError):
            signature.bind(*arguments)
            return arguments
    raise ConfigError(
        f"evaluate must take the model or nothing, but its arguments are {signature}; bind the others with "
        "functools.partial()"
    )


@contextlib.contextmanager
def _eval_mode(roots: list[nn.Module]) -> Iterator[None]:
    modes = [(module, module.training) for root in roots for module in root.modules()]
    for root in roots:
        root.eval()
    try:
        yield
    finally:
        for module, training in modes:  # parents come first
            if module.training != training:
                module.train(training)
