"""A family with its options gives the same graph in every front end, at every size."""

import functools
import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

import numpy
import pytest
import torch
import yaml
from helpers.training import adamw, assert_close, assert_identical, flat, mix, mlp, train
from hypothesis import HealthCheck, Phase, assume, given, settings
from hypothesis import strategies as st
from launching import launch

import gossamer
from gossamer import ConfigError, Topology

pytestmark = pytest.mark.filterwarnings("ignore:all peers appear to train on identical batches")

ROUNDS = 3
FAMILIES = re.findall(
    r"^\| `([a-z-]+)`.*\|.*\|.*\|.*\|$",
    (Path(__file__).resolve().parents[3] / "docs/reference/topologies.md")
    .read_text()
    .split("## Families")[1]
    .split("###")[0],
    re.M,
)
QUIET = {"out": None, "timeouts": {"heartbeat": "120 s"}}


def options_of(family, peers):
    """Returns strategies for the options. Most of their values are invalid on four peers."""
    large = st.integers(4, peers - 1)
    shape = st.sampled_from([[rows, peers // rows] for rows in range(1, peers) if peers % rows == 0])
    return {
        "ring": {"directed": st.booleans()},
        "torus": {"shape": shape},
        "circulant": {"hops": large.map(lambda hop: [1, hop]), "directed": st.booleans()},
        "static-exponential": {"symmetric": st.booleans()},
        "base": {"k": large},
        "grid-groups": {"shape": shape},
        "random-regular": {"degree": large},
        "erdos-renyi": {"probability": st.sampled_from([0.6, 0.9])},
        "small-world": {"nearest": st.just(4), "rewire": st.sampled_from([0.1, 0.5])},
        "geometric": {"radius": st.sampled_from([0.7, 0.9])},
        "equistatic": {"offsets": large, "directed": st.booleans()},
        "random-groups": {"size": large},
        "epidemic": {"fanout": large},
        "epidemic-local": {"fanout": large, "weights": st.just("row-stochastic")},
        "equidyn": {"directed": st.booleans()},
    }.get(family, {})


@st.composite
def graphs(draw, family):
    """Draws a number of peers, the settings of a graph without that number, and the graph itself."""
    peers = draw(st.sampled_from([8, 16] if "hypercube" in family else [6, 5, 8, 9]))
    section = {"family": family, **draw(st.fixed_dictionaries(options_of(family, peers)))}
    try:
        graph = Topology(section, peers)
        graph.matrices(1)
    except ConfigError:
        assume(False)
    return peers, section, graph


# These start from the rows of the identity matrix, and return that of the product of the mixing matrices.


def mix_with_numpy(peers, **keys):
    model = numpy.zeros(peers, "float32")
    with gossamer.Session(model, **{"algorithm": "d-psgd", **keys}, **QUIET) as session:
        model[session.rank] = 1
        for _ in range(ROUNDS):
            session.exchange(model, 0.1)
        row = model.copy()
        session.finish(model)
    return row


def mix_with_torch(peers, **keys):
    model = torch.nn.Linear(peers, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with gossamer.join(model, optimizer, "d-psgd", **keys, **QUIET) as gossip:
        for step in range(ROUNDS):
            optimizer.zero_grad()
            (-model.weight[0, gossip.rank] * (step == 0)).backward()
            optimizer.step()
        return model.weight.detach().numpy()[0].copy()


def assert_mixes_like(graph, rows):
    expected = functools.reduce(lambda product, matrix: matrix @ product, graph.matrices(ROUNDS))
    numpy.testing.assert_allclose(rows, expected, atol=1e-6)


def assert_describes(graph, config):
    resolved = Topology(yaml.safe_load(config.read_text())["topology"])
    numpy.testing.assert_array_equal(resolved.matrices(ROUNDS), graph.matrices(ROUNDS))


def in_join(peers, section, graph, directory):
    assert_mixes_like(
        graph, gossamer.simulate(functools.partial(mix_with_torch, peers, topology=section), peers).values
    )


def in_simulate(peers, section, graph, directory):
    assert_mixes_like(
        graph, gossamer.simulate(functools.partial(mix_with_numpy, peers), peers, topology=section).values
    )


def in_command(peers, section, graph, directory):
    config = directory / "config.yaml"
    config.write_text(
        json.dumps({"algorithm": "d-psgd", "topology": section, "trainer": {"task": "quadratic", "steps": 1}})
    )
    command = [
        os.environ["COMMAND_UNDER_TEST"],
        "simulate",
        config,
        f"--peers={peers}",
        "--out",
        directory / "out",
    ]
    subprocess.run(command, check=True, capture_output=True)
    assert_describes(graph, directory / "out/run.yaml")


def in_launch(peers, section, graph, directory):
    assert_mixes_like(graph, launch(mix_with_numpy, peers, peers, topology=section))


def in_sweep(peers, section, graph, directory):
    def train(peers):
        mix_with_numpy(peers, topology=section)

    rows = gossamer.sweep(train, peers=peers, seeds=1, out=directory / "out")
    assert rows.error.isna().all(), rows.error
    [config] = directory.rglob("run.yaml")
    assert_describes(graph, config)


def under_launcher(peers, section, graph, directory):
    """Only the launcher's variables tell `gossamer peer` the number of peers."""
    config = directory / "config.yaml"
    keys = {
        "algorithm": "d-psgd",
        "topology": section,
        "trainer": {"task": "quadratic", "steps": 1},
        "timeouts": QUIET["timeouts"],
    }
    config.write_text(json.dumps(keys))
    cli = os.environ["COMMAND_UNDER_TEST"]
    command = [cli, "run", f"--peers={peers}", "--", cli, "peer", config, "--out", directory / "out"]
    subprocess.run(command, check=True, capture_output=True)
    assert_describes(graph, directory / "out/run.yaml")


def train_shard(steps, evaluates=False, wraps=False, matrices=None, **keys):
    """Takes ``steps[rank]`` steps. With ``matrices``, it mixes by itself."""
    model = mlp()
    optimizer = adamw(model)
    keys |= {"evaluate": lambda model: flat(model).sum(), "evaluate_every": 2} if evaluates else {}
    keys = {"algorithm": "d-psgd", **QUIET, **keys}
    if wraps:
        model = gossamer.GossipDataParallel(model, **keys)
    with model.gossip if wraps else gossamer.join(model, optimizer, **keys) as gossip:
        gossip.attach(optimizer)
        for step in gossip.steps(steps[gossip.rank]):
            train(model, optimizer, 1, step)
            if matrices is not None:
                mix(gossip, matrices[step])
            gossip.log(mark=100 * gossip.rank + step)
        return flat(model)


def with_unequal_shards(peers, section, graph, directory):
    """Evaluations, the wrapper and real processes change nothing, and all logged values are kept."""
    steps = [3 + rank % 3 for rank in range(peers)]
    network = {"nic_bandwidth": "50 kbit/s", "compute": {"exponential": "100 ms"}}
    plain, measured = (
        gossamer.simulate(
            train_shard, peers, params={"steps": steps, **more}, topology=section, network=network
        )
        for more in ({}, {"evaluates": True})
    )
    real = launch(train_shard, peers, steps, True, True, topology=section, out=directory)
    assert_identical(measured.values, plain.values)
    assert_identical(real, plain.values)
    assert measured.peers[["seconds", "bytes_sent"]].equals(plain.peers[["seconds", "bytes_sent"]])
    marks = [[rank, step + 1, 100 * rank + step] for rank in range(peers) for step in range(steps[rank])]
    for results in measured, gossamer.results(directory):
        assert results.metrics[["peer", "step", "mark"]].dropna().values.tolist() == marks
        assert list(results.curves.dropna(subset="test_loss").step) == [0, 2, 5]


def with_a_python_rule(peers, section, graph, directory):
    params = {"steps": [4] * peers, "evaluates": True}
    built_in = gossamer.simulate(train_shard, peers, params=params, topology=section)
    ours = gossamer.simulate(
        train_shard, peers, params=params | {"matrices": graph.matrices(4)}, algorithm="custom"
    )
    assert_close(ours.values, built_in.values, atol=1e-5)
    columns = ["step", "test_loss", "local_test_loss", "consensus_distance"]
    numpy.testing.assert_allclose(ours.curves[columns], built_in.curves[columns], atol=1e-4)


def check(front_ends, family, examples):
    @settings(
        max_examples=examples,
        deadline=None,
        derandomize=True,
        database=None,
        phases=[Phase.generate],  # shrinking takes minutes
        suppress_health_check=list(HealthCheck),  # they depend on the machine's load
    )
    @given(graphs(family))
    def same_graph(drawn):
        for front_end in front_ends:
            with tempfile.TemporaryDirectory() as directory:
                front_end(*drawn, Path(directory))

    same_graph()


def test_covers_the_documented_families():
    assert len(FAMILIES) >= 25 and {"ring", "torus", "equidyn"} <= set(FAMILIES)


@pytest.mark.long_except("one-peer-exponential")
@pytest.mark.parametrize("family", FAMILIES)
def test_simulated_front_ends(family):
    check([in_join, in_simulate, in_command], family, examples=2 if options_of(family, 8) else 1)


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name == "torus" else pytest.mark.long) for name in FAMILIES]
)
def test_front_ends_with_processes(family):
    check([in_launch, in_sweep, under_launcher], family, examples=1 if family == "torus" else 3)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:from step 4 on")
@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name == "epidemic" else pytest.mark.long) for name in FAMILIES]
)
def test_experiments(family):
    check([with_unequal_shards, with_a_python_rule], family, examples=2)


