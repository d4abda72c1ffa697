"""Clipping and means over the combined batch, compared with the true values from NumPy or one process."""

import contextlib
import functools
import json
import math
import subprocess

import numpy
import pytest
import torch
from gossamer._core import UpdateRule
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import (
    assert_close,
    flat,
    join,
    loss_of,
    mlp,
    needs_sparse_norm,
    raises,
    rank,
    sgd,
)
from launching import launch
from safetensors.torch import load_file
from torch import nn

import gossamer
from gossamer._comm.tensors import unshard

SETTINGS = {
    "default": {"exact_steps": 5},
    "directed": {"algorithm": "sgp", "topology": {"family": "ring", "directed": True}},
    "local steps": {"algorithm": "d-psgd", "synchronization": {"local_steps": 2}},
    "asynchronous": {"algorithm": "ad-psgd", "network": {"stragglers": [{"peer": 1, "factor": 1.5}]}},
    "compressed gradients": {"algorithm": "all-gather", "compression": "sign"},
    "all-reduce": {"algorithm": "all-reduce"},
}


# The norm of a Gaussian vector with d elements has a relative variance of 1 / 2d. So does a norm that is
# measured by a sketch with d elements, and BatchStatistics has 512.
SKETCH_VARIANCE = 1 / (2 * 512)


def gradients_of(step, peers, signal, skew=0.0):
    """Returns one gradient per peer. Their common part changes in every step."""
    generator = numpy.random.default_rng(step)
    common, noise = generator.normal(size=1024), generator.normal(size=(peers, 1024))
    return (signal * common + noise * (1 + skew * numpy.arange(peers))[:, None]).astype("float32")


def clip(gradient_of, steps, directory=None, save_at=None):
    """Clips given gradients to norm 1. Returns the reported norm and the clipped gradient of each step."""
    model = nn.ParameterList([torch.zeros(24, 32), torch.zeros(256)])
    optimizer, history = sgd(model, lr=1e-3), []
    with gossamer.join(model, optimizer) as gossip:
        if directory and any(directory.glob("*/manifest.json")):
            gossip.resume(directory, read_only=True)
        for step in gossip.steps(steps):
            weight, bias = torch.tensor(gradient_of(step)[gossip.rank]).split(768)
            model[0].grad, model[1].grad = weight.view(24, 32), bias
            norm = gossip.clip_grad_norm_(1.0)
            history.append([norm.item(), *weight.tolist(), *bias.tolist()])
            optimizer.step()
            if gossip.step == save_at:
                gossip.save(directory)
    return numpy.array(history)


def simulate_clipping(gradient_of, steps, peers, **settings):
    """Returns arrays of the shapes [peer, step] and [peer, step, element]."""
    results = numpy.array(gossamer.simulate(lambda: clip(gradient_of, steps), peers, **settings).values)
    return results[..., 0], results[..., 1:]


def effective_norm(clipped, gradient_of, step, peer):
    """Returns by how much a peer's gradient was divided in the end. `clipped` maps steps to its results.

    A spike may be spread over its own step and the next one.
    """
    weight = 0
    for other, result in (step - 1, clipped[step]), (step + 1, clipped[step + 1]):
        gradients = numpy.stack([gradient_of(step)[peer], gradient_of(other)[peer]], axis=1)
        weight += numpy.linalg.lstsq(gradients, result, rcond=None)[0][0]
    return 1 / weight


@pytest.mark.long_except("compressed gradients")
@pytest.mark.parametrize("name", SETTINGS)
def test_mean_of_skewed_counts(name):
    counts = [1, 1, 2, 1, 40, 3]

    def run():
        model = mlp()
        optimizer, means = sgd(model), []
        with gossamer.join(model, optimizer) as gossip:
            for step in range(36):
                means.append(gossip.estimate_mean(counts[gossip.rank] + 12 * (step == 35)).item())
                model[0].bias.grad = torch.ones(8)
                optimizer.step()
        return means

    means = numpy.array(gossamer.simulate(run, 6, **SETTINGS[name]).values)
    assert means[:, 34] == pytest.approx(8)
    # A peer's own value counts at once, with the weight that it has in the mean.
    assert means[:, 35] == pytest.approx(20 if name == "all-reduce" else 10)
    if name == "default":
        assert means[:, :35] == pytest.approx(8)


@pytest.mark.long_except("2-0-3")
@pytest.mark.parametrize(
    ("peers", "signal", "skew"), [(2, 0, 3), (5, 0.5, 0), (6, 10, 0), (8, 0, 0), (8, 2, 1)]
)
def test_norm_follows_the_mean_gradient_across_the_switch(peers, signal, skew):
    def gradient_of(step):
        return gradients_of(100 + step, peers, signal, skew)

    norms, clipped = simulate_clipping(gradient_of, 32, peers, exact_steps=5)
    expected = numpy.array([numpy.linalg.norm(gradient_of(step).mean(0)) for step in range(32)])
    assert norms[:, :5] / expected[:5] == pytest.approx(1, rel=1e-5)
    # An estimate comes from the sketches of an earlier step, so it has their error and differs by the
    # variation of both steps' norms. That is 4.4 % in all, and the limit is three times as much.
    limit = 3 * math.sqrt(SKETCH_VARIANCE + 2 / (2 * 1024))
    assert norms[:, 5:] / expected[5:] == pytest.approx(1, rel=limit)
    assert (norms[:, 5:] / expected[5:]).mean() == pytest.approx(1, rel=0.04)
    assert numpy.linalg.norm(clipped.mean(0), axis=1) == pytest.approx(1, rel=limit)
    assert norms[:, -1] / norms[0, -1] == pytest.approx(1, rel=0.05)  # no peer's data counts less


