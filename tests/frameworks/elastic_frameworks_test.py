"""Elastic runs in which each member is a separate Trainer, Accelerate or Lightning job."""

import itertools
import json
import multiprocessing
import os
import random
import signal
import time
import types
import warnings
from pathlib import Path

import lightning
import psutil
import pytest
import torch
from accelerate.data_loader import BatchSamplerShard
from launching import launch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
)
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossamer
from gossamer._runtime.launch import reserve_port
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

STEPS, EVALUATE_EVERY, BATCH_SIZE = 40, 10, 8
SETTINGS = {
    "exact_steps": 0,
    "membership": {"mode": "elastic", "min_peers": 2},
    "checkpoint_dir": "checkpoints",
}
SAMPLES = [{"labels": torch.tensor([index / 100])} for index in range(7 * BATCH_SIZE)]
UNPADDED = [{"labels": torch.tensor([index / 100])} for index in range(8 * BATCH_SIZE)]  # for two members


class Model(lightning.LightningModule):
    """Logs every forward pass, and raises the signal that `faults` has for the step."""

    def __init__(self, faults):
        super().__init__()
        self.linear, self.faults = torch.nn.Linear(1, 1), faults
        self.optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 - step / STEPS)
        self.owner = None  # has the `gossip` attribute

    def without_schedule(self):
        """Returns a new optimizer, for a script that would have to prepare the scheduler of the first."""
        self.optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
        return self.optimizer

    def forward(self, labels):
        step = self.owner.gossip.step
        record = {"step": step, "weight": self.linear.weight.item()}
        if self.training:
            if step in self.faults:
                signal.raise_signal(self.faults[step])
            record = {"step": step, "lr": self.optimizer.param_groups[0]["lr"], "batch": str(labels)}
            record["member"] = self.owner.gossip.node_rank
        with open("log.jsonl", "a") as log:
            log.write(json.dumps(record) + "\n")
        return {"loss": (self.linear(labels) - labels).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    validation_step = training_step

    def configure_optimizers(self):
        return [self.optimizer], [{"scheduler": self.scheduler, "interval": "step"}]


def with_trainer(model, data=SAMPLES, callbacks=None, processor=None, **options):
    options = {"max_steps": STEPS, "save_strategy": "no", **options}
    arguments = TrainingArguments(
        "out", use_cpu=True, eval_strategy="steps", eval_steps=EVALUATE_EVERY, disable_tqdm=True, **options
    )
    model.owner = GossipTrainer(
        model,
        arguments,
        train_dataset=data,
        eval_dataset=SAMPLES[:1],
        optimizers=(model.optimizer, model.scheduler),
        callbacks=callbacks,
        processing_class=processor,
        gossip=SETTINGS,
    )
    return model.owner.train()


def with_lightning(model, shuffle=True, data=SAMPLES, loader=None, **options):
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
    ).fit(model, loader or DataLoader(data, BATCH_SIZE, shuffle=shuffle), DataLoader(SAMPLES[:1]))


def with_accelerate(model, shuffle=True, data=SAMPLES, max_steps=STEPS):
    model.owner = accelerator = GossipAccelerator(
        cpu=True, step_scheduler_with_optimizer=False, gossip=SETTINGS
    )
    model, optimizer, scheduler = accelerator.prepare(model, model.optimizer, model.scheduler)
    loader = accelerator.prepare_training_data(DataLoader(data, BATCH_SIZE, shuffle=shuffle))
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for _ in accelerator.gossip.steps(max_steps):
        accelerator.backward(model.train()(**next(batches))["loss"])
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
            process = multiprocessing.get_context("fork").Process(
                target=run_member, args=[train, faults], kwargs={"data": UNPADDED}
            )
            process.start()
            process.join()
            codes.append(process.exitcode)
        return codes

    monkeypatch.chdir(tmp_path)
    crash, preemption = {12: signal.SIGKILL}, {23: signal.SIGTERM}
    assert launch(supervise, 2, [[preemption], [crash, preemption]]) == [
        [130],
        [-signal.SIGKILL, 130],
    ]
    assert launch(supervise, 2, [[{}], [{}]]) == [[0], [0]]

    records = [json.loads(line) for line in Path("log.jsonl").read_text().splitlines()]
    steps = [record for record in records if "lr" in record]
    assert {record["step"] for record in steps} == set(range(STEPS))
    assert sum(record["step"] == 22 for record in steps) == 2
    assert all(record["lr"] == 0.1 * (1 - record["step"] / STEPS) for record in steps)
    assert len({record["batch"] for record in steps}) == len(steps)
    for step in 10, 20, STEPS:
        first, second = [r["weight"] for r in records if "weight" in r and r["step"] == step][-2:]
        assert first == second


