"""What a peer downloads when it starts, and when it returns to an elastic run."""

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
    return nn.Linear(WIDTH, WIDTH, bias=False)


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


def test_weights_and_moments_arrive_only_after_the_dry_run(tmp_path, monkeypatch):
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
    assert dry_run == (True, {"counter", "object"})
    assert as_member == (False, {"weights", "buffer", "module", "moment", "counter", "object"})


@pytest.mark.parametrize("differing_peers", [0, 1])
def test_initial_weights_are_sent_only_where_they_differ(differing_peers):
    def run():
        model = numpy.ones(PARAMETERS, "float32")
        if 0 < rank() <= differing_peers:
            model[-1] = 2
        session = gossamer.Session(model, algorithm="d-psgd")
        sent = session.stats()["bytes_sent"]
        assert (model == 1).all()
        session.finish(model)
        return sent

    copies = sum(gossamer.simulate(run, 3).values) / (4 * PARAMETERS)
    assert copies == pytest.approx(differing_peers, abs=0.05)
