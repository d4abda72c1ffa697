"""Lets the seeds of a sweep redraw the random graphs whose seed the user has not set."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._core import TrialConfig, parse_yaml, read_yaml, shorthand_key
from .._runtime.errors import Error
from .._runtime.peer import StrPath, to_arguments
from .._runtime.topology import Topology, states_seed, to_config


def is_seeded(config: StrPath | None, settings: Mapping[str, Any]) -> bool:
    """Whether valid settings, or the config file that they override, set the seed of the graph."""
    if settings.get("topology.seed") is not None or "GOSSAMER_TOPOLOGY_SEED" in os.environ:
        return True
    graph = settings.get("topology.file") or to_config(settings.get("topology"))
    if graph is not None:
        return states_seed(graph)
    while config:
        keys, directory = read_yaml(os.fspath(config)) or {}, Path(config).parent
        if "topology.seed" in keys or states_seed(keys.get("topology"), directory):
            return True
        config = keys.get("base") and directory / keys["base"]
    return False


def redrawn(graph: Topology, seed: int) -> Topology:
    """Returns the graph with this seed, unless it has one or is not random."""
    section = graph.to_config()
    if "peers" in section and "seed" not in section:  # without a size, it is not drawn before join()
        with contextlib.suppress(Error):  # only random graphs accept a seed
            return Topology(graph, seed=seed)
    return graph


def with_seed(config: StrPath | None, settings: dict[str, Any], peers: int, seed: int) -> dict[str, Any]:
    """Returns the arguments of ``join()`` with this seed for the graph, if it is random and has none."""
    graph = {key: value for key, value in settings.items() if key.partition(".")[0] == "topology"}
    topology = to_config(graph.get("topology"), graph.get("topology.weights"))
    if isinstance(topology, str | os.PathLike):
        topology = {shorthand_key("topology", os.fspath(topology)): topology}
    file = "" if topology else os.fspath(config or "")
    try:
        section = _resolve(file, tuple(to_arguments(graph | {"topology": topology, "topology.peers": peers})))
    except Error:  # join() reports it
        return settings
    if "seed" not in section or is_seeded(config, graph):
        return settings
    # A seed cannot accompany a topology file, so the resolved section takes the place of all these keys.
    others = {key: value for key, value in settings.items() if key not in graph}
    return others | {"topology": section | {"seed": seed}}


@functools.lru_cache(maxsize=1)  # all simulated peers ask
def _resolve(config: str, arguments: tuple[tuple[str, str], ...]) -> dict[str, Any]:
    """Returns the section ``topology`` of the config. It has a seed exactly if the graph is random."""
    text = TrialConfig.load(config, [("topology", list(arguments))], True, True).to_yaml()
    return dict(parse_yaml(text, "config")["topology"])
