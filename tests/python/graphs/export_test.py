"""NumPy and networkx can read the files that `Topology.save()` writes."""

import json
from pathlib import Path

import networkx
import numpy
import pytest

from gossamer import Topology


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def exported(family, peers, name):
    Topology(family, peers).save(name)
    return Path(name)


def graph(path):
    return networkx.node_link_graph(json.loads(path.read_text()), edges="edges")


@pytest.mark.quick
def test_numpy_loads_the_matrices_of_all_rounds():
    w = numpy.load(exported("one-peer-exponential", 8, "w.npy"))
    assert w.shape == (3, 8, 8) and w.dtype == numpy.float64, (w.shape, w.dtype)
    for round in range(3):
        # Peer i receives from peer i - 2^round.
        expected = numpy.eye(8) / 2 + numpy.roll(numpy.eye(8), 2**round, axis=0) / 2
        assert (w[round] == expected).all(), w[round]
    assert numpy.allclose(w[2] @ w[1] @ w[0], 1 / 8)
    ring = numpy.load(exported("ring", 5, "w.npy"))[0]
    assert numpy.allclose(
        ring, (numpy.eye(5) + numpy.roll(numpy.eye(5), 1, 0) + numpy.roll(numpy.eye(5), -1, 0)) / 3
    )
    assert Topology("random-matching", 6).matrices(7).shape == (7, 6, 6)


@pytest.mark.quick
def test_networkx_reads_the_edges():
    torus = graph(exported("torus", 12, "g.json"))
    assert not torus.is_directed() and not torus.is_multigraph()
    w = numpy.load(exported("torus", 12, "w.npy"))[0]
    assert {(a, b, weight) for a, b, weight in torus.edges(data="weight")} == {
        (a, b, w[a, b]) for a in range(12) for b in range(a + 1, 12) if w[a, b]
    }
    second_round = Topology("one-peer-exponential", 8).to_networkx(1)
    assert second_round.is_directed()
    assert list(second_round.edges) == [(i, (i + 2) % 8) for i in range(8)]
