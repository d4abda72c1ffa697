"""A mixing matrix means what it says: in a run, in a file and in `check()`. NumPy is the reference."""

import functools
import json

import networkx as nx
import numpy as np
import pytest

import gossamer
from gossamer import ConfigError, Topology

PEERS = 5
AXES = {"row-stochastic": 1, "column-stochastic": 0}
DECLARATIONS = ["explicit", *AXES]
SHIFT = np.roll(np.eye(PEERS), 1, axis=0)
RING = (np.eye(PEERS) + SHIFT + SHIFT.T) / 3


def assert_close(actual, expected, tolerance=1e-12):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance)


def product(matrices):
    return functools.reduce(lambda so_far, matrix: matrix @ so_far, matrices)


def permutation(random):
    return np.eye(PEERS)[random.permutation(PEERS)]


def handovers(random):
    """Each peer takes the model of one peer."""
    return np.eye(PEERS)[random.integers(PEERS, size=PEERS)]


def sparse_rows(random):
    weights = random.random((PEERS, PEERS)) * (random.random((PEERS, PEERS)) < 0.5) + permutation(random)
    return weights / weights.sum(axis=1, keepdims=True)


def signed_rows(random):
    return 1.25 * sparse_rows(random) - 0.25 * sparse_rows(random)


def doubly(random):
    return sum(weight * permutation(random) for weight in random.dirichlet([1] * 3))


def signed_doubly(random):
    return 1.25 * doubly(random) - 0.25 * doubly(random)


def signed_symmetric(random):
    weights = signed_doubly(random)
    return (weights + weights.T) / 2


# How to draw a matrix, how to declare it, and an algorithm that then multiplies by it.
KINDS = {
    "permutations": (permutation, "explicit", "d-psgd"),
    "handovers": (handovers, "row-stochastic", "d-psgd"),
    "rows": (sparse_rows, "row-stochastic", "d-psgd"),
    "signed rows": (signed_rows, "row-stochastic", "d-psgd"),
    "signed": (signed_doubly, "explicit", "d-psgd"),
    "undeclared": (signed_doubly, None, "d-psgd"),
    "columns": (lambda random: sparse_rows(random).T, "column-stochastic", "sgp"),
    "signed push-sum": (signed_doubly, "column-stochastic", "sgp"),
    "signed differences": (signed_symmetric, "explicit", "choco-sgd"),
}


def generate(kind, seed, dtype=np.float64):
    """Returns a schedule's matrices, and its topology. The last round makes every schedule converge."""
    draw, declaration, _ = KINDS[kind]
    random = np.random.default_rng(seed)
    matrices = np.stack([draw(random) for _ in range(3)] + [RING @ RING])
    options = {"weights": declaration} if declaration else {}
    return matrices, Topology(matrices.astype(dtype), **options)


def mix(topology, rounds, algorithm, **settings):
    """Peer i starts from row i of the identity, so the result is the product of the matrices in use."""

    def run():
        model = np.zeros(PEERS, np.float32)
        with gossamer.Session(model, algorithm, topology, out=None, **settings) as session:
            model[session.rank] = 1
            for _ in range(rounds):
                session.exchange(model, 0.0)
            mixed = model.copy()
            session.finish(model)
        return mixed

    return np.stack(gossamer.simulate(run, PEERS).values)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("kind", KINDS)
def test_run_equals_the_product_of_the_matrices(kind, dtype, seed):
    matrices, topology = generate(kind, seed, dtype)
    assert_close(topology.matrices(), matrices, 1e-6)
    algorithm = KINDS[kind][2]
    settings = {"compression": "none", "mixing": {"step_size": 1}} if algorithm == "choco-sgd" else {}
    for rounds in 3, 7:
        expected = product(matrices[round % 4] for round in range(rounds))
        if algorithm == "sgp":
            expected /= expected.sum(axis=1, keepdims=True)
        assert_close(mix(topology, rounds, algorithm, **settings), expected, 1e-5)


def test_one_model_walks_around_the_peers():
    def handover(round):
        weights = np.eye(PEERS)
        weights[(round + 1) % PEERS] = np.eye(PEERS)[round % PEERS]
        return Topology(weights, weights="row-stochastic")

    expected = np.eye(PEERS)[[0, 0, 0, 0, 4]]
    assert_close(mix(handover, 3, "d-psgd"), expected)
    assert_close(mix(Topology(handover, rounds=PEERS), 3, "d-psgd"), expected)


