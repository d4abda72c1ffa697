"""Every front end, membership and division gives a job the samples, steps and learning rates of DDP.

The reference is the same front end without Gossamer.
"""

import collections
import contextlib
import itertools
import json
import math
import os
import warnings
from pathlib import Path

import lightning
import pytest
import torch
from accelerate import Accelerator
from entry_points import launch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from pairwise import each_value, pairwise
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler
from transformers import Trainer, TrainingArguments

import gossamer
from gossamer._runtime.launch import reserve_port
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

PEERS, BATCH, EPOCHS, STOP_AT = 3, 2, 2, 9
# For 7 batches per step. The counts add up to 20 and to 22 instead of 21, so the job has to keep pace.
UNEQUAL = [[0, [9, 7, 4]], [10, [4, 8, 10]]]

Case = collections.namedtuple("Case", "front_end membership shares accumulation stops length")
FACTORS = Case(
    front_end=["epochs", "sampler", "trainer", "accelerate", "accelerate-epochs", "lightning"],
    membership=["fixed", "sites", "elastic"],
    shares=["equal", "unequal"],
    accumulation=[1, 7],
    stops=[False, True],
    length=["whole", "ragged"],
)


def is_possible(case):
    if case.shares == "unequal" and (case.accumulation == 1 or case.front_end == "lightning"):
        return False
    if case.front_end in ("epochs", "sampler"):  # a plain script does not notice the sites
        return case.membership != "sites"
    # Accelerate's own loop has no checkpoints between steps.
    return not (case.front_end == "accelerate" and case.membership == "fixed" and case.stops)


def count_samples(case):
    """A ragged epoch ends with a short step, whose last batches DDP has to pad."""
    whole = 6 * case.accumulation * BATCH * PEERS
    return whole if case.length == "whole" else whole + (case.accumulation // 2) * BATCH * PEERS + 1


def count_steps(case):
    return EPOCHS * math.ceil(count_samples(case) / (case.accumulation * BATCH * PEERS))


class Model(lightning.LightningModule):
    """Appends the step, the learning rate and the samples of each batch to its rank's file."""

    def __init__(self, case, rank, stop_at):
        torch.manual_seed(0)
        super().__init__()
        self.linear = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.parameters(), 0.01)
        self.data = [{"index": torch.tensor(index)} for index in range(count_samples(case))]
        self.case, self.process, self.stop_at = case, rank, stop_at
        self.get_gossip = lambda: None
        self.updates = 0
        self.optimizer.register_step_post_hook(lambda *_: setattr(self, "updates", self.updates + 1))

    def forward(self, index):
        gossip = self.get_gossip()
        step = gossip.step if gossip else self.updates
        with open(f"batches-{self.process}", "a") as file:
            print(json.dumps([step, self.optimizer.param_groups[0]["lr"], index.tolist()]), file=file)
        if step + 1 == self.stop_at:
            gossip.request_stop()
        return {"loss": self.linear(index[:, None].sin()).square().mean()}

    def schedule(self, total):
        return LambdaLR(self.optimizer, lambda step: 1 - step / total)

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return [self.optimizer], [{"scheduler": self.schedule(count_steps(self.case)), "interval": "step"}]


def take_step(model, optimizer, scheduler, batches):
    optimizer.zero_grad()
    for batch in batches:
        model(**batch)["loss"].backward()
    optimizer.step()
    scheduler.step()


def train_with_ddp(case, model):
    torch.distributed.init_process_group("gloo")
    wrapper, scheduler = DistributedDataParallel(model), model.schedule(count_steps(case))
    sampler = DistributedSampler(model.data)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        batches = iter(DataLoader(model.data, BATCH, sampler=sampler))
        while step := list(itertools.islice(batches, case.accumulation)):
            take_step(wrapper, model.optimizer, scheduler, step)


def train_plainly(case, model, settings):
    if settings is None:
        return train_with_ddp(case, model)
    optimizer, scheduler, nominal = model.optimizer, model.schedule(count_steps(case)), case.accumulation
    with gossamer.join(
        model, optimizer, gradient_accumulation_steps=nominal, out="out", **settings
    ) as gossip:
        model.get_gossip = lambda: gossip
        gossip.register_state(scheduler=scheduler)
        if case.front_end == "epochs":
            loader = DataLoader(model.data, BATCH, sampler=DistributedSampler(model.data, PEERS, gossip.rank))
            for _, steps in gossip.epochs(loader, EPOCHS, batches_per_step=nominal):
                for batches in steps:
                    take_step(model, optimizer, scheduler, batches)
        else:
            loader = DataLoader(model.data, batch_sampler=gossamer.DealtSampler(gossip, model.data, BATCH))
            batches = itertools.chain.from_iterable(itertools.repeat(loader))
            for _ in gossip.steps(EPOCHS * math.ceil(len(loader) / nominal)):
                take_step(model, optimizer, scheduler, itertools.islice(batches, gossip.micro_batches))


def train_with_trainer(case, model, settings):
    """The Trainer derives the number of steps and its schedule from the loader."""
    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=case.accumulation,
        warmup_steps=0.2,
        save_strategy="steps" if settings is not None and case.membership == "fixed" else "no",
    )
    options = {"train_dataset": model.data, "optimizers": (model.optimizer, None)}
    if settings is None:
        trainer = Trainer(model, arguments, **options)
    else:
        trainer = GossipTrainer(model, arguments, **options, gossip=settings)
        model.get_gossip = lambda: trainer.gossip
    trainer.train()
    assert trainer.state.epoch == EPOCHS


