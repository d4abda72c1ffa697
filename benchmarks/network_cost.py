"""Compares the traffic, time and CPU cost of a step with DDP's, on emulated hosts with several ranks each.

Run it as root in the source tree: ``python -m benchmarks.network_cost``. The ranks get torchrun's variables
and no further settings, so Gossamer groups them by host. The model computes almost nothing, but can
sleep in its forward and backward passes.
"""

import argparse
import gc
import os
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from benchmarks.training.timing import EmulatedModel, become_host, keep_freed_memory, sent_bytes, share_cores
from tests.network.namespaces import Network, missing
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import gossamer

# The arguments of join(), or None for DDP.
METHODS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "DDP, bf16 hook": None,
    "Default": {"exact_steps": 0},
    "Exact start": {"exact_steps": 1_000_000},
    "All-reduce": {"algorithm": "all-reduce"},
}


class Cost(NamedTuple):
    """What one rank has used per step."""

    seconds: float
    sent: float  # bytes, by all ranks of the host
    threads: list[float]  # CPU-seconds of each thread but the main one


def thread_seconds() -> dict[str, float]:
    """Returns the CPU time of each background thread."""
    tasks = (task for task in Path("/proc/self/task").iterdir() if task.name != str(os.getpid()))
    return {task.name: int((task / "schedstat").read_text().split()[0]) / 1e9 for task in tasks}


def run_rank(method: str, args: argparse.Namespace, network: Network) -> Cost:
    """Trains, and measures the steps after all connections have been opened."""
    rank = int(os.environ["RANK"])
    host, local_rank = divmod(rank, args.ranks)
    become_host(network, host, local_rank, args.ranks)
    share_cores()
    keep_freed_memory()
    torch.manual_seed(0)
    model: nn.Module = EmulatedModel(args.parameters, args.compute_ms / 1000)
    batch = torch.randn(1, model.width) + rank  # type: ignore[arg-type]
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    if (settings := METHODS[method]) is not None:
        settings = {"report": {"interval_steps": 1000}, "timeouts": {"join": "10 min"}, **settings}
        finish = gossamer.join(model, optimizer, out=None, **settings).finish
    else:
        dist.init_process_group("gloo")
        model = ddp = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        if "bf16" in method:
            ddp.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
        finish = dist.barrier

    marks = []
    for steps in args.hosts.bit_length(), args.steps:
        for _ in range(steps):
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.step()
        marks.append((time.monotonic(), sent_bytes(), thread_seconds()))
    finish()
    (start, sent_before, before), (end, sent, after) = marks
    threads = [(seconds - before.get(thread, 0)) / args.steps for thread, seconds in after.items()]
    return Cost((end - start) / args.steps, (sent - sent_before) / args.steps, threads)


def main() -> None:
    """Prints a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--ranks", type=int, default=1, help="per host")
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--megabits", type=int, default=1000, help="link rate per second")
    parser.add_argument("--compute-ms", type=int, default=0, help="of an emulated accelerator, per step")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    args = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    os.environ.setdefault("GOSSAMER_LOG", "warn")
    parameters = sum(parameter.numel() for parameter in EmulatedModel(args.parameters, 0).parameters())
    torch.optim.AdamW(nn.Linear(1, 1).parameters()).step()  # lets the ranks share lazily imported modules
    gc.freeze()

    print("| Method | Bytes per parameter | Step, ms | CPU-s/GB | Busiest thread |\n|---|---|---|---|---|")
    for method in args.methods:
        network = Network(args.hosts, args.megabits, prefix=f"gsn{os.getpid()}", offload=True)
        try:
            costs = gossamer.launch(run_rank, args.hosts * args.ranks, method, args, network)
        finally:
            network.close()
        gigabytes = sum(cost.sent for cost in costs) / args.ranks / 1e9
        cells = [
            f"{max(cost.sent for cost in costs) / parameters:.2f}",
            f"{1000 * max(cost.seconds for cost in costs):.0f}",
            *(f"{sum(total(cost.threads) for cost in costs) / gigabytes:.2f}" for total in (sum, max)),
        ]
        print(f"| {method} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
