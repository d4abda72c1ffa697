"""How long peers wait for each other if their step times differ, in virtual time."""

import pytest
import torch
from torch import nn

import gossamer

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
        with gossamer.join(model, optimizer, exact_steps=2, out=None) as gossip:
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
    assert lead[12] > 0.04 and lead[13] == pytest.approx(0, abs=0.002)
