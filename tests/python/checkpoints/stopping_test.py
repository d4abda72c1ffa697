"""Stops in a terminal, in nodes and in the script's own code. frameworks/stop_test.py covers the loops."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from helpers.elastic_job import wait_until
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.processes import FORK, TIMEOUT_S, run_peers
from helpers.training import join, loss_of, mlp, rank, sgd, train
from launching import launch

import gossamer
from gossamer import _core
from gossamer._comm.communicator import Communicator
from gossamer._runtime.peer import WorkerHandle
from gossamer._runtime.signals import Place

SCRIPT = """
import os, sys, time, numpy, gossamer
model = numpy.zeros(8, "float32")
session = gossamer.Session(model, timeouts={"stop": "10 min"})
for step in range(10**9) if sys.argv[1] == "plain" else session.steps(10**9):
    model += 1
    session.exchange(model, 1.0)
    if step == 30:
        os.write(1, b"training\\n")  # in one piece, because both peers write it
        time.sleep(1000 * (sys.argv[1] == "stuck"))
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def press_ctrl_c(loop, wrapper=()):
    """Returns a launcher that has received SIGINT during training, and has said what it does."""
    command = [
        "gossamer",
        "run",
        "--peers=2",
        "--out=out",
        "--",
        *wrapper,
        sys.executable,
        "-c",
        SCRIPT,
        loop,
    ]
    job = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert any(line == "training\n" for line in job.stdout)
    job.send_signal(signal.SIGINT)
    assert any("to save their work; press Ctrl-C again to abort" in line for line in job.stdout)
    return job


@pytest.mark.sampled
@pytest.mark.parametrize("wrapper", [(), ("sh", "-c", '"$@"; sleep 1000', "sh")], ids=["direct", "shell"])
@pytest.mark.parametrize(("loop", "code"), [("plain", 143), ("steps", 130)])
def test_first_ctrl_c_saves(loop, code, wrapper):
    with press_ctrl_c(loop, wrapper) as job:
        output = job.stdout.read()
    assert job.returncode == code and "Traceback" not in output, output
    assert ("session.steps(N)" in output) == (loop == "plain")
    models = [safetensors.numpy.load_file(path)["model"] for path in Path("out").rglob("*.safetensors")]
    assert len(models) == 2 and numpy.min(models) > 28


@pytest.mark.parametrize("output", ["stdout", "both", "terminal"])
def test_stop_survives_the_reader_of_the_output(output):
    """Ctrl-C also ends a ``tee``, and SIGHUP follows the end of a terminal."""
    script = """
import os, select, signal, numpy, gossamer
signals, wakeup = os.pipe2(os.O_NONBLOCK)
signal.set_wakeup_fd(wakeup)
model = numpy.zeros(8, "float32")
session = gossamer.Session(model)
for step in session.steps(100):
    os.write(1, b"training\\n")  # print() writes twice, and a line of the launcher may come between
    select.select([signals], [], [])
    session.exchange(model, 1.0)
    print("trained", flush=True)
"""
    read_end, write_end = os.openpty() if output == "terminal" else os.pipe()
    command = ["gossamer", "run", "--peers=1", "--out=out", "--", sys.executable, "-c", script]
    command = ["env", "--default-signal=HUP", *command]  # the tests may run under nohup
    with subprocess.Popen(command, stdout=write_end, stderr=None if output == "stdout" else write_end) as job:
        os.close(write_end)
        with open(read_end) as reader:
            assert any(line.endswith("training\n") for line in reader)
        job.send_signal(signal.SIGHUP if output == "terminal" else signal.SIGINT)
    assert job.returncode == 130
    assert Path("out/checkpoints/1/manifest.json").exists()


def test_second_ctrl_c_aborts():
    with press_ctrl_c("stuck") as job:
        while job.poll() is None:  # signals in quick succession count as one
            job.send_signal(signal.SIGINT)
            time.sleep(0.2)
        assert "killed after a second signal" in job.stdout.read()
    assert job.returncode == 143


def test_simulation_that_stops_on_request_has_not_failed():
    def run(stops):
        model = numpy.ones(8, "float32")
        with gossamer.Session(model, algorithm="d-psgd") as session:
            session.resume("checkpoints")
            steps = []
            for step in session.steps(20):
                steps.append(step)
                session.exchange(model, 1.0)
                if stops and step == 3:
                    session.request_stop()
            session.finish(model)
        return steps[0]

    with pytest.raises(SystemExit) as stopped:
        gossamer.simulate(run, 3, params={"stops": True})
    assert stopped.value.code == 130
    assert 3 < gossamer.simulate(run, 3, params={"stops": False}).values[0] < 20


