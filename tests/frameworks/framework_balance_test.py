"""Trainer and Accelerate need only the setting `balance`. With all-reduce, they equal one process."""

import collections
import contextlib
import itertools
import json
import logging
import os
import warnings
from pathlib import Path

import pytest
import torch
from accelerate import skip_first_batches
from entry_points import Job, launch, rank, run
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from transformers import TrainerCallback, TrainingArguments

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.transformers import GossipTrainer

PEERS, NOMINAL, BATCH, SAMPLES, EPOCHS, LR = 2, 4, 2, 54, 2, 0.05
CHANGING = [[0, [6, 2]], [2, [1, 7]], [5, [5, 3]]]
ALL_REDUCE = {"algorithm": "all-reduce", "balance": CHANGING}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sample(index):
    tokens = 1 + index % 5
    return {
        "index": torch.tensor(index),
        "labels": torch.tensor([index % 3] * tokens + [-100] * (5 - tokens)),
    }


DATA = [sample(index) for index in range(SAMPLES)]


class Model(nn.Linear):
    """Averages its loss over the samples. It appends their indices to a file, under its current `step()`."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(2, 5)
        self.step = None

    def summed_loss(self, index, labels):
        if self.step and torch.is_grad_enabled():
            with open(f"batches-{os.environ.get('GOSSAMER_RANK', rank())}", "a") as file:
                print(json.dumps([self.step(), index.tolist()]), file=file)
        outputs = super().forward(torch.stack([index.sin(), index.cos()], 1))
        return ((outputs - labels).square() * labels.ne(-100)).sum()

    def forward(self, index, labels):
        return {"loss": self.summed_loss(index, labels) / len(index)}


class TokenModel(Model):
    def forward(self, index, labels, num_items_in_batch=None, **kwargs):
        return {"loss": self.summed_loss(index, labels) / num_items_in_batch}


def batches_of(peer):
    """Returns the peer's batches by step."""
    steps = collections.defaultdict(list)
    for step, batch in map(json.loads, Path(f"batches-{peer}").read_text().splitlines()):
        steps[step].append(batch)
    return steps


def combined_steps():
    peers = [batches_of(peer) for peer in range(PEERS)]
    assert all(list(steps) == list(range(len(peers[0]))) for steps in peers)
    return [[batch for steps in peers for batch in steps[step]] for step in peers[0]]


def assert_epochs_use_each_sample_once(samples=SAMPLES):
    epochs, current = [], []
    for batches in combined_steps():
        current += itertools.chain.from_iterable(batches)
        if len(current) >= samples:
            assert sorted(current) == list(range(samples))
            epochs, current = [*epochs, current], []
    assert len(epochs) == EPOCHS and not current and epochs[0] != epochs[1]


def assert_counts_follow_the_shares():
    for peer in range(PEERS):  # the other steps end an epoch
        assert [len(batches_of(peer)[step]) for step in (0, 1, 2, 4, 5, 6)] == [
            [counts for first, counts in CHANGING if first <= step][-1][peer] for step in (0, 1, 2, 4, 5, 6)
        ]


def one_process(divisor):
    """Trains on the recorded batches. Returns the weights, and each step's mean loss per token and batch."""
    model, per_token, per_batch = Model(), [], []
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for batches in combined_steps():
        inputs = [torch.utils.data.default_collate([sample(index) for index in batch]) for batch in batches]
        tokens = sum(batch["labels"].ne(-100).sum() for batch in inputs)
        over_tokens = sum(model.summed_loss(**batch) for batch in inputs) / tokens
        over_batches = sum(model(**batch)["loss"] for batch in inputs) / len(inputs)
        losses = {
            "tokens": over_tokens,
            "batches": over_batches,
            "nominal": over_batches * len(inputs) / (PEERS * NOMINAL),
        }
        optimizer.zero_grad()
        losses[divisor].backward()
        optimizer.step()
        per_token.append(over_tokens.item())
        per_batch.append(over_batches.item())
    return model.state_dict(), per_token, per_batch


def fit(settings, kind=Model, data=DATA, stop_at=None, lr=LR, **options):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == stop_at:
                trainer.gossip.request_stop()

    defaults = {
        "use_cpu": True,
        "disable_tqdm": True,
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": NOMINAL,
        "num_train_epochs": EPOCHS,
        "optim": "sgd",
        "learning_rate": lr,
        "lr_scheduler_type": "constant",
        "max_grad_norm": 0,
        "logging_steps": 1,
        "save_strategy": "no",
    }
    model = kind()
    model.step = lambda: trainer.state.global_step
    arguments = TrainingArguments("out", **{**defaults, **options})
    trainer = GossipTrainer(model, arguments, train_dataset=data, gossip=settings, callbacks=[Stop()])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train()
    losses = [row["loss"] for row in trainer.state.log_history if "loss" in row]
    return model.state_dict(), losses, sum("weighs more" in str(item.message) for item in caught)


