"""A task whose peers' models cannot fit is refused before it fills the memory, or else is told so."""

import subprocess
import sys

import pytest
import torch

import gossamer

PEERS = 10_000
SETTINGS = {"topology": "ring", "trainer": {"steps": 2, "batch_size": 1}}


def rule(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)


def large_task():
    """Its weights and gradients take 2 TB on all peers."""
    model = torch.nn.Embedding(25_000, 1000)
    data = torch.zeros(PEERS, dtype=torch.long), torch.zeros(PEERS, dtype=torch.long)
    return gossamer.Task(model, torch.nn.functional.cross_entropy, data, data)


@pytest.mark.parametrize("faults", [None, {"loss": 0.01}], ids=["lockstep", "engine"])
@pytest.mark.parametrize("algorithm", [rule, "d-psgd"], ids=["rule", "built-in"])
def test_models_that_cannot_fit_are_refused(algorithm, faults):
    with pytest.raises(gossamer.Error, match=r"10000 models .* needs at least 2(\.0+)? TB.* fewer peers"):
        gossamer.simulate(large_task(), PEERS, algorithm=algorithm, faults=faults, **SETTINGS)


IMPOSSIBLE = 1 << 60  # bytes
ALLOCATORS = {
    "torch": lambda: torch.empty(IMPOSSIBLE, dtype=torch.uint8),
    "python": lambda: bytes(IMPOSSIBLE),
}


@pytest.mark.parametrize("allocator", ALLOCATORS)
@pytest.mark.parametrize("faults", [None, {"loss": 0.01}], ids=["lockstep", "engine"])
@pytest.mark.parametrize("algorithm", [rule, "d-psgd"], ids=["rule", "built-in"])
def test_failed_allocation_is_explained(algorithm, faults, allocator):
    def loss(outputs, targets):
        if torch.is_grad_enabled():
            ALLOCATORS[allocator]()
        return torch.nn.functional.cross_entropy(outputs, targets)

    data = torch.zeros(4, 2), torch.zeros(4, dtype=torch.long)
    task = gossamer.Task(torch.nn.Linear(2, 2), loss, data, data)
    with pytest.raises(gossamer.Error, match="out of memory.* fewer peers") as caught:
        gossamer.simulate(task, 2, algorithm=algorithm, faults=faults, **SETTINGS)
    assert not isinstance(caught.value, gossamer.ConfigError)


# The cap leaves room for 2.5 copies of each peer's model.
UNDER_A_CAP = """
import resource, sys, torch, gossamer
data = torch.zeros(50, 1000), torch.zeros(50, dtype=torch.long)
task = gossamer.Task(torch.nn.Linear(1000, 1000), torch.nn.functional.cross_entropy, data, data)
settings = {"algorithm": "ad-psgd", "topology": "ring", "trainer": {"steps": 1, "batch_size": 1}}
gossamer.simulate(task, 2, **settings)
mapped = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (mapped + 500_000_000,) * 2)
try:
    gossamer.simulate(task, 50, check_memory=sys.argv[1] == "True", **settings)
except gossamer.Error as error:
    print(error)
"""


@pytest.mark.parametrize(
    ("checks", "message"), [(True, "50 models on the engine needs at least 601 MB"), (False, "fewer peers")]
)
def test_engine_under_a_cap(checks, message):
    done = subprocess.run([sys.executable, "-c", UNDER_A_CAP, str(checks)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "out of memory" in done.stdout and message in done.stdout
