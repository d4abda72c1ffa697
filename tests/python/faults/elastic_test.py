"""Elastic PyTorch jobs: collectives, joining peers, and checkpoints after signals and failures."""

import contextlib
import functools
import itertools
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
import torch
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    mlp,
    next_steps,
    raises,
    rank,
    sgd,
    train,
    train_in_loop,
)
from launching import launch
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer
from gossamer._optim.schedulers import SchedulerSync

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

FORK = multiprocessing.get_context("fork")
RECIPES = {"default": {}, "diloco": {"algorithm": "diloco", "synchronization": {"local_steps": 8}}}
DECAY = 0.999


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Job:
    """One peer of an elastic job with buffers, optimizer state and a per-step schedule."""

    def __init__(self, force_restart=False, **settings):
        self.model = mlp(norm=True)
        self.optimizer = adamw(self.model, 0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, DECAY)
        membership = {"mode": "elastic", "force_restart": force_restart}
        self.gossip = join(self.model, self.optimizer, membership=membership, **settings)
        self.gossip.register_state(scheduler=self.scheduler)

    def train(self, steps=1):
        for _ in next_steps(self.gossip, steps):
            assert self.optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * DECAY**self.gossip.step)
            train(self.model, self.optimizer, 1, self.gossip.step)
            self.scheduler.step()


def exit_code_of(function):
    """Runs a peer in a child process, so that it may die or exit."""

    def run():
        try:
            function()
        except gossamer.PeerLostError as error:
            sys.exit(error.exit_code)

    process = FORK.Process(target=run)
    process.start()
    process.join()
    return process.exitcode


def resumed_steps(directory, peers, **settings):
    """Restarts the job, and returns the step that each peer resumes from."""

    def run():
        job = Job(**settings)
        job.gossip.resume(directory.format(rank()))
        step = job.gossip.step
        assert job.optimizer.state and job.model[1].num_batches_tracked >= step
        job.train(9)
        job.gossip.finish()
        return step

    return launch(run, peers)


@pytest.mark.long_except("diloco")
@pytest.mark.parametrize("recipe", [*RECIPES, "all-reduce"])
def test_collectives_follow_failure_and_rejoin(recipe):
    def run():
        job = Job(**RECIPES.get(recipe, {"algorithm": recipe}))
        gossip, model, sizes = job.gossip, job.model, []
        if gossip.rejoined:
            assert gossip.step >= 10 and job.optimizer.state and model[1].num_batches_tracked >= 10
            assert gossip.all_gather(rank()) == [1]
            drawn = torch.rand(4)
            mlp(norm=True)
            assert not drawn.equal(torch.rand(4))
            seed = torch.manual_seed(gossip.rank).initial_seed()
            gossip.resume("checkpoints")
            assert torch.initial_seed() != seed
        else:
            gossip.resume("checkpoints")
        while gossip.step < 20 or sizes[-10:] != [3] * 10:
            job.train()
            if (gossip.step, rank()) == (10, 1):
                signal.raise_signal(signal.SIGKILL)
            weights = gossip.all_gather(torch.cat([flat(model), model[1].running_mean]))
            sizes.append(len(weights))
            assert gossip.all_reduce(1, "sum") == len(weights)
            with gossip.averaged_model():
                assert_close(torch.cat([flat(model), model[1].running_mean]), torch.stack(weights).mean(0))
            if len(weights) == 2:
                with raises("peer 1 has left", kind=gossamer.SourceLostError):
                    gossip.broadcast("value", src=1)
        gossip.finish()
        return [size for size, _ in itertools.groupby(sizes)], flat(model)

    def supervise():
        assert rank() != 1 or exit_code_of(run) == -signal.SIGKILL
        return run()

    sizes, models = zip(*launch(supervise, 3), strict=True)
    assert sizes == ([3, 2, 3], [3], [3, 2, 3])
    assert_identical(models[1], models[0])


