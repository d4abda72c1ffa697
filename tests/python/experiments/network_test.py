"""The bytes and the simulated time that steps take on the network."""

import numpy
import pytest
import torch
from helpers.training import assert_identical, join, long, rank
from torch import nn

import gossamer

SHAPES = [(20001, torch.bfloat16), (33, torch.float32), (9999, torch.bfloat16), (50, torch.float16)]


def gradients_of(peer):
    generator = torch.Generator().manual_seed(peer)
    return [(1 + torch.rand(size, generator=generator)).to(dtype) for size, dtype in SHAPES]


@pytest.mark.long_except("{'algorithm': 'all-reduce-halving-doubling'}")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "auto"},
        {"algorithm": "choco-sgd", "exact_steps": 9},
        {"algorithm": "auto", "membership": {"mode": "elastic"}},
        {"algorithm": "all-reduce"},
        {"algorithm": "all-reduce", "buffer_mib": 0.1},
        {"algorithm": "all-reduce", "overlap": "layerwise", "bucket_mib": 0.01},
        {"algorithm": "all-reduce-halving-doubling"},
    ],
    ids=str,
)
def test_gradients_travel_in_their_own_dtype(settings):
    """In the second step, the last peer has finished and contributes zeros."""

    def run():
        model = nn.ParameterList(torch.zeros(size, dtype=dtype) for size, dtype in SHAPES)
        optimizer, means, totals = torch.optim.SGD(model.parameters(), 0), [], [0]
        with join(model, optimizer, **settings) as gossip:
            for _ in gossip.steps(1 if rank() == 3 else 2):
                optimizer.zero_grad()
                torch.autograd.backward(list(model), gradients_of(rank()))
                means.append([parameter.grad.clone() for parameter in model])
                optimizer.step()
                totals.append(gossip.stats()["bytes_sent"])
        return means, numpy.diff(totals) / sum(size for size, _ in SHAPES)

    results = gossamer.simulate(run, 4).values
    # DDP sends 3 bytes, or 6 in fp32. In the second step, a ring that overlaps with the backward pass stops
    # at the finished peer and is discarded. By then, peer k has sent at most k + 1 hops of 0.5 bytes.
    for peer, (means, sent) in enumerate(results):
        assert 2.5 < sent.min() and sent[0] <= 3.3 and sent[-1] <= 3.3 + 0.5 * (peer + 1)
        assert_identical(means, results[0][0][: len(means)])
    for mean, peers in zip(results[0][0], (4, 3), strict=True):
        for actual, *terms in zip(mean, *map(gradients_of, range(peers)), strict=True):
            expected = sum(term.double() for term in terms) / 4
            tolerance = 2 * torch.finfo(actual.dtype).eps
            torch.testing.assert_close(actual.double(), expected, rtol=tolerance, atol=0)


def test_exact_start_accepts_different_gradient_dtypes():
    def run():
        session = gossamer.Session(numpy.zeros(9, numpy.float32), out=None)
        gradient = torch.full((9,), 1 + 2**-10) if rank() else torch.ones(9, dtype=torch.bfloat16)
        session._peer.exchange.gradient([gradient], 0.1)
        session.exchange(numpy.zeros(9, numpy.float32), 0.1)
        session.finish(numpy.zeros(9, numpy.float32))
        return gradient[0].item()

    assert gossamer.simulate(run, 2).values == [1, 1 + 2**-11]


@pytest.mark.long
@pytest.mark.parametrize("size", [8_000_000, *long(25_000_000)])
@pytest.mark.parametrize(
    ("settings", "bytes_per_parameter", "hops"),
    [
        # For the larger model, the plan would choose fragments and no exact start.
        ({"exact_steps": 0, "synchronization": {"fragments": 1}}, 2 / 8, 2),
        ({"exact_steps": 25}, 6, 6),
        pytest.param({"algorithm": "all-reduce"}, 6, 6, marks=pytest.mark.long),
    ],
    ids=["default", "exact start", "all-reduce"],
)
def test_windows_fill_a_link_with_high_latency(size, settings, bytes_per_parameter, hops):
    def run():
        model = numpy.ones(size, numpy.float32)
        session = gossamer.Session(model, out=None, report={"interval_steps": 1}, **settings)
        for _ in range(4):
            if settings.get("exact_steps") != 0:
                session.gradient(model, 0.1)
            session.exchange(model, 0.1)
        session.finish(model)

    network = {"nic_bandwidth": "10 Gbit/s", "latency": "15 ms", "compute": "1 ms"}
    seconds = gossamer.simulate(run, 4, network=network).metrics.groupby("step").seconds.max()
    bound = bytes_per_parameter * size / 1.25e9 + hops * 0.015
    assert 0.5 < (seconds[3] - seconds[2]) / bound <= 2.5