def simulate_means(counts, **settings):
    """Takes and returns an array of the shape [step, peer]."""

    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer, means = sgd(model), []
        with gossamer.join(model, optimizer) as gossip:
            for row in counts:
                means.append(gossip.estimate_mean(row[gossip.rank]).item())
                model[0].grad = torch.ones(8)
                optimizer.step()
        return means

    return numpy.array(gossamer.simulate(run, counts.shape[1], **settings).values).T


@pytest.mark.long
@pytest.mark.parametrize("correlation", [0, pytest.param(0.7, marks=pytest.mark.long), 1])
def test_short_batches_keep_their_weight(correlation):
    """A sampler that groups by length gives all peers short batches in the same step."""
    generator = numpy.random.default_rng(0)
    shared = generator.random((300, 1)) < correlation
    short = numpy.where(shared, generator.random((300, 1)), generator.random((300, 4))) < 0.5
    counts = numpy.where(short, 2.0, 32.0)
    actual, expected = counts / simulate_means(counts, exact_steps=5), counts / counts.mean(1, keepdims=True)
    for kind in short, ~short:
        assert actual[kind].mean() == pytest.approx(expected[kind].mean(), rel=0.1)


@pytest.mark.long_except("4")
@pytest.mark.parametrize("peers", [4, 7])
def test_large_norms_of_a_short_exact_start_are_forgotten(peers):
    def gradient_of(step):
        return gradients_of(step, peers, 0.3) * numpy.float32(1 + 10 * 0.6**step)

    norms, _ = simulate_clipping(gradient_of, 25, peers, exact_steps=5)
    expected = [numpy.linalg.norm(gradient_of(step).mean(0)) for step in range(25)]
    assert (norms / expected)[:, 10:].mean() == pytest.approx(1, rel=0.15)


@pytest.mark.parametrize(("peers", "batch"), [(4, 2), pytest.param(7, 16, marks=pytest.mark.long)])
def test_norm_of_a_network_after_a_short_exact_start(peers, batch):
    """The norm falls by a factor of 5 to 10, while the other peers' values are several steps old."""

    def run():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 4))
        optimizer, results = torch.optim.Adam(model.parameters(), lr=0.02), []
        with gossamer.join(model, optimizer, exact_steps=5) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in range(65):
                inputs = torch.randn(batch, 32, generator=generator)
                optimizer.zero_grad()
                (model(inputs) - inputs[:, :4] - 3).square().mean().backward()
                gradient = torch.cat([p.grad.flatten() for p in model.parameters()])
                results.append([gossip.clip_grad_norm_(1.0).item(), *gradient.tolist()])
                optimizer.step()
        return results

    results = numpy.array(gossamer.simulate(run, peers).values)
    errors = numpy.log(results[..., 0] / numpy.linalg.norm(results[..., 1:].mean(0), axis=1))
    assert abs(errors[:, 5:25].mean()) < 0.3
    assert abs(errors[:, 25:].mean()) < 0.2


@pytest.mark.long_except("directed-12")
@pytest.mark.parametrize(
    ("name", "last"), [("default", 5), ("default", 12), ("directed", 12), ("asynchronous", 12)]
)
def test_finished_peers_count_as_zero(name, last):
    """That is what DDP's join() does."""

    def run():
        model = nn.ParameterList([torch.zeros(16)])
        optimizer = sgd(model, lr=1e-3)
        with gossamer.join(model, optimizer) as gossip:
            for _ in range(last if gossip.rank in (1, 2) else 30):
                mean = gossip.estimate_mean(1 + 10 * gossip.rank)
                model[0].grad = torch.full((16,), 1.0 + gossip.rank)
                norm = gossip.clip_grad_norm_(1.0)
                optimizer.step()
        return mean.item(), norm.item()

    results = numpy.array(gossamer.simulate(run, 5, **SETTINGS[name]).values)[[0, 3, 4]]
    assert results / [(1 + 31 + 41) / 5, 4 * (1 + 4 + 5) / 5] == pytest.approx(1, rel=0.01)


def means_of_uneven_loops(gossip, model, optimizer, last):
    means = []
    for step in range(last[gossip.rank]):
        optimizer.zero_grad()
        means.append(gossip.estimate_mean(1 + 10 * gossip.rank, "tokens").item())
        (loss_of(model, step, shard=0) * (1 + gossip.rank)).backward()
        optimizer.step()
    return means


def true_means(last):
    return [sum(1 + 10 * r for r, end in enumerate(last) if s < end) / len(last) for s in range(max(last))]


@pytest.mark.long_except("[5, 1, 3]-{'exact_steps': 8}")
@pytest.mark.parametrize("settings", [{"exact_steps": 8}, SETTINGS["all-reduce"]], ids=str)
@pytest.mark.parametrize("last", [[20, 4, 20], [1, 20, 7], [5, 1, 3]], ids=str)
def test_peers_that_finish_while_means_are_exact_count_as_zero(settings, last):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            return means_of_uneven_loops(gossip, model, optimizer, last)

    means, expected = max(gossamer.simulate(run, 3, **settings).values, key=len), true_means(last)
    assert means[:8] + means[-1:] == pytest.approx(expected[:8] + expected[-1:])


