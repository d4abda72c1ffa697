"""Converts a file on standard input to JSON. Embedded in import_networkx.cc.

GML and GraphML become node-link data, and the matrices of a .npy file become lists of their entries.
The arguments are the format, the attributes that nodes keep as JSON, and the largest number of edges.
"""

import io
import json
import re
import sys

FILE_FORMAT = sys.argv[1]
NODE_KEYS = json.loads(sys.argv[2])
EDGES_MAX = int(sys.argv[3])

try:
    if FILE_FORMAT == ".npy":
        import numpy as np
    else:
        import networkx as nx
except ImportError:
    package = "numpy" if FILE_FORMAT == ".npy" else "networkx"
    sys.exit(f"reading {FILE_FORMAT} requires {package}; run `{sys.executable} -m pip install {package}`")


def read_gml(text: str) -> "nx.Graph":
    # Published network maps often have parallel links without declaring a multigraph, and repeated labels.
    text = re.sub(r"(?m)^\s*graph\s*\[", r"\g<0> multigraph 1 ", text, count=1)
    graph = nx.parse_gml(text, label=None)
    labels = {node: str(label) for node, label in nx.get_node_attributes(graph, "label").items()}
    return nx.relabel_nodes(graph, labels) if len(set(labels.values())) == len(graph) else graph


def to_node_link(graph: "nx.Graph") -> dict:
    default = graph.graph.get("edge_default", {}).get("weight")
    node_default = graph.graph.get("node_default", {})
    rule = graph.graph.get("weights")
    return {
        "directed": graph.is_directed(),
        "multigraph": graph.is_multigraph(),
        "graph": {"name": graph.name, "weights": rule if isinstance(rule, str) else None},
        "nodes": [
            {"id": node} | {key: value for key, value in (node_default | data).items() if key in NODE_KEYS}
            for node, data in graph.nodes(data=True)
        ],
        "edges": [
            {"source": u, "target": v, "weight": w} for u, v, w in graph.edges(data="weight", default=default)
        ],
    }


def to_entries(array: "np.ndarray") -> dict:
    if array.ndim not in (2, 3) or array.shape[-1] != array.shape[-2] or not array.size:
        raise ValueError(f"expected the shape (peers, peers) or (rounds, peers, peers), got {array.shape}")
    peers, rounds = array.shape[-1], []
    if max(np.count_nonzero(array), array.size // peers) > EDGES_MAX:
        raise ValueError(
            f"the graph exceeds the limit of {EDGES_MAX} edges; use a sparser graph, or a family"
        )
    for matrix in array.reshape(-1, peers, peers):
        receivers, senders = matrix.nonzero()
        weights = matrix[receivers, senders].astype(float, casting="same_kind")
        if not np.isfinite(weights).all():
            i, j = np.argwhere(~np.isfinite(matrix))[0]
            raise ValueError(f"the entry W[{i}, {j}] is {matrix[i, j]}, not a finite number; replace it")
        rounds.append(list(zip(senders.tolist(), receivers.tolist(), weights.tolist(), strict=True)))
    return {"peers": peers, "rounds": rounds}


def convert(data: bytes) -> dict:
    if FILE_FORMAT == ".npy":
        return to_entries(np.lib.format.read_array(io.BytesIO(data)))
    if FILE_FORMAT == "GML":
        return to_node_link(read_gml(data.decode()))
    return to_node_link(nx.parse_graphml(data.decode()))


def main() -> None:
    try:
        print(json.dumps(convert(sys.stdin.buffer.read()), allow_nan=False))
    except Exception as error:  # The parsers raise many unrelated exception types.
        sys.exit(f"invalid {FILE_FORMAT}: {error}")


if __name__ == "__main__":
    main()
