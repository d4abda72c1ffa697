"""The explicit training loops: Gossip.steps(), Gossip.epochs() and Session.steps()."""

import copy
import math
import os
import time
from pathlib import Path

import numpy
import pytest
import torch
from helpers.training import (
    adamw,
    assert_identical,
    flat,
    join,
    loss_of,
    mlp,
    raises,
    rank,
    sgd,
    train,
    train_in_loop,
)
from launching import launch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

import gossamer

both_modes = pytest.mark.parametrize("mode", ["fixed", "elastic"])


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class CrashError(Exception):
    pass


def crash(gossip):
    """Fails all peers once the last checkpoint is on disk."""
    gossip.wait_for_checkpoint()
    gossip.barrier()
    # A peer that is still in the barrier would save when another one fails.
    Path(f"crash-{gossip.step}-{gossip.rank}").touch()
    while len(list(Path().glob(f"crash-{gossip.step}-*"))) < gossip.world_size:
        time.sleep(0.001)
    raise CrashError


def saved_steps(directory):
    return sorted(int(name) for name in os.listdir(directory) if name.isdigit())


@pytest.mark.long_except("settings1-dtype1")
@pytest.mark.quick
@pytest.mark.parametrize(
    ("settings", "dtype"),
    [
        ({"algorithm": "all-reduce"}, torch.float32),
        ({}, torch.bfloat16),
        ({"algorithm": "choco-sgd", "synchronization": {"local_steps": 3}}, torch.bfloat16),
    ],
)
def test_steps_resumes_bitwise(settings, dtype):
    """The reference is a plain loop without checkpoints."""

    def run(plain=False, crash_at=None):
        model = mlp(seed=rank(), norm=True).append(nn.Dropout(0.2)).to(dtype)
        optimizer = adamw(model)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
        every = "never" if plain else "4 steps"
        with join(model, optimizer, checkpoint={"every": every}, **settings) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume("checkpoints")
            taken = []
            for step in range(12) if plain else gossip.steps(12):
                if step == crash_at:
                    crash(gossip)
                train(model, optimizer, 1, step)
                model[0].weight.data.clamp_(-0.3, 0.3)  # the checkpoint must include later writes
                scheduler.step()
                taken.append(step)
            return taken, copy.deepcopy(model.state_dict())

    expected = launch(run, 2, plain=True)
    with raises("CrashError"):
        launch(run, 2, crash_at=10)
    for (taken, state), (_, reference) in zip(launch(run, 2), expected, strict=True):
        assert taken == [8, 9, 10, 11]
        assert_identical(state, reference)


class Noisy(Dataset):
    """Has a random transform."""

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return index + torch.rand(6)


class Stream(IterableDataset):
    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return (self.epoch + index + torch.rand(6) for index in range(20))


LOADERS = {
    "distributed": lambda: DataLoader(Noisy(), 2, sampler=DistributedSampler(Noisy(), 2, rank())),
    "shuffle": lambda: DataLoader(Noisy(), 4, shuffle=True),
    "generator": lambda: DataLoader(
        Noisy(), 4, shuffle=True, generator=torch.Generator().manual_seed(rank())
    ),
    "workers": lambda: DataLoader(Noisy(), 4, shuffle=True, num_workers=1),
    "persistent": lambda: DataLoader(torch.randn(20, 6), 4, True, num_workers=1, persistent_workers=True),
    "stream": lambda: DataLoader(Stream(), 4),
}


