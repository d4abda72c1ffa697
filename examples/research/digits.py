"""The task of the examples in this directory: a small classifier of 8x8 images of digits."""

import gzip
from pathlib import Path

import torch
from torch import nn

import gossamer

TRAINING_SIZE, BATCH_SIZE = 1400, 16


def read(name, offset):
    with gzip.open(Path(__file__).parents[1] / "data" / f"digits-{name}.gz") as file:
        return torch.frombuffer(bytearray(file.read()), dtype=torch.uint8, offset=offset)


IMAGES, LABELS = read("images.idx3", 16).view(-1, 64).float(), read("labels.idx1", 8).long()
IMAGES /= IMAGES.max()


def make_model():
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


TASK = gossamer.Task(
    make_model,
    nn.functional.cross_entropy,
    train=(IMAGES[:TRAINING_SIZE], LABELS[:TRAINING_SIZE]),
    test=(IMAGES[TRAINING_SIZE:], LABELS[TRAINING_SIZE:]),
)


def shard_of(gossip, alpha):
    """Returns the indices of a peer's images. The smaller `alpha` is, the fewer classes they have."""
    labels = LABELS[:TRAINING_SIZE]
    shards = gossamer.partition(
        range(TRAINING_SIZE), gossip.world_size, "dirichlet", labels=labels, alpha=alpha
    )
    return torch.as_tensor(shards[gossip.rank].indices)


def batch_loss(model, shard):
    batch = shard[torch.randint(len(shard), (BATCH_SIZE,))]
    return nn.functional.cross_entropy(model(IMAGES[batch]), LABELS[batch])


def evaluate(model):
    predictions = model(IMAGES[TRAINING_SIZE:]).argmax(1)
    return {"accuracy": (predictions == LABELS[TRAINING_SIZE:]).float().mean()}
