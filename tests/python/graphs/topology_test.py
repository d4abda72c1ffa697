"""Imports graphs and matrices, and compares the runtime's mixing matrices with NumPy references."""

import json
import os
import pickle
import subprocess

import networkx as nx
import numpy as np
import pytest
from launching import launch

import gossamer
from gossamer import Topology
from gossamer._runtime.topology import to_config

WRITERS = {
    "edges": nx.write_edgelist,
    "gml": nx.write_gml,
    "graphml": nx.write_graphml,
    "json": lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph, edges="edges"))),
}
# Column stochastic but not row stochastic, with one self weight of zero.
PUSH_SUM = np.array([[0, 1 / 3, 0.1], [0.7, 1 / 3, 0], [0.3, 1 / 3, 0.9]])


def cli(*args, status=0, **env):
    command = [os.environ["COMMAND_UNDER_TEST"], "topology", *args]
    result = subprocess.run(command, capture_output=True, text=True, env=os.environ | env)
    assert result.returncode == status, result.stderr
    return result.stdout + result.stderr


def load(path):
    """Returns the mixing matrices of a topology file, with shape (rounds, peers, peers)."""
    return Topology(path).matrices()


def write(topology, directory, suffix="yaml"):
    path = directory / f"graph.{suffix}"
    if suffix == "yaml":
        path.write_text(json.dumps(to_config(topology)))
    else:
        WRITERS[suffix](topology, path)
    return path


def metropolis(graph, nodes=None):
    adjacency = nx.to_numpy_array(graph, nodes, weight=None)
    degree = adjacency.sum(axis=1)
    weights = adjacency / (1 + np.maximum.outer(degree, degree))
    return weights + np.diag(1 - weights.sum(axis=1))


def assert_close(actual, expected, tolerance=1e-13):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance)


@pytest.mark.parametrize("suffix", ["yaml", *WRITERS])
class TestGraph:
    @pytest.mark.long_except("yaml")
    def test_ignores_other_attributes(self, tmp_path, suffix):
        graph = nx.Graph()
        graph.add_edges_from(
            [(2, 0), (2, 3), (2, 1), (1, 3)], km=170.5, colour="#f00", note="a, 'weight': 3 }"
        )
        assert_close(load(write(graph, tmp_path, suffix))[0], metropolis(graph, range(4)))

    @pytest.mark.long_except("names0-yaml")
    @pytest.mark.parametrize("names", [["Köln", "O'Hare", "Bonn"], [(0, 1), (0, 0), (1, 0)]])
    def test_named_nodes(self, tmp_path, suffix, names):
        graph = nx.star_graph(names)
        assert_close(load(write(graph, tmp_path, suffix))[0], metropolis(graph))

    def test_unit_weights_mean_adjacency(self, tmp_path, suffix):
        graph = nx.from_numpy_array(nx.to_numpy_array(nx.path_graph(4)))
        assert_close(load(write(graph, tmp_path, suffix))[0], metropolis(graph))

    def test_float32_weights_with_self_loops(self, tmp_path, suffix):
        expected = metropolis(nx.lollipop_graph(3, 2)) / 3 + np.eye(5) * 2 / 3
        [actual] = load(write(nx.from_numpy_array(expected.astype("float32")), tmp_path, suffix))
        assert_close(actual, expected, 1e-7)
        assert_close(actual.sum(axis=0), 1)
        assert (actual == actual.T).all()

    @pytest.mark.long_except("yaml")
    def test_rejects_distances_as_weights(self, tmp_path, suffix):
        path = write(nx.Graph([(0, 1, {"weight": 170.5})]), tmp_path, suffix)
        assert "more than 1" in cli("check", path, status=2)


@pytest.mark.quick
@pytest.mark.parametrize("suffix", ["yaml", "gml", "graphml", "json"])
def test_edges_point_from_sender_to_receiver(tmp_path, suffix):
    graph = nx.cycle_graph(3, nx.DiGraph)
    assert_close(load(write(graph, tmp_path, suffix))[0, 1], [0.5, 0.5, 0])