@pytest.mark.long
@pytest.mark.parametrize(
    "algorithm", ["auto", *(pytest.param(name, marks=pytest.mark.long) for name in ["ad-psgd", "choco-sgd"])]
)
@pytest.mark.parametrize("train", [with_trainer, with_accelerate, with_lightning])
def test_fixed_members_may_be_separate_jobs(train, algorithm, tmp_path, monkeypatch):
    """The job is stopped, continued, and started once more after its end."""

    def train_and_save(model):
        train(model, data=UNPADDED, max_steps=12)
        torch.save(model.linear.weight, f"weight-{model.owner.gossip.rank}")

    def attempt(faults):
        try:
            run_member(train_and_save, faults)
        except SystemExit as stop:
            return stop.code
        return 0

    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(SETTINGS, "membership")
    monkeypatch.setitem(SETTINGS, "algorithm", algorithm)
    assert launch(attempt, 2, {3: signal.SIGTERM}) == [130, 130]
    assert launch(attempt, 2, {}) == [0, 0]
    assert torch.load("weight-0") == torch.load("weight-1")
    log = Path("log.jsonl").read_text()
    steps = [record for record in map(json.loads, log.splitlines()) if "lr" in record]
    assert all(record["lr"] == 0.1 * (1 - record["step"] / STEPS) for record in steps)
    assert len({record["batch"] for record in steps}) == len(steps)
    if algorithm != "ad-psgd":  # whose peers share the steps
        assert sorted(record["step"] for record in steps) == sorted(2 * list(range(12)))
    assert launch(attempt, 2, {}) == [0, 0]
    assert Path("log.jsonl").read_text().count('"lr"') == len(steps)


@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_requires_max_steps(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "shard_data", False)  # otherwise, the Trainer's epochs are those of DDP
    with pytest.raises(gossamer.Error, match=r"ConfigError: .*use max_steps"):
        launch(run_member, 2, train, {}, max_steps=-1)


@pytest.mark.long_except("with_trainer")
@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_resuming_at_max_steps_does_not_train(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "3 steps"})
    for _ in range(2):
        launch(run_member, 2, train, {}, max_steps=3)
        assert Path("log.jsonl").read_text().count('"lr"') == 2 * 3


@pytest.mark.long_except("with_accelerate-options4-False")
@pytest.mark.parametrize(
    ("train", "options", "warns"),
    [
        (with_trainer, {}, True),
        (with_trainer, {"train_sampling_strategy": "sequential"}, False),
        (with_lightning, {"use_distributed_sampler": False}, True),
        (with_accelerate, {}, True),
        (with_accelerate, {"shuffle": False}, False),
    ],
)
def test_warns_if_resuming_shuffles_private_data_anew(train, options, warns, tmp_path, monkeypatch):
    def count_warnings(max_steps):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run_member(train, {}, max_steps=max_steps, **options)
        return sum("shuffles its data anew" in str(item.message) for item in caught)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "shard_data", False)
    assert launch(count_warnings, 2, 2) == [0, 0]
    assert launch(count_warnings, 2, 4) == [warns, 0]


@pytest.mark.parametrize("kind", ["plateau", "frequency"])
def test_rejects_schedules_that_members_could_disagree_on(kind, tmp_path, monkeypatch):
    def train(model):
        if kind == "plateau":
            model.scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(model.optimizer)
            return with_trainer(model)
        config = {"scheduler": model.scheduler, "interval": "step", "frequency": 5}
        monkeypatch.setattr(Model, "configure_optimizers", lambda self: ([self.optimizer], [config]))
        return with_lightning(model)

    monkeypatch.chdir(tmp_path)
    remedy = "depends only on the step" if kind == "plateau" else "frequency=1"
    with pytest.raises(gossamer.Error, match=f"ConfigError: .*{remedy}"):
        launch(run_member, 2, train, {})


@pytest.mark.long
def test_trainer_continues_epoch_after_resuming(tmp_path, monkeypatch):
    def train(model, steps):
        with_trainer(model, max_steps=steps, per_device_train_batch_size=BATCH_SIZE)
        assert model.owner.state.epoch == steps / 4  # each of the two members has 4 batches

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "3 steps"})
    for steps in 3, 5:
        launch(run_member, 2, train, {}, steps=steps)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class SizedStream(Stream):
    def __len__(self):
        return len(SAMPLES)


class TokenModel(torch.nn.Linear):
    """Accepts the number of labels, as all models of Transformers do. Classifiers then ignore it."""

    def __init__(self, divides):
        super().__init__(1, 1)
        self.divides = divides

    def forward(self, tokens, labels=None, num_items_in_batch=None, **kwargs):
        errors = (super().forward(tokens[..., None])[..., 0] - 1).square() * (tokens > 0)
        loss = errors.sum() / num_items_in_batch if self.divides else errors.mean()
        return {"loss": loss, "errors": errors}


def divide_errors(outputs, labels, num_items_in_batch):
    return outputs["errors"].sum() / num_items_in_batch