@pytest.mark.long_except("once")
@pytest.mark.parametrize("kills", [[10], [10, 0, 1]], ids=["once", "also in and after a dry run"])
def test_replacement_continues_the_state_of_its_rank(kills):
    """``kills`` has the iteration in which each process of rank 1 dies."""

    def run(killed_in=None):
        job, head, seen = Job(), torch.nn.BatchNorm1d(1), []
        gossip, loader = job.gossip, StatefulDataLoader(range(10**6), batch_size=None)
        gossip.register_state(loader=loader, head=head, owner="rank")
        gossip.resume("checkpoints")
        samples = iter(loader)
        for iteration, step in enumerate(gossip.steps(sys.maxsize)):
            seen.append((next(samples), head.num_batches_tracked.item()))
            assert gossip.in_dry_run == (gossip.rejoined and iteration == 0)
            head(torch.rand(2, 1))
            if iteration == killed_in:
                signal.raise_signal(signal.SIGKILL)
            train(job.model, job.optimizer, 1, step)
            job.scheduler.step()
            time.sleep(0.02)
            if gossip.rejoined and iteration == 2:
                Path("done").touch()
            if Path("done").exists():
                break
        gossip.finish()
        return seen

    def supervise():
        if rank() == 1:
            for iteration in kills:
                assert exit_code_of(functools.partial(run, iteration)) == -signal.SIGKILL
        return run()

    assert launch(supervise, 2)[1] == [(10, 10), (11, 11), (12, 12)]


def test_replacement_joins_a_loop_that_broadcasts_and_evaluates():
    def run():
        def evaluate():
            assert not gossip.in_dry_run
            return 1.0

        model, sources = mlp(), []
        optimizer = sgd(model)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        gossip = join(model, optimizer, membership={"mode": "elastic"}, evaluate=evaluate, evaluate_every=1)
        gossip.register_state(plateau=plateau)
        if gossip.rejoined:
            with pytest.raises(gossamer.SourceLostError):
                gossip.broadcast("a seed")
        for step in gossip.steps(sys.maxsize):
            if (rank(), step, gossip.rejoined) == (1, 4, False):
                signal.raise_signal(signal.SIGKILL)
            assert gossip.broadcast(rank()) == 0
            train(model, optimizer, 1, step)
            sources.append((gossip.in_dry_run, gossip.broadcast(rank())))
            plateau.step(0.0 if gossip.in_dry_run else 1.0)
            time.sleep(0.02)
            if gossip.broadcast(gossip.all_gather(gossip.rejoined) == [False, True]):
                break
        gossip.finish()
        return sources, plateau.best

    def supervise():
        assert rank() == 0 or exit_code_of(run) == -signal.SIGKILL
        return run()

    assert launch(supervise, 2)[1] == ([(False, 0)], 1.0)


def reinitialize(job):
    torch.nn.init.zeros_(job.model[0].weight)


def load_initial_weights(job):
    job.model.load_state_dict(mlp(seed=2, norm=True).state_dict())


def reset_optimizer(job):
    job.optimizer.state.clear()


def reinitialize_and_reset_algorithm(job):
    reinitialize(job)
    job.gossip.reset_algorithm()


@pytest.mark.long_except("reinitialize_and_reset_algorithm")
@pytest.mark.parametrize(
    "setup", [reinitialize, load_initial_weights, reset_optimizer, reinitialize_and_reset_algorithm]
)
def test_setup_code_does_not_overwrite_progress(setup):
    rejected = FORK.Event()

    def run():
        job = Job(algorithm="d-psgd")
        gossip = job.gossip
        if gossip.rejoined:
            with raises("changed the weights or the optimizer state", "before joining"), gossip:
                setup(job)
                job.train()
            return rejected.set()
        while not rejected.is_set():
            if (rank(), gossip.step) == (1, 4):
                signal.raise_signal(signal.SIGKILL)
            job.train()
        gossip.finish()

    def supervise():
        assert rank() == 0 or exit_code_of(run) == -signal.SIGKILL
        run()

    launch(supervise, 2)


@pytest.mark.long_except("in place")
@pytest.mark.parametrize("how", ["in place", "load_state_dict", "reset_algorithm"])
def test_changes_after_resume_take_effect(how):
    def save():
        job = Job()
        job.train(2)
        job.gossip.save("checkpoints")
        job.gossip.finish()

    def run():
        job = Job()
        job.gossip.resume("checkpoints")
        reinitialize(job)
        job.optimizer.param_groups[0]["lr"] = 0.0
        if how == "load_state_dict":
            job.model.load_state_dict(job.model.state_dict())
        elif how == "reset_algorithm":
            job.gossip.reset_algorithm()
        train_in_loop(job.gossip, job.optimizer, 2)
        job.gossip.finish()
        assert not job.model[0].weight.any()

    launch(save, 2)
    launch(run, 2)


