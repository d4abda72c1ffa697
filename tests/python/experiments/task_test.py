"""A gossamer.Task trains like plain PyTorch, like a function, and like the built-in trainer's own models."""

import copy
import functools
import itertools
import json
import os
import random
import signal
import subprocess
import warnings
from pathlib import Path

import numpy
import pytest
import torch
from helpers.training import raises
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import prune

import gossamer
from gossamer import ConfigError, Task, _core
from gossamer._experiments.task_trainer import TaskTrainer

FEATURES, CLASSES = 6, 3
SLOW = {"nic_bandwidth": "1 Mbit/s", "latency": "20 ms"}
UNEVEN = SLOW | {"compute": {"lognormal": "10 ms", "sigma": 0.5}, "stragglers": [{"peer": 1, "factor": 3}]}
D_PSGD = {"algorithm": "d-psgd", "topology": "ring"}


def samples(count, seed):
    labels = torch.arange(count) % CLASSES
    noise = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
    return torch.eye(CLASSES, FEATURES)[labels] * 2 + noise, labels


TRAIN, TEST = samples(96, 1), samples(30, 2)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


@pytest.fixture
def calls(monkeypatch):
    """Records each request for gradients, as a matrix with one row of sample indices per peer."""
    recorded = []
    compute = TaskTrainer.compute_gradients

    def record(self, batch, rows, seeds):
        recorded.append(torch.frombuffer(rows, dtype=torch.int64).view(len(seeds), -1).clone())
        return compute(self, batch, rows, seeds)

    monkeypatch.setattr(TaskTrainer, "compute_gradients", record)
    return recorded


def mlp(*middle):
    return nn.Sequential(nn.Linear(FEATURES, 8), *middle, nn.Tanh(), nn.Linear(8, CLASSES))


def task_of(model, **changes):
    return Task(**{"model": model, "loss": cross_entropy, "train": TRAIN, "test": TEST} | changes)


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, inputs):
        return self.function(inputs)


def saved_models(out):
    """Returns the tensors of each model file."""
    return {file.stem: load_file(file) for file in sorted(Path(out).glob("*.safetensors"))}


def train(task, peers=4, start=gossamer.simulate, **arguments):
    """Returns the results and the saved models."""
    return start(task, peers, out="run", force=True, **arguments), saved_models("run")


def local_models(models):
    return [tensors for name, tensors in models.items() if name != "model"]


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=2e-5)


def batches_by_peer(calls, peers):
    """Assigns the recorded batches to the peers of an IID partition."""
    shards = gossamer.partition(range(len(TRAIN[0])), peers)
    owners = {index: rank for rank, shard in enumerate(shards) for index in shard.indices}
    batches = [[] for _ in range(peers)]
    for batch in itertools.chain(*calls):
        batches[owners[int(batch[0])]].append(batch)
    return batches


# Plain PyTorch.


@pytest.mark.quick
@pytest.mark.parametrize(
    "optimizer, make_optimizer",
    [
        ({"learning_rate": 0.2}, lambda each: torch.optim.SGD(each, 0.2)),
        (
            {"learning_rate": 0.1, "momentum": 0.8, "nesterov": True, "weight_decay": 0.01},
            lambda each: torch.optim.SGD(each, 0.1, 0.8, nesterov=True, weight_decay=0.01),
        ),
        (
            {"name": "adamw", "learning_rate": 0.01, "weight_decay": 0.1},
            lambda each: torch.optim.AdamW(each, 0.01, weight_decay=0.1),
        ),
    ],
    ids=["sgd", "nesterov", "adamw"],
)
def test_ring_equals_plain_pytorch(optimizer, make_optimizer, calls):
    """With BatchNorm, a frozen parameter, a transform, accumulation and a schedule."""
    peers, steps = 4, 7
    model = nn.Sequential(
        nn.Linear(FEATURES, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, CLASSES)
    )
    model[3].bias.requires_grad_(False)
    task = task_of(model, transform=lambda inputs, training: inputs * (2 if training else 3))
    trainer = {"steps": steps, "batch_size": 5, "gradient_accumulation_steps": 2, "optimizer": optimizer}
    results, saved = train(task, peers, trainer=trainer | {"schedule": {"kind": "cosine"}}, **D_PSGD)

    batches = batches_by_peer(calls, peers)
    replicas = [copy.deepcopy(model) for _ in range(peers)]
    optimizers = [make_optimizer(replica.parameters()) for replica in replicas]
    schedules = [torch.optim.lr_scheduler.CosineAnnealingLR(each, steps) for each in optimizers]
    for step in range(steps):
        for replica, own, each, schedule in zip(replicas, batches, optimizers, schedules, strict=True):
            each.zero_grad()
            for batch in own[2 * step : 2 * step + 2]:
                (cross_entropy(replica(TRAIN[0][batch] * 2), TRAIN[1][batch]) / 2).backward()
            each.step()
            schedule.step()
        for copies in zip(*(replica.parameters() for replica in replicas), strict=True):
            stacked = torch.stack(copies).detach()
            for parameter, mixed in zip(copies, (stacked + stacked.roll(1, 0) + stacked.roll(-1, 0)) / 3):
                parameter.data = mixed

    states = [dict(replica.state_dict()) for replica in replicas]
    assert_close(local_models(saved), states)
    mean = {name: (sum(state[name] for state in states) / peers).to(states[0][name]) for name in states[0]}
    assert_close(saved["model"], mean)
    model.load_state_dict(mean)
    for tested, row in [(model, results.runs.iloc[0]), *zip(replicas, results.peers.iloc)]:
        outputs = tested.eval()(TEST[0] * 3)
        assert row.test_loss == pytest.approx(cross_entropy(outputs, TEST[1]).item(), rel=1e-4)
        assert row.accuracy == pytest.approx((outputs.argmax(1) == TEST[1]).float().mean().item())


