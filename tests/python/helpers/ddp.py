"""Runs a script under real DDP and under all-reduce, and compares the results."""

import torch.distributed as dist
from launching import launch
from torch.nn.parallel import DistributedDataParallel

from gossamer import GossipDataParallel
from helpers.training import assert_close, assert_identical, flat


def compare_with_ddp(script, peers=2, atol=1e-5, ddp=None, **settings):
    """Runs script(wrap) -> (model, values) both ways, and compares the values and weights on every rank."""

    def run():
        dist.init_process_group("gloo")
        model, values = script(lambda module: DistributedDataParallel(module, **(ddp or {})))
        expected = flat(model), values
        options = {"algorithm": "all-reduce", "out": None, **settings}
        model, values = script(lambda module: GossipDataParallel(module, **options))
        actual = flat(model), values
        model.finish()
        assert_close(actual, expected, atol)
        return actual[0]

    weights = launch(run, peers)
    assert_identical(weights, weights[:1] * peers)
