"""Repeated edges, spellings of names and rounding noise do not change a graph. networkx is the reference."""

import json
import unicodedata

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse

from gossamer import ConfigError, Topology

GRAPH = nx.lollipop_graph(3, 3)
ADJACENCY = nx.to_numpy_array(GRAPH)
DEGREES = ADJACENCY.sum(axis=1)
METROPOLIS = ADJACENCY / (1 + np.maximum.outer(DEGREES, DEGREES))
METROPOLIS += np.diag(1 - METROPOLIS.sum(axis=1))
DISTANCES = ADJACENCY * (100 + np.arange(36).reshape(6, 6))


def assert_weights(topology, expected, tolerance=1e-13):
    [actual] = topology.matrices()
    np.testing.assert_array_equal(actual != 0, expected != 0)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance)


def write(path, text):
    path.write_text(text, encoding="utf-8")
    return path


def graph_as(form, graph, directory):
    path = directory / f"graph.{form}"
    match form:
        case "networkx":
            return graph
        case "json":
            return write(path, json.dumps(nx.node_link_data(graph, edges="edges")))
        case "csv":
            return write(path, nx.to_pandas_edgelist(graph).to_csv(index=False))
    {"edges": nx.write_edgelist, "gml": nx.write_gml, "graphml": nx.write_graphml}[form](graph, path)
    return path


def matrix_as(form, matrix, directory):
    path = directory / f"matrix.{form}"
    match form:
        case "array":
            return matrix
        case "list":
            return matrix.tolist()
        case "sparse":
            return scipy.sparse.csc_array(matrix)
        case "csv":
            return write(path, pd.DataFrame(matrix).to_csv())
    np.save(path, matrix)
    return {"file": str(path)}


MATRIX_FORMS = ["array", "list", "sparse", "csv", pytest.param("npy", marks=pytest.mark.long)]
MARKUP_FORMS = [pytest.param(form, marks=pytest.mark.long) for form in ("gml", "graphml")]


@pytest.mark.parametrize("form", ["networkx", "json", "csv", "edges", *MARKUP_FORMS])
@pytest.mark.parametrize(
    ("attributes", "options"),
    [({}, {}), ({"weight": 1}, {}), ({"weight": 20.5}, {"weights": "metropolis"})],
    ids=["plain", "ones", "replaced"],
)
def test_repeated_edge_counts_once(tmp_path, form, attributes, options):
    graph = nx.MultiGraph()
    graph.add_edges_from([*GRAPH.edges, (3, 4), (1, 0)], **attributes)
    assert_weights(Topology(graph_as(form, graph, tmp_path), **options), METROPOLIS)


def test_repeated_edge_keeps_its_direction(tmp_path):
    edges = [[0, 1], [1, 0], [1, 2], [0, 1], [2, 0]]
    path = write(tmp_path / "g.edges", "".join(f"{u} {v}\n" for u, v in edges))
    for source in path, {"peers": 3, "edges": edges}:
        assert_weights(Topology(source, directed=True), Topology(nx.DiGraph(edges)).matrices()[0])


def test_repeated_mixing_weight_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"g\.edges:5:1: edge \[1, 2, 0\.25\] duplicates"):
        Topology(write(tmp_path / "g.edges", "0 1\n0 1\n1 2 0.25\n2 0\n1 2 0.25\n"))


@pytest.mark.parametrize("rule", ["metropolis", "uniform", "max-degree", "lazy", "best-constant"])
def test_replaced_weights_need_not_be_symmetric(tmp_path, rule):
    rows = "".join(f"{u} {v} {DISTANCES[u, v]}\n" for u, v in np.argwhere(DISTANCES))
    [expected] = Topology(GRAPH, weights=rule).matrices()
    for source in write(tmp_path / "g.edges", rows), DISTANCES, matrix_as("csv", DISTANCES, tmp_path):
        assert_weights(Topology(source, weights=rule), expected)


def test_matrix_with_a_one_way_edge_stays_directed():
    with pytest.raises(ConfigError, match="require an undirected graph"):
        Topology(DISTANCES + np.eye(6, k=5), weights="metropolis")


