"""A PyTorch script whose checkpoints are committed in saved_runs/, for upgrade_test.py to resume.

Add a generation for each release, and whenever checkpoints gain state. After `tests/run`:

    PYTHONPATH=build/release/tests/python/site:tests build/python/bin/python \
        tests/python/checkpoints/saved_runs.py NAME

Never change or remove a generation, or change what this script computes: they stand for the users' runs.

The script uses only operations that every CPU and every release of PyTorch rounds in the same way. Otherwise,
the codecs would turn a rounding error into a different result.
"""

import argparse
import hashlib
import json
import shutil
import tempfile
from pathlib import Path

import numpy
import torch
from launching import launch
from torch import nn

import gossamer

GENERATIONS = Path(__file__).with_suffix("")
PEERS = 2
SHAPE = 32, 32  # one block of the codecs for each of four fragments
SAVED_STEP = 47  # after the exact start and the ramp of the fragments, and between two of their turns
LAST_STEP = 64

COMMON_SETTINGS = {"exact_steps": 4, "synchronization": {"fragments": 4}}
SETTINGS = {
    "default": {},
    "d-psgd": {"algorithm": "d-psgd", "preset": "tuned"},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned"},
    "choco-sgd": {"algorithm": "choco-sgd", "preset": "tuned"},
}


class PortableAdam(torch.optim.Adam):
    """Adam without fused multiply-add, and with a correctly rounded square root."""

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        (weight,) = group["params"]
        beta1, beta2 = group["betas"]
        state = self.state[weight]
        if not state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"] = torch.zeros_like(weight)
            state["exp_avg_sq"] = torch.zeros_like(weight)
        state["step"] += 1
        state["exp_avg"].mul_(beta1).add_(weight.grad * (1 - beta1))
        state["exp_avg_sq"].mul_(beta2).add_(weight.grad * weight.grad * (1 - beta2))

        steps = state["step"].item()
        squares = state["exp_avg_sq"] * (1 / (1 - beta2**steps))
        divisor = torch.from_numpy(numpy.sqrt(squares.numpy())) + group["eps"]
        weight.sub_(state["exp_avg"] * (group["lr"] / (1 - beta1**steps)) / divisor)


gossamer.register_optimizer(
    PortableAdam, adaptive=True, weight_decay="decoupled", second_moment="betas", epsilon="eps"
)


def draw_gradient(weight, is_asynchronous):
    """Returns multiples of 1/32, whose sum of squares is exact in any order."""
    gradient = torch.rand(SHAPE) - 0.25
    # An asynchronous peer's weights depend on timing. If the gradients do not, neither does the peers' mean.
    if not is_asynchronous:
        gradient += weight.detach()
    return (gradient * 32).round() / 32


def checksum(weight):
    return hashlib.sha256(weight.detach().numpy().tobytes()).hexdigest()


def train(case, directory, resumes):
    """Saves to `directory` on the way, or resumes from it. Describes the weights then and at the end."""
    is_asynchronous = case == "ad-psgd"
    model = nn.ParameterDict({"weight": torch.zeros(SHAPE)})
    weight = model["weight"]
    if is_asynchronous:
        optimizer = torch.optim.SGD([weight], lr=2**-8, momentum=0.9)
    else:
        optimizer = PortableAdam([weight], lr=2**-8)

    with gossamer.join(model, optimizer, out=None, **COMMON_SETTINGS, **SETTINGS[case]) as gossip:

        def take_steps(count):
            for _ in range(count):
                optimizer.zero_grad()
                (weight * draw_gradient(weight, is_asynchronous)).sum().backward()
                if not is_asynchronous:
                    gossip.clip_grad_norm_(8)
                optimizer.step()

        if resumes:
            assert gossip.resume(directory, read_only=True) == {"saved_step": SAVED_STEP}
        else:
            torch.manual_seed(gossip.rank)
            take_steps(SAVED_STEP)
            gossip.save(directory, saved_step=SAVED_STEP)
        at_checkpoint = checksum(weight)
        take_steps(LAST_STEP - SAVED_STEP)
    return {"at_checkpoint": at_checkpoint, "final": checksum(weight), "sample": weight[::4, 0].tolist()}


def main():
    parser = argparse.ArgumentParser(description="Adds a generation of checkpoints to saved_runs/.")
    parser.add_argument("name", help="of the generation, such as 0.1.0")
    generation = GENERATIONS / parser.parse_args().name
    if generation.exists():
        parser.error(f"{generation} exists, and must stay as it is; choose another name")

    for case in SETTINGS:
        with tempfile.TemporaryDirectory() as directory:
            uninterrupted = launch(train, PEERS, case, directory, resumes=False)
            (manifest,) = Path(directory).glob("*/manifest.json")
            shutil.copytree(manifest.parent, generation / case)
        (generation / case / "expected.json").write_text(json.dumps(uninterrupted, indent=1) + "\n")


if __name__ == "__main__":
    main()
