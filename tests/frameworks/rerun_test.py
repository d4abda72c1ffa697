"""Running a framework's job again continues it, whatever has ended it."""

import contextlib
import dataclasses
import logging.handlers
import multiprocessing
import os
import shutil
import signal
import subprocess
import warnings
from pathlib import Path
from typing import NamedTuple

import lightning
import pytest
import torch
from entry_points import launch, rank
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
from lightning.pytorch.loggers import CSVLogger
from pairwise import pairwise
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.lightning import GossipStrategy
from gossamer.integrations.transformers import GossipTrainer

DATA, BATCH, EPOCH_STEPS, SAVE_EVERY = [{"labels": index} for index in range(16)], 2, 4, 3


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@dataclasses.dataclass
class Script:
    epochs: int = 3
    event: tuple = (None, None)  # its kind, and its moment or the number of steps of this process before it
    settings: dict = dataclasses.field(default_factory=dict)
    loader: str = "sampled"
    evaluates: bool = False
    barrier: object = None  # unlike a collective, it cannot fail when a rank exits
    saves_metrics: bool = False
    checkpoint: str | None = None  # that the Trainer script names
    samples: int = len(DATA)  # of a sampled dataset

    def stops(self, step):
        return self.event == ("early", step)

    def reach(self, moment):
        kind = self.event[0] if self.event[1] == moment else None
        if kind in ("kill", "exception") and moment != "after":
            self.barrier.wait()  # the other ranks have begun this step too
            if rank() != 0:  # which is the one that the frameworks save from
                return
        if kind == "kill":
            signal.raise_signal(signal.SIGKILL)
        if kind == "exception":
            raise NameError("a bug")
        # Rank 0 coordinates the stop. This short run could end before another rank's request arrives there.
        if kind == "signal" and rank() == 0:
            signal.raise_signal(signal.SIGTERM)
        if kind == "pause" and rank() == 1:
            subprocess.run("kill -STOP $PPID; sleep 0.5; kill -CONT $PPID", shell=True, check=True)


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


class Model(lightning.LightningModule):
    def __init__(self, script):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(len(DATA)))
        self.script, self.batches = script, []

    def forward(self, labels):
        if self.training:
            self.script.reach(len(self.batches))
            self.batches.append(labels.tolist())
        elif len(self.batches) == EPOCH_STEPS:
            self.script.reach("evaluation")
        return {"loss": (self.weight[labels] - 1).square().sum()}

    def validation_step(self, batch):
        return self(**batch)

    def training_step(self, batch):
        self.trainer.should_stop |= self.script.stops(self.global_step + 1)
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)


