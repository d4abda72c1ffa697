"""The network trips of the default's steps, and the passes that let a model travel in a few large chunks."""

import numpy
import pytest
import torch
from helpers.training import assert_identical, flat
from torch import nn

import gossamer

THREE_CHUNKS = 3 * 2**20 + 1000  # as many as 25M parameters have


def seconds_per_step(train, peers, network):
    """Returns the simulated time of a step, once the connections are open."""
    metrics = gossamer.simulate(train, peers, network=network, report={"interval_steps": 1}).metrics
    seconds = metrics.groupby("step").seconds.max()
    return (seconds[9] - seconds[5]) / 4


def gossip_steps(size):
    def train():
        model = numpy.zeros(size, numpy.float32)
        with gossamer.Session(model, out=None, exact_steps=0) as session:
            for _ in session.steps(10):
                session.begin_update(model, 0.9)
                model[::256] += 1e-3 * session.rank
                session.exchange(model, 1e-3)
            session.finish(model)

    return train


@pytest.mark.long_except("2-1-1000")
@pytest.mark.parametrize("size", [1000, THREE_CHUNKS])
@pytest.mark.parametrize("peers, hops", [(2, 1), (4, 2), (8, 3)])
def test_step_takes_one_trip_per_hop(peers, hops, size):
    seconds = seconds_per_step(gossip_steps(size), peers, {"latency": "50 ms", "compute": "1 ms"})
    assert seconds == pytest.approx(hops * 0.05, rel=0.05)


@pytest.mark.long
def test_elastic_step_takes_one_trip_per_hop_also_on_new_edges():
    def train():
        model = numpy.zeros(THREE_CHUNKS, numpy.float32)
        with gossamer.Session(model, out=None, exact_steps=0, membership={"mode": "elastic"}) as session:
            for _ in session.steps(22):
                session.begin_update(model, 0.9)
                model[::256] += 1e-3 * session.rank
                session.exchange(model, 1e-3)
            session.finish(model)

    network, faults = {"latency": "50 ms", "compute": "1 ms"}, {"crashes": [{"peer": 1, "at": "1 s"}]}
    metrics = gossamer.simulate(
        train, 5, network=network, faults=faults, report={"interval_steps": 1}
    ).metrics
    assert metrics[metrics.step == 21].peer.nunique() == 4
    seconds = metrics.groupby("step").seconds.max()
    assert (seconds[21] - seconds[17]) / 4 <= 1.05 * 3 * 0.05


@pytest.mark.long
def test_round_trip_of_100_ms_hides_behind_the_step_of_a_large_model():
    network = {
        "latency": "50 ms",
        "compute": "250 ms",
        "nic_bandwidth": "100 Gbit/s",
        "emulated_model": {"parameters": 10**9},
    }
    assert seconds_per_step(gossip_steps(THREE_CHUNKS), 8, network) <= 1.05 * 0.25


