"""A rule declares the sizes of its messages, and its peers can stay silent."""

import math

import numpy
import pytest
import torch
from helpers.rules import IRREGULAR, WAYS, optima, quadratic, run, values_of
from numpy.testing import assert_allclose

import gossamer
from gossamer import ConfigError

LARGE = 100_000  # bytes, against which headers do not matter


def in_each_step(body):
    def rule(peer, x):
        for step in peer.steps():
            result = body(peer, step)
            peer.report(x, excluded=peer.rank == 1)  # its traffic counts anyway
        return result

    return rule


@pytest.mark.parametrize("way", WAYS)
def test_declared_sizes_replace_the_real_ones(way, tmp_path):
    def send(peer, step):
        value = torch.full((4 * LARGE,), step + 0.1) * (peer.rank + 1)
        bits = 8 * LARGE * (peer.rank + step) - 7 * (peer.rank + step > 0)
        rows, ranks = peer.neighbours(value, peer.rank, bits=bits, silent=peer.rank == 3, fill=-1)
        peer.mix(value[: LARGE // 4])
        return rows[:, -1], ranks, peer.fetch(value, ranks=0, bits=8 * LARGE)[0]

    results = run(quadratic(4), in_each_step(send), steps=3, out=tmp_path / "out", **WAYS[way])
    declared = LARGE * numpy.array([2 * 3 + 3 * 3, 2 * 6, 2 * 9, 0])
    assert results.peers.bytes_declared.tolist() == declared.tolist()
    assert_allclose(results.peers.bytes_sent, declared + 6 * LARGE, atol=LARGE / 5)
    assert results.peers.bytes_received.sum() == pytest.approx(results.peers.bytes_sent.sum(), rel=0.01)
    rows, ranks, fetched = results.values[2]
    assert_allclose([*rows, *ranks, fetched], [4.2, -1, 1, -1, 2.1], rtol=1e-6)
    for each in results, gossamer.results(tmp_path / "out"):
        assert each.runs.compression.item() == "declared"
        assert each.runs.bytes_declared.item() == declared.mean()
        assert (each.curves.bytes_declared / LARGE).tolist() == [0, 2.25, 6, 11.25]


@pytest.mark.parametrize("way", ["lockstep", "engine"])
def test_declared_and_silent_messages_take_the_time_of_their_size(way):
    network = {"nic_bandwidth": "8 Mbit/s"} | WAYS[way].get("network", {})

    def seconds(elements, **options):
        rule = in_each_step(lambda peer, step: peer.mix(torch.zeros(elements), **options)[0])
        return run(quadratic(2), rule, steps=3, network=network).runs.seconds.item()

    real = seconds(LARGE // 4)
    assert real == pytest.approx(0.3, rel=0.05)
    assert seconds(LARGE, bits=8 * LARGE) == pytest.approx(real, rel=0.01)
    assert seconds(LARGE, silent=True, fill=0) < real / 20


def event_triggered(peer, x):
    public = mixed = x
    for step in peer.steps():
        x = x - 0.1 * peer.gradient(x)
        silent = (x - public).norm() < 0.3 * 0.9**step
        mixed = mixed + peer.mix(x - public, silent=silent, fill=0)
        public = torch.where(silent, public, x)
        x = x + mixed - public
        peer.report(x, silent=silent)
    return x


@pytest.mark.parametrize("way", WAYS)
def test_event_triggered_gossip_equals_numpy(way):
    weights = sum(numpy.roll(numpy.eye(4), shift, 0) for shift in (-1, 0, 1)) / 3
    x, public, messages = numpy.zeros((4, 3)), numpy.zeros((4, 3)), numpy.zeros(4)
    for step in range(20):
        x -= 0.1 * (x - optima(4))
        sends = numpy.linalg.norm(x - public, axis=1) >= 0.3 * 0.9**step
        public[sends] = x[sends]
        x += weights @ public - public
        messages += sends
    assert 0 < messages.min() and messages.max() < 15

    results = run(quadratic(4), event_triggered, steps=20, **WAYS[way])
    assert_allclose(values_of(results), x, atol=1e-12)
    assert "bytes_declared" not in results.runs and results.runs.compression.item() == "none"
    if way == "lockstep":  # each message has 100 bytes besides its values
        assert results.peers.bytes_sent.tolist() == (2 * (20 * 100 + messages * 24)).tolist()


@pytest.mark.parametrize("way", ["lockstep", "engine"])
@pytest.mark.parametrize("graph", [IRREGULAR, "complete"], ids=["irregular", "complete"])
def test_nothing_of_a_silent_peer_arrives(graph, way):
    def send(peer, step):
        silent = peer.rank % 3 == 0
        value = torch.where(silent, 1024.0, peer.rank + 1).double().repeat(2)
        poisoned = torch.where(silent, math.nan, value)
        results = []
        for sent, fill in (poisoned, -1), (peer.compress(value), "own"):
            options = {"silent": silent, "fill": fill}
            results += [peer.mix(sent, **options), peer.neighbours(sent, **options)]
            results += [peer.fetch(sent, ranks=list(range(7)), **options)]
        return peer.edges, [each[..., 0] for each in results]

    results = run(quadratic(7), in_each_step(send), steps=2, topology=graph, compression="bf16", **WAYS[way])
    for rank, (edges, received) in enumerate(results.values):
        for fill, (mixed, rows, fetched) in (
            (-1, received[:3]),
            (rank + 1 if rank % 3 else 1024, received[3:]),
        ):
            heard = numpy.array([each + 1 if each % 3 else fill for each in range(7)])
            assert fetched.tolist() == heard.tolist()
            assert rows.tolist() == [fill if each == rank else heard[each] for each in edges.ranks]
            assert_allclose(
                mixed, edges.weights.numpy() @ heard[edges.ranks] + edges.self_weight * heard[rank]
            )


@pytest.mark.filterwarnings("error:.*at its full size")
def test_declaration_pays_for_results_of_the_codec():
    def send(peer, step):
        first, second = (peer.compress(torch.randn(LARGE)) for _ in range(2))
        return peer.mix(2 * first, second + torch.randn(LARGE), bits=8)[0][0]

    runs = run(quadratic(4), in_each_step(send), steps=1, compression="bf16").runs
    assert runs.bytes_declared.item() == 2 and runs.bytes_sent.item() < 1000
    assert runs.compression.item() == "bf16 and declared"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bits": -1}, "at least 0"),
        ({"bits": math.nan}, "got nan"),
        ({"bits": 1e18}, "at most 1 GiB more"),
        ({"bits": [1, 2]}, "one number"),
        ({"bits": torch.ones(2)}, "one number"),
        ({"silent": True}, "needs a `fill`"),
        ({"silent": 1, "fill": 0}, "one bool"),
        ({"silent": torch.ones(2) > 0, "fill": 0}, "one bool"),
        ({"silent": "no", "fill": 0}, "one bool"),
    ],
)
def test_wrong_options(options, message):
    with pytest.raises(ConfigError, match=message):
        run(quadratic(3), in_each_step(lambda peer, step: peer.mix(1.0, **options)))
