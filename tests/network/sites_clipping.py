"""An endless script for across_sites_test.py whose peers also exchange statistics, as most scripts do."""

import time

import torch

import gossamer

model = torch.nn.Linear(512, 512)
optimizer = torch.optim.AdamW(model.parameters())
with gossamer.join(model, optimizer, exact_steps=2) as gossip:
    for step in gossip.steps(10**6):
        time.sleep(0.2)
        optimizer.zero_grad()
        model(torch.randn(4, 512)).square().mean().backward()
        gossip.clip_grad_norm_(1.0)
        optimizer.step()
        print(f"step {step}")
