"""Small models and training loops for the tests.

Peers are forks of the test process, so they start quickly.
"""

import contextlib
import gc
import importlib
import os
import sys

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer
from helpers.devices import DEVICE

importlib.import_module("gossamer._training.gossip")  # once, and not in every fork
torch.set_num_threads(1)
gc.freeze()  # otherwise every fork copies and scans the objects that importing PyTorch created


@contextlib.contextmanager
def raises(*fragments, kind=gossamer.Error):
    """Expects an exception whose message contains all fragments."""
    with pytest.raises(kind) as caught:
        yield
    for fragment in fragments:
        assert fragment in str(caught.value), f"{fragment!r} is not in: {caught.value}"


def long(*values):
    """Returns parameters that run only in the suite `long`."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


def rank():
    return int(os.environ.get("RANK", 0))


def join(*args, **kwargs):
    """Joins without an output directory. Runs are short, so the default skips its exact start."""
    defaults = {} if len(args) > 2 or kwargs.get("algorithm") or "config" in kwargs else {"exact_steps": 0}
    return gossamer.join(*args, **{"out": None, **defaults, **kwargs})


def can_clip_sparse_gradients():
    """Older releases of PyTorch cannot, with DDP either."""
    try:
        nn.utils.get_total_norm([torch.ones(1).to_sparse()])
    except NotImplementedError:
        return False
    return True


needs_sparse_norm = pytest.mark.skipif(
    not can_clip_sparse_gradients(), reason="this PyTorch version has no norm of sparse tensors"
)


def mlp(seed=1, norm=False, device=DEVICE):
    torch.manual_seed(seed)
    layers = nn.Linear(6, 8), *([nn.BatchNorm1d(8)] if norm else []), nn.ReLU(), nn.Linear(8, 3)
    return nn.Sequential(*layers).to(device)


def scalar_model(value=0.0, device=DEVICE):
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, value)
    return model.to(device)


def sgd(model, lr=0.1, **options):
    return torch.optim.SGD(model.parameters(), lr=lr, **options)


def adamw(model, lr=0.01, **options):
    return torch.optim.AdamW(model.parameters(), lr=lr, **options)


def batch(shard, step, size=8, device=DEVICE):
    x = torch.randn(size, 6, generator=torch.Generator().manual_seed(1000 * step + shard)).to(device)
    return x, x[:, :3].argmax(1)


def loss_of(model, step, shard=None):
    weight = next(model.parameters())
    x, y = batch(rank() if shard is None else shard, step, device=weight.device)
    return nn.functional.cross_entropy(model(x.to(weight.dtype)), y)


def train(model, optimizer, steps, start=0):
    """Trains on this rank's batches and returns the losses."""
    losses = []
    for step in range(start, start + steps):
        optimizer.zero_grad()
        loss = loss_of(model, step)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def train_in_loop(gossip, optimizer, steps):
    """Like train(), but inside gossip.steps(), as elastic runs and automatic checkpoints require."""
    return [train(gossip.model, optimizer, 1, step)[0] for step in next_steps(gossip, steps)]


def next_steps(gossip, count):
    """Yields some steps of a loop that goes on, so that only finish() saves their end."""
    end = gossip.step + count
    for step in gossip.steps(sys.maxsize):
        if step >= end:
            return
        yield step


def flat(model):
    """Returns a copy of all parameters as one vector on the CPU, gathering FSDP2 shards."""
    parts = []
    for parameter in model.parameters():
        tensor = parameter.detach()
        if hasattr(tensor, "to_local"):  # NCCL cannot gather shards that are offloaded to the CPU
            tensor = tensor.to(tensor.device_mesh.device_type).full_tensor()
        parts.append(tensor.flatten())
    return torch.cat(parts).cpu()


def assert_close(actual, expected, atol=1e-6):
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol, check_device=False)


def assert_identical(actual, expected):
    assert_close(actual, expected, atol=0)


DILOCO = {
    "algorithm": "d-psgd",
    "synchronization": {"local_steps": 2, "average_every": 1},
    "outer": {"lr": 0.7, "momentum": 0.9, "nesterov": True},
}
LAYERWISE = {"algorithm": "all-reduce", "overlap": "layerwise", "bucket_mib": 1e-5}


@torch.no_grad()
def mix(gossip, matrix):
    """One round of gossip, written as a script would."""
    own, x = gossip.rank, parameters_to_vector(gossip.model.parameters())
    targets, sources = ([j for j in line.nonzero()[0] if j != own] for line in (matrix[:, own], matrix[own]))
    values = {own: x, **gossip.exchange(x, targets, sources)}
    vector_to_parameters(
        sum(matrix[own, j] * value for j, value in values.items()), gossip.model.parameters()
    )