def test_exact_mean_on_only_some_peers_is_an_error():
    def run():
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=5) as gossip:
            for step in range(2):
                if step == 1 and gossip.rank == 0:
                    gossip.estimate_mean(1)
                loss_of(model, step).backward()
                optimizer.step()

    with raises("only some peers called estimate_mean"):
        gossamer.simulate(run, 2)


@pytest.mark.long_except("[2, 3, 20, 20]")
@pytest.mark.parametrize("last", [[2, 20, 20, 8], [2, 3, 20, 20]], ids=str)
def test_finished_processes_of_a_node_count_as_zero_in_means(last):
    def run(node):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, node_group=node, exact_steps=5) as gossip:
            return means_of_uneven_loops(gossip, model, optimizer, last)

    means, expected = on_nodes(run)[2], true_means(last)
    assert means[:5] + means[-1:] == pytest.approx(expected[:5] + expected[-1:])


@pytest.mark.long
@pytest.mark.parametrize("follower", [0, 1])
def test_process_that_follows_its_node_does_not_count(follower):
    def run(node):
        model = mlp()
        optimizer = sgd(model, lr=0)
        with join(model, optimizer, node_group=node, exact_steps=2) as gossip:
            for _ in range(6 if rank() == follower else 20):
                optimizer.zero_grad()
                (loss_of(model, 0, shard=0) * (30 if rank() == follower else 1)).backward()
                norm = gossip.clip_grad_norm_(1.0)
                optimizer.step()
        return norm.item()

    reference = mlp()
    (loss_of(reference, 0, shard=0) * 3 / 4).backward()
    norms = numpy.delete(on_nodes(run), follower)
    assert norms == pytest.approx(nn.utils.clip_grad_norm_(reference.parameters(), 1).item(), rel=0.02)


@needs_sparse_norm
@pytest.mark.parametrize("rows", [4, 200])
def test_sparse_gradients_equal_dense_ones(rows):
    def run(sparse):
        model = nn.Sequential(nn.Embedding(rows, 8, sparse=sparse), nn.Linear(8, 1))
        generator, norms = torch.Generator().manual_seed(0), []
        for parameter in model.parameters():
            nn.init.normal_(parameter, generator=generator)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, algorithm="d-psgd", exact_steps=2) as gossip:
            for indices in torch.randint(rows, (10, 3, 40), generator=generator):
                optimizer.zero_grad()
                model(indices[gossip.rank]).square().mean().backward()
                norms.append(gossip.clip_grad_norm_(0.5).item())
                norms.append(model[0].weight.grad.to_dense().norm().item())
                optimizer.step()
        return norms

    sparse, dense = (gossamer.simulate(lambda s=s: run(s), 3).values for s in (True, False))
    assert numpy.array(sparse) == pytest.approx(numpy.array(dense), rel=0.01)


@pytest.mark.long_except("alternating")
@pytest.mark.parametrize("pattern", ["random", "alternating"])
def test_subset_that_varies_between_steps(pattern):
    """Layer dropout selects at random. In a GAN, gradients of equal size may agree to different degrees."""

    def gradients(step):
        values = gradients_of(step, 4, 0)
        if pattern == "alternating" and step % 2:
            values[:] = values[0]
        return values.reshape(4, 16, 64)

    def subset(step):
        if pattern == "random":
            return numpy.random.default_rng(step).permutation(16)[:8]
        return numpy.arange(8) + 8 * (step % 2)

    def run():
        model = nn.ParameterList(torch.zeros(64) for _ in range(16))
        optimizer, norms = sgd(model), []
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            for step in range(30):
                optimizer.zero_grad()
                selected = [model[i] for i in subset(step).tolist()]
                for parameter, values in zip(
                    selected, gradients(step)[gossip.rank, subset(step)], strict=True
                ):
                    parameter.grad = torch.tensor(values)
                norms.append(gossip.clip_grad_norm_(1.0, parameters=selected).item())
                optimizer.step()
        return norms

    expected = [numpy.linalg.norm(gradients(step).mean(0)[subset(step)]) for step in range(30)]
    assert (numpy.array(gossamer.simulate(run, 4).values) / expected)[:, 10:] == pytest.approx(1, rel=0.2)


@pytest.mark.long_except("4-2")
@pytest.mark.parametrize(("peers", "period"), [(4, 2), (8, 3), (5, 4)])
def test_periodic_and_unnamed_calls(peers, period):
    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in range(13):
                if step % period == 0:
                    means = [gossip.estimate_mean(value).item() for value in (2**gossip.rank, gossip.rank)]
                model[0].grad = torch.ones(8)
                optimizer.step()
        return means

    expected = [(2**peers - 1) / peers, (peers - 1) / 2]
    assert numpy.array(gossamer.simulate(run, peers).values) / expected == pytest.approx(1)


