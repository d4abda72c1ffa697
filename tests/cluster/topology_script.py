"""A training script that knows nothing about its launcher or topology. Usage: topology_script.py OUT"""

import socket
import sys
from pathlib import Path

import torch

import gossamer


def train():
    """Returns the rank, and the bytes of the local model followed by those of the averaged model."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    gossip = gossamer.join(model, optimizer, "d-psgd", out=None)
    rank = gossip.rank
    torch.manual_seed(rank)
    for _ in range(10):
        optimizer.zero_grad()
        (model(torch.randn(4, 8)) - rank).square().mean().backward()
        optimizer.step()
    local = model.weight.detach().numpy().tobytes()
    gossip.finish()
    return rank, local + model.weight.detach().numpy().tobytes()


if __name__ == "__main__":
    rank, weights = train()
    out = Path(sys.argv[1])
    out.mkdir(exist_ok=True)
    (out / f"weights-{rank}").write_bytes(weights)
    (out / f"host-{rank}").write_text(socket.gethostname())
