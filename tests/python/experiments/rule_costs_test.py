"""The gradients and messages of a rule cost the virtual time and the bytes that they should."""

import numpy
import pytest
import torch
from helpers.rules import GRAPHS, all_reduce, choco_sgd, classifier, d_psgd, gradient_tracking, quadratic, run
from numpy.testing import assert_allclose

import gossamer

NETWORKS = {
    "slow": {"nic_bandwidth": "10 Mbit/s", "latency": "5 ms"},
    "uneven": {
        "latency": "0.5 ms",
        "compute": {"lognormal": "10 ms", "sigma": 0.5},
        "stragglers": [{"peer": 1, "factor": 2}],
    },
}
LARGE = 100_000  # elements, against which headers do not matter


def assert_same_costs(ours, theirs):
    for column in "seconds", "bytes_sent", "bytes_received":
        assert_allclose(ours.peers[column], theirs.peers[column], rtol=0.05, err_msg=column)
    assert_allclose(ours.curves.seconds, theirs.curves.seconds, rtol=0.05)


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("graph", ["irregular", "directed", "periodic", "random"])
@pytest.mark.parametrize("rule", [d_psgd, gradient_tracking])
def test_costs_equal_those_of_the_built_in_algorithm(rule, graph, network):
    task, settings = classifier(width=400), {"topology": GRAPHS[graph], "network": NETWORKS[network]}
    name = rule.__name__.replace("_", "-")
    assert_same_costs(run(task, rule, 7, 12, **settings), run(task, name, 7, 12, **settings))


@pytest.mark.parametrize(
    "inequality",
    [
        {"stragglers": [{"peer": 1, "factor": 3}]},
        {"racks": [{"peers": "0-2", "uplink": "5 Mbit/s"}, {"peers": "3-6", "uplink": "20 Mbit/s"}]},
        {"routed": False, "links": [{"from": 0, "to": 1, "bandwidth": "2 Mbit/s"}]},
    ],
    ids=["straggler", "racks", "links"],
)
@pytest.mark.parametrize("graph", ["irregular", "periodic"])
def test_time_on_an_unequal_slow_network_equals_that_of_the_built_in_algorithm(graph, inequality):
    task, settings = (
        classifier(width=400),
        {"topology": GRAPHS[graph], "network": NETWORKS["slow"] | inequality},
    )
    ours, theirs = (run(task, each, 7, 12, **settings) for each in (d_psgd, "d-psgd"))
    assert_allclose(ours.peers.seconds, theirs.peers.seconds, rtol=1e-6)


@pytest.mark.parametrize("codec", ["sign", "top-k", "threshold"])
def test_compressed_costs_equal_those_of_the_built_in_algorithm(codec):
    task, settings = classifier(width=400), {"compression": codec, "network": NETWORKS["slow"]}
    theirs = run(task, "choco-sgd", 5, 12, mixing={"step_size": 0.3}, **settings)
    assert_same_costs(run(task, choco_sgd, 5, 12, **settings), theirs)


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "graph"), [(d_psgd, "irregular"), (d_psgd, "periodic"), (gradient_tracking, "irregular")]
)
def test_costs_of_a_model_of_many_chunks_equal_those_of_the_built_in_algorithm(rule, graph):
    task = classifier(width=200_000)
    settings = {"topology": GRAPHS[graph], "network": {"nic_bandwidth": "1 Gbit/s", "latency": "2 ms"}}
    trainer, name = {"optimizer": {"learning_rate": 1e-5}}, rule.__name__.replace("_", "-")
    assert_same_costs(*(run(task, each, 7, 6, trainer=trainer, **settings) for each in (rule, name)))


def costs_of(send, peers=4, **settings):
    """Returns the totals of each peer after one step that only calls ``send(peer, large_vector)``."""

    def rule(peer, x):
        for _ in peer.steps():
            send(peer, torch.randn(LARGE))
            peer.report(x)

    return run(quadratic(peers), rule, steps=1, **settings).peers


@pytest.mark.parametrize("network", [{}, {"in_order": False}], ids=["lockstep", "engine"])
@pytest.mark.parametrize(
    ("send", "vectors_sent", "compression"),
    [
        (lambda peer, value: peer.mix(value, value.double()), [6] * 4, None),
        (lambda peer, value: peer.neighbours(value.half()), [1] * 4, None),
        (lambda peer, value: peer.fetch(value, ranks=[0, 0, 1]), [3, 3, 0, 0], None),
        (lambda peer, value: peer.fetch(value, ranks=peer.rank), [0] * 4, None),
        (lambda peer, value: peer.average(value), [1.5] * 4, None),
        (lambda peer, value: peer.mix(peer.compress(value)), [2] * 4, None),
        (lambda peer, value: peer.mix(peer.compress(value), value), [3] * 4, "bf16"),
        (lambda peer, value: peer.fetch(peer.compress(value), ranks=2), [0, 0, 1.5, 0], "bf16"),
    ],
)
def test_messages_count_their_payloads(send, vectors_sent, compression, network):
    peers = costs_of(send, compression=compression, network=network)
    assert_allclose(peers.bytes_sent / (4 * LARGE), vectors_sent, atol=0.03)
    assert peers.bytes_received.sum() / (4 * LARGE) == pytest.approx(sum(vectors_sent), abs=0.1)


@pytest.mark.parametrize("network", [{}, {"in_order": False}], ids=["lockstep", "engine"])
def test_each_gradient_takes_the_compute_time(network):
    def rule(peer, x):
        peer.gradient(x)
        for step in peer.steps():
            for _ in range(step):
                peer.gradient(x)
            peer.loss(x)
            peer.report(x)
        peer.gradient(x)

    results = run(quadratic(3), rule, steps=4, network={"compute": "1 s"} | network)
    assert_allclose(results.curves.seconds, [0, 1, 2, 4, 8], atol=0.01)


@pytest.mark.parametrize("network", [{}, pytest.param({"in_order": False}, marks=pytest.mark.long)])
def test_messages_that_depend_on_each_other_add_their_latencies(network):
    def seconds_per_step(send):
        def rule(peer, x):
            for _ in peer.steps():
                send(peer, x)
                peer.report(x)

        times = run(quadratic(8), rule, steps=6, network={"latency": "1 s"} | network).curves.seconds
        return (times[5] - times[3]) / 2

    assert seconds_per_step(lambda peer, x: peer.mix(x, x)) == pytest.approx(1, rel=0.01)
    assert seconds_per_step(lambda peer, x: peer.mix(peer.mix(x))) == pytest.approx(2, rel=0.01)
    assert seconds_per_step(lambda peer, x: peer.fetch(x, ranks=peer.rank ^ 1)) == pytest.approx(2, rel=0.01)
    assert seconds_per_step(lambda peer, x: peer.average(x)) == pytest.approx(2 * numpy.log2(8), rel=0.01)


def test_average_sends_as_much_as_the_built_in_all_reduce():
    task, trainer = (
        classifier(width=2000),
        {"steps": 4, "batch_size": 4, "optimizer": {"learning_rate": 0.01}},
    )
    theirs = gossamer.simulate(task, 7, algorithm="all-reduce", trainer=trainer)
    assert_allclose(
        run(task, all_reduce, 7, trainer=trainer).peers.bytes_sent, theirs.peers.bytes_sent, rtol=0.05
    )