@pytest.mark.long_except("TokenModel")
@pytest.mark.parametrize("kind", [Model, TokenModel])
def test_trainer_equals_one_process(kind):
    weights, losses, warned = launch(lambda: fit(ALL_REDUCE, kind))[0]
    assert_epochs_use_each_sample_once()
    assert_counts_follow_the_shares()
    expected, per_token, per_batch = one_process("tokens" if kind is TokenModel else "batches")
    torch.testing.assert_close(weights, expected)
    assert losses == pytest.approx(per_token if kind is TokenModel else per_batch, rel=1e-3)
    assert not warned


@pytest.mark.long
@pytest.mark.parametrize("kind", [Model, TokenModel])
def test_losses_under_gossip_are_weighted_by_samples(kind, monkeypatch):
    monkeypatch.setitem(globals(), "LR", 0)
    settings = {"balance": CHANGING, "exact_steps": 1, "out": "results", "report": {"interval_steps": 1}}
    _, losses, _ = launch(lambda: fit(settings, kind, lr=0))[0]
    _, per_token, per_batch = one_process("tokens")
    assert losses == pytest.approx(per_token if kind is TokenModel else per_batch, rel=1e-3)
    if kind is Model:
        records = gossamer.results("results").metrics
        recorded = (records["loss"] * records["batch_share"]).groupby(records["step"]).mean()
        assert recorded.loc[1:3].tolist() == pytest.approx(per_batch[:3], rel=1e-3)


@pytest.mark.long
@pytest.mark.parametrize("stop_at", [2, 4, 5])
@pytest.mark.parametrize("algorithm", [{"algorithm": "all-reduce"}, {"exact_steps": 1}], ids=str)
def test_trainer_resumes_at_the_position_of_the_job(algorithm, stop_at):
    options = {"save_strategy": "epoch", "dataloader_num_workers": 1, "dataloader_prefetch_factor": 30}
    with pytest.raises(SystemExit, match="130"):
        launch(lambda: fit({"balance": CHANGING, **algorithm}, stop_at=stop_at, **options))
    with pytest.raises(gossamer.Error, match="belongs to a job with balance"):
        launch(lambda: fit(algorithm, **options))
    launch(lambda: fit({"balance": CHANGING, **algorithm}, **options))
    assert_epochs_use_each_sample_once()
    assert_counts_follow_the_shares()


@pytest.mark.long
@pytest.mark.parametrize(("counts", "steps"), [([15, 4], 20), ([17, 4], 22)])
def test_trainers_epochs_have_the_steps_of_ddp(counts, steps):
    """The shares add up to 19 and to 21 batches, whereas DDP's steps have 20."""
    samples = 200 if counts[0] == 15 else 210
    data = [sample(index) for index in range(samples)]
    options = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 10}
    launch(lambda: fit({"algorithm": "all-reduce", "balance": [[0, counts]]}, data=data, **options))
    assert len(combined_steps()) == steps
    assert_epochs_use_each_sample_once(samples)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA[:48])


@pytest.mark.long
def test_trainer_reads_a_stream_at_each_peers_pace():
    settings = {"algorithm": "all-reduce", "balance": [3, 1]}
    options = {"data": Stream(), "max_steps": 7, "save_strategy": "steps"}
    with pytest.raises(gossamer.Error, match="set dispatch_batches=False"):
        launch(lambda: fit(settings, **options))
    options["accelerator_config"] = {"dispatch_batches": False}
    with pytest.raises(SystemExit, match="130"):
        launch(lambda: fit(settings, stop_at=3, **options))
    assert [warned for _, _, warned in launch(lambda: fit(settings, **options))] == [1, 0]
    for peer, count in enumerate([6, 2]):
        shard = itertools.cycle([index, index + 1] for index in range(BATCH * peer, 48, BATCH * PEERS))
        assert list(batches_of(peer).values()) == [list(itertools.islice(shard, count)) for _ in range(7)]


@pytest.mark.long
@pytest.mark.parametrize(
    "option", [{"include_num_input_tokens_seen": True}, {"average_tokens_across_devices": False}], ids=str
)
def test_trainer_rejects_arguments_that_need_equal_counts(option):
    with pytest.raises(gossamer.Error, match=f"with balance.*{next(iter(option))}"):
        launch(lambda: fit(ALL_REDUCE, **option))