@pytest.mark.long_except("ad-psgd-restart")
@pytest.mark.parametrize("fault", ["restart", "bad update"])
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_epoch_schedule_survives_rejoin(algorithm, fault):
    """The others pass through many short epochs while rank 1 is away."""
    recovered = FORK.Event()

    def run():
        model = mlp()
        optimizer = adamw(model, 0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY)
        with join(model, optimizer, algorithm, membership={"mode": "elastic"}) as gossip:
            gossip.register_state(scheduler=scheduler)
            taken = 0
            for epoch, batches in gossip.epochs(range(2), 10**9):
                for batch in batches:
                    assert (epoch, batch) == divmod(gossip.step, 2)
                    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * DECAY**epoch)
                    taken += 1
                    if (rank(), taken, gossip.rejoined) == (1, 5, False):
                        if fault == "restart":
                            signal.raise_signal(signal.SIGKILL)
                        model[0].weight.data[0, 0] = 1e6
                    train(model, optimizer, 1)
                    if gossip.rejoined and taken > 10:
                        recovered.set()
                scheduler.step()
                if recovered.wait(0.002):
                    break

    def supervise():
        assert rank() != 1 or fault != "restart" or exit_code_of(run) == -signal.SIGKILL
        run()

    launch(supervise, 3)


@pytest.mark.parametrize("stop", [3, 12])
def test_resumes_consecutive_schedulers(stop):
    def run(steps):
        model = mlp()
        optimizer = adamw(model, 0.01)
        warmup, decay = (torch.optim.lr_scheduler.ExponentialLR(optimizer, factor) for factor in (2, 0.9))
        with join(
            model, optimizer, membership={"mode": "elastic"}, checkpoint={"every": "3 steps"}
        ) as gossip:
            gossip.register_state(warmup=warmup, decay=decay)
            gossip.resume("checkpoints")
            first = gossip.step
            for _ in gossip.steps(steps):
                train(model, optimizer, 1)
                (warmup if gossip.step <= 6 else decay).step()
        return first, optimizer.param_groups[0]["lr"]

    launch(run, 1, stop)
    assert launch(run, 1, 16) == [(stop, pytest.approx(0.01 * 2**6 * 0.9**10))]


@pytest.mark.parametrize(("steps", "irregular"), [((0, 1), 3), ((2, 3), 1)])
def test_does_not_guess_the_missed_calls_of_an_irregular_scheduler(steps, irregular):
    def run():
        model = mlp()
        optimizer = adamw(model)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY)
        with join(model, optimizer, membership={"mode": "elastic"}) as gossip:
            gossip.register_state(scheduler=scheduler)
            with pytest.warns(match=f"step {irregular} advanced 'scheduler' by 0"):
                for step in gossip.steps(4):
                    train(model, optimizer, 1)
                    if step in steps:
                        scheduler.step()
            saved = gossip.state_dict()["schedulers"]
        joining = SchedulerSync(elastic=True)
        joining.load_state_dict(saved, ["scheduler"])
        with pytest.raises(gossamer.ConfigError, match="skipped 2 steps"):
            joining.catch_up({"scheduler": scheduler}, 6)

    launch(run, 1)


def test_warns_about_unregistered_scheduler():
    def run():
        model = mlp()
        optimizer = adamw(model)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
        with (
            join(model, optimizer, membership={"mode": "elastic"}) as gossip,
            pytest.warns(match="not registered"),
        ):
            train_in_loop(gossip, scheduler.optimizer, 2)

    launch(run, 1)


def test_averaging_survives_loss_of_buffer_source():
    def run():
        job = Job()
        job.train(3)
        means = job.gossip.all_gather(job.model[1].running_mean)
        job.model[1].num_batches_tracked.fill_(rank())  # a counter is copied from the first peer
        if rank() == 0:
            job.gossip._comm.broadcast_tensor = lambda *_: signal.raise_signal(signal.SIGKILL)
        with job.gossip.averaged_model():
            assert_close(job.model[1].running_mean, (means[1] + means[2]) / 2)
            assert job.model[1].num_batches_tracked == 1
        job.gossip.finish()

    assert launch(exit_code_of, 3, run) == [-signal.SIGKILL, 0, 0]