CITY = "Zürich"
DECOMPOSED = unicodedata.normalize("NFD", CITY)
SPELLINGS = [DECOMPOSED, f" {CITY} ", f"{CITY}\xa0", f"\u3000{DECOMPOSED}\u200b"]
NAMES = [CITY, "Bern", "Basel"]
TRIANGLE = np.full((3, 3), 1 / 3)


def assert_triangle(topology):
    assert_weights(topology, TRIANGLE)
    assert [peer["name"] for peer in topology.to_config()["peers"]] == NAMES


@pytest.mark.parametrize("form", ["networkx", "json", "csv", *MARKUP_FORMS])
@pytest.mark.parametrize("spelling", SPELLINGS, ids=ascii)
def test_spellings_of_a_node_are_one_peer(tmp_path, form, spelling):
    graph = nx.path_graph([spelling, "Bern", "Basel", CITY])
    graph.add_edge(CITY, "Bern")
    assert_triangle(Topology(graph_as(form, graph, tmp_path)))


@pytest.mark.parametrize("spelling", SPELLINGS, ids=ascii)
def test_spellings_in_a_topology_file_and_a_matrix(tmp_path, spelling):
    edges = [[CITY, "Bern"], ["Bern", "Basel"], ["Basel", spelling]]
    for first in spelling, {"name": spelling}:
        assert_triangle(Topology({"peers": [first, "Bern", "Basel"], "edges": edges}))
        with pytest.raises(ConfigError, match=f"two peers are named {CITY}"):
            Topology({"peers": [first, CITY], "family": "ring"})
    table = pd.DataFrame(TRIANGLE, [spelling, "Bern", "Basel"], NAMES)
    assert_triangle(Topology(write(tmp_path / "w.csv", table.to_csv())))


@pytest.mark.parametrize("form", ["networkx", "json"])
def test_spellings_share_their_attributes(tmp_path, form):
    graph = nx.path_graph([CITY, "Bern", DECOMPOSED])
    graph.nodes[CITY].update(host="n1")
    graph.nodes[DECOMPOSED].update(port=7001)
    peers = Topology(graph_as(form, graph, tmp_path)).to_config()["peers"]
    assert peers == [{"name": CITY, "host": "n1", "port": 7001}, {"name": "Bern"}]
    graph.nodes[DECOMPOSED].update(host="n2")
    with pytest.raises(ConfigError, match=r"spellings.* differ in .*`host`"):
        Topology(graph_as(form, graph, tmp_path))


@pytest.mark.parametrize("form", ["networkx", "json", "csv"])
def test_compatible_forms_are_one_peer_with_the_first_spelling(tmp_path, form):
    name = "She\N{LATIN SMALL LIGATURE FFI}eld №1"
    other = unicodedata.normalize("NFKC", name)
    topology = Topology(graph_as(form, nx.path_graph([name, "Bern", "Basel", other]), tmp_path))
    assert_weights(topology, TRIANGLE)
    assert topology.to_config()["peers"][0] == {"name": name}
    assert_weights(Topology({"peers": [name, "Bern"], "edges": [[other, "Bern"]]}), np.full((2, 2), 0.5))


def test_names_that_look_different_stay_apart():
    assert Topology(nx.path_graph(["Zurich", CITY, "zürich", "Zü rich"])).peers == 4


def test_network_file_knows_the_spellings():
    network = {"peers": NAMES, "compute": "10 ms", "stragglers": [{"peer": DECOMPOSED, "factor": 3}]}
    assert Topology("ring", 3).round_time(network, 0) == pytest.approx(0.03, rel=0.1)


def with_noise(matrix, dtype):
    values, vectors = np.linalg.eigh(matrix.astype(dtype))
    noisy = vectors * values @ vectors.T
    assert np.count_nonzero(noisy) > np.count_nonzero(matrix)
    return noisy


@pytest.mark.parametrize("form", MATRIX_FORMS)
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_noise_is_no_edge(tmp_path, form, dtype):
    source = matrix_as(form, with_noise(METROPOLIS, dtype), tmp_path)
    for options in {}, {"weights": "explicit"}:
        assert_weights(Topology(source, **options), METROPOLIS, 10 * np.finfo(dtype).eps)