def accumulate(loop, settings=ALL_REDUCE, stop_at=None, gathers=False):
    """Returns the weights, and the samples that an evaluation of each epoch has gathered."""
    accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=NOMINAL, gossip=settings)
    module = Model()
    module.step = lambda: accelerator.gossip.step
    torch.seed()  # the order must not depend on the script's seeds
    model, optimizer, loader = accelerator.prepare(
        module, torch.optim.SGD(module.parameters(), LR), DataLoader(DATA, BATCH, shuffle=True)
    )
    if loop == "declared":
        accelerator.prepare_training_data(loader)
    epochs = enumerate([skip_first_batches(loader, 1) if loop == "skipping" else loader] * EPOCHS)
    if loop in ("batches", "lists"):
        epochs = accelerator.gossip.epochs(
            loader, EPOCHS, batches_per_step=NOMINAL if loop == "lists" else None
        )
    evaluated = []
    for _, batches in epochs:
        if loop == "lists":
            batches = itertools.chain.from_iterable(batches)
        if loop == "reading ahead":
            batches = (batch for batch, _ in itertools.pairwise(batches))
        for count, batch in enumerate(batches, 1):
            with contextlib.nullcontext() if loop == "counting" else accelerator.accumulate(model):
                loss = model(**batch)["loss"]
                accelerator.backward(loss)
                if gathers:
                    accelerator.gather(loss.detach())
                if loop != "counting" or count % NOMINAL == 0:
                    optimizer.step()
                    optimizer.zero_grad()
            if accelerator.gossip.step == stop_at:
                accelerator.gossip.request_stop()
        if loop == "plain":
            evaluated.append(
                sorted(x for b in loader for x in accelerator.gather_for_metrics(b["index"]).tolist())
            )
    accelerator.end_training()
    return module.state_dict(), evaluated


@pytest.mark.long_except("plain")
@pytest.mark.parametrize("loop", ["plain", "declared", "batches", "lists"])
def test_accelerate_equals_one_process(loop):
    weights, evaluated = launch(lambda: accumulate(loop))[0]
    assert_epochs_use_each_sample_once()
    assert_counts_follow_the_shares()
    torch.testing.assert_close(weights, one_process("nominal")[0])
    assert evaluated == [list(range(SAMPLES))] * EPOCHS * (loop == "plain")


@pytest.mark.long
@pytest.mark.parametrize("stop_at", [2, 4])
def test_accelerate_resumes_at_the_position_of_the_job(stop_at):
    settings = {"balance": CHANGING, "exact_steps": 1, "checkpoint_dir": "checkpoints"}
    with pytest.raises(SystemExit, match="130"):
        launch(lambda: accumulate("batches", settings, stop_at))
    launch(lambda: accumulate("batches", settings))
    assert_epochs_use_each_sample_once()
    assert_counts_follow_the_shares()


@pytest.mark.long_except("1")
@pytest.mark.parametrize("steps", [1, 2])
def test_accelerate_shuffles_anew_after_an_epoch_that_ends_early(steps):
    """With these shares, the slow peer leaves a pass of one step after its first batch."""

    def train():
        settings = {"algorithm": "all-reduce", "balance": [3, 1]}
        accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=2, gossip=settings)
        module = Model()
        module.step = lambda: accelerator.gossip.step
        model, optimizer, loader = accelerator.prepare(
            module, torch.optim.SGD(module.parameters(), LR), DataLoader(DATA, BATCH, shuffle=True)
        )
        for epoch in range(1, 4):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
                if accelerator.gossip.step == epoch * steps:
                    break
        accelerator.end_training()

    launch(train)
    samples = [frozenset(itertools.chain(*batches)) for batches in combined_steps()]
    assert [len(of_step) for of_step in samples] == [4 * BATCH] * 3 * steps
    assert len(set(samples)) == len(samples)


def train_on_new_iterators(settings, is_declared, per_batch):
    accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=2, gossip=settings)
    module = Model()
    module.step = lambda: accelerator.gossip.step
    model, optimizer, loader = accelerator.prepare(
        module, torch.optim.SGD(module.parameters(), LR), DataLoader(DATA, BATCH, shuffle=True)
    )
    if is_declared:
        accelerator.prepare_training_data(loader)
    for _ in accelerator.gossip.steps(3):
        count = accelerator.gossip.micro_batches
        if per_batch:
            batches = (next(iter(loader)) for _ in range(count))
        else:
            batches = itertools.islice(loader, count)
        for batch in list(batches) if is_declared and not per_batch else batches:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
    accelerator.end_training()


NEW_ITERATORS = {
    "declared": ({"algorithm": "all-reduce", "balance": [3, 1]}, True),
    "undeclared": ({"algorithm": "all-reduce", "balance": [3, 1]}, False),
}


@pytest.mark.long_except("declared")
@pytest.mark.parametrize("kind", NEW_ITERATORS)
def test_accelerate_gives_each_steps_iterator_other_batches(kind):
    launch(lambda: train_on_new_iterators(*NEW_ITERATORS[kind], per_batch=False))
    samples = [frozenset(itertools.chain(*batches)) for batches in combined_steps()]
    assert [len(of_step) for of_step in samples] == [4 * BATCH] * 3
    assert len(set(samples)) == len(samples)


