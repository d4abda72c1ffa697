"""A node whose processes form one member of an elastic run.

In a fixed run, each process exchanges its own slice of the model. Those slices could not change their
membership at the same step, so here only local rank 0, the leader, has a worker. See docs/fault-tolerance.md.
"""

import base64
import functools
import os
import pickle
from collections.abc import Callable
from typing import Any, cast

import torch.distributed as dist
from torch import Tensor, nn

from .._core import Options, StateSource, Worker
from .._runtime.errors import ConfigError, Error, from_core
from .node import Layout, Node, share_address
from .tensors import float_chunks

_PROPERTIES = [name for name, value in vars(Worker).items() if isinstance(value, property)]
# Methods that processes call independently. All other methods are collective within the node.
_LEADER_ONLY = {
    "abort",
    "begin_step",
    "begin_update",
    "close",
    "drain_checkpoint",
    "end_evaluation",
    "end_iteration",
    "estimate_mean",
    "estimate_squared_norm",
    "extend_hang_timeout",
    "forget_lr_scale",
    "load_lr_scale",
    "load_statistics",
    "log",
    "observe_gradient",
    "observe_rows",
    "observe_statistic",
    "observe_usage",
    "receive",
    "save_lr_scale",
    "save_statistics",
    "send",
    "set_stream",
    "set_total",
}
# Methods after which the other processes need the leader's weights.
_MODIFY_MODEL = {
    "start",
    "flush",
    "average_model",
    "resume",
    "continue_in",
    "start_from",
    "save_checkpoint",
    "save_algorithm_state",
}


class ElasticNode(Node):
    """A node in which every process holds the whole vector."""

    def __init__(self, group: dist.ProcessGroup | bool, model: nn.Module) -> None:
        super().__init__(group, model)
        if self.sharded:
            raise ConfigError(
                "an elastic node cannot hold a sharded model; use DistributedDataParallel within the node, "
                "or membership.mode: fixed with checkpoints"
            )
        self.device = next(p.device for p in model.parameters() if p.requires_grad)

    def configure(self, options: Options, port: int) -> None:
        options.consistency += [("processes per node", str(self.size))]
        ranks = set(self.all_gather(os.environ.get("GOSSAMER_RANK")))
        has_one_rank = len(ranks) == 1 and None not in ranks
        if has_one_rank and len(self.ranks_by_node) == 1:
            return  # the environment places the node in the run, even if the run starts with only this node
        options.set_launch(self.node_rank, len(self.ranks_by_node), share_address(port, 0))

    def create_worker(self, options: Options) -> Worker:
        worker = cast(Worker, SharedWorker(self, options))
        self._number_processes(worker.rank, worker.peers)
        return worker

    def split_layout(self, options: Options, layout: Layout) -> Layout:
        return layout

    def slice(self, vector: list[Tensor], local_rank: int | None = None) -> list[Tensor]:
        return vector

    def slice_bounds(self, size: int, local_rank: int | None = None) -> tuple[int, int]:
        return 0, size

    def gather_slices(self, vector: list[Tensor]) -> None:
        """Does nothing, because SharedWorker has already copied the leader's result."""

    def broadcast_object(self, value: Any) -> Any:
        """Returns the leader's value."""
        return pickle.loads(self.group.broadcast_bytes(pickle.dumps(value)))


