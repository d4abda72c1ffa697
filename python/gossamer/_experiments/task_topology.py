"""Computes the graph of a ``Task`` from the peers' training data."""

from __future__ import annotations

import hashlib
import os
import pickle
from collections.abc import Callable, Mapping
from typing import Any

from .._core import TaskConfig, TaskPlan
from .._runtime import rng
from .._runtime.errors import ConfigError
from .._runtime.peer import StrPath, to_arguments
from .task import Task, describe_error

# Stands in for the graph in the config that determines the partition. It exists for any number of peers.
ANY_GRAPH = {"family": "ring"}


def with_graph(task: Task, config: StrPath | None, settings: Mapping[str, Any], peers: int) -> dict[str, Any]:
    """Returns the settings of a run, with the graph in place of a topology function."""
    function = settings.get("topology")
    if not callable(function):
        return dict(settings)
    others = {key: value for key, value in settings.items() if key.partition(".")[0] != "topology"}
    arguments = to_arguments(others | {"topology": ANY_GRAPH})
    loaded = TaskConfig.load(os.fspath(config or ""), arguments, peers, simulated=True, checks=False)
    return {**settings, "topology": PartitionGraphs(task).compute(function, loaded, settings)}


class PartitionGraphs:
    """Calls each topology function once for each partition of a task."""

    def __init__(self, task: Task) -> None:
        from .task_data import describe_samples  # imports PyTorch

        self._task = task
        self._samples = describe_samples(task)
        self._graphs: dict[tuple[int, int, bytes], Any] = {}

    def compute(self, function: Callable[..., Any], config: TaskConfig, settings: Mapping[str, Any]) -> Any:
        """Returns the value of the config key ``topology``. ``function`` must outlive this object."""
        from .._runtime.topology import size_of, to_config  # imports NumPy

        plan = TaskPlan.create(config, self._samples)
        shards = [plan.shard(peer) for peer in range(config.peers)]
        key = id(function), config.partition_seed, hashlib.sha256(pickle.dumps(shards)).digest()
        if key not in self._graphs:
            self._graphs[key] = self._call(function, shards, config.partition_seed)
        graph = to_config(self._graphs[key], settings.get("topology.weights"))
        if (size := size_of(graph)) not in (None, config.peers):
            raise ConfigError(f"the topology function returned {size} nodes for {config.peers} peers")
        return graph

    def _call(self, function: Callable[..., Any], shards: list[list[int]], seed: int) -> Any:
        import torch

        from .task_data import SampleSet

        samples = SampleSet(self._task.train)
        data = [(samples.inputs(rows), samples.targets(rows)) for rows in map(torch.tensor, shards)]
        usage = (
            "with a task, it takes a list of each peer's (inputs, targets) and returns a graph; for one "
            "graph per round, pass Topology(function, peers, rounds=N)"
        )
        with rng.preserved():
            rng.seed(seed)
            try:
                graph = function(data)
            except Exception as error:
                raise ConfigError(
                    f"the topology function failed: {describe_error(error)}\n{usage}"
                ) from error
        if graph is None or callable(graph):
            raise ConfigError(f"the topology function returned {graph!r:.80}\n{usage}")
        return graph
