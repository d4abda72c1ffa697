"""The ways in which a Lightning script clips its gradients."""

import lightning
import pytest
import torch
from entry_points import launch
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader

import gossamer
from gossamer.integrations.lightning import GossipStrategy


class Model(lightning.LightningModule):
    def __init__(self, clips):
        super().__init__()
        self.layer, self.clips = torch.nn.Linear(4, 1), clips

    def training_step(self, batch):
        return (self.layer(batch) - 3 * self.global_rank).square().mean()

    def on_before_optimizer_step(self, optimizer):
        if self.clips:
            clip_grad_norm_(self.parameters(), 0.1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(clips=False, **options):
    torch.manual_seed(0)
    model = Model(clips)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        max_epochs=1,
        strategy=GossipStrategy(exact_steps=2),
        barebones=True,
        **options,
    )
    trainer.fit(model, DataLoader(torch.randn(64, 4), 4))
    return model.state_dict()


def test_pytorchs_function_equals_the_trainers_option():
    expected = launch(lambda: fit(gradient_clip_val=0.1))
    torch.testing.assert_close(launch(lambda: fit(clips=True)), expected, rtol=0, atol=0)


def test_refuses_clipping_by_value():
    with pytest.raises(gossamer.Error, match="clipping by value"):
        launch(lambda: fit(gradient_clip_val=0.1, gradient_clip_algorithm="value"))
