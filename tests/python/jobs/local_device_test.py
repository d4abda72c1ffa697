"""Tests the choice of the GPU, and the variables for Accelerate, in the environment of each launcher.

tests/cluster/gpu_pages_test.py runs the real launchers.
"""

import os

import pytest
import torch

import gossamer
from gossamer._framework.launcher import export_torchrun_variables

# Each describes rank 11 of 16, which is the fourth of eight processes on the second host.
SRUN = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "n[1-2]",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NUM_TASKS": "16",
    "SLURM_STEP_TASKS_PER_NODE": "8(x2)",
    "SLURM_NODEID": "1",
    "SLURM_PROCID": "11",
    "SLURM_LOCALID": "3",
}
TORCHRUN = {
    "RANK": "11",
    "WORLD_SIZE": "16",
    "LOCAL_RANK": "3",
    "LOCAL_WORLD_SIZE": "8",
    "MASTER_ADDR": "n1",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RUN_ID": "job",
}
ONE_TASK_PER_NODE = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1", "SLURM_LOCALID": "0"}
BY_HAND = {"GOSSAMER_RANK": "11", "GOSSAMER_PEERS": "16", "GOSSAMER_RENDEZVOUS": "n1:7000"}
ENROOT = SRUN | {name: value for name, value in TORCHRUN.items() if name != "TORCHELASTIC_RUN_ID"}
LAUNCHERS = {
    "srun": SRUN,
    "srun with an inherited LOCAL_RANK": SRUN | {"LOCAL_RANK": "0"},
    "torchrun": TORCHRUN,
    "torchrun inside srun": SRUN | ONE_TASK_PER_NODE | TORCHRUN,
    "Open MPI": {
        "OMPI_COMM_WORLD_RANK": "11",
        "OMPI_COMM_WORLD_SIZE": "16",
        "OMPI_COMM_WORLD_LOCAL_RANK": "3",
    },
    "MPICH": {"PMI_RANK": "11", "PMI_SIZE": "16", "MPI_LOCALRANKID": "3"},
    "gossamer run": BY_HAND | {"GOSSAMER_LOCAL_RANK": "3"},
    "by hand": BY_HAND,
}


@pytest.fixture
def host(monkeypatch):
    """Returns a function that sets variables and the number of GPUs, and returns the selected devices."""
    original = dict(os.environ)

    def set_up(variables, gpus):
        os.environ.update(variables)
        selected = []
        monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(torch.cuda, "set_device", selected.append)
        return selected

    yield set_up
    os.environ.clear()
    os.environ.update(original)


@pytest.mark.parametrize(("gpus", "expected"), [(8, "cuda:3"), (2, "cuda:1"), (1, "cuda:0")])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_selects_the_gpu_of_the_local_rank(host, launcher, gpus, expected):
    selected = host(LAUNCHERS[launcher], gpus)
    assert [gossamer.local_device()] == selected == [torch.device(expected)]


def test_process_without_a_launcher_takes_the_first_gpu(host):
    host({}, 8)
    assert gossamer.local_device("cuda") == torch.device("cuda:0")


def test_cpu(host):
    selected = host(SRUN, 8)
    assert gossamer.local_device("cpu") == torch.device("cpu") and not selected
    host(SRUN, 0)
    assert gossamer.local_device() == torch.device("cpu")
    with pytest.raises(gossamer.ConfigError, match="finds no GPU.*--gpus-per-node"):
        gossamer.local_device("cuda")
    with pytest.raises(gossamer.ConfigError, match="got 'cuda:1'"):
        gossamer.local_device("cuda:1")


@pytest.mark.parametrize(("gpus", "local_rank"), [(8, "3"), (1, "0"), (0, "3")])
def test_srun_gets_the_variables_of_torchrun(host, gpus, local_rank, monkeypatch):
    host(SRUN | {"GOSSAMER_RENDEZVOUS": "n1:7000"}, gpus)
    # It waits for the other tasks; see tests/cluster/torch_store_test.py.
    monkeypatch.setattr("gossamer._framework.launcher.store_address", lambda: "[fd00::1]:6000")
    export_torchrun_variables()
    names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "GOSSAMER_LOCAL_RANK"
    assert [os.environ[name] for name in names] == ["11", "16", local_rank, "8", "fd00::1", "3"]
    assert os.environ["MASTER_PORT"] == "6000"


def test_address_of_the_batch_script_is_kept(host):
    host(SRUN | {"MASTER_ADDR": "n1-ib", "MASTER_PORT": "6000"}, 8)
    export_torchrun_variables()
    assert [os.environ[name] for name in ("RANK", "MASTER_ADDR", "MASTER_PORT")] == ["11", "n1-ib", "6000"]


@pytest.mark.parametrize(
    "variables",
    [
        {},
        TORCHRUN,
        SRUN | ONE_TASK_PER_NODE | TORCHRUN,
        BY_HAND,
        SRUN | BY_HAND,
        {"SLURM_PROCID": "0"},
        ENROOT,
    ],
    ids=[
        "alone",
        "torchrun",
        "torchrun inside srun",
        "by hand",
        "members under srun",
        "batch script",
        "enroot",
    ],
)
def test_other_launchers_keep_their_variables(host, variables):
    host(variables, 8)
    before = dict(os.environ)
    export_torchrun_variables()
    assert dict(os.environ) == before
