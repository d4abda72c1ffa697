"""Compares the CPU time that the default adds to a step of a tiny model with what DDP over Gloo adds.

This cost does not shrink with the model, and a GPU cannot hide it if the host limits the step. It includes
all threads. In each run, two processes alternate between plain training, DDP and Gossamer, so that all three
see the same conditions. The script fails if the median ratio exceeds 1. Run it on an idle machine.
"""

import argparse
import json
import statistics
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import gossamer

METHODS = "plain", "DDP", "Gossamer"


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> float:
    """Returns the CPU seconds per step."""
    started = time.process_time()
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(8, 16)).square().mean().backward()
        optimizer.step()
    return (time.process_time() - started) / steps


def run_peer(blocks: int, steps: int) -> dict[str, float]:
    """Returns the CPU seconds per step of each method."""
    models: dict[str, nn.Module] = {
        method: nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 10)) for method in METHODS
    }
    optimizers = {
        method: torch.optim.AdamW(model.parameters(), 1e-4, foreach=True) for method, model in models.items()
    }
    dist.init_process_group("gloo")
    models["DDP"] = nn.parallel.DistributedDataParallel(models["DDP"])
    with gossamer.join(models["Gossamer"], optimizers["Gossamer"], exact_steps=0):
        _warm_up, *times = (
            {method: train(models[method], optimizers[method], steps) for method in METHODS}
            for _ in range(1 + blocks)
        )
    dist.destroy_process_group()
    return {method: statistics.mean(block[method] for block in times) for method in METHODS}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--blocks", type=int, default=4, help="turns of each method, after one to warm up")
    parser.add_argument("--steps", type=int, default=256, help="per turn; 256 cover all checks of the script")
    parser.add_argument("--json", type=Path, help="also write the microseconds of each run to this file")
    args = parser.parse_args()
    torch.optim.AdamW(nn.Linear(1, 1).parameters())  # imports everything once, before the peers start
    runs = []
    for _ in range(args.runs):
        peers = gossamer.launch(lambda: run_peer(args.blocks, args.steps), 2, progress=False).values
        plain, ddp, ours = (1e6 * statistics.mean(peer[method] for peer in peers) for method in METHODS)
        runs.append({"plain_us": plain, "ddp_added_us": ddp - plain, "gossamer_added_us": ours - plain})
        print(
            f"CPU us per step and process: plain {plain:.0f}, DDP {ddp - plain:+.0f}, "
            f"Gossamer {ours - plain:+.0f}",
            flush=True,
        )
    ratio = statistics.median(run["gossamer_added_us"] / run["ddp_added_us"] for run in runs)
    print(f"Gossamer adds {ratio:.2f} times what DDP adds (median)")
    if args.json:
        args.json.write_text(json.dumps({"runs": runs, "median_ratio": ratio}, indent=2) + "\n")
    return int(ratio > 1)


if __name__ == "__main__":
    sys.exit(main())
