"""Checks that the fake GPUs accept correct CUDA code and notice wrong code."""

import sys
import threading

import pytest
import torch
from helpers.devices import FAKE_GPUS
from helpers.training import join, loss_of, mlp, raises, sgd

from gossamer import launch
from gossamer._comm import communicator

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="needs the fake GPUs")]
fake_gpus = sys.modules.get("fake_gpus")


def test_behaves_like_cuda():
    def run():
        x, threads = torch.arange(6.0).cuda().requires_grad_(), []
        x.register_hook(lambda _: threads.append(threading.get_ident()))
        x.square().sum().backward()
        assert x.grad.tolist() == [0, 2, 4, 6, 8, 10] and threads != [threading.get_ident()]
        with raises("same device", kind=RuntimeError):
            x + torch.ones(6)
        host = torch.zeros(6).pin_memory().copy_(x.grad, non_blocking=True)
        assert host.sum() == 0, "a download has arrived before it was awaited"
        torch.cuda.synchronize()
        assert host.sum() == 30
        return fake_gpus.counters()["contexts"]

    assert launch(run, 2) == [1, 2]


def use_side_stream(ordered):
    side, x = torch.cuda.Stream(), torch.randn(6, device="cuda")
    if ordered:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.mul_(2)


def reuse_pinned_memory(ordered):
    host = torch.zeros(6).pin_memory()
    host.to("cuda", non_blocking=not ordered)
    host.fill_(1)
    torch.cuda.synchronize()


def mix_on_wrong_stream(ordered):
    """Gossamer's own kernels and copies are checked too."""
    model = mlp()
    with join(model, optimizer := sgd(model), "d-psgd"):
        if not ordered:
            other = torch.cuda.Stream()
            communicator._current_stream = lambda _: other.cuda_stream
        optimizer.zero_grad()
        loss_of(model, 0).backward()
        optimizer.step()


@pytest.mark.parametrize("function", [use_side_stream, reuse_pinned_memory, mix_on_wrong_stream])
def test_race_ends_the_process(function):
    launch(function, 1, ordered=True)
    with raises("exit code -6"):
        launch(function, 1, ordered=False)


def test_waiting_for_stalled_work_is_reported():
    def run():
        fake_gpus._WAIT_LIMIT_S = 0.1
        x = torch.ones(2, device="cuda")
        with raises("has waited for the GPU", kind=AssertionError), fake_gpus.stalled():
            x.sum().item()

    launch(run, 1)
