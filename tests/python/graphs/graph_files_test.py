"""Reads matrices, edge lists and graphs in the forms in which other programs save them."""

import csv
import json
import tracemalloc

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch

import gossamer
from gossamer import ConfigError, Topology
from gossamer._runtime.topology import size_of

# Doubly stochastic, but not symmetric, so that a transposed or reordered matrix differs.
W = np.array([[0.5, 0.3, 0.2, 0], [0, 0.4, 0.35, 0.25], [0.25, 0, 0.45, 0.3], [0.25, 0.3, 0, 0.45]])
NAMES = ["east", "New York, NY", 'the "north"', "Köln"]
EDGES = pd.DataFrame({"source": [0, 1, 2, 1], "target": [1, 2, 3, 3], "weight": [0.1, 0.2, 0.3, 0.4]})


def assert_close(actual, expected, tolerance=1e-13):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance)


def load(tmp_path, name, contents, **options):
    (tmp_path / name).write_bytes(contents if isinstance(contents, bytes) else contents.encode())
    return Topology(tmp_path / name, **options)


def formatted(matrix, cell, separator, end="\n"):
    return "".join(separator.join(cell.format(value) for value in row) + end for row in matrix)


def with_self_weights(graph, nodes):
    weights = nx.to_numpy_array(graph, nodes).T
    return weights + np.diag(1 - weights.sum(axis=1))


R_FRAME = pd.DataFrame(W, list("1234"), ["V1", "V2", "V3", "V4"])
MATRIX_TEXTS = {
    "savetxt": formatted(W, "{:.18e}", " "),
    "savetxt-header": "# a b c d\n" + formatted(W, "{:.18e}", " ") + "# footer\n",
    "pandas": pd.DataFrame(W).to_csv(),
    "pandas-tabs": pd.DataFrame(W).to_csv(sep="\t"),
    "pandas-spaces": pd.DataFrame(W).to_csv(sep=" "),
    "pandas-no-index": pd.DataFrame(W).to_csv(index=False),
    "pandas-no-header": pd.DataFrame(W).to_csv(header=False),
    "pandas-named-index": pd.DataFrame(W).to_csv(index_label="peer"),
    "pandas-quoted": pd.DataFrame(W).to_csv(quoting=csv.QUOTE_ALL),
    "pandas-printed": pd.DataFrame(W).to_string(),
    "r-csv": R_FRAME.to_csv(quoting=csv.QUOTE_NONNUMERIC),
    "r-table": R_FRAME.to_csv(sep=" ", index_label=False, quoting=csv.QUOTE_NONNUMERIC),
    "matlab-ascii": formatted(W, "{:16.7e}", ""),
    "matlab-tabs": formatted(W, "{:16.7e}", "\t", "\t\n"),
    "matlab-table": "Var1,Var2,Var3,Var4\n" + formatted(W, "{:g}", ","),
    "excel": "\ufeff" + formatted(W, "{:g}", ",", ",\r\n") + ",,,,\r\n,,,,\r\n",
    "excel-semicolons": formatted(W, "{:g}", ";", "\r\n"),
    "excel-mac": formatted(W, "{:g}", ",", "\r"),
    "typed": "\n" + formatted(W, "{:g}", ",  ", " \n\n"),
}


@pytest.mark.parametrize("form", MATRIX_TEXTS)
def test_matrix_as_text(tmp_path, form):
    assert load(tmp_path, "w.txt", MATRIX_TEXTS[form]) == Topology(W)


@pytest.mark.parametrize("labels", [NAMES, [2, 0, 3, 1], [40, 10, 30, 20]])
@pytest.mark.parametrize("index_label", [None, False, "node"])
def test_labels_of_a_matrix_are_node_ids(tmp_path, labels, index_label):
    topology = load(tmp_path, "w.csv", pd.DataFrame(W, labels, labels).to_csv(index_label=index_label))
    order = np.argsort(labels) if 0 in labels else range(4)
    assert_close(topology.matrices()[0], W[np.ix_(order, order)])
    if labels == NAMES:
        assert [peer["name"] for peer in topology.to_config()["peers"]] == NAMES


def test_adjacency_matrix_of_booleans(tmp_path):
    graph = nx.lollipop_graph(3, 2)
    assert load(tmp_path, "a.csv", nx.to_pandas_adjacency(graph, dtype=bool).to_csv()) == Topology(graph)


