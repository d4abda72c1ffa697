"""Peers learn whose data resembles their own, and average only with those.

After Zec et al., "Decentralized Adaptive Clustering of Deep Nets is Beneficial for Client Collaboration",
arXiv 2206.08839. Every second peer calls the digits by other names, so no single model suits all. Writes
learned_graph.svg.
"""

import digits
import torch

import gossamer

PEERS = 12


def learned_graph(peer, x, picks=2, sharpness=4.0):
    losses = x.new_zeros(
        peer.world_size
    )  # of the others' models on this peer's data; 0 makes it try them all
    is_self = torch.arange(peer.world_size) == peer.rank
    for _ in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        chances = torch.softmax(-sharpness * losses.masked_fill(is_self, torch.inf), dim=0)
        ranks = torch.multinomial(chances, picks)
        theirs = peer.fetch(x, ranks=ranks)
        losses = losses.scatter(0, ranks, peer.loss(theirs))
        x = (x + theirs.sum(0)) / (1 + picks)
        peer.report(x)
    return chances


def divide(images, labels):
    return [(images[rank::PEERS], (labels[rank::PEERS] + rank % 2) % 10) for rank in range(PEERS)]


if __name__ == "__main__":
    size = digits.TRAINING_SIZE
    train = divide(digits.IMAGES[:size], digits.LABELS[:size])
    test = divide(digits.IMAGES[size:], digits.LABELS[size:])
    task = gossamer.Task(digits.make_model, torch.nn.functional.cross_entropy, train, test)
    trainer = {"steps": 200, "batch_size": 16, "optimizer": {"learning_rate": 0.3}}
    results = gossamer.Results.concat(
        gossamer.simulate(task, algorithm=algorithm, topology="ring", trainer=trainer)
        for algorithm in (learned_graph, "d-psgd")
    )
    print("peer 0 picks each peer with the probability", results.values[0].numpy().round(2))
    print(results.curves.query("final")[["algorithm", "local_accuracy", "local_accuracy_min"]])
    gossamer.plot.lines(results, "local_accuracy", "step").savefig("learned_graph.svg")