def test_edge_list_needs_no_peer_count():
    section = {"edges": [[peer, peer + 1, 0.05 * (peer + 1)] for peer in range(6)]}
    for front_end in in_join, in_simulate:
        front_end(7, section, Topology(section, 7), None)


@pytest.mark.long_except("compression1")
@pytest.mark.parametrize(
    "compression", [{"codec": "top-k", "ratio": 0.01}, {"codec": "sign"}, {"codec": "qsgd"}]
)
def test_exact_average_is_independent_of_the_codec(compression):
    def train(averages):
        model = numpy.zeros(50_000, "float32")
        with gossamer.Session(model) as session:
            values = numpy.random.default_rng(session.rank).standard_normal(model.size, "float32")
            means = [session.average(values) for _ in range(averages)]
            session.exchange(model, 0.1)
            session.finish(model)
        return means

    def average(**keys):
        network = {"nic_bandwidth": "1 Gbit/s", "latency": "20 ms"}
        without, including = (
            gossamer.simulate(train, 4, params={"averages": count}, network=network, **keys)
            for count in (1, 2)
        )
        return including.runs.seconds[0] - without.runs.seconds[0], including.values[0][0]

    dense_seconds, dense_mean = average(algorithm="d-psgd")
    seconds, mean = average(algorithm="choco-sgd", compression=compression)
    assert 0.1 < seconds == pytest.approx(dense_seconds, rel=0.1)
    assert mean.tobytes() == dense_mean.tobytes()
