"""Invalid use, failures and process-wide side effects."""

import gc
import math
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch
from helpers.training import LAYERWISE, join, loss_of, mlp, raises, rank, sgd, train
from launching import launch
from torch import nn


@pytest.mark.quick
@pytest.mark.parametrize(
    ("settings", "fragments"),
    [
        ({"algorithm": "d-psdg"}, ["d-psdg", "did you mean", "d-psgd"]),
        ({"topologie": "ring"}, ["topologie", "topology"]),
        ({"trainer": {"steps": 3}}, ["built-in trainer"]),
        ({"algorithm": "qg-dsgdm"}, ["qg-dsgdm", "SGD without momentum"]),
        ({"algorithm": "d-psgd", "overlap": "layerwise"}, ["layerwise", "delayed"]),
        ({**LAYERWISE, "priority_scheduling": True}, ["priority_scheduling", "all layers at once"]),
        ({"local_steps": 5}, ["synchronization={'local_steps': 5}"]),
        ({"lr_scale": 2}, ["lr_scale", "Adam"]),
        ({"gradient_accumulation_steps": 0}, ["positive integer"]),
    ],
)
def test_rejects_settings(settings, fragments):
    model = mlp()
    address = model[0].weight.data_ptr()
    with raises(*fragments):
        join(model, sgd(model, momentum=0.9), **settings).finish()
    assert model[0].weight.data_ptr() == address


@pytest.mark.quick
def test_rejects_models():
    with raises("torch.nn.Module", "SGD", kind=TypeError):
        join(sgd(mlp()), mlp())
    with raises("float64", "model.float()"):
        join(mlp().double())
    with raises("no trainable"):
        join(mlp().requires_grad_(False))
    with raises("uninitialized"):
        join(nn.LazyLinear(3))


def test_rejects_different_models():
    with raises("shape of weight", "[5,3]", "[4,3]"):
        launch(lambda: join(nn.Linear(3, 4 + rank())), 2)


def test_rejects_changes_after_join():
    model = mlp()
    optimizer = sgd(model)
    with join(model, optimizer) as gossip:
        with gossip.averaged_model(), raises("exit the block first"):
            train(model, optimizer, 1)
        with raises("already joined", "ModuleList"):
            join(model, optimizer)
        layer, model[2] = model[2], nn.Linear(8, 3)
        with raises("'2' was replaced", "assign=True"):
            train(model, optimizer, 1)
        model[2] = layer
        weight, layer.weight = layer.weight, nn.Parameter(layer.weight.clone())
        with raises("'2.weight' was replaced"):
            train(model, optimizer, 1)
        layer.weight = weight
        with raises("float16", "before joining"):
            train(model.half(), optimizer, 1)
        train(model.float(), optimizer, 1)
        optimizer.add_param_group({"params": nn.Linear(3, 3).parameters()})
        with raises("not in the joined model"):
            train(model, optimizer, 1)


def test_after_finish(capsys):
    def run():
        model = mlp()
        with join(model, None, "d-psgd") as gossip:
            train(model, sgd(model), 2)
        gossip.finish()
        train(model, sgd(model), 1)
        with gossip.averaged_model():
            assert gossip.step == 2
        with raises("has left the run"):
            gossip.barrier()

    launch(run, 2)
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    "settings",
    [{"algorithm": "all-reduce"}, {"algorithm": "d-psgd"}, {"algorithm": "all-reduce", "overlap": "delayed"}],
)
def test_nan_ends_the_run(settings):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, **settings):
            for step in range(20):
                optimizer.zero_grad()
                (loss_of(model, step) * (math.nan if (rank(), step) == (1, 4) else 1)).backward()
                optimizer.step()

    with raises("NaN or infinite"):
        launch(run, 2)


@pytest.mark.parametrize(("compression", "codec"), [(None, "none"), ("auto", "qsgd"), ("sign", "sign")])
def test_compression_argument(compression, codec):
    with join(mlp(), None, "choco-sgd", compression=compression) as gossip:
        assert f"codec: {codec}" in gossip.config


def test_only_the_peer_terminates_its_workers():
    def echo(pipe):
        while True:
            pipe.send(pipe.recv())

    with join(mlp()):
        ours, theirs = multiprocessing.Pipe()
        worker = multiprocessing.get_context("fork").Process(target=echo, args=(theirs,))
        worker.start()
        theirs.close()
        for message in range(3):
            ours.send(message)
            assert ours.recv() == message
            subprocess.run(f"kill -TERM {worker.pid}", shell=True, check=True)
        while worker.is_alive():  # a signal is dropped while an identical one is pending
            worker.terminate()
            worker.join(0.1)


class Decoders(torch.utils.data.Dataset):
    """Each item is the exit code of a program that was started and then sent that signal."""

    def __getitem__(self, number):
        decoder = subprocess.Popen(["sleep", "60"])
        decoder.send_signal(number)
        return decoder.wait()