def fit_tokens(base, divides=False, loss=None, factor=None, options=None, **settings):
    """Returns the trained weights. With `factor`, a subclass computes and multiplies the loss."""

    class Subclass(base):
        def compute_loss(self, model, inputs, num_items_in_batch):
            return model(**inputs, num_items_in_batch=num_items_in_batch)["loss"] * factor(self)

    rows = [torch.tensor([n / 4] * n + [0] * (4 - n)) for n in [1, 4, 2, 2, 3, 1, 4, 4] * 3]
    data = [{"tokens": row, "labels": torch.where(row > 0, 1, -100)} for row in rows]
    options = {"optim": "sgd", "learning_rate": 0.05, "max_grad_norm": 0, **(options or {})}
    options |= {"per_device_train_batch_size": 2, "max_steps": 3, "save_strategy": "no", "logging_steps": 1}
    arguments = TrainingArguments("out", use_cpu=True, disable_tqdm=True, **options)
    torch.manual_seed(0)
    model = TokenModel(divides)
    trainer_class = Subclass if factor else base
    trainer_class(model, arguments, train_dataset=data, compute_loss_func=loss, **settings).train()
    return [model.weight.item(), model.bias.item()]


LOSSES = {
    "ignores the count": {},
    "divides by the count": {"divides": True},
    "accumulates": {"options": {"gradient_accumulation_steps": 2}},
    "accumulates and divides": {"divides": True, "options": {"gradient_accumulation_steps": 2}},
    "has its own count": {"divides": True, "options": {"average_tokens_across_devices": False}},
    "function that divides": {"loss": divide_errors},
    "function that does not": {"loss": lambda outputs, labels, num_items_in_batch: outputs["loss"]},
    "subclass with a mean": {"factor": lambda trainer: 1},
    "subclass without a factor": {"divides": True, "factor": lambda trainer: 1},
    "subclass with num_processes": {"divides": True, "factor": lambda own: own.accelerator.num_processes},
    "subclass with world_size": {"divides": True, "factor": lambda trainer: trainer.args.world_size},
}


def test_members_scale_each_kind_of_loss_as_ddp_does(tmp_path, monkeypatch):
    def fit_all(base, **settings):
        return {name: fit_tokens(base, **arguments, **settings) for name, arguments in LOSSES.items()}

    def as_member():
        results = {}
        run_member(lambda _: results.update(fit_all(GossipTrainer, gossip={})), {})
        return results

    monkeypatch.chdir(tmp_path)
    expected = launch(lambda: fit_all(Trainer), 2)[0]
    for actual in launch(as_member, 2):
        assert actual == {name: pytest.approx(weights, abs=1e-6) for name, weights in expected.items()}


@pytest.mark.parametrize(("mode", "divides"), [("elastic", True), ("elastic", False), ("fixed", True)])
def test_elastic_trainer_says_once_that_it_estimates_the_tokens(mode, divides, tmp_path, monkeypatch, caplog):
    def as_member():
        settings = {"membership": {"mode": mode}, "checkpoint_dir": "checkpoints"}
        run_member(lambda _: fit_tokens(GossipTrainer, divides, gossip=settings), {})
        return caplog.text.count("estimated number of tokens")

    monkeypatch.chdir(tmp_path)
    assert launch(as_member, 2) == [mode == "elastic" and divides, 0]


def batches_by_member():
    """Returns the training batches in the log, and deletes it."""
    records = [json.loads(line) for line in Path("log.jsonl").read_text().splitlines()]
    Path("log.jsonl").unlink()
    return [[r["batch"] for r in records if "lr" in r and r["member"] == member] for member in range(2)]


SEQUENTIAL = {"shuffle": False, "use_distributed_sampler": False}


@pytest.mark.long_except("with_trainer-options1", "with_lightning-options8")
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (with_trainer, {"train_sampling_strategy": "sequential"}),
        (with_trainer, {"data": Stream()}),
        (with_trainer, {"data": SizedStream(), "gradient_accumulation_steps": 7}),
        (with_accelerate, {"shuffle": False}),
        (with_accelerate, {"shuffle": False, "data": Stream()}),
        (with_lightning, SEQUENTIAL),
        (with_lightning, {**SEQUENTIAL, "accumulate_grad_batches": 7, "limit_val_batches": 0}),
        (with_lightning, {"shuffle": False, "data": Stream()}),
        (with_lightning, {"loader": dict(enumerate(DataLoader(SAMPLES, BATCH_SIZE))).values()}),
    ],
)
def test_shards_ordered_data_and_continues_after_restart(train, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "5 steps"})
    per_step = options.get("gradient_accumulation_steps") or options.get("accumulate_grad_batches", 1)
    # What Accelerate gives two DDP processes. Each epoch of a dataset is padded, and ends its last step.
    is_dealt = "data" not in options and "loader" not in options
    indices = list(range(len(SAMPLES)))
    batches = BatchSampler(indices if is_dealt else indices * 40, BATCH_SIZE, drop_last=False)
    shards = [
        [
            str(torch.stack([SAMPLES[i]["labels"] for i in batch]))
            for batch in BatchSamplerShard(batches, 2, r)
        ]
        for r in range(2)
    ]
    if is_dealt:
        per_step, shards = min(per_step, len(shards[0])), [shard * 14 for shard in shards]
    for first, last in (0, 5), (5, 14):
        launch(run_member, 2, train, {}, max_steps=last, **options)
        assert batches_by_member() == [shard[first * per_step : last * per_step] for shard in shards]


