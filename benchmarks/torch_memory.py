#!/usr/bin/env python3
"""Compares the peak memory of PyTorch training with Gossamer and with DistributedDataParallel.

Every process joins, trains with AdamW, evaluates, saves a checkpoint and finishes. The table shows the worst
process's resident-set high-water mark in each phase, in multiples of the fp32 model size, and its time. The
mark includes the model, gradients and optimizer, but not the interpreter and libraries. Exits with status 1
if a case exceeds the limit. With --elastic, the last peer also loses its state after training, and recovers
from another one.
"""

import argparse
import contextlib
import ctypes
import functools
import itertools
import math
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gossamer

M_MMAP_THRESHOLD = -3
PR_SET_THP_DISABLE = 41
PHASES = "Join", "Train", "Recover", "Evaluate", "Save", "Finish"
LIMIT = 1.15  # relative to the peak of PyTorch alone
# With fewer processes per peer, each may also hold its share of the default's references.
PROCESSES_WITHIN_LIMIT = 8
BUFFERS = 0.5  # the bound for network buffers and temporaries, relative to a process's shard
LAYERS = 32
TEXT = "Each peer trains on its own data, and then averages its model with those of a few neighbours."


# The arguments of join(), or None for PyTorch alone.
Settings = dict[str, Any] | None
CASES: dict[str, Settings] = {
    "pytorch": None,
    "default": {"exact_steps": 1},  # so that a short run covers both phases
    # It needs neither the default's snapshot nor its references.
    "8-bit-blocking": {"exact_steps": 1, "overlap": "none", "compression": "dither8"},
    "d-psgd": {"algorithm": "d-psgd"},
    "d-psgd-delayed": {"algorithm": "d-psgd", "overlap": "delayed"},
    "all-reduce": {"algorithm": "all-reduce"},
}


class Result(NamedTuple):
    """The measurements of one process."""

    peaks: list[float]  # of each phase, in model sizes
    seconds: list[float]  # of each phase
    losses: list[float]  # before and after training


def take_peak() -> int:
    """Returns the peak resident set in bytes since the previous call."""
    kib = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    Path("/proc/self/clear_refs").write_text("5")
    return int(kib) << 10


class LinearStack(nn.Sequential):
    """Equal layers with negligible activations. The forward pass returns the loss."""

    def __init__(self, mib: float, dtype: torch.dtype, mesh: Any) -> None:
        super().__init__()
        width = round((mib * 2**18 / LAYERS) ** 0.5)
        self.batch = torch.randn(1, width, dtype=dtype)
        for _ in range(LAYERS):
            layer = nn.Linear(width, width, dtype=dtype)
            if mesh:
                fully_shard(layer, mesh=mesh)
            self.append(layer)
        if mesh:
            fully_shard(self, mesh=mesh)

    def forward(self, input: int) -> Tensor:
        return (super().forward(self.batch) - input).square().mean()


class LanguageModel(nn.Module):
    """A pretrained model. The forward pass returns the loss of eight tokens from the given position."""

    def __init__(self, name: str, dtype: torch.dtype) -> None:
        from transformers import AutoModelForCausalLM, AutoTokenizer

        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained(name, dtype=dtype)
        self.tokens = AutoTokenizer.from_pretrained(name)(TEXT, return_tensors="pt").input_ids

    def forward(self, position: int) -> Tensor:
        tokens = self.tokens.roll(-position)[:, :8]
        return self.model(tokens, labels=tokens).loss


