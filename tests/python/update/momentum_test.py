"""A peer that continues from another's optimizer state must not apply that peer's gradients again."""

import json
import shutil
import subprocess
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossamer

PEERS, STEPS = 4, 40
GOSSIP = ["auto", "ad-psgd", "choco-sgd"]
OPTIMIZERS = {
    "exp_avg": lambda parameters: torch.optim.AdamW(parameters, 1e-3),
    "momentum_buffer": lambda parameters: torch.optim.SGD(parameters, 1e-3, momentum=0.9),
}
# With averaged gradients, all peers have the same momentum, and have to keep it.
SETTINGS = [
    *(({"algorithm": algorithm, "exact_steps": 0}, False) for algorithm in GOSSIP),
    *(({"algorithm": algorithm, "exact_steps": 2}, False) for algorithm in GOSSIP),
    *(({"algorithm": algorithm, "exact_steps": STEPS}, True) for algorithm in GOSSIP),
]


def train(key, steps, directory=None, attaches_late=False, dtype=torch.float32):
    """Returns the optimizer's state before each step. Element i has gradients only from rank i."""
    model = nn.ParameterList([torch.zeros(PEERS, dtype=dtype)])
    optimizer, states = OPTIMIZERS[key](model.parameters()), []
    with gossamer.join(model, None if attaches_late else optimizer) as gossip:
        if directory:
            gossip.resume(directory)
        gossip.attach(optimizer)
        for _ in gossip.steps(steps):
            states.append({name: value.clone() for name, value in optimizer.state.get(model[0], {}).items()})
            optimizer.zero_grad()
            (model[0][gossip.rank] * (1 + gossip.rank)).backward()
            gossip.clip_grad_norm_(0.5)
            optimizer.step()
    return states


def assert_copied(state, key, is_shared):
    assert state[key].any() == is_shared
    if key == "exp_avg":
        assert state["exp_avg_sq"].any() and state["step"] > 0


@pytest.mark.long_except("{'algorithm': 'choco-sgd', 'exact_steps': 2}-False-momentum_buffer-True-dtype1")
@pytest.mark.parametrize("attaches_late, dtype", [(False, torch.float32), (True, torch.bfloat16)])
@pytest.mark.parametrize("key", OPTIMIZERS)
@pytest.mark.parametrize("settings, is_shared", SETTINGS, ids=str)
def test_restarted_peers(settings, is_shared, key, attaches_late, dtype):
    survivor, *restarted = gossamer.simulate(
        lambda: train(key, STEPS, None, attaches_late, dtype),
        PEERS,
        membership={"mode": "elastic"},
        network={"compute": "1 s"},
        faults={"crashes": [{"peer": i, "at": f"{8 + i}.5 s", "restart_after": "5 s"} for i in (1, 2, 3)]},
        **settings,
    ).values
    assert all(state[key][0] > 0 for state in survivor[1:])
    for states in restarted:
        assert_copied(states[0], key, is_shared)


@pytest.mark.long_except("{'algorithm': 'auto', 'exact_steps': 2}-False-momentum_buffer-elastic")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("key", OPTIMIZERS)
@pytest.mark.parametrize("settings, is_shared", SETTINGS, ids=str)
def test_resume_with_more_peers(settings, is_shared, key, mode, tmp_path):
    def run(peers, steps):
        return gossamer.simulate(
            lambda: train(key, steps, tmp_path), peers, membership={"mode": mode}, **settings
        ).values

    run(2, 10)
    first = [states[0] for states in run(PEERS, 20)]
    assert first[0][key][0] > 0 and first[1][key][1] > 0
    for state in first[2:]:
        assert_copied(state, key, is_shared)


