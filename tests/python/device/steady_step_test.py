"""Counts what the host does in a steady, clipped step on two nodes of two fake GPUs."""

import collections
import os
import sys
import traceback

import pytest
import torch
import torch.distributed as dist
from helpers.devices import FAKE_GPUS
from helpers.training import long
from launching import launch
from torch import nn
from torch.distributed.fsdp import fully_shard

import gossamer
from gossamer._checks.all_checks import INSPECTED_STEPS

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")]
fake_gpus = sys.modules.get("fake_gpus")

STEADY = INSPECTED_STEPS + 2  # the first step without periodic work or thorough checks
WAITS = {"_wait", "_while_blocked"}  # how often these poll depends on the other processes


class Matrix(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(size, size))


class Matrices(nn.Module):
    """Has as many modules as tensors."""

    def __init__(self, count, size):
        super().__init__()
        self.parts = nn.ModuleList(Matrix(size) for _ in range(count))

    def forward(self, noise):
        return (torch.stack([part.weight for part in self.parts]) * noise).sum()


def steps(node, layout, count, tensors=2, algorithm="auto", out=None, **settings):
    """Yields the number of each step, and a function that takes it."""
    torch.manual_seed(0)
    size = 3 if layout == "misaligned" else 4  # such replicas stay in their own memory
    model = Matrices(tensors, size).cuda()
    if layout == "FSDP2":
        fully_shard(model, mesh=dist.DeviceMesh.from_group(node, "cuda"))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    settings |= {"exact_steps": 0, "out": out, "report": {"interval_steps": 1000}, "node_group": node}
    settings |= {} if algorithm == "auto" else {"preset": "tuned"}
    with gossamer.join(model, optimizer, algorithm, **settings) as gossip:
        torch.manual_seed(1 + gossip.rank)
        noise = torch.randn(count, tensors, size, size).cuda()

        def step():
            optimizer.zero_grad()
            model(noise[gossip.step]).backward()
            gossip.clip_grad_norm_(0.01)
            optimizer.step()

        for number in gossip.steps(count):
            yield number, step


@pytest.mark.long
@pytest.mark.parametrize("layout", ["replicas", "FSDP2"])
def test_step_does_not_wait_for_its_kernels(layout):
    def run():
        for number, step in steps(gossamer.node_group(2), layout, STEADY + 2, overlap="delayed"):
            if number == STEADY:
                with fake_gpus.stalled():
                    step()
            else:
                step()

    launch(run, 4)


@pytest.mark.parametrize("layout", ["replicas", *long("FSDP2")])
@pytest.mark.parametrize("algorithm", ["auto", *long("d-psgd", "ad-psgd", "choco-sgd")])
def test_steps_make_no_gloo_collective(algorithm, layout, tmp_path):
    def run():
        node, counts = gossamer.node_group(2), []
        for _, step in steps(node, layout, 6, algorithm=algorithm, out=tmp_path):
            counts.append(node._get_backend(torch.device("cpu"))._get_sequence_number_for_group())
            step()
        return counts

    for counts in launch(run, 4):
        assert counts[0] > 0 and counts[-1] == counts[0]


@pytest.mark.long
@pytest.mark.parametrize("layout, limit", [("replicas", 8), ("misaligned", 8), ("FSDP2", 3)])
def test_each_tensor_adds_few_calls(layout, limit):
    few, many = 4, 24

    def calls(node, tensors):
        entered, package = collections.Counter(), os.path.dirname(gossamer.__file__)

        def note(frame, event, _):
            code = frame.f_code
            if event == "call" and code.co_filename.startswith(package) and code.co_name[0] != "<":
                if WAITS.isdisjoint(caller.f_code.co_name for caller, _ in traceback.walk_stack(frame)):
                    entered[code.co_name] += 1

        for number, step in steps(node, layout, STEADY + 1, tensors):
            sys.setprofile(note if number == STEADY else None)
            step()
            sys.setprofile(None)
        return entered

    def run():
        node = gossamer.node_group(2)
        return calls(node, many) - calls(node, few)

    for added in launch(run, 4):
        assert many - few <= added.total() <= limit * (many - few), added