@pytest.mark.long_except("declared")
@pytest.mark.parametrize("kind", NEW_ITERATORS)
def test_accelerate_rejects_an_iterator_for_each_micro_batch(kind):
    with pytest.raises(gossamer.Error, match="from one iterator"):
        launch(lambda: train_on_new_iterators(*NEW_ITERATORS[kind], per_batch=True))


@pytest.mark.long_except("gathering")
@pytest.mark.parametrize("loop", ["gathering", "skipping", "reading ahead", "counting"])
def test_accelerate_rejects_a_loop_that_assumes_equal_counts(loop):
    with pytest.raises(gossamer.Error, match="with balance"):
        launch(lambda: accumulate(loop, gathers=loop == "gathering"))


def gather_after_every_48th_batch(settings, collective, has_checkpoints):
    """Under DDP, that is always the end of a step. With these shares, it is that of step 8 or 24."""
    settings = {"balance": [3, 1], "timeouts": {"stall": "200 ms"}, **settings}
    if has_checkpoints:
        settings["checkpoint_dir"] = "checkpoints"
    accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=NOMINAL, gossip=settings)
    module = Model()
    model, optimizer, loader = accelerator.prepare(
        module, torch.optim.SGD(module.parameters(), LR), DataLoader(DATA * 10, BATCH)
    )
    batches = loader
    if has_checkpoints:
        batches = (batch for _, epoch in accelerator.gossip.epochs(loader, 1) for batch in epoch)
    for count, batch in enumerate(batches, 1):
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        if count % 48 == 0:
            COLLECTIVES[collective](accelerator, loss.detach())
    accelerator.end_training()


COLLECTIVES = {
    "gather": lambda accelerator, loss: accelerator.gather(loss),
    "wait": lambda accelerator, _: accelerator.wait_for_everyone(),
    "torch": lambda _, loss: torch.distributed.all_reduce(loss),
    "save": lambda accelerator, _: accelerator.save_state("state"),
    "gossamer": lambda accelerator, loss: accelerator.gossip.all_reduce(loss),
}


@pytest.mark.long_except("gather-gossip-False", "torch-exact-True")
@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"exact_steps": 2},
        {"algorithm": "choco-sgd", "preset": "tuned", "exact_steps": 2},
        {"algorithm": "all-reduce"},
    ],
    ids=["exact", "gossip", "choco-sgd", "all-reduce"],
)
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_collective_in_different_steps_fails_and_saves(collective, settings, has_checkpoints):
    if collective == "save" and settings.get("algorithm") == "all-reduce":
        collective = "wait"  # as under DDP, that save_state() does not communicate
    with pytest.raises(gossamer.Error, match="With balance, the peers take different numbers of batches"):
        launch(lambda: gather_after_every_48th_batch(settings, collective, has_checkpoints))
    assert list(Path().glob("checkpoints/*/manifest*.json" if has_checkpoints else "out/model-*-step-*"))


@pytest.mark.long
@pytest.mark.parametrize(
    "settings", [{"exact_steps": 2}, {"algorithm": "all-reduce"}], ids=["gossip", "exact"]
)
@pytest.mark.parametrize("place", ["callback", "forward"])
def test_trainer_resumes_after_a_collective_in_different_steps(place, settings):
    """Under DDP, the 12th batch ends the third step. With these shares, it ends the second or the sixth."""

    class Counting(Model):
        batches = 0

        def forward(self, index, labels):
            Counting.batches += 1
            if place == "forward":
                synchronize()
            return super().forward(index, labels)

    def synchronize(*_, **__):
        if Counting.batches == 12:
            torch.distributed.barrier()

    def fit_and_synchronize():
        logging.getLogger("gossamer").addHandler(logging.FileHandler("log"))
        if place == "callback":
            TrainerCallback.on_step_end = synchronize
        fit(settings, Counting, DATA * 3, save_strategy="steps", num_train_epochs=1)

    settings = {"balance": [3, 1], "timeouts": {"stall": "200 ms"}, **settings}
    with pytest.raises(gossamer.Error, match="With balance, the peers take different numbers of batches"):
        launch(fit_and_synchronize)
    assert "the resumed job skips its batches" in Path("log").read_text()
    for peer in range(PEERS):
        Path(f"batches-{peer}").unlink()
    launch(lambda: fit(settings, Model, DATA * 3, save_strategy="steps", num_train_epochs=1))
    steps = list(batches_of(0))
    assert 0 < steps[0] < 6 and steps[-1] == 10


def test_lightning_rejects_balance(tmp_path):
    with pytest.raises(gossamer.Error, match="balance is not supported here, because Lightning"):
        run(Job("lightning", tmp_path, {"balance": "auto"}, accumulation=NOMINAL))
