"""Fine-tunes a pretrained ResNet-18 with Lightning, first with DDP and then with Gossamer.

    python examples/frameworks/resnet_lightning.py

The model learns to classify handwritten digits. Requires lightning and timm. Runs on the CPU.
"""

import argparse
import gzip
from functools import partial
from pathlib import Path

import lightning
import timm
import torch
from torch.nn.functional import cross_entropy, interpolate
from torch.utils.data import DataLoader, TensorDataset, random_split

import gossamer
from gossamer.integrations.lightning import GossipStrategy

DATA = Path(__file__).resolve().parents[1] / "data"


def read_idx(name, header_bytes):
    return torch.tensor(list(gzip.decompress((DATA / name).read_bytes())[header_bytes:]))


def load_digits():
    images = read_idx("digits-images.idx3.gz", 16).view(-1, 1, 8, 8) / 8 - 1
    digits = TensorDataset(interpolate(images, 32, mode="bilinear"), read_idx("digits-labels.idx1.gz", 8))
    return random_split(digits, [len(digits) - 360, 360], torch.Generator().manual_seed(0))


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = timm.create_model("resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10)

    def training_step(self, batch):
        images, labels = batch
        return cross_entropy(self.network(images), labels)

    def validation_step(self, batch):
        images, labels = batch
        logits = self.network(images)
        accuracy = (logits.argmax(1) == labels).float().mean()
        self.log_dict({"loss": cross_entropy(logits, labels), "accuracy": accuracy}, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=4e-3, fused=True)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(
            optimizer, self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fine_tune(model, strategy, args):
    """Runs on every peer. Returns the final validation metrics."""
    training, validation = load_digits()
    trainer = lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=args.peers,
        max_epochs=args.epochs,
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, DataLoader(training, 32, shuffle=True, drop_last=True), DataLoader(validation, 60))
    return trainer.callback_metrics


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=2)
    parser.add_argument("--algorithm", default="d-psgd")
    parser.add_argument("--epochs", type=int, default=1)
    args = parser.parse_args()

    torch.manual_seed(0)
    model = Classifier()  # peers are forked, so both runs start from these weights
    strategies = {"DDP": "ddp", args.algorithm: GossipStrategy(algorithm=args.algorithm, lr_scale="auto")}
    results = {
        name: gossamer.launch(partial(fine_tune, model, strategy, args), args.peers).values[0]
        for name, strategy in strategies.items()
    }
    print(f"\n{'validation':16}{'loss':>8}{'accuracy':>10}")
    for name, metrics in results.items():
        print(f"{name:16}{metrics['loss']:8.3f}{metrics['accuracy']:10.1%}")


if __name__ == "__main__":
    main()
