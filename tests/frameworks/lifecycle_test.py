"""Evaluation, checkpoints, logging and failures when peers have different models."""

import math
import multiprocessing
import os
import signal
import warnings
from dataclasses import replace
from statistics import mean

import accelerate
import lightning
import pytest
import timm
import torch
from accelerate.utils import (
    DDPCommunicationHookType,
    DistributedDataParallelKwargs,
    extract_model_from_parallel,
)
from architectures import CLASSES, Task
from entry_points import (
    ENTRY_POINTS,
    FRAMEWORKS,
    OPTIMIZERS,
    TRAIN,
    Job,
    launch,
    load_weights,
    rank,
    run,
    train,
    training_arguments,
    validation_loss,
)
from lightning.pytorch.callbacks import (
    ModelCheckpoint,
    OnExceptionCheckpoint,
    StochasticWeightAveraging,
)
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments, Trainer, TrainerCallback
from transformers.modeling_utils import unwrap_model

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.transformers import GossipTrainer

CHOCO = {"algorithm": "choco-sgd", "topology": "ring", "compression": "sign", "mixing": {"step_size": 0.4}}
LOCAL_ONLY = {"algorithm": "d-psgd", "synchronization": {"local_steps": 1000}}
ALGORITHMS = {
    "d-psgd": {"algorithm": "d-psgd"},
    "choco-sgd": CHOCO,
    "ad-psgd": {"algorithm": "ad-psgd"},
    "diloco": {
        "algorithm": "d-psgd",
        "synchronization": {"local_steps": 4, "average_every": 1},  # checkpoints fall between exchanges
        "outer": {"lr": 0.7, "momentum": 0.9, "nesterov": True},
    },
}
full = pytest.mark.full


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def resumed(job, **changes):
    return replace(job, directory=job.directory / "resumed", resume=job.checkpoint(0), **changes)


def tensorboard_values(directory, name):
    logs = [EventAccumulator(str(file)).Reload() for file in directory.rglob("events.out.*")]
    return [e.value for log in logs for tag in log.Tags()["scalars"] if name in tag for e in log.Scalars(tag)]


@pytest.mark.long_except("choco-sgd-trainer", "ad-psgd-accelerate", "diloco-lightning")
@pytest.mark.parametrize("entry_point", ["wrapper", *FRAMEWORKS])
@pytest.mark.parametrize(
    "algorithm", [pytest.param(a, marks=() if a == "choco-sgd" else full) for a in ALGORITHMS]
)
def test_learn_save_reload_resume(tmp_path, entry_point, algorithm):
    job = Job(entry_point, tmp_path, ALGORITHMS[algorithm], epochs=3, save=True)
    first, second = run(job)
    assert sorted(first.samples + second.samples) == sorted(3 * list(range(len(TRAIN))))
    assert_equal(first.weights, second.weights)
    assert validation_loss(first.weights) < math.log(CLASSES) / 2
    saved = [load_weights(job.checkpoint(epoch)) for epoch in range(3)]
    assert first.validation_losses == pytest.approx(list(map(validation_loss, saved)), abs=1e-5)
    if algorithm != "diloco":  # finishing applies one more outer step
        torch.testing.assert_close(saved[-1], dict(first.weights))
    if entry_point in FRAMEWORKS:
        assert tensorboard_values(tmp_path, "gossip/bytes_sent")[-1] > 0

    for actual, expected in zip(run(resumed(job)), (first, second)):
        assert len(actual.losses) == 12
        if algorithm == "ad-psgd":
            assert validation_loss(actual.weights) < first.validation_losses[0]
        else:
            assert actual.losses == expected.losses[6:]
            assert_equal(actual.weights, expected.weights)


@pytest.mark.long
@full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
@pytest.mark.parametrize(
    "before, peers_before, after, peers_after",
    [
        pytest.param(ALGORITHMS["diloco"], 3, ALGORITHMS["diloco"], 2, id="peers"),
        pytest.param(CHOCO, 3, {**CHOCO, "topology": "star"}, 3, id="topology", marks=pytest.mark.long),
        pytest.param(CHOCO, 2, {**CHOCO, "compression": "qsgd"}, 2, id="codec", marks=pytest.mark.long),
        pytest.param(None, 2, CHOCO, 2, id="from-ddp"),
    ],
)
def test_resume_with_other_settings(tmp_path, entry_point, before, peers_before, after, peers_after):
    job = Job(entry_point, tmp_path, before, epochs=4, save=True)
    original = run(job, peers_before)[0]
    result = run(replace(resumed(job, gossip=after), resume=job.checkpoint(2), epochs=5), peers_after)[0]
    steps = len(original.losses) // 4
    assert mean(result.losses[:steps]) < 1.5 * mean(original.losses[2 * steps :])
    assert max(result.validation_losses[-2:]) < original.validation_losses[2] + 0.02