class Unusual(nn.Module):
    """Has tied and unused parameters, and buffers of several types, of which it replaces one."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, FEATURES)
        self.second.weight = self.first.weight
        self.unused = nn.Parameter(torch.ones(()))
        self.register_buffer("mask", torch.tensor([True, False, True]))
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("scale", torch.ones(1), persistent=False)

    def forward(self, inputs):
        if self.training:
            self.seen = self.seen + len(inputs)
            self.scale.mul_(0.9)
        return self.second(self.first(inputs.relu_()))[:, :CLASSES] * self.mask * self.scale


def test_unusual_model_and_regression_equal_plain_pytorch(calls):
    model, inputs = Unusual(), TRAIN[0].clone()
    data = inputs, TRAIN[0][:, :CLASSES].clone()
    results, saved = train(
        Task(model, mse_loss, data, data), 3, algorithm="all-reduce", trainer={"steps": 5, "batch_size": 4}
    )
    assert torch.equal(inputs, TRAIN[0]), "the model has changed the data"

    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in calls:
        optimizer.zero_grad()
        mse_loss(model(inputs[batch.flatten()]), data[1][batch.flatten()]).backward()
        optimizer.step()
    expected = dict(model.state_dict()) | {"seen": torch.tensor(5 * 4)}
    del expected["second.weight"]
    assert_close(saved["model"], expected)
    assert results.runs.test_loss[0] == pytest.approx(
        mse_loss(model.eval()(inputs), data[1]).item(), rel=1e-4
    )
    assert results.runs.accuracy.isna().all()


def reverse_gradient(inputs):
    if inputs.requires_grad:
        inputs.register_hook(torch.neg)
    return inputs


def with_shared_modules():
    linear, norm = nn.Linear(FEATURES, FEATURES, bias=False), nn.BatchNorm1d(FEATURES)
    return nn.Sequential(linear, norm, nn.Tanh(), linear, norm, nn.Linear(FEATURES, CLASSES))


def with_padding():
    tokenize = Apply(lambda inputs: inputs.long().clamp(0, 2))
    embedding = nn.Embedding(3, 2, padding_idx=0)
    return nn.Sequential(tokenize, embedding, nn.Flatten(), nn.Linear(2 * FEATURES, CLASSES))


@pytest.mark.parametrize(
    "build",
    [with_padding, with_shared_modules, lambda: mlp(Apply(reverse_gradient))],
    ids=["padding", "shared", "hook"],
)
def test_backward_pass_of_every_peer_equals_plain_pytorch(build, calls):
    model, trainer = build(), {"steps": 3, "batch_size": 8}
    _, saved = train(task_of(model), 3, algorithm="d-psgd", topology="empty", trainer=trainer)
    for batches, tensors in zip(batches_by_peer(calls, 3), local_models(saved), strict=True):
        replica = copy.deepcopy(model)
        optimizer = torch.optim.SGD(replica.parameters(), 0.1)
        for batch in batches:
            optimizer.zero_grad()
            cross_entropy(replica(TRAIN[0][batch]), TRAIN[1][batch]).backward()
            optimizer.step()
        assert_close(tensors, dict(replica.named_parameters()) | dict(replica.named_buffers()))


def by_token(scores, targets):
    return cross_entropy(scores.flatten(0, 1), targets.flatten())


@pytest.mark.parametrize(
    "finish, loss",
    [
        (lambda scores: scores, by_token),
        (
            lambda scores: scores.flatten(0, 1),
            lambda scores, targets: cross_entropy(scores, targets.flatten()),
        ),
        (
            lambda scores: scores.transpose(0, 1).flatten(0, 1),
            lambda scores, targets: cross_entropy(scores, targets.T.flatten()),
        ),
        (lambda scores: scores.transpose(0, 1), lambda scores, targets: by_token(scores, targets.T)),
        (
            lambda scores: {"scores": scores, "unused": None, "constant": torch.tensor(2.0)},
            lambda outputs, targets: by_token(outputs["scores"], targets) + outputs["constant"],
        ),
        (
            lambda scores: (scores, scores.var()),
            lambda outputs, targets: by_token(outputs[0], targets) + outputs[1],
        ),
    ],
    ids=["batch-first", "flat", "flat-time-first", "time-first", "dict", "statistic"],
)
def test_test_loss_is_that_of_the_whole_test_set(finish, loss):
    tokens = torch.randint(8, (2500, 4))
    targets = tokens.clone()
    targets[:1200, 0], targets[:1200, 1:] = 0, -100  # the first samples have one hard target each
    targets[-600:] = -100  # the last batch has none
    model = nn.Sequential(nn.Embedding(8, 8), Apply(finish))
    task = Task(model, loss, (tokens, tokens), (tokens, targets))
    results, saved = train(task, trainer={"steps": 10, "optimizer": {"learning_rate": 1}}, **D_PSGD)
    model.load_state_dict(saved["model"])
    assert results.runs.test_loss[0] == pytest.approx(loss(model(tokens), targets).item(), rel=1e-5)


@pytest.mark.parametrize("count", [1025, 1027, 2048])
def test_no_test_batch_is_tiny(count):
    model = mlp(nn.BatchNorm1d(8, track_running_stats=False))
    test = samples(count, 3)
    results, saved = train(task_of(model, test=test), trainer={"steps": 3}, **D_PSGD)
    model.load_state_dict(saved["model"])
    assert results.runs.test_loss[0] == pytest.approx(cross_entropy(model(test[0]), test[1]).item(), rel=0.01)


@pytest.mark.parametrize("is_training", [True, False])
def test_batch_norm_stays_in_evaluation_mode_within_a_model_that_trains(is_training):
    model = mlp(nn.BatchNorm1d(8), nn.BatchNorm1d(8)).train(is_training)
    model[1].eval()
    tensors = train(task_of(model), trainer={"steps": 3}, **D_PSGD)[1]["model"]
    assert tensors["1.running_mean"].any() != is_training
    assert tensors["2.running_mean"].any()


def test_shard_that_is_too_small_for_the_model_names_the_partition():
    with pytest.raises(ConfigError, match=r"batch of size 1: .*\n.*the partition"):
        gossamer.simulate(task_of(mlp(nn.BatchNorm1d(8))), len(TRAIN[0]), trainer={"steps": 1}, **D_PSGD)


def test_evaluations_under_autocast_use_the_current_weights():
    model = mlp()
    with torch.autocast("cpu"):
        results, saved = train(task_of(model), trainer={"steps": 20, "batch_size": 8}, **D_PSGD)
    model.load_state_dict(saved["model"])
    with torch.autocast("cpu"):
        expected = cross_entropy(model(TEST[0]), TEST[1]).item()
    assert results.runs.test_loss[0] == pytest.approx(expected, rel=1e-4)


class MergedAdapter(nn.Linear):
    """Adds its trainable part to the frozen weight for as long as it is in eval mode, like a LoRA layer."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.weight.requires_grad_(False)
        self.adapter = nn.Parameter(torch.zeros(CLASSES, FEATURES))

    def train(self, mode=True):
        if mode != self.training:
            self.weight.data += -self.adapter.data if mode else self.adapter.data
        return super().train(mode)

    def forward(self, inputs):
        return super().forward(inputs) + (inputs @ self.adapter.T if self.training else 0)


