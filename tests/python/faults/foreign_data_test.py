"""The receiver decides what another member's data may touch, whatever that member claims."""

import contextlib
import os
import sys
from pathlib import Path

import pytest
import torch
from helpers.training import join, raises, rank, scalar_model, sgd

import gossamer
from gossamer._state.state import TrainingState

ELASTIC = {"membership": {"mode": "elastic"}, "timeouts": {"heartbeat": "3 s"}}
RESTART = {"crashes": [{"peer": 2, "at": "4.7 s", "restart_after": "4 s"}]}


@pytest.fixture(autouse=True)
def invited(monkeypatch, tmp_path):
    monkeypatch.setenv("GOSSAMER_INVITED", "1")
    monkeypatch.chdir(tmp_path)


class Cursor:
    """A loader that accepts only a state from its own machine."""

    def __init__(self, machine):
        self.machine, self.position, self.has_loaded = machine, 0, False

    def __iter__(self):
        while self.position < len(self):
            self.position += 1
            yield self.position

    def __len__(self):
        return 30

    def state_dict(self):
        return {"machine": self.machine, "position": self.position}

    def load_state_dict(self, state):
        assert state["machine"] == self.machine
        self.position, self.has_loaded = state["position"], True


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.rand(1, 1)).sum().backward()
    optimizer.step()


def simulate_restart(run):
    return gossamer.simulate(run, 3, network={"compute": "500 ms"}, faults=RESTART, **ELASTIC).values[2]


@pytest.mark.parametrize("registers_first", [False, True])
def test_sender_cannot_give_a_rank_its_state(registers_first):
    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            cursor, owner = Cursor(gossip.rank), "rank" if gossip.rank == 2 else "job"
            if registers_first:
                gossip.register_state(cursor=cursor, owner=owner)
            gossip.resume(f"disk-{gossip.rank}")
            gossip.register_state(cursor=cursor, owner=owner)
            for _ in gossip.steps(30):
                take_step(model, optimizer)
            return gossip.rejoined and cursor.has_loaded

    assert simulate_restart(run)


def test_sender_cannot_pose_as_the_receiver(monkeypatch):
    def collect_forged(self, with_parameters=True, collect=TrainingState.collect):
        state = collect(self, with_parameters)
        if not with_parameters:
            state["epochs"]["process"] = [2, 3]
        return state

    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            for _, batches in gossip.epochs(Cursor(gossip.rank), 1):
                for _ in batches:
                    take_step(model, optimizer)
            return gossip.rejoined

    monkeypatch.setattr(TrainingState, "collect", collect_forged)
    assert simulate_restart(run)


def test_state_of_the_job_does_not_become_a_ranks_through_its_own_checkpoint():
    def run(cursor, owner, total):
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer) as gossip:
            gossip.register_state(cursor=cursor, owner=owner)
            gossip.resume("disk")
            for _ in gossip.steps(total):
                take_step(model, optimizer)

    gossamer.simulate(lambda: run(Cursor("other"), "job", 2), 1)
    with pytest.warns(match="no state of its own for cursor"):
        gossamer.simulate(lambda: run(Cursor("own"), "rank", 4), 1)


def test_checkpoint_from_another_disk_reaches_no_loader_or_module():
    class Model(torch.nn.Linear):
        def get_extra_state(self):
            return b"pickled"

        def set_extra_state(self, state):
            raise AssertionError("a module has received foreign state")

    def run(disks, total):
        optimizer = sgd(model := Model(1, 1))
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            gossip.register_state(cursor=Cursor(disks[gossip.rank]))
            gossip.resume(disks[gossip.rank])
            start = gossip.step
            for _ in gossip.steps(total):
                take_step(model, optimizer)
            return start

    gossamer.simulate(lambda: run("ab", 3), 2)
    with (
        pytest.warns(match="no state of its own for cursor"),
        pytest.warns(match="Model keeps its own extra"),
    ):
        assert gossamer.simulate(lambda: run("ba", 5), 2).values == [3, 3]


