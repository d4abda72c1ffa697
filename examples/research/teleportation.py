"""Compares Teleportation, in which only a few peers are active in each step, with D-PSGD on all peers.

Takezawa and Stich, "Scalable Decentralized Learning with Teleportation", arXiv 2501.15259. A small ring
mixes much faster than a large one. So only a few models exist, which gossip on a small ring, and move to
other peers in every step to see their data. Writes teleportation.svg.
"""

import digits
import numpy
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

PEERS = 24


class Teleportation:
    """Model `m` is held by the peer `holders[m]`. The other peers are idle."""

    def __init__(self, gossip, active):
        self.gossip, self.holders = gossip, list(range(active))  # at first, all peers have the same model
        self.weights = gossamer.Topology("ring", active).matrices()[0]

    def move(self, step):
        """Hands the models over to random peers. Returns whether this peer is one of them."""
        generator = numpy.random.default_rng(step)  # all peers draw the same ranks
        holders = generator.permutation(self.gossip.world_size)[: len(self.holders)].tolist()
        self.combine(numpy.eye(len(holders)), holders)
        self.holders = holders
        self.gossip.exclude(rank for rank in range(self.gossip.world_size) if rank not in holders)
        return self.gossip.rank in holders

    def mix(self):
        self.combine(self.weights, self.holders)

    @torch.no_grad()
    def combine(self, weights, receivers):
        """Gives `receivers[m]` the sum of `weights[m, n]` times model `n`."""
        rank, parameters = self.gossip.rank, list(self.gossip.model.parameters())
        edges = [(self.holders[n], receivers[m], weights[m, n]) for m, n in zip(*weights.nonzero())]
        targets = [target for source, target, _ in edges if source == rank != target]
        sources = {source: weight for source, target, weight in edges if target == rank}
        x = parameters_to_vector(parameters)
        models = {rank: x, **self.gossip.exchange(x, targets, sources.keys() - {rank})}
        if sources:
            vector_to_parameters(sum(weight * models[j] for j, weight in sources.items()), parameters)


def train(active=None, steps=150):
    model = digits.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    settings = {"algorithm": "custom", "name": "Teleportation"} if active else {"algorithm": "d-psgd"}
    evaluation = {"evaluate": digits.evaluate, "evaluate_every": 15}
    with gossamer.join(model, optimizer, topology="ring", **settings, **evaluation) as gossip:
        shard, rule = digits.shard_of(gossip, alpha=0.1), Teleportation(gossip, active) if active else None
        for step in gossip.steps(steps):
            optimizer.zero_grad()
            if not rule or rule.move(step):
                digits.batch_loss(model, shard).backward()
            optimizer.step()  # without gradients, it only counts the step
            if rule:
                rule.mix()


if __name__ == "__main__":
    results = gossamer.Results.concat(
        gossamer.simulate(lambda active=active: train(active), PEERS) for active in (4, None)
    )
    print(results.runs[["algorithm", "accuracy", "bytes_sent", "consensus_distance"]])
    gossamer.plot.lines(results, "accuracy", ["step", "bytes_sent"], line="algorithm").savefig(
        "teleportation.svg"
    )
