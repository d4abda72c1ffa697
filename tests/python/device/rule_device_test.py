"""A rule runs on its model's GPU. Only the kernels of its codec and its records are launched per peer."""

import sys
from collections import Counter

import pytest
import torch
from helpers.devices import FAKE_GPUS
from helpers.rules import classifier, every_call, run, values_of
from helpers.training import long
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


def structured(peer, x):
    for step in peer.steps():
        g = peer.gradient(x) - peer.gradient(x / 2, "same", update_buffers=False)
        x = x - peer.lr * peer.join(layer / layer.numel() for layer in peer.layers(g).values())
        silent = (peer.rank + step) % 3 == 0
        x, peer.buffers = peer.mix(x, peer.buffers, bits=800 * peer.rank, silent=silent, fill="own")
        x = x + peer.neighbours(x, bits=8, silent=silent, fill=0).mean(0) / 10
        peer.report(x)
        peer.diagnose(x, norm=lambda peers, x: peers.gradients(x.mean(0)).norm(dim=1) / peers.samples)
    return torch.cat([x, *peer.buffers.values()])


def structured_results(device, start):
    from gossamer._runtime import forks, launch

    launch.forks_suffice = forks.forks_suffice
    results = run(classifier(nn.BatchNorm1d(8), device=device), structured, 3, 3, getattr(gossamer, start))
    return [*values_of(results).flatten(), *results.peers.norm, *results.peers.bytes_declared]


@pytest.mark.long_except("simulate")
@pytest.mark.parametrize("start", ["simulate", "launch"])
def test_layers_buffers_silence_and_diagnostics_agree_with_the_cpu(start, fork_server):
    expected = fork_server.call(structured_results, "cpu", "simulate")
    assert fork_server.call(structured_results, "cuda", start) == pytest.approx(expected, abs=1e-4)


def operations(peers, steps):
    """Counts the operators of PyTorch in a whole run, which records every step."""
    fake_gpus = sys.modules["fake_gpus"]
    task = classifier(nn.BatchNorm1d(8), nn.Dropout(), device="cuda")
    before = fake_gpus.operations()[0]
    run(task, every_call, peers, steps, compression="top-k", report={"evaluate_every_epochs": 0})
    counts = fake_gpus.operations()[0] - before
    return Counter({name: count for name, count in counts.items() if name.startswith("aten")})


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
def test_operators_do_not_grow_with_the_peers(fork_server):
    few, many = (fork_server.call(operations, peers, 3) for peers in (4, 30))
    assert many.total() > 100
    assert many == few


def compressed_gossip(peer, x):
    for _ in peer.steps():
        x = peer.mix(peer.compress(x - peer.lr * peer.gradient(x)))
        peer.report(x)
    return x


def costs_of_a_step(peers, codec):
    """Returns the driver's counters and the runtime's launches, for one more step of a model of 2 kB."""
    fake_gpus = sys.modules["fake_gpus"]
    report = {"interval_steps": 100, "evaluate_every_epochs": 0}

    def totals():
        return fake_gpus.counters() + Counter(launches=fake_gpus.launches().total())

    def costs(steps):
        task, before = classifier(width=51, device="cuda"), totals()
        run(
            task, compressed_gossip, peers, steps, trainer={"batch_size": 1}, compression=codec, report=report
        )
        return totals() - before

    costs(1)  # loads the kernels
    return costs(3) - costs(2)


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
@pytest.mark.parametrize("codec", ["sign", *long("qsgd")])
def test_step_leaves_the_models_on_the_gpu(codec, fork_server):
    few, many = (fork_server.call(costs_of_a_step, peers, codec) for peers in (8, 64))
    for peers, costs in (8, few), (64, many):
        assert costs["downloaded_bytes"] == 5 * peers  # a loss, and whether the peer is excluded
        assert costs["launches"] == 2 * peers  # to encode and to decode
    assert many["host_copies"] == few["host_copies"] <= 4
    assert many["synchronizations"] == few["synchronizations"] <= 8


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
def test_top_k_downloads_only_its_counts(fork_server):
    assert fork_server.call(costs_of_a_step, 8, "top-k")["downloaded_bytes"] < 8 * 300
