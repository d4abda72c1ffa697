"""Compares the damping and the shadow's multipliers with one process that has the combined batch."""

import contextlib
import functools
import warnings
from unittest import mock

import numpy as np
import pytest
import torch
from helpers.devices import DEVICE
from helpers.nodes import needs_fsdp, shard
from helpers.training import assert_close, assert_identical, flat
from launching import launch
from torch import nn

import gossamer
from gossamer import simulate

TUNED = [{}, {"algorithm": "choco-sgd", "preset": "tuned"}, {"algorithm": "ad-psgd", "preset": "tuned"}]
tuned = pytest.mark.parametrize("settings", TUNED, ids=["default", "choco-sgd", "ad-psgd"])


def noise(step, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(step))


def distances_by_tensor(settings, dtype=torch.float32, layout=""):
    """Returns how far a clean and a noisy tensor of one group move, on four processes or on one."""
    model = nn.Sequential(nn.Linear(32, 16, bias=False), nn.Linear(32, 16, bias=False)).to(DEVICE, dtype)
    model.forward = lambda inputs: torch.stack([layer(inputs) for layer in model])
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    if layout:
        settings = {**settings, "node_group": gossamer.node_group(2)}
    if layout == "sharded":
        shard(model, settings["node_group"])
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, betas=(0.9, 0.95), weight_decay=1)
    steps, ranks = range(80), slice(None)
    if settings is not None:
        gossip = gossamer.join(model, optimizer, out=None, exact_steps=5, **settings)
        steps, ranks = gossip.steps(80), [gossip.rank]
    for count, _ in enumerate(steps):
        gradients = torch.stack([torch.ones(32, 16), 0.3 + noise(count, 4, 32, 16)[ranks].mean(0)])
        optimizer.zero_grad()
        (model(torch.eye(32, device=DEVICE, dtype=dtype)) * gradients.to(DEVICE)).sum().backward()
        optimizer.step()
    if settings is not None:
        gossip.finish()
    return flat(model).float().view(2, -1).mean(1)


def undamped_distances(settings, layout):
    """Runs in a new process. The damping would hold these constant gradients back until step 25."""
    with mock.patch("gossamer._comm.parameters._shape_in_memory", lambda tensor: [tensor.numel()]):
        return distances_by_tensor(settings, layout=layout)


def assert_moves_as_one_process(distances, dtype=torch.float32):
    """One multiplier for both tensors would be 13% off with two peers, and 25% with four."""
    assert_close(distances / distances_by_tensor(None, dtype), torch.ones(2), 0.07)


@pytest.mark.long_except("torch.float32-ad-psgd")
@tuned
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_each_tensor_moves_as_far_as_with_ddp(settings, dtype, monkeypatch):
    # This is about the multipliers. The damping of the first local updates costs two of these few steps.
    monkeypatch.setattr("gossamer._comm.parameters._shape_in_memory", lambda tensor: [tensor.numel()])
    assert_moves_as_one_process(simulate(lambda: distances_by_tensor(settings, dtype), 4).values[0], dtype)


@pytest.mark.long_except("elastic-")
@pytest.mark.full
@pytest.mark.any_device
@pytest.mark.parametrize("layout", ["", "replicated", pytest.param("sharded", marks=needs_fsdp)])
@pytest.mark.parametrize("mode", [pytest.param("fixed", marks=pytest.mark.long), "elastic"])
def test_multipliers_hold_for_nodes_and_elastic_runs(layout, mode):
    settings = {"membership": {"mode": mode}}
    assert_moves_as_one_process(launch(undamped_distances, 4, settings, layout)[0])


@pytest.mark.long
@pytest.mark.parametrize("settings", TUNED[1:], ids=["choco-sgd", "ad-psgd"])
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_multipliers_of_the_presets_hold_for_nodes(settings, mode):
    settings = {**settings, "membership": {"mode": mode}}
    assert_moves_as_one_process(launch(undamped_distances, 4, settings, "replicated")[0])


