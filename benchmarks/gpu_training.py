"""Times an NCCL all-reduce, or the steps of a GPT with DDP or Gossamer, with one process per GPU.

Start it with srun, mpirun or torchrun, as tests/gpu/cluster does. The model has the size of GPT-2 medium,
355M parameters, and trains under bf16 autocast. DDP uses its bf16 hook. The second half of the steps is
timed, and rank 0 then profiles three more. `fsdp2` is the default with a model that is sharded within each
node.

`resume` times nothing. It trains two layers with bf16 weights on the batches of DataLoader workers, and stops
halfway with exit code 130, as before Slurm's time limit. The same command then continues from the checkpoint.
"""

import argparse
import contextlib
import functools
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossamer

sys.path.append(str(Path(__file__).resolve().parents[1] / "examples" / "torch"))
import gpt  # noqa: E402

STEPS, SHORT_STEPS, PROFILED_STEPS = 80, 30, 3
# The arguments of join() for the runs that take SHORT_STEPS.
SHORT_RUNS: dict[str, dict[str, Any]] = {
    "d-psgd": {"algorithm": "d-psgd", "preset": "tuned", "exact_steps": 3},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 3},
    "choco-sgd": {"algorithm": "choco-sgd", "preset": "tuned", "exact_steps": 3},
    "fsdp2": {"exact_steps": 3},
}


def mean_seconds(step: Callable[[int], object], indices: range) -> float:
    """Waits for the GPU only at both ends, so that the host can run ahead as in a real loop."""
    torch.cuda.synchronize()
    start = time.monotonic()
    for index in indices:
        step(index)
        if index % 10 == 0:  # shows how far a run got before its time limit
            print(f"step {index} was enqueued after {time.monotonic() - start:.2f} s")
    torch.cuda.synchronize()
    return (time.monotonic() - start) / len(indices)


def profile_tables(profile: torch.profiler.profile) -> str:
    """Lists where the GPU and the host spend their time. Gossamer's kernels are `gossamer::cuda::run`."""
    averages = profile.key_averages()
    return "".join(
        f"profile of {PROFILED_STEPS} steps, by {name} time:\n"
        + averages.table(sort_by=column, row_limit=40, max_name_column_width=90)
        for name, column in (("GPU", "self_device_time_total"), ("CPU", "self_cpu_time_total"))
    )


def shard_within_node(model: gpt.GPT) -> dist.ProcessGroup:
    """Applies FSDP2, and returns the group of this node."""
    node = gossamer.node_group()
    mesh = dist.DeviceMesh.from_group(node, "cuda")
    for module in *model.blocks, model:
        fully_shard(module, mesh=mesh)
    return node


def print_result(text: str, rank: int, ranks: int) -> None:
    if rank == 0:
        print(f"result: {text}, {ranks} GPUs")


def time_all_reduce(args: argparse.Namespace) -> None:
    rank, ranks = dist.get_rank(), dist.get_world_size()
    pattern = (torch.arange(args.vocab * args.width) % 251).float().cuda()  # as large as the embedding
    values = pattern + rank
    dist.all_reduce(values)
    if not torch.equal(values, ranks * pattern + sum(range(ranks))):
        sys.exit("NCCL's all-reduce returned a wrong sum; check the cluster with nccl-tests")
    seconds = mean_seconds(lambda _: dist.all_reduce(values), range(10))
    gigabits = 2 * (ranks - 1) / ranks * values.nbytes * 8 / 1e9
    result = f"bus bandwidth {gigabits / seconds:.4g} Gbit/s for {values.nbytes / 1e6:.3g} MB"
    print_result(result, rank, ranks)