class CachedWeight(nn.Linear):
    """Computes its effective weight only once in eval mode."""

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.cache = None

    def train(self, mode=True):
        if mode:
            self.cache = None
        return super().train(mode)

    def forward(self, inputs):
        if not self.training and self.cache is None:
            self.cache = self.weight.tanh()
        return inputs @ (self.weight.tanh() if self.training else self.cache).T + self.bias


@pytest.mark.parametrize("build", [MergedAdapter, CachedWeight])
def test_evaluations_renew_what_eval_mode_derives_from_the_weights(build):
    results, saved = train(task_of(build()), trainer={"steps": 5, "batch_size": 8}, **D_PSGD)
    losses = [results.runs.test_loss[0], *results.peers.test_loss]
    for tensors, loss in zip([saved["model"], *local_models(saved)], losses, strict=True):
        (model := build()).load_state_dict(tensors)
        assert loss == pytest.approx(cross_entropy(model.eval()(TEST[0]), TEST[1]).item(), rel=1e-4)


def test_accuracy_omits_ignored_samples():
    model, labels = mlp(), TEST[1].clone()
    labels[::2] = -100
    results, saved = train(task_of(model, test=(TEST[0], labels)), trainer={"steps": 5}, **D_PSGD)
    model.load_state_dict(saved["model"])
    expected = (model(TEST[0]).argmax(1) == labels)[1::2].float().mean().item()
    assert results.runs.accuracy[0] == pytest.approx(expected) != 0


# The function form.


@pytest.mark.long_except("d-psgd-uneven", "ad-psgd-uneven", "choco-sgd-default", "gradient-tracking-default")
@pytest.mark.parametrize("network", [{}, UNEVEN], ids=["default", "uneven"])
@pytest.mark.parametrize(
    "settings",
    [
        D_PSGD,
        {"algorithm": "ad-psgd", "topology": "ring"},
        {"algorithm": "choco-sgd", "topology": "ring", "compression": {"codec": "random-k", "ratio": 0.5}},
        {"algorithm": "gradient-tracking", "topology": "ring"},
    ],
    ids=lambda settings: settings["algorithm"],
)
def test_ends_within_rounding_of_a_function(settings, network, calls):
    peers, steps, initial = 6, 20, mlp()
    _, saved = train(
        task_of(initial), peers, network=network, trainer={"steps": steps, "batch_size": 4}, **settings
    )
    batches = batches_by_peer(calls, peers)

    def function():
        model = copy.deepcopy(initial)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gossamer.join(model, optimizer) as gossip:
            for _, batch in zip(gossip.steps(steps), itertools.cycle(batches[gossip.rank])):
                optimizer.zero_grad()
                cross_entropy(model(TRAIN[0][batch]), TRAIN[1][batch]).backward()
                optimizer.step()

    assert_close(saved, train(function, peers, network=network, **settings)[1])


# The built-in softmax regression computes the same gradients in C++, one peer after the other.