@pytest.mark.parametrize("in_block", [False, True])
def test_call_between_steps_leaves_the_next_step_alone_and_resumes(in_block, tmp_path):
    def run(save_at):
        model = nn.ParameterList([torch.zeros(8)])
        optimizer, means = sgd(model), []
        with gossamer.join(model, optimizer, exact_steps=3) as gossip:
            if any(tmp_path.glob("*/manifest.json")):
                gossip.resume(tmp_path, read_only=True)
            for step in gossip.steps(24):
                values = [[2, 30][gossip.rank], [1 + step % 3, 7][gossip.rank]]
                means.append([gossip.estimate_mean(value).item() for value in values[: 1 + in_block]])
                model[0].grad = torch.ones(8)
                optimizer.step()
                if gossip.step % 5 == 0:
                    with gossip.averaged_model() if in_block else contextlib.nullcontext():
                        gossip.estimate_mean(500)
                if gossip.step == save_at:
                    gossip.save(tmp_path)
        return means

    first, resumed = (numpy.array(gossamer.simulate(lambda s=s: run(s), 2).values) for s in (15, None))
    assert first[..., 0] == pytest.approx(16)
    assert numpy.array_equal(resumed, first[:, 15:])


def test_missing_values_count_as_the_mean_of_the_others():
    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in range(12):
                mean = gossip.estimate_mean(math.nan if gossip.rank == step % 5 else 3)
                model[0].grad = torch.ones(8)
                norm = gossip.clip_grad_norm_(math.inf) if gossip.rank == 0 else None
                optimizer.step()
        return mean, norm

    mean, norm = gossamer.simulate(run, 5).values[0]
    assert [mean.item(), norm.item()] == pytest.approx([3, 8**0.5])


@pytest.mark.quick
def test_spike_is_clipped_and_forgotten():
    def gradient_of(step):
        gradients = gradients_of(step, 4, 0)
        gradients[1] *= {20: 1e8, 24: math.nan}.get(step, 1)
        return gradients

    def run():
        model = nn.ParameterList([torch.zeros(1024)])
        optimizer, results = sgd(model), []
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in range(48):
                model[0].grad = torch.tensor(gradient_of(step)[gossip.rank])
                results.append((gossip.clip_grad_norm_(1.0).item(), *model[0].grad.tolist()))
                model[0].grad.nan_to_num_()
                optimizer.step()
        return results

    results = numpy.array(gossamer.simulate(run, 4).values)
    norms, clipped = results[..., 0], results[..., 1:]
    spike_norm = numpy.linalg.norm(gradient_of(20).mean(0))
    assert effective_norm(clipped[1], gradient_of, 20, 1) == pytest.approx(spike_norm, rel=0.01)
    assert math.isnan(norms[1, 24])
    assert sum(abs(norms[0, 20:] / 16 - 1) > 0.2) <= 1  # as with DDP, it affects one step
    assert norms[:, -1] / 16 == pytest.approx(1, rel=0.1)


@pytest.mark.long_except("2-[12]")
@pytest.mark.parametrize(
    ("peers", "steps"), [(8, [5]), (3, [6]), (2, [12]), (4, [24, 30, 36]), (8, range(24, 44))], ids=str
)
def test_spike_on_all_peers_is_clipped(peers, steps):
    def gradient_of(step):
        return gradients_of(step, peers, 1000 if step in steps else 0)

    _, clipped = simulate_clipping(gradient_of, max(steps) + 1, peers, exact_steps=5)
    sizes = numpy.linalg.norm(clipped.mean(0), axis=1)
    assert sizes[steps[:3]].max() < 1.01
    # The estimate takes over once a rise has lasted for a while.
    assert sizes[steps].max() < 2


@pytest.mark.long_except("default")
@pytest.mark.parametrize("name", ["default", "directed", "local steps", "compressed gradients"])
def test_spikes_get_the_norm_of_their_step(name):
    spikes = {12: [0, 1, 2, 3, 4], 15: [2], 16: [0, 3], 21: [0, 1, 2, 3, 4]}

    def gradient_of(step):
        gradients = gradients_of(step, 5, 0)
        gradients[spikes.get(step, [])] = 2 * gradients_of(step, 5, step % 3)[spikes.get(step, [])]
        return gradients

    _, clipped = simulate_clipping(gradient_of, 23, 5, **SETTINGS[name])
    for step, peers in spikes.items():
        expected = numpy.linalg.norm(gradient_of(step).mean(0))
        norms = [effective_norm(clipped[peer], gradient_of, step, peer) for peer in peers]
        assert norms == pytest.approx([expected] * len(peers), rel=3 * math.sqrt(SKETCH_VARIANCE))


@pytest.mark.parametrize("peers", [[0, 1, 2, 3], [2]], ids=str)
def test_asynchronous_peers_tell_shared_spikes_from_their_own(peers):
    def gradient_of(step):
        gradients = gradients_of(step, 4, 0)
        gradients[peers] += 100 * (step == 20)
        return gradients

    _, clipped = simulate_clipping(gradient_of, 24, 4, algorithm="ad-psgd", exact_steps=3)
    assert numpy.linalg.norm(clipped[peers, 20].sum(0)) / 4 == pytest.approx(1, rel=0.05)


@pytest.mark.long
@pytest.mark.parametrize("noise", [0.2, 0.6])
def test_calm_run_rarely_waits(noise, monkeypatch, tmp_path):
    scales = numpy.random.default_rng(0).lognormal(0, noise, (300, 2, 1)).astype("float32")
    original = UpdateRule.settle_clipping

    def counted(*arguments):
        clipping = original(*arguments)
        if clipping.spike_share is not None:
            with open(tmp_path / "waits", "a") as file:
                file.write(".")
        return clipping

    monkeypatch.setattr(UpdateRule, "settle_clipping", counted)
    result = gossamer.simulate(
        lambda: clip(lambda step: gradients_of(step, 2, 0.5) * scales[step], 300),
        2,
        exact_steps=1,
        network={"compute": "10 ms"},
    )
    # In virtual time, a wait takes at most one step.
    assert result.runs.seconds.item() < 300 * 0.01 * (1 + 2 / 15)
    assert len((tmp_path / "waits").read_text()) < scales.size / 15


