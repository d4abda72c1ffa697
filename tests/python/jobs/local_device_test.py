"""Tests the choice of the GPU, and the variables for Accelerate, in the environment of each launcher.

tests/cluster/gpu_pages_test.py runs the real launchers.
"""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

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


def record_device(index):
    Path(f"device-{index}").write_text(str(gossamer.local_device()))


@pytest.mark.parametrize(
    "parent",
    [{}, SRUN | ONE_TASK_PER_NODE, TORCHRUN | {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}],
    ids=["alone", "srun", "torchrun"],
)
def test_spawned_ranks_get_their_own_gpus(host, parent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    host(parent, 8)
    torch.multiprocessing.start_processes(record_device, nprocs=3, start_method="fork")
    assert [Path(f"device-{index}").read_text() for index in range(3)] == ["cuda:0", "cuda:1", "cuda:2"]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [({}, 5), (SRUN | ONE_TASK_PER_NODE, 5), (SRUN, 3), (TORCHRUN, 3)],
    ids=["alone", "one task per node", "srun", "torchrun"],
)
def test_rank_of_the_process_group_counts_if_no_launcher_has_started_it(
    host, variables, expected, monkeypatch
):
    host(variables, 8)
    for name, value in {"is_initialized": True, "get_rank": 13, "get_world_size": 16}.items():
        monkeypatch.setattr(dist, name, lambda value=value: value)
    assert gossamer.local_device() == torch.device("cuda", expected)


@pytest.mark.parametrize(
    ("variables", "listed_gpus"),
    [
        ({"SLURM_GPUS_ON_NODE": "8"}, 0),
        ({"SLURM_STEP_GPUS": "0"}, 0),
        ({"SLURM_JOB_GPUS": "0,1"}, 0),
        ({}, 8),
    ],
)
def test_gpus_that_pytorch_cannot_use_are_an_error(host, variables, listed_gpus, monkeypatch):
    def initialize():
        raise RuntimeError("the NVIDIA driver is too old")

    host(SRUN | variables, listed_gpus)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "init", initialize)
    with pytest.raises(gossamer.ConfigError, match="has GPUs, but PyTorch.*driver is too old"):
        gossamer.local_device()
    assert gossamer.local_device("cpu") == torch.device("cpu")
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    assert gossamer.local_device() == torch.device("cpu")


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