@pytest.mark.long_except("shuffle-2")
@pytest.mark.quick
@pytest.mark.parametrize(
    ("kind", "group"), [*((kind, None) for kind in LOADERS), ("shuffle", 2), ("stream", 2)]
)
def test_epochs_resumes_bitwise(kind, group):
    """Crashes after checkpoints within and at the end of an epoch. The reference is a plain PyTorch loop."""
    length = math.ceil(5 / (group or 1))

    def plain_epochs(loader):
        for epoch in range(3):
            for owner in loader.sampler, loader.dataset:
                getattr(owner, "set_epoch", int)(epoch)
            yield epoch, in_groups(loader) if group else loader

    def in_groups(loader):
        batches = iter(loader)
        while items := [batch for _, batch in zip(range(group), batches, strict=False)]:
            yield items

    def run(plain=False, crash_at=None):
        model = mlp(seed=rank()).append(nn.Dropout(0.2))
        optimizer = sgd(model, 0.001, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        loader = LOADERS[kind]()
        with join(model, optimizer, checkpoint={"every": "never" if plain else "1 step"}) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume("checkpoints")
            first = gossip.step
            for _, batches in (
                plain_epochs(loader) if plain else gossip.epochs(loader, 3, batches_per_step=group)
            ):
                for item in batches:
                    if gossip.step == crash_at:
                        crash(gossip)
                    optimizer.zero_grad()
                    for batch in item if group else [item]:
                        model(batch).square().mean().backward()
                    optimizer.step()
                scheduler.step()
            return first, gossip.step, scheduler.get_last_lr(), flat(model)

    expected = launch(run, 2, plain=True)
    for step in length, length + 2:
        with raises("CrashError"):
            launch(run, 2, crash_at=step)
    for actual, reference in zip(launch(run, 2), expected, strict=True):
        assert actual[:3] == (length + 2, 3 * length, [0.001 / 8])
        assert_identical(actual[3], reference[3])


@pytest.mark.long_except("epochs-elastic")
@both_modes
@pytest.mark.parametrize("loop", ["steps", "epochs"])
def test_stop_saves_after_the_scheduler_and_the_restart_ends_on_time(mode, loop):
    def run(stop_at):
        model = mlp()
        optimizer = sgd(model)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        with join(model, optimizer, membership={"mode": mode}, checkpoint={"every": "25 steps"}) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume("checkpoints")
            first = gossip.step

            def take_step():
                if gossip.step == stop_at:
                    gossip.request_stop()
                train(model, optimizer, 1)

            try:
                for step in gossip.steps(100) if loop == "steps" else ():
                    take_step()
                    if step % 25 == 24:
                        scheduler.step()
                for _, batches in gossip.epochs(range(25), 4) if loop == "epochs" else ():
                    for _ in batches:
                        take_step()
                    scheduler.step()
            except SystemExit as stop:
                return stop.code
        return first, gossip.step, scheduler.get_last_lr()

    assert launch(run, 1, 49) == [130]
    newest = saved_steps("checkpoints")[-1]
    assert newest == 50
    assert launch(run, 1, None) == [(newest, 100, [0.1 / 16])]
    assert saved_steps("checkpoints") == [75, 100]


def test_epoch_continues_at_its_sample_with_another_peer_count():
    def run(crash_at):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, checkpoint={"every": "3 steps"}) as gossip:
            gossip.resume("checkpoints")
            sampler = DistributedSampler(range(12), gossip.world_size, gossip.rank)
            seen = []
            for _, batches in gossip.epochs(DataLoader(range(12), sampler=sampler), 1):
                for batch in batches:
                    if gossip.step == crash_at:
                        crash(gossip)
                    seen.append(int(batch))
                    train(model, optimizer, 1)
            return seen

    with raises("CrashError"):
        launch(run, 2, 3)
    assert launch(run, 1, None) == [list(DistributedSampler(range(12), 1, 0))[6:]]


def test_break_ends_the_epoch_and_a_later_loop_continues():
    model = mlp()
    optimizer = sgd(model)
    with join(model, optimizer) as gossip:
        seen = []
        for step in gossip.steps(9):
            train(model, optimizer, 1)
            if step == 1:
                break
        for total in 2, 3:
            for epoch, batches in gossip.epochs("abc", total):
                assert len(batches) == 3
                for batch in batches:
                    train(model, optimizer, 1)
                    seen.append(f"{epoch}{batch}")
                    if (epoch, batch) == (0, "b"):
                        break
        assert seen == ["0a", "0b", "1a", "1b", "1c", "2a", "2b", "2c"]
        assert list(gossip.steps(12)) == [10, 11]
        with raises("whole run", "pass 24"):
            list(gossip.steps(12))
        with raises("whole run", "pass 4"):
            list(gossip.epochs("abc", 1))


def test_steps_outside_of_the_batches_skip_none():
    model = mlp()
    optimizer = sgd(model)
    with join(model, optimizer) as gossip:
        seen = ""
        for total in 2, 3:
            for _, batches in gossip.epochs("abc", total):
                train(model, optimizer, 1)
                for batch in batches:
                    train(model, optimizer, 1)
                    seen += batch
                train(model, optimizer, 1)
            train(model, optimizer, 2)
        assert seen == "abc" * 3


@pytest.mark.parametrize("algorithm", ["all-reduce", "d-psgd"])
def test_skipped_step_counts(algorithm):
    def run(managed):
        model = mlp()
        optimizer, scaler = sgd(model), torch.amp.GradScaler("cpu")
        with join(model, optimizer, algorithm) as gossip:
            taken = []
            for step in gossip.steps(4) if managed else range(4):
                optimizer.zero_grad()
                scaler.scale(loss_of(model, step) * (math.inf if (step, rank()) == (1, 1) else 1)).backward()
                scaler.step(optimizer)
                scaler.update()
                taken.append(step)
        return taken, flat(model)

    assert_identical(launch(run, 2, True), launch(run, 2, False))