@pytest.mark.long_except("survivors0")
@pytest.mark.parametrize("survivors", [[0], [2, 3]])
def test_quorum_loss_saves_progress(survivors):
    trained, completed = FORK.Barrier(4), FORK.Array("i", 4)
    pids = FORK.Array("i", 4)

    def run():
        pids[rank()] = os.getpid()
        job = Job(out="out", timeouts={"heartbeat": "4 s", "rejoin": "6 s"})
        job.train(12)
        job.gossip.barrier()
        victims = [psutil.Process(pids[peer]) for peer in range(4) if peer not in survivors]
        trained.wait()
        if rank() not in survivors:
            signal.raise_signal(signal.SIGSTOP)
        # A victim that still answered after the first failure would leave a majority of each successive view.
        if rank() == survivors[0]:
            while any(victim.status() != psutil.STATUS_STOPPED for victim in victims):
                time.sleep(0.01)
            for victim in victims:
                victim.kill()
        for victim in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                # Its sockets stay open until its last thread has ended.
                while victim.status() != psutil.STATUS_ZOMBIE or victim.num_threads() > 1:
                    time.sleep(0.01)
        while True:
            completed[rank()] = job.gossip.step
            job.train()

    assert launch(exit_code_of, 4, run) == [5 if peer in survivors else -signal.SIGKILL for peer in range(4)]
    (step,) = set(resumed_steps("out/checkpoints", 4))
    assert step - max(completed) in (0, 1)  # the failure may be detected after the last exchange


@pytest.mark.long_except("diloco")
@pytest.mark.parametrize("recipe", RECIPES)
def test_sigterm_saves_progress_on_every_disk(recipe):
    def run():
        job = Job(**RECIPES[recipe])
        job.gossip.resume(f"disk-{rank()}")
        job.train(12)
        job.gossip.barrier()
        signal.raise_signal(signal.SIGTERM)
        job.train(10**6)

    assert launch(exit_code_of, 3, run) == [130] * 3
    for lost in 0, 1:
        shutil.rmtree(f"disk-{lost}")
    newest = max(int(path.parent.name) for path in Path("disk-2").glob("*/manifest*"))
    assert newest >= 12
    assert resumed_steps("disk-{}", 3, force_restart=True, **RECIPES[recipe]) == [newest] * 3

    for path in Path().glob("disk-*/*/*.safetensors"):
        path.write_bytes(b"damaged")
    with raises("none is usable"):
        resumed_steps("disk-{}", 3)


def test_last_peer_continues_after_rank_0_is_preempted():
    def run():
        job = Job(out="out")
        job.train(5)
        if rank() == 0:
            signal.raise_signal(signal.SIGTERM)
        while len(job.gossip.all_gather(None)) == 2:
            job.train()
        job.train(5)
        job.gossip.finish()

    assert launch(exit_code_of, 2, run) == [130, 0]
    assert Path("out/model.safetensors").exists()


@pytest.mark.long_except("1")
@pytest.mark.parametrize("blocked", [{1}, {0, 1, 2}], ids=len)
def test_peer_that_blocks_in_a_checkpoint_leaves_only_if_others_wait(blocked, capsys):
    released = FORK.Event()

    def run():
        timeouts = {"heartbeat": "3 s", "heartbeat_interval": "100 ms", "stall": "200 ms"}
        job = Job(out="out", checkpoint={"every": "5 steps"}, timeouts=timeouts)

        def block(_):
            if rank() in blocked and job.scheduler.last_epoch == 5:
                assert released.wait(60) if len(blocked) == 1 else not time.sleep(4)

        job.optimizer.register_state_dict_pre_hook(block)
        job.train(12)
        released.set()
        while len(job.gossip.all_gather(None)) < 3:
            job.train()
        job.gossip.finish()

    launch(run, 3)
    assert ("has kept the other members waiting" in capsys.readouterr().out) == (len(blocked) == 1)


def test_sigterm_saves_while_neighbour_hangs():
    stopped = FORK.Event()

    def run():
        job = Job(out="out", overlap="none", timeouts={"stall": "100 ms"})
        job.train(5)
        job.gossip.barrier()
        if rank() == 0:
            return stopped.wait()
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(SystemExit, match="130"):
            job.train()
        stopped.set()

    launch(run, 2)
    assert resumed_steps("out/checkpoints", 2) == [5, 5]


@pytest.mark.long
def test_checkpoint_setting_saves_without_calls():
    def run():
        job = Job(out="out", checkpoint={"every": "10 steps"})
        job.train(35)
        job.gossip.finish()

    launch(run, 2)
    assert sorted(os.listdir("out/checkpoints")) == ["20", "30", "35", "members"]
    assert resumed_steps("out/checkpoints", 3) == [35] * 3


def test_side_copy_does_not_redirect_checkpoints():
    def run():
        job = Job()
        job.gossip.resume("checkpoints")
        job.train(3)
        job.gossip.save("best", keep=1)
        job.train(30)
        signal.raise_signal(signal.SIGTERM)
        job.train(10**6)

    assert launch(exit_code_of, 1, run) == [130]
    assert resumed_steps("best", 1) == [3]
    assert resumed_steps("checkpoints", 1) == [34]


