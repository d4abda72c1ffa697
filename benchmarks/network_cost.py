"""Compares the traffic, time and CPU cost of a step with DDP's, on emulated hosts with several ranks each.

Run it as root in the source tree: ``python -m benchmarks.network_cost``. The ranks get torchrun's variables
and no further settings, so Gossamer groups them by host. The model computes almost nothing, but can
sleep in its forward and backward passes.

With ``--cpu``, it instead measures the CPU time that DDP and the default add to a step with clipping and
AdamW, and exits with status 1 if the default exceeds a limit.
"""

import argparse
import functools
import gc
import os
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from tests.network.namespaces import Network, missing
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import gossamer
from benchmarks.training import methods
from benchmarks.training.timing import (
    EmulatedModel,
    become_host,
    keep_freed_memory,
    launch_on_hosts,
    sent_bytes,
    share_cores,
)
from benchmarks.workloads import make_optimizer

# The arguments of join(), or None for DDP.
METHODS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "DDP, bf16 hook": None,
    "Default": {"exact_steps": 0},
    "Exact start": {"exact_steps": 1_000_000},
    "All-reduce": {"algorithm": "all-reduce"},
}
CPU_LIMIT, HOOK_LIMIT = 1, 1.5  # of the default, relative to DDP
FEW_TENSORS, TINY_WIDTH = 4, 8
WARM_UP_STEPS = 20  # the first ones open connections and run all checks


class Cost(NamedTuple):
    """What one rank has used per step."""

    seconds: float
    sent: float  # bytes, by all ranks of the host
    threads: list[float]  # CPU-seconds of each thread but the main one


class Residual(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward(x).tanh() / 8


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


def cpu_seconds(method: str, tensors: int, width: int, steps: int, args: argparse.Namespace) -> torch.Tensor:
    """Returns the mean CPU time of a step and host: that of the training thread, and that of all threads."""

    def loss(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
        return model(x).square().mean()

    def run_host(index: int) -> list[float]:
        torch.manual_seed(0)
        model = nn.Sequential(*(Residual(width, width) for _ in range(tensors // 2)))
        torch.manual_seed(index)
        total, marks = WARM_UP_STEPS + steps + 1, []
        settings = {"transport": "tcp", "exact_steps": 0}
        # Every step exceeds this norm, which is the more expensive case for the default.
        rank = methods.Rank(model, [make_optimizer(model, 0)], loss, total, settings, max_norm=1e-3)
        with methods.METHODS[method].start(rank) as loop:
            for step in loop.steps(total):
                if step in (WARM_UP_STEPS, total - 1):
                    marks.append((time.thread_time(), time.process_time()))
                loop.step([torch.randn(8, width)], 1e-5)
        return [(end - start) / steps for start, end in zip(*marks, strict=True)]

    return torch.tensor(launch_on_hosts(run_host, args.hosts, args.megabits)).mean(0)


def added_ms(tensors: int, width: int, steps: int, args: argparse.Namespace) -> torch.Tensor:
    """Returns what DDP and the default add to ``cpu_seconds()`` without communication, in one row each."""
    rounds = []
    for _ in range(args.rounds):
        alone, *others = (
            cpu_seconds(name, tensors, width, steps, args) for name in ("local", "ddp", "default")
        )
        rounds.append(torch.stack(others) - alone)
    return 1000 * torch.stack(rounds).median(0).values


def compare_cpu_time(args: argparse.Namespace) -> bool:
    """Prints a Markdown table, and returns whether the default is within its limits.

    The hooks are all that the training thread does if the tensors are tiny.
    """
    few = added_ms(FEW_TENSORS, TINY_WIDTH, 32 * args.steps, args)[:, 0]
    many = added_ms(args.tensors, TINY_WIDTH, 4 * args.steps, args)[:, 0]
    per_tensor = (many - few) / (args.tensors - FEW_TENSORS)
    width = round((2 * args.parameters / args.tensors) ** 0.5)
    total = added_ms(args.tensors, width, 2 * args.steps, args)[:, 1]
    rows = {
        f"All threads, {args.parameters / 1e6:g}M parameters, ms": total,
        f"Hooks, {args.tensors} tensors, ms": many,
        "Hooks, fixed, ms": few - FEW_TENSORS * per_tensor,
        "Hooks, per tensor, microseconds": 1000 * per_tensor,
    }
    print("| CPU time beyond the computation | DDP | Default | Ratio |\n|---|---|---|---|")
    for label, (ddp, default) in rows.items():
        print(f"| {label} | {ddp:.1f} | {default:.1f} | {default / ddp:.2f} |")
    return bool(total[1] <= CPU_LIMIT * total[0] and many[1] <= HOOK_LIMIT * many[0])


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
    parser.add_argument("--cpu", action="store_true", help="measure the CPU time beyond the computation")
    parser.add_argument("--tensors", type=int, default=300, help="with --cpu")
    parser.add_argument("--rounds", type=int, default=3, help="with --cpu, which prints their medians")
    args = parser.parse_args()
    for name in ("ranks", "compute_ms", "methods") if args.cpu else ("tensors", "rounds"):
        if getattr(args, name) != parser.get_default(name):
            parser.error(
                f"--{name.replace('_', '-')} has no effect {'with' if args.cpu else 'without'} --cpu"
            )
    if reason := missing():
        sys.exit(reason)
    os.environ.setdefault("GOSSAMER_LOG", "warn")
    parameters = sum(parameter.numel() for parameter in EmulatedModel(args.parameters, 0).parameters())
    torch.optim.AdamW(nn.Linear(1, 1).parameters()).step()  # lets the ranks share lazily imported modules
    gc.freeze()
    if args.cpu:
        sys.exit(not compare_cpu_time(args))

    print("| Method | Bytes per parameter | Step, ms | CPU-s/GB | Busiest thread |\n|---|---|---|---|---|")
    for method in args.methods:
        network = Network(args.hosts, args.megabits, prefix=f"gsn{os.getpid()}", offload=True)
        try:
            run = functools.partial(run_rank, method, args, network)
            costs = gossamer.launch(run, args.hosts * args.ranks).values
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