@pytest.mark.parametrize("source", [("ring", 5), ("complete", 7), ("static-exponential", 6)], ids=str)
def test_five_digits_give_an_exact_matrix(tmp_path, source):
    [expected] = Topology(*source).matrices()
    [actual] = load(tmp_path, "w.csv", formatted(expected, "{:.5g}", ",")).matrices()
    assert_close(actual, expected, 5e-5)
    assert_close([actual.sum(axis=0), actual.sum(axis=1)], 1)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (formatted(W, "{:g}", ";").replace(".", ","), "line 1, column 1: '0,5' has a decimal comma"),
        (formatted(W, "{:g}", ",").replace("0.4,", ","), "line 2, column 2: the cell is empty"),
        (formatted(W, "{:g}", ",").replace("0.5,", "#N/A,"), "line 1, column 1: '#N/A'"),
        (formatted(W, "{:g}", ",").replace("0.2,", "nan,"), "line 1, column 3: 'nan'"),
        (formatted(W[:3], "{:g}", ","), "must be square"),
        (formatted(W * 0.999, "{:g}", ","), "not stochastic"),
        ("My weights,,,\n" + formatted(W, "{:g}", ","), "remove any title"),
        (pd.DataFrame(W).iloc[::-1].to_csv(), "the same labels, in the same order"),
        (pd.DataFrame(W).iloc[:, ::-1].to_csv(), "the same labels, in the same order"),
        (EDGES.to_csv(index=False, header=False), "header source,target"),
        ('"0.5,0.5\n0.5,0.5\n', "unbalanced"),
        ("", "no rows"),
    ],
    ids=range(12),
)
def test_invalid_matrix_names_the_cause(tmp_path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        load(tmp_path, "w.csv", text)


EDGE_TEXTS = {
    "pandas": EDGES.to_csv(),
    "pandas-no-index": EDGES.to_csv(index=False),
    "pandas-tabs": EDGES.to_csv(sep="\t"),
    "pandas-floats": EDGES.astype(float).to_csv(index=False),
    "other-columns": EDGES.assign(note="a, b\nc").iloc[:, ::-1].to_csv(),
    "gephi": EDGES.rename(columns=str.title).to_csv(index=False, sep=";"),
    "r": EDGES.set_axis(["from", "to", "weight"], axis=1).to_csv(
        sep=" ", index_label=False, quoting=csv.QUOTE_NONNUMERIC
    ),
    "excel": "\ufeff" + EDGES.to_csv(index=False, lineterminator=",\r\n") + ",,,\r\n",
}


@pytest.mark.parametrize("name", ["g.edges", "g.CSV"])
@pytest.mark.parametrize("form", EDGE_TEXTS)
def test_edge_list_with_header(tmp_path, form, name):
    expected = with_self_weights(nx.from_pandas_edgelist(EDGES, edge_attr="weight"), range(4))
    assert_close(load(tmp_path, name, EDGE_TEXTS[form]).matrices(), [expected])


@pytest.mark.parametrize("rows", [slice(None), slice(1, None, 2)], ids=["all", "filtered"])
def test_row_index_without_header_is_ambiguous(tmp_path, rows):
    frame = nx.to_pandas_edgelist(nx.complete_graph(6))[rows]
    text = frame.to_csv(sep=" ", header=False)
    with pytest.raises(ConfigError, match="could be a row index; add a header"):
        load(tmp_path, "g.edges", text, weights="metropolis")
    assert load(tmp_path, "g.edges", "index source target\n" + text) == Topology(
        nx.from_pandas_edgelist(frame)
    )


@pytest.mark.parametrize(("header", "weight"), [("", 1), ("", 0.25), ("source target weight\n", 7)])
def test_weighted_path_has_no_row_index(tmp_path, header, weight):
    text = header + "".join(f"{rank} {rank + 1} {weight}\n" for rank in range(4))
    assert load(tmp_path, "g.edges", text, weights="lazy") == Topology(nx.path_graph(5), weights="lazy")


def test_edge_list_from_savetxt(tmp_path):
    np.savetxt(tmp_path / "g.edges", EDGES, header="source target weight")
    assert Topology(tmp_path / "g.edges") == load(tmp_path, "g.csv", EDGES.to_csv())


@pytest.mark.parametrize("separator", ",; \t")
def test_edge_list_with_quoted_names(tmp_path, separator):
    graph = nx.cycle_graph(NAMES)
    text = nx.to_pandas_edgelist(graph).to_csv(index=False, sep=separator)
    assert {peer["name"] for peer in load(tmp_path, "g.csv", text).to_config()["peers"]} == set(NAMES)


@pytest.mark.parametrize("delimiter", " ,\t")
def test_directed_edge_list(tmp_path, delimiter):
    graph = nx.DiGraph()
    graph.add_weighted_edges_from([(0, 1, 0.1), (1, 0, 0.2), (1, 2, 0.3), (2, 0, 0.4)], note="a; b")
    nx.write_edgelist(graph, path := tmp_path / "g.edges", delimiter=delimiter)
    (tmp_path / "g.yaml").write_text("file: g.edges\ndirected: true\n")
    for topology in Topology(path, directed=True), Topology(tmp_path / "g.yaml"):
        assert_close(topology.matrices(), [with_self_weights(graph, range(3))])
    with pytest.raises(ConfigError, match="set `directed: true`"):
        Topology(path)


@pytest.mark.parametrize(
    ("name", "text"),
    [("w.csv", "0.5,0.5\n0.5,0.5\n"), ("g.json", "{}"), ("g.yaml", "{peers: 3, family: ring}")],
)
def test_only_edge_lists_take_a_direction(tmp_path, name, text):
    with pytest.raises(ConfigError, match="`directed` applies only to edge lists"):
        load(tmp_path, name, text, directed=True)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("u,v\na,b\nb,c\n", "looks like a header; call the columns source and target"),
        ("u,v\n0,1\n1,2\n", "headers source and target"),
        ("u,v,w\n0,1,0.5\n", "call the columns source, target and weight"),
        ("0;1;0,5\n", "decimal comma"),
        ("0 1.5\n", "not a valid rank"),
        ("source,target\n0,1\n1\n", "expected a source, a target"),
        ("source,target\n0,1\n1,2,3\n", "no more cells than the header"),
        ("source,target\n", "no nodes"),
        ("source,target,weights\n0,1,0.5\n", "call it weight"),
        ("source,target,w\n0,1,0.5\n", "call it weight"),
        ("Source,Target,Type\n0,1,Directed\n", "set `directed: true`"),
    ],
)
def test_invalid_edge_list_names_the_cause(tmp_path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        load(tmp_path, "g.edges", text)


PATH = nx.path_graph(["a", "b", "c"])
TEXTS = {
    "yaml": "peers: [a, b, c]\nedges:\n  - [a, b]\n  - [b, c]\n",
    "json": json.dumps(nx.node_link_data(PATH, edges="edges"), indent=1),
    "edges": "a b\nb c\n",
    "csv": nx.to_pandas_adjacency(PATH).to_csv(),
    "gml": "\n".join(nx.generate_gml(PATH)),
    "graphml": "\n".join(nx.generate_graphml(PATH)),
}


@pytest.mark.long_except("yaml", "json", "edges", "csv")
@pytest.mark.parametrize("suffix", TEXTS)
def test_byte_order_mark_and_line_ends(tmp_path, suffix):
    for line_end in "\r\n", "\r":
        text = TEXTS[suffix].replace("\n", line_end)
        assert load(tmp_path, f"g.{suffix}", text.encode("utf-8-sig")) == Topology(PATH)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("suffix", TEXTS)
def test_other_encodings_get_one_message(tmp_path, suffix, encoding):
    with pytest.raises(
        ConfigError, match=rf"g\.{suffix}: not a text file in UTF-8.*UTF-16.*save it as UTF-8"
    ):
        load(tmp_path, f"g.{suffix}", TEXTS[suffix].replace("b", "ö").encode(encoding))


@pytest.mark.long_except("json")
@pytest.mark.parametrize("suffix", ["json", "gml", "graphml"])
def test_all_formats_keep_the_attributes_of_nodes(tmp_path, suffix):
    graph = nx.path_graph(["a", "b"])
    graph.nodes["a"].update(host="n1", port=7001, gpu=1, share=2.5, colour="red")
    graph.nodes["b"].update(host="n2", share=1.5)
    generate = {"gml": nx.generate_gml, "graphml": nx.generate_graphml}.get(suffix)
    text = "\n".join(generate(graph)) if generate else json.dumps(nx.node_link_data(graph, edges="edges"))
    for topology in load(tmp_path, f"g.{suffix}", text), Topology(graph):
        assert topology.to_config()["peers"] == [
            {"name": "a", "host": "n1", "port": 7001, "gpu": [1], "share": 2.5},
            {"name": "b", "host": "n2", "share": 1.5},
        ]


@pytest.mark.long
def test_graphml_defaults_apply_to_nodes(tmp_path):
    graph = nx.path_graph(2)
    graph.graph["node_default"] = {"host": "n1"}
    graph.nodes[1]["host"] = "n2"
    peers = load(tmp_path, "g.graphml", "\n".join(nx.generate_graphml(graph))).to_config()["peers"]
    assert [peer["host"] for peer in peers] == ["n1", "n2"]


@pytest.mark.parametrize("suffix", ["yaml", "json", "gml", "graphml"])
def test_oversized_file_is_refused(tmp_path, suffix):
    with (tmp_path / f"g.{suffix}").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(ConfigError, match="limit"):
        Topology(tmp_path / f"g.{suffix}")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "line", "count"),
    [("g.edges", "0 1\n", 5_000_001), ("w.csv", "1," * 2300 + "\n", 2300), ("w.csv", ",", 10_000_001)],
    ids=["edges", "entries", "columns"],
)
def test_oversized_table_is_refused(tmp_path, name, line, count):
    with pytest.raises(ConfigError, match="exceeds the limit"):
        load(tmp_path, name, line * count)