@pytest.mark.parametrize(
    ("draw", "algorithm", "settings", "message"),
    [
        (signed_symmetric, "d-psgd", {"membership": "elastic"}, "negative weights.*elastic"),
        (signed_symmetric, "d-psgd", {"synchronization": {"backup_workers": 1}}, "negative weights.*backup"),
        (signed_doubly, "choco-sgd", {}, "negative weights.*symmetric"),
        (lambda random: handovers(random).T, "sgp", {}, "push-sum weight"),
        (lambda random: signed_rows(random).T, "sgp", {}, "push-sum weight"),
    ],
)
def test_refuses_weights_that_a_run_cannot_apply(draw, algorithm, settings, message):
    topology = Topology([draw(np.random.default_rng(0)), RING @ RING], weights="explicit")
    with pytest.raises(gossamer.Error, match=message):
        mix(topology, 1, algorithm, **settings)


def as_graph(matrix):
    return nx.from_numpy_array(matrix.T, create_using=nx.DiGraph)


def as_npy(matrix, directory):
    np.save(directory / "graph.npy", matrix)
    return {"file": str(directory / "graph.npy")}


def as_json(matrix, directory):
    (directory / "graph.json").write_text(json.dumps(nx.node_link_data(as_graph(matrix), edges="edges")))
    return directory / "graph.json"


def as_gml(matrix, directory):
    nx.write_gml(as_graph(matrix), directory / "graph.gml")
    return directory / "graph.gml"


FORMS = {
    "array": lambda matrix, _: matrix,
    "booleans": lambda matrix, _: matrix.astype(bool),
    "networkx": lambda matrix, _: as_graph(matrix),
    "json": as_json,
    "npy": as_npy,
    "gml": as_gml,
}


@pytest.mark.long_except("array", "booleans", "networkx", "json")
@pytest.mark.parametrize("form", FORMS)
def test_zeros_and_ones_that_are_stochastic_need_a_declaration(form, tmp_path):
    takes = np.eye(PEERS)[[0, 0, 1, 2, 2]]
    for matrix, declaration in (SHIFT, "explicit"), (takes, "row-stochastic"), (takes.T, "column-stochastic"):
        source = FORMS[form](matrix, tmp_path)
        with pytest.raises(ConfigError, match=r"set `weights` to row-stochastic.* or to standard"):
            Topology(source)
        assert_close(Topology(source, weights=declaration).matrices(), [matrix])
        with_loops = np.maximum(matrix, np.eye(PEERS))
        assert_close(Topology(source, weights="standard").matrices(), [with_loops / with_loops.sum(axis=0)])


@pytest.mark.parametrize("declaration", DECLARATIONS)
def test_declared_matrix_is_never_an_adjacency_matrix(declaration):
    with pytest.raises(ConfigError, match="not stochastic"):
        Topology(SHIFT + SHIFT.T, weights=declaration)


@pytest.mark.parametrize("declaration", DECLARATIONS)
def test_listed_weight_of_zero_is_no_edge(declaration):
    topology = Topology({"peers": 3, "edges": [[0, 1, 0], [1, 2, 0.5]], "weights": declaration})
    assert_close(topology.matrices(), [[[1, 0, 0], [0, 0.5, 0.5], [0, 0.5, 0.5]]])
    assert not topology.check()["connected"]


GRAPHS = [
    *("star", "path", "binary-tree", "ring", "static-exponential", "erdos-renyi", "equistatic", "empty"),
    *("one-peer-exponential", "matchings", "base", "grid-groups"),
    *("random-matching", "random-groups", "random-ring", "epidemic", "epidemic-local", "equidyn"),
    pytest.param({"family": "ring", "matcha": 0.5}, id="matcha"),
    pytest.param(nx.lollipop_graph(4, 2), id="undirected"),
    pytest.param(nx.gnp_random_graph(6, 0.5, seed=1, directed=True), id="directed"),
]


@pytest.mark.parametrize("source", GRAPHS)
@pytest.mark.parametrize(("rule", "axis"), [*AXES.items(), ("uniform", 0)])
def test_rule_is_applied_or_refused(source, rule, axis):
    with_loops = np.maximum(Topology(source, 6).matrices(4) != 0, np.eye(6))
    expected = with_loops / with_loops.sum(axis=1 + axis, keepdims=True)
    try:
        actual = Topology(source, 6, weights=rule).matrices(4)
    except ConfigError as error:
        assert "defines its own weights" in str(error)
        assert not np.allclose(Topology(source, 6).matrices(4), expected)
    else:
        assert_close(actual, expected)


def test_rule_is_not_hidden_by_earlier_weights():
    with pytest.raises(ConfigError, match="metropolis does not allow"):
        Topology(Topology(RING), weights="metropolis")


def assert_survives(topology, path):
    topology.save(path)
    assert_close(Topology(path).matrices(topology.period or 3), topology.matrices(topology.period or 3))


@pytest.mark.parametrize("source", GRAPHS)
def test_every_graph_with_every_rule_loads_again(source, tmp_path):
    for rule in "standard", "uniform", "max-degree", "lazy", "best-constant", *AXES:
        try:
            topology = Topology(source, 6, weights=rule)
        except ConfigError:
            continue
        for suffix in ["yaml"] + ["npy"] * (topology.period > 0) + ["json"] * (topology.period == 1):
            assert_survives(topology, tmp_path / f"graph.{suffix}")


