"""Each simulated peer draws the numbers that it would draw in a process of its own."""

import random

import numpy
import torch

import gossamer
from gossamer._runtime import rng


def draw(rank, step):
    """The counts vary, so that NumPy has a spare normal value at some switches and refills its words."""
    return (
        numpy.random.standard_normal((rank + step) % 4).tolist(),
        numpy.random.random(400 * (step % 2)).tolist(),
        random.gauss(0, 1),
        torch.randn(1).item(),
    )


def test_switches_leave_the_streams_unchanged():
    def train():
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gossamer.join(model, optimizer, "custom", "ring") as gossip:
            start = rng.get_state()
            alone = [draw(gossip.rank, step) for step in range(10)]
            rng.set_state(start)
            for step in range(10):
                assert draw(gossip.rank, step) == alone[step]
                gossip.all_gather(step)

            # A restored state may differ from the current one only in the spare value.
            kind, words, position, *_ = numpy.random.get_state()
            numpy.random.set_state((kind, words, position, 1, gossip.rank + 0.5))
            gossip.all_gather(None)
            assert numpy.random.standard_normal() == gossip.rank + 0.5

    numpy.random.seed(1)
    expected = numpy.random.standard_normal(3).tolist()
    numpy.random.seed(1)
    first = numpy.random.standard_normal()
    gossamer.simulate(train, 3)
    assert [first, *numpy.random.standard_normal(2)] == expected