@pytest.mark.long_except("npy")
@pytest.mark.parametrize("suffix", [*WRITERS, "npy", "graph"])
def test_weight_rule_applies_before_the_graph_is_validated(tmp_path, suffix):
    graph = nx.Graph([(0, 1, {"weight": 7}), (1, 2, {"weight": -2}), (2, 2, {"weight": 3}), (2, 3)])
    source = graph
    if suffix == "npy":
        np.save(source := tmp_path / "graph.npy", nx.to_numpy_array(graph))
    elif suffix != "graph":
        source = write(graph, tmp_path, suffix)
    expected = [metropolis(nx.path_graph(4))]
    assert_close(Topology(source, weights="metropolis").matrices(), expected)
    if suffix != "graph":
        assert_close(Topology({"file": str(source), "weights": "metropolis"}).matrices(), expected)


def test_command_applies_the_weight_rule_to_its_file(tmp_path):
    path = write(nx.Graph([(0, 1, {"weight": 7})]), tmp_path, "edges")
    settings = ["topology.weights=metropolis", "trainer.task=quadratic", "trainer.steps=2"]
    command = ["gossamer", "simulate", path, *(f"--set={setting}" for setting in settings)]
    subprocess.run(command, cwd=tmp_path, check=True)


@pytest.mark.long_except("push")
@pytest.mark.parametrize(
    "source", ["ring", "one-peer-exponential", PUSH_SUM], ids=["static", "schedule", "push"]
)
def test_command_reads_saved_matrices(tmp_path, source):
    topology = Topology(source, 4 if isinstance(source, str) else None)
    topology.save(path := tmp_path / "graph.npy")
    assert_close(Topology({"file": str(path)}).matrices(), topology.matrices())
    assert json.loads(cli("check", path, "--json"))["period"] == topology.period


def test_command_rejects_other_arrays(tmp_path):
    np.save(path := tmp_path / "graph.npy", np.ones((2, 3)))
    assert "expected the shape (peers, peers)" in cli("check", path, status=2)


def test_edge_list_with_numpy_scalars(tmp_path):
    graph = nx.Graph([(0, 1, {"position": (1, {"weight": 9}), "weight": np.float32(0.25)})])
    assert_close(load(write(graph, tmp_path, "edges"))[0, 0], [0.75, 0.25])


def test_gml_with_parallel_links_and_repeated_labels(tmp_path):
    nodes = "".join(f'node [ id {i} label "Zürich" ]\n' for i in range(3))
    edges = "".join(f"edge [ source {u} target {v} ]\n" for u, v in [(0, 1), (1, 0), (1, 2), (2, 2)])
    (tmp_path / "map.gml").write_text(f"graph [\n{nodes}{edges}]", encoding="utf-8")
    assert_close(load(tmp_path / "map.gml")[0], metropolis(nx.path_graph(3)))


@pytest.mark.long_except("GML")
@pytest.mark.parametrize("name", ["GML", "GraphML"])
def test_reports_conversion_errors(tmp_path, monkeypatch, name):
    path = tmp_path / f"graph.{name}"
    path.write_text("graph [")
    (tmp_path / "networkx.py").write_text("raise ImportError")
    monkeypatch.chdir(tmp_path)  # Modules in the working directory must not be imported.
    assert f"{path}: invalid {name}" in cli("check", path, status=2)
    assert "pip install networkx" in cli("check", path, status=2, PYTHONPATH=str(tmp_path))


def random_doubly_stochastic(size):
    random = np.random.default_rng(0)
    return sum(weight * np.eye(size)[random.permutation(size)] for weight in random.dirichlet([1] * 9))


@pytest.mark.quick
@pytest.mark.parametrize(
    ("matrix", "axes"),
    [
        pytest.param(PUSH_SUM, [0], id="columns"),
        pytest.param(PUSH_SUM.T, [1], id="rows"),
        pytest.param(random_doubly_stochastic(12), [0, 1], id="directed"),
        pytest.param((1 - np.eye(4)) / 3, [0, 1], id="zero-diagonal"),
        pytest.param(np.full((3, 3), 1 / 3) + 1e-7 * np.tri(3), [0, 1], id="nearly-symmetric"),
    ],
)
def test_float32_matrix_becomes_exactly_stochastic(tmp_path, matrix, axes):
    [actual] = load(write(matrix.astype("float32"), tmp_path))
    assert_close(actual, matrix, 1e-6)
    assert actual.min() >= 0
    for axis in axes:
        assert_close(actual.sum(axis=axis), 1)


