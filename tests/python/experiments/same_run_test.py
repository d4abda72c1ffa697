"""A task, a function and a rule mean the same by the same settings, and have the same averaged model."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss

import gossamer

# A drift that is too small to change any time, but which only the engine simulates.
NEEDS_ENGINE = {"clocks": {"drift": 1e-15}}
GPT = {"compute": "1 s", "emulated_model": {"parameters": 124_000_000}}
NETWORKS = {
    "one host": {},
    "fast": {"nic_bandwidth": "10 Gbit/s", "latency": "1 ms", "compute": "1 s"},
    "distant": {"latency": "50 ms", "compute": "100 ms"},
    "short warm-up": {"nic_bandwidth": "2 Gbit/s", "latency": "1 ms", **GPT},
    "fragments": {"nic_bandwidth": "40 Mbit/s", "latency": "10 ms", **GPT},
}
LEARNING_RATE = 0.01


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(build, shards, steps, **settings):
    """Each batch is a whole shard, as in `simulate_task()`."""
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    with gossamer.join(model, optimizer, **settings) as gossip:
        inputs, targets = shards[gossip.rank]
        for _ in gossip.steps(steps):
            optimizer.zero_grad()
            mse_loss(model(inputs), targets).backward()
            optimizer.step()


def simulate_task(build, shards, steps, **settings):
    task = gossamer.Task(build(), mse_loss, shards, shards[0])
    trainer = {"steps": steps, "batch_size": len(shards[0][0]), "optimizer": {"learning_rate": LEARNING_RATE}}
    return gossamer.simulate(task, len(shards), trainer=trainer, **settings)


def linear():
    torch.manual_seed(0)
    return nn.Linear(64, 128)


@pytest.mark.long_except("one host-default", "distant-default", "fragments-default")
@pytest.mark.parametrize(
    "settings", [{}, {"algorithm": "d-psgd", "preset": "tuned"}], ids=["default", "d-psgd"]
)
@pytest.mark.parametrize("network", NETWORKS.values(), ids=NETWORKS)
def test_task_makes_the_plan_of_a_function(network, settings):
    torch.manual_seed(0)
    shards = [(torch.randn(4, 64), torch.randn(4, 128)) for _ in range(4)]
    function = gossamer.simulate(lambda: train(linear, shards, 40, **settings), 4, network=network).runs
    task = simulate_task(linear, shards, 40, network=network, **settings).runs
    assert task.seconds.item() == pytest.approx(function.seconds.item(), rel=0.05)
    assert task.bytes_sent.item() == pytest.approx(function.bytes_sent.item(), rel=0.05)


@pytest.mark.parametrize("exact_steps", [0, 3])
def test_task_scales_adam_like_a_function(exact_steps):
    torch.manual_seed(0)
    shards = [(torch.randn(4, 64) + 0.5, torch.randn(4, 128)) for _ in range(4)]
    settings = {"exact_steps": exact_steps, "compression": "none"}  # a codec would enlarge rounding errors

    def train_with_adam():
        model = linear()
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, weight_decay=0)
        with gossamer.join(model, optimizer) as gossip:
            inputs, targets = shards[gossip.rank]
            for _ in gossip.steps(8):
                optimizer.zero_grad()
                mse_loss(model(inputs), targets).backward()
                optimizer.step()

    gossamer.simulate(train_with_adam, 4, out="function", **settings)
    trainer = {"steps": 8, "batch_size": 4, "optimizer": {"name": "adamw", "learning_rate": 1e-3}}
    task = gossamer.Task(linear(), mse_loss, shards, shards[0])
    gossamer.simulate(task, 4, out="task", trainer=trainer, **settings)
    expected, actual = (load_file(f"{out}/model.safetensors")["weight"] for out in ("function", "task"))
    assert (actual - expected).norm() < 1e-3 * (expected - linear().weight).norm()


class WithBuffers(nn.Module):
    """Each buffer follows the peer's inputs."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 1)
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("peak", torch.full((3,), -torch.inf))
        self.register_buffer("mask", torch.ones(3))
        self.register_buffer("constant", torch.tensor([0.1, torch.finfo().min, -torch.inf]))

    def forward(self, inputs):
        if self.training:
            self.count.copy_((inputs > 0).sum())
            self.peak.copy_(torch.where(inputs > 0, inputs, -torch.inf).amax(0))
            self.mask.copy_(inputs.amax(0) > 0)
        return self.layer(inputs)


def gossip_sgd(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)


ROWS = [1.0, 0.0, 0.0], [3.0, 2.0, 0.0], [5.0, 4.0, 0.0]
SHARDS = [(torch.tensor([row]), torch.zeros(1, 1)) for row in ROWS]


def final_model(way, algorithm):
    if way == "function":
        gossamer.simulate(lambda: train(WithBuffers, SHARDS, 3, algorithm=algorithm), len(SHARDS), out="out")
    else:
        network = NEEDS_ENGINE if way == "engine" else {}
        algorithm = gossip_sgd if way == "rule" else algorithm
        simulate_task(WithBuffers, SHARDS, 3, algorithm=algorithm, network=network, out="out")
    return load_file("out/model.safetensors")


@pytest.mark.filterwarnings("ignore:the mask mask differs")
@pytest.mark.parametrize("way", ["function", "lockstep", "engine", "rule"])
def test_averaged_model_has_finite_means_and_the_first_peers_masks(way):
    model = final_model(way, "d-psgd")
    assert model["peak"].tolist() == pytest.approx([3, 3, -torch.inf])
    assert model["mask"].tolist() == [1, 0, 0]
    assert model["count"] == 1
    assert torch.equal(model["constant"], WithBuffers().constant)


@pytest.mark.parametrize("way", ["function", "lockstep", "engine"])
def test_all_reduce_ends_with_the_first_peers_buffers(way):
    assert final_model(way, "all-reduce")["peak"].tolist() == [1, -torch.inf, -torch.inf]