def test_plain_loop_saves_during_a_long_evaluation():
    def run():
        model = numpy.ones(8, "float32")
        session = gossamer.Session(model, out="out", timeouts={"stop": "300 ms"})
        session.exchange(model, 1.0)
        signal.raise_signal(signal.SIGTERM)
        time.sleep(TIMEOUT_S)

    with pytest.raises(SystemExit, match="143"):
        launch(run, 1)
    assert safetensors.numpy.load_file("out/model-0-step-1.safetensors")["model"].all()


def test_epoch_loop_saves_during_a_long_evaluation():
    def run(stops):
        model = mlp()
        optimizer = sgd(model)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        gossip = join(model, optimizer, out="out", timeouts={"stop": "1 s"})
        gossip.register_state(scheduler=scheduler)
        rates = []
        for _, batches in gossip.epochs(range(3), 2):
            for _ in batches:
                train(model, optimizer, 1)
                rates.append(optimizer.param_groups[0]["lr"])
            with gossip.averaged_model(), torch.inference_mode():
                if stops:
                    signal.raise_signal(signal.SIGTERM)
                    time.sleep(TIMEOUT_S)
                    pytest.fail("the evaluation has outlasted the grace period")
            scheduler.step()
        gossip.finish()
        return rates

    with pytest.raises(SystemExit, match="130"):
        launch(run, 2, True)
    assert launch(run, 2, False) == [[0.05] * 3] * 2


@pytest.mark.parametrize("call", ["gradient", "finish"])
def test_elastic_peer_does_not_wait_beyond_its_grace_period(call):
    exited = FORK.Event()

    def stop_peer_1():
        if os.environ["GOSSAMER_RANK"] == "1":
            signal.raise_signal(signal.SIGTERM)
        else:
            assert exited.wait(TIMEOUT_S)

    def run(_):
        model = numpy.zeros(8, "float32")
        session = gossamer.Session(model, out="out", membership={"mode": "elastic"}, timeouts={"stop": "1 s"})
        try:
            for step in session.steps(5):
                if (call, step) == ("gradient", 3):
                    stop_peer_1()
                session.gradient(numpy.ones_like(model), 1.0)
                session.exchange(model, 1.0)
            stop_peer_1()
            session.finish(model)
        finally:
            exited.set()

    assert run_peers(run, 2) == [0, 130]


def whole(model):
    parts = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([part.detach().flatten() for part in parts])


def load_stopped(node, wrap, is_plain):
    model = mlp(seed=2)
    if is_plain and wrap is not shard:
        [path] = Path("out").glob(f"model-{rank() // 2}-step-*")
        safetensors.torch.load_model(model, path)
        return whole(model)
    [source] = Path("out").glob("stopped-*" if is_plain else "checkpoints")
    with join(model := wrap(model, node), node_group=node) as gossip:
        gossip.start_from(source)
        return whole(model)


@pytest.mark.sampled
@pytest.mark.parametrize("is_blocked", [False, True])
@pytest.mark.parametrize("is_plain", [True, False])
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
def test_nodes_keep_their_work(wrap, is_plain, is_blocked):
    """Node 1 gets the signal in the fourth step. If it is blocked, node 0 is silent until it has exited."""
    exited = FORK.Barrier(4)

    def stop(node):
        model = wrap(mlp(), node)
        optimizer = sgd(model)
        timeouts = {"stop": "8 s" if is_blocked else "10 min"}
        gossip = join(model, optimizer, node_group=node, exact_steps=100, out="out", timeouts=timeouts)
        with pytest.raises(SystemExit) as stopped:
            for step in range(100) if is_plain else gossip.steps(100):
                if step == 3:
                    trained = whole(model)
                    optimizer.param_groups[0]["lr"] = 0
                    if rank() == 3 or (is_blocked and rank() == 2):
                        signal.raise_signal(signal.SIGTERM)
                    elif is_blocked:
                        exited.wait(TIMEOUT_S)
                train(model, optimizer, 1)
        if is_blocked and gossip.node_rank == 1:
            exited.wait(TIMEOUT_S)
        return stopped.value.code, trained

    codes, trained = zip(*on_nodes(stop), strict=True)
    assert set(codes) == {143 if is_plain else 130}
    torch.testing.assert_close(on_nodes(load_stopped, wrap, is_plain), list(trained))


