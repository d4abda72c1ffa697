"""A plain loop for across_sites_test.py that also uses torch.distributed, and trains until it is killed."""

import time

import torch
import torch.distributed as dist

import gossamer

node = gossamer.node_group()
dist.barrier()
model = torch.nn.Linear(16, 16)
optimizer = torch.optim.AdamW(model.parameters())
with gossamer.join(model, optimizer, node_group=node, exact_steps=2) as gossip:
    for step in gossip.steps(10**6):
        optimizer.zero_grad()
        model(torch.randn(4, 16)).square().mean().backward()
        optimizer.step()
        if step >= 5:
            print("gossiping")
            time.sleep(0.2)
