"""Across hosts, all processes find PyTorch's store, and it listens only on the job's interface."""

import json
import sys

import pytest
from runs import GOSSAMER, assert_reference_model, cluster, ssh, start, wait_for

HOST_COUNT = 2

SCRIPT = """
import json, os, pathlib, psutil, gossamer, torch.distributed as dist
{setup}
store = dist.distributed_c10d._get_default_store()
while isinstance(store, dist.PrefixStore):
    store = store.underlying_store
if dist.get_rank() == 0:
    sockets = [each.laddr for each in psutil.Process().net_connections() if each.status == "LISTEN"]
    pathlib.Path("store").write_text(json.dumps([host for host, port in sockets if port == store.port]))
dist.barrier()
"""
SETUPS = {
    "node_group": "gossamer.node_group()",
    "frameworks": "from gossamer._framework.launcher import export_torchrun_variables\n"
    "export_torchrun_variables(); dist.init_process_group('gloo')",
}


def addresses_of_store():
    path = cluster().directory / "store"
    addresses = json.loads(path.read_text())
    path.unlink()
    return addresses


@pytest.mark.long
@pytest.mark.parametrize("setup", SETUPS)
def test_task_0_need_not_be_on_the_first_host(setup):
    """Slurm numbers the tasks by switch, or as the user asks, but lists the hosts in their usual order."""
    tasks = [
        start(
            sys.executable,
            "-c",
            SCRIPT.format(setup=SETUPS[setup]),
            host=host,
            SLURM_JOB_ID=7,
            SLURM_STEP_ID=0,
            SLURM_STEP_NODELIST="n[1-2]",
            SLURM_STEP_NUM_NODES=2,
            SLURM_STEP_NUM_TASKS=2,
            SLURM_STEP_TASKS_PER_NODE="1(x2)",
            SLURM_NODEID=host,
            SLURM_PROCID=1 - host,
            SLURM_LOCALID=0,
        )
        for host in range(2)
    ]
    for task in tasks:
        wait_for(task)
    assert addresses_of_store() == ["10.80.0.2"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "expected"), [("", "10.80.0.1"), ("--set control.interface=eth1", "10.81.0.1")]
)
def test_gossamer_run(flags, expected):
    script = SCRIPT.format(setup="dist.init_process_group('gloo')")
    command = [GOSSAMER, "run", "--hosts", "n1:1,n2:1", *flags.split(), "--", sys.executable, "-c", script]
    wait_for(start(*command, GOSSAMER_SSH=ssh().command))
    assert addresses_of_store() == [expected]


def test_one_host_meets_on_loopback_although_an_interface_is_set():
    wait_for(start(GOSSAMER, "run", "run.yaml", "--out", "local", "--set", "control.interface=eth1"))
    assert_reference_model("local")