def test_slots_count_as_peers():
    section = {"peers": [{"name": "a"}, {"name": "b", "slots": 3}], "family": "ring"}
    assert Topology(section, 4).peers == size_of(section) == 4


@pytest.mark.parametrize("family", ["ring", "complete", "random-regular"])
def test_oversized_family_is_refused(family):
    with pytest.raises(gossamer.Error, match=r"too large to analyse|exceed the limit"):
        Topology(family, 2_000_000_000).check()


@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("random-regular", {"degree": 1000}),
        ("erdos-renyi", {"probability": 0.5}),
        ("small-world", {"nearest": 1000}),
        ("geometric", {"radius": 0.5}),
        ("equistatic", {"offsets": 1000}),
    ],
)
def test_oversized_random_graph_is_not_drawn(family, options):
    with pytest.raises(ConfigError, match="edges exceed the limit"):
        Topology(family, 100_000, **options)


def test_oversized_schedule_is_not_analysed():
    schedule = [{"family": family, "rounds": 1_000_000} for family in ("ring", "star")]
    with pytest.raises(gossamer.Error, match="limit of 100000"):
        Topology({"peers": 4, "schedule": schedule}).check()


class TestNeighbours:
    @pytest.mark.parametrize(
        "graph", [nx.star_graph(4), nx.cycle_graph(4, nx.DiGraph)], ids=["star", "directed"]
    )
    def test_dict_is_a_graph(self, tmp_path, graph):
        lists = nx.to_dict_of_lists(graph)
        arrays = {np.int64(rank): np.array(lists[rank]) for rank in reversed(lists)}
        assert Topology(lists) == Topology(arrays) == load(tmp_path, "g.yaml", str(lists)) == Topology(graph)

    def test_accepts_other_keys(self):
        expected = Topology(nx.star_graph(2), weights="lazy")
        assert Topology({0: {1, 2}, 1: [], 2: [], "weights": "lazy"}, directed=False) == expected

    def test_run_uses_it(self):
        lists = {0: [1, 2, 3], 1: [0], 2: [0], 3: [0]}

        def neighbours():
            with gossamer.join(torch.nn.Linear(1, 1), algorithm="d-psgd") as gossip:
                return sorted(gossip.neighbours(0).send_to)

        results = gossamer.simulate(neighbours, topology=lists)
        assert list(results.values) == list(lists.values())
        assert results.runs.topology[0].startswith("graph(3 edges")

    @pytest.mark.parametrize(
        ("lists", "cause"),
        [
            ({1: [2], 2: [1]}, "must be the ranks 0 to 1"),
            ({0: [1], 1: [2]}, "0.*1"),
            ({0: [1], 1: [0], "b": [0]}, "unknown key"),
            ({0: [1], 1: [0], "family": "ring"}, "lists of neighbours"),
            ({0: {1: 0.5}, 1: {0: 0.5}}, "list"),
        ],
    )
    def test_invalid_dict_is_refused(self, lists, cause):
        with pytest.raises(ConfigError, match=cause):
            Topology(lists)


