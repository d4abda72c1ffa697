"""Small tasks, and published algorithms as rules."""

import networkx
import numpy
import torch
from torch import nn

import gossamer

IRREGULAR = networkx.lollipop_graph(4, 3)  # 7 peers, with 1 to 4 neighbours
GRAPHS = {
    "irregular": IRREGULAR,
    "directed": {"family": "ring", "directed": True},
    "periodic": "one-peer-exponential",
    "random": "random-matching",
    "complete": "complete",
}
WAYS = {"lockstep": {}, "engine": {"network": {"in_order": False}}, "launch": {"start": gossamer.launch}}


def optima(peers):
    return numpy.random.default_rng(0).normal(size=(peers, 3))


def quadratic(peers):
    """The weights start at 0, and the loss of peer i is |x - optima[i]|^2 / 2, in float64."""
    model = nn.Linear(1, 3, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    shards = [(torch.ones(1, 1).double(), torch.tensor(row)[None]) for row in optima(peers)]
    return gossamer.Task(model, half_squared_error, shards, shards)


def half_squared_error(outputs, targets):
    return (outputs - targets).square().sum(1).mean() / 2


def classifier(*middle, width=8, device="cpu"):
    torch.manual_seed(0)
    labels = torch.arange(150) % 3
    inputs = torch.eye(3, 6)[labels] * 2 + torch.randn(150, 6)
    model = nn.Sequential(nn.Linear(6, width), *middle, nn.Tanh(), nn.Linear(width, 3)).to(device)
    train, test = (inputs[:120], labels[:120]), (inputs[120:], labels[120:])
    return gossamer.Task(model, nn.functional.cross_entropy, train, test)


def run(task, algorithm, peers=None, steps=6, start=gossamer.simulate, trainer=(), **settings):
    trainer = {"steps": steps, "batch_size": 4, **dict(trainer)}
    return start(task, peers, algorithm=algorithm, trainer=trainer, **{"topology": "ring"} | settings)


def values_of(results):
    return torch.stack(results.values).numpy()


def d_psgd(peer, x, local_steps=1):
    for step in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        if (step + 1) % local_steps == 0:
            x = peer.mix(x)
        peer.report(x)
    return x


def gradient_tracking(peer, x):
    y = previous = torch.zeros_like(x)
    for _ in peer.steps():
        g = peer.gradient(x)
        y, previous = y + g - previous, g
        x, y = peer.mix(x - peer.lr * y, y)
        peer.report(x)
    return x


def choco_sgd(peer, x, gamma=0.3, period=1):
    """With a schedule of matchings, each round of the period has its own edges, and so its own replicas."""
    own, mixed = [x] * period, [x] * period
    for step in peer.steps():
        turn = step % period
        x = x - peer.lr * peer.gradient(x)
        q = peer.compress(x - own[turn])
        own[turn], mixed[turn] = own[turn] + q, mixed[turn] + peer.mix(q)
        x = x + gamma * (mixed[turn] - own[turn])
        peer.report(x)
    return x


def all_reduce(peer, x):
    for _ in peer.steps():
        x = x - peer.lr * peer.average(peer.gradient(x))
        peer.report(x)
    return x


def every_call(peer, x):
    """Uses all ways to communicate, with choices that depend on the data."""
    for step in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        theirs = peer.neighbours(x, fill="own")
        best = peer.loss(theirs).argmin(0, keepdim=True)
        picks = torch.cat([peer.edges.ranks[best], (peer.rank[None] * step) % peer.world_size])
        fetched, ranks = peer.fetch(peer.compress(x), peer.rank, ranks=picks)
        x, weight = peer.mix((x + fetched.sum(0)) / 3, 1.0)
        mean, total = peer.average(x, ranks.sum().to(x))
        x = (x / weight + mean) / 2
        peer.report(x, total=total)
    return x
