"""Decentralized training of NumPy arrays."""

from __future__ import annotations

import contextlib
import json
import math
import operator
import random
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, SupportsFloat

import numpy
from numpy.typing import NDArray

from .._core import (
    Attendance,
    ParameterGroup,
    ParameterTensor,
    ScriptApi,
    StateSource,
    TensorRole,
    UpdateRule,
    Worker,
    check_json_depth,
)
from . import rng
from .errors import ConfigError
from .loop import ExplicitLoop, check_count
from .peer import Ending, JobValue, StrPath, WorkerHandle, job_facts, make_options
from .topology import Links, measure_links, to_native

Array = NDArray[numpy.float32]


class Session:
    """The communication API of one peer, for a program that has its own loop and a NumPy array as its model.

    The constructor blocks until all peers have joined, then overwrites ``model`` with rank 0's values::

        session = gossamer.Session(model, algorithm="d-psgd", topology="ring")
        for step in session.steps(1000):
            model -= lr * compute_gradient(model)
            session.exchange(model, lr)
        session.finish(model)

    Args:
        model: A writable, contiguous float32 array.
        state: Other arrays that checkpoints and rejoining peers need, such as the momentum. They are restored
            in place, as is the model that was last passed to the session. Floating-point arrays that start
            finite are checked for bad updates, like optimizer state.
        init_sync: With False, each peer keeps its own ``model``, unless the algorithm needs a common start.
        algorithm: See ``Gossip``, which also describes the remaining arguments.

    Attributes:
        rank: Index of this peer.
        world_size: Number of peers. See ``Gossip`` for elastic runs.
        local_rank: Index of this peer on its host.
        output_dir: Directory of the results, or an empty string.
        config: The complete configuration as YAML.

    Raises:
        ConfigError: The array or a setting is invalid.
    """

    def __init__(
        self,
        model: Array,
        algorithm: str | None = None,
        topology: Any = None,
        compression: str | dict[str, Any] | None = "auto",
        *,
        state: Mapping[str, NDArray[Any]] | None = None,
        init_sync: bool = True,
        config: StrPath | None = None,
        out: StrPath | None = "",
        force: bool = False,
        job: Mapping[str, JobValue] | None = None,
        **settings: Any,
    ) -> None:
        self._shape = _check_array(model).shape
        self._lr = 0.0
        self._groups: list[ParameterGroup] = []  # of the update that has begun
        self._is_averaged = False
        options = make_options(
            ScriptApi.NUMPY,
            config,
            out,
            force,
            algorithm=algorithm,
            topology=topology,
            compression=compression,
            **settings,
        )
        options.job = job_facts(job)
        if WorkerHandle.simulated:
            WorkerHandle.simulated.claim([model])

        options.init_sync = init_sync
        options.add_tensor("model", model.shape)
        self._peer = WorkerHandle(options)
        self._rule = UpdateRule(self._peer.worker, [ParameterTensor(0, model.shape, model.size)])
        with self._peer.guard(recoverable=False) as worker:
            self._state = _State(self._peer, model, state or {})
            worker.set_model([model])
            worker.start(self._state)

        self.rank = self._peer.group.rank
        self.world_size = self._peer.group.world_size
        self.local_rank = self._peer.run.local_rank
        self.output_dir = self._peer.reporter.output_dir
        self.config = self._peer.run.config

        self._received: list[int] | None = None  # the checksum of a state that a member has sent
        if self._peer.progress.rejoined:
            self._received = self._state.checksum()
            rng.branch(self._peer.progress.steps)  # do not replay the first batches
        self._loop = self._create_loop()

    def _create_loop(self) -> ExplicitLoop:
        remedy = "iterate with `for step in session.steps(N)`"
        changes = _ChangeDetector(self._state)
        loop = ExplicitLoop(
            self._peer,
            self.output_dir,
            remedy,
            self._between_steps,
            self._load,
            self._end_iteration,
            begin_iteration=changes.begin_iteration,
            is_unchanged=changes.is_unchanged,
        )
        loop.keep_weights_on_stop(self.output_dir, "call safetensors.numpy.load_file(path)['model']")
        return loop

    def steps(self, total: int) -> Iterator[int]:
        """Yields the number of completed steps until it reaches ``total``. See ``Gossip.steps()``.

        An iteration calls ``exchange()`` once. If it does not, the unchanged model is exchanged.
        """
        check_count("total", total, minimum=0)
        return self._loop.steps(total)

    def _check_received_state(self) -> None:
        if self._received is not None and self._received != self._state.checksum():
            raise ConfigError(
                "the script changed the model or the state after this process had received those of step "
                f"{self._loop.step}; initialize them before creating the Session"
            )
        self._received = None

    def _between_steps(self) -> bool:
        with self._peer.guard(recoverable=False) as worker:
            self._check_received_state()
            return worker.between_steps()

    def _end_iteration(self, stepped: bool) -> None:
        if not stepped:
            self.exchange(self._state.model, self._lr)

    def request_stop(self) -> None:
        """Makes the training loop save and exit. See ``Gossip.request_stop()``."""
        self._loop.request_stop()

    def resume(self, directory: StrPath, *, read_only: bool = False) -> bool:
        """Collective: loads the newest checkpoint, and makes ``steps()`` save there. See ``Gossip.resume()``.

        Checkpoints contain the model, ``state``, and the global generators of Python and NumPy.

        Returns:
            Whether there was a checkpoint or a member to continue from.
        """
        read_only = read_only or self._loop.names_step(directory)
        return self._loop.resume(directory, read_only) != StateSource.NONE

    def start_from(self, directory: StrPath) -> bool:
        """Collective: begins a new run with the model of another one. See ``Gossip.start_from()``."""
        return self._loop.start_from(directory)

    def _load(self, call: Callable[[], StateSource]) -> StateSource:
        with self._peer.guard(recoverable=False):
            source = call()
        if source in (StateSource.AVERAGED, StateSource.PEER):
            rng.branch(self._peer.progress.steps)  # do not replay the first batches
        return source

    def save(self, directory: StrPath) -> None:
        """Collective: saves a checkpoint. See ``Gossip.save()``."""
        with self._peer.guard(recoverable=False):
            self._peer.checkpointer.save(self._peer.checkpoint_path(directory), None)

    def gradient(self, gradient: Array, lr: float) -> None:
        """Averages or corrects a gradient in place. Gradient-based algorithms need this before each update.

        With other algorithms it is optional, and averages the gradient during the first ``exact_steps``.
        Without it, each of those steps ends with the exact average of the models, which is the same for SGD.

        Args:
            gradient: An array with the model's shape.
            lr: The learning rate of this step.
        """
        with self._peer.guard():
            self._peer.exchange.gradient([_check_array(gradient, self._shape)], lr)

    def begin_update(self, model: Array, momentum: float) -> None:
        """Lets a delayed ``exchange()`` damp the update, and send the model that the momentum predicts.

        The call is optional. Make it just before the local update. It may wait for the previous exchange and
        apply its result to the model in place.

        Args:
            model: The model before the local update.
            momentum: The decay rate of the optimizer's average of gradients, from 0 to 1.
        """
        with self._peer.guard() as worker:
            self._state.model = _check_array(model, self._shape)
            worker.set_model([model])
            groups = [ParameterGroup([0], momentum)]
            self._rule.begin_update(groups)
            self._groups = groups

    def exchange(self, model: Array, lr: float, loss: SupportsFloat | None = None) -> None:
        """Ends a step by mixing the model with its neighbours' models in place.

        Args:
            model: The model after the local update.
            lr: The learning rate of this step.
            loss: The training loss, for the report.
        """
        with self._peer.guard() as worker:
            self._state.model, self._lr = _check_array(model, self._shape), lr
            self._loop.count_step()
            worker.set_model([model])
            if self._groups:
                self._rule.end_update(self._groups, [])
                self._groups = []
            worker.step(lr, math.nan if loss is None else float(loss))

    def log(self, **scalars: SupportsFloat) -> None:
        """Records scalars, such as ``test_loss`` and ``accuracy``, for the last step."""
        for name, value in scalars.items():
            self._peer.log(name, float(value), self._is_averaged)

    @contextlib.contextmanager
    def averaged_model(self) -> Iterator[Array]:
        """Collective: yields the average of the models that were last passed to the sessions, to evaluate it.

        The block's time, traffic and logged values are treated as in ``Gossip.averaged_model()``.
        """
        self._peer.progress.note_collective()
        with self._peer.evaluation(Attendance.REQUIRED):
            with self._peer.guard() as worker:
                # An exchange that only one side has applied would bias the mean.
                if self._peer.run.asynchronous:
                    self._peer.exchange.flush(self._lr)
                mean = self._state.model.copy()
                worker.set_model([mean])
                try:
                    self._peer.exchange.average_model()
                finally:
                    worker.set_model([self._state.model])
            previous, self._is_averaged = self._is_averaged, True
            try:
                yield mean
            finally:
                self._is_averaged = previous

    def average(self, array: Array) -> Array:
        """Returns the mean of ``array`` over all peers, which must call this after the same step."""
        mean = numpy.empty_like(_check_array(array))
        with self._collective():
            self._peer.progress.note_collective()
            self._peer.group.average(array, mean)
        return mean

    def barrier(self) -> None:
        """Blocks until all peers have called it."""
        with self._collective():
            self._peer.progress.note_collective()
            self._peer.group.barrier()

    @contextlib.contextmanager
    def _collective(self) -> Iterator[Worker]:
        """Adds the cost of the block's messages to the record of the step that they follow, if any."""
        with self._peer.guard() as worker:
            yield worker
            if self._loop.has_stepped or not self._loop.in_iteration:
                self._peer.reporter.update_costs()

    def set_topology(self, topology: Any) -> None:
        """Uses another graph from the next round on. See ``Gossip.set_topology()``.

        It may apply the last exchange to the model that was last passed to the session.
        """
        graph = to_native(topology, self.world_size)
        with self._collective() as worker:
            worker.check_model()
            self._peer.exchange.set_topology(graph)

    def exclude(self, ranks: Iterable[int]) -> None:
        """Leaves peers out of the averaged model, the metrics and the checks. See ``Gossip.exclude()``."""
        peers = [operator.index(rank) for rank in ranks]
        if min(peers, default=0) < 0:
            raise ConfigError(
                f"excluded peers must be ranks from 0 to {self.world_size - 1}, got {min(peers)}"
            )
        with self._peer.guard():
            self._peer.exchange.exclude(peers)

    def links(self) -> Links:
        """Measures the latency and throughput between all pairs of peers. See ``Gossip.links()``."""
        with self._collective():
            return measure_links(self._peer.group)

    @property
    def plan(self) -> str:
        """The table described in ``Gossip.plan``."""
        return self._peer.plan()

    def stats(self) -> dict[str, Any]:
        """Returns the counters described in ``Gossip.stats()``."""
        return self._peer.stats()

    def finish(self, model: Array, lr: float = 0.0) -> None:
        """Waits for all peers, writes the results and leaves the run.

        Args:
            model: The local model. It is overwritten with the averaged model, or the parameter server's.
            lr: The learning rate for the rounds that slower peers still need.
        """
        self._state.model = _check_array(model, self._shape)
        with self._peer.guard(recoverable=False) as worker:
            self._check_received_state()
            worker.set_model([model])
            self._peer.finish(lr, Ending(), saves_replicas=True)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None and self._peer.active:
            self._peer.worker.keep_weights_on_abort()
        self._peer.abort(error or ConfigError("the `with` block ended without finish(model)"))


