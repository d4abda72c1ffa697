"""Compares A2CiD2, written in Python, with the built-in AD-PSGD and D-PSGD when one peer is ten times slower.

Nabli, Belilovsky and Oyallon, "A2CiD2: Accelerating Asynchronous Communication in Decentralized Deep
Learning", arXiv 2306.08289. Writes a2cid2.svg.
"""

import math
import random
from functools import partial

import digits
import networkx
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

PEERS, STEP_SECONDS = 16, 0.01
EDGE_RATE = 0.25 / STEP_SECONDS  # an exchange takes two steps, and uses one of the two edges
NETWORK = {"compute": f"{STEP_SECONDS} s", "latency": "1 ms", "stragglers": [{"peer": 3, "factor": 10}]}


class A2CiD2:
    """Averages pairs of neighbours, with a momentum that speeds up consensus. The ring must be even."""

    def __init__(self, gossip):
        self.gossip, self.time, self.is_waiting = gossip, gossip.time(), False
        # The paper's second variable minus the weights. A gradient step moves both, so it leaves this alone.
        self.gap = torch.zeros_like(parameters_to_vector(gossip.model.parameters()))
        ring = networkx.cycle_graph(gossip.world_size)
        laplacian = EDGE_RATE * torch.tensor(networkx.to_numpy_array(ring))
        laplacian = laplacian.sum(1).diag() - laplacian
        inverse = laplacian.pinverse()
        chi1 = 1 / torch.linalg.eigvalsh(laplacian)[1].item()
        chi2 = max(inverse[i, i] + inverse[j, j] - 2 * inverse[i, j] for i, j in ring.edges).item() / 2
        self.eta, self.alpha = 1 / (2 * math.sqrt(chi1 * chi2)), math.sqrt(chi1 / chi2) / 2

    @torch.no_grad()
    def mix(self, may_ask=True):
        """Even ranks ask one neighbour at a time, and odd ranks answer. Nobody waits."""
        gossip, x = self.gossip, parameters_to_vector(self.gossip.model.parameters())
        asks = gossip.rank % 2 == 0

        # The two variables approach each other continuously.
        previous, self.time = self.time, gossip.time()
        closed = self.gap * -math.expm1(-2 * self.eta * (self.time - previous))
        x += closed / 2
        self.gap -= closed

        for sender, value in gossip.receive(like=x):
            if asks:
                difference, self.is_waiting = value, False
            else:
                difference = x - value
                gossip.send(-difference, to=sender)  # opposite updates preserve the mean of the models
            x -= difference / 2
            self.gap -= (self.alpha - 1 / 2) * difference

        if asks and may_ask and not self.is_waiting:
            gossip.send(x, to=random.choice(list(gossip.neighbours(0).send_to)))
            self.is_waiting = True
        vector_to_parameters(x, gossip.model.parameters())

    def settle(self):
        """Completes the exchanges that have begun: first the questions arrive, and then the answers."""
        for _ in range(2):
            self.gossip.barrier()
            self.mix(may_ask=False)


def train(algorithm, steps=200):
    model = digits.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    is_custom = algorithm == "A2CiD2"
    settings = {"algorithm": algorithm.lower()}
    if is_custom:
        settings = {"algorithm": "custom", "name": algorithm, "synchronization": "async"}
    evaluation = {"evaluate": digits.evaluate, "evaluate_every": 20}
    with gossamer.join(model, optimizer, topology="ring", **settings, **evaluation) as gossip:
        shard, rule = digits.shard_of(gossip, alpha=0.3), A2CiD2(gossip) if is_custom else None
        for _ in gossip.steps(steps):
            optimizer.zero_grad()
            digits.batch_loss(model, shard).backward()
            optimizer.step()
            if rule:
                rule.mix()
        if rule:
            rule.settle()


if __name__ == "__main__":
    results = gossamer.Results.concat(
        gossamer.simulate(partial(train, algorithm), PEERS, network=NETWORK)
        for algorithm in ("A2CiD2", "AD-PSGD", "D-PSGD")
    )
    print(results.runs[["algorithm", "accuracy", "seconds", "bytes_sent", "consensus_distance"]])
    gossamer.plot.lines(results, "accuracy", "seconds", line="algorithm").savefig("a2cid2.svg")
