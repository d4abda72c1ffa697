"""Trains with default settings, and prints the bytes per parameter and step that leave this host.

Usage: traffic_script.py HOST HOSTS RANKS_PER_HOST. It forks its ranks, because importing PyTorch is slow.
"""

import json
import multiprocessing
import os
import sys
from pathlib import Path

import torch

from gossamer import join

HOST, HOSTS, RANKS = map(int, sys.argv[1:])
STEPS = {"exact": 4, "gossip": 16, "spikes": 16}


def sent_bytes(gossip):
    """The last exchange of a phase may still be in flight."""
    gossip.barrier()
    count = int(Path("/proc/self/net/dev").read_text().split("eth0:")[1].split()[8])
    gossip.barrier()
    return count


def train(local_rank):
    torch.set_num_threads(1)  # renews the thread pool of the fork before two threads can race to do so
    rank = HOST * RANKS + local_rank
    variables = {
        "RANK": rank,
        "WORLD_SIZE": HOSTS * RANKS,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": RANKS,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.environ.update(MASTER_ADDR="n1", MASTER_PORT="29500")
    torch.manual_seed(rank)
    # The limits hold from 1M parameters per process on.
    table = torch.nn.Embedding(3072 * RANKS, 256, sparse=True)
    layers = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4 * RANKS)))
    model = torch.nn.Sequential(table, layers)
    optimizers = [torch.optim.SparseAdam(table.parameters()), torch.optim.AdamW(layers.parameters())]
    size, result = sum(parameter.numel() for parameter in model.parameters()), {}
    with join(
        model,
        optimizers,
        exact_steps=STEPS["exact"],
        synchronization={"fragments": 1},  # on a busy machine, the plan would measure a slow link
        out=None,
        timeouts={"heartbeat": "120 s"},
    ) as gossip:
        for phase, steps in STEPS.items():
            before = sent_bytes(gossip)
            for step in range(steps):
                if phase == "spikes" and step % 4 == 0 and HOST == 0:
                    layers[0].weight.data += 0.1
                model.zero_grad()
                model(torch.randint(3072, (32,))).square().mean().backward()
                gossip.clip_grad_norm_(1.0)
                for optimizer in optimizers:
                    optimizer.step()
            result[phase] = (sent_bytes(gossip) - before) / steps / size
    if local_rank == 0:
        print(json.dumps(result), flush=True)


torch.set_num_threads(1)
torch.optim.SGD([torch.zeros(1)])  # imports more modules
processes = [multiprocessing.get_context("fork").Process(target=train, args=(i,)) for i in range(RANKS)]
for process in processes:
    process.start()
for process in processes:
    process.join()
sys.exit(any(process.exitcode for process in processes))