class Tagged(torch.nn.Linear):
    """A module that accepts only the extra state of its own machine."""

    def __init__(self, machine):
        super().__init__(1, 1)
        self.machine = machine
        torch.nn.init.constant_(self.weight, machine)

    def get_extra_state(self):
        return self.machine

    def set_extra_state(self, state):
        assert state == self.machine


class Holder:
    def __init__(self, module):
        self.module = module

    def state_dict(self):
        return {"modules": [self.module.state_dict()]}

    def load_state_dict(self, state):
        self.module.load_state_dict(state["modules"][0])


@pytest.mark.parametrize("wrap", [lambda module: module, torch.nn.Sequential, Holder])
def test_registered_module_gets_foreign_weights_but_no_extra_state(wrap):
    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            teacher = Tagged(gossip.rank)
            gossip.register_state(teacher=wrap(teacher))
            for _ in gossip.steps(30):
                take_step(model, optimizer)
                if gossip.rejoined and teacher.weight.item() != gossip.rank:
                    has_received.append(True)

    has_received = []
    with pytest.warns(match="teacher keeps its own extra"):
        simulate_restart(run)
    assert has_received


@pytest.mark.parametrize("is_trainable", [False, True])
def test_parameter_keeps_its_shape(is_trainable):
    def run():
        optimizer = sgd(model := torch.nn.Linear(1, 64))
        model.bias.requires_grad_(is_trainable)
        with gossamer.join(model, optimizer) as gossip:
            state = gossip.state_dict()
            state["model"]["bias"] = torch.zeros(1)
            gossip.load_state_dict(state)

    with raises("'bias' has the wrong shape"):
        gossamer.simulate(run, 1)


class Optimizer8bit(torch.optim.SGD):
    """Stands in for the base class of bitsandbytes' optimizers."""

    optimizer_name = "adam"


@pytest.mark.parametrize("short", [None, "state1", "state2", "absmax1", "absmax2", "qmap1", "qmap2"])
def test_short_state_does_not_reach_bitsandbytes(short, monkeypatch):
    def run():
        model = torch.nn.Linear(1, 600, bias=False)
        optimizer = Optimizer8bit(model.parameters())
        for name, size in {"state": 600, "absmax": 3, "qmap": 256}.items():
            for key in f"{name}1", f"{name}2":
                optimizer.state[model.weight][key] = torch.zeros(size - 1 if key == short else size)
        with gossamer.join(model, optimizer) as gossip:
            gossip.load_state_dict(gossip.state_dict())

    monkeypatch.setitem(sys.modules, "bitsandbytes.optim.optimizer", sys.modules[__name__])
    with raises(f"'{short}' of Optimizer8bit does not fit") if short else contextlib.nullcontext():
        gossamer.simulate(run, 1)


class CustomSGD(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.parametrize("kind", [torch.optim.SGD, CustomSGD])
def test_short_moment_does_not_reach_a_fused_kernel(kind):
    def run():
        model = torch.nn.Linear(1, 64)
        optimizer = kind(model.parameters(), momentum=0.9)
        with gossamer.join(model, optimizer, lr_scale=1) as gossip:
            state = gossip.state_dict()
            [entry] = state["optimizers"].values()
            entry["state_dict"]["state"][0] = {"momentum_buffer": torch.zeros(1)}
            gossip.load_state_dict(state)

    with raises(f"'momentum_buffer' of {kind.__name__} has the shape [1]"):
        gossamer.simulate(run, 1)


def test_first_member_does_not_name_the_directory_of_another():
    def run():
        os.mkdir(f"machine-{rank()}")
        os.chdir(f"machine-{rank()}")
        settings = {"out": "out/private"} if rank() == 0 else {}
        with gossamer.join(scalar_model(), **settings) as gossip:
            return Path(gossip.output_dir)

    directory = gossamer.launch(run, 2)[1]
    assert directory.parent == Path("machine-1/out").absolute() and directory.name != "private"


def test_announced_size_is_not_allocated():
    def run():
        with contextlib.suppress(gossamer.PeerLostError), join(scalar_model()) as gossip:
            if rank() == 0:
                gossip._comm.broadcast_tensor(torch.tensor(2**50), 0)
            else:
                gossip.broadcast(None)

    with raises("the value of rank 0 would take"):
        gossamer.launch(run, 2)
