#!/usr/bin/env python3
"""Compares the validation loss and traffic of Gossamer's defaults with DDP's, using the same hyperparameters.

    python benchmarks/convergence.py transformer --peers 4 12 32 64

The baseline is one process that trains on the peers' combined batch, which is equivalent to DDP. Its learning
rate is tuned on the first seed if there are several candidates. --step-time instead times real DDP.
"""

import argparse
import contextlib
import dataclasses
import json
import runpy
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import workloads
from torch import Tensor, nn
from torch.nn import functional

import gossamer

EXAMPLES = Path(__file__).resolve().parents[1] / "examples" / "torch"


@dataclasses.dataclass
class Task:
    """A model, its data and its hyperparameters. ``loss`` takes the model and a batch of each data tensor."""

    make_model: Callable[[], nn.Module]
    loss: Callable[..., Tensor]
    training: tuple[Tensor, ...]
    validation: tuple[Tensor, ...]
    steps: int
    batch_size: int  # per peer
    lrs: tuple[float, ...]
    make_optimizer: Callable[[nn.Module, float], torch.optim.Optimizer] = workloads.make_optimizer
    warmup: int = 50


def transformer() -> Task:
    corpus = workloads.Corpus()
    return Task(
        make_model=lambda: workloads.SmallTransformer(corpus.vocab_size),
        loss=lambda model, tokens: model(tokens),
        training=(corpus.training,),
        validation=(corpus.validation,),
        steps=workloads.STEPS,
        batch_size=workloads.BATCH_SIZE,
        lrs=(0.0025, 0.005, 0.01, 0.02, 0.04),
    )


def gpt() -> Task:
    example = runpy.run_path(str(EXAMPLES / "gpt.py"))
    corpus = workloads.Corpus(example["CONTEXT"])
    return Task(
        make_model=lambda: example["GPT"](corpus.vocab_size),
        loss=lambda model, tokens: model(tokens[:, :-1], tokens[:, 1:]),
        training=(corpus.training,),
        validation=(corpus.validation,),
        steps=600,
        batch_size=3,  # 48 sequences on 16 peers, the global batch of the example on 4
        lrs=(0.002, 0.004, 0.008, 0.016),
        make_optimizer=lambda model, lr: workloads.make_optimizer(model, lr, weight_decay=0.1),
    )


def cnn() -> Task:
    """Fashion-MNIST with SGD. It uses GroupNorm, because BatchNorm depends on how the batch is split."""
    load = runpy.run_path(str(EXAMPLES / "fashion.py"))["load_dataset"]
    directory = Path("/usr/share/datasets/fashion-mnist")

    def layer(inputs: int, outputs: int) -> nn.Module:
        return nn.Sequential(nn.Conv2d(inputs, outputs, 3, 2, 1), nn.GroupNorm(4, outputs), nn.ReLU())

    return Task(
        make_model=lambda: nn.Sequential(layer(1, 16), layer(16, 32), nn.Flatten(), nn.Linear(32 * 49, 10)),
        loss=lambda model, images, labels: functional.cross_entropy(model(images), labels),
        training=load(directory, "train").tensors,
        validation=load(directory, "t10k").tensors,
        steps=500,
        batch_size=8,
        lrs=(0.005, 0.01, 0.02, 0.04, 0.08),
        make_optimizer=lambda model, lr: torch.optim.SGD(model.parameters(), lr, momentum=0.9),
    )


def lora() -> Task:
    import peft
    import transformers

    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    sequences = torch.tensor(tokenizer.encode(workloads.read_text(), verbose=False)).unfold(0, 16, 16)
    split = len(sequences) * 9 // 10
    return Task(
        make_model=lambda: peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16)),
        loss=lambda model, tokens: model(tokens, labels=tokens).loss,
        training=(sequences[:split],),
        validation=(sequences[split::16],),
        steps=80,
        batch_size=1,
        lrs=(0.001, 0.003, 0.009),
        warmup=8,
    )


TASKS = {task.__name__: task for task in (transformer, gpt, cnn, lora)}