@pytest.mark.parametrize("kind", KINDS)
def test_every_matrix_loads_again(kind, tmp_path):
    matrices, schedule = generate(kind, seed=0)
    schedule.save(tmp_path / "schedule.yaml")
    assert Topology(tmp_path / "schedule.yaml") == schedule
    static = Topology(matrices[0], weights=KINDS[kind][1] or "standard")
    assert_survives(static, tmp_path / "graph.json")
    assert_close(Topology([schedule.to_networkx(round) for round in range(4)]).matrices(), matrices)
    assert Topology(tmp_path / "graph.json").to_config()["weights"] in ("explicit", KINDS[kind][1])
    assert "nan" not in static._repr_svg_().replace("dominant", "")


@pytest.mark.parametrize("suffix", [None, "json", "gml", "graphml"])
def test_misspelt_rule_of_a_graph_is_refused(suffix, tmp_path):
    graph = nx.cycle_graph(PEERS)
    graph.graph["weights"] = "metropolos"
    writers = {
        "json": lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph))),
        "gml": nx.write_gml,
        "graphml": nx.write_graphml,
    }
    source = graph
    if suffix:
        source = tmp_path / f"graph.{suffix}"
        writers[suffix](graph, source)
    with pytest.raises(ConfigError, match=r"metropolos.*not a weight rule"):
        Topology(source)
    assert Topology(source, weights="metropolis").peers == PEERS


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_chebyshev_schedule(dtype):
    ring = Topology("ring", 16).matrices()[0]
    low, high = np.linalg.eigvalsh(ring)[[0, -2]]
    roots = (low + high) / 2 + (high - low) / 2 * np.cos(np.pi * (np.arange(4) + 0.5) / 4)
    matrices = np.stack([(ring - root * np.eye(16)) / (1 - root) for root in roots])
    topology = Topology(matrices.astype(dtype), weights="explicit")
    assert_close(topology.matrices(), matrices, 1e-6)
    assert topology.check()["beta"] == pytest.approx(np.linalg.norm(product(matrices) - 1 / 16, 2), abs=1e-5)


@pytest.mark.parametrize("draw", [signed_doubly, signed_symmetric])
def test_check_with_negative_edges(draw):
    matrix = 2 * draw(np.random.default_rng(1)) - RING
    assert Topology(matrix).check()["beta"] == pytest.approx(np.linalg.norm(matrix - 1 / PEERS, 2))


@pytest.mark.parametrize(
    "exact",
    [Topology("complete", 7), Topology("base", 11), Topology("base", 25, k=2), Topology("base", 99)],
    ids=repr,
)
def test_check_allows_for_rounded_weights(exact):
    report = Topology(exact.matrices().astype(np.float32)).check()
    assert (report["rounds_to_consensus"], report["per_round_gap"]) == (exact.period, 1)


def test_rounding_does_not_make_an_oscillation_mix():
    bipartite = nx.to_numpy_array(nx.complete_bipartite_graph(25, 25)) / 25
    assert Topology(bipartite.astype(np.float32)).check()["spectral_gap"] < 1e-12


@pytest.mark.parametrize("rounds", [1, 10, 300])
def test_long_schedule_mixes_as_fast_as_its_rounds(rounds):
    report = Topology(lambda _: "ring", PEERS, rounds=rounds).check()
    assert report["rounds_to_consensus"] is None
    assert report["per_round_gap"] == pytest.approx(1 - np.linalg.norm(RING - 1 / PEERS, 2))


class TestFunction:
    def test_is_checked_and_timed_like_its_graphs(self):
        def pairs(round):
            return {"edges": np.random.default_rng(round).permutation(8).reshape(4, 2)}

        topology = Topology(pairs, 8, rounds=3)
        matrices = [Topology(pairs(round), 8).matrices()[0] for round in range(3)]
        assert_close(topology.matrices(), matrices)
        assert topology.check()["beta"] == pytest.approx(np.linalg.norm(product(matrices) - 1 / 8, 2))
        assert topology.round_time({"latency": "50 ms", "compute": "10 ms"}, 32) == pytest.approx(0.06)
        assert str(topology).startswith("pairs (")

    def test_takes_each_round_from_a_schedule(self):
        random = Topology("random-ring", 6)
        assert_close(Topology(lambda _: random, rounds=4).matrices(), random.matrices(4))

    def test_errors(self):
        with pytest.raises(ConfigError, match="number of `rounds`"):
            Topology(lambda _: "ring", 4)
        with pytest.raises(ConfigError, match="only to a topology function"):
            Topology("ring", 4, rounds=2)
        with pytest.raises(ConfigError, match="round 1 of the topology function.*has 3 nodes, not 2"):
            Topology(lambda round: np.eye(2 + round), rounds=2)