@pytest.mark.long_except("auto-3-5000")
@pytest.mark.parametrize(
    "algorithm, peers, size",
    [
        ("auto", 4, 800_000),
        ("auto", 8, 800_000),
        ("auto", 3, 5000),
        ("ad-psgd", 4, 800_000),
        ("choco-sgd", 4, 800_000),
    ],
)
def test_exact_step_takes_the_trips_of_a_ring(algorithm, peers, size):
    def train():
        model = nn.ParameterList([torch.zeros(size)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        preset = {} if algorithm == "auto" else {"preset": "tuned"}
        with gossamer.join(model, optimizer, algorithm, out=None, **preset) as gossip:
            for _ in gossip.steps(10):
                optimizer.zero_grad()
                (model[0] - gossip.rank).square().sum().backward()
                optimizer.step()

    trips = seconds_per_step(train, peers, {"latency": "50 ms", "compute": "1 ms"}) / 0.05
    # A peer first says that it is ready. Without a background thread, the peers agree on the step earlier.
    assert round(trips) <= 2 * (peers - 1) + (3 if algorithm == "choco-sgd" else 1)


@pytest.mark.long
@pytest.mark.parametrize(
    "settings, bytes_per_parameter, trips",
    [
        ({"exact_steps": 25}, 6, 6),
        ({"algorithm": "all-reduce"}, 6, 6),
        ({"algorithm": "d-psgd"}, 8, 1),
        ({"algorithm": "d-psgd", "preset": "tuned", "exact_steps": 0}, 2, 2),
        ({"algorithm": "choco-sgd"}, 1, 1),
        ({"algorithm": "choco-sgd", "preset": "tuned", "exact_steps": 0}, 0.5, 1),
    ],
    ids=["exact", "all-reduce", "d-psgd", "tuned-d-psgd", "choco", "tuned-choco"],
)
def test_windows_fill_a_link_with_latency(settings, bytes_per_parameter, trips):
    size = 25_000_000

    def train():
        model = numpy.ones(size, numpy.float32)
        with gossamer.Session(model, out=None, **settings) as session:
            for _ in range(10):
                if settings.get("algorithm") in (None, "all-reduce"):
                    session.gradient(model.copy(), 0.1)
                session.exchange(model, 0.1)
            session.finish(model)

    seconds = seconds_per_step(
        train, 4, {"nic_bandwidth": "10 Gbit/s", "latency": "15 ms", "compute": "1 ms"}
    )
    assert seconds <= 2.5 * (bytes_per_parameter * size / 1.25e9 + trips * 0.015)


def mixed_weights(peers, dtypes, rows, **settings):
    def run():
        generator = torch.Generator().manual_seed(0)
        shapes = [(rows, 300), (7,), (2, 5000), (300, 1)]
        tensors = [0.05 * torch.randn(shape, generator=generator) for shape in shapes]
        model = nn.ParameterList(tensor.to(dtypes[i % len(dtypes)]) for i, tensor in enumerate(tensors))
        groups = [{"params": model[:2]}, {"params": model[2:], "momentum": 0.5}]
        optimizer = torch.optim.SGD(groups, lr=0.003, momentum=0.9)
        with gossamer.join(model, optimizer, exact_steps=1, out=None) as gossip:
            generator.manual_seed(1 + gossip.rank)
            for step in gossip.steps(7):
                if (step, gossip.rank) == (4, 1):
                    gossip.skip_step()
                    continue
                for parameter in model:
                    parameter.grad = torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
                optimizer.step()
            return flat(model)

    return gossamer.simulate(run, peers, **settings).values


NEW_EDGES = {"algorithm": "one-bit-gossip", "overlap": "delayed", "mixing": {"hops": 2}}
ALL_TYPES = [torch.bfloat16, torch.float32, torch.float16]


@pytest.mark.long_except("2-20-{'mixing': {'hops': 3}}-mixed")
@pytest.mark.parametrize("dtypes", [[torch.float32], ALL_TYPES], ids=["fp32", "mixed"])
@pytest.mark.parametrize(
    "peers, rows, settings",
    [
        (3, 7200, {}),
        (5, 20, {}),
        (8, 20, {}),
        (2, 20, {"mixing": {"hops": 3}}),
        (3, 20, {"mixing": {"hops": 1}}),
        (4, 20, {"mixing": {"lookahead": False}}),
        (5, 20, {"topology": "ring"}),
        (3, 20, {"membership": {"mode": "elastic"}}),
        (3, 3600, NEW_EDGES | {"topology": "random-matching"}),
        (5, 20, NEW_EDGES | {"topology": "random-ring"}),
    ],
    ids=str,
)
def test_large_chunks_give_bitwise_the_weights_of_small_ones(peers, rows, settings, dtypes):
    """With an explicit buffer size, each hop mixes a whole vector."""
    expected = mixed_weights(peers, dtypes, rows, buffer_mib=1, **settings)
    assert_identical(mixed_weights(peers, dtypes, rows, **settings), expected)


@pytest.mark.long_except("0")
@pytest.mark.parametrize("latency_ms", [0, 1])
def test_simulated_peers_do_not_sleep_through_requests_for_their_norms(latency_ms):
    def train():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        with gossamer.join(model, optimizer, exact_steps=4, out=None) as gossip:
            for step in gossip.steps(26):
                inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(4 * step + gossip.rank))
                optimizer.zero_grad()
                model(inputs).square().sum().backward()
                gossip.clip_grad_norm_(1.0)
                optimizer.step()

    network = {"compute": "10 ms", "latency": f"{latency_ms} ms"}
    metrics = gossamer.simulate(train, 4, network=network, report={"interval_steps": 1}).metrics
    assert metrics.seconds.max() < 2 * 26 * 0.01
