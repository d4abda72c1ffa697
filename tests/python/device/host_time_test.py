"""Tests the measurement from which benchmarks/projections.py takes the host's waits and barriers."""

import runpy
from pathlib import Path

import pytest
import torch
from helpers.devices import FAKE_GPUS
from launching import launch

import gossamer

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")]
BENCHMARK = Path(__file__).parents[3] / "benchmarks/gpu_host_time.py"


@pytest.mark.long
@pytest.mark.parametrize("sharded", [False, True])
def test_wait_for_the_steps_own_kernels_is_found(sharded):
    def run():
        clip = gossamer.Gossip.clip_grad_norm_
        gossamer.Gossip.clip_grad_norm_ = lambda *arguments: (clip(*arguments), torch.cuda.synchronize())
        settings = {
            "exact_steps": 0,
            "overlap": "delayed",
            "out": None,
            "timeouts": {"stall": "10 min", "heartbeat": "10 min"},
        }
        return runpy.run_path(str(BENCHMARK))["run_rank"](settings, sharded, tensors=2, steps=1)

    for host in launch(run, 4):
        assert host["waits"] == 1 and host["barriers"] >= 1
        assert host["wait to optimizer s"] + host["optimizer to next step s"] > 0