def time_training(args: argparse.Namespace) -> None:
    training, validation, _ = gpt.read(None)
    torch.manual_seed(0)
    with torch.device("cuda"):
        model = module = gpt.GPT(args.vocab, args.width, args.layers)
    settings = dict(SHORT_RUNS.get(args.method, {}))
    if args.method == "fsdp2":
        settings["node_group"] = shard_within_node(module)
    optimizer = torch.optim.AdamW(module.parameters(), 3e-4, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 0.05, total_iters=20)
    gossip = None
    if args.method == "ddp":
        model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
        model.register_comm_hook(None, bf16_compress_hook)
        clip = functools.partial(nn.utils.clip_grad_norm_, list(module.parameters()))
        rank, ranks = dist.get_rank(), dist.get_world_size()
    else:
        gossip = gossamer.join(module, optimizer, out=None, **settings)
        clip = gossip.clip_grad_norm_
        rank, ranks = gossip.rank, gossip.world_size

    generator = torch.Generator().manual_seed(rank)

    def sample(tokens: Tensor) -> list[Tensor]:
        starts = torch.randint(len(tokens) - args.context, (args.batch,), generator=generator)
        return [part.cuda() for part in gpt.windows(tokens, starts)]

    batches = [sample(training) for _ in range(args.steps + PROFILED_STEPS)]

    def step(index: int) -> None:
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(*batches[index])
        loss.backward()
        clip(1.0)
        optimizer.step()
        schedule.step()

    mean_seconds(step, range(args.steps // 2))
    if gossip and gossip.stats()["rounds"] == 0:
        sys.exit("the timed steps would include the exact start; increase --steps")
    seconds = mean_seconds(step, range(args.steps // 2, args.steps))
    memory = torch.cuda.max_memory_allocated()
    print(f"the timed steps took {1000 * seconds:.1f} ms each")  # in case the profiler fails
    with torch.profiler.profile() if rank == 0 else contextlib.nullcontext() as profile:
        if gossip:
            gossip.barrier()  # asynchronous peers would finish while the profiler is starting
        mean_seconds(step, range(args.steps, args.steps + PROFILED_STEPS))
    if gossip:
        print(gossip.stats())
        gossip.finish()
    if profile:
        print(profile_tables(profile))

    with torch.no_grad():
        loss = module(*sample(validation)).item()
    if not loss < math.log(args.vocab):
        sys.exit(f"the validation loss is {loss}, which is no better than guessing")
    parameters = sum(parameter.numel() for parameter in module.parameters())
    result = (
        f"{1000 * seconds:.1f} ms per step, validation loss {loss:.3f}, {memory / 1e9:.1f} GB of tensors, "
        f"{parameters:,} parameters, {args.batch * args.context} tokens per GPU"
    )
    print_result(result, rank, ranks)


def stop_or_resume(args: argparse.Namespace) -> None:
    training, validation, _ = gpt.read(None)
    torch.manual_seed(0)
    with torch.device("cuda"):
        model = gpt.GPT(args.vocab, args.width, min(args.layers, 2)).bfloat16()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, betas=(0.9, 0.95), fused=True)
    held_out = [part.cuda() for part in gpt.windows(validation, torch.arange(args.batch))]

    @torch.no_grad()
    def validation_loss() -> float:
        return model(*held_out).item()

    untrained_loss = validation_loss()
    gossip = gossamer.join(model, optimizer, out=args.out, exact_steps=3)
    windows = training.unfold(0, args.context + 1, 1)[: args.steps * args.batch * gossip.world_size]
    dataset = TensorDataset(windows[:, :-1], windows[:, 1:])
    sampler: DistributedSampler[Any] = DistributedSampler(dataset, gossip.world_size, gossip.rank)
    loader = DataLoader(dataset, args.batch, sampler=sampler, num_workers=2, pin_memory=True)
    first_step = None
    for _, batches in gossip.epochs(loader, 1):
        for batch in batches:
            if first_step is None:
                first_step = gossip.step
                if first_step > 0 and not validation_loss() < untrained_loss:
                    sys.exit(f"the checkpoint of step {first_step} is no better than the untrained model")
            if first_step == 0 and gossip.step == args.steps // 2:
                signal.raise_signal(signal.SIGUSR1)
            optimizer.zero_grad()
            model(*(part.cuda(non_blocking=True) for part in batch)).backward()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
    gossip.finish()
    if not first_step:
        sys.exit("the run has not continued from a checkpoint")
    loss = validation_loss()
    if not loss < untrained_loss:
        sys.exit(f"the validation loss is {loss}, which is no better than before training")
    result = f"continued from step {first_step} to {gossip.step}, validation loss {loss:.3f}"
    print_result(result, gossip.rank, gossip.world_size)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=["nccl", "ddp", "default", *SHORT_RUNS, "resume"])
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--layers", type=int, default=24)
    parser.add_argument("--vocab", type=int, default=50304)
    parser.add_argument("--context", type=int, default=1024)
    parser.add_argument("--batch", type=int, default=8, help="sequences per GPU and step")
    parser.add_argument(
        "--steps", type=int, help=f"default: {STEPS} for ddp and default, otherwise {SHORT_STEPS}"
    )
    parser.add_argument("--out", default="out/resume", help="of `resume`, on a shared file system")
    args = parser.parse_args()
    if args.steps is None:
        args.steps = STEPS if args.method in ("ddp", "default") else SHORT_STEPS
    gpt.CONTEXT, gpt.HEADS = args.context, max(1, args.width // 64)
    device = gossamer.local_device("cuda")
    print(f"PyTorch {torch.__version__} on {device}, {torch.cuda.get_device_name()}")

    if args.method == "nccl":
        os.environ["NCCL_DEBUG"] = "INFO"  # names the network that NCCL has chosen
    if args.method in ("nccl", "ddp"):
        gossamer.node_group()  # unlike init_process_group(), it also sets up torch.distributed under srun
    if args.method == "nccl":
        time_all_reduce(args)
    elif args.method == "resume":
        stop_or_resume(args)
    else:
        time_training(args)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