@pytest.mark.long
@full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_checkpoint_without_peer_state(tmp_path, entry_point):
    job = Job(entry_point, tmp_path, {**CHOCO, "save_peer_state": False}, epochs=2, save=True)
    original = run(job)[0]
    assert not any(path.is_dir() for path in tmp_path.rglob("*gossamer*"))
    assert validation_loss(load_weights(job.checkpoint(0))) == pytest.approx(
        original.validation_losses[0], abs=1e-5
    )

    def resume():
        warnings.filterwarnings("error", "no per-peer state")
        return train(resumed(job))

    result = launch(resume)[0]
    assert len(result.losses) == 6
    assert result.validation_losses[-1] < original.validation_losses[0]


def test_libraries_unwrap_the_wrapper():
    def peer():
        module = torch.nn.Linear(2, 1)
        model = gossamer.GossipDataParallel(module, out=None)
        with model.gossip:
            for unwrap in extract_model_from_parallel, unwrap_model, timm.utils.unwrap_model:
                assert unwrap(model) is module
            assert list(lightning.fabric.strategies.DDPStrategy().get_module_state_dict(model)) == [
                "weight",
                "bias",
            ]

    launch(peer, 1)


@pytest.mark.long
@full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_resume_after_one_peer_skipped_a_step(tmp_path, entry_point):
    job = Job(entry_point, tmp_path, CHOCO, epochs=2, save=True, loss_scaling=True)
    expected = run(replace(job, on_batch=lambda i, loss: loss * math.inf if (i, rank()) == (2, 1) else loss))
    assert_equal(run(resumed(job))[0].weights, expected[0].weights)


def unlearn_after_first_epoch(index, loss):
    return loss if index < 6 else -100 * loss


@full
def test_trainer_loads_best_model(tmp_path):
    options = {"load_best_model_at_end": True, "save_total_limit": 1, "lr_scheduler_type": "constant"}
    job = Job("trainer", tmp_path, ALGORITHMS["diloco"], epochs=4, save=True, options=options)
    for result in run(replace(job, on_batch=unlearn_after_first_epoch)):
        assert min(result.validation_losses) < result.validation_losses[-1]
        assert validation_loss(result.weights) == pytest.approx(min(result.validation_losses), abs=1e-5)
    assert len(list(tmp_path.glob("checkpoint-*"))) == 2  # a rerun needs the last one too


@pytest.mark.long
@full
def test_lightning_keeps_best_and_last(tmp_path):
    savers = [
        ModelCheckpoint(tmp_path, "best", monitor="validation_loss", save_on_train_epoch_end=False),
        ModelCheckpoint(tmp_path, "{epoch}", save_last=True),
    ]
    job = Job("lightning", tmp_path, CHOCO, epochs=3, save=True, options={"callbacks": savers})
    losses = run(replace(job, on_batch=unlearn_after_first_epoch))[0].validation_losses
    assert min(losses) < losses[-1]
    assert validation_loss(load_weights(tmp_path / "best.ckpt")) == pytest.approx(min(losses), abs=1e-5)
    owners = sorted(state.parent.stem for state in tmp_path.glob("*.gossamer/*"))
    assert owners == ["best.ckpt", "epoch=2.ckpt", "last.ckpt"]


@full
def test_lightning_saves_on_sigterm(tmp_path):
    def terminate_one_peer(index, loss):
        if (index, rank()) == (2, 1):
            signal.raise_signal(signal.SIGTERM)
        return loss

    def peer():
        options = {"callbacks": [OnExceptionCheckpoint(tmp_path)]}
        with pytest.raises(SystemExit, match="143"):
            train(Job("lightning", tmp_path, CHOCO, save=True, on_batch=terminate_one_peer, options=options))

    launch(peer)
    assert validation_loss(load_weights(tmp_path / "on_exception.ckpt")) < math.log(CLASSES)