def test_noise_in_an_adjacency_matrix():
    assert_weights(Topology(np.where(ADJACENCY, 1, 1e-17)), METROPOLIS)


@pytest.mark.parametrize("unit", [1e-9, 1, 1e9])
def test_noise_under_a_rule_is_relative(unit):
    assert_weights(Topology(unit * with_noise(METROPOLIS, np.float64), weights="metropolis"), METROPOLIS)
    with pytest.raises(ConfigError, match="could be an edge or rounding noise"):
        Topology(unit * with_noise(METROPOLIS, np.float32), weights="metropolis")


def test_many_negligible_weights_leave_a_stochastic_matrix():
    ring = Topology("ring", 200).matrices()[0]
    topology = Topology(ring * (1 - 1e-4) + 1e-4 / 200)
    assert_weights(topology, ring, 1e-4)
    assert topology.check()["row_stochastic"] and topology.check()["column_stochastic"]


@pytest.mark.parametrize("form", ["networkx", "json", "csv", "edges"])
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_noise_is_no_edge_of_a_graph(tmp_path, form, dtype):
    source = graph_as(form, nx.from_numpy_array(with_noise(METROPOLIS, dtype)), tmp_path)
    for options in {}, {"weights": "explicit"}:
        assert_weights(Topology(source, **options), METROPOLIS, 10 * np.finfo(dtype).eps)


def test_noise_in_a_graph_without_mixing_weights():
    assert_weights(Topology(nx.from_numpy_array(np.where(ADJACENCY, 1, 1e-17))), METROPOLIS)
    graph = nx.from_numpy_array(1e9 * with_noise(METROPOLIS, np.float64))
    graph.edges[0, 1]["weight"], graph.edges[1, 2]["weight"] = 0, np.inf
    assert_weights(Topology(graph, weights="metropolis"), METROPOLIS)
    with pytest.raises(ConfigError, match="could be an edge or rounding noise"):
        Topology(nx.from_numpy_array(with_noise(METROPOLIS, np.float32)), weights="metropolis")


@pytest.mark.parametrize("kind", [nx.Graph, nx.DiGraph])
def test_many_negligible_weights_leave_a_stochastic_graph(kind):
    ring = Topology("ring", 200).matrices()[0]
    topology = Topology(nx.from_numpy_array(ring * (1 - 1e-4) + 1e-4 / 200, create_using=kind))
    assert_weights(topology, ring, 1e-4)
    assert topology.check()["row_stochastic"] and topology.check()["column_stochastic"]


def test_small_weight_stays():
    weights = np.array([[1 - 1e-6, 1e-6], [1e-6, 1 - 1e-6]])
    assert_weights(Topology(weights), weights)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("0,5;0,25;0,25\n0,25;0,5;0,25\n0,25;0,25;0,5\n", "'0,5' has a decimal comma"),
        ("0,5 0,25 0,25\n0,25 0,5 0,25\n0,25 0,25 0,5\n", "decimal commas"),
        ("50%,25%,25%\n25%,50%,25%\n25%,25%,50%\n", "'50%' is not a finite number"),
        (",1,1\n1,,1\n1,1,\n", "the cell is empty"),
        ("-,10,20\n10,-,30\n20,30,-\n", "'-' is not a finite number"),
        (",1,1\n1,0,1\n1,1,0\n", "line 1, column 1: the cell is empty"),
        ("#N/A,0.2,0.3\n0.2,0.5,0.3\n0.3,0.3,0.4\n", "line 1, column 1: '#N/A' is not a finite number"),
        ("1/3,1/3,1/3\n0.5,0.5,0\n0.2,0,0.8\n", "line 1, column 1: '1/3' is not a finite number"),
    ],
    ids=range(8),
)
def test_cell_of_a_table_that_is_no_number(tmp_path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        Topology(write(tmp_path / "w.csv", text), weights="metropolis")


@pytest.mark.parametrize("cell", [np.nan, np.inf, None, "50%"])
def test_cell_of_an_array_that_is_no_number(cell):
    for options in {}, {"weights": "metropolis"}:
        with pytest.raises(ConfigError, match=rf"W\[1, 0\] is '?{cell}'?, not a finite number"):
            Topology([[0.5, 0.5], [cell, 0.5]], **options)