def with_trainer(script, model, settings):
    class Stopper(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= script.stops(state.global_step)

    arguments = TrainingArguments(
        "job",
        use_cpu=True,
        disable_tqdm=True,
        num_train_epochs=script.epochs,
        per_device_train_batch_size=BATCH,
        save_steps=SAVE_EVERY,
        lr_scheduler_type="constant",
        max_steps=script.epochs * EPOCH_STEPS if script.loader == "stream" else -1,
        accelerator_config={"dispatch_batches": False},
        eval_strategy="epoch" if script.evaluates else "no",
    )
    trainer = GossipTrainer(
        model,
        arguments,
        train_dataset=Stream(DATA) if script.loader == "stream" else DATA[: script.samples],
        eval_dataset=DATA[:2],
        optimizers=(model.configure_optimizers(), None),
        callbacks=[Stopper],
        gossip=settings,
    )
    metrics = trainer.train(script.checkpoint).metrics
    if script.saves_metrics:
        trainer.save_metrics("train", metrics)
        trainer.save_state()


def make_loader(script):
    """The framework divides a sampled dataset between the ranks. The other loaders read their own shards."""
    if script.loader == "sampled":
        return DataLoader(DATA[: script.samples], BATCH, shuffle=True)
    shard = DATA[rank() :: 2]
    return DataLoader(Stream(shard), BATCH) if script.loader == "stream" else StatefulDataLoader(shard, BATCH)


def with_lightning(script, model, settings):
    lightning.Trainer(
        strategy=GossipStrategy(**settings),
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=script.epochs,
        callbacks=[ModelCheckpoint("job", every_n_train_steps=SAVE_EVERY)],
        use_distributed_sampler=script.loader == "sampled",
        limit_val_batches=int(script.evaluates),
        num_sanity_val_steps=0,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(model, make_loader(script), DataLoader(DATA[:2]))


def with_accelerate(script, model, settings):
    settings = {"out": "job", "checkpoint": {"every": f"{SAVE_EVERY} steps"}, **settings}
    accelerator = GossipAccelerator(cpu=True, gossip=settings)
    optimizer = model.configure_optimizers()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    loader = accelerator.prepare(make_loader(script)) if script.loader == "sampled" else make_loader(script)

    def all_batches():
        for _, batches in accelerator.gossip.epochs(loader, script.epochs):
            yield from batches
            if script.evaluates:
                with accelerator.averaged_model():
                    model.eval()(torch.tensor([0]))

    for batch in all_batches():
        accelerator.gossip.wait_for_checkpoint()
        accelerator.backward(model.train()(**batch)["loss"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if script.stops(accelerator.gossip.step):
            break
    accelerator.end_training()


def run(front_end, script, peers=2):
    """Returns the batches of each rank, and the final weights."""

    def peer():
        torch.manual_seed(0)
        model = Model(script)
        front_end(script, model, {"algorithm": "d-psgd", "exact_steps": 4, **script.settings})
        script.reach("after")
        return model.batches, model.weight.detach()

    script = dataclasses.replace(script, barrier=multiprocessing.get_context("fork").Barrier(peers))
    batches, weights = zip(*launch(peer, peers), strict=True)
    return list(batches), weights[0]


FRONT_ENDS = [with_trainer, with_lightning, with_accelerate]


class Case(NamedTuple):
    front_end: str
    loader: str
    event: str
    moment: str


FACTORS = Case(
    ["trainer", "lightning", "accelerate"],
    ["sampled", "stream", "stateful"],
    ["signal", "kill", "pause", "exception"],
    ["exact", "boundary", "gossip", "evaluation", "after"],
)
STEPS = {"exact": 1, "boundary": EPOCH_STEPS - 1, "gossip": 7}
CHEAP = [Case(front_end, "sampled", "signal", "boundary") for front_end in FACTORS.front_end]


def is_possible(case):
    return case.loader != "stateful" or case.front_end != "trainer"  # it creates its own loader


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id="-".join(case), marks=() if case in CHEAP else pytest.mark.long)
        for case in dict.fromkeys(CHEAP + pairwise(FACTORS, is_possible))
    ],
)
def test_interrupted_job_continues(case):
    """Reruns, other numbers of peers and elastic_frameworks_test.py complete these cases."""
    front_end = FRONT_ENDS[FACTORS.front_end.index(case.front_end)]
    script = Script(loader=case.loader, evaluates=case.moment == "evaluation")
    batches, weights = run(front_end, script)
    assert sorted(sample for own in batches for batch in own for sample in batch) == sorted(
        script.epochs * list(range(len(DATA)))
    )
    os.rename("job", "undisturbed")
    disturbed = dataclasses.replace(script, event=(case.event, STEPS.get(case.moment, case.moment)))
    if case.event == "pause":
        assert run(front_end, disturbed)[0] == batches
    else:
        with pytest.raises(
            SystemExit if case.event == "signal" and case.moment != "after" else gossamer.Error
        ):
            run(front_end, disturbed)
    rest, resumed = run(front_end, script)
    first, step = len(batches[0]) - len(rest[0]), STEPS.get(case.moment, EPOCH_STEPS)
    if case.event == "pause" or case.moment == "after":
        assert first == len(batches[0])
    elif case.event == "signal":
        assert first >= step + (case.moment != "evaluation")
    else:  # the healthy peer has saved alone
        assert step - (case.moment == "evaluation") <= first <= step + 1
    assert rest == [own[first:] for own in batches]
    assert torch.equal(resumed, weights) or (case.event in ("kill", "exception") and case.moment != "after")


@pytest.mark.parametrize(
    ("front_end", "from_launcher"),
    [(with_trainer, False), pytest.param(with_lightning, True, marks=pytest.mark.long)],
)
def test_finished_job_keeps_its_results(front_end, from_launcher, monkeypatch):
    def results():
        return {path: path.read_bytes() for path in [*Path("report").iterdir(), *Path("job").glob("*.json")]}

    script = Script(1, saves_metrics=True)
    if from_launcher:
        monkeypatch.setenv("GOSSAMER_OUT", "report")
    else:
        script.settings["out"] = "report"
    run(front_end, script)
    first = results()
    assert run(front_end, script)[0] == [[], []]
    assert results() == first

    # A job that was killed after its last checkpoint has yet to export its model.
    os.remove("report/summary.json")
    os.remove("report/model.safetensors")
    run(front_end, script)
    assert Path("report/model.safetensors").exists()
    assert Path("report/attempt-1/peer-0.jsonl").read_bytes() == first[Path("report/peer-0.jsonl")]


@pytest.mark.long_except("with_lightning")
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_survivors_keep_the_work_of_an_exact_run(front_end):
    """With all-reduce, one survivor has the whole state, so no failure changes the result."""
    script = Script(2, settings={"algorithm": "all-reduce", "exact_steps": None})
    batches, weights = run(front_end, script, 4)
    os.rename("job", "undisturbed")
    with pytest.raises(gossamer.Error):
        run(front_end, dataclasses.replace(script, event=("kill", 1)), 4)
    rest, resumed = run(front_end, script, 4)
    assert rest == [own[1:] for own in batches]
    torch.testing.assert_close(resumed, weights)
    assert not Path("job/gossamer-survivors").exists()


@pytest.mark.parametrize("front_end", [with_trainer, pytest.param(with_lightning, marks=pytest.mark.long)])
def test_incomplete_checkpoint_of_a_survivor_is_ignored(front_end, monkeypatch):
    save = torch.save

    def save_and_die(value, *args, **kwargs):
        save(value, *args, **kwargs)
        if rank() == 1 and Path("job/gossamer-survivors").exists():
            signal.raise_signal(signal.SIGKILL)

    with monkeypatch.context() as patch, pytest.raises(gossamer.Error):
        patch.setattr(torch, "save", save_and_die)
        run(front_end, Script(event=("exception", 5)))
    assert Path("job/gossamer-survivors").exists()
    assert len(run(front_end, Script())[0][0]) == 3 * EPOCH_STEPS - SAVE_EVERY
    assert not Path("job/gossamer-survivors").exists()


@pytest.mark.long
@pytest.mark.parametrize("spell", [os.path.abspath, os.path.relpath])
@pytest.mark.parametrize("step", [EPOCH_STEPS, SAVE_EVERY])
def test_job_that_names_its_checkpoint_keeps_the_earlier_metrics(spell, step):
    settings = {"out": "report"}
    run(with_trainer, Script(1, settings=settings))
    metrics = Path("report/peer-0.jsonl").read_text()
    batches, _ = run(with_trainer, Script(2, settings=settings, checkpoint=spell(f"job/checkpoint-{step}")))
    assert len(batches[0]) == 2 * EPOCH_STEPS - step
    assert Path("report/attempt-1/peer-0.jsonl").read_text() == metrics


def with_saved_state(script, model, settings):
    """Accelerate with its own checkpoints. It trains one more epoch."""
    accelerator = GossipAccelerator(cpu=True, gossip=settings)
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), make_loader(script))
    if Path("job").exists():
        accelerator.load_state("job")
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state("job")
    accelerator.end_training()


