"""The optimizer settings, schedules and NICs of a task, against plain PyTorch and arithmetic."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss

import gossamer

PEERS, STEPS, WARM_UP = 4, 12, 3
SCHEDULE = {"kind": "linear", "warmup_steps": WARM_UP}
DECAY = {"learning_rate": 0.02, "weight_decay": 0.5, "decay_vectors": False}
OPTIMIZERS = {
    "adamw": (
        {"name": "adamw", "betas": [0.8, 0.95], "epsilon": 1e-3},
        lambda groups: torch.optim.AdamW(groups, 0.02, betas=(0.8, 0.95), eps=1e-3, weight_decay=0.5),
    ),
    "sgd": ({"momentum": 0.9}, lambda groups: torch.optim.SGD(groups, 0.02, 0.9, weight_decay=0.5)),
}
NEEDS_ENGINE = {"puts_in_flight": 63}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(24, 32), nn.LayerNorm(32), nn.Tanh(), nn.Linear(32, 3))


def make_shards():
    generator = torch.Generator().manual_seed(1)
    return [tuple(torch.randn(4, size, generator=generator) for size in (24, 3)) for _ in range(PEERS)]


def make_optimizer(name, model):
    matrices = [each for each in model.parameters() if each.ndim > 1]
    vectors = [each for each in model.parameters() if each.ndim < 2]
    return OPTIMIZERS[name][1]([{"params": matrices}, {"params": vectors, "weight_decay": 0}])


def train(model, optimizer, inputs, targets):
    for step in range(STEPS):
        factor = (step + 1) / WARM_UP if step < WARM_UP else (STEPS - step) / (STEPS - WARM_UP)
        for group in optimizer.param_groups:
            group["lr"] = 0.02 * factor
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()


def simulate(optimizer, schedule=SCHEDULE, **settings):
    shards = make_shards()
    trainer = {"steps": STEPS, "batch_size": 4, "optimizer": optimizer, "schedule": schedule}
    task = gossamer.Task(build(), mse_loss, shards, shards[0])
    gossamer.simulate(task, PEERS, out="task", trainer=trainer, **settings)
    return load_file("task/model.safetensors")


@pytest.mark.parametrize("network", [{}, NEEDS_ENGINE], ids=["lockstep", "engine"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_all_reduce_follows_pytorch(name, network):
    model = build()
    train(model, make_optimizer(name, model), *map(torch.cat, zip(*make_shards())))
    actual = simulate(OPTIMIZERS[name][0] | DECAY, algorithm="all-reduce", network=network)
    torch.testing.assert_close(actual, dict(model.state_dict()), rtol=0, atol=1e-5)


@pytest.mark.parametrize("overlap", ["none", "delayed"])
def test_default_follows_a_script(overlap):
    settings = {"exact_steps": 2, "compression": "none", "overlap": overlap}

    def script():
        model = build()
        optimizer = make_optimizer("adamw", model)
        with gossamer.join(model, optimizer) as gossip:
            train(model, optimizer, *make_shards()[gossip.rank])

    gossamer.simulate(script, PEERS, out="script", **settings)
    actual = simulate(OPTIMIZERS["adamw"][0] | DECAY, **settings)
    # The script scales epsilon by the mean multiplier of each group, and the task by that of all tensors.
    torch.testing.assert_close(actual, load_file("script/model.safetensors"), rtol=0, atol=1e-3)


@pytest.mark.parametrize(
    ("optimizer", "schedule", "message"),
    [
        ({"name": "adamw", "betas": 0.9}, {}, r"betas: expected two numbers"),
        ({"name": "adamw", "betas": [0.9, 1]}, {}, r"betas"),
        ({"name": "adamw", "betas": [0.9, 0.99999999]}, {}, r"betas .*\[0, 0.99999\]"),
        ({"name": "adamw", "epsilon": 1e-60}, {}, r"epsilon is 1e-60"),
        ({"betas": [0.9, 0.95]}, {}, r"betas: does not apply to name: sgd"),
        ({"decay_vectors": False}, {}, r"decay_vectors: applies only with `?weight_decay"),
        ({"momentum": 0.9}, {"warmup_steps": 2, "warmup_epochs": 1}, r"warmup_steps conflicts"),
    ],
)
def test_bad_settings_are_refused(optimizer, schedule, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        simulate(optimizer, schedule or {"kind": "constant"})


def seconds_per_step(network):
    """On a star, the centre sends and receives three models of 1 MB, and each other peer one."""
    data = torch.zeros(PEERS, 500), torch.zeros(PEERS, 500)
    task = gossamer.Task(nn.Linear(500, 500, bias=False), mse_loss, data, data)
    network = {"compute": "1 ms", **network}
    results = gossamer.simulate(
        task, PEERS, algorithm="d-psgd", topology="star", trainer={"steps": 8}, network=network
    )
    return results.runs.seconds.item() / 8


@pytest.mark.parametrize("way", [{}, NEEDS_ENGINE], ids=["lockstep", "engine"])
@pytest.mark.parametrize(
    ("network", "seconds"),
    [
        ({"nics": [{"peers": [0], "bandwidth": "1 MB/s"}]}, 3),
        ({"nics": [{"peers": [2], "bandwidth": "1 MB/s"}]}, 1),
        ({"nic_bandwidth": "1 MB/s", "nics": [{"peers": [0], "bandwidth": "100 MB/s"}]}, 1),
        ({"nic_bandwidth": "1 GB/s", "nics": [{"peers": "0-3", "bandwidth": "2 MB/s"}]}, 1.5),
    ],
)
def test_each_peer_has_its_own_nic(network, seconds, way):
    assert seconds_per_step(network | way) == pytest.approx(seconds, rel=0.07)


@pytest.mark.parametrize(
    ("nics", "message"),
    [
        ([{"peers": [4], "bandwidth": "1 MB/s"}], "nics refers to peer 4"),
        (
            [{"peers": "0-1", "bandwidth": "1 MB/s"}, {"peers": [1], "bandwidth": "2 MB/s"}],
            "already has a NIC",
        ),
        ([{"peers": [1]}], "bandwidth"),
    ],
)
def test_bad_nics_are_refused(nics, message):
    with pytest.raises(gossamer.ConfigError, match=message):
        seconds_per_step({"nics": nics})