def hold_back(slow_rank):
    """Returns a batch hook that keeps one rank in its second batch until the other reaches its last."""
    reached = multiprocessing.Event()

    def on_batch(index, loss):
        if (index, rank()) == (1, slow_rank):
            assert reached.wait(60), "the other peer is waiting for this one"
        elif index == 5:
            reached.set()
        return loss

    return on_batch


@pytest.mark.long_except("accelerate")
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_no_barrier_per_step(tmp_path, entry_point):
    run(Job(entry_point, tmp_path, LOCAL_ONLY, on_batch=hold_back(0)))


@pytest.mark.long_except("1")
@full
@pytest.mark.parametrize("slow_rank", [0, 1])
def test_async_straggler_reaches_framework_collective(tmp_path, slow_rank):
    run(Job("trainer", tmp_path, ALGORITHMS["ad-psgd"], save=True, on_batch=hold_back(slow_rank)))


@full
def test_token_counting_is_no_barrier(tmp_path):
    on_batch = hold_back(0)

    def peer():
        model = Task("llama").network
        data = [{"input_ids": sample["tokens"], "labels": sample["tokens"]} for sample in TRAIN]
        arguments = training_arguments(Job("trainer", tmp_path, None))
        trainer = GossipTrainer(model, arguments, train_dataset=data, gossip=LOCAL_ONLY)
        model.register_forward_pre_hook(lambda *_: on_batch(trainer.state.global_step, None))
        trainer.train()

    launch(peer)


@pytest.mark.long_except("all-reduce-accelerate")
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
@pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce"])
def test_resume_refuses_a_changed_learning_rate(tmp_path, monkeypatch, entry_point, algorithm):
    def resume(optimizer):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            result = train(replace(resumed(job, optimizer=optimizer, epochs=2), save=False))
        assert not any("no effect" in str(warning.message) for warning in caught)
        return [float(loss) for loss in result.losses]

    monkeypatch.setitem(OPTIMIZERS, "faster", lambda parameters: torch.optim.AdamW(parameters, lr=0.5))
    job = Job(entry_point, tmp_path, {"algorithm": algorithm}, save=True)
    run(job)
    losses, _ = launch(lambda: resume("adamw"))
    with pytest.raises(gossamer.ConfigError, match="lr of AdamW is 0.5 here, but 0.01 in the checkpoint"):
        launch(lambda: resume("faster"))
    monkeypatch.setenv("GOSSAMER_CHECKPOINT_ACCEPT_CHANGED_JOB", "true")
    assert launch(lambda: resume("adamw"))[0] == losses
    faster, _ = launch(lambda: resume("faster"))
    assert faster[0] == losses[0] and faster[1] != pytest.approx(losses[1], rel=0.01)


def test_reference_model_follows_the_averaged_model(tmp_path):
    class Synchronizes(TrainerCallback):  # as TRL does with sync_ref_model=True
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step % args.ref_model_sync_steps == 0:
                model.reference[0].load_state_dict(model.state_dict())

    def peer():
        arguments = training_arguments(Job("trainer", tmp_path, None, options={"learning_rate": 0.01}))
        arguments.sync_ref_model, arguments.ref_model_sync_steps = True, 3
        task = Task("convnet")
        task.reference = [Task("convnet")]
        trainer = GossipTrainer(
            task, arguments, train_dataset=TRAIN, gossip=LOCAL_ONLY, callbacks=[Synchronizes]
        )
        trainer.ref_model = task.reference[0]
        trainer.train()
        torch.testing.assert_close(trainer.ref_model.state_dict(), task.state_dict())

    launch(peer)


def test_warning_about_collectives_recommends_only_what_is_not_set(tmp_path):
    def remedy(local_metrics):
        arguments = training_arguments(Job("trainer", tmp_path, None))
        return GossipTrainer(Task("convnet"), arguments, local_metrics=local_metrics)._collectives_remedy()

    ((neither, metrics, both),) = launch(lambda: [remedy(value) for value in (False, True, "gather")], 1)
    assert "local_metrics=True" in neither and "local_metrics='gather'" in neither
    assert "local_metrics=True" not in metrics and "local_metrics='gather'" in metrics
    assert "local_metrics" not in both