def least_squares(layout, dtype):
    """Has one sharp direction, with twice the curvature that delayed gossip can bear without damping."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(48, 7, bias=False)).to(DEVICE, dtype)
    node = gossamer.node_group(2)
    if layout == "sharded":
        shard(model, node)
    optimizer = torch.optim.SGD(model.parameters(), lr=2, momentum=0.9)
    with gossamer.join(model, optimizer, overlap="delayed", out=None, node_group=node) as gossip:
        for step in range(100):
            inputs = (48**-0.5 + 0.1 * noise(4 * step + gossip.rank, 64, 48)).to(DEVICE, dtype)
            optimizer.zero_grad()
            (model(inputs).square().mean(0).sum() / 2).backward()
            optimizer.step()
    return flat(model).float().norm().item()


@pytest.mark.long
@pytest.mark.any_device
@pytest.mark.parametrize("layout", ["replicated", pytest.param("sharded", marks=needs_fsdp)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_damping_stabilizes_nodes_without_waiting(layout, dtype, capfd):
    assert launch(least_squares, 4, layout, dtype)[0] < 0.05  # from 1.5
    assert "keep growing" not in "".join(capfd.readouterr())


@pytest.mark.parametrize("algorithm", ["one-bit-gossip", "d-psgd", "choco-sgd", "ad-psgd"])
@pytest.mark.parametrize("is_tuned", [False, True])
def test_only_tuned_presets_damp(algorithm, is_tuned):
    def run():
        model = np.ones((4, 8), "float32")
        settings = {"preset": "tuned"} if is_tuned else {}
        if is_tuned and algorithm != "ad-psgd":
            settings["overlap"] = "delayed"
        with gossamer.Session(model, algorithm, out=None, exact_steps=0, **settings) as session:
            for step in range(20):
                session.begin_update(model, 0)
                model += (0.5, -0.25)[step % 2]
                session.exchange(model, 1)
            session.finish(model)
        return model.mean()

    assert (simulate(run, 2).values[0] != pytest.approx(3.5, abs=1e-4)) == is_tuned


@pytest.mark.parametrize("is_adaptive", [False, True])
def test_blocking_steps_damp_only_adaptive_optimizers(is_adaptive):
    """Both peers have the same gradients, so nothing but the damping can make them differ from DDP."""

    def run(is_peer):
        model = nn.ParameterList([torch.ones(4, 8)])
        optimizer = (torch.optim.RMSprop if is_adaptive else torch.optim.SGD)(model.parameters(), 0.1)
        settings = {"exact_steps": 0, "overlap": "none", "lr_scale": 1, "out": None}
        with gossamer.join(model, optimizer, **settings) if is_peer else contextlib.nullcontext():
            for step in range(20):
                model[0].grad = torch.full((4, 8), (0.5, -0.25)[step % 2])
                optimizer.step()
        return model[0].mean().item()

    assert (simulate(lambda: run(True), 2).values[0] != pytest.approx(run(False), abs=1e-4)) == is_adaptive


@pytest.mark.long_except("torch.bfloat16")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_weights_without_gradients_stay_as_they_are(dtype):
    initial, trained = noise(0, 16, 48).to(dtype), noise(1, 16, 48) > 0

    def run():
        model = nn.ParameterList([initial.clone(), torch.zeros(64)])
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        with gossamer.join(model, optimizer, exact_steps=3) as gossip:
            for step in range(40):
                model[0].grad = (trained * ((-1) ** step + noise(4 * step + gossip.rank, 16, 48))).to(dtype)
                model[1].grad = torch.ones(64)
                optimizer.step()
        return model[0].detach()

    assert_identical(simulate(run, 4).values[0][~trained], initial[~trained])


def test_only_the_update_sees_the_slow_second_moment():
    def run():
        model = nn.ParameterList([torch.zeros(4, 4)])
        optimizer, seen = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.5)), []
        optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.state_dict()["param_groups"]))
        optimizer.register_step_post_hook(lambda *_: seen.append(optimizer.state_dict()["param_groups"]))
        with gossamer.join(model, optimizer, exact_steps=3):
            for step in range(5):
                model[0].grad = torch.full((4, 4), float(step < 3))
                optimizer.step()
        assert seen == seen[:1] * 10
        return optimizer.state[model[0]]["exp_avg_sq"][0, 0].item()

    assert simulate(run, 4).values == pytest.approx([(1 - 0.5**3) * (1 - 0.5 / 4) ** 2] * 4)


@pytest.mark.parametrize(
    ("shape", "beta2", "settings", "short_steps"),
    [
        pytest.param((64, 64), 31 / 32, {}, 125, id="shared"),
        pytest.param((64, 64), 31 / 32, {"overlap": "delayed"}, 125, id="delayed"),
        pytest.param((64, 64), 0.9, {}, 0, id="forgotten between two turns"),
        pytest.param((4096,), 31 / 32, {}, 0, id="rare turns"),
        pytest.param((64, 64), 31 / 32, {"mixing": {"optimizer_state_every": 1000}}, 0, id="not shared"),
    ],
)
def test_shared_second_moments_begin_with_a_shorter_memory(shape, beta2, settings, short_steps, tmp_path):
    """The second parameter has a gradient only in the first step, so its moment shows the decay."""

    def run(steps):
        model = nn.ParameterList([torch.zeros(shape), torch.zeros(1)])
        optimizer, moments = torch.optim.AdamW(model.parameters(), betas=(0.9, beta2)), []
        with gossamer.join(model, optimizer, exact_steps=3, out=None, **settings) as gossip:
            gossip.resume(tmp_path)
            for step in gossip.steps(steps):
                model[0].grad = noise(4 * step + gossip.rank, *shape)
                model[1].grad = torch.full((1,), float(step == 0))
                optimizer.step()
                moments.append(optimizer.state[model[1]]["exp_avg_sq"].item())
            gossip.save(tmp_path)
        return moments

    first, resumed = (simulate(run, 4, params={"steps": steps}).values[0] for steps in (6, 132))
    moments = np.array(first + resumed)
    memories = np.array([1] * 2 + [2] * short_steps + [4] * (129 - short_steps))
    decays, expected = moments[1:] / moments[:-1], 1 - (1 - beta2) / memories
    # The peers add their moments in bfloat16, so a turn, at most every 16 steps, changes even equal ones.
    assert (~np.isclose(decays, expected, rtol=1e-5, atol=0)).sum() <= len(decays) // 16
    assert decays == pytest.approx(expected, abs=0.003)


def test_multiplier_does_not_depend_on_the_gradients_strides():
    def run(memory_format):
        model = nn.ParameterList([torch.zeros(16, 16, 3, 3)])
        optimizer = torch.optim.Adam(model.parameters())
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in range(12):
                gradient = noise(2 * step + gossip.rank, 16, 16, 3, 3) * noise(-1, 16, 16, 3, 3).exp()
                model[0].grad = gradient.to(memory_format=memory_format)
                optimizer.step()
            return gossip.metrics()["lr_scale"]

    expected = simulate(lambda: run(torch.contiguous_format), 2).values
    assert simulate(lambda: run(torch.channels_last), 2).values == pytest.approx(expected, rel=1e-3)


def fit_unequal_shards(is_shuffled, settings):
    """Two shards have 800 samples around 0, and two have 100 around 1. Their mean is 1/9."""
    model = nn.ParameterList([torch.zeros(8)])
    optimizer = torch.optim.Adam(model.parameters(), lr=0.03)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)
    with (
        warnings.catch_warnings(record=True) as caught,
        gossamer.join(model, optimizer, out=None, **settings) as gossip,
    ):
        warnings.simplefilter("always")
        torch.manual_seed(gossip.rank)
        weight, centre = [(800 / 450, 0), (100 / 450, 1)][gossip.rank // 2]
        for _ in range(300):
            if is_shuffled:
                weight, centre = 1, (torch.rand(8, 8) < 1 / 9).float()
            optimizer.zero_grad()
            (weight * (model[0] - centre - torch.randn(8, 8)).square().mean()).backward()
            optimizer.step()
            scheduler.step()
        agreement = gossip.metrics()["agreement"]
    return model[0].mean().item(), agreement, sum("agreement" in str(each.message) for each in caught)


@pytest.mark.long
def test_warns_once_if_adam_undoes_loss_weights():
    """The explicit setting, whose first average comes too late, replaces the automatic remedy."""
    results = launch(fit_unequal_shards, 4, False, {"mixing": {"optimizer_state_every": 1000}})
    assert results[0][1] < 0.5
    assert [count for _, _, count in results] == [1, 0, 0, 0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_shuffled", "settings"), [(True, {}), (False, {}), (False, {"mixing": {"optimizer_state_every": 10}})]
)
def test_remedies_restore_the_agreement(is_shuffled, settings):
    mean, agreement, warnings_seen = launch(fit_unequal_shards, 4, is_shuffled, settings)[0]
    assert mean == pytest.approx(1 / 9, abs=0.02)
    assert agreement > 0.9 and not warnings_seen


def late_movement(event, distributed):
    """Returns the movement in the last 20 of 100 steps. The gradients fall 30-fold after 10 steps."""
    model = nn.ParameterList([torch.zeros(128)])
    optimizer = torch.optim.Adam(model.parameters())
    if event == "amsgrad":
        optimizer = torch.optim.Adam(model.parameters(), betas=(0.9, 0.9), amsgrad=True)
    if event == "short memory":
        optimizer = torch.optim.Adam(model.parameters(), betas=(0.9, 0.8))
    if event == "cleared RMSprop":
        optimizer = torch.optim.RMSprop(model.parameters())
    gossip, ranks = None, slice(None)
    for step in range(100):
        if distributed and step == (40 if event.startswith("loaded") else 0):
            gossip = gossamer.join(model, optimizer, exact_steps=5)
            ranks = [gossip.rank]
        if step == 40 and event.startswith("cleared"):
            optimizer.state.clear()
        if step == 40 and event == "replaced":
            optimizer = torch.optim.Adam(model.parameters())
        if step == 80:
            start = model[0].mean().item()
        model[0].grad = (30 if step < 10 else 1) * (1 + noise(step, 4, 128)[ranks].mean(0))
        optimizer.step()
    moved = model[0].mean().item() - start
    if gossip:
        gossip.finish()
    return moved


@pytest.mark.long_except("replaced")
@pytest.mark.parametrize(
    "event", ["loaded", "cleared", "cleared RMSprop", "replaced", "amsgrad", "short memory"]
)
def test_shadow_follows_the_memory_of_the_optimizer(event):
    moved = simulate(lambda: late_movement(event, True), 4).values[0]
    assert moved / late_movement(event, False) == pytest.approx(1, abs=0.25)


def test_damping_hardly_moves_weights_that_only_decay():
    trained = noise(1, 16, 48) > 0

    def run():
        model = nn.ParameterList([noise(0, 16, 48)])
        optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=1e-5)
        with gossamer.join(model, optimizer, exact_steps=0, overlap="delayed"):
            for step in range(40):
                model[0].grad = trained * (2.0, -1.0)[step % 2]
                optimizer.step()
        return model[0].detach()

    assert_close(simulate(run, 2).values[0][~trained], noise(0, 16, 48)[~trained], 0.003)


@pytest.mark.long
def test_ad_psgd_may_leave_a_plateau():
    """All weights grow ten millionfold, which counts as an explosion unless the user allows it."""

    def run(**settings):
        model = nn.ParameterList([torch.full((64,), 1e-7)])
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gossamer.join(model, optimizer, "ad-psgd", preset="tuned", exact_steps=0, **settings) as gossip:
            for step in gossip.steps(250):
                x = model[0].detach()
                model[0].grad = x * (x * x - 1) * (1 + 0.3 * noise(2 * step + gossip.rank, 64))
                optimizer.step()
        return model[0].detach()

    with pytest.raises(gossamer.Error, match="training diverged"):
        simulate(run, 2)
    assert_close(simulate(lambda: run(max_weight_growth=0), 2).values[0], torch.ones(64), 0.01)


@pytest.mark.long_except("2")
@pytest.mark.full
@pytest.mark.parametrize("exact_steps", [0, 2])
def test_process_of_a_node_may_skip_the_first_local_update(exact_steps):
    def run():
        model = nn.Linear(16, 16)
        optimizer = torch.optim.Adam(model.parameters())
        settings = {"exact_steps": exact_steps, "synchronization": {"local_steps": 2}, "out": None}
        with gossamer.join(model, optimizer, node_group=gossamer.node_group(2), **settings) as gossip:
            for step in gossip.steps(8):
                optimizer.zero_grad()
                if (step, gossip.rank) != (exact_steps, 1):
                    model(noise(4 * step + gossip.rank, 16)).square().sum().backward()
                    optimizer.step()
        return flat(model)

    models = launch(run, 4)
    assert_identical(models[1:], models[:1] * 3)


def movement_after_spike(spiking_peers, settings, max_norm):
    """Returns the change of the weights in the six steps from a spike on. One process has no settings."""
    model = nn.ParameterList([torch.zeros(256)])
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
    clip, ranks = functools.partial(nn.utils.clip_grad_norm_, list(model)), slice(None)
    if settings is not None:
        gossip = gossamer.join(model, optimizer, exact_steps=5, **settings)
        clip, ranks = gossip.clip_grad_norm_, [gossip.rank]
    for step in range(72):
        gradients = 0.005 * noise(step, 4, 256)
        if step == 60:
            start = flat(model)
            gradients[:spiking_peers] += noise(-1, 256)
        model[0].grad = gradients[ranks].mean(0)
        if max_norm:
            clip(max_norm)
        optimizer.step()
        if step == 65:
            moved = flat(model) - start
    if settings is not None:
        gossip.finish()
    return moved


@pytest.mark.long_except("1-1-default")
@pytest.mark.parametrize("settings", TUNED[:2], ids=["default", "choco-sgd"])
@pytest.mark.parametrize("spiking_peers", [1, 2, 4])
@pytest.mark.parametrize("max_norm", [1, 100])
def test_measured_spike_moves_the_model_as_far_as_with_ddp(max_norm, spiking_peers, settings):
    moved = sum(simulate(lambda: movement_after_spike(spiking_peers, settings, max_norm), 4).values) / 4
    expected = movement_after_spike(spiking_peers, None, max_norm)
    assert moved.norm() / expected.norm() == pytest.approx(1, abs=0.25)


@pytest.mark.long
@pytest.mark.parametrize("spiking_peers, max_norm, expected", [(4, None, 1), (1, None, 0), (4, 100, 0)])
def test_warns_once_if_a_shared_spike_was_not_measured(spiking_peers, max_norm, expected):
    def run():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            movement_after_spike(spiking_peers, {"out": None}, max_norm)
        return sum("gradient spike" in str(each.message) for each in caught)

    assert launch(run, 4) == [expected, 0, 0, 0]


def prune_after_each_step(settings, dtype, layout=""):
    """Returns the final weights. All peers prune the first 8 columns, and only the first peer the ninth."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(24, 16, bias=False)).to(DEVICE, dtype)
    first_peer = [0]
    if layout:
        settings, first_peer = {**settings, "node_group": gossamer.node_group(2)}, [0, 1]
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    with gossamer.join(model, optimizer, out=None, exact_steps=2, **settings) as gossip:
        for step in gossip.steps(20):
            optimizer.zero_grad()
            (model(noise(4 * step + gossip.rank, 8, 24).to(DEVICE, dtype)) - 1).square().sum().backward()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
            model[0].weight.data[:, :8] = 0
            if step > 2 and gossip.rank in first_peer:
                model[0].weight.data[:, 8] = 0
    return flat(model).view(16, 24)