def test_exact_matrix_survives_json_export(tmp_path):
    Topology(write(PUSH_SUM, tmp_path)).save(tmp_path / "exported.json")
    assert (load(tmp_path / "exported.json")[0] == PUSH_SUM).all()


@pytest.mark.quick
def test_schedule(tmp_path):
    graph = nx.path_graph(3)
    rounds = [graph, PUSH_SUM.tolist(), np.eye(3), nx.to_numpy_array(graph, dtype=bool)]
    expected = np.stack([metropolis(graph), PUSH_SUM, np.eye(3), metropolis(graph)])
    assert_close(load(write(rounds, tmp_path)), expected)
    assert_close(load(write(expected, tmp_path)), expected)


def test_tensors():
    tensor = pytest.importorskip("torch").tensor(PUSH_SUM, requires_grad=True)
    assert to_config(tensor) == to_config(tensor.to_sparse()) == to_config(PUSH_SUM)


def test_rejects_invalid_matrices(tmp_path):
    assert "not stochastic" in cli("check", write(np.full((3, 3), 0.33), tmp_path), status=2)
    for value in ([], np.ones((3, 2)), [np.eye(2), np.eye(3)]):
        with pytest.raises(ValueError, match="topology"):
            to_config(value)
    for value in (3, np.ones(3), np.eye(2, dtype=complex)):
        with pytest.raises(TypeError, match="topology must be"):
            to_config(value)


