"""A rule runs on its model's GPU, with launches that do not depend on the number of peers."""

import sys

import pytest
from helpers.devices import FAKE_GPUS
from helpers.rules import classifier, every_call, run, values_of
from torch import nn

import gossamer

pytestmark = pytest.mark.gpu


def final_weights(device, start):
    from gossamer._runtime import forks, launch

    launch.forks_suffice = forks.forks_suffice  # the fork server has replaced it
    task = classifier(nn.BatchNorm1d(8), device=device)
    return values_of(run(task, every_call, 3, 3, getattr(gossamer, start), compression="top-k"))


@pytest.mark.long_except("simulate")
@pytest.mark.parametrize("start", ["simulate", "launch"])
def test_gpu_agrees_with_the_cpu(start, fork_server):
    expected = fork_server.call(final_weights, "cpu", "simulate")
    assert fork_server.call(final_weights, "cuda", start) == pytest.approx(expected, abs=1e-4)


def operations(peers, steps):
    """Counts the launches and copies of a whole run, which records every step."""
    fake_gpus = sys.modules["fake_gpus"]
    task = classifier(nn.BatchNorm1d(8), nn.Dropout(), device="cuda")
    before = fake_gpus.operations()[0]
    run(task, every_call, peers, steps, compression="top-k", report={"evaluate_every_epochs": 0})
    return fake_gpus.operations()[0] - before


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
def test_launches_do_not_grow_with_the_peers(fork_server):
    few, many = (fork_server.call(operations, peers, 3) for peers in (4, 30))
    assert many.total() > 100
    assert many == few
