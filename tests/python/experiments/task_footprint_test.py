"""The peak memory of a task includes neither a copy of a frozen base nor all logits of a test set."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long  # each starts a process

# Prints by how much the large task raises the peak, relative to the bytes that it must not hold.
MEASURE = """
import resource, sys, torch, gossamer
from torch import nn

def rule(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)

def loss(logits, targets):
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())

def language_model(size):
    tokens = torch.randint(2000, (40 * size, 8))
    model = nn.Sequential(nn.Embedding(2000, 2), nn.Linear(2, 2000))
    return gossamer.Task(model, loss, (tokens, tokens), (tokens, tokens)), tokens.numel() * 2000 * 4

def frozen_base(size):
    data = (torch.randint(4, (4, 1)),) * 2
    base = nn.Sequential(*(nn.Linear(1024, 1024, dtype=torch.bfloat16) for _ in range(size)))
    model = nn.Sequential(nn.Embedding(4, 1024).bfloat16(), base.requires_grad_(False))
    return gossamer.Task(model, loss, data, data), size * 2**21

def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

for size in 1, 100:
    task, avoided = globals()[sys.argv[1]](size)
    before = peak()
    for algorithm in "d-psgd", rule:
        gossamer.simulate(task, 2, algorithm=algorithm, trainer={"steps": 1, "batch_size": 2})
print((peak() - before) / avoided)
"""


@pytest.mark.parametrize("name", ["language_model", "frozen_base"])
def test_peak_memory(name):
    assert float(subprocess.check_output([sys.executable, "-c", MEASURE, name])) < 0.4
