"""The time of a simulated step of all peers on one GPU, against a script that stacks them with vmap."""

import itertools
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from toy import GPU, SMALL, main, report

import gossamer

sys.path.append(str(Path(__file__).resolve().parents[3] / "examples" / "torch"))
import gpt  # noqa: E402

PEERS, SAMPLES = (4, 64) if SMALL else (32, 8192)
LEARNING_RATE = 0.01
TOP_K = {"codec": "top-k", "ratio": 0.01}


class Residual(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(
            convolution(inputs, outputs, stride), nn.ReLU(), convolution(outputs, outputs)
        )
        self.skip = nn.Conv2d(inputs, outputs, 1, stride, bias=False) if stride > 1 else nn.Identity()

    def forward(self, values):
        return functional.relu(self.body(values) + self.skip(values))


def convolution(inputs, outputs, stride=1):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.GroupNorm(2, outputs))


class LanguageModel(gpt.GPT):
    def forward(self, tokens):
        return self.out(self.norm(self.blocks(self.token(tokens) + self.position.weight)))


def criterion(outputs, targets):
    return functional.cross_entropy(outputs.flatten(0, -2).float(), targets.flatten())


def gossip_sgd(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)


def choco_sgd(peer, x):
    public = mixed = x
    for _ in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        change = peer.compress(x - public)
        public, mixed = public + change, mixed + peer.mix(change)
        x = x + 0.1 * (mixed - public)
        peer.report(x)


METHODS = {
    "D-PSGD": {"algorithm": "d-psgd", "topology": "ring"},
    "the default": {"exact_steps": 0},
    "CHOCO-SGD": {"algorithm": "choco-sgd", "topology": "ring", "compression": TOP_K},
    "AD-PSGD": {"algorithm": "ad-psgd"},
    "D-PSGD as a rule": {"algorithm": gossip_sgd, "topology": "ring"},
    "CHOCO-SGD as a rule": {"algorithm": choco_sgd, "topology": "ring", "compression": TOP_K},
}


def train_stacked(model, data, batch_size, steps):
    """D-PSGD on a ring, without a network or metrics."""
    weights = {name: each.detach().expand(PEERS, *each.shape) for name, each in model.named_parameters()}

    def loss(own, inputs, targets):
        return criterion(torch.func.functional_call(model, own, inputs), targets)

    for _ in range(steps):
        picks = torch.randint(SAMPLES, (PEERS, batch_size), device=GPU)
        gradients = torch.vmap(torch.func.grad(loss))(weights, data[0][picks], data[1][picks])
        for name, gradient in gradients.items():
            moved = weights[name] - LEARNING_RATE * gradient
            weights[name] = (moved + moved.roll(1, 0) + moved.roll(-1, 0)) / 3


def train_simulated(model, data, batch_size, steps, **settings):
    task = gossamer.Task(model, criterion, data, tuple(each[:batch_size] for each in data))
    trainer = {"steps": steps, "batch_size": batch_size, "optimizer": {"learning_rate": LEARNING_RATE}}
    gossamer.simulate(task, PEERS, trainer=trainer, report={"evaluate_every_epochs": 1000}, **settings)


def measure(train, model, data, batch_size, steps, **settings):
    """Subtracts a short run from a long one, so that their starts and ends cancel."""

    def seconds(length):
        start = time.perf_counter()
        train(model, data, batch_size, length, **settings)
        torch.cuda.synchronize()
        return time.perf_counter() - start

    seconds(1)  # loads the kernels
    short, long = seconds(2), seconds(2 + steps)
    return {"ms": 1e3 * (long - short) / steps, "seconds of two steps": short}


def compare(model, data, batch_size, steps, methods):
    arguments = model.to(GPU), tuple(each.to(GPU) for each in data), batch_size, 2 if SMALL else steps
    stacked = measure(train_stacked, *arguments)
    parameters = sum(each.numel() for each in model.parameters())
    report(case="stacked script", peers=PEERS, parameters=parameters, **stacked)
    for name in methods:
        row = measure(train_simulated, *arguments, **METHODS[name])
        report(case=name, ratio=row["ms"] / stacked["ms"], **row)


def resnet():
    """ResNet-20 with GroupNorm. The fake GPUs have no cuDNN."""
    widths = [16] * 4 + [32] * 3 + [64] * 3
    blocks = itertools.starmap(Residual, itertools.pairwise(widths))
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    model = nn.Sequential(convolution(3, 16), nn.ReLU(), *blocks, *head)
    size = 32
    if SMALL:
        model, size = nn.Sequential(nn.Flatten(), nn.Linear(12, 10)), 2
    data = torch.randn(SAMPLES, 3, size, size), torch.randint(10, (SAMPLES,))
    compare(model, data, 4 if SMALL else 32, 30, METHODS)


def language_model():
    """A GPT with 27M parameters, whose matrix products use TensorFloat-32."""
    torch.set_float32_matmul_precision("high")
    vocabulary, width, layers, gpt.CONTEXT = (16, 8, 1, 4) if SMALL else (16384, 512, 6, 256)
    data = torch.randint(vocabulary, (2, SAMPLES, gpt.CONTEXT))
    compare(LanguageModel(vocabulary, width, layers), data, 4, 4, ["the default"])


if __name__ == "__main__":
    main(resnet, language_model)