def test_workers_can_terminate_their_programs(tmp_path):
    def run():
        numbers = [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1]
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup ignores it
        loader = torch.utils.data.DataLoader(Decoders(), None, sampler=numbers, num_workers=1)
        with join(mlp()) as gossip:
            gossip.resume(tmp_path)
            before_loop = list(loader)
            for _ in gossip.steps(1):  # installs the peer's handlers
                assert before_loop == list(loader) == [-number for number in numbers]

    launch(run, 1)


def test_worker_keeps_its_own_signal_handler():
    def serve(pipe):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        pipe.send("ready")
        while not pipe.poll(0.01):
            pass

    with join(mlp()):
        ours, theirs = multiprocessing.Pipe()
        worker = multiprocessing.get_context("fork").Process(target=serve, args=(theirs,))
        worker.start()
        ours.recv()
        worker.terminate()
        worker.join()
    assert worker.exitcode == 7


def enter_averaged_model(gossip):
    with gossip.averaged_model():
        pass


ONE_SIDED_CALLS = {
    "state_dict()": lambda gossip: gossip.state_dict(),
    "averaged_model()": enter_averaged_model,
    "average_module()": lambda gossip: gossip.average_module(mlp()),
    "all_reduce()": lambda gossip: gossip.all_reduce(1.0),
    "save()": lambda gossip: gossip.save("checkpoints"),
    "load_state_dict()": lambda gossip: gossip.model.load_state_dict(mlp().state_dict()),
}


@pytest.mark.long_except("averaged_model()")
@pytest.mark.parametrize("name", ONE_SIDED_CALLS)
def test_collective_on_one_peer_fails(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run():
        model = mlp()
        with join(model, None, "d-psgd", timeouts={"stall": "200 ms"}) as gossip:
            train(model, sgd(model), 3)
            if rank() == 0:
                ONE_SIDED_CALLS[name](gossip)

    with raises(f"peer 0 called {name}", "same collective calls at the same step"):
        launch(run, 3)


def test_launch_reports_the_root_cause():
    def run():
        model = mlp()
        with join(model, None, "d-psgd"):
            train(model, sgd(model), 5 if rank() == 2 else 1000)
            raise LookupError("no such sample")

    with raises("peer 2 failed", "LookupError: no such sample"):
        launch(run, 3)


@pytest.mark.parametrize("is_killed", [False, True])
def test_launch_does_not_wait_for_the_children_of_a_peer(is_killed):
    """A fork inherits the pipes from which launch() reads the peer's output and result."""
    reader, writer = os.pipe()

    def run():
        os.close(writer)
        if os.fork() == 0:
            os.read(reader, 1)  # blocks until the test has ended
            os._exit(0)
        if is_killed:
            os.kill(os.getpid(), signal.SIGKILL)
        return "done"

    try:
        if is_killed:
            with raises("exited without a result"):
                launch(run, 2)
        else:
            assert launch(run, 2) == ["done", "done"]
    finally:
        os.close(reader)
        os.close(writer)


def test_forked_child_cannot_use_the_peer():
    with join(mlp()) as gossip:
        with raises("forked process"):
            launch(gossip.barrier, 1)
        assert gossip.all_gather(7) == [7]


def test_blocking_calls_release_the_gil():
    """Rank 1 enters the barrier only after a thread of rank 0 has run during rank 0's blocking call."""
    observed = multiprocessing.Event()

    def run():
        def observe():
            with raises("one thread at a time"):
                while not observed.wait(0.01):
                    gossip.stats()
            observed.set()

        with join(mlp()) as gossip:
            if rank() == 0:
                threading.Thread(target=observe).start()
            else:
                assert observed.wait(120)
            gossip.barrier()

    launch(run, 2)


def test_binding_never_copies_arrays():
    with join(mlp()) as gossip:
        for array in torch.zeros(4).double(), torch.zeros(8)[::2]:
            with pytest.raises(TypeError):
                gossip._peer.group.average(torch.zeros(4), array)


def test_finish_restores_global_state(tmp_path):
    def snapshot():
        return sys.excepthook, torch.amp.GradScaler.step, signal.getsignal(signal.SIGTERM), dict(os.environ)

    def run():
        sys.excepthook = sys.__excepthook__
        before = snapshot()
        with join(mlp()) as gossip:
            gossip.resume(tmp_path)
            assert list(gossip.steps(1)) == [0] and snapshot() != before
        assert snapshot() == before

    launch(run, 1)


def test_repeated_joins_do_not_leak(monkeypatch):
    def usage_after(joins):
        for _ in range(joins):
            with join(model, optimizer):
                train(model, optimizer, 1)
        gc.collect()
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return (
            pages * resource.getpagesize(),
            len(os.listdir("/proc/self/fd")),
            len(os.listdir("/proc/self/task")),
        )

    monkeypatch.setenv("GOSSAMER_LOG", "warn")
    model = mlp()
    optimizer = sgd(model)
    before, after = usage_after(20), usage_after(100)
    assert after[1:] == before[1:]
    assert after[0] - before[0] < 3e6