WITHOUT_PEER_STATE = {
    "all-reduce": {"algorithm": "all-reduce", "exact_steps": None},
    "omitted": {"save_peer_state": False},
}


@pytest.mark.long_except("with_trainer-all-reduce", "with_lightning-omitted", "with_saved_state-all-reduce")
@pytest.mark.parametrize("kind", WITHOUT_PEER_STATE)
@pytest.mark.parametrize("front_end", [with_trainer, with_lightning, with_saved_state])
def test_checkpoint_without_peer_state_refuses_another_job(front_end, kind):
    def resume(epochs, text, samples=12, **settings):
        settings = {**WITHOUT_PEER_STATE[kind], "job": {"text": text}, **settings}
        return run(front_end, Script(epochs, settings=settings, samples=samples))[0][0]

    resume(1, "a", len(DATA))
    with pytest.raises(gossamer.Error, match="text is 'b' here, but 'a'.*accept_changed_job"):
        resume(2, "b", len(DATA))
    with pytest.raises(gossamer.Error, match="dataset is '12' here, but '16'.*accept_changed_job"):
        resume(1, "a")  # although the job is complete
    assert resume(2, "b", **{"checkpoint.accept_changed_job": True})
    assert resume(3, "b")  # the checkpoints now have the new job


@pytest.mark.long_except("with_trainer")
@pytest.mark.parametrize("front_end", [with_trainer, with_lightning])
def test_checkpoint_of_a_survivor_refuses_another_job(front_end):
    with pytest.raises(gossamer.Error):
        run(front_end, Script(event=("kill", 2), settings={"job": {"text": "a"}}))
    with pytest.raises(gossamer.Error, match="gossamer-survivors.*text is 'b' here, but 'a'"):
        run(front_end, Script(settings={"job": {"text": "b"}}))


