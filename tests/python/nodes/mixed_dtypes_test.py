"""Tests replicated parameters of several dtypes in a sharded node."""

import torch
from helpers.training import join, rank
from launching import launch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import gossamer


def test_each_batched_copy_has_one_target_dtype(monkeypatch):
    """Up to PyTorch 2.10, the CUDA kernel would write all targets in the dtype of the first."""

    def run():
        dtypes, copy = [], torch._foreach_copy_

        def record(targets, sources):
            dtypes.append({target.dtype for target in targets})
            copy(targets, sources)

        monkeypatch.setattr(torch, "_foreach_copy_", record)
        node = gossamer.node_group(2)
        torch.manual_seed(0)
        norm, block = nn.LayerNorm(4), nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 4)).bfloat16()
        parallelize_module(
            block, DeviceMesh.from_group(node, "cpu"), {"0": ColwiseParallel(), "1": RowwiseParallel()}
        )
        model = nn.ModuleList([norm, block])
        optimizer = torch.optim.SGD(model.parameters(), 0.01, foreach=False)
        torch.manual_seed(rank() // 2)
        with join(model, optimizer, node_group=node, exact_steps=1):
            for _ in range(3):
                optimizer.zero_grad()
                block(norm(torch.randn(2, 4)).bfloat16()).float().sum().backward()
                optimizer.step()
        return dtypes

    copies = sum(launch(run, 4), [])
    assert set().union(*copies) == {torch.float32, torch.bfloat16} and max(map(len, copies)) == 1
