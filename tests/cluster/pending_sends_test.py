"""Tests that a peer's last payload arrives while its script waits for the other peers by its own means."""

import sys

import pytest
from runs import start, wait_for

pytestmark = pytest.mark.full

SCRIPT = """
import pathlib, sys, time, torch, gossamer
model = torch.nn.Linear(2000, 2000)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
ring = {"family": "ring", "directed": True}
with gossamer.join(model, optimizer, "sgp", ring, transport=sys.argv[1], buffer_mib=256, out=None) as gossip:
    for step in range(6):
        model(torch.ones(1, 2000)).sum().backward()
        time.sleep(0.3 * (gossip.rank == 1))  # by then, its sender has received all that it needs
        optimizer.step()
        pathlib.Path(f"{sys.argv[1]}-{step}-{gossip.rank}").touch()
        while len(list(pathlib.Path().glob(f"{sys.argv[1]}-{step}-*"))) < 3:
            time.sleep(0.01)
"""


@pytest.mark.parametrize("backend", ["ucx", "libfabric"])
def test_barrier_of_the_script_may_follow_a_blocking_step(backend):
    world = {"WORLD_SIZE": 3, "MASTER_ADDR": "n1", "MASTER_PORT": 29500}
    for peer in [start(sys.executable, "-c", SCRIPT, backend, host=n, RANK=n, **world) for n in range(3)]:
        wait_for(peer)