@pytest.mark.long_except("gather-gather")
@full
@pytest.mark.parametrize("local_metrics, method", [(True, "gather_for_metrics"), ("gather", "gather")])
def test_local_metrics_are_no_barrier(tmp_path, local_metrics, method):
    on_batch = hold_back(0)

    class GatheringTrainer(Trainer):  # as TRL's trainers do
        def compute_loss(self, model, *args, **kwargs):
            assert getattr(self.accelerator, method)(torch.tensor(rank())).tolist() == (
                [rank()] if model.training else [0, 1]
            )
            return super().compute_loss(model, *args, **kwargs)

    class Combined(GossipTrainer, GatheringTrainer):
        pass

    def peer():
        arguments = training_arguments(Job("trainer", tmp_path, None))
        task = Task("convnet", on_batch)
        trainer = Combined(
            task, arguments, train_dataset=TRAIN, gossip=LOCAL_ONLY, local_metrics=local_metrics
        )
        trainer.train()
        assert "eval_loss" in trainer.evaluate(TRAIN)

    launch(peer)


@pytest.mark.long_except("accelerate")
@full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_report_has_training_loss(tmp_path, entry_point):
    losses = run(Job(entry_point, tmp_path, {**CHOCO, "out": tmp_path / "out"}, accumulation=2))[0].losses
    recorded = gossamer.results(tmp_path / "out").metrics.query("peer == 0")["loss"].dropna()
    assert min(losses) - 1e-4 <= recorded.mean() <= max(losses)


@pytest.mark.long_except("evaluating")
@full
@pytest.mark.parametrize("action", ["state_dict", "evaluating", None])
def test_accelerate_warns_about_local_model(tmp_path, action):
    def peer():
        accelerator = GossipAccelerator(cpu=True, gossip={**LOCAL_ONLY, "out": tmp_path})
        model = accelerator.prepare(torch.nn.Linear(2, 1))
        optimizer = OPTIMIZERS["sgd"](model.parameters())
        for _ in range(2):
            accelerator.backward(model(torch.randn(2)))
            optimizer.step()
        with warnings.catch_warnings(record=True) as caught, torch.no_grad():
            warnings.simplefilter("always")
            if action:
                model.state_dict() if action == "state_dict" else model.eval()(torch.randn(2))
            accelerator.end_training()
        return [action in str(w.message) for w in caught if "one peer's local model" in str(w.message)]

    assert launch(peer, 2) == [[True] if action else [], []]
    assert (tmp_path / "model.safetensors").exists()


@full
def test_accelerate_rejects_saving_on_one_rank(tmp_path):
    def peer():
        accelerator = GossipAccelerator(cpu=True, gossip={"algorithm": "d-psgd"})
        model = accelerator.prepare(torch.nn.Linear(2, 1))
        optimizer = OPTIMIZERS["sgd"](model.parameters())
        with pytest.raises(gossamer.Error) as error:
            for _ in range(2):
                accelerator.backward(model(torch.randn(2)))
                optimizer.step()
                if accelerator.is_main_process:
                    accelerator.save_state(tmp_path)
        return str(error.value)

    assert "all processes call save_state()" in launch(peer)[0]


@pytest.mark.long
@full
def test_trainer_subclass_trains_twice(tmp_path):
    class Translator(GossipTrainer, Seq2SeqTrainer):
        pass

    def peer():
        data = [{"input_ids": sample["tokens"], "labels": sample["tokens"]} for sample in TRAIN]
        arguments = Seq2SeqTrainingArguments(tmp_path, use_cpu=True, max_steps=2, learning_rate=0.01)
        trainer = Translator(Task("t5").network, arguments, train_dataset=data, gossip=CHOCO)
        for _ in range(2):
            before = trainer.evaluate(data)["eval_loss"]
            trainer.train()
            assert trainer.evaluate(data)["eval_loss"] < before
        return trainer.model.state_dict()

    first, second = launch(peer)
    assert_equal(first, second)
    reloaded = Task("t5").network.from_pretrained(tmp_path / "checkpoint-2")
    torch.testing.assert_close(reloaded.state_dict(), first)


