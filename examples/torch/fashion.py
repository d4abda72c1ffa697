#!/usr/bin/env python3
"""Trains a small CNN on Fashion-MNIST, with the 60,000 training images sharded over the peers.

    gossamer run --peers 4 -- python fashion.py [DIRECTORY]

DIRECTORY contains the data set's four files. The default is that of the Debian package dataset-fashion-mnist.
"""

import argparse
import gzip
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossamer


def load_dataset(directory, split):
    """Loads images and labels from IDX files, whose headers are 16 and 8 bytes long."""
    images, labels = (
        torch.frombuffer(
            bytearray(gzip.open(directory / f"{split}-{name}-ubyte.gz").read()), dtype=torch.uint8
        )
        for name in ("images-idx3", "labels-idx1")
    )
    return TensorDataset(images[16:].view(-1, 1, 28, 28) / 255, labels[8:].long())


def layer(inputs, outputs):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", nargs="?", type=Path, default="/usr/share/datasets/fashion-mnist")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--device", default="cpu", choices=["cpu", "cuda"])
    options = parser.parse_args()
    device = gossamer.local_device(options.device)
    try:
        training, test = load_dataset(options.directory, "train"), load_dataset(options.directory, "t10k")
    except FileNotFoundError as error:
        sys.exit(f"{error.filename} is missing: `apt install dataset-fashion-mnist` installs it")

    model = nn.Sequential(layer(1, 16), layer(16, 32), nn.Flatten(), nn.Linear(32 * 7 * 7, 10))
    model.to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

    @torch.no_grad()
    def evaluate():
        model.eval()
        images, labels = (tensor.to(device) for tensor in test.tensors)
        logits = torch.cat([model(batch) for batch in images.split(500)])
        model.train()
        return nn.functional.cross_entropy(logits, labels), (logits.argmax(1) == labels).float().mean()

    gossip = gossamer.join(model, optimizer, evaluate=evaluate)
    sampler = DistributedSampler(training, gossip.world_size, gossip.rank)
    loader = DataLoader(training, batch_size=64, sampler=sampler)
    for epoch, batches in gossip.epochs(loader, options.epochs):
        for images, labels in batches:
            loss = nn.functional.cross_entropy(model(images.to(device)), labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            gossip.log(loss=loss)
        with gossip.averaged_model():  # also averages the BatchNorm statistics
            if gossip.rank == 0:
                print(f"epoch {epoch + 1}: accuracy {100 * evaluate()[1]:.1f} %")
    gossip.finish()


if __name__ == "__main__":
    main()