ELASTIC = {"membership.mode": "elastic"}
CONDITIONS = {
    "default": ({}, {}, {}),
    "uneven": (UNEVEN, {}, {}),
    "lossy": (SLOW, {"loss": 0.05, "pauses": [{"every": "200 ms", "length": "50 ms"}]}, {}),
    "crashes": (
        {},
        {"crashes": [{"peer": 2, "at": "55 ms", "restart_after": "30 ms"}, {"peer": 1, "at": "165 ms"}]},
        ELASTIC,
    ),
}
GRAPHS = ["ring", "one-peer-exponential", "random-matching", "star", "complete"]
CODECS = ["bf16", "fp16", "qsgd", "sign", "top-k", "random-k", "low-rank"]
TRAINER = {"steps": 24, "batch_size": 4, "optimizer": {"learning_rate": 0.05}}


def is_valid(settings):
    sets = [(key, json.dumps(value)) for key, value in settings.items()]
    try:
        _core.TaskConfig.load("", [("trainer", json.dumps(TRAINER)), *sets], 4, True)
    except gossamer.Error:
        return False
    return True


def compare_with_built_in_model(cli, settings, network, faults):
    """Returns the saved models and the results of the task and of the built-in model."""
    for name, (inputs, labels) in ("train.csv", TRAIN), ("test.csv", TEST):
        numpy.savetxt(name, torch.column_stack([inputs, labels]), "%.9g", ",")
    data = {"format": "csv", "file": "train.csv", "test_file": "test.csv", "scale": 1}
    trainer = TRAINER | settings.get("trainer", {})
    config = {"trainer": trainer | {"task": "logistic", "data": data}}
    for name, value in ("config", config), ("network", network), ("faults", faults):
        Path(f"{name}.yaml").write_text(json.dumps(value))
    command = [cli, "simulate", "config.yaml", "--peers=4", "--out=built-in", "--force"]
    command += ["--network=network.yaml", "--faults=faults.yaml"]
    command += [f"--set={key}={json.dumps(value)}" for key, value in settings.items() if key != "trainer"]
    subprocess.run(command, check=True, capture_output=True)

    model = nn.Linear(FEATURES, CLASSES)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    results, saved = train(task_of(model), network=network, faults=faults, **settings | {"trainer": trainer})
    expected = gossamer.results("built-in")
    columns = ["steps", "rounds", "seconds", "bytes_sent"]
    numpy.testing.assert_allclose(results.peers[columns], expected.peers[columns], err_msg=str(settings))
    return saved, saved_models("built-in"), results, expected


@pytest.mark.long_except("main-crashes")
@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.parametrize("which", ["main", "others"])
def test_every_algorithm_equals_the_built_in_model(which, condition, gossamer_cli):
    network, faults, shared = CONDITIONS[condition]
    names = main = ["auto", "d-psgd", "ad-psgd", "choco-sgd"]
    if which == "others":
        listed = subprocess.check_output([gossamer_cli, "algorithms"], text=True).splitlines()
        names = [line for line in listed if line and " " not in line and line not in (*main, "custom")]
        assert len(names) > 20
    compared = set()
    for index, algorithm in enumerate(names):
        graph = {"topology": GRAPHS[(index + len(condition)) % len(GRAPHS)]}
        plain = {"algorithm": algorithm} | shared | ({"exact_steps": 4} if algorithm == "auto" else {})
        settings = next(filter(is_valid, [plain | graph, plain]), None)
        if settings is None:
            continue
        compared.add(algorithm)
        saved, expected, results, reference = compare_with_built_in_model(
            gossamer_cli, settings, network, faults
        )
        if results.runs.compression[0] == "none" and algorithm not in ("one-bit-gossip", "moniqua"):
            torch.testing.assert_close(saved, expected, rtol=1e-4, atol=2e-5, msg=str(settings))
        # A rounding error can change what a quantizer sends.
        assert results.runs.test_loss[0] == pytest.approx(reference.runs.test_loss[0], rel=0.02), settings
    if which == "main" or not shared:  # some of the others need fixed membership
        assert compared == set(names)


@pytest.mark.sampled
@pytest.mark.parametrize("condition", CONDITIONS)
@pytest.mark.parametrize("codec", CODECS)
def test_every_codec_equals_the_built_in_model(codec, condition, gossamer_cli):
    network, faults, shared = CONDITIONS[condition]
    settings = {"algorithm": "choco-sgd", "compression": codec} | shared
    _, _, results, expected = compare_with_built_in_model(gossamer_cli, settings, network, faults)
    assert results.runs.test_loss[0] == pytest.approx(expected.runs.test_loss[0], rel=0.02)


@pytest.mark.parametrize(
    "settings",
    [
        {"trainer": {"partition": {"scheme": "dirichlet", "alpha": 0.1}, "batch_size": 20}},
        {"trainer": {"partition": {"scheme": "by-label", "shards": 1}}, "seeds.partition": 5},
        {"trainer": {"partition": {"scheme": "equal-dirichlet"}}, "seeds.batches": 5},
        {
            "trainer": {
                "steps": 0,
                "epochs": 3,
                "schedule": {"kind": "step", "milestones": [1], "factor": 0.5},
            }
        },
        {"trainer": {"optimizer": {"clip": 0.1}}},
        {"trainer": {"optimizer": {"name": "adamw", "learning_rate": 0.01}}, "preset": "tuned"},
        {"trainer": {"min_step_time": "30 ms", "straggler": {"peer": 2, "factor": 2}}},
        {"trainer": {"steps": 0, "time": "200 ms"}, "algorithm": "ad-psgd"},
        {"trainer": {"adapt_every": 8}, "synchronization.local_steps": 4},
        {"trainer": {"gradient_accumulation_steps": 2}, "balance": [3, 1, 2, 2], "preset": "tuned"},
        {"overlap": "delayed"},
    ],
    ids=str,
)
def test_trainer_settings_act_as_on_the_built_in_model(settings, gossamer_cli):
    saved, expected, *_ = compare_with_built_in_model(gossamer_cli, D_PSGD | settings, SLOW, {})
    assert_close(saved, expected)