@pytest.mark.parametrize(
    ("algorithm", "body", "message"),
    [
        ("d-psgd", lambda model, optimizer: train(model, optimizer, 2), "second step"),
        ("d-psgd", lambda model, _: loss_of(model, 0).backward(), "batches_per_step"),
        ("all-reduce", lambda *_: None, "in every iteration"),
    ],
)
def test_iteration_must_be_one_step(algorithm, body, message):
    model = mlp()
    optimizer = sgd(model)
    with raises(message, kind=gossamer.ConfigError), join(model, optimizer, algorithm) as gossip:
        for _ in gossip.steps(3):
            body(model, optimizer)


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"membership": {"mode": "elastic"}}, "membership.mode: elastic"),
        ({"checkpoint": {"every": "20 steps"}}, "checkpoint.every"),
        ({"checkpoint": {"every": "10 min"}}, "checkpoint.every"),
        ({}, "request_stop()"),
    ],
)
def test_plain_loop_rejects_what_it_cannot_do(settings, cause):
    model = mlp()
    with raises(cause, "gossip.steps(N)"), join(model, **settings) as gossip:
        gossip.resume("checkpoints")
        gossip.request_stop()
        train(model, sgd(model), 1)
    array = numpy.zeros(3, "float32")
    with raises(cause, "session.steps(N)"), gossamer.Session(array, out=None, **settings) as session:
        session.request_stop()
        session.exchange(array, 0.1)


def test_checkpoints_go_to_the_output_directory_or_fail():
    with join(mlp(), out="out", checkpoint={"every": "2 steps", "keep": 3}) as gossip:
        list(gossip.steps(9))
    assert saved_steps("out/checkpoints") == [6, 8, 9]
    with raises("no directory", "resume("), join(mlp(), checkpoint={"every": "2 steps"}) as gossip:
        list(gossip.steps(9))


def test_automatic_checkpoints_keep_as_many_as_save():
    with join(mlp(), checkpoint={"every": "2 steps"}) as gossip:
        gossip.resume("checkpoints")
        gossip.save("checkpoints", keep=9)
        list(gossip.steps(6))
    assert saved_steps("checkpoints") == [0, 2, 4, 6]


def test_numpy_session_resumes_bitwise():
    def run(directory, total):
        numpy.random.seed(rank())
        model, momentum = numpy.zeros((2, 3), "float32"), numpy.zeros((2, 3))
        settings = {"state": {"momentum": momentum}, "checkpoint": {"every": "4 steps"}, "out": None}
        session = gossamer.Session(model, "choco-sgd", **settings)
        resumed, taken = session.resume(directory), []
        for step in session.steps(total):
            momentum[:] = 0.5 * momentum + model - numpy.random.randn(2, 3)
            model -= 0.1 * momentum
            session.exchange(model, 0.1)
            taken.append(step)
        session.finish(model)
        return resumed, taken, model

    launch(run, 2, "resumed", 6)
    for actual, expected in zip(launch(run, 2, "resumed", 7), launch(run, 2, "whole", 7), strict=True):
        assert actual[:2] == (True, [6])
        assert_identical(actual[2], expected[2])
    with raises("same model and state"):
        gossamer.Session(numpy.zeros((2, 3), "float32"), "choco-sgd", out=None).resume("resumed")


def test_only_an_explicit_force_variable_discards_a_finished_run(tmp_path, monkeypatch):
    def run():
        model = mlp()
        optimizer, taken = sgd(model), 0
        with join(model, optimizer, out=tmp_path) as gossip:
            for _ in gossip.steps(3):
                train(model, optimizer, 1)
                taken += 1
        return taken

    assert launch(run, 1) == [3]
    monkeypatch.setenv("GOSSAMER_FORCE", "false")
    with raises("GOSSAMER_FORCE is 'false'", "0 or 1"):
        launch(run, 1)
    monkeypatch.setenv("GOSSAMER_FORCE", "0")
    assert launch(run, 1) == [0]
    monkeypatch.setenv("GOSSAMER_FORCE", "1")
    assert launch(run, 1) == [3]


def test_rejects_unsavable_optimizer_before_the_first_checkpoint(tmp_path):
    def run(**settings):
        model = mlp()
        optimizer = sgd(model)
        optimizer.param_groups[0]["schedule"] = abs
        with join(model, optimizer, out=tmp_path, force=True, **settings) as gossip:
            train_in_loop(gossip, optimizer, 3)

    with raises("param_groups/0/schedule", "checkpoint={'every': 'never'}"):
        launch(run, 1)
    launch(run, 1, checkpoint={"every": "never"})
