"""The script that a researcher would write instead of simulate(): vmap on the stacked weights of all peers.

It has no network, virtual time or metrics. Each mixer is written for its one graph.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

Weights = dict[str, Tensor]  # with the shapes (peers, *parameter.shape)
Mixer = Callable[[Weights], Weights]
Data = tuple[Tensor, Tensor]

BATCH_SIZE = 16
LEARNING_RATE = 0.1
MOMENTUM = 0.9
TOP_K_RATIO = 0.1
CONSENSUS_STEP = 0.1


def average_on_ring(values: Tensor) -> Tensor:
    return (values + values.roll(1, 0) + values.roll(-1, 0)) / 3


def ring(weights: Weights) -> Weights:
    return {name: average_on_ring(values) for name, values in weights.items()}


def random_pairs(weights: Weights) -> Weights:
    order = torch.randperm(len(next(iter(weights.values()))))
    partners = torch.empty_like(order)
    partners[order] = order.view(-1, 2).flip(1).flatten()
    return {name: (values + values[partners]) / 2 for name, values in weights.items()}


def complete(weights: Weights) -> Weights:
    return {
        name: values.mean(0, keepdim=True).expand_as(values).contiguous() for name, values in weights.items()
    }


def square_torus(weights: Weights) -> Weights:
    mixed = {}
    for name, values in weights.items():
        grid = values.unflatten(0, (math.isqrt(len(values)), -1))
        neighbours = grid.roll(1, 0) + grid.roll(-1, 0) + grid.roll(1, 1) + grid.roll(-1, 1)
        mixed[name] = ((grid + neighbours) / 5).flatten(0, 1)
    return mixed


def static_exponential(weights: Weights) -> Weights:
    mixed = {}
    for name, values in weights.items():
        distances = [2**power for power in range((len(values) - 1).bit_length())]
        mixed[name] = sum((values.roll(each, 0) for each in distances), values) / (len(distances) + 1)
    return mixed


class Momentum:
    """Replaces each gradient with its velocity."""

    def __init__(self) -> None:
        self._velocities: Weights = {}

    def __call__(self, gradients: Weights) -> Weights:
        if not self._velocities:
            self._velocities = {name: torch.zeros(each.shape) for name, each in gradients.items()}
        return {name: self._velocities[name].mul_(MOMENTUM).add_(each) for name, each in gradients.items()}


class ChocoOnRing:
    """CHOCO-SGD with the top-k of each tensor."""

    def __init__(self) -> None:
        self._public: Weights = {}

    def __call__(self, weights: Weights) -> Weights:
        mixed = {}
        for name, values in weights.items():
            rows = values.flatten(1)
            public = self._public.setdefault(name, torch.zeros_like(rows))
            change = rows - public
            largest = change.abs().topk(math.ceil(TOP_K_RATIO * rows.shape[1]), sorted=False).indices
            public.scatter_add_(1, largest, change.gather(1, largest))
            mixed[name] = (rows + CONSENSUS_STEP * (average_on_ring(public) - public)).view_as(values)
        return mixed


class GradientTracker:
    """Replaces each gradient with the estimate of the mean gradient, and mixes that too."""

    def __init__(self, mix: Mixer) -> None:
        self._mix = mix
        self._mixed: Weights = {}
        self._previous: Weights = {}

    def __call__(self, gradients: Weights) -> Weights:
        tracked = gradients
        if self._previous:
            tracked = {
                name: self._mixed[name] + each - self._previous[name] for name, each in gradients.items()
            }
        self._mixed, self._previous = self._mix(tracked), gradients
        return tracked


def train(
    model: nn.Module, mix: Mixer, peers: int, steps: int, data: Data, test: Data, correct: Mixer | None = None
) -> None:
    """Trains all peers with SGD, and tests the final model of each. ``correct`` changes the gradients."""
    weights = {name: each.detach().expand(peers, *each.shape) for name, each in model.named_parameters()}

    def loss(own: Weights, inputs: Tensor, labels: Tensor) -> Tensor:
        return cross_entropy(torch.func.functional_call(model, own, inputs), labels)

    for _ in range(steps):
        batches = torch.randint(len(data[0]), (peers, BATCH_SIZE))
        gradients = torch.vmap(torch.func.grad(loss))(weights, data[0][batches], data[1][batches])
        if correct:
            gradients = correct(gradients)
        weights = mix({name: weights[name] - LEARNING_RATE * each for name, each in gradients.items()})
    for peer in range(peers):
        loss({name: each[peer] for name, each in weights.items()}, *test)
