"""A task takes a real experiment: data for each peer, metrics, seeds, graphs and the usual recipes."""

import copy
import functools
import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy
import pytest
import torch
from helpers.training import raises
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import gossamer
from gossamer import Task
from gossamer._experiments.task_evaluation import TaskTester

FEATURES, CLASSES, PEERS = 6, 3, 4
D_PSGD = {"algorithm": "d-psgd", "topology": "ring"}
# A drift that is too small to change any time, but which only the engine simulates.
on_engine = functools.partial(gossamer.simulate, network={"clocks": {"drift": 1e-15}})
STARTS = pytest.mark.parametrize(
    "start", [gossamer.simulate, on_engine, gossamer.launch], ids=["lockstep", "engine", "launch"]
)


def samples(count, seed):
    """Each seed has other class centres, so a model is only good on its own peer's data."""
    labels = torch.arange(count) % CLASSES
    noise = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(count + seed))
    return torch.eye(CLASSES, FEATURES)[(labels + seed) % CLASSES] * 2 + noise, labels


TRAINS = [samples(count, peer) for peer, count in enumerate([7, 12, 7, 20])]
TESTS = [samples(count, peer) for peer, count in enumerate([9, 30, 9, 5])]
TRAIN, TEST = samples(96, 0), samples(30, 0)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def mlp(*middle):
    return nn.Sequential(nn.Linear(FEATURES, 8), *middle, nn.Tanh(), nn.Linear(8, CLASSES))


def join(pairs):
    return tuple(map(torch.cat, zip(*pairs, strict=True)))


def median_margin(outputs, targets):
    """Is not a mean over samples, and uses NumPy."""
    return numpy.median(outputs.numpy()[numpy.arange(len(targets)), targets.numpy()])


def scores(model, pair):
    with torch.no_grad():
        outputs = model.eval()(pair[0])
    accuracy = (outputs.argmax(1) == pair[1]).float().mean().item()
    return [cross_entropy(outputs, pair[1]).item(), accuracy, median_margin(outputs, pair[1])]


def train_on_ring(model, shards, steps, make_schedule=None):
    """D-PSGD on whole shards in plain PyTorch. Returns the peers' models."""
    replicas = [copy.deepcopy(model) for _ in shards]
    optimizers = [torch.optim.SGD(replica.parameters(), 0.1) for replica in replicas]
    schedules = list(map(make_schedule, optimizers)) if make_schedule else []
    for _ in range(steps):
        for replica, optimizer, (inputs, targets) in zip(replicas, optimizers, shards, strict=True):
            optimizer.zero_grad()
            cross_entropy(replica(inputs), targets).backward()
            optimizer.step()
        for schedule in schedules:
            schedule.step()
        for copies in zip(*(replica.parameters() for replica in replicas), strict=True):
            stacked = torch.stack(copies).detach()
            for parameter, mixed in zip(copies, (stacked + stacked.roll(1, 0) + stacked.roll(-1, 0)) / 3):
                parameter.data = mixed
    return replicas


def average(replicas):
    model, states = copy.deepcopy(replicas[0]), [replica.state_dict() for replica in replicas]
    model.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})
    return model


def local_models(out):
    return [load_file(file) for file in sorted(Path(out).glob("*-*.safetensors"))]


def assert_trained_like(out, replicas):
    expected = [dict(replica.state_dict()) for replica in replicas]
    torch.testing.assert_close(local_models(out), expected, rtol=1e-4, atol=2e-5)


def assert_summarizes(row, replicas, tests):
    """Compares a row of the curves with the mean, spread and extremes of the peers' scores."""
    local = numpy.array(list(map(scores, replicas, tests)))
    for name, values in zip(["local_test_loss", "local_accuracy", "margin"], local.T, strict=True):
        actual = [row[name + suffix] for suffix in ("", "_std", "_min", "_max")]
        assert actual == pytest.approx([values.mean(), values.std(), values.min(), values.max()], abs=1e-4)


def assert_has_averaged_model(row, replicas, tests):
    expected = scores(average(replicas), join(tests))
    assert [row.test_loss, row.accuracy, row.averaged_margin] == pytest.approx(expected, abs=1e-4)


def own_task(model):
    return Task(model, cross_entropy, TRAINS, TESTS, metrics={"margin": median_margin})


# Data and metrics of each peer.


