"""Counts what a step asks of a GPU beyond training alone: traffic, instructions, launches and collectives.

It also runs gpu_host_time.py. ``projections.py --measure`` starts it on the fake GPUs, and stores what it
prints in gpu_counts.json. The loop clips its gradients and uses fused AdamW.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import fake_gpus
import torch
import torch.distributed as dist
from tests.python.helpers.devices import ForkServer
from torch import nn
from torch.distributed.fsdp import fully_shard

import gossamer
from benchmarks import gpu_host_time

# The arguments of join(), or None for DDP.
METHODS: dict[str, dict[str, Any] | None] = {
    "DDP": None,
    "Blocking": {"exact_steps": 0, "overlap": "none"},
    "Delayed": {"exact_steps": 0, "overlap": "delayed"},
    "Exact start": {"exact_steps": 1_000_000},
    "DiLoCo over gossip": {"algorithm": "diloco", "topology": {"family": "one-peer-exponential"}},
}
HOPS = "Blocking", "Delayed"  # the two kinds of the default
SETTINGS: dict[str, Any] = {
    "report": {"interval_steps": 1000},
    "transport": {"backend": "tcp"},
    "timeouts": {"join": "10 min", "stall": "10 min", "heartbeat": "10 min"},
}
# These operators overwrite their first argument. The others that work in place also read it.
OVERWRITING = "copy_", "fill_", "zero_"
# These read only what they write, whereas the driver also counts the gaps of a strided sample.
SELECTING = "aten::index_select", "aten::index", "aten::gather", "aten::cat"


class Job(NamedTuple):
    method: str
    nodes: int
    gpus: int  # per node
    sharded: bool = False  # with FSDP2, whose own work then counts as training alone
    parameters: int = 2**17  # the fake GPUs are slow, and fixed costs hardly count at this size
    tensors: int = 8
    warm_up_steps: int = 20
    steps: int = 12  # one round of DiLoCo


def totals() -> collections.Counter[str]:
    """Returns the counts of this process so far. The runtime's include all copies from and to the host."""
    counts: collections.Counter[str] = collections.Counter()
    calls, read, written = fake_gpus.operations()
    for name in calls:
        is_torch = name.startswith(("aten::", "nccl"))
        source = "torch" if is_torch else "runtime"
        rereads = is_torch and name.endswith("_") and not name.endswith(OVERWRITING)
        if name in SELECTING:
            read[name] = written[name]
        counts[f"{source} launches"] += calls[name]
        counts[f"{source} bytes"] += read[name] + (1 + rereads) * written[name]
        if name.startswith("nccl"):
            counts["reduced bytes" if "Reduce" in name else "gathered bytes"] += max(
                read[name], written[name]
            )
    counts["runtime instructions"] = fake_gpus.instructions().total()
    return counts


class Matrices(nn.Module):
    def __init__(self, count: int, rows: int) -> None:
        super().__init__()
        self.matrices = nn.ParameterList(torch.randn(rows, 512) for _ in range(count))

    def forward(self, target: int) -> torch.Tensor:
        return (torch.stack(list(self.matrices)) - target).square().sum()


def node_of(job: Job) -> Any:
    """Returns the argument ``node_group``. The nodes share the fake GPUs, so NCCL must not span them."""
    if job.method == "DDP":
        dist.init_process_group("nccl")
    elif job.gpus > 1:
        dist.init_process_group("gloo")
        return dist.new_subgroups(job.gpus, backend="cpu:gloo,cuda:nccl")[0]
    return False


def count_steps(job: Job, node: Any, out: str, communicates: bool) -> collections.Counter[str]:
    """Returns the counts of the steps after the warm-up."""
    torch.manual_seed(0)
    model: nn.Module = Matrices(job.tensors, rows=job.parameters // job.tensors // 512).cuda()
    if job.sharded:
        fully_shard(model, mesh=dist.DeviceMesh.from_group(node, "cuda"))
    optimizer, settings = torch.optim.AdamW(model.parameters(), fused=True), METHODS[job.method]
    gossip = None
    if communicates and settings is None:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    elif communicates and settings is not None:
        gossip = gossamer.join(model, optimizer, node_group=node, out=out, **SETTINGS, **settings)
    marks, total = [], job.warm_up_steps + job.steps
    for step in gossip.steps(total) if gossip else range(total):
        optimizer.zero_grad()
        model(int(os.environ["RANK"])).backward()
        if gossip:
            gossip.clip_grad_norm_(1.0)
        else:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step + 1 in (job.warm_up_steps, total):
            with between_rounds(gossip if job.method in HOPS else None):
                marks.append(totals())
    if gossip:
        gossip.finish()
    return marks[1] - marks[0]


@contextlib.contextmanager
def between_rounds(gossip: gossamer.Gossip | None) -> Iterator[None]:
    """Waits until the exchanges in the background have ended on all peers."""
    if gossip:
        while gossip.stats()["rounds"] < gossip.step:
            time.sleep(0.01)
        gossip.barrier()
    yield
    if gossip:
        gossip.barrier()


def run_rank(job: Job, out: str) -> dict[str, float]:
    """Returns the launches per step, and the bytes and instructions per step and parameter."""
    node = node_of(job)
    alone = count_steps(job._replace(warm_up_steps=1, steps=1), node, out, communicates=False)
    counts = {}
    for name, count in sorted(count_steps(job, node, out, communicates=True).items()):
        divisor = 1 if name.endswith("launches") else job.parameters
        counts[name] = round((count / job.steps - alone[name]) / divisor, 1) + 0.0  # avoids -0.0
    if dist.is_initialized():
        dist.destroy_process_group()
    return counts


def jobs_of(method: str) -> list[Job]:
    # Two sizes of a node tell the work on a slice from that on the whole model.
    jobs = [Job(method, 1 if method == "DDP" else 2, gpus) for gpus in (2, 4)]
    if method in HOPS:
        jobs += [job._replace(sharded=True) for job in jobs]
        # More nodes add hops.
        jobs += [Job(method, nodes, 1, parameters=2**15, warm_up_steps=5, steps=2) for nodes in (2, 4, 8, 16)]
    return jobs


def measure(server: ForkServer, job: Job) -> Iterator[tuple[str, dict[str, float]]]:
    """Yields the entries of gpu_counts.json for a job."""
    name = f"{job.method} with FSDP2" if job.sharded else job.method
    with tempfile.TemporaryDirectory() as out:  # with checkpoints, a step has more barriers
        yield f"{name}, {job.nodes} x {job.gpus}", server.launch(run_rank, job.nodes * job.gpus, job, out)[0]
    settings = METHODS[job.method]
    if settings is not None and job.gpus == 2:
        with tempfile.TemporaryDirectory() as out:
            ranks = server.launch(gpu_host_time.run_rank, 4, SETTINGS | settings | {"out": out}, job.sharded)
        yield f"{name}, host", {key: round(max(rank[key] for rank in ranks), 5) for key in ranks[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods", nargs="+", choices=METHODS)
    args = parser.parse_args()
    os.environ.setdefault("GOSSAMER_LOG", "error")
    server, entries = ForkServer(), {}
    server.start()
    for job in itertools.chain.from_iterable(map(jobs_of, args.methods)):
        for name, entry in measure(server, job):
            entries[name] = entry
            print(f"{name}: {entry}", file=sys.stderr)  # shows the progress
    server.stop()
    print(json.dumps(entries))


if __name__ == "__main__":
    main()