def test_damaged_job_record_is_refused_and_a_missing_one_is_not():
    def load(record):
        accelerator = GossipAccelerator(cpu=True, gossip={"job": {"text": "b"}})
        accelerator.prepare(torch.nn.Linear(1, 1))
        if record is None:
            path.unlink()
        else:
            path.write_bytes(record)
        accelerator.load_state("state")
        accelerator.end_training()

    def check():
        accelerator = GossipAccelerator(cpu=True, gossip={"job": {"text": "a"}})
        accelerator.prepare(torch.nn.Linear(1, 1))
        accelerator.end_training()
        accelerator.save_state("state")
        intact = path.read_bytes()
        with pytest.raises(gossamer.ConfigError, match="text is 'b' here, but 'a'"):
            load(intact)
        too_large = intact + b" " * 2**20
        for record in b"", b"\xff", b"[]", b"{}", b"[" * 10**5, intact.replace(b'"a"', b"1"), too_large:
            with pytest.raises(gossamer.ConfigError, match="damaged gossamer_job_record"):
                load(record)
        load(None)

    path = Path("state/gossamer_job_record.json")
    launch(check, 1)


def test_survivor_saves_a_pretrained_model():
    """Unlike other modules, such a model writes its own files, and normally only on rank 0."""
    barrier = multiprocessing.get_context("fork").Barrier(2)

    def train(event):
        script, steps = Script(event=event, barrier=barrier), []

        class Interrupter(TrainerCallback):
            def on_step_begin(self, args, state, control, **_):
                script.reach(state.global_step)
                steps.append(state.global_step)

        config = GPT2Config(vocab_size=8, n_embd=4, n_head=1, n_layer=1, bos_token_id=0, eos_token_id=0)
        arguments = TrainingArguments("job", use_cpu=True, disable_tqdm=True, max_steps=4)
        data = [{"input_ids": [1, 2], "labels": [1, 2]}] * 64
        GossipTrainer(GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[Interrupter]).train()
        return steps

    with pytest.raises(gossamer.Error):
        launch(lambda: train(("exception", 2)))
    assert list(Path("job/gossamer-survivors").glob("*/model.safetensors"))
    assert launch(lambda: train((None, None))) == [[2, 3]] * 2


