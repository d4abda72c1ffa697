"""Trains with default settings and two ranks on each of two hosts, and prints a line of JSON per rank.

The first steps take longer than the others, so that the plan's first choice of fragments becomes wrong.

Usage: plan_script.py HOST SETTINGS. It forks its ranks, because importing PyTorch is slow.
"""

import json
import multiprocessing
import os
import sys
import time
import zlib

import torch
from torch import nn

from gossamer import join

HOST, SETTINGS = int(sys.argv[1]), json.loads(sys.argv[2])


def train(local_rank):
    torch.set_num_threads(1)  # renews the thread pool of the fork
    os.environ.update(RANK=str(2 * HOST + local_rank), WORLD_SIZE="4", MASTER_ADDR="n1", MASTER_PORT="29500")
    os.environ.update(LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE="2")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(512, 1024), nn.BatchNorm1d(1024))
    optimizer = torch.optim.AdamW(model.parameters())
    with join(
        model, optimizer, out=None, node_group=True, timeouts={"heartbeat": "120 s"}, **SETTINGS
    ) as gossip:
        torch.manual_seed(gossip.rank)
        for step in gossip.steps(72):
            if step < 4:
                time.sleep(1)
            optimizer.zero_grad()
            model(torch.randn(8, 512)).sin().mean().backward()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
    result = {"plan": gossip.plan.splitlines()[-1], "weights": zlib.crc32(model[0].weight.detach().numpy())}
    os.write(1, f"{json.dumps(result)}\n".encode())


torch.set_num_threads(1)
torch.optim.SGD([torch.zeros(1)])  # imports more modules
processes = [multiprocessing.get_context("fork").Process(target=train, args=(i,)) for i in range(2)]
for process in processes:
    process.start()
for process in processes:
    process.join()
sys.exit(any(process.exitcode for process in processes))
