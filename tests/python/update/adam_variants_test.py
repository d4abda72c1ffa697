"""Quantized and registered variants of Adam get the same update rule as PyTorch's."""

import pytest
import torch
from helpers.training import assert_close, raises

import gossamer
from gossamer._optim.adam_state import block_codes, read_moments, write_moments

SHAPE = 64, 64
BITSANDBYTES = "bitsandbytes.optim.AdamW8bit"
TORCHAO = "torchao.optim.AdamW8bit"


def class_of(path):
    module, _, name = path.rpartition(".")
    return getattr(pytest.importorskip(module), name)


@pytest.fixture
def compilations(monkeypatch):
    """Runs torchao's step eagerly, and collects the sets of numbers for which it would be compiled."""
    constants = set()

    def compile_eagerly(function, **_):
        def call(*arguments):
            constants.add(tuple(value for value in arguments if isinstance(value, float)))
            return function(*arguments)

        return call

    monkeypatch.setattr(torch, "compile", compile_eagerly)
    return constants


def fit(kind, steps, lr, is_skewed=False, directory=None, **settings):
    """Fits noisy samples around 1. With skewed shards, the optimum of two peers is 1/9 instead."""

    def run():
        model = torch.nn.ParameterList([torch.zeros(SHAPE), torch.zeros(8)])
        optimizer = kind(model.parameters(), lr=lr, betas=(0.9, 0.99), weight_decay=0.01)
        with gossamer.join(model, optimizer, out=None, exact_steps=5, **settings) as gossip:
            if directory:
                gossip.resume(directory)
            weight, centre = (8, 0) if is_skewed and gossip.rank == 0 else (1, 1)
            spread = 0.5 if is_skewed else 10
            for step in gossip.steps(steps):
                generator = torch.Generator().manual_seed(2 * step + gossip.rank)
                for weights in model:
                    noise = spread * torch.randn(weights.shape, generator=generator)
                    weights.grad = weight * (weights.detach() - centre - noise)
                optimizer.step()
            if directory:
                gossip.save(directory)
        return model[0].detach()

    return gossamer.simulate(run, 2).values[0]


@pytest.mark.long_except(BITSANDBYTES, TORCHAO)
@pytest.mark.parametrize(
    "path", [BITSANDBYTES, "bitsandbytes.optim.PagedAdam32bit", TORCHAO, "torchao.optim.AdamFp8"]
)
def test_moves_as_far_as_the_adamw_of_pytorch(path, compilations):
    progress = fit(class_of(path), 60, 1e-3).mean().item()
    assert len(compilations) <= 2
    assert progress == pytest.approx(fit(torch.optim.AdamW, 60, 1e-3).mean().item(), rel=0.03)
    assert progress > 1.2 * fit(class_of(path), 60, 1e-3, lr_scale=1).mean().item()


@pytest.mark.long_except(BITSANDBYTES)
@pytest.mark.parametrize("path", [BITSANDBYTES, TORCHAO])
def test_skewed_shards_share_quantized_moments(path, compilations):
    assert fit(class_of(path), 200, 0.02, is_skewed=True).mean() == pytest.approx(1 / 9, abs=0.03)


@pytest.mark.long
@pytest.mark.parametrize("path", [BITSANDBYTES, TORCHAO])
def test_resumes_bitwise(path, compilations, tmp_path):
    fit(class_of(path), 15, 0.02, directory=tmp_path)
    assert torch.equal(fit(class_of(path), 30, 0.02, directory=tmp_path), fit(class_of(path), 30, 0.02))


@pytest.mark.parametrize("path", [BITSANDBYTES, TORCHAO, "torchao.optim.AdamW4bit", "torchao.optim.AdamWFp8"])
def test_decodes_and_encodes_second_moments(path, compilations):
    weights = torch.nn.Parameter(torch.zeros(SHAPE))
    weights.grad = torch.linspace(1, 2, SHAPE[0])[:, None] * (1 + torch.rand(SHAPE) / 2)
    optimizer = class_of(path)([weights], betas=(0.9, 0.5))
    optimizer.step()
    state, expected = optimizer.state[weights], weights.grad.square() / 2
    assert torch.allclose(read_moments(state), expected, rtol=0.1)
    assert torch.allclose(block_codes(state).sample(3, 41, 90), read_moments(state).flatten()[3::41][:90])
    write_moments(state, 3 * expected.flip(0))
    assert torch.allclose(read_moments(state), 3 * expected.flip(0), rtol=0.1)


def test_registered_adam_trains_like_the_built_in_one():
    class OwnAdamW(torch.optim.AdamW):
        def step(self):
            super().step()

    gossamer.register_optimizer(OwnAdamW, adaptive=True, weight_decay="decoupled", adam=True)
    # A codec would amplify the rounding errors of the probe that checks a registered optimizer.
    settings = {"is_skewed": True, "compression": "none", "synchronization": {"fragments": 4}}
    assert_close(fit(OwnAdamW, 150, 0.02, **settings), fit(torch.optim.AdamW, 150, 0.02, **settings), 1e-3)


def test_registered_adam_must_have_its_state():
    class NotAdam(torch.optim.Adamax):
        pass

    gossamer.register_optimizer(NotAdam, adaptive=True, weight_decay="coupled", adam=True)
    with raises("adam=True", "exp_avg_sq"):
        fit(NotAdam, 2, 0.02)