def test_asynchronous_accelerate_peers_begin_their_epochs_alone():
    """They may resume in different epochs. Here, only rank 1 has a third one."""

    def train():
        torch.manual_seed(rank())
        accelerator = GossipAccelerator(cpu=True, gossip={"algorithm": "ad-psgd", "exact_steps": 0})
        _, loader = accelerator.prepare(torch.nn.Linear(1, 1), DataLoader(range(16), BATCH, shuffle=True))
        epochs = accelerator.gossip.epochs(loader, 2 + rank())
        samples = [[sample for batch in batches for sample in batch.tolist()] for _, batches in epochs]
        accelerator.end_training()
        return samples

    first, second = launch(train)
    assert [sorted(a + b) for a, b in zip(first, second)] == [list(range(16))] * 2
    assert first[0] != first[1] and len(second[2]) == 8


def test_plain_accelerate_loop_explains_why_it_cannot_save():
    def train():
        accelerator = GossipAccelerator(cpu=True)
        model = accelerator.prepare(torch.nn.Linear(1, 1))
        torch.distributed.barrier()
        if rank() == 0:
            return accelerator.gossip.abort(NameError("a bug"))
        with pytest.raises(gossamer.PeerLostError, match=r"last save_state\(\).*gossip.steps\(\)"):
            accelerator.backward(model(torch.ones(1)).sum())

    launch(train)


@pytest.mark.long
def test_force_does_not_discard_an_unfinished_job():
    with pytest.raises(SystemExit):
        run(with_trainer, Script(event=("signal", 1)))
    assert len(run(with_trainer, Script(settings={"force": True}))[0][0]) < 3 * EPOCH_STEPS - 1


@pytest.mark.long
@pytest.mark.parametrize(
    "stop", [pytest.param(None, id="total", marks=pytest.mark.long), pytest.param(5, id="early")]
)
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_finished_job_is_repeated_extended_or_replaced(front_end, stop):
    if stop and front_end is with_lightning:  # it counts an epoch that is stopped early as complete
        stop = EPOCH_STEPS
    batches, weights = run(front_end, Script(2, ("early", stop)))
    assert len(batches[0]) == (stop or 2 * EPOCH_STEPS)
    rest, again = run(front_end, Script(2))
    assert rest == [[], []]
    torch.testing.assert_close(again, weights)
    rest, _ = run(front_end, Script(3))
    used = [sample for own in batches + rest for batch in own for sample in batch]
    assert sorted(used) == sorted(3 * list(range(len(DATA))))
    if not stop:
        with pytest.raises(gossamer.Error, match="beyond"):
            run(front_end, Script(1))
        assert len(run(front_end, Script(1, settings={"force": True}))[0][0]) == EPOCH_STEPS


@pytest.mark.long
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_other_peer_count_does_not_skip_samples(front_end):
    with pytest.raises(gossamer.Error):
        run(front_end, Script(event=("kill", 7)))
    with pytest.raises(gossamer.Error, match=r"ConfigError: .*(skip or repeat|cannot divide)"):
        run(front_end, Script(), 1)


@pytest.mark.long_except("with_trainer")
@pytest.mark.parametrize("front_end", [with_trainer, with_lightning, with_accelerate])
def test_job_whose_processes_have_exited_cleanly_changes_no_file(front_end):
    def start(epochs=1, export_fails=False, **options):
        def peer():
            script = Script(epochs, **options)
            model = Model(script)
            settings = {"checkpoint_dir": "job", "out": None}  # launch() refuses an `out` with results
            front_end(script, model, settings if front_end is with_accelerate else {})
            if export_fails:
                raise OSError("the disk is full")
            return len(model.batches)

        return gossamer.launch(peer, 2).values

    def files():
        return {path: path.read_bytes() for path in Path("job").rglob("*") if path.is_file()}

    with pytest.raises(gossamer.Error, match="the disk is full"):
        start(export_fails=True)
    assert start() == [0, 0]  # it is requeued, and exports
    before = files()
    with pytest.raises(gossamer.ConfigError, match=r"has already finished.*load .*start anew"):
        start()
    assert files() == before
    if front_end is with_trainer:
        assert start(checkpoint=True) == [0, 0]
    assert start(epochs=2) == [EPOCH_STEPS] * 2


