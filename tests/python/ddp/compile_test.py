"""Tests that torch.compile() compiles as often as under DDP, and gives the results of uncompiled code."""

import pytest
import torch
from helpers.training import assert_close, batch, flat, join, mlp, rank
from launching import launch
from torch import nn
from torch._dynamo.backends.common import aot_autograd

import gossamer


class Backend:
    """Counts the graphs that it compiles, and their calls."""

    def __init__(self):
        self.graphs = self.calls = 0
        self.compile = aot_autograd(fw_compiler=self._compile)

    def _compile(self, graph, _):
        self.graphs += 1

        def run(inputs):
            self.calls += 1
            return graph.forward(*inputs)

        run._boxed_call = True
        return run


@pytest.mark.parametrize("order", ["before joining", "after joining", "around the wrapper", "in place"])
def test_model_is_compiled_once_on_every_rank(order):
    def run():
        model, backend = mlp(norm=True), Backend()
        optimizer = torch.optim.AdamW(model.parameters())
        called = model
        if order == "before joining":
            called = model = torch.compile(model, backend=backend.compile)
        if order == "around the wrapper":
            gossip = gossamer.GossipDataParallel(model, out=None, exact_steps=3)
            called = torch.compile(gossip, backend=backend.compile)
        else:
            gossip = join(model, optimizer, exact_steps=3)
        if order == "after joining":
            called = torch.compile(model, backend=backend.compile)
        if order == "in place":
            model.forward = torch.compile(lambda x: nn.Sequential.forward(model, x), backend=backend.compile)
        for step in range(30):  # the checks come and go in these
            optimizer.zero_grad()
            x, y = batch(rank(), step)
            nn.functional.cross_entropy(called(x), y).backward()
            optimizer.step()
        gossip.finish()
        return backend.graphs, backend.calls

    assert launch(run, 2) == [(2, 60)] * 2  # of the forward and the backward pass


OPTIMIZERS = {
    "AdamW": lambda weights: torch.optim.AdamW(weights, 0.01, weight_decay=0.1, foreach=True),
    "RMSprop": lambda weights: torch.optim.RMSprop(weights, 0.003, foreach=True),
}


@pytest.mark.parametrize(
    ("name", "settings"),
    [("AdamW", {}), ("AdamW", {"overlap": "delayed"}), pytest.param("RMSprop", {}, marks=pytest.mark.long)],
    ids=["default", "delayed", "RMSprop"],
)
def test_compiled_optimizer_stays_compiled_and_gets_the_multipliers(name, settings):
    steps, spike = 24, 15

    def fit(backend):
        model, scales = mlp(), set()
        optimizer = OPTIMIZERS[name](model.parameters())
        update = (
            torch.compile(lambda: optimizer.step(), backend=backend.compile) if backend else optimizer.step
        )
        # One bit per parameter would turn a rounding error into another message.
        with join(model, optimizer, exact_steps=2, compression="none", **settings) as gossip:
            for step in range(steps):
                optimizer.zero_grad()
                x, y = batch(0 if step == spike else rank(), step)
                (nn.functional.cross_entropy(model(x), y) * (100 if step == spike else 1)).backward()
                gossip.clip_grad_norm_(1000.0)
                update()
                scales.add(gossip._estimators.lr_scale.value)
        assert len(scales) > 10
        return flat(model)

    def run():
        backend = Backend()
        assert_close(fit(backend), fit(None), 2e-4)  # compiled code corrects the bias in float32
        return backend.graphs, backend.calls

    # One graph is for the all-reduce warm-up.
    assert launch(run, 3) == [(2, steps)] * 3


def test_compiled_optimizer_keeps_the_small_updates_of_bf16_weights():
    def fit(is_compiled):
        torch.manual_seed(0)
        model = nn.ParameterList([0.05 * torch.randn(1024)]).bfloat16()
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
        update = torch.compile(lambda: optimizer.step(), backend="eager") if is_compiled else optimizer.step
        with join(model, optimizer, lr_scale=4):
            initial = flat(model).float()
            for _ in range(8):
                model[0].grad = torch.ones_like(model[0])
                update()
            return (initial - flat(model)).mean().item()

    for compiled, eager in launch(lambda: (fit(True), fit(False)), 2):
        assert compiled == pytest.approx(eager, rel=0.05)