@pytest.mark.long
@pytest.mark.skipif(lightning.__version__.startswith("2.5."), reason="needs Lightning 2.6")
def test_lightning_weight_averaging(tmp_path):
    saver = ModelCheckpoint(tmp_path, "checkpoint-{epoch}", save_top_k=-1, auto_insert_metric_name=False)
    options = {"callbacks": [lightning.pytorch.callbacks.WeightAveraging(), saver]}
    job = Job("lightning", tmp_path, CHOCO, epochs=2, save=True, options=options)
    first, second = run(job)
    assert_equal(first.weights, second.weights)
    assert_equal(load_weights(job.checkpoint(1)), first.weights)
    assert first.validation_losses[-1] == pytest.approx(validation_loss(first.weights), abs=1e-5)
    assert_equal(run(resumed(job))[1].weights, first.weights)


@full
def test_lightning_stochastic_weight_averaging(tmp_path):
    options = {"callbacks": [StochasticWeightAveraging(0.01, swa_epoch_start=1)]}
    first, second = run(Job("lightning", tmp_path, CHOCO, architecture="gpt2", epochs=2, options=options))
    assert_equal(first.weights, second.weights)


FP16_HOOK = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.FP16)


@pytest.mark.long_except(
    "trainer-settings1-options1-set per_device_train_batch_size",
    "trainer-settings2-options2-set gradient accumulation in the framework",
    "accelerate-settings4-options4-'compression' setting",
    "lightning-settings5-options5-requires DDP",
    "lightning-settings6-options6-restart from a checkpoint",
)
@full
@pytest.mark.parametrize(
    "entry_point, settings, options, remedy",
    [
        ("trainer", {}, {"use_cpu": False}, "pass use_cpu=True"),
        ("trainer", {}, {"auto_find_batch_size": True}, "set per_device_train_batch_size"),
        ("trainer", {"gradient_accumulation_steps": 2}, {}, "set gradient accumulation in the framework"),
        ("accelerate", {}, {"cpu": False}, "pass cpu=True"),
        ("accelerate", {}, {"kwargs_handlers": [FP16_HOOK]}, "'compression' setting"),
        ("lightning", {"ddp_comm_hook": print}, {}, "requires DDP"),
        ("lightning", {"membership": {"mode": "elastic"}}, {}, "restart from a checkpoint"),
    ],
)
def test_rejects_unsupported_setup(tmp_path, monkeypatch, entry_point, settings, options, remedy):
    if remedy.endswith("cpu=True") and accelerate.__version__.startswith("1.10."):
        pytest.skip("this release of Accelerate distributes over CPUs without being told to")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(gossamer.Error, match=f"ConfigError: .*{remedy}"):
        run(Job(entry_point, tmp_path, {"algorithm": "d-psgd", **settings}, options=options))


@pytest.mark.long_except("False-lightning")
@full
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
@pytest.mark.parametrize("distributed", [False, True])
def test_reports_plain_join(tmp_path, entry_point, distributed):
    def peer():
        torch.manual_seed(0)
        task = Task("convnet")
        gossamer.join(task, algorithm="d-psgd", out=None)
        job = Job(entry_point, tmp_path, None)
        if not distributed:  # the framework does not shard the data
            warnings.filterwarnings("error", "all peers appear to train on identical batches")
            os.environ.update(WORLD_SIZE="1", LOCAL_WORLD_SIZE="1", RANK="0")
            del os.environ["LOCAL_RANK"]
            job.options = {"strategy": "auto"} if entry_point == "lightning" else {}
        ENTRY_POINTS[entry_point](job, task, OPTIMIZERS["sgd"](task.parameters()), None)

    kind = "ConfigError" if distributed else "UserWarning"
    with pytest.raises(gossamer.Error, match=rf"(?s){kind}: .*gossamer\.integrations"):
        launch(peer)


def test_lightning_runs_in_a_notebook(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning.pytorch.trainer.connectors.accelerator_connector._IS_INTERACTIVE", True)
    first, second = run(Job("lightning", tmp_path, {"algorithm": "d-psgd"}))
    torch.testing.assert_close(first.weights, second.weights, rtol=0, atol=0)


@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_simulate_names_the_alternative(tmp_path, entry_point):
    job = Job(entry_point, tmp_path, {"algorithm": "d-psgd"})
    with pytest.raises(gossamer.Error, match=r"ConfigError: .*simulate\(\).*use launch\(\)"):
        launch(lambda: gossamer.simulate(lambda: train(job), 2), 1)  # the frameworks keep global state
