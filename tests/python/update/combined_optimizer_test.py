"""The error about an unknown optimizer shows a call that describes one class with Muon and AdamW."""

import re

import pytest
import torch
from helpers.training import flat, join, mlp
from launching import launch

import gossamer

MUON = {"lr": 0.02, "momentum": 0.95, "weight_decay": 0.01}
ADAMW = {"lr": 0.003, "betas": (0.9, 0.95), "eps": 1e-8, "weight_decay": 0.01}


def update(optimizer):
    """Simplified forms of both rules, which read the same hyperparameters as the real ones."""
    for group in optimizer.param_groups:
        for weight in group["params"]:
            state = optimizer.state[weight]
            mean = state.setdefault("mean", torch.zeros_like(weight))
            if "momentum" in group:
                direction = mean.lerp_(weight.grad, 1 - group["momentum"]) / mean.norm()
            else:
                square = state.setdefault("square", torch.zeros_like(weight))
                square.lerp_(weight.grad.square(), 1 - group["betas"][1])
                direction = mean.lerp_(weight.grad, 1 - group["betas"][0]) / (square.sqrt() + group["eps"])
            weight.data.mul_(1 - group["lr"] * group["weight_decay"]).sub_(group["lr"] * direction)


def test_suggested_call_treats_each_group_like_an_optimizer_of_its_own():
    def run(message):
        names = "Combined", "Muon", "AdamW"
        combined, muon, adamw = (type(name, (torch.optim.Optimizer,), {"step": update}) for name in names)
        common = {"adaptive": True, "weight_decay": "decoupled"}
        gossamer.register_optimizer(muon, momentum="momentum", **common)
        gossamer.register_optimizer(adamw, second_moment="betas", epsilon="eps", **common)

        def result(create, lr_scale="auto"):
            model = mlp()
            matrices = {"params": [model[0].weight, model[2].weight], **MUON}
            others = {"params": [model[0].bias, model[2].bias], **ADAMW}
            optimizers = create(matrices, others)
            with join(model, optimizers, "d-psgd", lr_scale=lr_scale) as gossip:
                torch.manual_seed(gossip.rank)
                for inputs in torch.randn(30, 4, 6):
                    model.zero_grad()
                    model(inputs).square().mean().backward()
                    for optimizer in optimizers:
                        optimizer.step()
            return flat(model)

        if message is None:
            result(lambda *groups: [combined(groups, {})])
        expected = result(lambda matrices, others: [muon([matrices], {}), adamw([others], {})])
        unknown = result(lambda *groups: [combined(groups, {})], lr_scale=1)
        call = re.search(r"gossamer\.register_optimizer\(Combined.*\)", message)[0]
        exec(call, {"gossamer": gossamer, "Combined": combined})
        assert not torch.allclose(unknown, expected, atol=1e-3)
        torch.testing.assert_close(result(lambda *groups: [combined(groups, {})]), expected)

    with pytest.raises(gossamer.ConfigError, match="Combined is not a known optimizer") as refusal:
        launch(run, 2, None)
    launch(run, 2, str(refusal.value))
