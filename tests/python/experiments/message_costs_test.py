"""Tests that a script's collectives cost bytes and time, and that each point of a curve includes them."""

import numpy
import pytest
import torch

import gossamer

PEERS, STEPS = 4, 4
BYTES_PER_SECOND = 10_000
NETWORK = {"nic_bandwidth": "80 kbit/s", "compute": "1 ms"}
# Each takes the handle and a size, and has the least bytes that the mean peer must send per unit of size.
CALLS = {
    "mean": (lambda gossip, size: gossip.all_reduce(torch.rand(size)), 4 * 2 * 3 / 4),
    "maximum": (lambda gossip, size: gossip.all_reduce(torch.arange(size), "max"), 8 * 2 * 3 / 4),
    "tensors": (lambda gossip, size: gossip.all_gather(torch.rand(size)), 4 * 3),
    "equal objects": (lambda gossip, size: gossip.all_gather({"text": "x" * size}), 3),
    "equal broadcast": (lambda gossip, size: gossip.broadcast("x" * size), 3 / 4),
}


def communicate(call, size, algorithm="custom"):
    with gossamer.join(torch.nn.Linear(1, 1), None, algorithm) as gossip:
        for _ in gossip.steps(STEPS):
            gossip.end_step(0.1)
            if call:
                CALLS[call][0](gossip, size)


@pytest.mark.parametrize("size", [50, 700])
@pytest.mark.parametrize("call", CALLS)
def test_small_collectives_cost_bytes_and_time(call, size):
    results = gossamer.simulate(communicate, PEERS, params={"call": call, "size": size}, network=NETWORK)
    least = STEPS * size * CALLS[call][1]
    assert least <= results.runs.bytes_sent[0] < least + STEPS * 3000  # the headers
    assert results.runs.seconds[0] >= least / BYTES_PER_SECOND


def test_traffic_of_a_small_mean_does_not_grow_with_the_peers():
    results = gossamer.simulate(communicate, 16, params={"call": "mean", "size": 784})
    assert results.runs.bytes_sent[0] / STEPS < 16 * 4 * 784 / 4


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_collectives_add_to_the_traffic_of_a_built_in_algorithm(membership):
    def sent(call):
        params = {"call": call, "size": 500, "algorithm": "d-psgd"}
        return gossamer.simulate(communicate, PEERS, params=params, membership=membership).runs.bytes_sent[0]

    assert sent("equal objects") - sent(None) >= STEPS * 3 * 500


def test_real_processes_count_small_collectives():
    peers = gossamer.launch(communicate, 2, params={"call": "equal objects", "size": 1000}).peers
    assert (peers.bytes_sent >= STEPS * 1000).all() and (peers.bytes_sent < STEPS * 2500).all()
    assert peers.bytes_sent.sum() == pytest.approx(peers.bytes_received.sum(), rel=0.05)


def test_rejects_equally_many_elements_in_other_shapes():
    def train():
        with gossamer.join(torch.nn.Linear(1, 1), None, "custom") as gossip:
            with pytest.raises(gossamer.ConfigError, match="same shape"):
                gossip.all_reduce(torch.zeros([(2, 600), (600, 2)][gossip.rank]))

    gossamer.simulate(train, 2)


@pytest.mark.parametrize("interval", [1, 4])
@pytest.mark.parametrize("algorithm", ["custom", "d-psgd"])
@pytest.mark.parametrize("call", ["all_reduce", "all_gather", "broadcast", "exchange"])
def test_point_includes_the_communication_before_it(call, algorithm, interval):
    def train():
        seen = {}
        model = torch.nn.Linear(1, 1)
        with gossamer.join(model, None, algorithm, evaluate=lambda: 1.0, evaluate_every=3) as gossip:
            for step in gossip.steps(7):
                gossip.end_step(0.1)
                gossip.log(early=1)
                arguments = [[1 - gossip.rank]] if call == "exchange" else []
                getattr(gossip, call)(torch.rand(300), *arguments)
                seen[step + 1] = gossip.stats()["bytes_sent"], gossip.time()
        return seen

    results = gossamer.simulate(train, 2, network=NETWORK, report={"interval_steps": interval})
    points = results.curves.set_index("step")
    for step in 3, 6:
        sent = numpy.mean([seen[step][0] for seen in results.values])
        seconds = max(seen[step][1] for seen in results.values)
        assert points.local_test_loss[step] == 1
        assert points.bytes_sent[step] == pytest.approx(sent, abs=100) and sent > 500 * step
        assert points.seconds[step] == pytest.approx(seconds, rel=0.01)


def test_point_of_a_session_includes_its_average():
    def train():
        model = numpy.zeros(1, numpy.float32)
        with gossamer.Session(model, "d-psgd") as session:
            for _ in session.steps(3):
                session.exchange(model, 0.1)
                session.average(numpy.ones(1000, numpy.float32))
            session.finish(model)

    curves = gossamer.simulate(train, 2).curves
    assert list(curves.step) == [0, 1, 2, 3] and (curves.bytes_sent >= 4000 * curves.step).all()


@pytest.mark.parametrize(("algorithm", "every"), [("d-psgd", 2), ("d-psgd", None), ("ad-psgd", 2)])
def test_collectives_of_an_evaluation_are_counted_separately(algorithm, every):
    def train(size):
        def evaluate():
            return gossip.all_reduce(torch.ones(size)).mean() + len(gossip.all_gather("x" * size))

        model = torch.nn.Linear(1, 1)
        with gossamer.join(model, None, algorithm, evaluate=evaluate, evaluate_every=every) as gossip:
            for _ in gossip.steps(STEPS):
                gossip.end_step(0.1)

    small, large = (gossamer.simulate(train, 2, params={"size": size}).peers for size in (1, 500))
    assert large.bytes_sent.sum() == pytest.approx(small.bytes_sent.sum(), abs=400)
    assert (large.evaluation_bytes > small.evaluation_bytes + 2000).all()
