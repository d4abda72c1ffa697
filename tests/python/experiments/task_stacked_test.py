"""The gradients, losses and scores that a task provides to rules equal those of plain PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer
from gossamer import _core
from gossamer._experiments.task_stacked import open_stacked

SIZES = [5, 9, 5, 4, 5]  # peers of equal size are not neighbours


def make_task(dtype):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3)).to(dtype)
    data = [(torch.randn(size, 4, dtype=dtype), torch.arange(size) % 3) for size in SIZES]
    return gossamer.Task(model, cross_entropy, data, data[::-1])


def load_config(**trainer):
    arguments = [(f"trainer.{key}", str(value)) for key, value in trainer.items()]
    return _core.TaskConfig.load("", arguments, len(SIZES), simulated=True)


@pytest.mark.parametrize("dtype, tolerance", [(torch.float32, 1e-5), (torch.float64, 1e-13)])
@pytest.mark.parametrize("step, accumulation", [(None, 1), (3, 1), (3, 2)])
@pytest.mark.parametrize("ranks", [range(5), [1]], ids=["all", "one"])
def test_any_weights_equal_plain_pytorch(ranks, step, accumulation, dtype, tolerance):
    task = make_task(dtype)
    config = load_config(batch_size=2 if step is None else 9, gradient_accumulation_steps=accumulation)
    with open_stacked(task, config, ranks) as stacked:
        weights = (
            stacked.model.initial_weights() + torch.randn(len(ranks), stacked.model.size, dtype=dtype) / 4
        )
        given = weights.clone()
        only_losses = stacked.losses(weights, step)
        losses, gradients = stacked.gradients(weights, step)
        scores = stacked.evaluate(weights, final=True)
    assert torch.equal(weights, given)

    for position, rank in enumerate(ranks):
        model, (inputs, targets) = copy.deepcopy(task.model), task.train[rank]
        vector_to_parameters(weights[position], model.parameters())
        loss = sum(cross_entropy(model(inputs), targets) for _ in range(accumulation)) / accumulation
        gradient = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        test_loss = cross_entropy(model.eval()(task.test[rank][0]), task.test[rank][1])
        torch.testing.assert_close(
            [only_losses[position], losses[position], gradients[position], scores[position]["test_loss"]],
            [loss, loss, gradient, test_loss.item()],
            rtol=tolerance,
            atol=tolerance,
        )


def test_batches_and_learning_rates_are_those_of_the_built_in_trainer():
    task = make_task(torch.float32)
    trainer = {"steps": 7, "batch_size": 3, "schedule.warmup_epochs": 2, "gradient_accumulation_steps": 2}
    settings = {f"trainer.{key}": value for key, value in trainer.items()}
    results = gossamer.simulate(task, algorithm="d-psgd", topology="empty", **settings)
    with open_stacked(task, load_config(**trainer), range(5)) as stacked:
        weights = stacked.model.initial_weights().expand(5, -1)
        for step in range(stacked.steps):
            weights = weights - stacked.learning_rate(step) * stacked.gradients(weights, step)[1]
        local = [scores["test_loss"] for scores in stacked.evaluate(weights, final=True)]
        buffers = {name: sum(values) / len(values) for name, values in stacked.buffers.items()}
        combined = stacked.evaluate_combined(weights.mean(0), buffers)["test_loss"]
    assert local == pytest.approx(results.peers.test_loss.tolist(), rel=1e-4)
    assert combined == pytest.approx(results.runs.test_loss[0], rel=1e-4)


def test_each_pass_over_the_whole_shards_has_its_own_dropout():
    task = make_task(torch.float32)
    task.model.insert(1, nn.Dropout())
    with open_stacked(task, load_config(), range(5)) as stacked:
        weights = stacked.model.initial_weights().expand(5, -1)
        assert (stacked.losses(weights, None) != stacked.losses(weights, None)).all()
        assert torch.equal(stacked.losses(weights, 2), stacked.losses(weights, 2))
