"""Slurm's requeue signal in a Lightning job. A script takes the place of `scontrol`."""

import os
import signal
import time
from pathlib import Path

import lightning
import pytest
import torch
from launching import launch
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch.utils.data import DataLoader

from gossamer.integrations.lightning import GossipStrategy

STEPS, STEPS_PER_EPOCH = 12, 4


@pytest.fixture(autouse=True)
def slurm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("scontrol").write_text('#!/bin/sh\necho "$@" >> requests\n')
    Path("scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)


class Regression(lightning.LightningModule):
    """Each rank has a target of its own, so that the models and the optimizers of the peers differ."""

    def __init__(self, before_step):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8))
        self.before_step = before_step

    def training_step(self, batch):
        self.before_step(self)
        target = torch.arange(8.0).roll(3 * self.global_rank + self.global_step)
        return (self.weight - target).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.1)


def fit(directory, checkpoints, signal_at=None, number=signal.SIGUSR1, ranks="01", delay_s=0, **settings):
    """Returns the exit code or the final weights, and the steps that this process has taken."""
    rank, steps = os.environ["RANK"], []
    os.environ.update(SLURM_JOB_ID="7", SLURM_NTASKS="2", SLURM_PROCID=rank, SLURM_LOCALID=rank)
    os.environ.update(SLURM_NODEID="0", SLURM_NTASKS_PER_NODE="2")

    def before_step(module):
        steps.append(module.global_step)
        if module.global_step == signal_at and rank in ranks:
            signal.raise_signal(number)
        if module.global_step == signal_at and rank == "1":
            time.sleep(delay_s)

    module = Regression(before_step)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=GossipStrategy(cluster_environment=SLURMEnvironment(), algorithm="choco-sgd", **settings),
        max_steps=STEPS,
        default_root_dir=directory,
        enable_checkpointing=checkpoints,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    try:
        trainer.fit(module, DataLoader(torch.zeros(2 * STEPS_PER_EPOCH)))
    except SystemExit as stop:
        return stop.code, steps
    return module.weight.tolist(), steps


@pytest.mark.long_except("True-01")
@pytest.mark.parametrize("ranks", ["01", "1"])
@pytest.mark.parametrize("checkpoints", [True, False])
def test_requeued_job_equals_an_uninterrupted_one(checkpoints, ranks):
    stopped = launch(fit, 2, "job", checkpoints, signal_at=1, ranks=ranks)
    assert [code for code, _ in stopped] == [130, 130]
    assert Path("requests").read_text() == "requeue 7\n"
    assert Path("job/hpc_ckpt_1.ckpt").exists()

    resumed, expected = launch(fit, 2, "job", checkpoints), launch(fit, 2, "reference", checkpoints)
    for (_, before), (weights, after), (reference, steps) in zip(stopped, resumed, expected, strict=True):
        assert (weights, before + after) == (reference, steps)


@pytest.mark.long
@pytest.mark.parametrize("checkpoints", [True, False])
def test_job_is_requeued_if_the_peers_cannot_stop_together(checkpoints):
    launch(fit, 2, "job", checkpoints, signal_at=5, delay_s=5, timeouts={"stop": "2 s"})
    assert Path("requests").read_text() == "requeue 7\n"
    for _, steps in launch(fit, 2, "job", checkpoints):
        assert steps[0] >= 5


@pytest.mark.long
@pytest.mark.parametrize("checkpoints", [True, False])
def test_signal_in_the_last_step_requeues_the_job(checkpoints):
    finished = launch(fit, 2, "job", checkpoints, signal_at=STEPS - 1)
    assert Path("requests").read_text() == "requeue 7\n"
    assert torch.load("job/hpc_ckpt_1.ckpt")["state_dict"]["weight"].tolist() == finished[0][0]


@pytest.mark.long
@pytest.mark.parametrize(("checkpoints", "code"), [(True, 130), (False, 143)])
def test_other_signal_does_not_requeue(checkpoints, code):
    stopped = launch(fit, 2, "job", checkpoints, signal_at=1, number=signal.SIGTERM, ranks="1")
    assert [each for each, _ in stopped] == [code, code]
    assert not Path("requests").exists()
    assert len(list(Path("job").glob("model-*-step-*.safetensors"))) == (0 if checkpoints else 2)