class TestTopology:
    def test_family(self):
        ring = Topology("ring", 5)
        assert (ring.peers, ring.period) == (5, 1)
        assert_close(ring.matrices(), [metropolis(nx.cycle_graph(5))])
        assert nx.utils.edges_equal(ring.to_networkx().edges, nx.cycle_graph(5).edges)
        assert ring.check()["spectral_gap"] == pytest.approx(2 / 3 * (1 - np.cos(2 * np.pi / 5)))
        assert ring.check(parameters=10)["bytes_per_peer_per_round"] == 80
        assert ring._repr_svg_().count("<svg") == 1

    def test_schedule(self):
        topology = Topology("one-peer-exponential", 8)
        assert_close(np.linalg.multi_dot(topology.matrices()), np.full((8, 8), 1 / 8))
        assert_close(topology.matrices(5)[3:], topology.matrices(2))
        for index, matrix in enumerate(topology.matrices()):
            assert_close(Topology(topology.to_networkx(index)).matrices(), [matrix])
        with pytest.raises(gossamer.ConfigError, match="never repeats"):
            Topology("random-matching", 4).matrices()

    @pytest.mark.parametrize("suffix", ["yaml", "npy", "json"])
    @pytest.mark.parametrize("matrix", [PUSH_SUM, metropolis(nx.path_graph(3))])
    def test_files(self, tmp_path, matrix, suffix):
        path = tmp_path / f"mine.{suffix}"
        Topology(matrix).save(path)
        loaded = Topology(path)
        path.unlink()
        assert_close(pickle.loads(pickle.dumps(loaded)).matrices(), [matrix])
        assert_close(Topology(loaded.to_networkx()).matrices(), [matrix])

    def test_does_not_save_part_of_a_schedule(self, tmp_path):
        for name in "graph.json", "graph.npy", "graph.pdf":
            with pytest.raises(gossamer.ConfigError, match="cannot save"):
                Topology("random-matching", 4).save(tmp_path / name)
        assert not list(tmp_path.iterdir())

    def test_unit_weights_can_be_explicit(self):
        shift = np.roll(np.eye(3), 1, axis=0)
        assert_close(Topology(shift, weights="standard").matrices(), [(shift + np.eye(3)) / 2])
        assert_close(Topology(shift, weights="explicit").matrices(), [shift])

    def test_edges_can_be_sets_and_views(self):
        graph = nx.path_graph(4)
        for edges in graph.edges, nx.max_weight_matching(graph):
            topology = Topology({"peers": 4, "edges": edges})
            assert_close(topology.matrices(), [metropolis(nx.Graph(list(edges)), range(4))])

    def test_adjacency_matrix_ignores_the_weight_attribute(self):
        karate, cycle = nx.karate_club_graph(), nx.cycle_graph(3, nx.DiGraph)
        assert_close(Topology(nx.to_numpy_array(karate, weight=None).T).matrices(), [metropolis(karate)])
        assert Topology(nx.to_numpy_array(cycle, weight=None).T, weights="standard") == Topology(cycle)

    def test_is_a_value(self, tmp_path):
        base = Topology("base", 9, k=2)
        base.save(tmp_path / "mine.yaml")
        copies = [
            Topology(base),
            Topology(json.loads(json.dumps(base.to_config()))),
            Topology(tmp_path / "mine.yaml"),
        ]
        assert {base, pickle.loads(pickle.dumps(base)), *copies} == {base} != {Topology("base", 9, k=1)}
        labelled = [base, copies[-1], Topology("ring"), Topology("ring", 4), Topology(PUSH_SUM, name="1e3")]
        assert list(map(str, labelled)) == ["base(k=2)", "mine", "ring", "ring", "1e3"]
        assert str(Topology(nx.path_graph(4))) != str(Topology(nx.star_graph(3)))

    def test_label_has_the_name_of_a_networkx_graph(self):
        whole, cut = nx.petersen_graph(), nx.petersen_graph()
        cut.remove_edge(0, 1)
        labels = {str(Topology(graph)) for graph in (whole, cut)}
        assert len(labels) == 2 and all(label.startswith("Petersen Graph (") for label in labels)
        assert str(Topology(whole, name="mine")) == "mine"

    @pytest.mark.parametrize("rule", ["metropolis", "lazy", "max-degree", "best-constant"])
    def test_rule_replaces_the_weights_of_a_file(self, rule, tmp_path):
        (file := tmp_path / "path.edges").write_text("0 0 0.9\n0 1 0.1\n1 2 0.2\n2 3 0.3\n")
        assert Topology(file).matrices()[0, 0, 1] == pytest.approx(0.1)
        replaced = Topology({"file": str(file), "weights": rule})
        assert_close(replaced.matrices(), Topology(nx.path_graph(4), weights=rule).matrices())

    @pytest.mark.long_except("n{}.example.org-None")
    @pytest.mark.parametrize("suffix", ["edges", "json", "graphml", None])
    @pytest.mark.parametrize("address", ["10.0.0.{}:7000", "n{}.example.org", "me@n{}"])
    def test_labels_are_names_and_not_hosts(self, suffix, address, tmp_path):
        graph, file = nx.path_graph([address.format(rank) for rank in (1, 2)]), tmp_path / f"graph.{suffix}"

        def load():
            if suffix is None:
                return Topology(graph)
            if suffix == "json":
                nodes = [{"id": node, **data} for node, data in graph.nodes(data=True)]
                links = [{"source": u, "target": v} for u, v in graph.edges]
                file.write_text(json.dumps({"nodes": nodes, "links": links}))
            else:
                (nx.write_edgelist if suffix == "edges" else nx.write_graphml)(graph, file)
            return Topology(file)

        assert load().to_config()["peers"] == list(graph)
        assert dict(load().to_networkx().nodes(data="name")) == dict(enumerate(graph))
        if suffix != "edges":
            for rank, node in enumerate(graph):
                graph.nodes[node].update(host=f"n{rank}", gpu=rank)
            peers = load().to_config()["peers"]
            assert [(peer["host"], peer["gpu"]) for peer in peers] == [("n0", [0]), ("n1", [1])]

    @pytest.mark.parametrize("suffix", ["yaml", "json"])
    @pytest.mark.parametrize("nodes", [["c", "a", "b"], [2, 0, 1], [(0, 1), (0, 0), (1, 0)]])
    def test_names_and_places_survive_conversions(self, suffix, nodes, tmp_path):
        graph = nx.path_graph(nodes)
        places = [{"host": "n1", "gpu": [1]}, {"host": "n2", "port": 7001, "env": {"A": "1"}}, {"host": "n3"}]
        nx.set_node_attributes(graph, dict(zip(nodes, places)))
        peers = (topology := Topology(graph)).to_config()["peers"]
        names = [peer.pop("name") for peer in peers]
        assert peers == ([places[1], places[2], places[0]] if 0 in nodes else places)
        assert names == nodes or "a" not in nodes
        topology.save(file := tmp_path / f"graph.{suffix}")
        for copy in Topology(file), Topology([graph, graph]):
            assert copy.to_config()["peers"] == topology.to_config()["peers"]
            assert_close(copy.matrices()[:1], topology.matrices())
        converted = Topology(topology.to_networkx()).to_config()["peers"]
        assert [peer["host"] for peer in converted] == [peer["host"] for peer in peers]
        moved = graph.copy()
        moved.nodes[nodes[0]]["host"] = "n4"
        with pytest.raises(gossamer.ConfigError, match="rounds differ in the `host`"):
            Topology([graph, moved])

    def test_round_time(self, tmp_path):
        slow_link = {"from": 0, "to": 1, "latency": "32 ms"}
        network = {"compute": "10 ms", "latency": "2 ms", "bandwidth": "1 MB/s", "links": [slow_link]}
        (tmp_path / "network.yaml").write_text(json.dumps(network))
        # The slowest cycle determines the rate: 0-1-0 with edges in both directions, otherwise the whole
        # ring.
        assert Topology(nx.path_graph(3)).round_time(network, 5000) == pytest.approx(0.047)
        one_way = Topology(nx.cycle_graph(3, nx.DiGraph))
        assert one_way.round_time(tmp_path / "network.yaml", 5000) == pytest.approx(0.027)

    @pytest.mark.parametrize(
        ("arguments", "options", "message"),
        [
            (("rink", 4), {}, "ring"),
            (("ring", 4), {"k": 2}, "not of ring"),
            ((np.eye(3), 4), {}, "has 3 nodes, not 4"),
            (("ring",), {}, "pass the number of peers"),
        ],
    )
    def test_errors(self, arguments, options, message):
        with pytest.raises(gossamer.ConfigError, match=message):
            Topology(*arguments, **options).check()

    def test_trains(self):
        def run():
            model = np.zeros(1, np.float32)
            for other_size in Topology("path", 4), Topology({"peers": ["a", "b"], "family": "path"}):
                with pytest.raises(gossamer.ConfigError, match="has [24] nodes, but the run has 3 peers"):
                    gossamer.Session(model, topology=other_size, out=None)
            with gossamer.Session(model, "d-psgd", Topology("path", weights="lazy"), out=None) as session:
                model += session.rank
                session.exchange(model, 0.0)
                mixed = model[0]
                session.finish(model)
            return mixed

        expected = (metropolis(nx.path_graph(3)) + np.eye(3)) / 2 @ np.arange(3)
        assert_close(launch(run, 3), expected, 1e-6)