@STARTS
def test_peers_train_and_test_on_their_own_data(start):
    model = mlp(nn.BatchNorm1d(8))
    report = {"interval_steps": 10}
    results = start(own_task(model), out="run", trainer={"steps": 30}, report=report, **D_PSGD)
    replicas = train_on_ring(model, TRAINS, 30)
    assert_trained_like("run", replicas)
    numpy.testing.assert_allclose(
        results.peers[["test_loss", "accuracy", "margin"]], list(map(scores, replicas, TESTS)), atol=1e-4
    )
    curves = results.curves.set_index("step")
    assert_summarizes(curves.loc[30], replicas, TESTS)
    assert_summarizes(curves.loc[10], train_on_ring(model, TRAINS, 10), TESTS)
    assert_has_averaged_model(curves.loc[30], replicas, TESTS)
    assert results.runs.averaged_margin[0] == pytest.approx(curves.averaged_margin[30])


@pytest.mark.parametrize("start", [on_engine, gossamer.launch], ids=["engine", "launch"])
def test_model_of_a_server_is_tested_on_the_samples_of_all_peers(start):
    model = mlp()
    results = start(own_task(model), out="run", algorithm="parameter-server", trainer={"steps": 3})
    model.load_state_dict(load_file("run/model.safetensors"))
    assert_has_averaged_model(results.runs.iloc[0], [model], TESTS)


@pytest.mark.parametrize("where", ["lockstep", "engine", "executor"])
def test_sweep_has_the_scores_of_each_peer_at_every_point(where):
    model = mlp()
    with ThreadPoolExecutor(1) as executor:
        arguments = {"engine": {"network": on_engine.keywords["network"]}, "executor": {"executor": executor}}
        rows = gossamer.sweep(
            own_task(model), steps=6, points=2, seeds=1, **D_PSGD, **arguments.get(where, {})
        )
    for step in 0, 3, 6:
        row, replicas = rows.set_index("step").loc[step], train_on_ring(model, TRAINS, step)
        assert_summarizes(row, replicas, TESTS)
        assert_has_averaged_model(row, replicas, TESTS)
    assert "Lowest accuracy of the local models in %" in str(gossamer.plot.table(rows, "local_accuracy_min"))


def test_metric_gets_the_whole_shared_test_set_and_may_replace_the_accuracy():
    metrics = {"count": lambda outputs, targets: len(targets), "accuracy": lambda outputs, targets: 0.25}
    task = Task(mlp(), cross_entropy, TRAIN, samples(2100, 0), metrics=metrics)
    curves = gossamer.simulate(task, 2, trainer={"epochs": 2}, report={"interval_steps": 1}, **D_PSGD).curves
    assert set(curves["count"].dropna()) == {2100} and curves["count"].count() > 1
    assert set(curves.local_accuracy.dropna()) == set(curves.accuracy.dropna()) == {0.25}


