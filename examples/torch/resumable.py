"""Trains a small model, and continues where it stopped when Slurm or torchrun starts it again.

Usage: sbatch examples/slurm/train.sbatch python examples/torch/resumable.py
"""

import torch

import gossamer

device = gossamer.local_device()
torch.manual_seed(0)
model = torch.nn.Linear(8, 1).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5000)
gossip = gossamer.join(model, optimizer)
gossip.register_state(scheduler=scheduler)
torch.manual_seed(gossip.rank)  # each peer samples different batches
for _ in gossip.steps(5000):  # begins at the last checkpoint
    x = torch.randn(16, 8, device=device)
    optimizer.zero_grad()
    (model(x) - x.sin().sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    scheduler.step()
gossip.finish()
