"""Gradient tracking reaches the optimum of a convex problem, whereas plain gossip stalls near it.

Pu and Nedic, "Distributed Stochastic Gradient Tracking Methods", arXiv 1805.11454. Each peer has its own
least-squares problem, and the model is in float64. Writes gradient_tracking.svg.
"""

import torch

import gossamer

PEERS = 8
torch.manual_seed(0)
inputs = torch.randn(PEERS, 40, 5, dtype=torch.float64)
targets = inputs @ torch.randn(PEERS, 5, 1, dtype=torch.float64)
optimum = torch.linalg.lstsq(inputs.flatten(0, 1), targets.flatten(0, 1)).solution.flatten()


def gradient_tracking(peer, x):
    y = g = peer.gradient(x, batch="all")
    for _ in peer.steps():
        x, y = peer.mix(x - peer.lr * y, y)
        g, previous = peer.gradient(x, batch="all"), g
        y = y + g - previous
        peer.report(x, distance_to_optimum=(x - optimum).norm())


def gradient_descent(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x, batch="all"))
        peer.report(x, distance_to_optimum=(x - optimum).norm())


if __name__ == "__main__":
    shards = list(zip(inputs, targets))
    model = torch.nn.Linear(5, 1, bias=False, dtype=torch.float64)
    task = gossamer.Task(model, torch.nn.functional.mse_loss, train=shards, test=shards)
    trainer = {"steps": 400, "optimizer": {"learning_rate": 0.05}}
    results = gossamer.Results.concat(
        gossamer.simulate(task, algorithm=rule, topology="ring", trainer=trainer)
        for rule in (gradient_tracking, gradient_descent)
    )
    print(results.curves.query("final")[["algorithm", "distance_to_optimum", "bytes_sent"]])
    gossamer.plot.lines(results, "distance_to_optimum", "step", yscale="log").savefig("gradient_tracking.svg")
