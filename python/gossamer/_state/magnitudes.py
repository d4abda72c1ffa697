"""Measures the buffers and the optimizers' state, which the worker checks for divergence."""

import math
from collections.abc import Callable

from torch import Tensor

from .._comm.measures import measure_magnitudes
from .._comm.tensors import local
from .._optim.optimizer_set import OptimizerSet
from .model_state import ModelState
from .optimizer_state import OptimizerStates


class StateMagnitudes:
    """The largest magnitude in each buffer, and in each kind of state of each optimizer."""

    def __init__(
        self, model: ModelState, optimizers: OptimizerSet, optimizer_states: OptimizerStates
    ) -> None:
        self._model, self._optimizers, self._optimizer_states = model, optimizers, optimizer_states
        self._measurement: Callable[[], list[tuple[str, float, bool]]] | None = None  # in flight on a GPU

    def prepare(self) -> None:
        """Begins the next ``measure()``, so that it need not wait for the GPU."""
        self._measurement = self._start_measurement()

    def measure(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Returns the name, the magnitude and whether it is a buffer. ``recent`` allows an earlier result."""
        earlier, self._measurement = self._measurement, None
        if earlier and recent:
            return earlier()
        return self._start_measurement()()

    def _start_measurement(self) -> Callable[[], list[tuple[str, float, bool]]]:
        """Begins to measure the largest magnitudes. Returns a function that waits for the result."""
        groups = self._measured_tensors()
        download = measure_magnitudes(list(groups.values()))

        def wait() -> list[tuple[str, float, bool]]:
            results = []
            for ((name, is_buffer), tensors), magnitude in zip(groups.items(), download(), strict=True):
                if is_buffer and magnitude == math.inf:  # a mask may gain -inf at any time
                    finite = local(tensors[0]).nan_to_num(posinf=math.inf, neginf=0)
                    (magnitude,) = measure_magnitudes([[finite]])()
                results.append((name, magnitude, is_buffer))
            return results

        return wait

    def _measured_tensors(self) -> dict[tuple[str, bool], list[Tensor]]:
        """Groups the tensors by their name in messages, and by whether they are buffers."""
        groups = {
            (f"buffer '{name}'", True): [value] for name, value in self._model.persistent_buffers().items()
        }
        for name, optimizer in self._optimizers.by_name().items():
            if name in self._optimizer_states.pending:  # its current state is about to be replaced
                continue
            for state in optimizer.state.values():
                if not isinstance(state, dict):  # some optimizers keep values that belong to no parameter
                    continue
                for key, value in state.items():
                    if isinstance(value, Tensor):
                        groups.setdefault((f"'{key}' of optimizer {name}", False), []).append(value)
        return groups
