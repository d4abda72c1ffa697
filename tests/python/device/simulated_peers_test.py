"""The simulated peers of a task stay on its model's GPU, in lockstep and on the engine."""

import sys
import warnings
from collections import Counter

import pytest
import torch
from helpers.devices import FAKE_GPUS
from helpers.rules import classifier, d_psgd
from helpers.training import long
from safetensors.torch import load_file
from torch import nn

import gossamer

pytestmark = pytest.mark.gpu

RING = {"topology": "ring"}
TOP_K = {"codec": "top-k", "ratio": 0.25}
ADAMW = {"optimizer": {"name": "adamw", "learning_rate": 0.01, "clip": 1.0}}
SETTINGS = {
    "default": {"exact_steps": 2},
    "default with AdamW": {"exact_steps": 2, "trainer": ADAMW},
    "delayed hops": {"exact_steps": 2, "overlap": "delayed", "trainer": ADAMW},
    "d-psgd": {"algorithm": "d-psgd", **RING},
    "dense graph": {"algorithm": "d-psgd", "topology": "complete", "peers": 18},
    "choco-sgd": {"algorithm": "choco-sgd", "compression": TOP_K, **RING},
    "gradient tracking": {"algorithm": "gradient-tracking", **RING},
    "all-reduce": {"algorithm": "all-reduce"},
    "delayed all-reduce": {"algorithm": "all-reduce", "overlap": "delayed"},
    "diloco": {"algorithm": "diloco", "synchronization": {"local_steps": 2}},
    "accumulation": {"algorithm": "d-psgd", "trainer": {"gradient_accumulation_steps": 2}, **RING},
    "ad-psgd": {"algorithm": "ad-psgd", **RING},
    "rule": {"algorithm": d_psgd, **RING},
}
ON_THE_ENGINE = {"network": {"per_message": "1 us"}}


class Exact(nn.Module):
    """Its gradients and its buffer need no sums, so every processor rounds them in the same way."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.matrix = nn.Parameter(torch.randn(6, 20, generator=generator))
        self.vector = nn.Parameter(torch.randn(20, generator=generator))
        self.register_buffer("recent", torch.zeros(20))

    def forward(self, inputs):
        if self.training:
            self.recent.copy_(self.recent / 2 + inputs[0, 0])
        return torch.cat([self.matrix - inputs, (self.vector - inputs[:, :1])], dim=1)


def train(device, out, peers=4, trainer=(), **settings):
    inputs = torch.randn(40, 6, 20, generator=torch.Generator().manual_seed(1))
    data = inputs, torch.zeros(40)
    task = gossamer.Task(Exact().to(device), lambda outputs, _: outputs.square().sum() / 8, data, data)
    trainer = {"steps": 6, "batch_size": 1, **dict(trainer)}
    report = {"save_models": True, "interval_steps": 2}
    results = gossamer.simulate(task, peers, out=out, trainer=trainer, report=report, **settings)
    return {path.name: load_file(path) for path in out.glob("*.safetensors")}, results.curves


@pytest.mark.long_except("default with AdamW-lockstep", "delayed all-reduce-lockstep", "delayed hops-engine")
@pytest.mark.parametrize("way", ["lockstep", "engine"])
@pytest.mark.parametrize("name", [name for name in SETTINGS if name not in ("ad-psgd", "rule")])
def test_gpu_gives_the_results_of_the_cpu(name, way, fork_server, tmp_path):
    settings = SETTINGS[name] | (ON_THE_ENGINE if way == "engine" else {})
    (expected, expected_curves), (actual, curves) = (
        fork_server.call(lambda device=device: train(device, tmp_path / device, **settings))
        for device in ("cpu", "cuda")
    )
    assert len(expected) == settings.get("peers", 4) + 1
    # Clipping and damping sum in another order on a GPU.
    tolerance = 1e-5 if "exact_steps" in settings else 0
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)
    for column in "step", "loss", "test_loss", "local_test_loss", "consensus_distance", "bytes_sent":
        assert curves[column].tolist() == pytest.approx(
            expected_curves[column].tolist(), rel=1e-4, abs=1e-6, nan_ok=True
        ), column


def test_algorithm_without_kernels_runs_on_the_host(fork_server, tmp_path):
    def run(device):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            models, _ = train(device, tmp_path / device, algorithm="power-gossip", mixing={"rank": 5}, **RING)
        return models, [str(each.message) for each in caught]

    (expected, _), (actual, messages) = (fork_server.call(run, device) for device in ("cpu", "cuda"))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert any("host memory: power-gossip on a GPU" in message for message in messages)


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
def test_engine_takes_its_memory_from_the_cache_of_pytorch(fork_server, tmp_path):
    def run():
        train("cuda", tmp_path / "first", **SETTINGS["ad-psgd"])
        before = sys.modules["fake_gpus"].counters()["allocations"]
        train("cuda", tmp_path / "second", **SETTINGS["ad-psgd"])
        return sys.modules["fake_gpus"].counters()["allocations"] - before

    assert fork_server.call(run) == 0


def test_the_speed_of_the_gpu_does_not_change_an_asynchronous_run(fork_server, tmp_path):
    def run(directory, delay):
        nn.modules.module.register_module_forward_hook(lambda *_: torch.cuda._sleep(delay))
        return train("cuda", tmp_path / directory, network={"latency": "3 ms"}, **SETTINGS["ad-psgd"])

    expected, expected_curves = fork_server.call(run, "fast", 1)
    actual, curves = fork_server.call(run, "slow", 20_000_000)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert curves.seconds.tolist() == expected_curves.seconds.tolist()
    assert curves.local_test_loss.iloc[-1] < curves.local_test_loss.iloc[0]


WIDTH = 400
MODEL_BYTES = 4 * (10 * WIDTH + 3)


def costs_of_a_step(name, peers):
    """Returns the driver's counters and the runtime's launches per peer, for a step without a record."""
    fake_gpus = sys.modules["fake_gpus"]
    settings = SETTINGS[name] | ({"exact_steps": 0} if name == "default" else {})
    report = {"interval_steps": 100, "evaluate_every_epochs": 0}

    def totals():
        return fake_gpus.counters() + Counter(launches=fake_gpus.launches().total())

    def costs(steps):
        task, before = classifier(width=WIDTH, device="cuda"), totals()
        gossamer.simulate(task, peers, trainer={"steps": steps, "batch_size": 1}, report=report, **settings)
        return totals() - before

    costs(1)  # loads the kernels
    return {key: count / peers for key, count in (costs(3) - costs(2)).items()}


# The most launches, copies to or from the host, and waits of a peer. The default's hops grow with the peers.
LIMITS = {
    "default": (15, 9, 3),
    "d-psgd": (4, 3, 3),
    "choco-sgd": (49, 29, 13),
    "ad-psgd": (11, 4, 10),
    "rule": (0, 1, 1),
}


@pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")
@pytest.mark.parametrize("peers", [8, *long(64)])
@pytest.mark.parametrize("name", LIMITS)
def test_steady_step_leaves_the_models_on_the_gpu(name, peers, fork_server):
    costs = Counter(fork_server.call(costs_of_a_step, name, peers))
    assert costs["downloaded_bytes"] < MODEL_BYTES / 6, costs  # an asynchronous step has a sketch of 2 kB
    counts = costs["launches"], costs["host_copies"], costs["synchronizations"]
    assert all(count <= limit for count, limit in zip(counts, LIMITS[name], strict=True)), counts
