"""The tuned presets of D-PSGD, AD-PSGD and CHOCO-SGD with ``synchronization.fragments``."""

import numpy
import pytest
import torch
from helpers.training import assert_identical, flat, raises
from torch import nn

import gossamer

ALGORITHMS = ["d-psgd", "ad-psgd", "choco-sgd"]


def simulate(function, peers, algorithm, fragments, **arguments):
    arguments = {"preset": "tuned", "synchronization.fragments": fragments} | arguments
    return gossamer.simulate(function, peers, algorithm=algorithm, **arguments)


@pytest.mark.long_except("3-d-psgd", "3-ad-psgd", "3-choco-sgd")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("peers", [3, 9])
def test_sends_a_fraction_and_reaches_the_mean(algorithm, peers):
    offsets = numpy.random.default_rng(0).standard_normal((peers, 16384), numpy.float32)

    def run():
        model = numpy.zeros(16384, numpy.float32)
        sent = []
        with gossamer.Session(model, out=None, exact_steps=0) as session:
            for step in range(200):
                if step == 33:
                    model += offsets[session.rank]
                session.exchange(model, 0.01)
                sent.append(session.stats()["bytes_sent"])
            local = model.copy()
            session.finish(model)
        return (sent[-1] - sent[-9]) / (sent[12] - sent[4]), local, model

    for share, local, final in simulate(run, peers, algorithm, 4).values:
        assert share == pytest.approx(1 / 4, abs=0.03)
        numpy.testing.assert_allclose(final, offsets.mean(0), atol=1e-4)
        numpy.testing.assert_allclose(local, final, atol=0.06)  # a few levels of an 8-bit model


def descend(steps, dtype=torch.float32, directory=None):
    """Moves noisily towards weights of 1. Returns the final weights."""
    model = nn.ParameterList([torch.full((20, 300), 0.5, dtype=dtype), torch.full((7,), 0.5)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    with gossamer.join(model, optimizer, exact_steps=1, out=None) as gossip:
        if directory:
            gossip.resume(directory)
        for step in gossip.steps(steps):
            generator = torch.Generator().manual_seed(100 * step + gossip.rank)
            for parameter in model:
                noise = 0.1 * torch.randn(parameter.shape, generator=generator)
                parameter.grad = (parameter.detach() - 1 + noise).to(parameter.dtype)
            optimizer.step()
    assert (model[0] - 1).abs().mean() < 0.1
    return flat(model)


@pytest.mark.long_except(*(f"torch.bfloat16-{algorithm}" for algorithm in ALGORITHMS))
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_resumes_within_a_sweep(algorithm, dtype, tmp_path):
    def run(name, steps):
        return simulate(lambda: descend(steps, dtype, tmp_path / name), 3, algorithm, 8).values

    run("interrupted", 43)
    resumed = run("interrupted", 60)
    if algorithm != "ad-psgd":
        assert_identical(resumed, run("whole", 60))


@pytest.mark.long_except("choco-sgd")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_peer_returns_within_a_sweep(algorithm):
    crash = {"peer": 1, "at": "405 ms", "restart_after": "50 ms"}
    arguments = {"network": {"compute": "10 ms"}, "faults": {"crashes": [crash]}, "membership": "elastic"}
    results = simulate(lambda: descend(90), 3, algorithm, 8, **arguments)
    assert results.peers.finished.all()
    assert_identical(results.values, [results.values[0]] * 3)


@pytest.mark.parametrize(
    ("algorithm", "settings", "cause"),
    [
        ("ad-psgd", {"preset": "paper"}, "tuned"),
        ("ad-psgd", {"synchronization.local_steps": 4}, "local steps"),
        ("d-psgd", {"synchronization.mode": "stale"}, "stale"),
        ("choco-sgd", {"compression": "top-k"}, "codec"),
    ],
)
def test_rejects(algorithm, settings, cause):
    with raises("synchronization.fragments", cause, kind=gossamer.ConfigError):
        simulate(lambda: descend(1), 2, algorithm, 4, **settings)