def with_accumulation(model, max_steps, sampler):
    """Each member seeds its script in another way, and has a loader with batches of one sample."""
    torch.seed()
    model.owner = accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=2, gossip=SETTINGS)
    model, optimizer = accelerator.prepare(model, model.without_schedule())
    gossip = accelerator.gossip
    options = {"shuffle": True}
    if sampler == "distributed":
        options = {"sampler": DistributedSampler(SAMPLES, gossip.world_size, gossip.rank), "num_workers": 1}
    loader = accelerator.prepare_training_data(DataLoader(SAMPLES, **options))
    next(iter(loader))  # looking at a batch must not use it up
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for _ in gossip.steps(max_steps):
        for batch in itertools.islice(batches, gossip.micro_batches):
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
    accelerator.end_training()


ONE_SAMPLE_PER_BATCH = {"gradient_accumulation_steps": 2, "per_device_train_batch_size": 1}


def dealt_batches():
    """Returns the training batches in the log, in the order of their steps."""
    records = [json.loads(line) for line in Path("log.jsonl").read_text().splitlines()]
    return [r["batch"] for r in sorted((r for r in records if "lr" in r), key=lambda r: r["step"])]


@pytest.mark.long_except("with_accumulation-options2")
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (with_trainer, ONE_SAMPLE_PER_BATCH),
        (with_trainer, {**ONE_SAMPLE_PER_BATCH, "train_sampling_strategy": "sequential"}),
        (with_accumulation, {"sampler": "random"}),
        (with_accumulation, {"sampler": "distributed"}),
    ],
)
def test_balanced_members_use_each_sample_once(train, options, tmp_path, monkeypatch):
    """An epoch has 14 steps, and the job is continued in the middle of the first."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "5 steps"})
    monkeypatch.setitem(SETTINGS, "balance", [[0, [3, 1]], [7, [1, 3]]])
    for last in 5, 28:
        launch(run_member, 2, train, {}, max_steps=last, **options)
    batches = dealt_batches()
    first, second = batches[: len(SAMPLES)], batches[len(SAMPLES) :]
    assert sorted(first) == sorted(second) and len(set(first)) == len(SAMPLES)
    if "train_sampling_strategy" not in options:
        assert set(first[:28]) != set(second[:28])
    assert [len(own) for own in batches_by_member()] == [7 * 3 + 21, 7 + 21 * 3]


@pytest.mark.long
def test_balanced_trainer_takes_over_the_samples_of_a_crashed_member(tmp_path, monkeypatch):
    def supervise():
        faults = {3: signal.SIGKILL} if os.environ["RANK"] == "1" else {}
        options = {
            **ONE_SAMPLE_PER_BATCH,
            "data": data,
            "max_steps": 24,
            "train_sampling_strategy": "sequential",
        }
        fork = multiprocessing.get_context("fork")
        process = fork.Process(target=run_member, args=[with_trainer, faults], kwargs=options)
        process.start()
        process.join()
        return process.exitcode

    data = [{"labels": torch.tensor([index / 100])} for index in range(100)]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "membership", {"mode": "elastic"})
    monkeypatch.setitem(SETTINGS, "balance", "auto")
    assert launch(supervise, 2) == [0, -signal.SIGKILL]
    used = set(dealt_batches())
    assert len(used) >= 2 * 24 and used == {str(sample["labels"][None]) for sample in data[: len(used)]}


@pytest.mark.long
def test_balanced_member_cannot_read_more_than_its_share(tmp_path, monkeypatch):
    def train(model):
        model.owner = accelerator = GossipAccelerator(
            cpu=True, gradient_accumulation_steps=2, gossip=SETTINGS
        )
        accelerator.prepare(model, model.without_schedule())
        with pytest.raises(gossamer.ConfigError, match="has asked for more"):
            list(accelerator.prepare_training_data(DataLoader(SAMPLES)))
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "balance", [3, 1])
    launch(run_member, 2, train, {})


@pytest.mark.long
def test_balanced_members_read_a_stream_at_their_own_pace_and_say_so(tmp_path, monkeypatch):
    def count_warnings(max_steps):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run_member(with_trainer, {}, max_steps=max_steps, gradient_accumulation_steps=2, data=Stream())
        return sum("at its own pace" in str(w.message) and "epochs()" not in str(w.message) for w in caught)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "checkpoint", {"every": "5 steps"})
    monkeypatch.setitem(SETTINGS, "balance", [3, 1])
    epochs = BatchSampler(list(range(len(SAMPLES))) * 40, BATCH_SIZE, drop_last=False)
    shards = [
        [str(torch.stack([SAMPLES[i]["labels"] for i in batch])) for batch in BatchSamplerShard(epochs, 2, r)]
        for r in range(2)
    ]
    for first, last in (0, 5), (5, 14):
        assert launch(count_warnings, 2, last) == [1, 0]
        assert batches_by_member() == [shards[0][3 * first : 3 * last], shards[1][first:last]]


def test_balanced_members_of_an_invited_job_ignore_its_spare_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_INVITED", "1")
    monkeypatch.setitem(SETTINGS, "balance", [[0, [3, 1, 0, 0]]])
    launch(run_member, 2, with_trainer, {}, data=UNPADDED, max_steps=5, gradient_accumulation_steps=2)
    assert [len(batches) for batches in batches_by_member()] == [15, 5]


def test_rejoining_member_does_not_replay_ordered_data(tmp_path, monkeypatch):
    def supervise():
        if os.environ["RANK"] == "1":
            process = multiprocessing.get_context("fork").Process(
                target=run_member, args=[with_accelerate, {3: signal.SIGKILL}], kwargs=options
            )
            process.start()
            process.join()
        run_member(with_accelerate, {}, **options)

    monkeypatch.chdir(tmp_path)
    options = {"shuffle": False, "max_steps": 9, "data": [{"labels": x} for x in torch.rand(200, 1)]}
    launch(supervise, 2)
    first, second = batches_by_member()
    assert len(second) > 3 and len({*first, *second}) == len(first) + len(second)


@pytest.mark.long
@pytest.mark.parametrize("train", [with_trainer, with_accelerate, with_lightning])
def test_member_trains_while_a_replacement_reads_its_stream(train, tmp_path, monkeypatch):
    fork = multiprocessing.get_context("fork")
    reading, advanced, admitted = (fork.Event() for _ in range(3))
    steps = []  # of each process, since the replacement began to read

    class SlowStream(IterableDataset):
        def __iter__(self):
            reading.set()
            advanced.wait()
            yield from SAMPLES

    def observe(model, _):
        gossip = model.owner.gossip
        time.sleep(0.05)
        if not (model.training and reading.is_set()):
            return
        steps.append(gossip.step)
        assert model.scheduler.last_epoch == gossip.step
        if len(steps) == 2 * EVALUATE_EVERY:
            advanced.set()
        if gossip.rejoined and len(steps) > EVALUATE_EVERY + 2:
            assert steps[1] > steps[0] + EVALUATE_EVERY
            admitted.set()
        if admitted.is_set():
            gossip.request_stop()

    def run(model, data):
        model.scheduler = torch.optim.lr_scheduler.ExponentialLR(model.optimizer, 0.99)
        model.register_forward_pre_hook(observe)
        options = {} if train is with_trainer else {"shuffle": False}
        train(model, data=data, max_steps=5000, **options)

    def attempt(faults, data):
        process = fork.Process(target=run_member, args=[run, faults], kwargs={"data": data})
        process.start()
        process.join()
        return process.exitcode

    def supervise():
        if os.environ["RANK"] == "0":
            assert attempt({}, Stream()) == 130
        else:
            assert attempt({3: signal.SIGKILL}, Stream()) == -signal.SIGKILL
            assert attempt({}, SlowStream()) == 130

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "membership", {"mode": "elastic"})
    launch(supervise, 2)


@pytest.mark.long_except("distributed", "unsharded")
@pytest.mark.parametrize("kind", ["generator", "distributed", "workers", "unsharded"])
def test_custom_samplers(kind, tmp_path, monkeypatch):
    def loader_of(member):
        if kind == "generator":
            return DataLoader(SAMPLES, 4, shuffle=True, generator=torch.Generator().manual_seed(1))
        if kind == "distributed":
            return DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES, 2, member))
        return DataLoader(SAMPLES, 4, num_workers=kind == "workers", persistent_workers=kind == "workers")

    def run():
        loader = loader_of(int(os.environ["RANK"]))
        run_member(with_lightning, {}, max_steps=14, loader=loader, use_distributed_sampler=False)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "shard_data", kind != "unsharded")
    launch(run, 2)
    batches = batches_by_member()
    if kind == "generator":
        assert not set(batches[0]) & set(batches[1])
        return
    for member in range(2):
        loader, expected = loader_of(member), []
        for epoch in range(2):
            getattr(loader.sampler, "set_epoch", int)(epoch)
            expected += [str(batch["labels"]) for batch in loader]
        assert batches[member] == (expected[member::2] if kind == "workers" else expected[:14])


def test_accelerate_shards_only_the_stated_training_data(tmp_path, monkeypatch):
    def train(model):
        model.owner = accelerator = GossipAccelerator(cpu=True, gossip=SETTINGS)
        training, validation = (accelerator.prepare_data_loader(DataLoader(range(4))) for _ in range(2))
        accelerator.prepare(model, model.without_schedule())
        with pytest.raises(gossamer.ConfigError, match="prepare_training_data.*strict_checks=false"):
            accelerator.backward(model(**SAMPLES[0])["loss"])
        assert accelerator.prepare_training_data(training) is training
        for mode in True, False:
            model.train(mode)
            assert [int(x) for x in training] == [[0, 2], [1, 3]][accelerator.gossip.rank]
            assert [int(x) for x in validation] == [0, 1, 2, 3]
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


@pytest.mark.parametrize("remedy", [{"shard_data": False}, {"strict_checks": False}], ids=str)
def test_accelerate_trains_on_unstated_data_with_a_setting(remedy, tmp_path, monkeypatch):
    def train(model):
        model.owner = accelerator = GossipAccelerator(cpu=True, gossip={**SETTINGS, **remedy})
        accelerator.prepare_data_loader(DataLoader(range(4)))
        _, optimizer = accelerator.prepare(model, model.without_schedule())
        for _ in accelerator.gossip.steps(1):
            accelerator.backward(model(**SAMPLES[0])["loss"])
            optimizer.step()
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


def test_member_may_prepare_further_data_by_itself(tmp_path, monkeypatch):
    """Inside their loops, the members cannot wait for each other to agree on a seed."""

    def train(model):
        torch.seed()
        accelerator, _ = prepare(model, DataLoader(range(8), shuffle=True))
        gossip = accelerator.gossip
        for step in gossip.steps(4):
            if step == 2 * gossip.rank:
                loader = accelerator.prepare_training_data(DataLoader(range(8), 4, shuffle=True))
            if step == 3:
                samples = next(iter(loader)).tolist()
            accelerator.backward(model(**SAMPLES[0])["loss"])
            model.optimizer.step()
        assert sorted(itertools.chain(*gossip.all_gather(samples))) == list(range(8))
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


def test_warns_if_a_schedule_may_count_only_the_processes_of_a_member(tmp_path, monkeypatch):
    def train(model):
        accelerator = GossipAccelerator(cpu=True, gossip=SETTINGS)
        total = STEPS * accelerator.num_processes
        scheduler = torch.optim.lr_scheduler.LinearLR(model.optimizer, total_iters=total)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            accelerator.prepare(model, model.optimizer, scheduler)
        assert sum("job's 2 processes" in str(w.message) for w in caught) == (accelerator.gossip.rank == 0)
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


@pytest.mark.long
@pytest.mark.parametrize("is_early", [True, False])
def test_warns_if_a_schedule_may_count_the_undivided_loader(is_early, tmp_path, monkeypatch):
    def train(model):
        accelerator = GossipAccelerator(cpu=True, gossip=SETTINGS)
        _, _, loader = accelerator.prepare(model, model.optimizer, DataLoader(range(8)))
        assert not is_early or len(loader) == 8
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert len(accelerator.prepare_training_data(loader)) == 4
        count = sum("as 8, but an epoch has 4 batches" in str(w.message) for w in caught)
        assert count == (is_early and accelerator.gossip.rank == 0)
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


class GrowingBatches:
    """Like a sampler that packs its samples, it has another number of batches in each epoch."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 4 + 2 * self.epoch

    def __iter__(self):
        return ([10 * self.epoch + index] for index in range(len(self)))


