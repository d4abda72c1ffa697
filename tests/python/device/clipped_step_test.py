"""A steady, clipped step of the default on fake GPUs: its spikes, and the kernels that it launches."""

import contextlib
import sys

import pytest
import torch
import torch.distributed as dist
from helpers.devices import FAKE_GPUS
from helpers.nodes import on_nodes
from helpers.training import adamw, assert_identical, flat, join, rank
from launching import launch
from torch import nn
from torch.distributed.fsdp import fully_shard

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")]

fake_gpus = sys.modules.get("fake_gpus")

STEADY = 4  # the first step that does not wait; earlier ones cannot tell a spike from a usual gradient


class Matrices(nn.Module):
    """The gradient of its output is its input, on any device."""

    def __init__(self, count):
        super().__init__()
        self.matrices = nn.ParameterList(torch.zeros(4, 4) for _ in range(count))

    def forward(self, gradient):
        return (torch.stack(list(self.matrices)) * gradient).sum()


def train(steps, around_step, node=False, sharded=False, tensors=4, spike=None, device="cuda", **settings):
    """Returns the final weights. `around_step` takes the step, and returns a context manager for it."""
    model = Matrices(tensors).to(device)
    if sharded:
        fully_shard(model, mesh=dist.DeviceMesh.from_group(node, device))
    optimizer = adamw(model, fused=True)
    # Sums of these integers are exact in any order.
    signs = torch.randint(2, (steps, tensors, 4, 4), generator=torch.Generator().manual_seed(rank()))
    gradients = 2.0 * signs - 1
    if spike and rank() == 0:
        gradients[spike] *= 64
    gradients = gradients.to(device)
    with join(model, optimizer, node_group=node, **settings) as gossip:
        for step in gossip.steps(steps):
            with around_step(step):
                optimizer.zero_grad()
                model(gradients[step]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
    return flat(model)


@pytest.mark.parametrize("sharded", [False, True], ids=["replicas", "fsdp"])
def test_no_step_waits_for_its_own_kernels_even_for_a_spike(sharded):
    def stalled(step):
        return fake_gpus.stalled() if step >= STEADY else contextlib.nullcontext()

    on_nodes(lambda node: train(10, stalled, node, sharded, spike=7, overlap="delayed"))


def test_spike_is_settled_as_on_a_cpu():
    def run(device):
        return train(10, contextlib.nullcontext, spike=7, device=device, compression="none")

    assert_identical(launch(run, 2, "cuda"), launch(run, 2, "cpu"))


def test_launches_do_not_grow_with_the_number_of_tensors():
    def run(tensors):
        counts = []

        @contextlib.contextmanager
        def counted(step):
            launches, spins = fake_gpus.launches(), fake_gpus.counters()["spinning_waits"]
            yield
            counts.append(fake_gpus.launches() - launches)
            assert step < STEADY or fake_gpus.counters()["spinning_waits"] == spins

        train(STEADY + 2, counted, tensors=tensors)
        kernels = "SketchGradient", "DecideClipping", "SaveSpike", "ReadSamples"
        return [sum(count for name, count in counts[-1].items() if kernel in name) for kernel in kernels]

    # It samples the gradients before and after clipping, the second moments and the step counts.
    assert launch(run, 2, 2) == launch(run, 2, 20) == [[1, 1, 1, 4]] * 2