@pytest.mark.long_except("choco-sgd")
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_all_peers_keep_the_momentum_of_an_all_reduce_checkpoint(algorithm, tmp_path):
    gossamer.simulate(lambda: train("exp_avg", 10, tmp_path), 2, algorithm="all-reduce")
    resumed = gossamer.simulate(
        lambda: train("exp_avg", 20, tmp_path), PEERS, algorithm=algorithm, exact_steps=0
    )
    for states in resumed.values:
        assert_copied(states[0], "exp_avg", is_shared=True)


def test_all_reduce_starts_with_the_same_momentum_after_gossip(tmp_path):
    gossamer.simulate(lambda: train("exp_avg", 10, tmp_path), 2, exact_steps=2)
    resumed = gossamer.simulate(lambda: train("exp_avg", 20, tmp_path), PEERS, algorithm="all-reduce")
    first = [states[0]["exp_avg"] for states in resumed.values]
    assert first[0].any() and all(torch.equal(first[0], other) for other in first)


def test_built_in_trainer(tmp_path):
    """All peers have the same gradients, so the mean's next step shows how many have kept their momentum."""

    def weights(name, peers, steps):
        task = {"task": "quadratic", "dimension": 16, "heterogeneity": 0, "noise": 0, "steps": steps}
        config = {
            "topology": {"family": "complete", "peers": peers},
            "algorithm": "d-psgd",
            "trainer": task | {"optimizer": {"learning_rate": 0.01, "momentum": 0.9}},
            "checkpoint": {"every": "5 steps"},
        }
        path, out = tmp_path / "run.yaml", tmp_path / name
        path.write_text(json.dumps(config))
        subprocess.run(["gossamer", "run", path, "--out", out, "--resume"], check=True)
        return torch.cat([tensor.flatten() for tensor in load_file(out / "model.safetensors").values()])

    last_step = -weights("before", 2, 9) + weights("same", 2, 10)
    shutil.copytree(tmp_path / "same", tmp_path / "more")
    missing = weights("same", 2, 11) - weights("more", 4, 11)
    assert last_step.norm() > 1e-2
    torch.testing.assert_close(missing, 0.9 * last_step / 2)


class Container(torch.optim.Optimizer):
    """Has an AdamW inside, and state of its own that is not a dict."""

    def __init__(self, parameters):
        self.inner = torch.optim.AdamW(parameters)
        super().__init__(self.inner.param_groups, {})
        self.state[self.param_groups[0]["params"][0]] = ["anything"]

    def step(self):
        self.inner.step()

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.param_groups = self.inner.param_groups


class RegisteredContainer(Container):
    pass


gossamer.register_optimizer(RegisteredContainer, adaptive=True, weight_decay="decoupled")


def have_momentum_after_growth(make_optimizer, key, directory):
    """Resumes two peers as three, and returns whether each begins with a nonzero state under ``key``."""

    def run(steps):
        model = nn.Linear(2, 2, bias=False)
        optimizer = make_optimizer(model.parameters())
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            gossip.resume(directory)
            states = getattr(optimizer, "inner", optimizer).state.values()
            has_momentum = any(state[key].any() for state in states)
            for _ in gossip.steps(steps):
                optimizer.zero_grad()
                model(torch.rand(2) + gossip.rank).sum().backward()
                optimizer.step()
        return has_momentum

    gossamer.simulate(lambda: run(6), 2)
    return gossamer.simulate(lambda: run(9), 3).values


@pytest.mark.parametrize("kind", [Container, RegisteredContainer])
def test_optimizers_inside_another(kind, tmp_path):
    assert have_momentum_after_growth(kind, "exp_avg", tmp_path) == [True, True, False]


@pytest.mark.long_except("Lion-exp_avg")
@pytest.mark.parametrize("name, key", [("SGDP", "momentum"), ("Adan", "exp_avg_diff"), ("Lion", "exp_avg")])
def test_optimizers_of_timm(name, key, tmp_path):
    kind = getattr(pytest.importorskip("timm.optim"), name)
    assert have_momentum_after_growth(partial(kind, lr=1e-3), key, tmp_path) == [True, True, False]
