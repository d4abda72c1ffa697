"""The receiver decides what another member's data may touch, whatever that member claims."""

import contextlib
import copy
import functools
import operator
import os
from pathlib import Path

import pytest
import torch
from helpers.training import join, raises, rank, scalar_model, sgd
from launching import launch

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


class Shards:
    """A stream that could open a file for each epoch."""

    def __init__(self):
        self.epochs = []

    def set_epoch(self, epoch):
        self.epochs.append(epoch)

    def __iter__(self):
        return iter(range(40))


class SizedShards(Shards):
    def __len__(self):
        return 40


@pytest.mark.filterwarnings("ignore:with balance, each peer reads its data at its own pace")
@pytest.mark.parametrize(
    ("kind", "field", "value"),
    [
        (Shards, "epoch", "../private"),
        (Shards, "balance.reader.epoch", "../private"),
        (Shards, "balance.reader.epoch", Path("/private")),
        (SizedShards, "balance.read", [[2, -1000]]),
        (SizedShards, "balance.read", [[2, torch.tensor(1000)]]),
        (SizedShards, "balance.repeats", [[0, ["../private"]]]),
        (SizedShards, "first_step", 0.5),
        (SizedShards, "length", torch.ones(2)),
    ],
)
def test_data_position_consists_of_integers(monkeypatch, kind, field, value):
    def collect_forged(self, with_parameters=True, collect=TrainingState.collect):
        state = collect(self, with_parameters)
        if not with_parameters:
            *parents, key = field.split(".")
            state["epochs"] = copy.deepcopy(state["epochs"])
            functools.reduce(operator.getitem, parents, state["epochs"])[key] = value
        return state

    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, exact_steps=2, balance="auto") as gossip:
            for _, batches in gossip.epochs(loader, 2, batches_per_step=2):
                for batch in batches:
                    optimizer.zero_grad()
                    for _ in batch:
                        model(torch.rand(1, 1)).sum().backward()
                    optimizer.step()

    loader = kind()
    monkeypatch.setattr(TrainingState, "collect", collect_forged)
    with raises("the loaded state is corrupt"):
        simulate_restart(run)
    assert set(loader.epochs) <= {0, 1}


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

    directory = launch(run, 2)[1]
    assert directory.parent == Path("machine-1/out").absolute() and directory.name != "private"


def test_announced_size_is_not_allocated():
    def run():
        with contextlib.suppress(gossamer.PeerLostError), join(scalar_model()) as gossip:
            if rank() == 0:
                gossip._comm.broadcast_tensor(torch.tensor(2**50), 0)
            else:
                gossip.broadcast(None)

    with raises("the value of rank 0 would take"):
        launch(run, 2)


def resume_on_other_disks(register, **settings):
    """Saves, and then lets each rank get its checkpoint from the other one. Returns their first steps."""

    def run(disks, total):
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, out=None) as gossip:
            gossip.resume(disks[gossip.rank])
            register(gossip, optimizer)
            start = gossip.step
            for _ in gossip.steps(total):
                take_step(model, optimizer)
            return start

    gossamer.simulate(lambda: run("ab", 3), 2, **settings)
    return gossamer.simulate(lambda: run("ba", 5), 2, **settings).values


def forge_state(monkeypatch, forge):
    def collect_forged(self, with_parameters=True, collect=TrainingState.collect):
        state = collect(self, with_parameters)
        forge(state)
        return state

    monkeypatch.setattr(TrainingState, "collect", collect_forged)


@pytest.mark.filterwarnings("ignore:.*no state of its own")
@pytest.mark.parametrize("claimed_of_rank", [[], ["scheduler"]])
def test_scheduler_of_a_rank_is_not_rewound_to_foreign_state(monkeypatch, claimed_of_rank):
    class Scheduler(torch.optim.lr_scheduler.StepLR):
        def load_state_dict(self, state):
            assert "forged" not in state

    def forge(state):
        position = {"last_epoch": -1, "state": {"forged": True}, "groups": []}
        state["schedulers"].update(surplus={"scheduler": 9}, positions={"scheduler": [position]})
        state["of_rank"] = claimed_of_rank

    def register(gossip, optimizer):
        if gossip.step:
            gossip.register_state(scheduler=Scheduler(optimizer, 1), owner="rank")

    forge_state(monkeypatch, forge)
    assert min(resume_on_other_disks(register, algorithm="ad-psgd", exact_steps=0)) > 0


@pytest.mark.filterwarnings("ignore:the saved model omits")
def test_buffer_cannot_make_the_state_of_a_rank_part_of_the_model():
    """A sender can create such a buffer. Peers that resume from the average copy the model's integers."""

    class Blob:
        def __init__(self, owner):
            self.owner = owner

        def state_dict(self):
            return torch.tensor([self.owner], dtype=torch.uint8)

        def load_state_dict(self, state):
            loaded[self.owner] = state.item()

    def run(total):
        optimizer = sgd(model := scalar_model())
        model.register_buffer("state/objects/blob", torch.eye(2).to_sparse())
        with gossamer.join(model, optimizer, out=None) as gossip:
            gossip.register_state(blob=Blob(gossip.rank), owner="rank")
            gossip.resume("disk")
            for _ in gossip.steps(total):
                take_step(model, optimizer)

    loaded = {}
    gossamer.simulate(lambda: run(3), 3, exact_steps=0)
    gossamer.simulate(lambda: run(5), 2, exact_steps=0)
    assert loaded == {0: 0, 1: 1}


class OptimizerHolder:
    def __init__(self, optimizer):
        self.inner = optimizer
        self.state_dict, self.load_state_dict = optimizer.state_dict, optimizer.load_state_dict


@pytest.mark.parametrize("wrap", [lambda optimizer: optimizer, OptimizerHolder])
def test_short_moment_does_not_reach_a_registered_optimizer(monkeypatch, wrap):
    def register(gossip, _):
        critic = torch.nn.Linear(1, 64)
        gossip.register_state(critic=wrap(torch.optim.SGD(critic.parameters(), momentum=0.9)))

    def forge(state):
        state["objects"]["critic"]["state"][0] = {"momentum_buffer": torch.zeros(1)}

    forge_state(monkeypatch, forge)
    with raises("'SGD.momentum_buffer' is a Tensor of torch.float32 [1]"):
        resume_on_other_disks(register)


@pytest.mark.parametrize("part", ["model", "parts", "teacher"])
def test_control_characters_do_not_reach_pytorchs_errors(monkeypatch, part):
    def register(gossip, _):
        gossip.register_state(teacher=torch.nn.Linear(1, 1))

    def forge(state):
        {**state, **state["objects"]}[part]["\x1b[2J"] = torch.zeros(1)

    forge_state(monkeypatch, forge)
    with raises(r"control characters in '\x1b[2J'"):
        resume_on_other_disks(register)
