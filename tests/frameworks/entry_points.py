"""One training script per entry point. Each runs under DDP or Gossamer, depending on `Job.gossip`."""

import contextlib
import dataclasses
import gc
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import launching
import lightning
import timm.optim
import torch
import torch.distributed as dist
import torch.utils.tensorboard
from accelerate import Accelerator, DataLoaderConfiguration
from architectures import Task, make_samples
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import TensorBoardLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from safetensors.torch import load_file, save_file
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, default_collate
from transformers import Adafactor, Trainer, TrainingArguments

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

torch.set_num_threads(1)
# Older releases of Trainer resume onto the device "cpu:0", which PyTorch rejects. That also happens with DDP.
torch.serialization.register_package(
    11, lambda _: None, lambda data, device: data if device == "cpu:0" else None
)

BATCH_SIZE = 4
TRAIN, VALIDATION = make_samples(48, seed=1), make_samples(24, seed=2)
OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.02, momentum=0.9, nesterov=True, weight_decay=0.01),
    "adamw": partial(torch.optim.AdamW, lr=0.01),
    "fused-adam": partial(torch.optim.Adam, lr=0.003, fused=True),
    "rmsprop": partial(torch.optim.RMSprop, lr=0.001),
    "adafactor": partial(Adafactor, lr=0.01, relative_step=False),
    "lamb": partial(timm.optim.Lamb, lr=0.01),
}


@dataclasses.dataclass
class Job:
    entry_point: str
    directory: Path
    gossip: dict | None  # None selects DDP
    architecture: str = "convnet"
    optimizer: str = "adamw"
    dtype: torch.dtype = torch.float32
    loss_scaling: bool = False  # otherwise, gradients are clipped
    accumulation: int = 1
    epochs: int = 1
    save: bool = False  # evaluate, log and save after each epoch
    resume: Path | None = None  # a checkpoint of the first epoch
    on_batch: Callable = lambda index, loss: loss
    options: dict = dataclasses.field(default_factory=dict)  # passed to the framework

    def checkpoint(self, epoch):
        paths = [path for path in self.directory.glob("checkpoint-*") if path.suffix != ".gossamer"]
        return sorted(paths, key=lambda path: int(path.stem.split("-")[1]))[epoch]


@dataclasses.dataclass
class Result:
    weights: dict
    losses: list
    samples: list
    validation_losses: list


def rank():
    return int(os.environ["RANK"])


def launch(function, peers=2):
    gc.freeze()  # a collection in a forked peer would otherwise copy the pages of all imported libraries
    return launching.launch(function, peers)


def run(job, peers=2):
    return launch(lambda: train(job), peers)


def train(job):
    """Runs one rank's part of the job."""
    torch.manual_seed(100 + rank())
    task = Task(job.architecture, job.on_batch).to(job.dtype)
    optimizer = OPTIMIZERS[job.optimizer](task.parameters())
    scaler = torch.amp.GradScaler("cpu", enabled=job.loss_scaling)
    validation_losses = ENTRY_POINTS[job.entry_point](job, task, optimizer, scaler)
    return Result(task.state_dict(), task.losses, task.samples, validation_losses)


@torch.no_grad()
def evaluate(task):
    loss = task.eval()(**default_collate(VALIDATION))["loss"].item()
    task.train()
    return loss


def validation_loss(weights):
    task = Task("convnet")
    task.load_state_dict(weights)
    return evaluate(task)


def load_weights(checkpoint):
    """Reads a checkpoint's model without Gossamer."""
    if checkpoint.is_dir():
        return load_file(checkpoint / "model.safetensors")
    weights = torch.load(checkpoint, weights_only=True)["state_dict"]
    return {name.removeprefix("task."): value for name, value in weights.items()}


def train_pytorch(job, task, optimizer, scaler):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    if job.gossip is None:
        model = handle = DistributedDataParallel(task)
    elif job.entry_point == "join":
        model, handle = task, gossamer.join(task, optimizer, out=None, **job.gossip)
    else:
        model = gossamer.GossipDataParallel(task, out=None, **job.gossip)
        handle = model.gossip
        handle.attach(optimizer)
    if job.resume:
        handle.resume(job.resume, read_only=True)
    sampler, validation_losses = DistributedSampler(TRAIN), []
    for epoch in range(bool(job.resume), job.epochs):
        sampler.set_epoch(epoch)
        for count, batch in enumerate(DataLoader(TRAIN, BATCH_SIZE, sampler=sampler), 1):
            with handle.no_sync() if count % job.accumulation else contextlib.nullcontext():
                scaler.scale(model(**batch)["loss"] / job.accumulation).backward()
            if count % job.accumulation == 0:
                if not job.loss_scaling:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        if job.save:
            with handle.averaged_model():
                validation_losses.append(evaluate(task))
                handle.save(job.directory / f"checkpoint-{epoch}")
                if rank() == 0:
                    save_file(task.state_dict(), job.directory / f"checkpoint-{epoch}/model.safetensors")
    if job.gossip is not None:
        handle.finish()
    return validation_losses


