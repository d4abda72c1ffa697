#!/usr/bin/env python3
"""Trains a character-level GPT with 0.8M parameters, the size of nanoGPT's CPU configuration.

    gossamer run --peers 4 -- python gpt.py tinyshakespeare.txt
    torchrun --nproc-per-node 4 gpt.py tinyshakespeare.txt --method ddp

The default text is the Python reference manual. --method selects a PyTorch baseline for comparison.
Use torchrun only behind a firewall, because anybody who reaches its ports can run code as you.
"""

import argparse
import math
import os
import pydoc_data.topics
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

import gossamer

CONTEXT, HEADS = 64, 4


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width, bias=False), nn.LayerNorm(width, bias=False)
        self.qkv, self.proj = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x):
        queries, keys, values = (
            part.unflatten(-1, (HEADS, -1)).transpose(1, 2)
            for part in self.qkv(self.norm1(x)).chunk(3, dim=-1)
        )
        attention = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.proj(attention.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.norm2(x))))


class GPT(nn.Module):
    def __init__(self, vocab, width=128, layers=4):
        super().__init__()
        self.token, self.position = nn.Embedding(vocab, width), nn.Embedding(CONTEXT, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm, self.out = nn.LayerNorm(width, bias=False), nn.Linear(width, vocab, bias=False)
        self.out.weight = self.token.weight  # tied
        for name, parameter in self.named_parameters():
            if parameter.dim() == 2:
                last = name.endswith(("proj.weight", "down.weight"))
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * layers) if last else 0.02)

    def forward(self, ids, targets):
        x = self.token(ids) + self.position.weight[: ids.shape[1]]
        return functional.cross_entropy(self.out(self.norm(self.blocks(x))).flatten(0, 1), targets.flatten())


def read(text):
    """Returns the training tokens, the validation tokens and the vocabulary size."""
    if text:
        path = Path(text)
        text = (path if path.exists() else Path(os.environ.get("GOSSAMER_DATA", ".")) / path).read_text()
    else:
        text = "".join(pydoc_data.topics.topics.values())
    vocab = {character: number for number, character in enumerate(sorted(set(text)))}
    ids = torch.tensor([vocab[character] for character in text])
    return ids[: len(ids) * 9 // 10], ids[len(ids) * 9 // 10 :], len(vocab)


def windows(ids, starts):
    at = starts[:, None] + torch.arange(CONTEXT + 1)
    return ids[at[:, :-1]], ids[at[:, 1:]]


@torch.no_grad()
def evaluate(model, ids, count=None):
    """Returns the mean loss over the first `count` non-overlapping windows."""
    starts = torch.arange(0, len(ids) - CONTEXT - 1, CONTEXT)[:count]
    losses = [model(*windows(ids, batch)) * len(batch) for batch in starts.split(128)]
    return float(sum(losses) / len(starts))


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("text", nargs="?", help="text file to train on")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--lr", type=float, default=2e-3, help="peak learning rate")
    parser.add_argument("--batch", type=int, default=12, help="batch size per process")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--method", default="gossip", choices=["gossip", "ddp", "post-local-sgd", "none"])
    parser.add_argument("--period", type=int, default=4, help="post-local-sgd: averaging period in steps")
    parser.add_argument("--every", type=int, default=200, help="steps between evaluations")
    parser.add_argument("--device", default="cpu", choices=["cpu", "cuda"])
    options = parser.parse_args()
    device = gossamer.local_device(options.device)

    training, validation, vocab = read(options.text)
    training, validation = training.to(device), validation.to(device)
    torch.manual_seed(options.seed)
    module = model = GPT(vocab).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr, betas=(0.9, 0.99), weight_decay=0.1)
    warmup = min(100, options.steps // 10)

    def lr_factor(step):  # linear warm-up, then cosine decay to 10 %
        if step < warmup:
            return (step + 1) / (warmup + 1)
        return 0.55 + 0.45 * math.cos(math.pi * (step - warmup) / max(1, options.steps - warmup))

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lr_factor)

    if options.method == "gossip":
        gossip = gossamer.join(
            model,
            optimizer,
            config=Path(__file__).with_name("gpt.yaml"),
            evaluate=lambda: evaluate(module, validation),
        )
        rank = gossip.rank
        averaged_model = gossip.averaged_model
    else:
        rank, model, optimizer, averaged_model = setup_baseline(module, optimizer, options)

    generator = torch.Generator().manual_seed(1000 * options.seed + rank)
    seconds = 0.0
    for step in range(options.steps + 1):
        if step % options.every == 0 or step == options.steps:
            with averaged_model():
                loss = (
                    evaluate(module, validation, None if step == options.steps else 256) if rank == 0 else 0
                )
            if rank == 0:
                print(f"step {step:4}: {seconds:6.1f} s, validation loss {loss:.4f}", flush=True)
        if step == options.steps:
            break
        start = time.monotonic()
        loss = model(
            *windows(
                training, torch.randint(len(training) - CONTEXT - 1, (options.batch,), generator=generator)
            )
        )
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        seconds += time.monotonic() - start
    if options.method == "gossip":
        gossip.finish()


def setup_baseline(module, optimizer, options):
    """Sets up DDP, post-local SGD or training without communication."""
    from contextlib import contextmanager, nullcontext

    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as local
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    if options.method == "none":
        return int(os.environ["RANK"]), module, optimizer, nullcontext
    dist.init_process_group("nccl" if options.device == "cuda" else "gloo")
    model = nn.parallel.DistributedDataParallel(module)
    if options.method == "post-local-sgd":
        model.register_comm_hook(
            local.PostLocalSGDState(None, None, 100, post_local_gradient_allreduce=False),
            local.post_localSGD_hook,
        )
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(options.period, warmup_steps=100))

    @contextmanager
    def averaged_model():
        saved = [parameter.detach().clone() for parameter in module.parameters()]
        with torch.no_grad():
            for parameter in module.parameters():
                dist.all_reduce(parameter)
                parameter /= dist.get_world_size()
        yield
        with torch.no_grad():
            for parameter, before in zip(module.parameters(), saved):
                parameter.copy_(before)

    return dist.get_rank(), model, optimizer, averaged_model


if __name__ == "__main__":
    main()