@pytest.mark.long
def test_members_keep_the_planned_epochs_of_a_sampler_and_say_so(tmp_path, monkeypatch):
    def train(model):
        accelerator, loader = prepare(model, DataLoader(range(30), batch_sampler=GrowingBatches()))
        gossip, used = accelerator.gossip, []
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in gossip.steps(6):
                used.append(int(next(iter(loader))))
                accelerator.backward(model(**SAMPLES[0])["loss"])
                model.optimizer.step()
        assert used == [index + gossip.rank for index in (0, 2, 10, 12, 20, 22)]
        assert sum("so the epoch misses some samples" in str(w.message) for w in caught) == 2
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


class Shuffler:
    def __init__(self, source):
        self.source, self.passes = source, 0

    def __len__(self):
        return len(SAMPLES)

    def __iter__(self):
        yield from self.source.sample(range(len(self)), len(self))
        self.passes += 1


class CountingShuffler(Shuffler):
    def __iter__(self):
        self.source.seed(self.passes)
        return super().__iter__()


class EpochShuffler(Shuffler):
    def set_epoch(self, epoch):
        self.source.seed(epoch)


SHUFFLERS = {
    "own": lambda: Shuffler(random.Random(0)),
    "counting": lambda: CountingShuffler(random.Random()),
    "epoch": lambda: EpochShuffler(random.Random()),
    "torch": lambda: SubsetRandomSampler(range(len(SAMPLES)), torch.Generator()),
}


