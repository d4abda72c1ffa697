"""Every framework applies the update rule of fragments."""

from dataclasses import replace

import pytest
import torch
from entry_points import ENTRY_POINTS, FRAMEWORKS, OPTIMIZERS, Job, launch, rank
from torch import nn

SETTINGS = {"exact_steps": 1, "synchronization": {"fragments": 4}}
EPOCHS = 8  # of six steps each; the momentum is split from step 33 on


class Quadratic(nn.Module):
    """Ignores its batch, because each framework has its own order. Its gradients are too small to clip."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(32, 32))
        self.target = torch.randn(32, 32, generator=torch.Generator().manual_seed(rank()))

    def forward(self, labels=None, tokens=None, **batch):
        return {"loss": (self.weight - self.target).square().mean()}


def train(job):
    def run():
        task = Quadratic()
        task.accepts_loss_kwargs = False
        optimizer = OPTIMIZERS["sgd"](task.parameters(), lr=1)
        ENTRY_POINTS[job.entry_point](job, task, optimizer, torch.amp.GradScaler("cpu", enabled=False))
        assert optimizer.param_groups[0]["momentum"] == 0.9
        return task.weight.detach()

    return launch(run)[0]


@pytest.mark.long_except("trainer")
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_framework_equals_a_plain_loop(tmp_path, entry_point):
    plain = Job("join", tmp_path, SETTINGS, epochs=EPOCHS)
    options = {"lr_scheduler_type": "constant"} if entry_point == "trainer" else {}
    expected = train(plain)
    assert (train(replace(plain, gossip={"exact_steps": 1})) - expected).abs().max() > 1e-3
    torch.testing.assert_close(train(replace(plain, entry_point=entry_point, options=options)), expected)
