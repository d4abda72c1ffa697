"""A model with buffers, and an optimizer that contains others."""

import torch
from torch import nn


class Model(nn.Module):
    """Its output depends on buffers, of which one follows the local batches."""

    def __init__(self, buffers):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second, self.has_buffers = nn.Linear(6, 8), nn.Linear(8, 3), buffers != "none"
        if self.has_buffers:
            self.register_buffer("centre", torch.zeros(6))
            self.register_buffer("counts", torch.zeros(3))
            self.register_buffer("balance", torch.zeros(3))

    def forward(self, x):
        if not self.has_buffers:
            return self.second(self.first(x).tanh())
        if self.training:
            self.centre.lerp_(x.detach().mean(0), 0.5)
            self.counts += torch.bincount(x[:, :3].argmax(1), minlength=3)
        return self.second(self.first(x - self.centre).tanh()) + self.balance


class Container(torch.optim.Optimizer):
    def __init__(self, parts):
        self.parts = parts
        super().__init__([p for part in parts for group in part.param_groups for p in group["params"]], {})

    def step(self, closure=None):
        if closure:
            closure()
        for part in self.parts:
            part.step()
