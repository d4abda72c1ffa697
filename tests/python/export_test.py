"""NumPy and networkx can read the output of `gossamer topology export`."""

import json
import subprocess
from pathlib import Path

import networkx
import numpy
import pytest


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def exported(arguments, name, *options):
    """Exports the result of `topology make ARGUMENTS` and returns the file's path."""
    topology = subprocess.check_output(["gossamer", "topology", "make", *arguments.split()])
    subprocess.run(["gossamer", "topology", "export", "-", "-o", name, *options], check=True, input=topology)
    return Path(name)


def graph(path):
    return networkx.node_link_graph(json.loads(path.read_text()), edges="edges")


def test_numpy_loads_the_matrices_of_all_rounds():
    w = numpy.load(exported("one-peer-exponential --peers 8", "w.npy"))
    assert w.shape == (3, 8, 8) and w.dtype == numpy.float64, (w.shape, w.dtype)
    for round in range(3):
        # Peer i receives from peer i - 2^round.
        expected = numpy.eye(8) / 2 + numpy.roll(numpy.eye(8), 2**round, axis=0) / 2
        assert (w[round] == expected).all(), w[round]
    assert numpy.allclose(w[2] @ w[1] @ w[0], 1 / 8)
    ring = numpy.load(exported("ring --peers 5", "w.npy"))[0]
    assert numpy.allclose(
        ring, (numpy.eye(5) + numpy.roll(numpy.eye(5), 1, 0) + numpy.roll(numpy.eye(5), -1, 0)) / 3
    )
    assert numpy.load(exported("random-matching --peers 6", "w.npy", "--rounds", "7")).shape == (7, 6, 6)


def test_networkx_reads_the_edges():
    torus = graph(exported("torus --peers 12", "g.json"))
    assert not torus.is_directed() and not torus.is_multigraph()
    w = numpy.load(exported("torus --peers 12", "w.npy"))[0]
    assert {(a, b, weight) for a, b, weight in torus.edges(data="weight")} == {
        (a, b, w[a, b]) for a in range(12) for b in range(a + 1, 12) if w[a, b]
    }
    schedule = graph(exported("one-peer-exponential --peers 8", "g.json"))
    assert schedule.is_directed() and schedule.is_multigraph()
    assert [(a, b) for a, b, round in schedule.edges(keys=True) if round == 1] == [
        (i, (i + 2) % 8) for i in range(8)
    ]


def test_rejects_invalid_output_path():
    for name, fragment in {"w.csv": ".npy", "absent/w.npy": "absent"}.items():
        result = subprocess.run(
            ["gossamer", "topology", "export", "-", "-o", name],
            input=b"{peers: 4, family: ring}",
            stderr=subprocess.PIPE,
        )
        assert result.returncode != 0 and fragment in result.stderr.decode(), result