def be_cut_short(handle):
    """Receives a signal that is overdue at once. No other part of the grace period gets shorter."""
    handle._loop._signals._delay_s = 0
    signal.raise_signal(signal.SIGTERM)
    wait_until(lambda: False)


def test_long_numpy_step_is_cut_short_only_before_its_update():
    def run(stops):
        model, momentum, steps = numpy.zeros(8, "float32"), numpy.zeros(8), []
        session = gossamer.Session(model, out="out", state={"momentum": momentum})
        session._loop._signals.expects_kill = True
        for step in session.steps(5):
            if stops and step == 3:
                be_cut_short(session)
            momentum += 1
            assert not session._loop._can_interrupt(Place.SCRIPT)
            model += momentum
            session.exchange(model, 1.0)
            steps.append(step)
        session.finish(model)
        return steps, model[0]

    with pytest.raises(SystemExit, match="130"):
        launch(run, 1, True)
    assert launch(run, 1, False) == [([3, 4], 1 + 2 + 3 + 4 + 5)]


def call_afterwards(owner, name, action):
    method = getattr(owner, name)

    def wrapper(*args, **kwargs):
        result = method(*args, **kwargs)
        action()
        return result

    setattr(owner, name, wrapper)


# Where the news reaches a process: the call of the runtime, and the settings under which it is made.
NEWS_PLACES = {
    "gradient": (_core.Exchange, "gradient", {"exact_steps": 100}),
    "exact step": (_core.Worker, "step", {"exact_steps": 100}),
    "gossip step": (_core.Worker, "step", {"exact_steps": 1}),
    "choco-sgd step": (_core.Worker, "step", {"algorithm": "choco-sgd", "exact_steps": 1}),
    "local step": (_core.Worker, "step", {"algorithm": "d-psgd", "synchronization": {"local_steps": 3}}),
    "boundary": (Communicator, "step", {"exact_steps": 100, "checkpoint": {"every": "never"}}),
}


@pytest.mark.long_except("shard-gradient", "shard-exact step", "shard-boundary", "replicate-local step")
@pytest.mark.parametrize("place", NEWS_PLACES)
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
def test_processes_of_a_node_stop_at_the_same_place(wrap, place):
    """Node 1 stops in step 4. Rank 0 hears of that in ``place``, and rank 1 can learn it only from rank 0.

    With NCCL, a process that went on to clip or to compute would hang, and its shard would be lost.
    """
    owner, method, settings = NEWS_PLACES[place]
    is_listening, node_0_exited = FORK.Event(), FORK.Barrier(3)

    def stop(node):
        def wait_for_news():
            peer = WorkerHandle.current()
            if step == 3 and rank() == 0:
                is_listening.set()
                with peer.guard():
                    wait_until(peer.group.check_peers)  # which raises an error once rank 2 has left
            if step == 3 and rank() > 1 and place == "gradient":  # this step would need rank 0 to end
                be_cut_short(gossip)

        def delay_news():
            if rank() == 2:
                assert is_listening.wait(TIMEOUT_S)
            elif rank() == 3:
                node_0_exited.wait(TIMEOUT_S)

        model = wrap(mlp(), node)
        optimizer = sgd(model, lr=0)
        gossip = join(model, optimizer, node_group=node, out="out", timeouts={"stop": "10 min"}, **settings)
        call_afterwards(owner, method, wait_for_news)
        call_afterwards(WorkerHandle, "_begin_leaving", delay_news)
        calls = []
        with pytest.raises(SystemExit, match="143"):
            for step in gossip.steps(100) if place == "boundary" else range(100):
                if step == 3 and rank() == 3 and place != "gradient":
                    signal.raise_signal(signal.SIGTERM)
                calls.append("forward")
                optimizer.zero_grad()
                loss_of(model, step).backward()
                calls.append("update")
                optimizer.step()
        if rank() < 2:
            node_0_exited.wait(TIMEOUT_S)
        return calls

    calls = on_nodes(stop)
    assert calls[0] == calls[1] and calls[2] == calls[3]
    torch.testing.assert_close(on_nodes(load_stopped, wrap, True), [whole(mlp())] * 4)
    assert len(list(Path("out").rglob("*.safetensors"))) == (4 if wrap is shard else 2)