def test_spikes_are_independent_of_timing_and_resume_bitwise(tmp_path):
    scales = numpy.random.default_rng(0).choice([1, 1, 1, 9], (24, 3, 1)).astype("float32")
    scales[12, 0] = 50

    def run(save_at=None, **settings):
        def train():
            return clip(lambda step: gradients_of(step, 3, 0.5) * scales[step], 24, tmp_path, save_at)

        return gossamer.simulate(train, 3, exact_steps=3, **settings).values

    expected = numpy.array(run(save_at=12))
    slow = {"latency": "300 ms", "stragglers": [{"peer": 1, "factor": 20}]}
    assert numpy.array_equal(run(network=slow), expected[:, 12:])


@pytest.mark.long_except("gossamer")
@pytest.mark.parametrize("barrier", ["none", "gossamer", "torch"])
def test_spike_while_another_peer_does_not_clip(barrier, capfd):
    def run():
        torch.distributed.init_process_group("gloo")
        model = nn.ParameterList([torch.zeros(9)])
        optimizer, total = sgd(model), 0
        timeouts = {"stall": "200 ms"} if barrier == "torch" else {}
        with join(model, optimizer, exact_steps=2, node_group=False, timeouts=timeouts) as gossip:
            for step in range(13):
                value = {11: 10.0, 12: 0.0}.get(step, 1.0) if gossip.rank == 0 else 1.0
                model[0].grad = torch.full((9,), value)
                if step < 11 or gossip.rank != 2:
                    gossip.clip_grad_norm_(1)
                if step >= 11:
                    total += model[0].grad[0].item()
                {"none": lambda: None, "gossamer": gossip.barrier, "torch": torch.distributed.barrier}[
                    barrier
                ]()
                optimizer.step()
        return 10 / total

    assert launch(run, 3)[0] == pytest.approx(3 * (10 + 1 + 1) / 3)
    assert ("clipping without the gradient of peer 2" in capfd.readouterr().out) == (barrier == "torch")


@pytest.mark.long_except("unwrapped-dtype1")
@pytest.mark.parametrize(
    ("wrap", "dtype"), [pytest.param(shard, torch.float32, marks=needs_fsdp), (unwrapped, torch.bfloat16)]
)
def test_spike_on_all_nodes(wrap, dtype):
    def whole_gradient(model):
        return torch.cat([unshard(parameter.grad).flatten() for parameter in model.parameters()]).float()

    def run(node):
        model = wrap(mlp().to(dtype), node)
        optimizer, raw, clipped = sgd(model, lr=1e-6), [], []
        with join(model, optimizer, node_group=node, exact_steps=2) as gossip:
            for step in gossip.steps(13):
                optimizer.zero_grad()
                (loss_of(model, 0, shard=0) * {11: 10 * (1 + rank()), 12: 0}.get(step, 1)).backward()
                raw.append(whole_gradient(model))
                gossip.clip_grad_norm_(0.01)
                clipped.append(whole_gradient(model))
                optimizer.step()
        return (0.01 * raw[11].norm() / (clipped[11] + clipped[12]).norm()).item()

    reference = mlp()
    (25 * loss_of(reference, 0, shard=0)).backward()
    norms = on_nodes(run)
    assert norms[::2] == norms[1::2]
    assert norms == pytest.approx([nn.utils.clip_grad_norm_(reference.parameters(), 1).item()] * 4, rel=0.02)


@pytest.mark.long
def test_spike_does_not_wait_for_processes_that_follow_their_nodes(capfd):
    """Each remaining process asks one that is waiting for the other remaining process."""

    def run(node):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, node_group=node, exact_steps=2) as gossip:
            for step in range(8 if rank() in (0, 3) else 13):
                optimizer.zero_grad()
                (loss_of(model, 0) * (100 if step in (8, 11) else 1)).backward()
                gossip.clip_grad_norm_(0.01)
                optimizer.step()

    on_nodes(run)
    assert "clipping without" not in capfd.readouterr().out


def test_spikes_while_a_member_fails_and_returns(capfd):
    def gradient_of(step):
        return gradients_of(step, 4, 100 * (step % 3 == 0) + 10)

    def run():
        clipped = clip(gradient_of, 60)[:, 1:]
        return dict(enumerate(clipped, 60 - len(clipped)))

    faults = {"crashes": [{"peer": 1, "at": "1550 ms", "restart_after": "1 s"}]}
    settings = {"membership": {"mode": "elastic"}, "network": {"compute": "100 ms"}}
    clipped = gossamer.simulate(run, 4, faults=faults, exact_steps=3, **settings).values
    norms = [effective_norm(own, gradient_of, 57, peer) for peer, own in enumerate(clipped)]
    expected = numpy.linalg.norm(gradient_of(57).mean(0))
    assert len(clipped[1]) < 60 and norms == pytest.approx([expected] * 4, rel=0.01)
    assert "clipping without" not in "".join(capfd.readouterr())