@pytest.mark.long_except("json")
@pytest.mark.parametrize("suffix", WRITERS)
def test_trains_on_file_given_by_path(tmp_path, suffix):
    graph = nx.path_graph(3)

    def run(path):
        model = np.zeros(1, np.float32)
        with gossamer.Session(model, algorithm="d-psgd", topology=path, out=None) as session:
            model += session.rank
            session.exchange(model, 0.0)
            mixed = model[0]
            session.finish(model)
        return mixed

    mixed = launch(run, 3, write(graph, tmp_path, suffix))
    np.testing.assert_allclose(mixed, metropolis(graph) @ np.arange(3), rtol=1e-6)


@pytest.mark.parametrize("nodes", [2, 4])
def test_rejects_graph_of_wrong_size(nodes):
    def run():
        with pytest.raises(gossamer.ConfigError, match=f"has {nodes} nodes, but the run has 3 peers"):
            gossamer.Session(np.zeros(1, np.float32), topology=nx.path_graph(nodes), out=None)

    launch(run, 3)


EVEN_RING = nx.to_numpy_array(nx.cycle_graph(4)) / 2
ONE_WAY_PATH = nx.path_graph(4, nx.DiGraph)


@pytest.mark.long_except("sgp-topology5-no path from peer 1 to peer 0")
@pytest.mark.quick
@pytest.mark.parametrize(
    ("algorithm", "topology", "message"),
    [
        ("d-psgd", EVEN_RING, "never reach consensus"),
        ("d-psgd", [EVEN_RING] * 1100, "never reach consensus"),
        ("choco-sgd", EVEN_RING, "never reach consensus"),
        ("sgp", EVEN_RING, "never reach consensus"),
        ("d-psgd", [EVEN_RING, np.eye(4), EVEN_RING], "never reach consensus"),
        ("sgp", ONE_WAY_PATH, "no path from peer 1 to peer 0"),
        ("sgp", ONE_WAY_PATH.reverse(), "no path from peer 0 to peer 1"),
    ],
)
def test_rejects_graph_without_consensus(algorithm, topology, message):
    def run():
        with pytest.raises(gossamer.ConfigError, match=message):
            settings = {"algorithm": algorithm, "topology": topology, "compression": None}
            gossamer.Session(np.zeros(1, np.float32), out=None, **settings)

    launch(run, 4)


