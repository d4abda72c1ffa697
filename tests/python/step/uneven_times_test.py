"""How long peers wait for each other if their step times differ, in virtual time."""

import math

import numpy
import pytest
import torch
from helpers.training import raises
from torch import nn

import gossamer
from gossamer._comm.deferred_sums import DeferredSums

SIGMA = 0.094  # of the step times, if the lengths of the sequences vary
STEP_S = 0.1
VARYING = {"compute": {"lognormal": f"{STEP_S} s", "sigma": SIGMA}}
ALGORITHMS = {
    "default": {},
    "choco-sgd": {"algorithm": "choco-sgd", "preset": "tuned"},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned"},
}


def simulate(steps, peers, network, scale=lambda step, rank: 1, make_hook=lambda gossip: None, **settings):
    """Runs a loop that counts tokens, logs and clips. Returns the time at which each peer ends each step."""

    def train():
        model = nn.ParameterList([torch.zeros(256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        with gossamer.join(model, optimizer, exact_steps=2, overlap="delayed", out=None) as gossip:
            after_step = make_hook(gossip)
            for step in gossip.steps(steps):
                model[0].grad = scale(step, gossip.rank) * torch.randn(256) / gossip.estimate_mean(16)
                gossip.log(1.0)
                gossip.clip_grad_norm_(10.0)
                optimizer.step()
                if after_step:
                    after_step(step)

    results = gossamer.simulate(train, peers, network=network, report={"interval_steps": 1}, **settings)
    return results.metrics.pivot_table("seconds", "step", "peer")


def duration(ends, first, last):
    return ends.loc[last].max() - ends.loc[first].max()


@pytest.mark.long_except("default-fixed")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize("name", ["default", "choco-sgd"])
def test_spike_of_the_last_peer_costs_a_round_trip(name, membership):
    """A pause makes it late, so the others have to answer while they compute their next step."""
    network = {"compute": "107 ms", "latency": "50 us"}
    faults = {"pauses": [{"peer": 1, "at": "550 ms", "length": "20 ms"}]}
    spikes = range(10, 30, 4)

    def scale(step, rank):
        return 5 if rank == 1 and step in spikes else 1

    ends = simulate(30, 3, network, scale, faults=faults, membership={"mode": membership}, **ALGORITHMS[name])
    assert duration(ends, 8, 29) == pytest.approx(21 * 0.107, abs=len(spikes) * 0.002)


def test_simulated_peer_has_no_gradient_before_it_has_computed_it():
    network = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 1.5}]}
    ends = simulate(16, 2, network, lambda step, rank: 5 if (step, rank) == (12, 0) else 1)
    lead = ends[1] - ends[0]
    assert lead[13] > 0.04 and lead[14] == pytest.approx(0, abs=0.002)  # the next step settles a spike


@pytest.mark.long
@pytest.mark.parametrize("name", ALGORITHMS)
def test_varying_steps_with_spikes_and_sums_hardly_wait(name):
    """An all-reduce would wait 14 %, which is the mean of the largest of eight step times."""
    spikes = numpy.random.default_rng(0).random((130, 8)) < 0.02

    def sum_every_tenth_step(gossip):
        sums, reached = DeferredSums(gossip._comm), 0

        def after_step(step):
            nonlocal reached
            sums.advance()
            while reached <= step:  # the step of an asynchronous job may jump or repeat
                if reached % 10 == 0:
                    sums.begin([1.0])
                if reached % 10 == 5:
                    assert sums.take() == [8]
                reached += 1

        return after_step

    ends = simulate(
        130,
        8,
        VARYING,
        lambda step, rank: 1 + 2 * spikes[step, rank],
        sum_every_tenth_step,
        **ALGORITHMS[name],
    )
    limit = {"default": 1.05, "choco-sgd": 1.14, "ad-psgd": 1.03}[name]
    assert duration(ends, 20, 120) < limit * 100 * STEP_S * math.exp(SIGMA**2 / 2)


@pytest.mark.parametrize("delay", [0, 3])
def test_deferred_sums_are_exact_and_independent_of_timing(delay):
    values = numpy.random.default_rng(0).lognormal(0, 9, (8, 3, 2))  # by step and rank

    def train():
        model = nn.ParameterList([torch.zeros(4)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, exact_steps=0, out=None) as gossip:
            sums, results = DeferredSums(gossip._comm), []
            for step in gossip.steps(len(values)):
                model[0].grad = torch.ones(4)
                optimizer.step()
                sums.begin(values[step, gossip.rank].tolist())
                if step >= delay:
                    results.append(sums.take())
            return results + [sums.take() for _ in range(delay)]

    expected = (values[:, 0] + values[:, 1] + values[:, 2]).tolist()
    for slow in 0, 1:
        network = {"latency": "30 ms", "stragglers": [{"peer": slow, "factor": 9}]}
        assert gossamer.simulate(train, 3, network=network).values == [expected] * 3


def test_deferred_sum_rejects_a_vector_of_another_length():
    def train():
        model = nn.ParameterList([torch.zeros(4)])
        with gossamer.join(model, torch.optim.SGD(model.parameters()), out=None) as gossip:
            sums = DeferredSums(gossip._comm)
            sums.begin([1.0] * (1 + gossip.rank))
            sums.take()

    with raises("peer 1 sent 16 bytes for a sum of 8"):
        gossamer.simulate(train, 2)