class _ChangeDetector:
    """Tells whether the current iteration has begun to change the arrays.

    An overdue stop needs to know that, because a checkpoint must not contain half of an update. The answer
    costs a checksum per iteration. Short iterations skip it, because they end in time by themselves.
    """

    # After a checksum, the next one waits this long for each whole block of the state. That limits the
    # checksums to about 2 % of the time.
    _PAUSE_PER_BLOCK_S = 0.003
    _BLOCK_BYTES = 1 << 16

    def __init__(self, state: _State) -> None:
        self._state = state
        self._checksum: list[int] | None = None
        self._next_checksum_at = 0.0

    def begin_iteration(self) -> None:
        self._checksum = None
        if time.monotonic() >= self._next_checksum_at:
            self._checksum = self._state.checksum()
            blocks = self._state.nbytes // self._BLOCK_BYTES
            self._next_checksum_at = time.monotonic() + blocks * self._PAUSE_PER_BLOCK_S

    def is_unchanged(self) -> bool:
        return self._checksum is not None and self._checksum == self._state.checksum()


class _State:
    """Passes a session's arrays and the global generators to the worker, and back."""

    def __init__(self, peer: WorkerHandle, model: Array, arrays: Mapping[str, NDArray[Any]]) -> None:
        for name, array in arrays.items():
            if not (isinstance(array, numpy.ndarray) and array.flags.carray and not array.dtype.hasobject):
                raise ConfigError(f"state[{name!r}] must be a writable, contiguous array of numbers")
        self._peer, self.model = peer, model
        self._arrays = {f"state.{name}": array for name, array in arrays.items()}
        self._checked = {
            f"state[{name!r}]": array
            for name, array in arrays.items()
            if array.dtype.kind == "f" and math.isfinite(_magnitude(array))
        }

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for array in (self.model, *self._arrays.values()))

    def checksum(self) -> list[int]:
        return [zlib.crc32(_bytes_of(array)) for array in (self.model, *self._arrays.values())]

    def _describe(self) -> dict[str, str]:
        arrays = {"model": self.model, **self._arrays}
        return {name: f"{array.dtype} {list(array.shape)}" for name, array in arrays.items()}

    def update_model(self) -> None:
        """Does nothing, because the worker reads the array itself."""

    def model_changed(self) -> None:
        """Does nothing, because the worker writes the array itself."""

    def measure_state(self, recent: bool) -> list[tuple[str, float, bool]]:
        """Returns the largest magnitude in each checked array, which counts as optimizer state."""
        return [(name, _magnitude(array), False) for name, array in self._checked.items()]

    def export_state(
        self, with_parameters: bool
    ) -> tuple[bytes, list[tuple[str, str, list[int], Any, bool, TensorRole]]]:
        entries = [
            (name, "U8", [a.nbytes], _bytes_of(a), False, TensorRole.TRAINED)
            for name, a in self._arrays.items()
            if a.size
        ]
        if with_parameters:
            entries.append(
                ("model", "F32", list(self.model.shape), _bytes_of(self.model), True, TensorRole.TRAINED)
            )
        kind, keys, *rest = numpy.random.get_state()
        generators = random.getstate(), (kind, numpy.asarray(keys).tolist(), *rest)
        return json.dumps({"arrays": self._describe(), "generators": generators}).encode(), entries

    def saved_bytes(self) -> int:
        return self.model.nbytes + sum(array.nbytes for array in self._arrays.values())

    def model_file(self) -> tuple[list[tuple[str, str, list[int]]], Callable[[int], Any], dict[str, str]]:
        """Returns a file whose only tensor is the model."""
        return [("model", "F32", list(self.model.shape))], lambda _: _bytes_of(self.model), {}

    def import_state(
        self,
        metadata: bytes,
        source: StateSource,
        reset_momentum: bool,
        omitted: list[str],
        is_outline: bool,
        is_foreign: bool,
    ) -> None:
        """Restores all arrays, because only the program knows which of them is a momentum."""
        saved = {}
        if metadata.startswith(b"{"):
            check_json_depth(metadata)
            saved = json.loads(metadata.decode())
        found = saved.get("arrays", {})
        if source == StateSource.WEIGHTS:
            targets = {"model": self.model}
            offered = {"model": found.get("model")}
        else:
            targets = {"model": self.model, **self._arrays}
            offered = found
        expected = {name: text for name, text in self._describe().items() if name in targets}
        if offered != expected:
            raise ConfigError(
                f"the saved state has the arrays {found}, but this session has {expected}; use the same "
                "model and state, or another directory"
            )
        if source == StateSource.PEER:
            del targets["model"]
        for name, array in targets.items():
            if array.size and name not in omitted:
                _bytes_of(array)[:] = numpy.frombuffer(self._peer.checkpointer.read_tensor(name), numpy.uint8)
        if source == StateSource.EXACT:
            (version, words, gauss), numpy_state = saved["generators"]
            random.setstate((version, tuple(words), gauss))
            rng.set_numpy_state(numpy_state)


def _magnitude(array: NDArray[Any]) -> float:
    return float(numpy.maximum(array.max(initial=0), -array.min(initial=0)))


def _bytes_of(array: NDArray[Any]) -> Any:
    return array.reshape(-1).view(numpy.uint8)


def _check_array(array: Array, shape: tuple[int, ...] | None = None) -> Array:
    if not (isinstance(array, numpy.ndarray) and array.dtype == numpy.float32 and array.flags.carray):
        raise ConfigError(
            "expected a writable, contiguous float32 array; convert it with "
            "numpy.array(x, dtype='float32', order='C')"
        )
    if shape is not None and array.shape != shape:
        raise ConfigError(f"expected an array with the model's shape {shape}, got {array.shape}")
    return array