def assert_pruned(models):
    assert_identical(models[1:], models[:1] * 3)
    assert not models[0][:, :8].any() and models[0][:, 8:].any(0).all()


@pytest.mark.long_except("torch.bfloat16-default")
@tuned
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_weights_pruned_after_the_update_end_at_zero(settings, dtype):
    assert_pruned(list(simulate(lambda: prune_after_each_step(settings, dtype), 4).values))


@pytest.mark.long
@pytest.mark.any_device
def test_weights_pruned_after_the_update_end_at_zero_in_nodes():
    assert_pruned(launch(prune_after_each_step, 4, {}, torch.bfloat16, "replicated"))


def test_tensor_whose_sample_has_no_gradients_gets_the_others_multiplier():
    def run():
        model = nn.ParameterList([torch.zeros(2**15), torch.zeros(256)])
        optimizer = torch.optim.Adam(model.parameters())
        with gossamer.join(model, optimizer, exact_steps=5) as gossip:
            assert gossip._comm.rule.sample_positions[0][0] >= 32
            for step in range(40):
                model[1].grad = 0.2 + noise(4 * step + gossip.rank, 256)
                model[0].grad = nn.functional.pad(model[1].grad[:32], (0, 2**15 - 32))
                optimizer.step()
        return (model[0][:32].mean() / model[1][:32].mean()).item()

    assert simulate(run, 4).values[0] == pytest.approx(1, abs=0.02)
