"""Computes the gradient sketches that clipping uses."""

import torch
from torch import nn

from gossamer._comm.measures import GradientTable
from helpers.training import join


def sketches(device, dtype, gradients):
    """Each gradient is a list with one tensor, or None, for each parameter."""
    model = nn.ParameterList(torch.zeros(part.shape, dtype=dtype) for part in gradients[0]).to(device)
    with join(model) as gossip, gossip._comm.isolated():  # as in a simulated evaluation
        given = [{i: t.to(device, dtype) for i, t in enumerate(g) if t is not None} for g in gradients]
        return torch.stack([GradientTable(gossip._comm, parts).sketch(0).cpu() for parts in given])