def train_accelerate(job, task, optimizer, scaler):
    create = Accelerator if job.gossip is None else partial(GossipAccelerator, gossip=job.gossip)
    accelerator = create(
        gradient_accumulation_steps=job.accumulation,
        dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0),
        project_dir=job.directory,
        log_with="tensorboard" if job.save else None,
        **{"cpu": True, **job.options},
    )
    if job.loss_scaling:
        accelerator.scaler = scaler  # Accelerate only creates one on GPUs
    accelerator.init_trackers("logs")
    model, optimizer, loader = accelerator.prepare(
        task, optimizer, DataLoader(TRAIN, BATCH_SIZE, shuffle=True)
    )
    if job.resume:
        accelerator.load_state(job.resume)
    validation_losses = []
    for epoch in range(bool(job.resume), job.epochs):
        loader.set_epoch(epoch)
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                if accelerator.sync_gradients and not job.loss_scaling:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
        if job.save:
            with contextlib.nullcontext() if job.gossip is None else accelerator.averaged_model():
                validation_losses.append(evaluate(task))
            accelerator.log({"validation_loss": validation_losses[-1]}, step=epoch)
            accelerator.save_state(job.directory / f"checkpoint-{epoch}")
    if job.gossip is not None:  # after DDP, the next job in this process reuses the process group
        accelerator.end_training()
    return validation_losses


def training_arguments(job):
    interval = "epoch" if job.save else "no"
    arguments = {
        "use_cpu": True,
        "disable_tqdm": True,
        "per_device_train_batch_size": BATCH_SIZE,
        "per_device_eval_batch_size": BATCH_SIZE,
        "gradient_accumulation_steps": job.accumulation,
        "num_train_epochs": job.epochs,
        "max_grad_norm": 0 if job.loss_scaling else 1.0,
        "eval_strategy": interval,
        "save_strategy": interval,
        "logging_strategy": interval,
        "report_to": "tensorboard" if job.save else "none",
    }
    return TrainingArguments(str(job.directory), **{**arguments, **job.options})


def train_transformers(job, task, optimizer, scaler):
    create = Trainer if job.gossip is None else partial(GossipTrainer, gossip=job.gossip)
    trainer = create(
        task,
        training_arguments(job),
        train_dataset=TRAIN,
        eval_dataset=VALIDATION,
        optimizers=(optimizer, None),
    )
    if job.loss_scaling:
        trainer.accelerator.scaler = scaler
    trainer.train(job.resume and str(job.resume))
    return [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]


class LightningTask(lightning.LightningModule):
    def __init__(self, task, optimizer):
        super().__init__()
        self.task, self.optimizer, self.validation_losses = task, optimizer, []

    def training_step(self, batch):
        return self.task(**batch)["loss"]

    def validation_step(self, batch):
        self.log("validation_loss", self.task(**batch)["loss"], sync_dist=True, batch_size=BATCH_SIZE)

    def on_validation_end(self):
        if not self.trainer.sanity_checking:
            self.validation_losses.append(self.trainer.callback_metrics["validation_loss"].item())

    def configure_optimizers(self):
        return self.optimizer


class LossScalingOnly(MixedPrecision):
    """Disables autocast, because most CPUs lack fast float16 kernels."""

    def autocast_context_manager(self):
        return contextlib.nullcontext()


def train_lightning(job, task, optimizer, scaler):
    saver = ModelCheckpoint(job.directory, "checkpoint-{epoch}", save_top_k=-1, auto_insert_metric_name=False)
    arguments = {
        "strategy": DDPStrategy() if job.gossip is None else GossipStrategy(**job.gossip),
        "accelerator": "cpu",
        "devices": int(os.environ["LOCAL_WORLD_SIZE"]),
        "max_epochs": job.epochs,
        "accumulate_grad_batches": job.accumulation,
        "gradient_clip_val": None if job.loss_scaling else 1.0,
        "plugins": [LossScalingOnly("16-mixed", "cpu", scaler)] if job.loss_scaling else [],
        "callbacks": [saver] if job.save else [],
        "logger": job.save and TensorBoardLogger(job.directory),
        "log_every_n_steps": 2,
        "limit_val_batches": None if job.save else 0,
        "default_root_dir": job.directory,
        "enable_checkpointing": job.save,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    module = LightningTask(task, optimizer)
    loaders = DataLoader(TRAIN, BATCH_SIZE), DataLoader(VALIDATION, BATCH_SIZE)
    lightning.Trainer(**{**arguments, **job.options}).fit(module, *loaders, ckpt_path=job.resume)
    return module.validation_losses


FRAMEWORKS = {"trainer": train_transformers, "accelerate": train_accelerate, "lightning": train_lightning}
ENTRY_POINTS = {"join": train_pytorch, "wrapper": train_pytorch, **FRAMEWORKS}
