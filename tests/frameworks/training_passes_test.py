"""The frameworks know which passes are for training, and when DDP would broadcast the buffers."""

import lightning
import pytest
import torch
from accelerate import Accelerator
from entry_points import launch, rank
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy


class Router(nn.Linear):
    """Balances its two experts with a bias, which follows the tokens that all ranks have counted."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(2, 2)
        self.register_buffer("tokens", torch.zeros(2))
        self.register_buffer("balance", torch.zeros(2))

    def forward(self, x):
        if self.training:
            self.tokens += torch.bincount(x.argmax(1), minlength=2)
        return (super().forward(x) + self.balance).square().mean()

    def end_step(self):
        torch.distributed.all_reduce(self.tokens)
        self.balance += 0.01 * (self.tokens.mean() - self.tokens)
        self.tokens.zero_()
        if rank() == 0:  # a saliency map
            self.eval()(torch.full((1, 2), 100.0, requires_grad=True)).backward()
            self.train().zero_grad()


def tokens():
    return torch.eye(2)[rank()].repeat(4 + 4 * rank(), 1)


def with_accelerate(settings):
    accelerator = GossipAccelerator(cpu=True, gossip=settings) if settings else Accelerator(cpu=True)
    router = Router()
    model, optimizer = accelerator.prepare(router, torch.optim.SGD(router.parameters(), lr=0.1))
    for _ in range(3):
        optimizer.zero_grad()
        accelerator.backward(model(tokens()))
        optimizer.step()
        router.end_step()
    if settings:
        accelerator.gossip.finish()
    return router.state_dict()


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.router = Router()

    def training_step(self, batch):
        return self.router(batch)

    def on_train_batch_end(self, *_):
        self.router.end_step()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def with_lightning(settings):
    strategy, task = GossipStrategy(**settings) if settings else DDPStrategy(), Task()
    quiet = dict.fromkeys(
        ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False
    )
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=2, max_epochs=1, **quiet)
    trainer.fit(task, (tokens() for _ in range(3)))
    return task.router.state_dict()


@pytest.mark.parametrize("train", [with_accelerate, with_lightning])
def test_saliency_maps_and_token_counts_leave_ddps_weights(train):
    def run():
        expected = train(None)
        for settings in {"algorithm": "all-reduce"}, {"exact_steps": 5}:
            torch.testing.assert_close(train(settings), expected)

    launch(run, 2)
