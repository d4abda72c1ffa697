"""The receiver decides what another member's data may touch, whatever that member claims."""

import contextlib
import os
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


def test_short_moment_does_not_reach_a_fused_kernel():
    def run():
        optimizer = sgd(model := torch.nn.Linear(1, 64), momentum=0.9)
        with gossamer.join(model, optimizer) as gossip:
            state = gossip.state_dict()
            [entry] = state["optimizers"].values()
            entry["state_dict"]["state"][0] = {"momentum_buffer": torch.zeros(1)}
            gossip.load_state_dict(state)

    with raises("'momentum_buffer' of SGD has the shape [1]"):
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
