"""One rank repeats a batch after an out-of-memory error. The reference is DDP without that error."""

import contextlib
import warnings

import pytest
import torch
import torch.distributed as dist
from helpers.training import raises, rank, sgd
from launching import launch
from torch import nn
from torch.nn.utils import parametrizations

from gossamer import GossipDataParallel, node_group


class Model(nn.Module):
    """It has a buffer, which forward() broadcasts, and a layer whose gradient is sent during the pass."""

    def __init__(self):
        super().__init__()
        self.first = parametrizations.orthogonal(nn.Linear(4, 4))
        self.rest = nn.Sequential(nn.Linear(4, 600), nn.Linear(600, 600), nn.Linear(600, 1))

    def forward(self, inputs, fails_in=None):
        hidden = self.first(inputs)
        loss = self.rest(hidden).square().mean()
        if fails_in:
            {"model": hidden, "loss": loss}[fails_in].register_hook(run_out_of_memory)
        return loss


def run_out_of_memory(_):
    raise torch.OutOfMemoryError


def train(settings=None, fails_in=None, passes=1):
    """Without settings, it uses DDP. The last pass of the third step fails."""
    torch.manual_seed(0)
    module = Model()
    if settings is None:
        model = nn.parallel.DistributedDataParallel(module)
    else:
        model = GossipDataParallel(module, out=None, gradient_accumulation_steps=passes, **settings)
    optimizer = sgd(module, 0.001)
    torch.manual_seed(1 + rank())
    for step, batches in enumerate(torch.randn(4, passes, 8, 4)):
        for failure in [fails_in, None] if fails_in and (step, rank()) == (2, 1) else [None]:
            with contextlib.suppress(torch.OutOfMemoryError):
                optimizer.zero_grad()
                for batch in batches[:-1]:
                    model(batch).backward()
                model(batches[-1], failure).backward()
        optimizer.step()
    if settings is not None:
        model.finish()
    return module.state_dict()


def compare_with_ddp(settings, fails_in, passes=1):
    has_nodes = "node_group" in settings

    def run():
        warnings.simplefilter("error", UserWarning)
        dist.init_process_group("gloo")
        nodes = {"node_group": node_group(2)} if has_nodes else {}
        torch.testing.assert_close(train(settings | nodes, fails_in, passes), train(passes=passes))

    launch(run, 4 if has_nodes else 2)


SETTINGS = {
    "exact start": {},
    "all-reduce": {"algorithm": "all-reduce"},
    "gossip": {"algorithm": "d-psgd"},  # which two peers cannot tell from all-reduce
    "node": {"node_group": True},
}


@pytest.mark.sampled
@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("name", SETTINGS)
def test_repeated_pass_gives_the_weights_of_ddp(name, passes):
    compare_with_ddp(SETTINGS[name], "model", passes)


@pytest.mark.long_except("buffers")
@pytest.mark.parametrize(
    ("settings", "fails_in", "key", "value"),
    [
        ({}, "loss", "forward_sync_buffers", False),
        ({"algorithm": "all-reduce"}, "loss", "forward_sync_buffers", False),
        ({"node_group": True}, "loss", "forward_sync_buffers", False),
        ({"algorithm": "all-reduce", "overlap": "layerwise", "bucket_cap_mb": 1}, "model", "overlap", "none"),
    ],
    ids=["buffers", "all-reduce", "node", "layerwise"],
)
def test_error_names_a_setting_that_works(settings, fails_in, key, value):
    with raises("out-of-memory error", f"{key}={value!r}"):
        compare_with_ddp(settings | {"timeouts": {"stall": "200 ms"}}, fails_in)
    compare_with_ddp(settings | {key: value}, fails_in)