class SharedWorker:
    """Has the interface of ``_core.Worker``. The leader runs each call and broadcasts its effects."""

    def __init__(self, node: ElasticNode, options: Options) -> None:
        self._node = node
        self._is_leader = node.local_rank == 0
        self._worker: Any = None
        self._provider: Any = None
        self._ending: Any = None
        self._model: list[Tensor] = []
        self._properties: dict[str, Any] = {}  # as of the last call, so that reading one is not collective
        self._state_loaded = False  # the running call has loaded a checkpoint or a neighbour's state
        self._stop_requested = False
        self._in_call = False  # the other processes are waiting for the leader, and can serve its callbacks

        def join() -> None:
            self._worker = Worker(options, None)

        self._run(join)

    def __getattr__(self, name: str) -> Any:
        if name in _PROPERTIES:
            return self._properties[name]
        if name not in _LEADER_ONLY:
            return functools.partial(self._call, name)
        if self._is_leader:
            return getattr(self._worker, name)
        return lambda *args: None

    def stats(self) -> dict[str, Any]:
        return dict(self._properties["stats"])

    def set_model(self, model: list[Tensor]) -> None:
        self._model = model
        if self._is_leader:
            self._worker.set_model(model)

    def start(self, provider: Any) -> None:
        self._provider = provider
        self._call("start", self)

    def gradient(self, gradient: list[Tensor], *args: Any) -> None:
        self._call("gradient", gradient, *args)
        for chunk in float_chunks(gradient):
            self._copy_from_leader(chunk)

    def average(self, input: Tensor, output: Tensor) -> None:
        self._call("average", input, output)
        self._copy_from_leader(output)

    def broadcast(self, data: Tensor, root: int) -> None:
        self._call("broadcast", data, root)
        self._copy_from_leader(data)

    def all_gather(self, data: bytes) -> list[bytes]:
        """Returns the data of the processes that have this local rank."""
        # The leader sends one message for the whole node. Base64 keeps the separator out of its parts.
        parts = self._node.all_gather(base64.b64encode(data))
        result = []
        for message in self._call("all_gather", b",".join(parts)):
            if message:
                result.append(base64.b64decode(message.split(b",")[self._node.local_rank]))
            else:  # that member is absent
                result.append(message)
        return result

    def request_stop(self) -> None:
        self._stop_requested = True
        if self._is_leader:
            self._worker.request_stop()

    def between_steps(self) -> bool:
        if any(self._node.all_gather(self._stop_requested)):
            self.request_stop()
        return bool(self._call("between_steps"))

    def finish(self, lr: float, ending: Any, saves_replicas: bool) -> None:
        self._ending = ending
        self._call("finish", lr, self, saves_replicas)

    # The leader's worker calls these methods in place of the provider's and the ending's.

    def after_rounds(self) -> None:
        self._end_together("after_rounds")

    def evaluate(self) -> Any:
        return self._end_together("evaluate")

    def model_file(self) -> Any:
        return self._end_together("model_file")

    def combine_buffers(self, source: int | None) -> None:
        self._end_together("combine_buffers", source)

    def _call_on_followers(self, name: str, *args: Any) -> None:
        """Makes the other processes, which wait in ``_run()``, enter the method that the leader is in."""
        if self._is_leader:
            self._node.broadcast_object({"callback": (name, *args)})

    def _end_together(self, name: str, *args: Any) -> Any:
        """Runs a phase of the ending in all processes, because it may contain the node's collectives."""
        self._call_on_followers(name, *args)
        self._run(lambda: None)  # updates the properties
        if name in ("after_rounds", "combine_buffers"):
            self._copy_model()
        self._state_loaded = False
        return getattr(self._ending, name)(*args)

    def update_model(self) -> None:
        self._provider.update_model()

    def measure_state(self, recent: bool) -> Any:
        if not self._in_call:  # only the leader aborts
            return self._provider.measure_state(recent)
        self._call_on_followers("measure_state", recent)
        states = self._node.all_gather(self._provider.measure_state(recent))
        return [entry for own in states for entry in own]

    def export_state(self, with_parameters: bool) -> Any:
        return self._provider.export_state(with_parameters)

    def import_state(self, metadata: bytes, source: StateSource) -> None:
        self._call_on_followers("import_state", metadata, source)
        self._state_loaded = True
        self._provider.import_state(metadata, source)

    def read_tensor(self, name: str) -> Any:
        return self._run(lambda: self._worker.read_tensor(name), nested=True)

    def _call(self, name: str, *args: Any) -> Any:
        """Calls a method of the leader's worker, and copies the model if that has changed it."""
        was_in_call = self._in_call  # a callback may make calls of its own
        self._in_call = True
        self._state_loaded = False
        try:
            result = self._run(lambda: getattr(self._worker, name)(*args))
        finally:
            self._in_call = was_in_call
        has_mixed = name == "step" and self.exchanged
        if name in _MODIFY_MODEL or self._state_loaded or has_mixed:
            self._copy_model()
        return result

    def _copy_model(self) -> None:
        for chunk in float_chunks(self._model):
            self._copy_from_leader(chunk)

    def _run(self, function: Callable[[], Any], nested: bool = False) -> Any:
        """Runs ``function`` on the leader, and returns its result or raises its error in all processes."""
        message: dict[str, Any] = {}
        if self._is_leader:
            try:
                message = {"result": function(), "changes": {}}
                if not nested:  # otherwise the enclosing call reports them
                    message["changes"] = self._changed_properties()
            except Error as error:
                if self._state_loaded and isinstance(error, ConfigError):
                    raise  # the other processes have rejected the state too
                message = {"error": (error.code, str(error).encode())}
        # Until the result arrives, the other processes take part in the callbacks of the leader's worker.
        message = self._node.broadcast_object(message)
        while "callback" in message:
            name, *args = message["callback"]
            getattr(self, name)(*args)
            message = self._node.broadcast_object({})
        if "error" in message:
            raise from_core(*message["error"])
        self._properties.update(message["changes"])
        return message["result"]

    def _changed_properties(self) -> dict[str, Any]:
        values = {"stats": self._worker.stats()}
        for name in _PROPERTIES:
            if name == "config" and self._properties:
                continue  # it is constant, and too slow to format in every call
            values[name] = getattr(self._worker, name)
        return {
            name: value for name, value in values.items() if (name, value) not in self._properties.items()
        }

    def _copy_from_leader(self, tensor: Tensor) -> None:
        staged = tensor.to(self._node.device)
        self._node.broadcast(staged)
        tensor.copy_(staged)
