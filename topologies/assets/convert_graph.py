"""Converts a file on standard input to JSON. Embedded in import_networkx.cc.

GML and GraphML become node-link data, and the matrices of a .npy file become edge lists.
"""

import io
import json
import re
import sys

FILE_FORMAT = sys.argv[1]

try:
    if FILE_FORMAT == ".npy":
        import numpy as np
    else:
        import networkx as nx
except ImportError:
    package = "numpy" if FILE_FORMAT == ".npy" else "networkx"
    sys.exit(f"reading {FILE_FORMAT} requires {package}; run `{sys.executable} -m pip install {package}`")


def read_gml(data: bytes) -> "nx.Graph":
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    # Published network maps often have parallel links without declaring a multigraph, and repeated labels.
    text = re.sub(r"(?m)^\s*graph\s*\[", r"\g<0> multigraph 1 ", text, count=1)
    graph = nx.parse_gml(text, label=None)
    labels = {node: str(label) for node, label in nx.get_node_attributes(graph, "label").items()}
    return nx.relabel_nodes(graph, labels) if len(set(labels.values())) == len(graph) else graph


def to_node_link(graph: "nx.Graph") -> dict:
    default = graph.graph.get("edge_default", {}).get("weight")
    rule = graph.graph.get("weights")
    return {
        "directed": graph.is_directed(),
        "multigraph": graph.is_multigraph(),
        "graph": {"name": graph.name, "weights": rule if isinstance(rule, str) else None},
        "nodes": [
            {"id": node} | {key: data[key] for key in ("host", "port", "gpu", "env", "slots") if key in data}
            for node, data in graph.nodes(data=True)
        ],
        "edges": [
            {"source": u, "target": v, "weight": w} for u, v, w in graph.edges(data="weight", default=default)
        ],
    }


def to_edge_lists(array: "np.ndarray") -> dict:
    if array.ndim not in (2, 3) or array.shape[-1] != array.shape[-2] or not array.size:
        raise ValueError(f"expected the shape (peers, peers) or (rounds, peers, peers), got {array.shape}")
    peers, rounds = array.shape[-1], []
    for matrix in array.astype(float, casting="same_kind").reshape(-1, peers, peers):
        directed = bool((matrix != matrix.T).any())
        # Zeros on the diagonal are kept, because the runtime would fill in a missing self weight.
        used = (matrix != 0) | np.eye(peers, dtype=bool)
        if not directed:
            used = np.tril(used)
        pairs = np.argwhere(used.T).tolist()
        edges = [[sender, receiver, float(matrix[receiver, sender])] for sender, receiver in pairs]
        rounds.append({"directed": directed, "edges": edges})
    return {"peers": peers, "rounds": rounds}


def convert(data: bytes) -> dict:
    if FILE_FORMAT == ".npy":
        return to_edge_lists(np.lib.format.read_array(io.BytesIO(data)))
    if FILE_FORMAT == "GML":
        return to_node_link(read_gml(data))
    return to_node_link(nx.read_graphml(io.BytesIO(data)))


def main() -> None:
    try:
        print(json.dumps(convert(sys.stdin.buffer.read()), allow_nan=False))
    except Exception as error:  # The parsers raise many unrelated exception types.
        sys.exit(f"invalid {FILE_FORMAT}: {error}")


if __name__ == "__main__":
    main()
