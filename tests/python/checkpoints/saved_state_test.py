"""Every way to an averaged model follows one rule, and a checkpoint gives back what it was given."""

import collections
import functools
import math
import warnings

import pytest
import torch
from helpers.training import (
    assert_close,
    assert_identical,
    flat,
    join,
    mlp,
    raises,
    sgd,
    train,
    train_in_loop,
)
from launching import launch
from torch import nn

import gossamer

pytestmark = pytest.mark.quick

# For each buffer: its values on three peers, and in the averaged model.
BUFFERS = {
    "statistic": ([[0.0, 3.0], [1.0, 3.0], [5.0, 3.0]], [2.0, 3.0]),
    "mask": ([[0.0, 1.0], [1.0, 0.0], [1.0, 1.0]], [0.0, 1.0]),
    "mask_on_later_peer": ([[2.0, 2.0], [1.0, 0.0], [0.0, 4.0]], [1.0, 2.0]),
    "flags": ([[True, False], [False, True], [True, True]], [True, False]),
    "counter": ([7, 8, 12], 7),
    "bias": ([[-math.inf, 1.0], [-math.inf, -math.inf], [-math.inf, 3.0]], [-math.inf, 2.0]),
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def model_with_buffers():
    model = mlp()
    for name, (values, _) in BUFFERS.items():
        model.register_buffer(name, torch.tensor(values[-1]))
    model.unused = nn.utils.parametrizations.spectral_norm(nn.Linear(2, 2)).requires_grad_(False)
    return model


def set_local_values(model, rank):
    for name, (values, _) in BUFFERS.items():
        getattr(model, name).copy_(torch.tensor(values[rank]))
    model.unused.parametrizations.weight[0]._u.copy_(torch.tensor([0.6, 0.8]) * (-1) ** rank)


def assert_averaged(model):
    for name, (_, expected) in BUFFERS.items():
        assert_close(getattr(model, name), torch.tensor(expected))
    assert_close(model.unused.parametrizations.weight[0]._u, torch.tensor([0.6, 0.8]))


def test_evaluation_and_checkpoints_have_one_averaging_rule():
    def first():
        model = model_with_buffers()
        with join(model, None, "d-psgd") as gossip:
            set_local_values(model, gossip.rank)
            gossip.save("saved")
            with gossip.averaged_model():
                assert_averaged(model)
        assert_averaged(model)

    def second(method):
        model = model_with_buffers()
        with join(model, None, "d-psgd") as gossip:
            getattr(gossip, method)("saved")
            assert_averaged(model)

    launch(first, 3)
    launch(second, 3, "start_from")
    launch(second, 2, "resume")


@pytest.mark.parametrize("disks", ["aaa", "abb", "abc"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64], ids=str)
def test_saved_models_have_the_same_average_in_every_dtype_and_on_any_disks(dtype, disks):
    values, expected = BUFFERS["bias"]

    def run(saves):
        model = nn.Linear(1, 1)
        model.register_buffer("offsets", torch.full((2,), 5, dtype=dtype))
        with gossamer.join(model, None, algorithm="d-psgd", out=None) as gossip:
            if saves:
                model.offsets.copy_(torch.tensor(values[gossip.rank]))
                gossip.save(disks[gossip.rank])
            else:
                gossip.start_from(disks[gossip.rank])
            return model.offsets.tolist()

    gossamer.simulate(lambda: run(saves=True), 3)
    assert gossamer.simulate(lambda: run(saves=False), 3).values == [expected] * 3


@pytest.mark.parametrize(("weights", "transfers"), [([1, 1], 0), ([1, 3], 1)])
def test_models_on_local_disks_are_sent_at_the_same_time_and_only_if_they_differ(weights, transfers):
    def run(saves):
        model = nn.ParameterList([torch.zeros(250_000)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gossamer.join(model, optimizer, algorithm="d-psgd", out=None) as gossip:
            if saves:
                model[0].data.fill_(weights[gossip.rank])
                gossip.save(f"disk-{gossip.rank}")
            else:
                gossip.start_from(f"disk-{gossip.rank}")
            optimizer.step()

    def simulated_seconds(saves):
        network = {"nic_bandwidth": "8 Mbit/s"}  # one model per second
        return gossamer.simulate(lambda: run(saves), 2, network=network).runs.seconds.item()

    without_loading = simulated_seconds(saves=True)
    assert simulated_seconds(saves=False) - without_loading == pytest.approx(transfers, abs=0.1)


@pytest.mark.filterwarnings("ignore:the mask")
def test_simulated_evaluation_has_the_same_averaging_rule():
    def run():
        def evaluate():
            if gossip is not None and model.counter == 7 and model.statistic[0] == 2:
                assert_averaged(model)
                evaluated.append(gossip.rank)
            return 0.0

        model, gossip = model_with_buffers(), None
        optimizer = sgd(model[0])
        gossip = join(model, optimizer, "d-psgd", evaluate=evaluate, evaluate_every=2, out="out")
        with gossip:
            set_local_values(model, gossip.rank)
            for _ in gossip.steps(5):
                optimizer.zero_grad()
                model[0](torch.ones(6)).sum().backward()
                optimizer.step()

    evaluated = []
    gossamer.simulate(run, peers=3)
    assert len(evaluated) > 3  # more than the final evaluations


class Chained(torch.optim.Optimizer):
    """Gives matrices and vectors different optimizers, as scripts do for Muon."""

    def __init__(self, model, pack, unpack):
        self.parts = [
            torch.optim.SGD([p for p in model.parameters() if p.ndim == 2], 0.1, momentum=0.9),
            torch.optim.AdamW([p for p in model.parameters() if p.ndim == 1], 0.01),
        ]
        self.pack, self.unpack = pack, unpack
        super().__init__([group for part in self.parts for group in part.param_groups], {})

    def step(self):
        for part in self.parts:
            part.step()

    def state_dict(self):
        return self.pack([part.state_dict() for part in self.parts])

    def load_state_dict(self, state):
        for part, saved in zip(self.parts, self.unpack(state), strict=True):
            part.load_state_dict(saved)
        self.param_groups = [group for part in self.parts for group in part.param_groups]


@pytest.mark.long_except("list")
@pytest.mark.parametrize(
    "pack, unpack",
    [
        pytest.param(list, list, id="list"),
        pytest.param(lambda parts: dict(zip(["idle", "settings"], parts)), dict.values, id="dict"),
    ],
)
def test_any_form_of_state_dict_resumes(pack, unpack):
    def run(out, total):
        model = mlp()
        optimizer = Chained(model, pack, unpack)
        with join(model, optimizer, "d-psgd", out=out) as gossip:
            for step in gossip.steps(total):
                train(model, optimizer, 1, step)
        return flat(model)

    launch(run, 2, "resumed", 4)
    assert_identical(launch(run, 2, "resumed", 8), launch(run, 2, "whole", 8))


@pytest.mark.parametrize(
    "pack, cause",
    [
        (lambda parts: {torch.ones(1): parts}, "its keys are tensors"),
        (collections.namedtuple("Parts", "matrices vectors")._make, "would be a plain tuple"),
    ],
)
def test_refuses_to_save_what_it_could_not_resume(pack, cause):
    def run():
        model = mlp()
        optimizer = Chained(model, pack, list)
        with join(model, optimizer) as gossip:
            gossip.save("saved")

    with raises("cannot save Chained", cause):
        launch(run, 1)


@pytest.mark.long_except("changes3-T_max of CosineAnnealingLR is 20 here, but 10")
@pytest.mark.parametrize(
    "changes, message",
    [
        ({}, None),
        ({"beta": 0.5}, "betas of AdamW is (0.5, 0.999) here"),
        ({"amsgrad": True}, "amsgrad of AdamW is True here"),
        ({"period": 20}, "T_max of CosineAnnealingLR is 20 here, but 10"),
    ],
)
def test_resume_refuses_each_changed_hyperparameter(changes, message):
    def run(beta=0.9, amsgrad=False, period=10):
        model = mlp()
        optimizer = torch.optim.AdamW(model.parameters(), betas=(beta, 0.999), amsgrad=amsgrad)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, period)
        with join(model, optimizer) as gossip:
            gossip.register_state(scheduler=scheduler)
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                gossip.resume("saved")
            for _ in range(2):
                train_in_loop(gossip, optimizer, 1)
                scheduler.step()
            gossip.save("saved")
        return [str(warning.message) for warning in caught]

    launch(run, 1)
    if message is None:
        assert launch(run, 1) == [[]]
    else:
        with raises("ConfigError", message):
            launch(functools.partial(run, **changes), 1)
