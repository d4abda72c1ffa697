"""SPICE (arXiv 2611.23053): local AdamW, and then a mean of each weight with the peers that have sent it."""

import numpy
import torch

import gossamer


def spice(peer, x, momentum=0.25, run=4096, selected=128, schedule=lambda step: 1):
    m = v = residual = velocity = torch.zeros_like(x)
    beta2 = 0.95 ** (8 / peer.world_size)
    decay = peer.join(torch.full_like(layer, 0.1 * (layer.ndim > 1)) for layer in peer.layers(x).values())
    for step in peer.steps():
        g = peer.gradient(x)
        g = g / g.norm().clamp(min=1)
        m, v = 0.9 * m + 0.1 * g, beta2 * v + (1 - beta2) * g * g
        adam = m / (1 - 0.9 ** (step + 1)) / ((v / (1 - beta2 ** (step + 1))).sqrt() + 1e-8)
        y = x - peer.lr * schedule(step) * (adam + decay * x)
        a = 0.95 * residual + (x - y)
        runs = enumerate(a.abs().split(run))
        top = torch.cat([i * run + each.topk(min(selected, len(each))).indices for i, each in runs])
        z, residual = y.scatter(0, top, (x - a)[top]), a.scatter(0, top, 0)
        values, indices = peer.neighbours(z[top], top, bits=len(top) * (32 + (run - 1).bit_length()))
        change = x - z.scatter_reduce(0, indices.flatten(), values.flatten(), "mean")
        velocity = momentum * velocity + change
        x = x - 0.9 * (change + momentum * velocity)
        peer.report(x)


def circles(peers, steps):  # in each step, the two peers on either side on a shuffled circle of 5 or more
    places = [numpy.random.default_rng(step).permutation(peers) for step in range(steps)]
    return [numpy.isin((at[:, None] - at + 2) % peers, [0, 1, 3, 4]).astype(int) for at in places]


if __name__ == "__main__":
    from digits import TASK

    trainer = {"steps": 200, "batch_size": 16, "optimizer": {"learning_rate": 0.02}}
    print(gossamer.simulate(TASK, algorithm=spice, topology=circles(8, 200), trainer=trainer))