@pytest.mark.long_except("own-False", "torch-False", "counting-True")
@pytest.mark.parametrize("is_lightning", [False, True])
@pytest.mark.parametrize("kind", SHUFFLERS)
def test_warns_if_a_dealt_order_cannot_be_drawn_again(kind, is_lightning, tmp_path, monkeypatch):
    """Lightning hides the script's sampler in its own, so that a generator cannot be replayed."""

    def train(model):
        sampler = SHUFFLERS[kind]()
        loader = DataLoader(SAMPLES, BATCH_SIZE, sampler=sampler)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            if is_lightning:
                with_lightning(model, loader=loader, max_steps=1)
            else:
                prepare(model, loader)[0].end_training()
                assert list(sampler) == list(SHUFFLERS[kind]()) or kind == "epoch"
        warns = kind in ("own", "counting") or (kind == "torch" and is_lightning)
        count = sum("depends on its earlier passes" in str(w.message) for w in caught)
        assert count == (warns and model.owner.gossip.rank == 0)

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


@pytest.mark.long
@pytest.mark.parametrize("options", [{"limit_train_batches": 1}, {"overfit_batches": 0.5}])
def test_lightning_member_cannot_ignore_a_limit_of_its_batches(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(gossamer.Error, match=r"ConfigError: .*a Subset instead of limit_train_batches"):
        launch(run_member, 2, with_lightning, {}, **options)


def prepare(model, *loaders):
    model.owner = accelerator = GossipAccelerator(cpu=True, gossip=SETTINGS)
    accelerator.prepare(model, model.without_schedule())
    return accelerator, *map(accelerator.prepare_training_data, loaders)


@pytest.mark.long_except("4-auto-False", "4-off-True")
@pytest.mark.parametrize(
    ("max_peers", "balance", "warns"), [(4, "off", True), (2, "off", False), (4, "auto", False)]
)
def test_warns_about_absent_members(max_peers, balance, warns, tmp_path, monkeypatch):
    def train(model):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            accelerator, _ = prepare(model, DataLoader(range(8), shuffle=True))
        assert any("started with 2" in str(w.message) for w in caught) == (
            warns and accelerator.gossip.rank == 0
        )
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "balance", balance)
    monkeypatch.setitem(
        SETTINGS, "membership", {**SETTINGS["membership"], "max_peers": max_peers, "last_call": "1s"}
    )
    launch(run_member, 2, train, {})


