"""With whom AD-PSGD exchanges, and what it says if the network cannot keep up."""

import re

import numpy
import pytest
from helpers.logs import log_messages
from helpers.training import raises

import gossamer

PEERS = 6
STRAGGLER = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 2}]}


def active_to_passive(*hops):
    """Odd ranks start the exchanges, and even ones only reply."""
    edges = [[rank, (rank + hop) % PEERS] for rank in range(1, PEERS, 2) for hop in hops]
    return {"directed": True, "edges": edges}


def mix(steps=80, shape=4, apart_at=0, **settings):
    """Adds its rank to each model once. Returns a weight of the last local model, and the statistics."""
    model = numpy.zeros(shape, numpy.float32)
    offset = None
    with gossamer.Session(model, out=None, algorithm="ad-psgd", exact_steps=0, **settings) as session:
        for step in session.steps(steps):
            if offset is None and step >= apart_at:
                offset = session.rank
                model += offset
            session.exchange(model, 0.1)
        result = float(model.flat[0]), session.stats()
        session.finish(model)
    return result


GRAPHS = {
    "bipartite ring": active_to_passive(1, -1),
    "hops of 2^i + 1": active_to_passive(1, 3, 5),
    "one hop per round": {"schedule": [active_to_passive(hop) for hop in (1, 3, 5)]},
    "passive hub": {"directed": True, "edges": [[rank, 0] for rank in range(1, PEERS)]},
    "function": lambda number: active_to_passive(2 * number + 1),
}


@pytest.mark.parametrize("graph", GRAPHS)
def test_models_reach_their_mean(graph):
    results = gossamer.simulate(lambda: mix(topology=GRAPHS[graph]), PEERS, network=STRAGGLER)
    assert [weight for weight, _ in results.values] == pytest.approx([2.5] * PEERS, abs=1e-3)


def test_function_chooses_the_partners():
    results = gossamer.simulate(
        lambda: mix(topology=lambda _: active_to_passive(3)), PEERS, network=STRAGGLER
    )
    assert [weight for weight, _ in results.values] == pytest.approx([1.5, 2.5, 3.5] * 2, abs=1e-3)


def test_active_peers_stay_connected_without_their_passive_hub():
    graph = {"directed": True, "edges": [[rank, 3] for rank in range(3)]}
    results = gossamer.simulate(
        lambda: mix(200, apart_at=120, topology=graph, membership="elastic"),
        4,
        network={"compute": "1 s"},
        faults={"crashes": [{"peer": 3, "at": "5 s"}]},
    )
    assert [weight for weight, _ in results.values[:3]] == pytest.approx([1] * 3, abs=1e-3)


def test_rejects_separate_pairs():
    with raises("not connected", kind=gossamer.ConfigError):
        gossamer.simulate(lambda: mix(topology=active_to_passive(1)), PEERS)


def test_asynchronous_mode_asks_for_an_algorithm():
    with pytest.raises(gossamer.ConfigError, match=r"requires an asynchronous algorithm.*ad-psgd") as error:
        gossamer.simulate(lambda: gossamer.Session(numpy.zeros(1, "f"), synchronization={"mode": "async"}), 2)
    assert not re.search(r"\bd-psgd", str(error.value))


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({}, "preset: tuned"),
        ({"preset": "tuned"}, "synchronization.fragments"),
        ({"preset": "tuned", "synchronization": {"fragments": 4}}, None),
    ],
)
def test_slow_network_is_reported_until_the_remedies_are_followed(settings, remedy, capfd):
    network = {"compute": "100 ms", "nic_bandwidth": "1 Mbit/s"}  # 12,500 bytes per step
    results = gossamer.simulate(lambda: mix(320, (64, 256), **settings), 2, network=network)
    warnings = log_messages(capfd.readouterr().err, "this peer skipped")
    assert len(warnings) == (2 if remedy else 0)
    assert all(remedy in warning for warning in warnings)
    for _, stats in results.values:
        assert (stats["skipped"] > 160) == bool(remedy)
