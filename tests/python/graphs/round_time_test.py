"""A time-varying graph and an all-gather cost no more virtual time than their messages."""

import functools

import numpy as np
import pytest
import torch

import gossamer
from gossamer import Topology

FIRST_ROUNDS = 10
FAR = {"latency": "50 ms", "compute": "10 ms"}
NARROW = {"nic_bandwidth": "10 Mbit/s", "latency": "5 ms", "compute": "10 ms"}
# The network, and the parameters of the model.
LIMITS = {"latency": (FAR, 8), "bandwidth": (NARROW, 6634)}
FAMILIES = ["ring", "random-matching", "one-peer-exponential", "one-peer-hypercube", "base"]


def mix(parameters, rounds, **settings):
    model = np.zeros(parameters, np.float32)
    session = gossamer.Session(model, **{"algorithm": "d-psgd", **settings})
    model += session.rank
    for _ in session.steps(rounds):
        session.exchange(model, 0.0)
    mixed = model[0]
    session.finish(model)
    return mixed


def slowdown(topology, limit, rounds, first=FIRST_ROUNDS, faults=None, **settings):
    """Returns the time of the rounds after the `first`, as a multiple of the predicted time."""
    network, parameters = LIMITS[limit]
    run = functools.partial(mix, parameters, rounds, topology=topology, **settings)
    results = gossamer.simulate(
        run, topology.peers, network=network, faults=faults, report={"interval_steps": 1}
    )
    seconds = results.metrics.groupby("step").seconds.mean()
    return (
        (seconds[rounds] - seconds[first]) / (rounds - first) / topology.round_time(network, 4 * parameters)
    )


@pytest.mark.long_except("32-random-matching-latency", "32-one-peer-exponential-bandwidth")
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("peers", [32, 256])
def test_rounds_take_the_predicted_time(peers, family, limit):
    assert slowdown(Topology(family, peers), limit, rounds=40) == pytest.approx(1, abs=0.15)


@pytest.mark.long_except("sgp")
@pytest.mark.parametrize("algorithm", ["sgp", "choco-sgd"])
def test_new_edges_cost_other_algorithms_nothing(algorithm):
    topology = Topology("random-matching", 16)
    assert slowdown(topology, "latency", rounds=25, algorithm=algorithm) == pytest.approx(1, abs=0.05)


def test_new_edges_cost_nothing_with_few_mailboxes():
    """The budget holds fewer mailboxes than there are peers, so they move from sender to sender."""
    topology = Topology("random-matching", 16)
    assert slowdown(topology, "latency", rounds=40, buffer_mib=0.002) == pytest.approx(1, abs=0.05)


def test_peers_get_back_into_phase_after_a_pause():
    faults = {
        "pauses": [{"peer": 1, "at": "1 s", "length": "22 ms"}, {"peer": 2, "at": "1.5 s", "length": "90 ms"}]
    }
    assert slowdown(Topology("one-peer-exponential", 8), "bandwidth", 120, first=60, faults=faults) < 1.05


@pytest.mark.parametrize("family", ["random-matching", "one-peer-exponential"])
def test_weights_do_not_depend_on_the_timing(family):
    run = functools.partial(mix, 6634, 12, topology=family)
    late = {"pauses": [{"peer": 1, "at": "0.2 s", "length": "22 ms"}]}
    values = gossamer.simulate(run, 7, network=NARROW, faults=late).values
    assert values == gossamer.simulate(run, 7).values
    expected = np.linalg.multi_dot([*Topology(family, 7).matrices(12)[::-1], np.arange(7)])
    np.testing.assert_allclose(values, expected, atol=1e-5)


def share_models(how):
    model = torch.nn.Linear(100, 64)
    with gossamer.join(model, None, "d-psgd", topology="ring") as gossip:
        others = [peer for peer in range(gossip.world_size) if peer != gossip.rank]
        for step in gossip.steps(4):
            if step == 2 and how == "all_gather":
                gossip.all_gather(model.weight.detach())
            if step == 2 and how == "exchange":
                gossip.exchange(model.weight.detach(), others)
            gossip.end_step(0.1)


@pytest.mark.long_except("12")
@pytest.mark.parametrize("peers", [12, 24])
def test_all_gather_takes_about_as_long_as_an_exchange(peers):
    plain, exchanged, gathered = (
        gossamer.simulate(share_models, peers, params={"how": how}, network=NARROW).runs.seconds[0]
        for how in ("nothing", "exchange", "all_gather")
    )
    assert gathered - plain < 1.25 * (exchanged - plain)


def value_of(rank):
    """Some values are empty or small enough for the control plane."""
    return torch.arange([9000, 0, 5, 20_000][rank % 4]) + rank


def gather_values(parameters, **settings):
    """Returns the ranks of each call's values."""
    model = torch.nn.Linear(parameters, 1)
    gathered_ranks = []
    with gossamer.join(model, None, "d-psgd", topology="ring", **settings) as gossip:
        for _ in gossip.steps(3):
            gathered = gossip.all_gather((gossip.rank, value_of(gossip.rank)))
            assert all(torch.equal(value, value_of(rank)) for rank, value in gathered)
            gathered_ranks.append([rank for rank, _ in gathered])
            gossip.end_step(0.1)
    return gathered_ranks


@pytest.mark.long_except("direct", "closed ports")
@pytest.mark.parametrize(
    ("peers", "parameters", "faults"),
    [
        pytest.param(7, 10, None, id="direct"),
        pytest.param(5, 10, {"closed_ports": [1, 3]}, id="closed ports"),
        pytest.param(67, 10, None, id="two steps"),
    ],
)
def test_all_gather_of_unequal_values(peers, parameters, faults):
    results = gossamer.simulate(functools.partial(gather_values, parameters), peers, faults=faults)
    assert results.values == [[list(range(peers))] * 3] * peers


@pytest.mark.long_except("0.6")
@pytest.mark.parametrize("crash_s", [0.3, 0.6, 0.9, 1.5])
def test_survivors_agree_on_an_all_gather_that_loses_a_member(crash_s):
    run = functools.partial(gather_values, 10, membership="elastic")
    faults = {"crashes": [{"peer": 3, "at": f"{crash_s} s"}]}
    values = gossamer.simulate(run, 5, network=NARROW, faults=faults).values
    survivors = [value for value in values if value is not None]
    assert survivors == [survivors[0]] * 4
    assert survivors[0][-1] == [0, 1, 2, 4]


class TestOutage:
    @staticmethod
    def simulate(algorithm, seconds):
        faults = {"broken_links": [{"peers": [0, 1], "from": "100 s", "until": f"{100 + seconds} s"}]}
        run = functools.partial(mix, 8, 20, algorithm=algorithm, exact_steps=1)
        return gossamer.simulate(run, 4, network={"compute": "30 s"}, faults=faults)

    @pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "ad-psgd", "choco-sgd"])
    def test_is_waited_for(self, algorithm):
        assert self.simulate(algorithm, 500).runs.finished[0]

    def test_is_limited_by_the_hang_timeout(self):
        with pytest.raises(gossamer.Error, match=r"check the data network.*timeouts\.hang"):
            self.simulate("d-psgd", 5000)