def test_every_trainer_key_acts_or_is_refused():
    acting = ["batch_size", "gradient_accumulation_steps", "steps", "time", "epochs", "adapt_every"]
    acting += ["min_step_time", "start_from", "data.validation_fraction"]
    sections = "partition.", "optimizer.", "schedule.", "straggler."
    for key in _core.config_keys():
        section, _, name = key.partition(".")
        if section == "trainer" and name not in acting and not name.startswith(sections):
            for start in gossamer.simulate, gossamer.launch:
                with pytest.raises(ConfigError, match="remove it$"):
                    start(task_of(mlp()), **{"trainer.steps": 1, key: 1})


@pytest.mark.parametrize("batch_size", [8, 24, 100])
def test_epochs_are_passes_over_the_data_also_if_a_batch_exceeds_the_shards(batch_size, calls):
    gossamer.simulate(task_of(mlp()), 4, trainer={"epochs": 5, "batch_size": batch_size}, **D_PSGD)
    assert torch.cat(calls).flatten().bincount().tolist() == [5] * len(TRAIN[0])


def test_validation_samples_replace_the_test_set(calls):
    model = mlp()
    trainer = {"epochs": 2, "batch_size": 6, "data": {"validation_fraction": 0.25}}
    results, saved = train(task_of(model), trainer=trainer, **D_PSGD)
    held_out = sorted(set(range(96)) - set(torch.cat(calls).flatten().tolist()))
    assert len(held_out) == 24
    model.load_state_dict(saved["model"])
    expected = cross_entropy(model(TRAIN[0][held_out]), TRAIN[1][held_out]).item()
    assert results.runs.test_loss[0] == pytest.approx(expected, rel=1e-5)


# One call for all peers.


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "choco-sgd"])
def test_one_call_computes_the_gradients_of_all_peers(algorithm, accumulation, calls):
    trainer = {"steps": 6, "batch_size": 2, "gradient_accumulation_steps": accumulation}
    exact_start = {"exact_steps": 0} if algorithm == "auto" else {}
    gossamer.simulate(task_of(mlp()), 16, algorithm=algorithm, trainer=trainer, **exact_start)
    assert [len(call) for call in calls] == [16] * 6 * accumulation


@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_calls_stay_large_with_slow_links_and_a_straggler(algorithm, calls):
    network = SLOW | {"stragglers": [{"peer": 3, "factor": 3}]}
    trainer = {"steps": 10, "batch_size": 2}
    gossamer.simulate(
        task_of(mlp()), 32, algorithm=algorithm, topology="ring", network=network, trainer=trainer
    )
    assert sum(map(len, calls)) / len(calls) > 4


# Random numbers, buffers and the caller's state.


def test_equal_calls_give_equal_results_and_leave_the_caller_alone():
    model = mlp(nn.BatchNorm1d(8), nn.Dropout()).eval()
    before = copy.deepcopy(model.state_dict())
    task = task_of(model, transform=lambda inputs, training: inputs + training * torch.randn_like(inputs))
    arguments = {"algorithm": "ad-psgd", "network": UNEVEN, "trainer": {"steps": 8, "batch_size": 4}}
    generator = torch.get_rng_state()
    first, first_models = train(task, **arguments)
    assert torch.equal(torch.get_rng_state(), generator) and not model.training
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)

    torch.manual_seed(5)
    with torch.inference_mode():
        second, second_models = train(task, **arguments)
    torch.testing.assert_close(second_models, first_models, rtol=0, atol=0)
    assert second.curves.equals(first.curves)
    assert not train(task, seed=2, **arguments)[0].curves.loss.equals(first.curves.loss)


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
@pytest.mark.parametrize("place", ["model", "transform"])
def test_dropout_is_independent_between_peers_and_steps(place, start):
    """Each step subtracts its mask from the weights."""
    size, dropout = 2000, nn.functional.dropout
    data = torch.ones(4, size), torch.zeros(4)
    linear = nn.Linear(size, 1, bias=False)
    nn.init.zeros_(linear.weight)
    model = nn.Sequential(nn.Dropout(0.5 if place == "model" else 0), linear)
    transform = (lambda inputs, training: dropout(inputs, 0.5, training)) if place == "transform" else None
    task = Task(model, lambda outputs, targets: outputs.mean(), data, data, transform)
    trainer = {"steps": 2, "batch_size": 1, "optimizer": {"learning_rate": 0.5}}
    _, saved = train(task, start=start, algorithm="d-psgd", topology="empty", trainer=trainer)
    counts = -torch.cat([tensors["1.weight"] for tensors in local_models(saved)])
    assert_close(torch.corrcoef(counts).sub(torch.eye(4)).abs().clamp(min=0.12), torch.full((4, 4), 0.12))
    assert (counts == 1).float().mean().item() == pytest.approx(0.5, abs=0.03)


