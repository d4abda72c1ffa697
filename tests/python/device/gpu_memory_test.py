"""Tests that a GPU without room for Gossamer's state is refused before the first update."""

import pytest
import torch
from helpers.training import adamw, join, raises
from launching import launch
from torch import nn

import gossamer

pytestmark = pytest.mark.gpu

WIDTH, LAYERS = 2048, 3
MODEL = 4 * LAYERS * WIDTH**2  # bytes


def model_on_gpu_of(models):
    """Returns a model, and limits this process to a multiple of its size."""
    model = nn.Sequential(*[nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)]).cuda()
    model(torch.ones(1, WIDTH, device="cuda")).sum().backward()  # allocates the workspaces of cuBLAS
    model.zero_grad()
    torch.cuda.empty_cache()
    limit = torch.cuda.memory_reserved() + (models - 1) * MODEL
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    return model


@pytest.mark.parametrize(
    ("models", "algorithm", "fragments"),
    [
        (1.5, None, ["an allocation failed", "the exchange needs about", "without the tuned preset"]),
        (3.4, None, ["has no room for 50.3 MB of gradients", "without the tuned preset"]),
        (1.5, "choco-sgd", ["has no room for a float32 copy of the model (50.3 MB)", "use the default"]),
    ],
)
def test_join_names_settings_that_need_less(models, algorithm, fragments):
    def run():
        model = model_on_gpu_of(models)
        with raises("out of memory", *fragments):
            gossamer.join(model, adamw(model), algorithm, out=None)

    launch(run, 2)


@pytest.mark.parametrize(
    "settings", [{"algorithm": "one-bit-gossip"}, {"algorithm": "d-psgd"}, {"check_memory": False}]
)
def test_those_settings_pass_the_check(settings):
    def run():
        model = model_on_gpu_of(3.4)
        with raises("interrupted", kind=KeyError), gossamer.join(model, adamw(model), out=None, **settings):
            raise KeyError("interrupted")  # the fake GPUs would take minutes for a step

    launch(run, 2)


def test_state_of_adam_is_checked_before_its_first_update():
    def run():
        model = model_on_gpu_of(5)
        wrapper = gossamer.GossipDataParallel(model, out=None, exact_steps=0)
        optimizer = adamw(model)
        wrapper(torch.ones(1, WIDTH, device="cuda")).sum().backward()
        with raises("out of memory", "has no room for 101 MB of", "without the tuned preset"):
            optimizer.step()
        assert not optimizer.state

    launch(run, 2)


def test_clipping_takes_its_memory_in_the_first_step():
    def run():
        model = nn.Linear(256, 256).cuda()
        optimizer, used = torch.optim.SGD(model.parameters(), 0.1), []
        with join(model, optimizer, exact_steps=2):
            for _ in range(9):
                model(torch.ones(1, 256, device="cuda")).sum().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
                used.append(torch.cuda.memory_allocated())
        assert used[-1] - used[0] < model.weight.numel(), used

    launch(run, 2)