def train_with_accelerate(case, model, settings):
    """As usual with Accelerate, the schedule is sized by the loader that has not been prepared."""
    options = {"cpu": True, "gradient_accumulation_steps": case.accumulation}
    if settings is None:
        accelerator = Accelerator(**options)
    else:
        if case.front_end == "accelerate-epochs":
            settings = {"checkpoint_dir": "checkpoints", **settings}
        accelerator = GossipAccelerator(**options, gossip=settings)
        model.get_gossip = lambda: accelerator.gossip
    loader = DataLoader(model.data, BATCH, shuffle=True)
    scheduler = model.schedule(2 * EPOCHS * math.ceil(len(loader) / case.accumulation))
    model, optimizer, loader, scheduler = accelerator.prepare(model, model.optimizer, loader, scheduler)
    classes = type(loader), loader.__class__

    def train_on(batches):
        for batch in batches:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()

    if settings is not None and case.front_end == "accelerate-epochs":
        for _, batches in accelerator.gossip.epochs(loader, EPOCHS):
            train_on(batches)
    elif settings is not None and case.membership != "fixed":
        batches = itertools.chain.from_iterable(itertools.repeat(accelerator.prepare_training_data(loader)))
        for _ in accelerator.gossip.steps(EPOCHS * math.ceil(len(loader) / case.accumulation)):
            train_on(itertools.islice(batches, accelerator.gossip.micro_batches))
    else:
        for _ in range(EPOCHS):
            train_on(loader)
    assert (type(loader), loader.__class__) == classes
    accelerator.end_training()


def train_with_lightning(case, model, settings):
    strategy = DDPStrategy() if settings is None else GossipStrategy(**settings)
    model.get_gossip = lambda: getattr(strategy, "gossip", None)
    saves = settings is not None and case.membership == "fixed"
    trainer = lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_steps=count_steps(case),
        accumulate_grad_batches=case.accumulation,
        callbacks=[ModelCheckpoint("checkpoints")] if saves else [],
        enable_checkpointing=saves,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(model.data, BATCH, shuffle=True))


SCRIPTS = {
    "epochs": train_plainly,
    "sampler": train_plainly,
    "trainer": train_with_trainer,
    "accelerate": train_with_accelerate,
    "accelerate-epochs": train_with_accelerate,
    "lightning": train_with_lightning,
}


def run_process(case, settings, stop_at):
    """Returns the exit code, and the warnings about data and schedules."""
    rank = int(os.environ["RANK"])
    with contextlib.ExitStack() as scope:
        if settings is not None and case.membership != "fixed" and SCRIPTS[case.front_end] != train_plainly:
            port = scope.enter_context(reserve_port()).getsockname()[1]  # as with `torchrun --standalone`
            os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
            os.environ["MASTER_PORT"] = str(port)
            settings = {**settings, "checkpoint_dir": "checkpoints"}
        caught = scope.enter_context(warnings.catch_warnings(record=True))
        warnings.simplefilter("always")
        code = 0
        try:
            SCRIPTS[case.front_end](case, Model(case, rank, stop_at), settings)
        except SystemExit as stop:
            code = stop.code
    messages = [str(item.message) for item in caught]
    return code, [text for text in messages if "each sample once" in text or "prepared scheduler" in text]


def run_job(case, directory, settings, stops):
    """Returns each rank's batches by step, and the learning rates of each step."""
    directory.mkdir()
    os.chdir(directory)
    if stops:
        assert launch(lambda: run_process(case, settings, STOP_AT), PEERS) == [(130, [])] * PEERS
    assert launch(lambda: run_process(case, settings, None), PEERS) == [(0, [])] * PEERS
    batches, rates = [collections.defaultdict(list) for _ in range(PEERS)], collections.defaultdict(set)
    for rank in range(PEERS):
        for step, rate, batch in map(json.loads, Path(f"batches-{rank}").read_text().splitlines()):
            batches[rank][step].append(batch)
            rates[step].add(rate)
    return batches, rates


def samples_in(batches, steps):
    return sorted(
        index for of_rank in batches for step in steps for batch in of_rank[step] for index in batch
    )


def generate_cases():
    """CI runs a few cases that have each value, and `long` every pair of values."""
    cases = pairwise(FACTORS, is_possible)
    sample = each_value(cases)
    for index, case in enumerate(cases):
        yield pytest.param(
            case, marks=[] if index in sample else [pytest.mark.long], id="-".join(map(str, case))
        )


@pytest.mark.full
@pytest.mark.parametrize("case", list(generate_cases()))
def test_samples_steps_and_learning_rates_are_those_of_ddp(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"exact_steps": 2}
    if case.membership == "elastic":
        settings["membership"] = {"mode": "elastic", "min_peers": PEERS}
    if case.shares == "unequal":
        settings["balance"] = UNEQUAL
    expected, expected_rates = run_job(case, tmp_path / "ddp", None, stops=False)
    batches, rates = run_job(case, tmp_path / "gossamer", settings, case.stops)

    steps = range(count_steps(case))
    assert all(list(of_rank) == list(steps) for of_rank in batches + expected)
    assert rates == expected_rates
    if case.shares == "equal":
        assert batches == expected
        return
    assert [len(of_rank[0]) for of_rank in batches] == UNEQUAL[0][1]
    per_epoch = len(steps) // EPOCHS
    for first in steps[::per_epoch]:
        assert samples_in(batches, range(first, first + per_epoch)) == list(range(count_samples(case)))
        for last in range(first + 1, first + per_epoch):  # the job follows DDP's order, within one step
            used = set(samples_in(batches, range(first, last)))
            before, after = (set(samples_in(expected, range(first, end))) for end in (last - 1, last))
            assert before <= used <= after