@pytest.mark.long
def test_large_gradient_that_recurs_gets_the_weight_it_has_under_ddp():
    def gradient_of(step):
        gradients = gradients_of(step, 4, 0)
        gradients[step // 10 % 4] *= 20 if step % 10 == 9 else 1
        return gradients

    _, clipped = simulate_clipping(gradient_of, 101, 4, exact_steps=5)
    size = numpy.linalg.norm(gradient_of(99)[1]) / effective_norm(clipped[1], gradient_of, 99, 1)
    assert size / 4 == pytest.approx(1, rel=0.15)


def test_independent_of_timing_and_resumes_bitwise(tmp_path):
    def run(save_at=None, **settings):
        def train():
            return clip(lambda step: gradients_of(step, 3, 0.5, 1), 16, tmp_path, save_at)

        return numpy.array(gossamer.simulate(train, 3, exact_steps=3, **settings).values)

    expected = run(save_at=9)
    slow = {"latency": "300 ms", "stragglers": [{"peer": 1, "factor": 20}]}
    assert numpy.array_equal(run(network=slow), expected[:, 9:])


def test_peer_without_a_value_passes_on_those_of_the_others():
    """It cannot do that any more once it waits in a collective of the script."""

    def run():
        torch.distributed.init_process_group("gloo")
        model = nn.ParameterList([torch.zeros(8)])
        optimizer = sgd(model)
        with join(model, optimizer, exact_steps=0, node_group=False) as gossip:
            for step in range(16):
                mean = gossip.estimate_mean(math.nan if gossip.rank == step % 5 else 2)
                model[0].grad = torch.ones(8)
                optimizer.step()
                torch.distributed.barrier()
        return mean.item()

    assert launch(run, 4)[1:] == [2, 2, 2]


@pytest.mark.long_except("2-0")
@pytest.mark.parametrize(("peers", "first"), [(2, 0), (4, 0), (3, 20)])
def test_one_peer_measures_while_the_others_wait_in_a_collective_of_the_script(peers, first):
    def run():
        torch.distributed.init_process_group("gloo")
        model = nn.ParameterList([torch.zeros(9)])
        optimizer, norm = sgd(model), None
        with join(model, optimizer, exact_steps=2, node_group=False) as gossip:
            for step in range(first + 12):
                optimizer.zero_grad()
                model[0].sum().backward()
                if gossip.rank == 0 and step >= first:
                    norm = gossip.clip_grad_norm_(math.inf).item()
                optimizer.step()
                torch.distributed.barrier()
        return norm

    assert launch(run, peers)[0] == pytest.approx(3)


@pytest.mark.long
def test_new_member_does_not_count_as_zero_before_its_first_step():
    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer, means = sgd(model), []
        with gossamer.join(model, optimizer) as gossip:
            for _ in gossip.steps(90):
                means.append(gossip.estimate_mean(3).item())
                model[0].grad = torch.ones(8)
                optimizer.step()
        return means

    faults = {"crashes": [{"peer": 2, "at": "1500 ms", "restart_after": "1 s"}]}
    network = {"compute": "100 ms", "latency": "20 ms"}
    settings = {"exact_steps": 0, "membership": {"mode": "elastic"}, "network": network}
    means = gossamer.simulate(run, 4, faults=faults, **settings).values
    assert 0 < len(means[2]) < 90
    assert numpy.concatenate(means) == pytest.approx(3)


def test_elastic_run_counts_its_current_members():
    def run():
        model = mlp()
        optimizer, means = sgd(model), {}
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(90):
                means[step] = gossip.estimate_mean([1, 2, 30][gossip.rank]).item()
                model[0].bias.grad = torch.ones(8)
                optimizer.step()
        return means

    faults = {"crashes": [{"peer": 2, "at": "2 s", "restart_after": "3 s"}]}
    settings = {"exact_steps": 3, "membership": {"mode": "elastic"}, "network": {"compute": "100 ms"}}
    first, second, restarted = gossamer.simulate(run, 3, faults=faults, **settings).values
    absent = min(restarted) - 3
    for means in first, second:
        assert [means[15], means[absent], means[89]] == pytest.approx([11, 1.5, 11])
    assert restarted[89] == pytest.approx(11)
    assert list(restarted.values()) == pytest.approx([11] * len(restarted), rel=0.05)


@pytest.mark.long
@pytest.mark.parametrize(("peers", "settings"), [(4, {}), (6, {}), (4, {"algorithm": "ad-psgd"})], ids=str)
def test_restarted_peer_estimates_from_its_first_step(peers, settings):
    def run():
        model = nn.ParameterList([torch.zeros(2000)])
        optimizer, results = sgd(model, lr=1e-6), []
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(70):
                generator = torch.Generator().manual_seed(peers * step + gossip.rank)
                model[0].grad = torch.randn(2000, generator=generator) / 2000**0.5
                results.append([gossip.estimate_mean(20 * (gossip.rank != 1)), gossip.clip_grad_norm_(1)])
                optimizer.step()
        return numpy.array(results)

    faults = {"crashes": [{"peer": 1, "at": "2 s", "restart_after": "2 s"}]}
    settings = {"membership": {"mode": "elastic"}, "network": {"compute": "100 ms"}, **settings}
    means, norms = gossamer.simulate(run, peers, faults=faults, exact_steps=3, **settings).values[1].T
    assert 10 < len(means) < 50
    assert means == pytest.approx(20 * (peers - 1) / peers, rel=0.01)
    assert norms == pytest.approx(peers**-0.5, rel=0.15)


@pytest.mark.long
@pytest.mark.parametrize(
    ("wrap", "mode"),
    [pytest.param(shard, "fixed", marks=needs_fsdp), (unwrapped, "fixed"), (replicate, "elastic")],
)
def test_node_groups(wrap, mode):
    def loss(model, process):
        return loss_of(model, 0, shard=process) * (1 + process)

    def run(node):
        model, results = wrap(mlp(), node), []
        optimizer = sgd(model, lr=1e-6)
        with join(model, optimizer, node_group=node, exact_steps=2, membership={"mode": mode}) as gossip:
            for _ in gossip.steps(20):
                optimizer.zero_grad()
                loss(model, rank()).backward()
                results.append(
                    (gossip.clip_grad_norm_(0.01).item(), gossip.estimate_mean(rank() ** 2).item())
                )
                optimizer.step()
        return results

    reference = mlp()
    (sum(loss(reference, process) for process in range(4)) / 4).backward()
    expected = nn.utils.clip_grad_norm_(reference.parameters(), 1).item()
    results = numpy.array(on_nodes(run))
    assert numpy.array_equal(results[::2], results[1::2])
    assert results[:, 0, 0] == pytest.approx(expected, rel=1e-5)
    assert results[..., 0] == pytest.approx(expected, rel=0.1)
    assert results[:, -1, 1] == pytest.approx(3.5)


@pytest.mark.long
def test_clipping_keeps_the_rate_of_a_rare_class():
    labels = torch.rand(150, 8, 4, generator=torch.Generator().manual_seed(0)).lt(0.1).float()

    def train(clipping):
        model = nn.ParameterList([torch.full((1,), -2.2)])
        optimizer = torch.optim.Adam(model.parameters(), lr=0.03)
        gossip = None if clipping == "combined batch" else gossamer.join(model, optimizer, exact_steps=10)
        for batches in labels:
            batch = batches[gossip.rank] if gossip else batches.flatten()
            optimizer.zero_grad()
            nn.functional.binary_cross_entropy_with_logits(model[0].expand_as(batch), batch).backward()
            if clipping == "gossip":
                gossip.clip_grad_norm_(0.05)
            else:
                nn.utils.clip_grad_norm_(model.parameters(), 0.05)
            optimizer.step()
        if gossip:
            gossip.finish()
        return model[0].sigmoid().item()

    expected = train("combined batch")
    for clipping in "gossip", "torch":
        assert gossamer.simulate(functools.partial(train, clipping), 8).values[0] == pytest.approx(
            expected, rel=0.1
        )
    # Each peer clips its own gradient, as published.
    assert gossamer.simulate(lambda: train("torch"), 8, algorithm="d-psgd").values[0] < 0.7 * expected


def clip_locally(gossip, model, step):
    norm = nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()])
    divide(model, norm / 0.01)