def test_returning_peer_gets_the_buffers_of_a_member():
    faults = {"crashes": [{"peer": 2, "at": "105 ms", "restart_after": "30 ms"}]}
    trainer = {"steps": 30, "batch_size": 4}
    _, saved = train(task_of(mlp(nn.BatchNorm1d(8))), faults=faults, trainer=trainer, **D_PSGD, **ELASTIC)
    counts = [tensors["1.num_batches_tracked"].item() for tensors in local_models(saved)]
    assert counts == pytest.approx([30] * 4, abs=2)


# Real processes.


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "gradient-tracking", "parameter-server"])
def test_launch_agrees_within_rounding(algorithm):
    task = task_of(mlp(nn.BatchNorm1d(8)))
    arguments = {"algorithm": algorithm, "seed": 3, "trainer": {"steps": 10, "batch_size": 8}}
    if algorithm == "auto":
        arguments["exact_steps"] = 4
    simulated, simulated_models = train(task, **arguments)
    real, real_models = train(task, start=gossamer.launch, **arguments)
    if algorithm != "auto":  # a rounding error can flip a sign that it sends
        assert_close(real_models, simulated_models)
    assert real.runs.test_loss[0] == pytest.approx(simulated.runs.test_loss[0], rel=0.02)
    assert real.peers.rounds.equals(simulated.peers.rounds)


class Winners(nn.Module):
    """If it ``selects``, its mask marks the features that are positive in the batch's first sample."""

    def __init__(self):
        super().__init__()
        self.selects = True
        self.register_buffer("mask", torch.ones(8))

    def forward(self, inputs):
        if self.training and self.selects:
            self.mask.copy_(inputs[0] > 0)
        return inputs


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_starts_from_the_checkpoint_of_a_stopped_launch(start):
    steps = itertools.count(1)

    def stop_in_fifth_step(inputs, training):
        if training and next(steps) == 5:
            os.kill(os.getpid(), signal.SIGTERM)
        return inputs

    model = mlp(nn.BatchNorm1d(8), Winners())
    with pytest.raises(SystemExit, match="130"):
        task = task_of(model, transform=stop_in_fifth_step)
        gossamer.launch(task, 2, out="stopped", trainer={"steps": 10**6}, algorithm="d-psgd")
    with raises("unfinished run", "trainer.start_from"):
        start(task, 2, out="stopped")

    (checkpoint,) = Path("stopped/checkpoints").glob("*/manifest.json")
    peers = list(saved_models(checkpoint.parent).values())
    model[2].selects = False
    trainer = {"steps": 1, "start_from": "stopped/checkpoints", "optimizer": {"learning_rate": 1e-9}}
    _, saved = train(task_of(model), 2, start, algorithm="d-psgd", trainer=trainer)
    assert_close(saved["model"]["0.weight"], (peers[0]["0.weight"] + peers[1]["0.weight"]) / 2)
    assert saved["model"]["1.num_batches_tracked"] == peers[0]["1.num_batches_tracked"] + 1 > 5
    assert saved["model"]["2.mask"].tolist() == peers[0]["2.mask"].tolist() != peers[1]["2.mask"].tolist()


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_force_replaces_a_finished_launch(start):
    train(task_of(mlp()), 2, gossamer.launch, algorithm="d-psgd", trainer={"steps": 2})
    results, _ = train(task_of(mlp()), 2, start, algorithm="d-psgd", trainer={"steps": 3})
    assert results.peers.steps.tolist() == [3, 3]


# Sweeps.


@pytest.mark.parametrize("engine", ["simulate", pytest.param("run", marks=pytest.mark.long)])
def test_sweep_equals_single_runs(engine):
    task = task_of(mlp(nn.BatchNorm1d(8)))
    grid = {"topology": ["ring", "star"], "learning_rate": [0.3]}
    rows = gossamer.sweep(
        task, peers=4, algorithm="d-psgd", steps=8, seeds=2, grid=grid, engine=engine, jobs=1
    )
    assert rows.final.sum() == 4
    for row in rows[rows.final].itertuples():
        trainer = {"steps": 8, "optimizer": {"learning_rate": 0.3}}
        single = gossamer.simulate(
            task, 4, algorithm="d-psgd", topology=row.topology, seed=row.seed, trainer=trainer
        ).curves.iloc[-1]
        for name in "test_loss", "local_test_loss", "accuracy", "local_accuracy":
            assert getattr(row, name) == pytest.approx(single[name], rel=1e-4), name


def test_sweep_tunes_and_reuses_runs_only_for_the_same_task(capfd):
    def runs_done(task):
        tune = {"learning_rate": [1e-6, 0.3], "minimize": "test_loss"}
        rows = gossamer.sweep(
            task,
            peers=4,
            algorithm="d-psgd",
            seeds=1,
            budget={"time": "100 ms"},
            tune=tune,
            out="o",
            depends=[],
        )
        assert set(rows.tuned) == {"learning_rate 0.3"}
        return capfd.readouterr().err.count("seed 1")

    model = mlp(nn.BatchNorm1d(8))
    count = runs_done(task_of(model))
    assert count > 0 == runs_done(task_of(copy.deepcopy(model)))
    assert runs_done(task_of(model, test=samples(30, 3))) == count
    nn.init.ones_(model[0].bias)
    assert runs_done(task_of(model)) == count