def test_shuffled_loaders_are_independent_unless_seeded_alike(tmp_path, monkeypatch):
    def train(model):
        generators = [None, None, torch.Generator().manual_seed(1), torch.Generator().manual_seed(1)]
        accelerator, *loaders = prepare(
            model, *(DataLoader(range(32), 16, shuffle=True, generator=g) for g in generators)
        )
        orders = [next(iter(loader)).tolist() for loader in loaders]
        assert orders[0] != orders[1] and orders[2] == orders[3]
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})


@pytest.mark.parametrize("intended", [False, True])
def test_setup_code_after_automatic_resume(intended, tmp_path, monkeypatch):
    def train(model):
        accelerator, *_ = prepare(model)
        gossip, weight = accelerator.gossip, model.linear.weight
        torch.nn.init.constant_(weight, 2)
        if intended:
            gossip.reset_algorithm()
        elif gossip.step > 0:
            with pytest.raises(gossamer.ConfigError, match="the script changed"):
                next(gossip.steps(2))
            return
        for _ in gossip.steps(gossip.step + 1):
            assert weight.item() == 2
            accelerator.backward(model.linear(torch.ones(1)).sum())
            model.optimizer.step()
        gossip.save("checkpoints")
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "membership", {"mode": "elastic"})
    for _ in range(2):
        launch(run_member, 1, train, {})


class TrainerStopper(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == 8


class LightningStopper(lightning.Callback):
    def on_train_batch_end(self, trainer, *_):
        trainer.should_stop |= trainer.global_step == 8


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize("membership", ["elastic", "fixed"])
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (with_trainer, {"callbacks": [TrainerStopper()]}),
        (with_lightning, {"callbacks": [LightningStopper()], "min_epochs": 1}),
    ],
)
def test_job_that_stopped_early_is_finished(train, options, membership, algorithm, tmp_path, monkeypatch):
    def trained_steps(total):
        log = Path("log.jsonl")
        log.write_text("")
        launch(lambda: run_member(train, {}, max_steps=total, **options), 2)
        return {record["step"] for record in map(json.loads, log.read_text().splitlines()) if "lr" in record}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "algorithm", algorithm)
    monkeypatch.setitem(SETTINGS, "membership", {"mode": membership})
    assert trained_steps(11) == set(range(8))
    assert trained_steps(11) == trained_steps(11) == set()
    assert trained_steps(12) == set(range(8, 12))


@pytest.mark.long
def test_finished_trainer_job_keeps_its_results(tmp_path, monkeypatch):
    def train(model, total, saves):
        result = with_trainer(model, max_steps=total)
        if saves and model.owner.gossip.node_rank == 0:
            model.owner.save_metrics("train", result.metrics)
            model.owner.save_state()

    def run_job(total, saves=True):
        launch(lambda: run_member(train, {}, total=total, saves=saves), 2)
        return {path.name: json.loads(path.read_text()) for path in Path("out").glob("*.json")}

    monkeypatch.chdir(tmp_path)
    results = run_job(4)
    assert results["train_results.json"]["train_loss"] > 0
    assert results["trainer_state.json"]["global_step"] == 4
    assert run_job(4) == results
    run_job(6, saves=False)  # as if it were killed after its last checkpoint
    assert run_job(6)["trainer_state.json"]["global_step"] == 6


