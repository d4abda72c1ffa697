"""The model and the training loop that the scripts of tests/gpu/run share. All peers use the first GPU."""

import faulthandler
import json
import os
import sys

import torch
from torch import nn
from torch.nn import functional

import gossamer

SMALL = "GPU_CHECK_SMALL" in os.environ
RANK = int(os.environ.get("RANK", 0))
GPU = torch.device("cuda:0")
WIDTH, STEPS = (12, 10) if SMALL else (1024, 30)

DEFAULT = {"exact_steps": 3}
TUNED = {"preset": "tuned", "exact_steps": 3}
CHOCO = {"algorithm": "choco-sgd", "topology": "ring", "compression": {"codec": "top-k", "ratio": 0.1}}


def report(**values):
    """Adds a row to this part's results."""
    if RANK == 0:
        print("RESULT", json.dumps(values), flush=True)


def skip(reason):
    print("SKIPPED", reason, flush=True)
    sys.exit(0)


class Layers(nn.Sequential):
    """Inside DDP, torch.compile() would find nothing to compile in PyTorch's own class."""

    def forward(self, values):
        for layer in self:
            values = layer(values)
        return values


def mlp(device=GPU, width=WIDTH, norm=False):
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(width) if norm else nn.Identity()
    layers = nn.Linear(8, width), middle, nn.GELU(), nn.Linear(width, width), nn.GELU(), nn.Linear(width, 1)
    return Layers(*layers).to(device)


def adamw(model, **options):
    return torch.optim.AdamW(model.parameters(), 0.03 if SMALL else 1e-3, **{"fused": True, **options})


def batch(step, rank=RANK):
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(1000 * step + rank))
    return inputs.to(GPU), inputs[:, :4].sum(1, keepdim=True).to(GPU)


def loss_of(model, inputs, targets):
    dtype = next(model.parameters()).dtype
    return functional.mse_loss(model(inputs.to(dtype)).float(), targets)


def update(model, optimizer):
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def take_step(model, optimizer, step, pause=lambda: None):
    optimizer.zero_grad()
    pause()
    loss_of(model, *batch(step)).backward()
    pause()
    update(model, optimizer)


def train(model, settings, pause=lambda: None):
    """Returns the final weights of a whole job."""
    optimizer = adamw(model)
    with gossamer.join(model, optimizer, out=None, **settings):
        for step in range(STEPS):
            take_step(model, optimizer, step, pause)
    return weights_of(model)


@torch.no_grad()
def weights_of(model):
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]
    return torch.cat([each.float().flatten() for each in whole]).cpu()


@torch.no_grad()
def assert_has_learned(model, name):
    inputs, targets = batch(0, rank=999)
    loss, guess = loss_of(model, inputs, targets).item(), targets.square().mean().item()
    report(case=name, loss=loss, untrained_loss=guess)
    assert loss < (0.9 if SMALL else 0.25) * guess, f"{name} has not learned"


def assert_same(actual, expected, name, tolerance=0.0):
    difference = (actual - expected).abs().max().item()
    report(case=name, difference=difference)
    assert difference <= tolerance, f"{name}: the weights differ by {difference}"


def main(*scenarios):
    """Runs the function that the command line names."""
    faulthandler.dump_traceback_later(0.9 * float(os.environ.get("GPU_CHECK_SECONDS", 1e6)))
    torch.cuda.set_device(GPU)
    {scenario.__name__: scenario for scenario in scenarios}[sys.argv[1]]()
    if torch.distributed.is_initialized():  # Gloo's threads could abort an interpreter that is exiting
        torch.distributed.destroy_process_group()
