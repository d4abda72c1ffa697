"""A rule that cannot run correctly gets an error that shows the alternative."""

import math
import random

import numpy
import pytest
import torch
from helpers.rules import IRREGULAR, classifier, d_psgd, quadratic, run

import gossamer
from gossamer import ConfigError

OUTSIDE = []
GENERATOR = numpy.random.default_rng(0)


def with_step(body):
    def rule(peer, x):
        for _ in peer.steps():
            body(peer, x - peer.gradient(x))
            peer.report(x)

    return rule


def add_to_constant(peer, x):
    total = torch.zeros(3)
    total += x


def assign_to_constant(peer, x):
    torch.zeros(3)[0] = x[0]


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        (lambda peer, x: x if x.sum() > 0 else -x, "use torch.where"),
        (lambda peer, x: x if peer.rank == 0 else -x, "use torch.where"),
        (lambda peer, x: x.norm().item(), "peer.report(x, name=value)"),
        (lambda peer, x: [1, 2, 3, 4][peer.rank], "keep the value in a tensor"),
        (lambda peer, x: x[x > 0], "instead of a boolean index"),
        (lambda peer, x: x.numpy(), "instead of NumPy's"),
        (lambda peer, x: x.tolist(), "instead of NumPy's"),
        (lambda peer, x: x.requires_grad_().sum().backward(), "use peer.gradient()"),
        (add_to_constant, "torch.zeros_like(x)"),
        (assign_to_constant, "torch.zeros_like(x)"),
    ],
)
def test_code_that_vmap_cannot_run(body, advice):
    with pytest.raises(ConfigError, match='training function with algorithm="custom"') as caught:
        run(quadratic(4), with_step(body))
    assert advice in str(caught.value).partition("\n")[0]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda peer, x: random.random(), "random numbers from `random`"),
        (lambda peer, x: numpy.random.rand(), "random numbers from NumPy"),
        (lambda peer, x: GENERATOR.random(), "random numbers from `GENERATOR`"),
        (lambda peer, x: torch.rand(2, generator=torch.Generator()), "cannot use a torch.Generator"),
        (lambda peer, x: torch.manual_seed(1), "cannot seed"),
        (lambda peer, x: peer.fetch(x, ranks=peer.rank + 1), "peer 3 fetches from rank 4"),
        (lambda peer, x: peer.fetch(x, ranks=[-1]), "fetches from rank -1"),
        (lambda peer, x: peer.fetch(x, ranks=x), "must be integers"),
        (lambda peer, x: peer.mix(peer.rank), "floating-point"),
        (lambda peer, x: peer.mix(), "needs a value"),
        (lambda peer, x: peer.mix([x, x]), "separate arguments"),
        (lambda peer, x: peer.neighbours(x, fill=x), "fill must be"),
        (lambda peer, x: peer.gradient(x.float()), r"shape \(3,\) and torch.float64"),
        (lambda peer, x: peer.gradient(peer.neighbours(x)), r"got the shape \(2, 3\)"),
        (lambda peer, x: peer.gradient(x, batch=3), "batch must be"),
        (lambda peer, x: peer.report(x, accuracy=1), "already have a column `accuracy`"),
        (lambda peer, x: peer.report(x, weights=x), "must be a scalar"),
        (lambda peer, x: peer.report(x, excluded=[1]), "must be one bool"),
        (lambda peer, x: list(peer.steps()), "only once"),
        (lambda peer, x: torch.vmap(peer.loss)(peer.neighbours(x)), "use a loop"),
        (lambda peer, x: torch.func.grad(peer.loss)(x), "cannot be differentiated"),
    ],
)
def test_calls_that_would_give_a_wrong_result(body, message):
    with pytest.raises(ConfigError, match=message):
        run(quadratic(4), with_step(body))


@pytest.mark.parametrize("network", [{}, {"in_order": False}], ids=["lockstep", "engine"])
def test_state_outside_of_the_rule(network):
    def rule(peer, x):
        for step in peer.steps():
            if step == 3:
                OUTSIDE.append(x)
            peer.report(x)

    with pytest.raises(ConfigError, match="changes .*OUTSIDE"):
        run(quadratic(3), rule, network=network)
    OUTSIDE.clear()


def test_rules_without_steps_reports_or_peers_that_count():
    with pytest.raises(ConfigError, match="has taken no step"):
        run(quadratic(3), lambda peer, x: x)
    with pytest.raises(ConfigError, match="not reported its model in step 1"):
        run(quadratic(3), lambda peer, x: list(peer.steps()))
    with pytest.raises(ConfigError, match="excluded all peers"):
        run(quadratic(3), lambda peer, x: [peer.report(x, excluded=True) for _ in peer.steps()])
    with pytest.raises(ConfigError, match="there is none yet"):
        run(quadratic(3), lambda peer, x: peer.loss(x, batch="same"))


