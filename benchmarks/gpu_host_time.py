"""Measures the host's work between the wait of ``clip_grad_norm_()`` and the end of a step of the default.

The GPU has nothing queued after that wait, so projections.py adds this time to a step. Run it on the fake
GPUs: ``tests/cuda/pytorch/run python benchmarks/gpu_host_time.py``. It counts the CPU time of the training
thread, without that of emulating the kernels.
"""

import argparse
import functools
import os
import statistics
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import fake_gpus
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import gossamer

WARM_UP_STEPS = 18  # the script's first steps are checked more thoroughly


class Matrices(nn.Module):
    def __init__(self, count: int) -> None:
        super().__init__()
        self.matrices = nn.ParameterList(torch.randn(2, 2) for _ in range(count))

    def forward(self, target: int) -> torch.Tensor:
        return (torch.stack(list(self.matrices)) - target).square().sum()


def run_rank(tensors: int, steps: int, sharded: bool) -> list[float]:
    """Returns the median seconds before and after the launch of the optimizer's kernel."""
    gossamer.local_device("cuda")
    model = Matrices(tensors).cuda()
    settings: dict[str, Any] = {"exact_steps": 0, "out": None, "report": {"interval_steps": 1000}}
    if sharded:
        settings["node_group"] = gossamer.node_group(2)
        fully_shard(model, mesh=dist.DeviceMesh.from_group(settings["node_group"], "cuda"))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    marks: dict[str, float] = {}

    def marking(owner: object, name: str) -> AbstractContextManager[Any]:
        """Notes when a function returns for the first time in a step."""
        original = getattr(owner, name)

        def call(*args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            marks.setdefault(name, fake_gpus.host_seconds())

        return mock.patch.object(owner, name, call)

    before, after = [], []
    with (
        gossamer.join(model, optimizer, **settings) as gossip,
        marking(torch.cuda.Event, "synchronize"),
        marking(torch, "_fused_adamw_"),
    ):
        for _ in range(WARM_UP_STEPS + steps):
            optimizer.zero_grad()
            model(gossip.rank).backward()
            marks.clear()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
            after.append(fake_gpus.host_seconds() - marks["_fused_adamw_"])
            before.append(marks["_fused_adamw_"] - marks["synchronize"])
    return [statistics.median(seconds[WARM_UP_STEPS:]) for seconds in (before, after)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, default=292, help="default: those of GPT-2 medium")
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--fsdp", action="store_true", help="shard the model over nodes of two processes")
    args = parser.parse_args()
    os.environ.setdefault("GOSSAMER_LOG", "error")
    run = functools.partial(run_rank, args.tensors, args.steps, args.fsdp)
    before, after = gossamer.launch(run, 4 if args.fsdp else 2).values[0]
    print(f"{1000 * before:.1f} ms before the optimizer's kernel, and {1000 * after:.1f} ms after it")


if __name__ == "__main__":
    main()
