"""Compares the time of a step with DDP's when both the GPU and the host have work to do.

Run it on the fake GPUs: ``tests/cuda/pytorch/run python benchmarks/gpu_step.py``. The model is tiny, and the
work of both sides is emulated without using the CPU. A step that never waits for its own kernels takes as
long as the slower side, and one that does takes their sum. Exits with status 1 if the default's delayed hops
exceed the limit.
"""

import argparse
import functools
import os
import sys
import time
from typing import Any

import fake_gpus
import torch
import torch.distributed as dist
from torch import nn

import gossamer

LIMIT = 1.1  # of the default, relative to DDP
WARM_UP_STEPS = 4
# The arguments of join(), or None for DDP.
METHODS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "Delayed": {"exact_steps": 0, "overlap": "delayed"},
    "Exact start": {"exact_steps": 1_000_000},
}


def run_rank(settings: dict[str, Any] | None, args: argparse.Namespace) -> float:
    """Returns the seconds per step."""
    gossamer.local_device("cuda")
    model: nn.Module = nn.Linear(8, 8).cuda()
    optimizer, batch = torch.optim.SGD(model.parameters(), 1e-3), torch.randn(4, 8).cuda()
    gossip = None if settings is None else gossamer.join(model, optimizer, out=None, **settings)
    if not gossip:
        dist.init_process_group("nccl")
        model = nn.parallel.DistributedDataParallel(model)

    for steps in WARM_UP_STEPS, args.steps:
        time.sleep(args.host_ms / 1000)  # the first batch of a run overlaps with nothing
        start = time.monotonic()
        for step in range(steps):
            time.sleep(args.host_ms / 1000 if step else 0)
            optimizer.zero_grad()
            fake_gpus.occupy(args.gpu_ms / 1000)
            (loss := model(batch).square().mean()).backward()
            optimizer.step()
            if gossip:
                gossip.log(loss)
        torch.cuda.synchronize()
    seconds = time.monotonic() - start
    if gossip:
        gossip.finish()
    else:
        dist.destroy_process_group()
    return float(seconds / args.steps)


def main() -> int:
    """Prints a Markdown table and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=2, choices=[2, 3, 4])
    parser.add_argument("--gpu-ms", type=float, default=200, help="of kernels per step")
    parser.add_argument("--host-ms", type=float, default=100, help="of data loading per step")
    parser.add_argument("--steps", type=int, default=48)
    args = parser.parse_args()
    os.environ.setdefault("GOSSAMER_LOG", "warn")

    print("| Method | Step, ms | Relative to DDP |\n|---|---|---|")
    seconds = {}
    for method, settings in METHODS.items():
        seconds[method] = max(gossamer.launch(functools.partial(run_rank, settings, args), args.peers).values)
        print(
            f"| {method} | {1000 * seconds[method]:.0f} | {seconds[method] / seconds['DDP']:.2f} |",
            flush=True,
        )
    return int(seconds["Delayed"] > LIMIT * seconds["DDP"])


if __name__ == "__main__":
    sys.exit(main())