@pytest.mark.parametrize(
    "nest", [lambda graph: graph, lambda graph: {"graph": graph}], ids=["flat", "nested"]
)
def test_label_counts_the_edges_of_a_graph_without_size(nest):
    assert str(Topology(nest({"edges": [[0, 1], [1, 2], [2, 3]]}))).startswith("graph(3 edges")


@pytest.mark.parametrize("kind", ["coo", "csr", "csc", "dok", "lil", "dia"])
def test_sparse_matrix_equals_dense(kind):
    for matrix in W, (W + W.T) / 2, nx.to_numpy_array(PATH):
        sparse = scipy.sparse.coo_array(matrix).asformat(kind)
        assert Topology(sparse) == Topology(matrix)
        assert Topology([sparse, matrix]) == Topology([matrix, matrix])


def test_sparse_matrix_sums_duplicates_and_is_not_changed():
    sparse = scipy.sparse.coo_matrix(([0.5, 0.25, 0.25, 0.5, 0.5], ([0, 0, 0, 1, 1], [0, 1, 1, 0, 1])))
    assert_close(Topology(sparse).matrices(), 0.5)
    assert sparse.nnz == 5


def test_sparse_matrix_stays_sparse():
    peers = 4000
    path = scipy.sparse.eye_array(peers, k=1) + scipy.sparse.eye_array(peers, k=-1)
    tracemalloc.start()
    try:
        assert Topology(path).peers == peers
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < peers * peers  # less than even a matrix of booleans