def test_stale_disk_does_not_hide_newer_checkpoint():
    def run(saving_rank):
        job = Job()
        job.gossip.resume(f"disk-{rank()}")
        job.train(30)
        if rank() == saving_rank:
            job.gossip.save(f"disk-{rank()}")
        job.gossip.finish()

    for saving_rank in 0, 0, 1:
        launch(run, 2, saving_rank)
    assert resumed_steps("disk-{}", 2) == [90, 90]


@pytest.mark.long_except("diloco")
@pytest.mark.parametrize("recipe", RECIPES)
def test_state_dict_round_trip(recipe):
    def run(saved):
        job = Job(**RECIPES[recipe])
        if saved:
            state, weights = saved[rank()]
            job.gossip.load_state_dict(state)
            assert job.gossip.step == 11
            assert_identical(flat(job.model), weights)
        job.train(11)
        with job.gossip:
            return job.gossip.state_dict(), flat(job.model)

    launch(run, 2, launch(run, 2, None))


OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True, "warmup": 4}
OUTER_RECIPES = {
    "all-reduce": {"algorithm": "diloco"},
    "gossip": {"algorithm": "diloco", "topology": "ring"},
    "wrapper": {"algorithm": "d-psgd", "topology": "complete"},
}


@pytest.mark.long_except("all-reduce-state_dict")
@pytest.mark.parametrize(
    ("recipe", "restart"),
    [
        *((recipe, "same") for recipe in OUTER_RECIPES),
        ("all-reduce", "lost disk"),
        ("all-reduce", "more peers"),
        ("all-reduce", "state_dict"),
    ],
)
def test_resume_keeps_outer_momentum(recipe, restart):
    """Constant gradients make the mean model follow SGD with Nesterov momentum on any graph."""

    def run(steps, states):
        model = mlp()
        optimizer = sgd(model)
        gossip = join(
            model,
            optimizer,
            **OUTER_RECIPES[recipe],
            compression=None,
            overlap="none",
            outer=OUTER,
            synchronization={"local_steps": 2},
            buffer_mib=1e-4,
            membership={"mode": "elastic"},
        )
        directory = f"disk-{rank()}" if restart == "lost disk" else "checkpoints"
        if states:
            gossip.load_state_dict(states[rank()])
        else:
            gossip.resume(directory)
        weight = 1 + rank() - (gossip.world_size - 1) / 2  # 1 on average
        for _ in gossip.steps(steps):
            optimizer.zero_grad()
            (weight * torch.nn.utils.parameters_to_vector(model.parameters()) @ gradient).backward()
            optimizer.step()
        if not states:  # a job that loads its own states is another run
            gossip.save(directory)
        state = gossip.state_dict()
        gossip.finish()
        return state, flat(model)

    expected = flat(mlp())
    gradient = torch.linspace(-1, 1, len(expected))
    outer = torch.optim.SGD([expected], OUTER["lr"], OUTER["momentum"], nesterov=True)
    for exchange in range(1, 7):
        outer.param_groups[0]["momentum"] = OUTER["momentum"] * min(1, exchange / OUTER["warmup"])
        expected.grad = 2 * 0.1 * gradient
        outer.step()

    peers = 4 if recipe == "gossip" else 2
    states, _ = zip(*launch(run, peers, 4, None), strict=True)
    if restart == "lost disk":
        shutil.rmtree("disk-0")
    peers += restart == "more peers"
    for _, weights in launch(run, peers, 12, states if restart == "state_dict" else None):
        assert_close(weights, expected, atol=1e-5)


RESTARTED = """
import os, torch, gossamer
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with gossamer.join(model, optimizer, exact_steps=0, membership={"mode": "elastic"}) as gossip:
    gossip.resume("checkpoints")
    os.write(1, f"{gossip.step} ".encode())
    for _ in gossip.steps(10**9 if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else gossip.step):
        if (gossip.rank, gossip.step) == (1, 50):
            os.kill(os.getpid(), 9)
        model(torch.randn(8)).square().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.long
def test_torchrun_restart_resumes():
    Path("train.py").write_text(RESTARTED)
    options = ["--standalone", "--nproc-per-node=2", "--max-restarts=1"]
    output = subprocess.check_output([sys.executable, "-m", "torch.distributed.run", *options, "train.py"])
    steps = [int(word) for word in output.split()]
    assert steps[:2] == [0, 0] and steps[2] == steps[3] >= 49