@needs_fsdp
@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_plain", [True, False])
def test_process_saves_if_a_stop_fails_a_collective_of_its_script(is_plain):
    """Only rank 0 gets the signal, and is cut short while rank 1 waits for it in FSDP2."""

    def run():
        def delay(*_):
            if gossip.step == 3 and rank() == 0:
                be_cut_short(gossip)

        node, layers = gossamer.node_group(2), mlp()
        layers[1].register_forward_hook(delay)
        model = shard(layers, node)
        optimizer = sgd(model, lr=0)
        gossip = join(model, optimizer, node_group=node, out="out", timeouts={"stop": "10 min"})
        with pytest.raises(SystemExit, match="143" if is_plain else "130"), gossip:
            for _ in range(5) if is_plain else gossip.steps(5):
                train(model, optimizer, 1)

    launch(run, 2)
    loaded = launch(lambda: load_stopped(gossamer.node_group(2), shard, is_plain), 2)
    torch.testing.assert_close(loaded, [whole(mlp())] * 2)


@pytest.mark.sampled
@pytest.mark.parametrize("place", ["step", "evaluate"])
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
def test_nodes_save_during_a_long_forward_pass(wrap, place):
    def run(node, stops):
        def delay(*_):
            if stops and gossip.step == 3 and torch.is_grad_enabled() == (place == "step"):
                signal.raise_signal(signal.SIGTERM)
                time.sleep(TIMEOUT_S)
                pytest.fail("the pass has outlasted the grace period")

        def evaluate():
            return model(torch.zeros(1, layers[0].in_features)).sum()

        layers = mlp()
        layers[1].register_forward_hook(delay)
        model = wrap(layers, node)
        optimizer = sgd(model)
        settings = {"exact_steps": 100, "out": "out", "timeouts": {"stop": "8 s"}}
        gossip = join(model, optimizer, node_group=node, evaluate=evaluate, evaluate_every=3, **settings)
        weights = {}
        with pytest.raises(SystemExit, match="130") if stops else gossip:
            for step in gossip.steps(4):
                weights[step] = whole(model)
                train(model, optimizer, 1)
                weights[step + 1] = whole(model)
        assert stops or min(weights) == 3
        return weights[3]

    trained = on_nodes(lambda node: run(node, stops=True))
    torch.testing.assert_close(on_nodes(lambda node: run(node, stops=False)), trained)


def stop_command():
    subprocess.run(["gossamer", "stop", "out"], check=True)


def saved_steps():
    return [int(path.parent.name) for path in Path("out").glob("checkpoints/*/manifest*")]


@pytest.mark.parametrize("peers", [1, 3])
def test_stop_command_takes_effect_after_the_step_in_progress(peers):
    def run():
        model = numpy.zeros(8, "float32")
        with pytest.raises(SystemExit) as stop, gossamer.Session(model, out="out") as session:
            for step in session.steps(100):
                session.average(model)
                if (step, session.rank) == (5, 0):
                    stop_command()
                session.average(model)  # no peer leaves the step before the command has returned
                session.exchange(model, 1.0)
        return stop.value.code

    assert launch(run, peers) == [130] * peers
    assert saved_steps() == [6]


def test_stop_command_reaches_all_processes_of_the_nodes():
    def run(node):
        model = mlp()
        optimizer = sgd(model)
        with pytest.raises(SystemExit) as stop, join(model, optimizer, node_group=node, out="out") as gossip:
            for step in gossip.steps(100):
                if (step, gossip.rank) == (3, 3):
                    stop_command()
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
        return stop.value.code

    assert on_nodes(run) == [130] * 4
    assert saved_steps() in ([3], [4], [5])


def test_request_of_an_interrupted_stop_command_does_not_end_a_later_job():
    Path("out").mkdir()
    request = Path("out/.gossamer-stop")
    request.touch()
    os.utime(request, (time.time() - 3600,) * 2)

    def run():
        model = numpy.zeros(8, "float32")
        with gossamer.Session(model, out="out") as session:
            for _ in session.steps(3):
                session.exchange(model, 1.0)
            session.finish(model)

    launch(run, 2)
    assert Path("out/model.safetensors").exists() and not request.exists()


@pytest.mark.long_except("d-psgd")
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_stop_command_ends_the_built_in_trainer(algorithm):
    Path("job.yaml").write_text(
        f"{{algorithm: {algorithm}, topology: {{peers: 2}}, trainer: {{task: quadratic, steps: 1000000000}}}}"
    )
    with subprocess.Popen(["gossamer", "run", "job.yaml", "--out=out"]) as job:
        try:
            wait_until(Path("out/peer-0.jsonl").exists)
            stop_command()
            assert job.wait(TIMEOUT_S) == 130
        finally:
            job.kill()
    assert saved_steps()
