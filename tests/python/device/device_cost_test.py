"""Counts the memory traffic, launches and copies of the default's exchange on the fake GPUs."""

import sys
import time

import pytest
import torch
from helpers.devices import FAKE_GPUS
from launching import launch
from torch import nn

import gossamer

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")]
fake_gpus = sys.modules.get("fake_gpus")


def cost_of_a_step(size, tensors, dtype, overlap, runs_kernels):
    """Returns the runtime's launches and copies, and its bytes per parameter, with three hops."""

    def run():
        if not runs_kernels:
            fake_gpus.only_count()
        rows = size // tensors // 256
        model = nn.ParameterList(torch.ones(rows, 256, dtype=dtype) for _ in range(tensors)).cuda()
        optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
        gradient, totals = torch.randn(rows, 256, dtype=dtype).cuda(), []
        settings = {"exact_steps": 0, "out": None, "report": {"interval_steps": 100}, "transport": "tcp"}
        with gossamer.join(model, optimizer, node_group=False, overlap=overlap, **settings) as gossip:
            for _ in range(6):
                for parameter in model:
                    parameter.grad = gradient
                optimizer.step()
                while gossip.stats()["rounds"] < gossip.step:
                    time.sleep(0.01)
                gossip.barrier()
                totals.append(fake_gpus.operations())
                gossip.barrier()
        calls, read, written = (
            sum(count for name, count in (after - before).items() if not name.startswith("aten::"))
            for before, after in zip(*totals[-2:], strict=True)
        )
        return calls, (read + written) / size

    return launch(run, 8)[0]


# A blocking step moves so many times the size of a weight: 2 for the copy, 1 for the check of the update,
# 1 for each hop and 2 for the last pass. It does not damp SGD, which would take 5.
# The references add 2 + 4 + 6 and 3 x 4 bytes.
@pytest.mark.parametrize(
    "dtype, overlap, passes",
    [
        pytest.param(torch.float32, "delayed", 92, marks=pytest.mark.long),
        pytest.param(torch.bfloat16, "delayed", 58, marks=pytest.mark.long),
        pytest.param(torch.float32, "none", 8 * 4 + 24, marks=pytest.mark.long),
        (torch.bfloat16, "none", 8 * 2 + 24),
    ],
    ids=str,
)
def test_memory_traffic_is_that_of_the_documented_passes(dtype, overlap, passes):
    _, traffic = cost_of_a_step(2**15, 1, dtype, overlap, runs_kernels=True)
    assert passes < traffic < passes + 5.5  # the payloads and tables


@pytest.mark.long
@pytest.mark.parametrize("overlap", ["none", "delayed"])
def test_launches_and_copies_are_few_for_any_number_of_tensors(overlap):
    size = 3 * 2**20  # has as many chunks as 25M parameters
    few, many = (
        cost_of_a_step(size, tensors, torch.bfloat16, overlap, runs_kernels=False)[0] for tensors in (3, 384)
    )
    assert few == many <= 75


def test_bf16_chunks_with_a_blocking_and_a_delayed_hop_take_at_most_six_launches():
    """These are the hops of tuned D-PSGD above eight peers. The CPU converts one chunk at a time."""
    chunks = 30

    def run(device):
        torch.manual_seed(0)
        model = nn.ParameterList(torch.randn(chunks * 64).bfloat16() for _ in range(4)).to(device)
        optimizer, totals = torch.optim.SGD(model.parameters(), 1), []
        settings = {"preset": "tuned", "exact_steps": 0, "mixing": {"hops": 2, "blocking_hops": 1}}
        settings |= {"buffer_mib": 1 / 32, "out": None, "report": {"interval_steps": 100}, "transport": "tcp"}
        with gossamer.join(model, optimizer, "d-psgd", node_group=False, **settings) as gossip:
            for _ in range(3):
                for parameter in model:
                    parameter.grad = parameter.detach() * (gossip.rank / 2)
                optimizer.step()
                while gossip.stats()["rounds"] < gossip.step:
                    time.sleep(0.01)
                gossip.barrier()
                totals.append(fake_gpus.launches().total())
                gossip.barrier()
            return totals[-1] - totals[-2], torch.cat([parameter.detach().cpu() for parameter in model])

    (launches, weights), (_, expected) = (launch(run, 2, device)[0] for device in ("cuda", "cpu"))
    assert torch.equal(weights, expected)
    assert 4 * chunks < launches <= 6 * chunks
