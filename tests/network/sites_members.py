"""An endless script for across_sites_test.py that prints how many members take each step."""

import time

import torch

import gossamer

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with gossamer.join(model, optimizer, exact_steps=0, out="out") as gossip:
    for _ in gossip.steps(10**6):
        time.sleep(0.2)
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        print(f"training with {len(set(gossip.all_gather(gossip.node_rank)))} members")
