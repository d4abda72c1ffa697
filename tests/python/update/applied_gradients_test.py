"""Optimizers that change their gradients inside step(), against loops that make the same change before it."""

from collections.abc import Callable

import pytest
import torch
from helpers.training import assert_identical, flat, loss_of, mlp
from torch import Tensor, nn

import gossamer

Change = Callable[[list[Tensor]], object]


def clip(parameters: list[Tensor]) -> None:
    nn.utils.clip_grad_norm_(parameters, 0.01)


def shrink(parameters: list[Tensor]) -> None:
    for parameter in parameters:
        parameter.grad = parameter.grad * 0.1


def keep(_: list[Tensor]) -> None:
    pass


def fit(change: Change, place: str, decay: str = "decoupled") -> tuple[float, Tensor]:
    """Returns the multiplier and the weights. ``place`` is the loop, or what step() leaves behind."""
    base = torch.optim.AdamW if decay == "decoupled" else torch.optim.Adam

    class Changing(base):
        def step(self) -> None:
            parameters = self.param_groups[0]["params"]
            originals = [parameter.grad.clone() for parameter in parameters]
            change(parameters)
            super().step()
            if place == "originals":
                for parameter, original in zip(parameters, originals, strict=True):
                    parameter.grad = original
            elif place != "changed":
                self.zero_grad(set_to_none=place == "nothing")

    gossamer.register_optimizer(Changing, adaptive=True, weight_decay=decay, adam=True)

    def train() -> tuple[float, Tensor]:
        model = mlp(device="cpu")
        optimizer = (base if place == "loop" else Changing)(model.parameters(), lr=1e-3, weight_decay=0.01)
        with gossamer.join(model, optimizer, exact_steps=3, out=None) as gossip:
            for step in range(40):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                if place == "loop":
                    change(list(model.parameters()))
                optimizer.step()
            multiplier = gossip.metrics()["lr_scale"]
        return multiplier, flat(model)

    return gossamer.simulate(train, 3).values[0]


@pytest.mark.parametrize(
    ("change", "place", "decay"),
    [
        (clip, "changed", "decoupled"),
        (shrink, "changed", "coupled"),
        (shrink, "originals", "decoupled"),
        (shrink, "zeros", "decoupled"),
        (clip, "nothing", "decoupled"),
    ],
)
def test_multiplier_is_that_of_the_same_change_in_the_loop(change: Change, place: str, decay: str) -> None:
    assert fit(change, place, decay)[0] == pytest.approx(fit(change, "loop", decay)[0], rel=0.05)


@pytest.mark.parametrize(("place", "decay"), [("changed", "coupled"), ("zeros", "decoupled")])
def test_unchanged_gradients_give_the_result_of_the_base_class(place: str, decay: str) -> None:
    assert_identical(fit(keep, place, decay), fit(keep, "loop", decay))