def test_lightning_member_saves_to_its_own_path(tmp_path, monkeypatch):
    class Saver(lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            trainer.save_checkpoint(f"member-{trainer.strategy.gossip.rank}.ckpt")

    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(SETTINGS, "membership")
    launch(lambda: run_member(with_lightning, {}, max_steps=2, callbacks=[Saver()]), 2)
    assert sorted(path.name for path in Path().glob("member-*")) == ["member-0.ckpt", "member-1.ckpt"]


def test_invited_lightning_member_keeps_its_store_on_loopback(tmp_path, monkeypatch, capfd):
    def run():
        for name in "TORCHELASTIC_RUN_ID", "TORCHELASTIC_USE_AGENT_STORE", "MASTER_PORT", "LOCAL_RANK":
            os.environ.pop(name, None)
        os.environ.update(GOSSAMER_INVITED="1", GLOO_SOCKET_IFNAME="lo", RANK="0", WORLD_SIZE="1")
        with_lightning(Model({}), max_steps=2, devices=1)
        return {each.laddr.ip for each in psutil.Process().net_connections() if each.status == "LISTEN"}

    monkeypatch.chdir(tmp_path)
    assert launch(run, 2) == [{"127.0.0.1"}] * 2
    assert "listens on all addresses" not in "".join(capfd.readouterr())


def with_vocabulary(vocabulary):
    tokenizer = types.SimpleNamespace(get_vocab=lambda: vocabulary)
    return {"processor": types.SimpleNamespace(tokenizer=tokenizer)}


@pytest.mark.long_except("tokenizer", "accelerate-data")
@pytest.mark.parametrize(
    ("train", "common", "odd", "words"),
    [
        pytest.param(
            with_trainer,
            with_vocabulary({"a": 0, "b": 1}),
            with_vocabulary({"a": 1, "b": 0}),
            "tokenizer is '2 tokens",
            id="tokenizer",
        ),
        pytest.param(with_trainer, {}, {"per_device_train_batch_size": 4}, "'4' here, but '8'", id="batch"),
        *(
            pytest.param(train, {}, odd, words, id=f"{train.__name__.removeprefix('with_')}-{name}")
            for train in (with_trainer, with_accelerate, with_lightning)
            for name, odd, words in [
                ("data", {"data": SAMPLES[3:]}, "dataset is '53' here, but '56'"),
                ("steps", {"max_steps": 9}, "steps is '9' here, but '6'"),
            ]
        ),
    ],
)
def test_member_with_another_job_is_refused(train, common, odd, words, tmp_path, monkeypatch):
    def run():
        try:
            run_member(train, {}, **{"max_steps": 6, **(odd if os.environ["RANK"] == "2" else common)})
        except gossamer.ConfigError as error:
            return str(error)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "membership", {"mode": "elastic"})
    *members, refusal = launch(run, 3)
    assert members == [None, None] and words in refusal
    records = [json.loads(line) for line in Path("log.jsonl").read_text().splitlines()]
    assert {record["member"] for record in records if record["step"] == 5 and "lr" in record} == {0, 1}


@pytest.mark.long_except("with_accelerate")
@pytest.mark.parametrize("train", [with_trainer, with_accelerate, with_lightning])
def test_members_do_not_resume_with_another_pretrained_model(train, tmp_path, monkeypatch):
    def fine_tune(model, name, steps):
        model.linear.config = types.SimpleNamespace(name_or_path=name)
        train(model, max_steps=steps)

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, fine_tune, {}, name="here/base", steps=1)
    with pytest.raises(gossamer.ConfigError, match=r"model is 'chat' here, but 'base'.*accept_changed_job"):
        launch(run_member, 2, fine_tune, {}, name="here/chat", steps=2)
    launch(run_member, 2, fine_tune, {}, name="there/base", steps=2)


def read_in_steps(model, data, total, reads=None):
    """Returns the warnings of a loop that takes ``reads`` batches per step, or else its share."""
    accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=2, gossip=SETTINGS)
    model, optimizer = accelerator.prepare(model, model.without_schedule())
    gossip = accelerator.gossip
    batches = iter(accelerator.prepare_training_data(DataLoader(data)))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in gossip.steps(total):
            for _ in itertools.islice(batches, reads or gossip.micro_batches):
                accelerator.backward(model.linear(torch.ones(1)).sum())
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()
    return [str(item.message) for item in caught]


@pytest.mark.long
def test_members_reject_an_iterator_for_each_micro_batch(tmp_path, monkeypatch):
    def train(model):
        accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=2, gossip=SETTINGS)
        model, optimizer = accelerator.prepare(model, model.without_schedule())
        loader = accelerator.prepare_training_data(DataLoader(range(64), shuffle=True))
        for _ in accelerator.gossip.steps(1):
            for _ in range(2):
                next(iter(loader))
                accelerator.backward(model.linear(torch.ones(1)).sum())
            optimizer.step()
            optimizer.zero_grad()
        accelerator.end_training()

    monkeypatch.chdir(tmp_path)
    with pytest.raises(gossamer.Error, match="from one iterator"):
        launch(run_member, 2, train, {})


@pytest.mark.long
def test_warns_if_members_read_more_batches_than_they_declare(tmp_path, monkeypatch):
    def train(model):
        if any("at 3 batches per step" in text for text in read_in_steps(model, range(64), 5, reads=3)):
            Path("warned").touch()

    monkeypatch.chdir(tmp_path)
    launch(run_member, 2, train, {})
    assert Path("warned").exists()


class Numbers(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(64))


@pytest.mark.long
@pytest.mark.parametrize("data", [range(64), Numbers()], ids=["dataset", "stream"])
def test_members_refuse_to_turn_balance_off_after_unequal_shares(data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(SETTINGS, "balance", [3, 1])
    launch(run_member, 2, read_in_steps, {}, data=data, total=3)
    monkeypatch.setitem(SETTINGS, "balance", "off")
    with pytest.raises(gossamer.Error, match="balance is 'off' here, but 'on'"):
        launch(run_member, 2, read_in_steps, {}, data=data, total=5)