@pytest.mark.long_except("matrix1-settings1")
@pytest.mark.parametrize(
    ("matrix", "settings"),
    [
        ((1 - np.eye(4)) / 3, {"algorithm": "d-psgd"}),
        (EVEN_RING, {"algorithm": "choco-sgd", "mixing": {"step_size": 0.5}}),
        (EVEN_RING, {"algorithm": "d-psgd", "synchronization": {"average_every": 5}}),
    ],
)
def test_reaches_consensus_without_self_weights(matrix, settings):
    def run():
        model = np.zeros(1, np.float32)
        with gossamer.Session(model, topology=matrix, out=None, **settings) as session:
            model += session.rank
            for _ in range(200):
                session.exchange(model, 0.0)
            mixed = model[0]
            session.finish(model)
        return mixed

    assert_close(launch(run, 4), [1.5] * 4, 1e-3)


def test_rejects_oscillation_with_stale_rounds():
    def run():
        with pytest.raises(gossamer.ConfigError, match="never reach consensus"):
            settings = {"algorithm": "d-psgd", "topology": EVEN_RING, "synchronization": {"mode": "stale"}}
            gossamer.Session(np.zeros(1, np.float32), out=None, **settings)

    launch(run, 4)


@pytest.mark.parametrize(
    ("algorithm", "rule", "axis"), [("d-psgd", "row-stochastic", 1), ("sgp", "column-stochastic", 0)]
)
def test_directed_schedule_runs_as_written(algorithm, rule, axis):
    rounds = [[[0, 1, 0.5], [2, 1, 0.25]], [[1, 2, 0.3], [1, 0, 0.4]]]
    schedule = [{"directed": True, "edges": edges} for edges in rounds]
    topology = {"peers": 4, "schedule": schedule, "weights": rule, "allow_disconnected": True}

    def run():
        model = np.zeros(1, np.float32)
        with gossamer.Session(model, algorithm=algorithm, topology=topology, out=None) as session:
            model += session.rank**2
            for _ in range(4):
                session.exchange(model, 0.0)
            mixed = model[0]
            session.finish(model)
        return mixed

    product = np.eye(4)
    for edges in rounds * 2:
        matrix = np.zeros((4, 4))
        for sender, receiver, weight in edges:
            matrix[receiver, sender] = weight
        product = (matrix + np.diag(1 - matrix.sum(axis))) @ product
    assert_close(launch(run, 4), product @ [0, 1, 4, 9] / product.sum(1), 1e-5)


def test_hosts_in_argument_are_not_ignored():
    peers = [{"name": "a", "host": "203.0.113.1"}, {"name": "b", "host": "203.0.113.2"}]

    def run():
        with pytest.raises(gossamer.ConfigError, match=r"places peer . on 203\.0\.113"):
            gossamer.Session(np.zeros(1, np.float32), topology={"peers": peers, "family": "ring"}, out=None)

    launch(run, 2)


def test_saving_keeps_the_text_of_environment_variables(tmp_path):
    env = {"A": "010", "B": "1.10", "C": "1e3", "D": "true"}
    Topology({"peers": [{"name": "a", "env": env}, "b"], "family": "ring"}).save(tmp_path / "saved.yaml")
    assert Topology(tmp_path / "saved.yaml").to_config()["peers"][0]["env"] == env