def recover(gossip: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Gives the last process a bad update, and trains until its peer is a member again."""
    spoils = gossip.rank == dist.get_world_size() - 1
    for _ in gossip.steps(sys.maxsize):
        optimizer.zero_grad()
        model(gossip.rank).backward()
        if spoils:
            cast(Tensor, next(model.parameters()).grad).fill_(math.nan)
            spoils = False
        optimizer.step()
        if len(gossip.all_gather(None)) == dist.get_world_size():
            return


def run_job(settings: Settings, args: argparse.Namespace, mesh: Any, directory: str) -> Result:
    """Runs all phases."""
    take_peak()
    start, dtype, rank = take_peak(), getattr(torch, args.dtype), dist.get_rank()
    group = None
    if mesh and settings is not None:
        mesh = mesh["shard"]
        group = mesh.get_group()
    if args.replicas > 1:
        mesh = None  # the node's processes hold whole models
    model: nn.Module = LanguageModel(args.model, dtype) if args.model else LinearStack(args.mib, dtype, mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5, fused=True)
    gossip, peaks, times = None, [], [time.monotonic()]

    def end_phase() -> None:
        peaks.append(take_peak())
        times.append(time.monotonic())

    if settings is not None:
        gossip = gossamer.join(
            model,
            optimizer,
            node_group=group,
            transport={"backend": "ucx", "ucx_tls": "tcp,self"},  # so that the peers share no pages
            timeouts={"join": "10 min", "stall": "10 min"},
            membership={"mode": "elastic" if args.elastic else "fixed"},
            **settings,
        )
    elif not mesh:
        model = nn.parallel.DistributedDataParallel(model)
    end_phase()

    with torch.no_grad():
        losses = [model(0).item()]
    for _ in gossip.steps(args.steps) if gossip and args.elastic else range(args.steps):
        optimizer.zero_grad()
        model(rank).backward()
        optimizer.step()
    end_phase()

    if args.elastic:
        if gossip:
            recover(gossip, model, optimizer)
        end_phase()

    with gossip.averaged_model() if gossip else contextlib.nullcontext(), torch.no_grad():
        losses.append(model(0).item())
    end_phase()

    if gossip:
        gossip.save(f"{directory}/checkpoints")
        gossip.wait_for_checkpoint()
    elif mesh or rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], f"{directory}-{rank}.pt")
    end_phase()

    if gossip:
        gossip.finish()
    dist.barrier()
    end_phase()
    size = 4 * sum(parameter.numel() for parameter in model.parameters())
    seconds = [end - begin for begin, end in itertools.pairwise(times)]
    return Result([(peak - start) / size for peak in peaks], seconds, losses)


def run_process(settings: Settings, args: argparse.Namespace, directory: str) -> Result:
    """Runs the job with a tiny model to load all code, and then returns the results of the real job."""
    # Make the allocator behave as it does for a large model: no cached blocks, no rounding to huge pages.
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 16)
    libc.prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
    torch.set_num_threads(1)
    gossamer.node_group()  # initializes torch.distributed
    mesh = None
    if args.processes > 1:
        mesh = init_device_mesh("cpu", (args.peers, args.processes), mesh_dim_names=("replicate", "shard"))
    tiny = argparse.Namespace(**{**vars(args), "model": None, "mib": 0.5, "steps": 1})
    run_job(settings, tiny, mesh, f"{directory}/warm-up")
    return run_job(settings, args, mesh, f"{directory}/run")


def limit(case: str, baseline: float, args: argparse.Namespace) -> float:
    """Returns the memory that a case may need, in model sizes."""
    references = min(4, math.ceil(math.log2(args.peers))) / 2
    if case == "default" and args.shards > 1:  # HSDP has no gradient buckets that would offset the snapshot
        snapshot = getattr(torch, args.dtype).itemsize / 4
        return baseline + (snapshot + references + BUFFERS) / args.shards
    if case == "default" and args.processes < PROCESSES_WITHIN_LIMIT:
        return LIMIT * baseline + references / args.processes
    return LIMIT * baseline


def main() -> int:
    """Prints a Markdown table and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(CASES)[1:], default=list(CASES)[1:])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--mib", type=int, default=128, help="size of the synthetic model in fp32")
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--elastic", action="store_true", help="also measure a recovery")
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--shards", type=int, default=1, help="FSDP2 processes per peer; the baseline is then HSDP"
    )
    group.add_argument(
        "--replicas", type=int, default=1, help="processes per peer, each with the whole model"
    )
    group.add_argument("--model", help="a Hugging Face language model, such as openai-community/gpt2")
    args = parser.parse_args()
    args.processes = args.shards * args.replicas
    if args.model:
        LanguageModel(args.model, torch.float32)  # download and import once, before forking

    phases = [phase for phase in PHASES if args.elastic or phase != "Recover"]
    print(
        f"| Case | {' | '.join(phases)} | Peak / PyTorch | Loss |\n{'|---' * (len(phases) + 3)}|", flush=True
    )
    baseline, exceeded = 0.0, False
    for name in "pytorch", *args.cases:
        with tempfile.TemporaryDirectory() as directory:
            run = functools.partial(run_process, CASES[name], args, directory)
            processes = args.peers * args.processes
            results = gossamer.launch(run, processes, out=f"{directory}/out", force=True).values
        peaks = [max(phase) for phase in zip(*(result.peaks for result in results), strict=True)]
        seconds = [max(phase) for phase in zip(*(result.seconds for result in results), strict=True)]
        baseline = baseline or max(peaks)
        cells = " | ".join(f"{peak:.2f}, {length:.1f} s" for peak, length in zip(peaks, seconds, strict=True))
        before, after = results[0].losses
        print(f"| {name} | {cells} | {max(peaks) / baseline:.2f} | {before:.3g} to {after:.3g} |", flush=True)
        exceeded |= max(peaks) > limit(name, baseline, args)
    return int(exceeded)


if __name__ == "__main__":
    sys.exit(main())
