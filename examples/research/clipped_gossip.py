"""Compares ClippedGossip with plain gossip when two of eight peers send noise instead of their models.

He, Karimireddy and Jaggi, "Byzantine-Robust Decentralized Learning via ClippedGossip", arXiv 2202.01545. The
rule is also built in, as `clipped-gossip`. This version is a starting point for other defences. Writes
clipped_gossip.svg.
"""

import math

import digits
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

PEERS, ATTACKERS = 8, [2, 5]
CASES = {
    "no attack": {"radius": math.inf, "attackers": []},
    "no defence": {"radius": math.inf, "attackers": ATTACKERS},
    "ClippedGossip": {"radius": 0.2, "attackers": ATTACKERS},
}


@torch.no_grad()
def mix(gossip, step, radius, attack=None):
    """Moves towards each neighbour's model, as if it were at most `radius` away.

    An attacker sends `attack(x)` instead of its model `x`.
    """
    edges, x = gossip.neighbours(step), parameters_to_vector(gossip.model.parameters())
    received = gossip.exchange(attack(x) if attack else x, edges.send_to, edges.receive_from)
    mixed = x.clone()
    for j, weight in edges.receive_from.items():
        difference = received[j] - x
        distance = difference.norm().item()
        if 0 < distance < math.inf:  # also false for NaN
            mixed += weight * min(1, radius / distance) * difference
    vector_to_parameters(mixed, gossip.model.parameters())


def noise(x):
    return 10 * torch.randn_like(x)


def train(radius, attackers, steps=150):
    model = digits.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    evaluation = {"evaluate": digits.evaluate, "evaluate_every": 15}
    with gossamer.join(model, optimizer, "custom", "complete", **evaluation) as gossip:
        gossip.exclude(attackers)  # from the results only: the rule does not know who attacks
        shard = digits.shard_of(gossip, alpha=1)
        for step in gossip.steps(steps):
            optimizer.zero_grad()
            digits.batch_loss(model, shard).backward()
            optimizer.step()
            mix(gossip, step, radius, noise if gossip.rank in attackers else None)


if __name__ == "__main__":
    results = gossamer.Results.concat(
        gossamer.simulate(lambda case=case: train(**case), PEERS, name=name) for name, case in CASES.items()
    )
    print(results.runs[["algorithm", "accuracy", "consensus_distance"]])
    gossamer.plot.lines(results, "accuracy", "step", line="algorithm").savefig("clipped_gossip.svg")
