"""What a peer downloads when it starts, returns to an elastic run, or averages the model."""

import multiprocessing
import signal
import sys
import time

import numpy
import pytest
import torch
from helpers.training import join, rank
from torch import nn

import gossamer

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

WIDTH = 512
PARAMETERS = WIDTH * WIDTH
ELASTIC = {"mode": "elastic"}


def layer():
    torch.manual_seed(0)
    module = nn.Linear(WIDTH, WIDTH, bias=False)
    torch.manual_seed(1 + rank())  # for the batches
    return module


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(2, WIDTH)).square().mean().backward()
    optimizer.step()


class Table:
    """Registered state that is large, but not a module."""

    def __init__(self):
        self.values = torch.zeros(2048)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def test_only_the_moments_arrive_after_the_dry_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run():
        model, teacher, table, seen = layer(), layer(), Table(), []
        model.register_buffer("scales", torch.ones(2048))
        initial = model.weight.detach().clone()
        optimizer = torch.optim.Adam(model.parameters())
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=0)
        gossip.register_state(teacher=teacher, table=table)
        for step in gossip.steps(sys.maxsize):
            if gossip.rejoined:
                state = optimizer.state[model.weight]
                arrived = {
                    "weights": not model.weight.equal(initial),
                    "buffer": not model.scales.eq(1).all(),
                    "module": not teacher.weight.equal(initial),
                    "moment": state["exp_avg_sq"].any(),
                    "counter": state["step"] > 0,
                    "object": table.values.all(),
                }
                seen.append((gossip.in_dry_run, {name for name, value in arrived.items() if value}))
            elif (rank(), step) == (1, 3):
                signal.raise_signal(signal.SIGKILL)
            else:
                for tensor in (model.scales, teacher.weight.data, table.values):
                    tensor.fill_(2)
            take_step(model, optimizer)
            time.sleep(0.02)
            if any(gossip.all_gather(len(seen) == 3)):
                break
        gossip.finish()
        return seen

    def supervise():
        if rank() == 1:
            process = multiprocessing.get_context("fork").Process(target=run)
            process.start()
            process.join()
            assert process.exitcode == -signal.SIGKILL
        return run()

    dry_run, as_member, _ = gossamer.launch(supervise, 2)[1]
    assert dry_run == (True, {"weights", "buffer", "module", "counter", "object"})
    assert as_member == (False, {"weights", "buffer", "module", "moment", "counter", "object"})


@pytest.mark.parametrize("differing_peers", [0, 1])
def test_initial_weights_are_sent_only_where_they_differ(differing_peers):
    def run():
        model = numpy.ones(PARAMETERS, "float32")
        if 0 < rank() <= differing_peers:
            model[-1] = 2
        session = gossamer.Session(model, algorithm="d-psgd")
        waited = session.stats()["waited_s"]  # the counters of bytes begin with the training
        assert (model == 1).all()
        session.finish(model)
        return waited

    seconds_per_copy = 32 * PARAMETERS / 1e6
    copies = max(gossamer.simulate(run, 3, network={"bandwidth": "1 Mbit/s"}).values) / seconds_per_copy
    assert copies == pytest.approx(differing_peers, abs=0.05)


@pytest.mark.parametrize(
    ("unit", "fastest", "bytes_per_parameter"), [("Mbit/s", 0, 8), ("Mbit/s", 1, 8), ("Gbit/s", None, 12)]
)
def test_state_is_compressed_and_from_the_fastest_member_on_slow_links(unit, fastest, bytes_per_parameter):
    def run():
        model, surplus = layer(), []
        optimizer = torch.optim.Adam(model.parameters())
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=2)
        for _ in gossip.steps(24):
            if gossip.rejoined:
                assert optimizer.state[model.weight]["exp_avg_sq"].all()
            take_step(model, optimizer)
            stats = gossip.stats()  # gossip is symmetric, so the difference is the state
            surplus.append((stats["bytes_sent"] - stats["bytes_received"]) / PARAMETERS)
        gossip.finish()
        return surplus[-1] - surplus[3]

    network = {"compute": "10 s", "bandwidth": f"40 {unit}"}
    if fastest is not None:
        link = {"from": fastest, "bandwidth": f"200 {unit}", "both_ways": False}
        network["links"] = [{**link, "to": other} for other in range(3) if other != fastest]
    faults = {"crashes": [{"peer": 2, "at": "85 s", "restart_after": "20 s"}]}
    *sent, _ = gossamer.simulate(run, 3, network=network, faults=faults).values
    assert sum(sent) == pytest.approx(bytes_per_parameter, abs=1)
    assert fastest in (None, numpy.argmax(sent))


@pytest.mark.parametrize(("peers", "membership"), [(2, "fixed"), (3, "elastic"), (5, "fixed")])
def test_averaged_model_takes_at_most_half_the_bytes_on_slow_links(peers, membership):
    def run():
        model = numpy.zeros(PARAMETERS + 1, "float32")
        session = gossamer.Session(model, membership={"mode": membership}, exact_steps=0)
        for _ in session.steps(1):
            model += numpy.random.default_rng(session.rank).random(model.size, "float32")
            session.exchange(model, 0.1)
            with session.averaged_model() as mean:
                own = model.copy()
        session.finish(model)
        return own, mean

    traffic = []
    for bandwidth, tolerance in (("40 Gbit/s", 2**-22), ("40 Mbit/s", peers * 2**-8)):
        results = gossamer.simulate(run, peers, network={"bandwidth": bandwidth})
        models, means = zip(*results.values, strict=True)
        assert all((mean == means[0]).all() for mean in means)
        numpy.testing.assert_allclose(means[0], numpy.mean(models, 0, "float64"), rtol=tolerance)
        traffic.append(results.metrics.evaluation_bytes.sum())
    assert 0 < traffic[1] <= traffic[0] / 2
