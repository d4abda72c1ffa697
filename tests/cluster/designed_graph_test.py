"""A graph that was designed for Slurm's switches keeps its hosts, however Slurm numbers the tasks."""

import re
import sys

import pytest
from runs import GOSSAMER, cluster, slurm, start, wait_for

pytestmark = pytest.mark.full

HOST_COUNT = 3
NETWORK = """nic_bandwidth: 200 Gbit/s
slurm: {file: topology.conf, nodes: "n[1-3]", uplink: 10 Gbit/s}
"""
SWITCHES = "SwitchName=a Nodes=n1,n3\nSwitchName=b Nodes=n2\nSwitchName=top Switches=a,b\n"
SESSION = """
import gossamer, numpy, socket
model = numpy.zeros(100, "float32")
session = gossamer.Session(model, algorithm="d-psgd", topology="designed.yaml", out=None)
print(f"node {session.rank} on {socket.gethostname()}\\n", end="")
session.finish(model)
"""
# As with DDP, all processes start from the weights of rank 0, and keep the ranks of torch.distributed.
NODES = """
import gossamer, os, socket, torch
task = int(os.environ["SLURM_PROCID"])
model = torch.nn.Linear(4, 4)
torch.nn.init.constant_(model.weight, task + 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gossamer.join(model, optimizer, "d-psgd", topology="designed.yaml", node_group=True, out=None) as gossip:
    assert gossip.rank == task and (model.weight == 1).all()
    assert gossip.all_gather(task) == list(range(gossip.world_size))
    for _ in gossip.steps(2):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    print(f"node {gossip.node_rank} on {socket.gethostname()}\\n", end="")
"""


@pytest.mark.parametrize(
    ("script", "hosts"),
    [(SESSION, "n3,n1,n2"), pytest.param(NODES, "n3,n3,n1,n1,n2,n2", marks=pytest.mark.long)],
    ids=["processes", "nodes"],
)
def test_peers_follow_their_hosts(script, hosts):
    directory = cluster().directory
    for name, text in {"topology.conf": SWITCHES, "network.yaml": NETWORK, "train.py": script}.items():
        (directory / name).write_text(text)
    wait_for(
        start(
            GOSSAMER,
            *"topology design --network network.yaml --set algorithm=d-psgd -o designed.yaml".split(),
        )
    )
    layout = "--distribution=arbitrary", f"--nodelist={hosts}", f"--ntasks={hosts.count('n')}"
    output = wait_for(start("srun", *layout, sys.executable, "train.py", **slurm().env), seconds=300)
    assert set(re.findall(r"^node (\d) on (n\d)$", output, re.M)) == {
        ("0", "n1"),
        ("1", "n2"),
        ("2", "n3"),
    }, output
