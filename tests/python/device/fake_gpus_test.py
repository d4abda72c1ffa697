"""Checks that the fake GPUs accept correct CUDA code and notice wrong code."""

import ctypes
import sys
import threading
import time

import pytest
import torch
from helpers.devices import FAKE_GPUS
from helpers.training import join, loss_of, mlp, raises, sgd
from launching import launch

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


def in_another_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


def rely_on_wait_of_another_thread(ordered):
    """The work is certainly complete here, but in a real program that would depend on timing."""
    side, x = torch.cuda.Stream(), torch.randn(6, device="cuda")
    in_another_thread(torch.cuda.synchronize)
    if ordered:
        torch.cuda.synchronize()
    with torch.cuda.stream(side):
        x.mul_(2)


def let_allocator_poll(stream):
    """Returns once PyTorch's allocator has seen that the work of ``stream`` is complete."""
    active = torch.cuda.memory_stats()["active.all.current"]
    torch.empty(1, device="cuda").record_stream(stream)
    while torch.cuda.memory_stats()["active.all.current"] > active:
        torch.empty(1, device="cuda")


def rely_on_poll_of_allocator(ordered):
    with torch.cuda.stream(side := torch.cuda.Stream()):
        x = torch.randn(6, device="cuda")
    let_allocator_poll(side)
    while ordered and not side.query():
        pass
    x.mul_(2)


def rely_on_poll_of_collective(ordered):
    torch.distributed.init_process_group("nccl")
    x = torch.ones(6, device="cuda")
    work = torch.distributed.all_reduce(x, async_op=True)
    for _ in range(10):  # as the watchdog does
        work.is_completed()
    if ordered:
        work.wait()
    x.mul_(2)


def reuse_freed_memory(ordered):
    side, x = torch.cuda.Stream(), torch.empty(6, device="cuda")
    with torch.cuda.stream(side):
        x.fill_(1)
    let_allocator_poll(side)
    if ordered:
        x.record_stream(side)
    address = x.data_ptr()
    del x
    assert torch.zeros(6, device="cuda").data_ptr() == address


def rely_on_wait_of_engine(ordered):
    """The engine's thread has waited for the first stream, which tells the training thread nothing."""
    model = mlp()
    with join(model, optimizer := sgd(model), "d-psgd", overlap="delayed") as gossip:
        for step in range(3):
            loss_of(model, step).backward()
            x = torch.randn(6, device="cuda")
            optimizer.step()
        while gossip.stats()["rounds"] < gossip.step:
            time.sleep(0.01)
        side = torch.cuda.Stream()
        if ordered:
            side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            x.mul_(2)


@pytest.mark.parametrize(
    "function",
    [
        use_side_stream,
        reuse_pinned_memory,
        mix_on_wrong_stream,
        rely_on_wait_of_another_thread,
        rely_on_poll_of_allocator,
        rely_on_poll_of_collective,
        reuse_freed_memory,
        rely_on_wait_of_engine,
    ],
)
def test_race_ends_the_process(function):
    launch(function, 1, ordered=True)
    with raises("exit code -6"):
        launch(function, 1, ordered=False)


def test_events_include_the_kernels_between_them():
    def run():
        begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        begin.record()
        fake_gpus.occupy(0.05)
        end.record()
        end.synchronize()
        return begin.elapsed_time(end)

    assert launch(run, 1)[0] > 49.9


def test_calls_that_would_break_a_graph_capture_are_counted():
    def hazards_in_thread(mode, function):
        def call():
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(mode)))
            function()

        before = fake_gpus.counters()
        (thread := threading.Thread(target=call)).start()
        thread.join()
        return (fake_gpus.counters() - before)["capture_hazards"]

    def run():
        functions = torch.cuda.Stream().synchronize, torch.cuda.synchronize
        global_mode, relaxed_mode = 0, 2
        return [[hazards_in_thread(mode, each) for each in functions] for mode in (global_mode, relaxed_mode)]

    assert launch(run, 1)[0] == [[1, 1], [0, 1]]


def test_waiting_for_stalled_work_is_reported():
    def run():
        fake_gpus._WAIT_LIMIT_S = 0.1
        x = torch.ones(2, device="cuda")
        with raises("has waited for the GPU", kind=AssertionError), fake_gpus.stalled():
            x.sum().item()

    launch(run, 1)