def clamp(gossip, model, step):
    for parameter in model.parameters():
        parameter.grad.clamp_(-0.01, 0.01)


def centralize(gossip, model, step):
    for parameter in model.parameters():
        parameter.grad -= parameter.grad.mean(-1, keepdim=True)


def add_noise(gossip, model, step):
    for parameter in model.parameters():
        parameter.grad += 0.05 * torch.randn_like(parameter)


def divide(model, divisor):
    for parameter in model.parameters():
        parameter.grad.div_(divisor)


def divide_by_first_of_two_means(gossip, model, step):
    divide(model, gossip.estimate_mean(3 + step % 5))
    gossip.estimate_mean(step * 7 % 11)


def divide_by_previous_mean(gossip, model, step):
    divide(model, getattr(model, "count", 3))
    model.count = gossip.estimate_mean(3 + step % 5)


def decay(gossip, model, step):
    for parameter in model.parameters():
        parameter.grad.add_(parameter.detach(), alpha=1e-4)


def own_count(gossip, step):
    return 3 + step * (1 + gossip.rank * (step > 2)) % 5  # the same on both peers in the exact start


RESCALING = {
    "two means": (divide_by_first_of_two_means, False),
    "previous mean": (divide_by_previous_mean, False),
    "manual weight decay": (decay, False),
    "centralization": (centralize, False),
    "noise": (lambda gossip, model, step: step > 2 and add_noise(gossip, model, step), False),
    "by norm": (clip_locally, True),
    "by value": (clamp, True),
    "after measuring": (
        lambda gossip, *rest: (gossip.clip_grad_norm_(math.inf), clip_locally(None, *rest)),
        True,
    ),
    "local count": (lambda gossip, model, step: divide(model, own_count(gossip, step)), True),
    "estimated count": (
        lambda gossip, model, step: divide(model, 2 * gossip.estimate_mean(own_count(gossip, step))),
        False,
    ),
    "exact count": (
        lambda gossip, model, step: divide(model, gossip.all_reduce(own_count(gossip, step))),
        False,
    ),
    "pytorch": (lambda gossip, model, step: nn.utils.clip_grad_norm_(model.parameters(), 0.01), False),
    "accumulation and loss scaling": (lambda gossip, model, step: divide(model, 3 * 2**step), False),
}


def refusing_rescaling(is_refused):
    return raises("rescales most gradients", "clip_grad_norm_()") if is_refused else contextlib.nullcontext()


