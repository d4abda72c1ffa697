"""Elastic runs in which each member is a separate Trainer, Accelerate or Lightning job."""

import json
import multiprocessing
import os
import signal
import warnings
from pathlib import Path

import lightning
import pytest
import torch
from torch.utils.data import DataLoader
from transformers import TrainingArguments

import gossamer
from gossamer._launch import reserve_port
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

STEPS, EVALUATE_EVERY, BATCH_SIZE = 40, 10, 8
SETTINGS = {"membership": {"mode": "elastic", "min_peers": 2}, "checkpoint_dir": "checkpoints"}
SAMPLES = [{"labels": torch.tensor([index / 100])} for index in range(7 * BATCH_SIZE)]


class Model(lightning.LightningModule):
    """Logs every forward pass, and raises the signal that `faults` has for the step."""

    def __init__(self, faults):
        super().__init__()
        self.linear, self.faults = torch.nn.Linear(1, 1), faults
        self.optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 - step / STEPS)
        self.owner = None  # has the `gossip` attribute

    def forward(self, labels):
        step = self.owner.gossip.step
        record = {"step": step, "weight": self.linear.weight.item()}
        if self.training:
            if step in self.faults:
                signal.raise_signal(self.faults[step])
            elif step - 1 in self.faults:
                # A stopping peer trains until its checkpoint is on disk, which can outlast this short run.
                self.owner.gossip.wait_for_checkpoint()
            record = {"step": step, "lr": self.optimizer.param_groups[0]["lr"], "batch": str(labels)}
        with open("log.jsonl", "a") as log:
            log.write(json.dumps(record) + "\n")
        return {"loss": (self.linear(labels) - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    validation_step = training_step

    def configure_optimizers(self):
        return [self.optimizer], [{"scheduler": self.scheduler, "interval": "step"}]


def with_trainer(model, **options):
    options = {"max_steps": STEPS, "save_strategy": "no", **options}
    arguments = TrainingArguments(
        "out", use_cpu=True, eval_strategy="steps", eval_steps=EVALUATE_EVERY, disable_tqdm=True, **options
    )
    model.owner = GossipTrainer(
        model,
        arguments,
        train_dataset=SAMPLES,
        eval_dataset=SAMPLES[:1],
        optimizers=(model.optimizer, model.scheduler),
        gossip=SETTINGS,
    )
    model.owner.train()


def with_lightning(model, shuffle=True, **options):
    model.owner = GossipStrategy(**SETTINGS)
    options = {"max_steps": STEPS, "enable_checkpointing": False, **options}
    lightning.Trainer(
        strategy=model.owner,
        accelerator="cpu",
        check_val_every_n_epoch=None,
        val_check_interval=EVALUATE_EVERY,
        num_sanity_val_steps=0,
        logger=False,
        enable_progress_bar=False,
        **options,
    ).fit(model, DataLoader(SAMPLES, BATCH_SIZE, shuffle=shuffle), DataLoader(SAMPLES[:1]))


def with_accelerate(model):
    model.owner = accelerator = GossipAccelerator(cpu=True, gossip=SETTINGS)
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, model.optimizer, model.scheduler, DataLoader(SAMPLES, BATCH_SIZE, shuffle=True)
    )
    while accelerator.gossip.step < STEPS:
        accelerator.backward(model.train()(**next(iter(loader)))["loss"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if accelerator.gossip.step % EVALUATE_EVERY == 0:
            with accelerator.averaged_model():
                model.eval()(**SAMPLES[0])
    accelerator.end_training()


def run_member(train, faults, **options):
    """Trains in the environment that `torchrun --standalone` provides."""
    with reserve_port() as store:
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
        os.environ["MASTER_PORT"] = str(store.getsockname()[1])
        torch.manual_seed(0)
        train(Model(faults), **options)


@pytest.mark.parametrize("train", [with_trainer, with_accelerate, with_lightning])
def test_survives_crash_and_preemption(train, tmp_path, monkeypatch):
    def supervise(faults_by_rank):
        codes = []
        for faults in faults_by_rank[int(os.environ["RANK"])]:
            process = multiprocessing.get_context("fork").Process(target=run_member, args=[train, faults])
            process.start()
            process.join()
            codes.append(process.exitcode)
        return codes

    monkeypatch.chdir(tmp_path)
    crash, preemption = {12: signal.SIGKILL}, {23: signal.SIGTERM}
    assert gossamer.launch(supervise, 2, [[preemption], [crash, preemption]]) == [
        [130],
        [-signal.SIGKILL, 130],
    ]
    assert gossamer.launch(supervise, 2, [[{}], [{}]]) == [[0], [0]]

    records = [json.loads(line) for line in Path("log.jsonl").read_text().splitlines()]
    steps = [record for record in records if "lr" in record]
    assert {record["step"] for record in steps} == set(range(STEPS))
    assert sum(record["step"] == 22 for record in steps) == 2
    assert all(record["lr"] == 0.1 * (1 - record["step"] / STEPS) for record in steps)
    assert len({record["batch"] for record in steps}) == len(steps)
    for step in 10, 20, STEPS:
        first, second = [r["weight"] for r in records if "weight" in r and r["step"] == step][-2:]
        assert first == second


@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_requires_max_steps(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(gossamer.Error, match=r"ConfigError: .*use max_steps"):
        gossamer.launch(run_member, 2, train, {}, max_steps=-1)


@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_resuming_at_max_steps_does_not_train(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "3 steps"})
    for _ in range(2):
        gossamer.launch(run_member, 2, train, {}, max_steps=3)
        assert Path("log.jsonl").read_text().count('"lr"') == 2 * 3


@pytest.mark.parametrize(
    ("train", "sequential"),
    [
        (with_trainer, {"train_sampling_strategy": "sequential"}),
        (with_lightning, {"shuffle": False, "use_distributed_sampler": False}),
    ],
)
def test_warns_about_fixed_data_order(train, sequential, tmp_path, monkeypatch):
    def warns(options):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run_member(train, {}, max_steps=1, **options)
        return any("fixed order" in str(warning.message) for warning in caught)

    monkeypatch.chdir(tmp_path)
    assert gossamer.launch(warns, 2, sequential) == [True, False]
    assert gossamer.launch(warns, 2, {}) == [False, False]
