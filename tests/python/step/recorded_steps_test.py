"""Pins the calls of the worker and the final weights of common training loops.

Each run takes two steps of the exact start and three of gossip. After an intended change of behaviour, run
this file as a script, with tests and tests/python on PYTHONPATH, to rewrite recorded_steps.json.
"""

import json
import math
from pathlib import Path

import pytest
import torch
from helpers.training import adamw, flat, loss_of, mlp, sgd

import gossamer

RECORDINGS = Path(__file__).with_name("recorded_steps.json")
STEPS = 5
RECORDED_CALLS = (
    "gradient",
    "step",
    "average_statistic",
    "observe_update",
    "observe_statistic",
    "settle_clipping",
)
SETTINGS = {
    "d-psgd": {"algorithm": "d-psgd", "topology": "ring", "exact_steps": 2, "lr_scale": "auto"},
    "all-reduce": {"algorithm": "all-reduce"},
    "gradient-tracking": {"algorithm": "gradient-tracking", "topology": "ring", "exact_steps": 2},
}


class Recorder:
    """Forwards to an object of the binding, and notes the calls that communicate or end a step."""

    def __init__(self, target, calls):
        self.target, self.calls = target, calls

    def __getattr__(self, name):
        if name in RECORDED_CALLS:
            self.calls.append(name)
        return getattr(self.target, name)


def plain(gossip, model, optimizers, step):
    loss_of(model, step, gossip.rank).backward()
    for optimizer in optimizers:
        optimizer.step()


def accumulating(gossip, model, optimizers, step):
    with gossip.no_sync():
        loss_of(model, 10 + step, gossip.rank).backward()
    loss_of(model, step, gossip.rank).backward()
    gossip.clip_grad_norm_(0.5)
    optimizers[0].step()


def with_closure(gossip, model, optimizers, step):
    optimizers[0].step(lambda: loss_of(model, step, gossip.rank).backward())


def overflowing(gossip, model, optimizers, step):
    factor = math.inf if gossip.rank == 1 and step in (0, 3) else 1
    (loss_of(model, step, gossip.rank) * factor).backward()
    if model[0].weight.grad.isfinite().all():
        optimizers[0].step()


def hand_written(gossip, model, optimizers, step):
    loss_of(model, step, gossip.rank).backward()
    for parameter in model.parameters():
        parameter.data.sub_(parameter.grad, alpha=0.1)
    gossip.end_step(0.1)


LOOPS = {
    "plain": (plain, lambda model, create: [create(model)]),
    "accumulating": (accumulating, lambda model, create: [create(model)]),
    "closure": (with_closure, lambda model, create: [create(model)]),
    "two optimizers": (plain, lambda model, create: [sgd(model[0]), create(model[2])]),
    "overflowing": (overflowing, lambda model, create: [create(model)]),
    "hand-written": (hand_written, lambda model, create: []),
}
CASES = [(loop, name) for loop in LOOPS for name in SETTINGS]
CASES.remove(("hand-written", "gradient-tracking"))  # which processes the gradients in optimizer.step()


def record(loop, name):
    """Returns rank 1's calls in each iteration, and a sample of its last local weights."""
    iterate, create_optimizers = LOOPS[loop]

    def run():
        model = mlp(device="cpu")
        optimizers = create_optimizers(model, sgd if name == "gradient-tracking" else adamw)
        with gossamer.join(model, optimizers) as gossip:
            calls, comm = [], gossip._comm
            comm.peer._worker = Recorder(comm.peer.worker, calls)
            comm.rule = Recorder(comm.rule, calls)
            comm.group = Recorder(comm.group, calls)
            comm.exchange = Recorder(comm.exchange, calls)
            for step in gossip.steps(STEPS):
                calls.append("|")
                model.zero_grad()
                iterate(gossip, model, optimizers, step)
            weights = [round(value, 7) for value in flat(model)[::20].tolist()]
            return {"calls": " ".join(calls), "weights": weights}

    torch.manual_seed(0)
    return gossamer.simulate(run, 3, **SETTINGS[name]).values[1]


@pytest.mark.quick
@pytest.mark.parametrize(("loop", "name"), CASES)
def test_loop_behaves_as_recorded(loop, name):
    expected, actual = json.loads(RECORDINGS.read_text())[f"{loop}, {name}"], record(loop, name)
    assert actual["calls"] == expected["calls"]
    assert actual["weights"] == pytest.approx(expected["weights"], abs=1e-5)


if __name__ == "__main__":
    lines = [f'  "{loop}, {name}": {json.dumps(record(loop, name))}' for loop, name in CASES]
    RECORDINGS.write_text("{\n" + ",\n".join(lines) + "\n}\n")
