"""Converts networkx graphs and matrices to the `topology` section of a config.

The C++ runtime validates the result and removes rounding error from the weights.
"""

from __future__ import annotations

import numbers
import os
import sys
from collections.abc import Mapping
from typing import Any


def to_topology_config(topology: Any) -> Any:
    """Converts an in-memory topology to a config section.

    Args:
        topology: A networkx graph, a matrix of shape `(peers, peers)`, or a sequence of these with one per
            round. A matrix is a NumPy array, PyTorch tensor, SciPy sparse array or nested list in which
            `W[i, j]` is the weight that peer `i` gives to peer `j`. Graph edges point from sender to
            receiver. If all weights are 1, as in an adjacency matrix, the standard weights are used.

    Returns:
        A JSON-serializable dict. `None`, strings, paths and mappings are returned unchanged.

    Raises:
        TypeError: If `topology` has an unsupported type.
        ValueError: If a matrix is not square, or the rounds have different peers.
    """
    if topology is None or isinstance(topology, (str, os.PathLike, Mapping)):
        return topology
    value = _to_lists(topology)
    rounds = [value] if _is_graph(value) or _is_matrix(value) else value
    if not isinstance(rounds, list) or not all(_is_graph(item) or _is_matrix(item) for item in rounds):
        raise TypeError(
            "topology must be a family name, file, dict, networkx graph, real matrix, or a sequence of graphs "
            f"or matrices, but got this {type(topology).__name__}: {topology!r:.80}"
        )
    ranks = _assign_ranks(rounds[0])
    if not ranks:
        raise ValueError("the topology is empty; it needs at least one peer")
    if any(_assign_ranks(item).keys() != ranks.keys() for item in rounds):
        raise ValueError(
            "all rounds of a topology must have the same peers; add idle peers as isolated nodes"
        )
    schedule = [_from_graph(item, ranks) if _is_graph(item) else _from_matrix(item) for item in rounds]
    return {"peers": len(ranks), "schedule": schedule}


def _to_lists(value: Any) -> Any:
    """Replaces arrays and tensors with nested lists, without importing their libraries."""
    if isinstance(value, (list, tuple)):
        return [_to_lists(item) for item in value]
    for method in ("toarray", "to_dense", "tolist"):
        if hasattr(value, method):
            value = getattr(value, method)()
    return value


def _is_graph(value: Any) -> bool:
    networkx = sys.modules.get("networkx")
    return networkx is not None and isinstance(value, networkx.Graph)


def _is_matrix(value: Any) -> bool:
    return isinstance(value, list) and all(
        isinstance(row, list) and all(isinstance(entry, numbers.Real) for entry in row) for row in value
    )


def _assign_ranks(item: Any) -> dict[Any, int]:
    """Uses node ids 0 to n - 1 as ranks, as topology files do. Other nodes are ranked in insertion order."""
    nodes = list(item if _is_graph(item) else range(len(item)))
    if {str(node) for node in nodes} == {str(rank) for rank in range(len(nodes))}:
        return {node: int(node) for node in nodes}
    return {node: rank for rank, node in enumerate(nodes)}


def _from_graph(graph: Any, ranks: dict[Any, int]) -> dict[str, Any]:
    edges = [(ranks[u], ranks[v], weight) for u, v, weight in graph.edges(data="weight")]
    if not graph.is_directed():
        edges = [(min(u, v), max(u, v), weight) for u, v, weight in edges]
    return _graph_config(edges, graph.is_directed())


def _from_matrix(matrix: list[list[float]]) -> dict[str, Any]:
    size = len(matrix)
    for row in matrix:
        if len(row) != size:
            raise ValueError(
                f"a topology matrix must be square, but has {size} rows and a row of length {len(row)}; "
                "pass an edge list as {'peers': n, 'edges': [...]}"
            )
    directed = any(matrix[i][j] != matrix[j][i] for i in range(size) for j in range(i))
    # Zeros on the diagonal are kept, because the runtime would fill in a missing self weight.
    edges = [
        (sender, receiver, weight)
        for receiver, row in enumerate(matrix)
        for sender, weight in enumerate(row if directed else row[: receiver + 1])
        if weight != 0 or sender == receiver
    ]
    return _graph_config(edges, directed)


def _graph_config(edges: list[tuple[int, int, Any]], directed: bool) -> dict[str, Any]:
    if all(weight in (None, 1) or (u == v and weight == 0) for u, v, weight in edges):
        edges = list({(u, v, None) for u, v, _ in edges if u != v})
    # Sorting makes the config identical on peers that inserted the edges in different orders.
    entries = sorted([u, v] if weight is None else [u, v, float(weight)] for u, v, weight in edges)
    return {"edges": entries, "directed": directed}