def test_trainer_inside_out_starts_over_without_removing_other_files():
    run(with_trainer, Script(1, settings={"out": "."}), 1)
    Path("job/checkpoint-3-best").mkdir()
    batches, _ = run(with_trainer, Script(1, settings={"out": ".", "force": True}), 1)
    assert batches[0] and Path("job/checkpoint-3-best").exists()


@pytest.mark.long
def test_checkpoints_of_another_program_are_kept():
    Path("job/checkpoint-3").mkdir(parents=True)
    for force in False, True:
        with pytest.raises(gossamer.Error, match="checkpoints of another program"):
            run(with_trainer, Script(settings={"force": force}))
    assert Path("job/checkpoint-3").exists()

    def save():
        accelerator = GossipAccelerator(cpu=True)
        accelerator.prepare(torch.nn.Linear(1, 1))
        accelerator.save_state("state")
        accelerator.end_training()

    launch(save)
    with pytest.raises(gossamer.Error, match="state of an earlier job"):
        launch(save)


class NoisyModel(Model):
    """Draws random numbers in each step, and validates best after its second epoch."""

    def training_step(self, batch):
        return super().training_step(batch)["loss"] * torch.rand(())

    def validation_step(self, batch):
        self.log("error", abs(self.current_epoch - 1.0), sync_dist=True)


class Halver(lightning.Callback):
    def on_train_end(self, trainer, module):
        module.weight.data /= 2


def make_trainer(**options):
    return lightning.Trainer(
        strategy=GossipStrategy(algorithm="d-psgd", exact_steps=2),
        accelerator="cpu",
        devices=2,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"max_epochs": 5, "logger": False, **options},
    )


def fit(trainer, stop=None, ckpt_path=None):
    """Returns the number of steps that were taken, the weights, and Gossamer's messages."""
    torch.manual_seed(rank())
    model, log = NoisyModel(Script(event=("signal", stop))), logging.handlers.BufferingHandler(100)
    logging.getLogger("gossamer").addHandler(log)
    with pytest.raises(SystemExit) if stop else contextlib.nullcontext():
        trainer.fit(model, DataLoader(DATA, BATCH), DataLoader(DATA[:2]), ckpt_path=ckpt_path)
    logging.getLogger("gossamer").removeHandler(log)
    return len(model.batches), model.weight.tolist(), " ".join(item.getMessage() for item in log.buffer)


@pytest.mark.long
def test_lightning_continues_with_its_callbacks_and_random_numbers():
    def best(name, stop=None):
        callbacks = [ModelCheckpoint(monitor="error"), Halver()]
        trainer = make_trainer(default_root_dir=name, logger=CSVLogger(name), callbacks=callbacks)
        return *fit(trainer, stop), Path(trainer.checkpoint_callback.best_model_path).name

    def last(stop=None):
        saver = ModelCheckpoint("last", save_last=True, every_n_train_steps=7, save_top_k=-1)
        return fit(make_trainer(callbacks=[saver, Halver()]), stop, "last")

    def second_attempt():
        within_epoch = make_trainer(default_root_dir="copy", callbacks=[Halver()])
        return best("best"), last(), fit(within_epoch, ckpt_path="last/epoch=1-step=7.ckpt")

    (steps, weights, _, name), *stopped = launch(lambda: (best("undisturbed"), best("best", 9), last(8)))[0]
    *resumed, copied = launch(second_attempt)[0]
    repeated = launch(lambda: (best("best"), last()))[0]
    for first, second, third in zip(stopped, resumed, repeated, strict=True):
        assert "the same command continues" in first[2]
        assert (first[0] + second[0], third[0]) == (steps, 0)
        assert second[1] == third[1] == weights
    assert name == resumed[0][3] == repeated[0][3] == "epoch=1-step=8.ckpt"
    assert copied[:2] == (steps - 7, weights)


