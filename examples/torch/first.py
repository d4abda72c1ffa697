"""Trains a character-level language model on the Python reference manual.

Usage: gossamer run --peers 4 -- python first.py [cpu|cuda]
"""

import pydoc_data.topics
import sys

import torch
from torch import nn

import gossamer


class Model(nn.Module):
    def __init__(self, width=128):
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.rnn = nn.GRU(width, width, batch_first=True)
        self.out = nn.Linear(width, 256)

    def forward(self, tokens):
        return self.out(self.rnn(self.embed(tokens))[0])


device = gossamer.local_device(sys.argv[1] if len(sys.argv) > 1 else "cpu")  # each process gets its own GPU
manual = torch.tensor(list("".join(pydoc_data.topics.topics.values()).encode()), device=device)
model = Model().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=4e-3)
gossip = gossamer.join(model, optimizer)  # waits for all peers
torch.manual_seed(gossip.rank)  # each peer samples different batches
for step in gossip.steps(101):  # continues a job that was stopped, given the same --out
    text = torch.stack([manual[start : start + 33] for start in torch.randint(len(manual) - 33, (16,))])
    loss = nn.functional.cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()  # after 25 steps like those of DDP, also mixes with the neighbours
    if step % 25 == 0 and gossip.rank == 0:
        print(f"step {step}: loss {loss:.2f}")
gossip.finish()  # replaces the local model with the average over all peers
