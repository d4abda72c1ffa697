"""Converts networkx graphs and matrices to the keys of a topology file."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy

from .._core import PLACEMENT_KEYS, WEIGHT_RULES, graph_of_matrix, interpret_weights, name_key, parse_yaml
from .._core import Topology as NativeTopology
from .errors import ConfigError
from .validate import to_json, to_plain

# Each is (sender, receiver, weight).
_Edges = list[tuple[int, int, float | None]]


class _Matrix(NamedTuple):
    """A square matrix, without its zeros."""

    size: int
    entries: _Edges


def is_graph(value: Any) -> bool:
    """Whether ``value`` is a networkx graph."""
    networkx = sys.modules.get("networkx")
    return networkx is not None and isinstance(value, networkx.Graph)


def is_sparse(value: Any) -> bool:
    """Whether ``value`` is a sparse array of SciPy."""
    return hasattr(value, "tocoo")


def rounds_to_section(source: Any, weights: str | None) -> dict[str, Any]:
    """Converts a graph, a matrix, or a sequence of them. ``weights`` decides what their numbers mean."""
    rounds = _split_rounds(source)
    ranks = _assign_ranks(rounds[0]) if rounds else {}
    if not ranks:
        raise ConfigError("the topology is empty; it needs at least one peer")
    if any(_assign_ranks(item).keys() != ranks.keys() for item in rounds):
        raise ConfigError(
            "all rounds of a topology must have the same peers; add idle peers as isolated nodes"
        )
    graphs = [item for item in rounds if is_graph(item)]
    section: dict[str, Any] = {"peers": _list_peers(graphs, ranks) or len(ranks)}
    if weights is None and (weights := _rule_of_graphs(graphs)):
        section["weights"] = weights
    section["schedule"] = [_round_section(item, ranks, weights) for item in rounds]
    return section


def section_of(native: NativeTopology) -> dict[str, Any]:
    """Returns the keys of a topology file that describe ``native``."""
    return parse_yaml(native.to_yaml(), "topology")


def dump_section(section: Mapping[str, Any]) -> str:
    """Returns the keys of a topology file as JSON, in a fixed order."""
    return json.dumps(dict(section), default=to_json, sort_keys=True, ensure_ascii=False)


def _rule_of_graphs(graphs: list[Any]) -> str | None:
    """Returns the weight rule that networkx graphs have as their attribute ``weights``, if any."""
    attributes = [graph.graph.get("weights") for graph in graphs]
    rules = sorted({attribute for attribute in attributes if isinstance(attribute, str)})
    for rule in rules:
        if rule not in WEIGHT_RULES:
            raise ConfigError(
                f"the graph's attribute `weights` is {rule!r}, which is not a weight rule; use one of "
                f"{', '.join(WEIGHT_RULES)}, or remove the attribute"
            )
    if len(rules) > 1:
        raise ConfigError(
            f"the rounds differ in their attribute `weights`: {rules}; pass `weights` to choose"
        )
    return rules[0] if rules else None


def _round_section(item: Any, ranks: dict[Any, int], weights: str | None) -> dict[str, Any]:
    """Returns the entry of ``schedule`` for a graph or matrix."""
    rule = weights and str(weights)
    if is_graph(item):
        edges, directed = _graph_edges(item, ranks)
    else:
        edges, directed = graph_of_matrix(item.entries, item.size, rule)
    edges = interpret_weights(edges, directed, len(ranks), rule)
    # The parallel links of a multigraph are one edge.
    entries: list[list[float]] = [list(ends) for ends in {(u, v) for u, v, w in edges if w is None}]
    entries += [[u, v, w] for u, v, w in edges if w is not None]
    # Sorting makes the config identical on peers that inserted the edges in different orders.
    return {"edges": sorted(entries), "directed": directed}


def _list_peers(graphs: list[Any], ranks: dict[Any, int]) -> list[Any]:
    """Returns the list of peers that the nodes have in an imported file, if they are named or placed."""
    placements: dict[Any, dict[str, Any]] = {node: {} for node in sorted(ranks, key=ranks.__getitem__)}
    spellings: dict[Any, Any] = {}
    for graph in graphs:
        for node, attributes in graph.nodes(data=True):
            peer = _peer_of(node)
            spellings.setdefault(peer, node)
            for key in attributes.keys() & PLACEMENT_KEYS:
                value = to_plain(attributes[key])
                if placements[peer].setdefault(key, value) != value:
                    raise ConfigError(
                        f"two spellings or rounds differ in the `{key}` of node {node}; set it only once"
                    )
    if not any(isinstance(node, str) or placement for node, placement in placements.items()):
        return []
    # The text of another object may differ between processes.
    ids = [spellings[peer] if isinstance(peer, str) else ranks[peer] for peer in placements]
    nodes = [{"id": name, **placement} for name, placement in zip(ids, placements.values())]
    # The importer validates a whole graph, so it gets a path through the nodes.
    edges = [{"source": u, "target": v} for u, v in zip(ids, ids[1:])]
    peers = section_of(NativeTopology.from_node_link(dump_section({"nodes": nodes, "edges": edges})))["peers"]
    return peers if isinstance(peers, list) else []


def _split_rounds(source: Any) -> list[Any]:
    """Returns a networkx graph or a ``_Matrix`` for each round."""
    if is_graph(source):
        return [source]
    if isinstance(source, Sequence) and all(is_graph(item) or _to_array(item).ndim == 2 for item in source):
        return [round for item in source for round in _split_rounds(item)]
    array = _to_array(source)
    if array.ndim in (2, 3) and array.shape[-1] == array.shape[-2] and array.dtype.kind in "OU":
        _check_cells(array)
    if array.ndim not in (2, 3) or array.dtype.kind not in "biuf":
        raise TypeError(
            "topology must be a family name, file, dict, networkx graph, real matrix, or a sequence of "
            f"graphs or matrices, but got this {type(source).__name__}: {source!r:.80}"
        )
    if array.shape[-1] != array.shape[-2]:
        raise ConfigError(
            f"a topology matrix must be square, but has shape {array.shape}; pass an edge list as "
            "{'peers': n, 'edges': [...]}"
        )
    if array.ndim == 2:
        return [_to_matrix(array)]
    return [_to_matrix(array[round]) for round in range(array.shape[0])]


def _check_cells(array: Any) -> None:
    """Raises ``ConfigError`` for the first entry that is no number."""
    for (*_, row, column), cell in numpy.ndenumerate(array.astype(object)):
        weight = _to_weight(cell)
        if weight is None or not math.isfinite(weight):
            raise ConfigError(
                f"the entry W[{row}, {column}] is {cell!r:.80}, not a finite number; replace it"
            )


def _to_array(value: Any) -> Any:
    """Returns a NumPy array, or a sparse array of SciPy. Converts tensors without importing PyTorch."""
    if is_sparse(value):
        return value
    try:
        if hasattr(value, "to_dense"):
            value = value.to_dense().tolist()
        return numpy.asarray(to_plain(value))
    except ValueError:
        raise ConfigError("the rows of a topology matrix must have the same length") from None


def _to_matrix(array: Any) -> _Matrix:
    if is_sparse(array):
        sparse = array.tocoo(copy=True)
        sparse.sum_duplicates()
        rows, columns, values = sparse.row, sparse.col, sparse.data
    else:
        rows, columns = array.nonzero()
        values = array[rows, columns]
    entries = zip(columns.tolist(), rows.tolist(), values.astype(float).tolist(), strict=True)
    return _Matrix(array.shape[0], list(entries))


def _peer_of(node: Any) -> Any:
    """Returns the key of a node in the ranks, which is the same for all spellings of a name."""
    return name_key(node) if isinstance(node, str) else node


def _assign_ranks(item: Any) -> dict[Any, int]:
    """Uses node ids 0 to n - 1 as ranks, as topology files do. Other nodes are ranked in insertion order."""
    if not is_graph(item):
        return {rank: rank for rank in range(item.size)}
    nodes = list(dict.fromkeys(map(_peer_of, item)))
    if {str(node) for node in nodes} == {str(rank) for rank in range(len(nodes))}:
        return {node: int(node) for node in nodes}
    return {node: rank for rank, node in enumerate(nodes)}


def _graph_edges(graph: Any, ranks: dict[Any, int]) -> tuple[_Edges, bool]:
    """Returns ``(sender, receiver, weight)`` for each edge, and whether the edges are directed."""
    rank_of = {node: ranks[_peer_of(node)] for node in graph}
    edges = [(rank_of[u], rank_of[v], _to_weight(weight)) for u, v, weight in graph.edges(data="weight")]
    if not graph.is_directed():
        edges = [(min(u, v), max(u, v), weight) for u, v, weight in edges]
    return edges, graph.is_directed()


def _to_weight(attribute: Any) -> float | None:
    """An attribute that is not a number becomes NaN, which is an error unless a rule replaces it."""
    if attribute is None:
        return None
    try:
        return float(attribute)
    except (TypeError, ValueError):
        return math.nan