@pytest.mark.parametrize(
    ("job", "counter"),
    [
        pytest.param("SLURM_JOB_ID", "SLURM_RESTART_COUNT", marks=pytest.mark.long),
        ("TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT"),
    ],
)
def test_restarted_lightning_job_finds_its_logger_version(job, counter):
    def attempt(name, restarts, stop=None):
        os.environ.update({job: name, counter: str(restarts)})
        return fit(make_trainer(logger=CSVLogger("logs")), stop)[0]

    first = launch(lambda: attempt("7", 0, 2))[0]
    assert launch(lambda: attempt("8", 1, 9))[0] > 9  # another job, which had not saved before its restart
    assert first + launch(lambda: attempt("7", 1))[0] == 5 * EPOCH_STEPS
    assert len(list(Path("logs").glob("*/*/checkpoints"))) == 2


@pytest.mark.long
def test_complete_lightning_job_ends_with_the_same_weights():
    def attempt():
        callbacks = StochasticWeightAveraging(0.02, swa_epoch_start=2), Halver()
        return [
            fit(make_trainer(default_root_dir=f"job{index}", max_epochs=3, callbacks=[callback]))[:2]
            for index, callback in enumerate(callbacks)
        ]

    expected = [(0, pytest.approx(weights)) for _, weights in launch(attempt)[0]]
    assert launch(attempt)[0] == expected
    for index in range(2):  # as if the job had been killed after its last checkpoint
        Path(f"job{index}/gossamer-result.pt").unlink()
    assert launch(attempt)[0] == expected


@contextlib.contextmanager
def recorded_warnings():
    """Yields a list, to which it adds the messages on exit."""
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield messages
    messages += [str(warning.message) for warning in caught]


def test_distributed_sampler_continues_an_interrupted_lightning_epoch():
    def resume(name, create_loader, **options):
        """Returns whether resuming in the first epoch warns, and whether it uses the rest of that epoch."""
        models = Model(Script()), Model(Script())
        with recorded_warnings() as messages:
            for model, checkpoint in zip(models, [None, f"{name}-0/epoch=0-step=1.ckpt"]):
                saver = ModelCheckpoint(f"{name}-{bool(checkpoint):d}", every_n_train_steps=1, save_top_k=-1)
                trainer = make_trainer(max_epochs=1, callbacks=[saver], **options)
                trainer.fit(model, create_loader(), ckpt_path=checkpoint)
        warns = any("use a DistributedSampler" in message for message in messages)
        return warns, models[1].batches == models[0].batches[1:]

    def run():
        torch.manual_seed(0)
        shard, own = DATA[rank() :: 2], {"use_distributed_sampler": False}
        return [
            resume("shuffled", lambda: DataLoader(shard, BATCH, shuffle=True), **own),
            resume("wrapped", lambda: DataLoader(DATA, BATCH, sampler=SubsetRandomSampler(range(len(DATA))))),
            resume("remedy", lambda: DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA)), **own),
        ]

    assert launch(run)[0] == [(True, False), (True, False), (False, True)]


def test_local_path_saves_the_state_of_lightning_peers():
    def save(directory):
        with recorded_warnings() as messages:
            fit(make_trainer(max_epochs=1, callbacks=[ModelCheckpoint(directory)]))
        return any("use a local path" in message for message in messages)

    assert launch(lambda: [save("memory://job"), save("job")])[0] == [True, False]
    assert list(Path("job").glob("*.ckpt.gossamer/*"))