def train(task: Task, method: str, lr: float, seed: int, settings: dict[str, Any]) -> dict[str, float]:
    """Runs one process of ``method``, which is "single", "ddp" or "gossamer". Rank 0 returns the results."""
    torch.manual_seed(seed)
    module = model = task.make_model()
    optimizer = task.make_optimizer(model, lr)
    scheduler = workloads.make_scheduler(optimizer, task.steps, task.warmup)
    rank, gossip = 0, None
    if method == "gossamer":
        timeouts = {"heartbeat": "120 s"}  # there may be many more peers than cores
        gossip = gossamer.join(model, optimizer, **{"out": None, "timeouts": timeouts, **settings})
        rank = gossip.rank
    elif method == "ddp":
        dist.init_process_group("gloo")
        rank, model = dist.get_rank(), nn.parallel.DistributedDataParallel(module)
    times = [time.perf_counter()]
    for step in range(task.steps):
        indices = workloads.sample_indices(len(task.training[0]), task.batch_size, seed, step, rank)
        optimizer.zero_grad()
        task.loss(model, *(tensor[indices] for tensor in task.training)).backward()
        optimizer.step()
        scheduler.step()
        times.append(time.perf_counter())
    warmup = task.steps // 5
    result = {"step_ms": 1000 * (times[-1] - times[warmup]) / (task.steps - warmup)}
    if gossip:
        result.update(gossip.metrics())
        gossip.finish()
    if rank == 0:
        with torch.no_grad():
            batches = zip(*(tensor.split(64) for tensor in task.validation), strict=True)
            total = sum(task.loss(module, *batch).item() * len(batch[0]) for batch in batches)
        result["loss"] = total / len(task.validation[0])
        result["model_bytes"] = sum(p.nbytes for p in module.parameters() if p.requires_grad)
    return result


def launch(processes: int, task: Task, method: str, lr: float, seed: int, settings: Any) -> dict[str, float]:
    with contextlib.redirect_stdout(sys.stderr):
        result = gossamer.launch(train, processes, task, method, lr, seed, settings)[0]
        print(f"{method}, {processes} processes, lr {lr}, seed {seed}: loss {result['loss']:.4f}", flush=True)
    return result


def compare_loss(task: Task, peers: int, seeds: int, settings: dict[str, Any]) -> dict[str, Any]:
    combined = dataclasses.replace(task, batch_size=peers * task.batch_size)
    tuning = {lr: launch(1, combined, "single", lr, 1, {})["loss"] for lr in task.lrs}
    lr = min(tuning, key=tuning.__getitem__)
    baseline = [tuning[lr]] + [launch(1, combined, "single", lr, s, {})["loss"] for s in range(2, seeds + 1)]
    runs = [launch(peers, task, "gossamer", lr, seed, settings) for seed in range(1, seeds + 1)]
    ring_all_reduce_bytes = 2 * (peers - 1) / peers * runs[0]["model_bytes"] * task.steps
    return {
        "tuning": tuning,
        "lr": lr,
        "ddp_losses": baseline,
        "losses": [run["loss"] for run in runs],
        "loss_gap": statistics.mean(run["loss"] for run in runs) - statistics.mean(baseline),
        "relative_bytes": runs[0]["bytes_sent"] / ring_all_reduce_bytes,
        "final_lr_scale": statistics.mean(run["lr_scale"] for run in runs),
    }


def compare_step_time(task: Task, peers: int, repeats: int, settings: dict[str, Any]) -> dict[str, Any]:
    task = dataclasses.replace(task, validation=tuple(tensor[:1] for tensor in task.validation))
    times: dict[str, list[float]] = {"ddp": [], "gossamer": []}
    for seed in range(repeats):
        for method, values in times.items():
            values.append(launch(peers, task, method, task.lrs[0], seed, settings)["step_ms"])
    return {"step_ms": times, "ratio": statistics.median(times["gossamer"]) / statistics.median(times["ddp"])}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--peers", type=int, nargs="+", default=[4])
    parser.add_argument("--seeds", type=int, default=3, help="number of runs per method")
    parser.add_argument("--lrs", type=float, nargs="+", help="candidates for DDP's learning rate")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--batch-size", type=int, help="samples per peer and step")
    parser.add_argument("--settings", type=json.loads, default={}, help="arguments of join(), as JSON")
    parser.add_argument("--step-time", action="store_true", help="measure the time per step")
    args = parser.parse_args()

    torch.set_num_threads(1)
    overrides = {key: value for key in ("lrs", "steps", "batch_size") if (value := getattr(args, key))}
    task = dataclasses.replace(TASKS[args.task](), **overrides)
    compare = compare_step_time if args.step_time else compare_loss
    for peers in args.peers:
        print(json.dumps({"peers": peers, **compare(task, peers, args.seeds, args.settings)}), flush=True)


if __name__ == "__main__":
    main()
