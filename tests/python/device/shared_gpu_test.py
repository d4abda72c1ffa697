"""Tests what the log says about processes that share a GPU, and about the backend within a node."""

import pytest
import torch
import torch.distributed as dist
from helpers.devices import needs_gpus
from helpers.hosts import on_hosts
from helpers.training import join, mlp, rank
from launching import launch

import gossamer

pytestmark = pytest.mark.gpu

SHARED = "warning several processes of this job share a GPU"
FALLBACK = "warning this node uses Gloo instead of NCCL"
NCCL = "within a node, tensors travel over NCCL"


@pytest.fixture(autouse=True)
def log_level(monkeypatch):
    needs_gpus(4)
    monkeypatch.setenv("GOSSAMER_LOG", "info")


def join_on(gpus, **settings):
    torch.cuda.set_device(gpus[rank()])
    join(mlp(), **settings).finish()


@pytest.mark.parametrize(("gpus", "warnings"), [([0, 1, 2], 0), ([1, 1, 1], 1), ([0, 1, 1, 0], 2)], ids=str)
def test_each_shared_gpu_causes_one_warning(gpus, warnings, capfd):
    launch(join_on, len(gpus), gpus)
    assert "".join(capfd.readouterr()).count(SHARED) == warnings


@pytest.mark.parametrize(
    ("gpus", "counts"),
    [([0, 1, 2, 3], [0, 0, 1]), ([0, 1, 2, 2], [1, 1, 1]), ([0, 1, 1, 2], [1, 0, 1])],
    ids=["distinct", "within the second node", "between the nodes"],
)
def test_nodes(gpus, counts, capfd):
    on_hosts("aabb", join_on, gpus)
    log = "".join(capfd.readouterr())
    assert [log.count(text) for text in (SHARED, FALLBACK, NCCL)] == counts, log
    assert ("ranks 2 and 3 share a GPU" in log) == (FALLBACK in log)


def test_mig_slices_of_one_card_use_gloo(capfd, monkeypatch):
    monkeypatch.setenv("FAKE_CUDA_MIG", "1")
    on_hosts("aabb", join_on, range(4))
    log = "".join(capfd.readouterr())
    assert log.count(FALLBACK) == 2 and "ranks 0 and 1 share a GPU or its card" in log and NCCL not in log, (
        log
    )


def test_gloo_group_of_the_script_causes_a_warning(capfd):
    def run():
        dist.init_process_group("gloo")
        join_on(range(4), node_group=gossamer.node_group(2))

    launch(run, 4)
    log = "".join(capfd.readouterr())
    assert log.count(FALLBACK) == 2 and 'init_process_group("nccl")' in log and NCCL not in log, log