def test_each_peer_validates_on_a_part_of_its_own_samples():
    """The targets tell the samples apart."""
    data = [(torch.ones(8, 1), 10.0 * peer + torch.arange(8.0)[:, None]) for peer in range(PEERS)]
    metrics = {"count": lambda _, targets: len(targets), "owner": lambda _, targets: (targets // 10).mean()}
    task = Task(nn.Linear(1, 1), mse_loss, data, [(x, -y) for x, y in data], metrics=metrics)
    trainer = {"steps": 2, "data": {"validation_fraction": 0.25}}
    results = gossamer.simulate(task, trainer=trainer, **D_PSGD)
    assert results.peers["count"].tolist() == [2] * PEERS and results.runs.averaged_count[0] == 2 * PEERS
    assert results.peers.owner.tolist() == list(range(PEERS))


@pytest.mark.parametrize(
    "changes, settings, message",
    [
        ({}, {"peers": 3}, "divided among 4 peers, but the run has 3"),
        ({"train": TRAIN}, {"peers": 5}, "test set is divided among 4 peers"),
        ({"test": TESTS[:2]}, {}, "train has samples for 4 peers, but test for 2"),
        ({"train": [TRAIN, (TRAIN[0][:, :2], TRAIN[1])]}, {}, r"a sample of train\[1\] is \(2,\)"),
        ({"train": [TRAIN, (TRAIN[0][:0], TRAIN[1][:0])]}, {}, r"train\[1\] has 0 inputs"),
        ({}, {"trainer.partition.scheme": "dirichlet"}, "the task has one for each peer"),
        (
            {"train": [samples(1, 0), *TRAINS[1:]]},
            {"trainer.data.validation_fraction": 0.2},
            "peer 0 has one",
        ),
        ({"train": [samples(1, 0), *TRAINS[1:]], "model": mlp(nn.BatchNorm1d(8))}, {}, "partition"),
        ({"metrics": [median_margin]}, {}, "must map names to functions"),
        ({"metrics": {"loss": median_margin}}, {}, "another use for the name `loss`"),
        ({"metrics": {"all": lambda outputs, targets: outputs}}, {}, "metric all did not return a number"),
        ({"model": lambda: "mlp"}, {}, "must return a torch.nn.Module"),
        ({"model": nn.Linear}, {}, r"model\(\) failed: TypeError"),
        ({"model": mlp().double()}, {}, "built-in algorithms train in float32"),
        ({"model": mlp(nn.Linear(8, 8).double())}, {}, "convert the whole model"),
        ({}, {"topology": lambda shards: None}, "returned None"),
        ({}, {"topology": lambda shards: numpy.ones((3, 3)) / 3}, "3 nodes for 4 peers"),
        ({}, {"topology": lambda round: ["ring", "star"][round % 2]}, "rounds=N"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_mistake_is_named(changes, settings, message):
    with pytest.raises(gossamer.Error, match=message):
        task = Task(**{"model": mlp(), "loss": cross_entropy, "train": TRAINS, "test": TESTS} | changes)
        gossamer.simulate(task, **D_PSGD | {"trainer.steps": 2} | settings)


# The test loss.


class Branching(nn.Module):
    """Is beyond vmap in evaluation mode."""

    def forward(self, inputs):
        return inputs if self.training else inputs / inputs.abs().max().item()


class CachedByVersion(nn.Linear):
    """Keeps a derived weight in evaluation mode, until the weight changes in place."""

    def forward(self, inputs):
        if self.training:
            return inputs @ self.weight.tanh().T
        if getattr(self, "version", None) != self.weight._version:
            self.version, self.cache = self.weight._version, self.weight.tanh()
        return inputs @ self.cache.T


@pytest.mark.parametrize(
    "layer, loss, label, is_stacked",
    [
        (nn.Identity(), nn.CrossEntropyLoss(torch.tensor([0.1, 1, 5])), 0, True),
        (nn.Identity(), nn.CrossEntropyLoss(torch.tensor([0.1, 1, 5]), label_smoothing=0.2), -100, True),
        (nn.BatchNorm1d(8), nn.CrossEntropyLoss(ignore_index=255), 255, True),
        (Branching(), cross_entropy, -100, False),
        (CachedByVersion(8, 8), cross_entropy, 0, False),
    ],
    ids=["weights", "smoothing", "ignored", "branch", "cache"],
)
def test_each_peer_has_the_loss_of_the_whole_test_set(layer, loss, label, is_stacked, monkeypatch):
    alone, evaluate = [], TaskTester._evaluate_one
    monkeypatch.setattr(TaskTester, "_evaluate_one", lambda *each: alone.append(1) or evaluate(*each))
    model, (inputs, labels) = mlp(layer), samples(300, 0)
    labels[:200] = label
    task = Task(model, loss, TRAIN, (inputs, labels))
    results = gossamer.simulate(task, 6, out="run", trainer={"epochs": 3, "batch_size": 4}, **D_PSGD)
    assert (len(alone) == 1) == is_stacked
    for tensors, row in zip(local_models("run"), results.peers.itertuples(), strict=True):
        model.load_state_dict(tensors)
        outputs = model.eval()(inputs)
        assert row.test_loss == pytest.approx(loss(outputs, labels).item(), rel=1e-5)
        correct = (outputs.argmax(1) == labels)[200 if label else 0 :]
        assert row.accuracy == pytest.approx(correct.float().mean().item())


class Merging(nn.Linear):
    """Has its frozen adapter in the bias for as long as it is in evaluation mode, like a LoRA layer."""

    def train(self, mode=True):
        if mode != self.training:
            self.bias.data += -1 if mode else 1
        return super().train(mode)

    def forward(self, inputs):
        return super().forward(inputs) + self.training


def test_submodules_keep_their_modes():
    inner = nn.Sequential(nn.Dropout(), nn.BatchNorm1d(8), Merging(8, 8), nn.BatchNorm1d(8))
    model = mlp(inner.eval())
    inner[3].train()
    gossamer.simulate(Task(model, cross_entropy, TRAINS, TEST), out="run", trainer={"steps": 5}, **D_PSGD)
    assert_trained_like("run", train_on_ring(model, TRAINS, 5))


# Seeds.


@STARTS
def test_function_builds_the_model_for_the_seed(start):
    state = torch.get_rng_state()
    start(own_task(mlp), out="run", seed=7, trainer={"steps": 3}, **D_PSGD)
    assert torch.equal(state, torch.get_rng_state())
    torch.manual_seed(7)
    assert_trained_like("run", train_on_ring(mlp(), TRAINS, 3))


@pytest.mark.parametrize("vary, seeds", [(["model"], [1, 2]), (["batches"], [1, 1])])
def test_sweep_builds_the_model_for_each_seed(vary, seeds):
    rows = gossamer.sweep(own_task(mlp), steps=2, seeds={"count": 2, "vary": vary}, **D_PSGD)
    for seed, (_, row) in zip(seeds, rows[rows.final].iterrows(), strict=True):
        torch.manual_seed(seed)
        assert_summarizes(row, train_on_ring(mlp(), TRAINS, 2), TESTS)


def ring_by_first_feature(shards):
    order = numpy.argsort([inputs[:, 0].mean() for inputs, _ in shards])
    matrix = numpy.zeros((len(shards), len(shards)))
    matrix[order, numpy.roll(order, 1)] = 1
    return (matrix + matrix.T + numpy.eye(len(shards))) / 3


def shards_of(seed):
    parts = gossamer.partition(range(len(TRAIN[0])), 6, seed=seed)
    return [(TRAIN[0][part.indices], TRAIN[1][part.indices]) for part in parts]


def loss_on_own_graph(model, seed):
    shards = sorted(shards_of(seed), key=lambda shard: shard[0][:, 0].mean())
    return numpy.mean([scores(replica, TEST)[0] for replica in train_on_ring(model, shards, 8)])


@STARTS
def test_graph_is_computed_from_the_partition(start):
    task = Task(mlp(), cross_entropy, TRAIN, TEST)
    results = start(task, 6, seed=5, algorithm="d-psgd", topology=ring_by_first_feature, trainer={"steps": 8})
    assert results.runs.topology[0] == "ring_by_first_feature"
    assert results.peers.test_loss.mean() == pytest.approx(loss_on_own_graph(task.model, 5), rel=1e-6)


def test_sweep_computes_the_graph_of_each_seed_once_and_caches_by_the_graph(capfd):
    task, sizes = Task(mlp(), cross_entropy, TRAIN, TEST), []

    def learned(shards):
        sizes.append(sum(len(inputs) for inputs, _ in shards))
        return ring_by_first_feature(shards)

    def sweep(function):
        grid, tune = {"topology": {"mine": function}}, {"learning_rate": [0.1], "validation": 0.25}
        rows = gossamer.sweep(
            task, peers=6, algorithm="d-psgd", steps=8, seeds=2, grid=grid, tune=tune, out="o", depends=[]
        )
        return rows[rows.final].local_test_loss.tolist(), "seed 2" in capfd.readouterr().err

    expected = pytest.approx([loss_on_own_graph(task.model, seed) for seed in (1, 2)], rel=1e-6)
    assert sweep(learned) == (expected, True)
    assert sorted(sizes) == [72, 96, 96, 96]  # the tuning seed has a partition with and without validation
    assert sweep(ring_by_first_feature) == (expected, False)
    assert sweep(lambda shards: "star")[1]


# Recipes.


def warm_then_cosine(optimizer):
    schedulers = torch.optim.lr_scheduler
    parts = [schedulers.LinearLR(optimizer, 1 / 4, total_iters=3), schedulers.CosineAnnealingLR(optimizer, 8)]
    return schedulers.SequentialLR(optimizer, parts, [4])


def warm_and_step(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / 4, 1) * 0.1 ** (step >= 6)
    )


@pytest.mark.parametrize("start", [gossamer.simulate, on_engine], ids=["lockstep", "engine"])
@pytest.mark.parametrize(
    "schedule, make_schedule",
    [({"kind": "cosine"}, warm_then_cosine), ({"kind": "step", "milestones": [6]}, warm_and_step)],
    ids=["cosine", "step"],
)
def test_warm_up_equals_the_schedulers_of_pytorch(schedule, make_schedule, start):
    model = mlp()
    start(
        own_task(model),
        out="run",
        trainer={"epochs": 12, "schedule": schedule | {"warmup_epochs": 4}},
        **D_PSGD,
    )
    assert_trained_like("run", train_on_ring(model, TRAINS, 12, make_schedule))


class Recurrent(nn.Module):
    def __init__(self, kind, **options):
        super().__init__()
        self.recurrent, self.head = kind(2, 4, batch_first=True, **options), nn.Linear(4, CLASSES)

    def forward(self, inputs):
        return self.head(self.recurrent(inputs.unflatten(1, (-1, 2)))[0][:, -1, -4:])


@pytest.mark.parametrize("options", [{}, {"num_layers": 2, "bidirectional": True}], ids=["plain", "deep"])
@pytest.mark.parametrize("kind", [nn.RNN, nn.GRU, nn.LSTM])
def test_recurrent_layers_equal_plain_pytorch(kind, options, monkeypatch):
    monkeypatch.setattr("gossamer._experiments.task_slices._CPU_ELEMENTS", 1000)  # slices run in threads
    model, shards = Recurrent(kind, **options), [samples(9, peer) for peer in range(12)]
    results = gossamer.simulate(Task(model, cross_entropy, shards, TEST), trainer={"steps": 4}, **D_PSGD)
    expected = [scores(replica, TEST)[0] for replica in train_on_ring(model, shards, 4)]
    assert results.peers.test_loss.tolist() == pytest.approx(expected, rel=1e-5)


def count_positions(transform, start, seed=1):
    """Returns how often each peer has seen the one white pixel at each position."""
    images = torch.zeros(50, 1, 5, 5)
    images[:, 0, 2, 1] = 1
    model = nn.Sequential(nn.Flatten(), nn.Linear(25, 1, bias=False))
    nn.init.zeros_(model[1].weight)
    data = [(images, torch.zeros(50))] * 3
    task = Task(model, lambda outputs, targets: -outputs.sum(), data, data, transform)
    trainer = {"steps": 4, "batch_size": 50, "optimizer": {"learning_rate": 1}}
    start(task, out="run", force=True, seed=seed, algorithm="d-psgd", topology="empty", trainer=trainer)
    return torch.stack([tensors["1.weight"].view(5, 5) for tensors in local_models("run")])


@pytest.mark.long  # imports torchvision
@pytest.mark.parametrize("version", ["transforms", "transforms.v2"])
def test_crop_and_flip_of_torchvision(version):
    transforms = pytest.importorskip(f"torchvision.{version}")
    augment = transforms.Compose([transforms.RandomCrop(5, padding=1), transforms.RandomHorizontalFlip()])

    def transform(images, training):
        return torch.stack([augment(image) for image in images]) if training else images

    counts = count_positions(transform, gossamer.simulate)
    expected = torch.zeros(5, 5)
    expected[1:4] = torch.tensor([1, 1, 2, 1, 1]) / 18
    torch.testing.assert_close(counts.mean(0) / 200, expected, atol=0.04, rtol=0)
    assert len(counts.unique(dim=0)) == 3 and (counts % 4).any(), "peers or steps share their draws"
    assert torch.equal(count_positions(transform, gossamer.launch), counts)
    assert not torch.equal(count_positions(transform, gossamer.simulate, seed=2), counts)
    if version == "transforms.v2":
        with raises("wrap a transform of torchvision"):
            count_positions(augment, gossamer.simulate)


def test_transform_beyond_vmap_draws_the_same_numbers_on_every_path():
    def shift(images, training):
        return torch.stack([image.roll(int(torch.randint(5, ())), -1) for image in images])

    counts = count_positions(shift, gossamer.simulate)
    assert len(counts.unique(dim=0)) == 3 and (counts[:, 2] > 20).all()
    assert torch.equal(count_positions(shift, on_engine), counts)


# Figures and tables.


def test_axes_can_be_logarithmic_or_linear():
    rows = gossamer.simulate(own_task(mlp()), trainer={"steps": 4}, report={"interval_steps": 1}, **D_PSGD)
    plot, name = gossamer.plot, "local_test_loss_max"
    figures = [
        plot.lines(rows, name, "step", xscale="log", yscale="log"),
        plot.scatter(rows, name, xscale="log", yscale="log"),
        plot.dots(rows, name, xscale="log"),
        plot.lines(rows, "consensus_distance", "step", yscale="linear"),
    ]
    scales = [(figure.axes[0].get_xscale(), figure.axes[0].get_yscale()) for figure in figures]
    assert scales == [("log", "log"), ("log", "log"), ("log", "linear"), ("linear", "linear")]
    drawn = dict(figures[0].axes[0].lines[0].get_xydata())
    assert [drawn[step] for step in (1, 2, 3, 4)] == rows.curves[name][1:].tolist()
    with raises("logarithmic", "linear"):
        plot.lines(rows, yscale="logarithmic")


def test_axis_keeps_large_integers_apart_among_floats():
    def function(value):
        model = nn.Linear(1, 1)
        gossamer.join(model, torch.optim.SGD(model.parameters(), 0.1), "d-psgd").finish()
        return {"rest": math.floor(value) % 4}

    rows = gossamer.sweep(function, peers=2, seeds=1, grid={"value": [0.5, 2**53 + 1, 2**53 + 2]}, out="o")
    for source in rows, "o":
        table = gossamer.plot.table(source, "rest").values
        assert table.iloc[:, :2].to_numpy().tolist() == [["0.5", 0], [str(2**53 + 1), 1], [str(2**53 + 2), 2]]
