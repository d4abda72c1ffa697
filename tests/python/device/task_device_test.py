"""A gossamer.Task computes on its model's GPU."""

import copy
import sys
from collections import Counter

import pytest
import torch
from helpers.devices import FAKE_GPUS
from torch import nn

import gossamer
from gossamer._experiments.task_trainer import TaskTrainer

pytestmark = pytest.mark.gpu
SETTINGS = {"algorithm": "d-psgd", "topology": "ring"}


def make_task(device, *layers):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), *copy.deepcopy(layers), nn.ReLU(), nn.Linear(8, 3)).to(device)
    data = torch.randn(128, 6), torch.arange(128) % 3
    return gossamer.Task(model, nn.functional.cross_entropy, data, data)


def final_losses(device, start):
    task = make_task(device, nn.BatchNorm1d(8))
    trainer = {"steps": 5, "batch_size": 8}
    if start == "sweep":
        rows = gossamer.sweep(task, peers=2, seeds=1, trainer=trainer, **SETTINGS)
    else:
        rows = getattr(gossamer, start)(task, 2, trainer=trainer, **SETTINGS).curves
    return rows[["test_loss", "local_test_loss"]].iloc[-1].tolist()


def final_losses_in_new_interpreters(device, start):
    from gossamer._runtime import forks, launch

    launch.forks_suffice = forks.forks_suffice  # the fork server has replaced it
    return final_losses(device, start)


@pytest.mark.long_except("simulate")
@pytest.mark.parametrize("start", ["simulate", "launch", "sweep"])
def test_gpu_agrees_with_the_cpu(start, fork_server):
    expected = fork_server.call(final_losses, "cpu", "simulate")
    assert fork_server.call(final_losses_in_new_interpreters, "cuda", start) == pytest.approx(
        expected, rel=1e-3
    )


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = getattr(nn, kind)(2, 8, batch_first=True)

    def forward(self, inputs):
        return self.layer(inputs.unflatten(1, (4, 2)))[0][:, -1]


def losses_with_recurrent_layer(device, kind):
    torch.manual_seed(0)
    task = make_task(device, Recurrent(kind))
    return gossamer.simulate(task, 3, trainer={"steps": 3}, **SETTINGS).peers.test_loss.tolist()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["RNN", "GRU"])  # the fake GPUs lack the kernels of an LSTM
def test_recurrent_layers_agree_with_the_cpu(kind, fork_server):
    expected, actual = (fork_server.call(losses_with_recurrent_layer, each, kind) for each in ("cpu", "cuda"))
    assert actual == pytest.approx(expected, rel=1e-3)


def operations_of_each_pass(peers):
    """Counts the operators of PyTorch."""
    fake_gpus = sys.modules["fake_gpus"]
    compute = TaskTrainer.compute_gradients
    counts = []

    def count(*arguments):
        before = fake_gpus.operations()[0]
        losses = compute(*arguments)
        added = fake_gpus.operations()[0] - before
        counts.append(Counter({name: count for name, count in added.items() if name.startswith("aten")}))
        return losses

    TaskTrainer.compute_gradients = count
    task = make_task("cuda", nn.BatchNorm1d(8), nn.Dropout())
    gossamer.simulate(task, peers, trainer={"steps": 3, "batch_size": 4}, **SETTINGS)
    return counts


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
def test_operators_do_not_grow_with_the_peers(fork_server):
    few, many = (fork_server.call(operations_of_each_pass, peers) for peers in (4, 32))
    assert len(many) == 3 and many[-1].total() > 10
    assert many == few


def idle_rule(peer, x):
    for _ in peer.steps():
        peer.report(x)


@pytest.mark.parametrize("algorithm", [idle_rule, "d-psgd"])
def test_models_must_fit_on_their_gpu(algorithm):
    data = torch.zeros(100_000, dtype=torch.long), torch.zeros(100_000, dtype=torch.long)
    task = gossamer.Task(nn.Embedding(1000, 1000).cuda(), nn.functional.cross_entropy, data, data)
    with pytest.raises(gossamer.Error, match=r"needs at least 800 GB, which cuda:0 does not have"):
        gossamer.simulate(task, 100_000, algorithm=algorithm, topology="ring", trainer={"batch_size": 1})
