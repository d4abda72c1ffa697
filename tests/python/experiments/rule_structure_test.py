"""A rule sees the layers and the buffers of its model, as a plain PyTorch loop does."""

import copy

import pytest
import torch
from helpers.rules import WAYS, run
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector
from torch.nn.utils.parametrizations import spectral_norm
from torch.testing import assert_close

import gossamer
from gossamer import ConfigError

PEERS, STEPS, LR = 4, 4, 0.1


class Net(nn.Module):
    """Has a scalar, a frozen and a tied parameter, and buffers of two types."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.first, self.norm, self.second = nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3)
        self.second.weight = self.first.weight
        self.first.bias.requires_grad_(False)

    def forward(self, inputs):
        return self.scale * self.second(self.norm(self.first(inputs)).tanh())


def make_task(make_model=Net):
    torch.manual_seed(0)
    shards = [(torch.randn(6, 3).double() + rank, torch.randn(6, 3).double()) for rank in range(PEERS)]
    return gossamer.Task(make_model().double(), mse_loss, shards, shards)


def trainable(model):
    return {name: each for name, each in model.named_parameters() if each.requires_grad}


def with_mixed_buffers(peer, x):
    for _ in peer.steps():
        peer.gradient(x + 1, "all", update_buffers=False)
        layers = peer.layers(peer.gradient(x, "all"))
        x = x - LR * peer.join({name: layers[name] * (1 + layers[name].ndim) for name in sorted(layers)})
        x, peer.buffers = peer.mix(x, peer.buffers)
        peer.buffers["norm.running_var"] *= 2
        peer.report(x)
    return x, peer.buffers


@pytest.mark.parametrize("way", WAYS)
def test_layers_and_buffers_equal_those_of_plain_models(way, tmp_path):
    task = make_task()
    models = [copy.deepcopy(task.model) for _ in range(PEERS)]
    for _ in range(STEPS):
        for model, (inputs, targets) in zip(models, task.train, strict=True):
            model.zero_grad()
            mse_loss(model(inputs), targets).backward()
            for each in trainable(model).values():
                each.data -= LR * (1 + each.ndim) * each.grad
        states = [copy.deepcopy(model.state_dict()) for model in models]
        for rank, model in enumerate(models):
            ring = [states[(rank + offset) % PEERS] for offset in (-1, 0, 1)]
            model.load_state_dict({name: sum(each[name] for each in ring) / 3 for name in states[0]})
            model.norm.running_var *= 2

    results = run(task, with_mixed_buffers, steps=STEPS, out=tmp_path / "out", **WAYS[way])
    for model, (x, buffers) in zip(models, results.values, strict=True):
        assert_close(x, parameters_to_vector(trainable(model).values()))
        assert_close(
            buffers, {name: model.get_buffer(name) for name in ("norm.running_mean", "norm.running_var")}
        )
    saved = load_file(tmp_path / "out" / "model.safetensors")
    assert_close(saved["norm.running_var"], sum(model.norm.running_var for model in models) / PEERS)
    assert saved["norm.num_batches_tracked"] == STEPS


def once(body, task=None, **settings):
    def rule(peer, x):
        for _ in peer.steps():
            result = body(peer, x)
            peer.report(x)
        return result

    return run(task or make_task(), rule, steps=1, **settings).values[1]


def test_layers_are_views_of_any_vector():
    def body(peer, x):
        rows, mask = peer.neighbours(x * peer.rank), torch.zeros_like(x, dtype=torch.bool)
        peer.layers(mask)["scale"].fill_(True)
        return peer.layers(x), peer.layers(rows), peer.join(peer.layers(rows).values()) - rows, mask

    layers, rows, difference, mask = once(body)
    expected = trainable(make_task().model)
    assert list(layers) == list(expected)
    assert_close(layers, expected)
    assert_close(rows, {name: torch.stack([0 * each, 2 * each]) for name, each in expected.items()})
    assert not difference.any() and mask.nonzero().tolist() == [[0]]


def test_gradient_without_an_update_is_the_same_and_old_buffers_can_be_restored():
    def body(peer, x):
        before = peer.buffers
        first = peer.gradient(x, update_buffers=False)
        second = peer.gradient(x, "same")
        after, peer.buffers = peer.buffers, before
        peer.gradient(x, "same")
        return first, second, before, after, peer.buffers

    first, second, before, after, again = once(body, trainer={"gradient_accumulation_steps": 2})
    assert_close((first, after), (second, again))
    assert not before["norm.running_mean"].any() and after["norm.running_mean"].all()


def test_loss_uses_the_buffers_that_the_rule_has_set():
    task = make_task()
    task.model.norm.eval()

    def body(peer, x):
        peer.buffers = {"norm.running_mean": x.new_full((3,), 2)}
        return peer.loss(x)

    loss = once(body, task)
    task.model.norm.running_mean.fill_(2)
    assert_close(loss, mse_loss(task.model(task.train[1][0]), task.train[1][1]))


@pytest.mark.filterwarnings("ignore:.*one peer after the other")
def test_buffers_of_a_model_that_vmap_cannot_run_leave_out_spectral_norm():
    task = make_task(lambda: nn.Sequential(spectral_norm(nn.Linear(3, 3)), nn.BatchNorm1d(3, momentum=None)))

    def body(peer, x):
        first = peer.gradient(x, "all", update_buffers=False)
        return first, peer.gradient(x, "all"), peer.buffers

    first, second, buffers = once(body, task)
    mse_loss(task.model(task.train[1][0]), task.train[1][1]).backward()
    expected = parameters_to_vector(each.grad for each in task.model.parameters())
    assert_close((first, second), (expected, expected))
    assert_close(buffers, {name: task.model.get_buffer(name) for name in ("1.running_mean", "1.running_var")})


def test_model_without_buffers_has_none_to_mix():
    def body(peer, x):
        return peer.mix(peer.buffers), peer.average(peer.buffers), peer.mix(x, peer.buffers)[1]

    assert once(body, make_task(lambda: nn.Linear(3, 3))) == ({}, {}, {})


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda peer, x: peer.layers(x[1:]), "the model's size, 19, but got the shape"),
        (lambda peer, x: peer.join(x), "a list of its 5 tensors"),
        (lambda peer, x: peer.join([x]), "a list of its 5 tensors, but got 1"),
        (lambda peer, x: peer.join(peer.layers(x) | {"other": x}), "`other` is in only one"),
        (lambda peer, x: peer.join(peer.layers(x) | {"first.weight": x[:9]}), r"\(3, 3\) for first.weight"),
        (lambda peer, x: setattr(peer, "buffers", x), "must be a dict"),
        (lambda peer, x: peer.buffers.update(other=x), "no floating-point buffer `other`"),
        (lambda peer, x: peer.buffers.update({"norm.running_var": x}), r"the shape \(3,\)"),
        (lambda peer, x: peer.gradient(x, update_buffers=peer.rank > 0), "True or False"),
    ],
)
def test_wrong_layers_and_buffers(body, message):
    with pytest.raises(ConfigError, match=message):
        once(body)