def test_sweep_tells_apart_tasks_with_equal_weights_and_data():
    model = mlp(nn.Linear(8, 8), nn.Linear(8, 8))
    model[2].load_state_dict(model[1].state_dict())
    frozen, tied = copy.deepcopy(model), copy.deepcopy(model)
    frozen[0].requires_grad_(False)
    tied[2].weight = tied[1].weight
    transforms = lambda inputs, training: inputs * 2, lambda inputs, training: inputs * 3
    tasks = [task_of(each) for each in (model, frozen, tied)]
    tasks += [task_of(model, transform=each) for each in transforms]
    losses = set()
    for task in tasks:
        rows = gossamer.sweep(task, peers=2, algorithm="d-psgd", steps=2, seeds=1, out="o", depends=[])
        losses.add(rows[rows.final].test_loss.item())
    assert len(losses) == len(tasks)


# Errors.


@pytest.mark.parametrize("draw", [random.random, numpy.random.rand], ids=["random", "numpy"])
def test_other_global_generators_point_to_a_function(draw):
    with raises("random numbers from", "pass a training function"):
        gossamer.simulate(task_of(mlp(Apply(lambda inputs: inputs * draw()))), **D_PSGD)


class Stateful(nn.Module):
    """Calls ``update`` with itself and the inputs in each pass."""

    def __init__(self, update):
        super().__init__()
        self.update, self.count, self.history, self.total = update, 0, [], torch.zeros(())
        self.generator = numpy.random.default_rng(0)
        self.register_buffer("mean", None)

    def forward(self, inputs):
        self.update(self, inputs)
        return inputs


@pytest.mark.parametrize(
    "update, message",
    [
        (lambda self, inputs: setattr(self, "count", self.count + 1), "changes model.1.count"),
        (lambda self, inputs: setattr(self, "last", inputs), "changes model.1.last"),
        (lambda self, inputs: setattr(self, "mean", inputs.mean(0)), "changes model.1.mean"),
        (lambda self, inputs: self.history.append(1), "changes model.1.history"),
        (lambda self, inputs: self.total.add_(1), "changes model.1.total"),
        (lambda self, inputs: self.generator.random(), "random numbers from model.1.generator"),
    ],
    ids=["number", "new", "empty-buffer", "list", "tensor", "generator"],
)
def test_state_that_the_peers_would_share_is_refused(update, message):
    with raises(message, "pass a training function"):
        gossamer.simulate(task_of(mlp(Stateful(update))), **D_PSGD)


@pytest.mark.parametrize(
    "generator, draw",
    [
        (numpy.random.default_rng(0), lambda generator: generator.random()),
        (numpy.random.RandomState(0), lambda generator: generator.rand()),
        (random.Random(0), lambda generator: generator.random()),
        (torch.Generator(), lambda generator: torch.rand((), generator=generator)),
    ],
    ids=["numpy", "legacy-numpy", "random", "torch"],
)
def test_generator_of_a_transform_is_refused(generator, draw):
    task = task_of(mlp(), transform=lambda inputs, training: inputs * draw(generator))
    with raises("random numbers from `generator` in transform"):
        gossamer.simulate(task, **D_PSGD)


NOISE = numpy.random.default_rng(0)


def add_noise(inputs):
    return inputs + sum(NOISE.random() for _ in range(2))


class Augmentation:
    def __init__(self):
        self.generator, self.calls = random.Random(0), 0

    def __call__(self, inputs, training):
        return inputs * self.generator.random()

    def warm_up(self, inputs, training):
        self.calls += 1
        return inputs * min(1, self.calls / 10)


class Noisy(nn.Module):
    def forward(self, inputs):
        return self.perturb(inputs)

    def perturb(self, inputs):
        return add_noise(inputs)


def with_counter():
    calls = 0

    def loss(outputs, targets):
        nonlocal calls
        calls += 1
        return cross_entropy(outputs, targets, label_smoothing=1 / calls)

    return loss


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"transform": lambda inputs, _: add_noise(inputs)}, "random numbers from `NOISE` in transform"),
        ({"transform": lambda inputs, _, own=NOISE: inputs * own.random()}, "from `own` in transform"),
        ({"transform": Augmentation().__call__}, "random numbers from a generator in transform"),
        ({"transform": functools.partial(Augmentation())}, "random numbers from a generator in transform"),
        ({"model": mlp(Noisy())}, "random numbers from `NOISE` in model"),
        ({"transform": Augmentation().warm_up}, "changes transform.calls"),
        ({"loss": with_counter()}, "changes loss.calls"),
    ],
    ids=["helper", "default", "method", "partial", "layer", "attribute", "closure"],
)
def test_shared_state_is_found_behind_functions_and_objects(changes, message):
    with raises(message, "pass a training function"):
        gossamer.simulate(task_of(**{"model": mlp()} | changes), **D_PSGD)


def test_parameters_that_the_copies_would_not_train_are_refused():
    model, listed, hooked = mlp(), mlp(), mlp()

    def with_penalty(outputs, targets):
        return cross_entropy(outputs, targets) + sum(each.square().sum() for each in model.parameters())

    listed.biases = [listed[-1].bias]
    listed.register_forward_hook(lambda self, inputs, outputs: outputs + self.biases[0])
    hooked[0].weight.register_hook(torch.zeros_like)
    for task, message in [
        (task_of(model, loss=with_penalty), "not the peer's own"),
        (task_of(listed), "not the peer's own"),
        (task_of(model, transform=lambda inputs, training: inputs * model[0].bias[0]), "not the peer's own"),
        (task_of(hooked), "0.weight of the task's model has a hook"),
        (task_of(prune.l1_unstructured(nn.Linear(FEATURES, CLASSES), "weight", 0.5)), "cannot copy"),
    ]:
        with raises(message, "pass a training function"):
            gossamer.simulate(task, **D_PSGD)


