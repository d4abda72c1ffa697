"""A task in lockstep has the engine's results, on any number of cores and with bounded slices."""

import os
import pickle
import threading
from pathlib import Path

import pandas
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy

import gossamer
from gossamer._experiments import task_slices
from gossamer._experiments.task_passes import TaskPasses

FEATURES, CLASSES = 6, 3
SLOW = {"nic_bandwidth": "1 Mbit/s", "latency": "20 ms"}
# A drift that is too small to change any time, but which only the engine simulates.
NEEDS_ENGINE = {"clocks": {"drift": 1e-15}}
TRAINER = {"steps": 12, "batch_size": 4}
D_PSGD = {"algorithm": "d-psgd", "topology": "ring"}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def slices(monkeypatch):
    """Makes the slices small, and records the number of peers in each."""
    sizes = []
    compute = TaskPasses.gradients

    def record(self, peers, out):
        sizes.append(len(peers.weights))
        return compute(self, peers, out)

    monkeypatch.setattr(TaskPasses, "gradients", record)
    monkeypatch.setattr(task_slices, "_CPU_ELEMENTS", 500)
    return sizes


def make_task(*middle):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(FEATURES, 8), *middle, nn.Tanh(), nn.Linear(8, CLASSES))
    inputs, labels = torch.randn(240, FEATURES), torch.arange(240) % CLASSES
    return gossamer.Task(model, cross_entropy, (inputs[:200], labels[:200]), (inputs[200:], labels[200:]))


def local_models(out):
    return {file.name: load_file(file) for file in Path(out).glob("*-*.safetensors")}


def assert_equal(actual, expected):
    assert expected
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "settings",
    [
        D_PSGD,
        {"algorithm": "d-psgd", "topology": "random-matching", "synchronization.local_steps": 3},
        {"algorithm": "choco-sgd", "topology": "torus", "compression": "sign"},
        {"algorithm": "all-reduce"},
    ],
    ids=["ring", "pairs", "choco-sgd", "all-reduce"],
)
def test_results_and_files_are_those_of_the_engine(settings, capsys, monkeypatch):
    monkeypatch.setattr(task_slices, "_CPU_ELEMENTS", 1)  # one peer per call has the same gradients each way

    def run(out, network):
        arguments = {"out": out, "network": network, "trainer": TRAINER, "progress": True}
        results = gossamer.simulate(make_task(nn.BatchNorm1d(8)), 8, **arguments, **settings)
        return results, capsys.readouterr().err

    lockstep, said = run("lockstep", SLOW)
    assert said.startswith("simulating in lockstep\n")
    engine, said = run("engine", SLOW | NEEDS_ENGINE)
    assert said.startswith("simulating on the engine, because the network has ")

    assert set(os.listdir("lockstep")) == set(os.listdir("engine")) - {"accounts.pb"}
    assert_equal(local_models("lockstep"), local_models("engine"))
    torch.testing.assert_close(*(load_file(f"{out}/model.safetensors") for out in ("lockstep", "engine")))

    assert list(lockstep.runs) == list(engine.runs)
    assert lockstep.runs.test_loss[0] == pytest.approx(engine.runs.test_loss[0], rel=1e-5)
    assert lockstep.runs.seconds[0] == pytest.approx(engine.runs.seconds[0], rel=0.05)
    assert set(lockstep.metrics) == set(engine.metrics)
    same = ["peer", "step", "loss", "test_loss", "accuracy", "learning_rate"]
    pandas.testing.assert_frame_equal(lockstep.metrics[same], engine.metrics[same])


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(8), nn.Dropout()], ids=["buffers", "random"])
def test_results_do_not_depend_on_the_number_of_cores(layer, slices, monkeypatch):
    for cores in 1, 5:
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, cores=cores: set(range(cores)))
        gossamer.simulate(make_task(layer), 20, out=f"cores-{cores}", trainer=TRAINER, **D_PSGD)
    assert max(slices) < 20
    assert_equal(local_models("cores-5"), local_models("cores-1"))


def test_slices_do_not_grow_with_the_peers(slices):
    largest = []
    for peers in 8, 48:
        slices.clear()
        gossamer.simulate(make_task(), peers, trainer=TRAINER, **D_PSGD)
        assert sum(slices) == peers * TRAINER["steps"]
        largest.append(max(slices))
    assert largest == [4, 4]


def test_slices_give_the_gradients_of_one_call(slices, monkeypatch):
    gossamer.simulate(make_task(nn.BatchNorm1d(8)), 20, out="sliced", trainer=TRAINER, **D_PSGD)
    monkeypatch.setattr(task_slices, "_CPU_ELEMENTS", 2**20)
    gossamer.simulate(make_task(nn.BatchNorm1d(8)), 20, out="whole", trainer=TRAINER, **D_PSGD)
    assert slices[0] < slices[-1] == 20
    torch.testing.assert_close(local_models("sliced"), local_models("whole"), rtol=1e-4, atol=2e-5)


def test_hook_may_pass_an_activation_to_the_loss(slices):
    task, stored, threads = make_task(), {}, set()
    task.model[1].register_forward_hook(lambda _, inputs, outputs: stored.update(hidden=outputs))

    def loss(outputs, targets):
        threads.add(threading.get_ident())
        return cross_entropy(outputs, targets) + stored.pop("hidden").square().mean()

    gossamer.simulate(gossamer.Task(task.model, loss, task.train, task.test), 20, trainer=TRAINER, **D_PSGD)
    assert len(threads) == 1 and max(slices) < 20


def test_pickled_task_has_only_its_own_samples():
    inputs, labels = torch.zeros(100_000, FEATURES), torch.zeros(100_000, dtype=torch.int64)
    task = gossamer.Task(make_task().model, cross_entropy, (inputs[:9], labels[:9]), (inputs[:5], labels[:5]))
    pickled = pickle.dumps(task)
    assert len(pickled) < 20_000 and torch.equal(pickle.loads(pickled).train[0], inputs[:9])


def test_error_in_a_later_slice_ends_the_run(slices):
    def loss(outputs, targets):
        if len(slices) > 7:
            raise ValueError("out of luck")
        return cross_entropy(outputs, targets)

    task = make_task()
    with pytest.raises(gossamer.Error, match="out of luck"):
        gossamer.simulate(
            gossamer.Task(task.model, loss, task.train, task.test), 20, trainer=TRAINER, **D_PSGD
        )