def test_unequal_degrees_need_a_fill():
    with pytest.raises(ConfigError, match="fewer neighbours than others; pass .* `fill`"):
        run(quadratic(7), with_step(lambda peer, x: peer.neighbours(x)), topology=IRREGULAR)


def test_bug_of_a_rule_is_the_cause():
    with pytest.raises(gossamer.Error, match="the rule failed: RuntimeError") as caught:
        run(quadratic(3), with_step(lambda peer, x: x @ torch.ones(5)))
    assert not isinstance(caught.value, ConfigError) and "vmap" not in str(caught.value)


@pytest.mark.parametrize(
    "settings",
    [
        {"trainer": {"optimizer": {"momentum": 0.9}}},
        {"trainer": {"optimizer": {"name": "adamw"}}},
        {"trainer": {"optimizer": {"weight_decay": 0.1}}},
        {"trainer": {"optimizer": {"clip": 1}}},
        {"trainer": {"straggler": {"peer": 1, "factor": 2}}},
        {"trainer": {"min_step_time": "1 s"}},
        {"synchronization": {"local_steps": 2}},
        {"synchronization": "async"},
        {"overlap": "delayed"},
        {"outer": {"momentum": 0.5}},
        {"membership": "elastic"},
        {"compression": {"codec": "top-k", "warmup": 3}},
        {"max_weight_growth": 5},
        {"checkpoint": {"every": "2 steps"}, "start": gossamer.launch},
    ],
    ids=str,
)
def test_settings_that_a_rule_would_ignore(settings):
    with pytest.raises(ConfigError, match=f"{next(iter(settings))}.*: a rule would ignore this setting"):
        run(classifier(), d_psgd, 4, **settings)


def test_settings_that_this_rule_has_not_used():
    with pytest.raises(ConfigError, match=r"d_psgd has never called peer.compress\(\)"):
        run(quadratic(3), d_psgd, compression="sign")
    with pytest.warns(UserWarning, match="has never read peer.lr"):
        run(quadratic(3), with_step(lambda peer, x: None), trainer={"optimizer": {"learning_rate": 0.5}})


def test_arguments_that_do_not_fit():
    with pytest.raises(ConfigError, match=r"d_psgd\(peer, x, \*\*params\).*'gamma'"):
        run(quadratic(3), d_psgd, params={"gamma": 1})
    with pytest.raises(ConfigError, match="the algorithm of a gossamer.Task"):
        gossamer.simulate(lambda: None, 2, algorithm=d_psgd)
    with pytest.raises(ConfigError, match="connected"):
        run(quadratic(4), d_psgd, topology={"edges": [[0, 1], [2, 3]]})


def test_built_in_algorithms_name_rules_for_float64():
    with pytest.raises(ConfigError, match="float32.*rule") as caught:
        run(quadratic(3), "d-psgd")
    assert "training function" not in str(caught.value)


@pytest.mark.parametrize(
    "way",
    [{}, {"network": {"in_order": False}}, {"start": gossamer.launch}],
    ids=["lockstep", "engine", "launch"],
)
def test_divergence_keeps_the_curves(way):
    def rule(peer, x):
        for step in peer.steps():
            x = peer.mix(x - peer.lr * peer.gradient(x))
            peer.report(torch.where((peer.rank == 1) & (step == 4), math.nan, x))

    with pytest.raises(
        gossamer.Error, match="diverged: the model of peer 1 is not finite in step 5"
    ) as caught:
        run(quadratic(2), rule, **way)
    assert caught.value.results.runs.algorithm.item() == "rule"
    assert list(caught.value.results.metrics.step.unique())[:3] == [0, 1, 2]


def test_loss_that_is_not_finite():
    with pytest.raises(gossamer.Error, match="diverged: the loss of peer 0 is not finite in step 1"):
        run(quadratic(2), with_step(lambda peer, x: peer.gradient(x / 0)))


@pytest.mark.long
def test_graph_that_cannot_fit_into_memory():
    samples = torch.zeros(50_000, 1), torch.zeros(50_000, 1)
    task = gossamer.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, samples, samples)
    with pytest.raises(gossamer.Error, match="use fewer peers or a sparser graph"):
        run(task, d_psgd, 50_000, topology="complete")