@pytest.mark.parametrize("peer", range(3))
def test_invalid_label_of_any_peer_is_not_blamed_on_vmap(peer):
    labels = TRAIN[1].clone()
    labels[gossamer.partition(range(len(labels)), 3)[peer].indices[0]] = CLASSES
    with raises("the task failed on a training batch", "out of bounds"):
        gossamer.simulate(task_of(mlp(), train=(TRAIN[0], labels)), 3, trainer={"batch_size": 32}, **D_PSGD)


def test_error_of_plain_pytorch_gets_no_remedy():
    with pytest.raises(gossamer.Error, match="same dtype") as caught:
        gossamer.simulate(task_of(mlp(), train=(TRAIN[0].double(), TRAIN[1])), **D_PSGD)
    assert str(caught.value).endswith(str(caught.value.__cause__))


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
@pytest.mark.parametrize(
    "settings, message",
    [
        ({"algorithm": "all-reduce", "overlap": "layerwise"}, "layer by layer; pass a training function"),
        ({"algorithm": "all-reduce", "overlap": "backward"}, "layer by layer; pass a training function"),
        ({"algorithm": "custom"}, "pass a training function"),
        ({"topology": lambda round, peers: "ring"}, "for one graph per round"),
        ({"params": {"lr": 1}}, "arguments of a function"),
        ({"trainer": {"task": "mlp"}}, "has its own"),
        ({"seeds.model": 3}, "remove it"),
        ({"seeds.split": 3}, "remove it"),
    ],
    ids=["layerwise", "backward", "custom", "graph", "params", "task", "model-seed", "split-seed"],
)
def test_settings_that_do_not_suit_a_task(settings, message, start):
    with raises(message):
        start(task_of(mlp()), **settings)


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"model": "mlp"}, "must be a torch.nn.Module"),
        ({"model": mlp().requires_grad_(False)}, "no trainable parameters"),
        ({"model": mlp().half()}, "to float32 or bfloat16"),
        ({"model": nn.LazyLinear(3)}, "initialize the model"),
        ({"loss": nn.CrossEntropyLoss}, "must be a function"),
        ({"loss": nn.CrossEntropyLoss(reduction="none")}, "as a scalar tensor"),
        ({"train": torch.utils.data.TensorDataset(*TRAIN)}, "pair of tensors"),
        ({"train": [tensor.numpy() for tensor in TRAIN]}, "torch.from_numpy"),
        ({"test": (TEST[0], TRAIN[1])}, "30 inputs and 96 targets"),
        ({"train": samples(3, 1)}, "too few for 4 peers"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_task(changes, message):
    with raises(message):
        gossamer.simulate(task_of(**{"model": mlp()} | changes))


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
@pytest.mark.parametrize("settings", [{}, ELASTIC], ids=["fixed", "elastic"])
@pytest.mark.parametrize("part", ["train", "test"])
def test_bug_in_the_task_is_reported_as_such(part, settings, start):
    task = task_of(mlp(), **{part: (TRAIN[0][:, :2], TRAIN[1])})
    with pytest.raises(gossamer.Error, match=f"the task failed on a {part}.* cannot be multiplied") as caught:
        start(task, 2, algorithm="d-psgd", **settings)
    assert not isinstance(caught.value, ConfigError | gossamer.PeerLostError)


def test_diverged_run_keeps_its_results():
    data = TRAIN[0], TRAIN[0][:, :1]
    task = Task(nn.Linear(FEATURES, 1), mse_loss, data, data)
    with pytest.raises(gossamer.Error, match="diverged") as caught:
        gossamer.simulate(task, trainer={"steps": 200, "optimizer": {"learning_rate": 3}}, **D_PSGD)
    assert len(caught.value.results.metrics) > 0


def test_ctrl_c_ends_the_simulation(calls):
    def interrupt(inputs, training):
        if len(calls) == 3:
            signal.raise_signal(signal.SIGINT)
        return inputs

    with pytest.raises(KeyboardInterrupt):
        gossamer.simulate(task_of(mlp(), transform=interrupt), trainer={"steps": 10**6}, **D_PSGD, **ELASTIC)
    assert len(calls) == 3


def test_config_of_a_task_needs_python(gossamer_cli):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        train(task_of(mlp()), trainer={"steps": 2}, **D_PSGD)
    for command in "simulate", "run":
        ended = subprocess.run([gossamer_cli, command, "run/run.yaml"], capture_output=True, text=True)
        assert ended.returncode == 2 and "pass a gossamer.Task" in ended.stderr


def test_asynchronous_rows_follow_the_distance_of_many_peers():
    """The rows of an interval share one estimate."""
    task = Task(nn.Linear(FEATURES, CLASSES), cross_entropy, TRAIN, TEST)
    schedule = {"steps": 40, "batch_size": 2, "optimizer": {"learning_rate": 0.05}}
    results = gossamer.simulate(task, 40, algorithm="ad-psgd", topology="ring", trainer=schedule)
    rows = results.metrics.query("step > 2")
    assert rows.consensus_distance.notna().all()
    assert rows.consensus_distance.nunique() == rows.step.nunique()
    last = rows.sort_values("seconds").consensus_distance.iloc[-1]
    assert last == pytest.approx(results.runs.consensus_distance.item(), rel=0.3)