@pytest.mark.long
def test_remedies_continue_a_lightning_job_with_logger_versions():
    def attempt(epochs):
        def with_logger(name, ckpt_path=None, **options):
            trainer = make_trainer(logger=CSVLogger(name), max_epochs=epochs, **options)
            steps, _, messages = fit(trainer, ckpt_path=ckpt_path)
            return steps, "each logger version is a new job" in messages

        earlier = next(Path("chosen").glob("*/version_0/checkpoints/*.ckpt"), None)
        return [
            with_logger("plain"),
            with_logger("chosen", earlier),
            with_logger("named", callbacks=[ModelCheckpoint("dirpath")]),
        ]

    assert launch(lambda: attempt(1))[0] == [(EPOCH_STEPS, False)] * 3
    assert launch(lambda: attempt(2))[0] == [(2 * EPOCH_STEPS, True), *[(EPOCH_STEPS, False)] * 2]


def test_each_lightning_loop_continues_in_its_own_directory():
    def attempt(*directories):
        results = [fit(make_trainer(default_root_dir=name, max_epochs=1)) for name in directories]
        return [(steps, "its own trainer and directory" in messages) for steps, _, messages in results]

    expected = [(EPOCH_STEPS, warns) for warns in (False, True, False)]
    assert launch(lambda: attempt("shared", "shared", "own"))[0] == expected
    assert launch(lambda: attempt("own"))[0] == [(0, False)]


@pytest.mark.long
def test_removing_the_checkpoint_of_a_survivor_resumes_from_the_common_one():
    with pytest.raises(gossamer.Error):
        run(with_trainer, Script(event=("exception", 5)))
    shutil.rmtree("job/gossamer-survivors")
    assert len(run(with_trainer, Script())[0][0]) == 3 * EPOCH_STEPS - SAVE_EVERY


@pytest.mark.long
def test_lightning_says_when_the_same_command_does_not_continue():
    def first_attempt():
        trainer = make_trainer(default_root_dir="refit", max_epochs=1)
        fit(trainer)
        trainer.fit_loop.max_epochs = 5
        fit(make_trainer(default_root_dir="phases", max_epochs=1))
        later = trainer, make_trainer(default_root_dir="phases"), make_trainer(logger=CSVLogger("logs"))
        return [fit(item, 1)[2] for item in later]

    def second_attempt():
        for name in "refit", "phases":
            with pytest.raises(gossamer.ConfigError, match=r"only loop 2 and resume it from .*resume.ckpt"):
                fit(make_trainer(default_root_dir=name, max_epochs=1))
        return fit(make_trainer(logger=CSVLogger("logs"), max_epochs=1))[2]

    for messages in launch(first_attempt)[0]:
        assert "to continue, resume from" in messages and "the same command continues" not in messages
    assert "each logger version is a new job" in launch(second_attempt)[0]


@pytest.mark.long
def test_trainer_keeps_the_last_checkpoint_besides_the_best():
    def attempt():
        results = []
        for strategy in "epoch", "best":
            arguments = TrainingArguments(
                strategy,
                use_cpu=True,
                disable_tqdm=True,
                per_device_train_batch_size=BATCH,
                eval_strategy="epoch",
                save_strategy=strategy,
                save_total_limit=1,
                metric_for_best_model="loss",
                greater_is_better=True,  # so the first epoch is the best
                learning_rate=0.1,
                load_best_model_at_end=strategy == "epoch",
            )
            model = Model(Script())
            trainer = GossipTrainer(model, arguments, train_dataset=DATA, eval_dataset=DATA)
            results.append((trainer.train().global_step, len(model.batches), model.weight.tolist()))
        return results

    first = launch(attempt)[0]
    assert launch(attempt)[0] == [(3 * EPOCH_STEPS, 0, weights) for *_, weights in first]
    for strategy in "epoch", "best":
        shutil.rmtree(f"{strategy}/checkpoint-{3 * EPOCH_STEPS}")
    assert launch(attempt)[0] == [(3 * EPOCH_STEPS, 2 * EPOCH_STEPS, weights) for *_, weights in first]