@pytest.mark.long_except("estimated count", "exact count", "by norm")
@pytest.mark.parametrize(
    ("rescale", "is_refused", "settings"),
    [
        *(pytest.param(*case, {"exact_steps": 3}, id=name) for name, case in RESCALING.items()),
        pytest.param(clip_locally, False, {"exact_steps": 30}, id="exact start"),
        pytest.param(clip_locally, False, SETTINGS["all-reduce"], id="all-reduce"),
        pytest.param(clip_locally, False, {"algorithm": "d-psgd"}, id="as published"),
    ],
)
def test_refuses_local_rescaling(rescale, is_refused, settings):
    def run():
        model = mlp()
        model[0].bias.register_hook(lambda gradient: gradient * 1e-6)  # as before a normalization layer
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in range(22):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                rescale(gossip, model, step)
                optimizer.step()

    with refusing_rescaling(is_refused):
        gossamer.simulate(run, 2, **settings)


@pytest.mark.parametrize("clipping", ["local", "gossip"])
@needs_sparse_norm
def test_rescaling_check_covers_sparse_gradients(clipping):
    def run():
        model = nn.Embedding(10, 4, sparse=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, exact_steps=3) as gossip:
            for step in range(22):
                optimizer.zero_grad()
                model(torch.randint(10, (5 + step % 7,))).square().sum().backward()
                model.weight.grad = model.weight.grad.coalesce()
                clip_locally(gossip, model, step) if clipping == "local" else gossip.clip_grad_norm_(0.01)
                optimizer.step()

    with refusing_rescaling(clipping == "local"):
        gossamer.simulate(run, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_subsets_unused_parameters_and_repeated_calls(dtype):
    def run():
        model = nn.ModuleList([mlp(), nn.Conv2d(2, 3, 2), nn.Linear(2, 2).requires_grad_(False)]).to(dtype)
        optimizer = sgd(model, lr=0)
        with gossamer.join(model, optimizer, exact_steps=1) as gossip:
            for _ in range(20):
                optimizer.zero_grad()
                loss_of(model[0], 0, shard=0).backward()
                bias = model[0][2].bias
                expected = bias.grad.float().norm()
                actual = gossip.clip_grad_norm_(math.inf, parameters=bias)
                gossip.clip_grad_norm_(0.01)
                clipped = gossip.clip_grad_norm_(math.inf)
                optimizer.step()
        assert [actual.item(), clipped.item()] == pytest.approx([expected.item(), 0.01], rel=0.02)

    gossamer.simulate(run, 2)


@pytest.mark.quick
def test_one_peer_equals_pytorch():
    def fit(distributed):
        model = mlp()
        optimizer = sgd(model)
        gossip = distributed and join(model, optimizer)
        for step in range(3):
            loss_of(model, step).backward()
            gossip.clip_grad_norm_(0.1, 1) if gossip else nn.utils.clip_grad_norm_(model.parameters(), 0.1, 1)
            optimizer.step()
        if gossip:
            assert gossip.estimate_mean(torch.tensor(7)) == 7
            gossip.finish()
        return flat(model)

    assert_close(fit(True), fit(False))


def test_built_in_trainer_clips_the_combined_gradient(tmp_path):
    """The peers' gradients are much larger than their mean, so local clipping would shorten the steps."""

    def weights(**settings):
        task = {"task": "quadratic", "dimension": 512, "heterogeneity": 3, "noise": 0, "steps": 40}
        trainer = task | {"optimizer": {"learning_rate": 0.1, "clip": 1}}
        path, out = tmp_path / "run.yaml", tmp_path / settings["algorithm"]
        path.write_text(
            json.dumps({"topology": {"family": "complete", "peers": 4}, "trainer": trainer} | settings)
        )
        subprocess.run(["gossamer", "simulate", path, "--out", out], check=True)
        return torch.cat([tensor.flatten() for tensor in load_file(out / "model.safetensors").values()])

    expected, actual = weights(algorithm="all-reduce"), weights(algorithm="d-psgd", exact_steps=5)
    # Every step is clipped, so the 35 after the exact start have the relative error of the estimated norm.
    # The gradients hardly change, so that of their sketches does not average out. This allows one standard
    # deviation, 2.7 %.
    assert (actual - expected).norm() < 35 / 40 * math.sqrt(SKETCH_VARIANCE) * expected.norm()


def test_rejects_bad_arguments():
    def run():
        model, other = mlp(), mlp()
        loss_of(other, 0).backward()
        with gossamer.join(model) as gossip:
            with raises("max_norm", "parameters=", kind=TypeError):
                gossip.clip_grad_norm_(model.parameters(), 1.0)
            with raises("norm_type=2"):
                gossip.clip_grad_norm_(1.0, math.inf)
            with raises("not in the joined model"):
                gossip.clip_grad_norm_(1.0, parameters=other.parameters())
            with raises("one element"):
                gossip.estimate_mean(torch.ones(2))

    gossamer.simulate(run, 2)


@pytest.mark.long
@pytest.mark.parametrize("jump", [30, 33])
@pytest.mark.parametrize("factor", [10, 1000])
def test_lasting_rise_of_all_gradients_is_counted_once(jump, factor):
    def gradient_of(step):
        return gradients_of(step, 4, 2) * (factor if step >= jump else 1)

    _, clipped = simulate_clipping(gradient_of, jump + 30, 4, exact_steps=5)
    assert numpy.linalg.norm(clipped.mean(0), axis=1) == pytest.approx(1, abs=0.5)
