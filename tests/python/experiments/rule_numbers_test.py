"""Unusual values and networks give right results for rules and tasks, or a clear error."""

import dataclasses
import math

import pytest
import torch
from helpers.rules import classifier, d_psgd, quadratic, run

from gossamer import ConfigError

ON_ENGINE = {"in_order": False}


def returning(body):
    def rule(peer, x):
        for _ in peer.steps():
            peer.report(x)
        return body(peer, x)

    return rule


@pytest.mark.parametrize("topology", ["ring", "complete"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_mixing_in_16_bits_keeps_the_mean(topology, dtype):
    values = (1 + torch.randn(7, 20_000, generator=torch.Generator().manual_seed(0)) / 8).to(dtype)
    rule = returning(lambda peer, x: peer.mix(values[peer.rank[None]][0]))
    mixed = torch.stack(run(quadratic(7), rule, steps=1, topology=topology).values)
    assert mixed.dtype == dtype
    assert mixed.double().mean().item() == pytest.approx(values.double().mean().item(), rel=5e-5)


@pytest.mark.parametrize("network", [{}, ON_ENGINE], ids=["lockstep", "engine"])
def test_an_average_in_float16_does_not_overflow(network):
    rule = returning(lambda peer, x: peer.average(torch.full((5,), 30_000.0).half()))
    for mean in run(quadratic(4), rule, steps=1, network=network).values:
        assert mean.tolist() == [30_000] * 5


def test_an_emulated_model_scales_the_messages_of_a_rule():
    network = {"emulated_model": {"parameters": "10 M", "compute": "1 s"}, "nic_bandwidth": "1 Gbit/s"}
    task = classifier(width=1000)
    ours, built_in = (run(task, each, 4, steps=3, network=network).runs for each in (d_psgd, "d-psgd"))
    assert ours.bytes_sent.item() == pytest.approx(3 * 2 * 40e6, rel=0.05)
    assert ours.seconds.item() == pytest.approx(built_in.seconds.item(), rel=0.05)


def test_an_undefined_metric_of_a_rule_is_not_replaced_by_an_earlier_value():
    def rule(peer, x):
        for step in peer.steps():
            peer.report(x, score=torch.where(peer.rank == step, math.nan, 10.0 * step + peer.rank))

    curves = run(quadratic(3), rule, steps=3).curves
    assert curves.score[1:].tolist() == [1.5, 11, 20.5]
    assert curves.score_min[1:].tolist() == [1, 10, 20]


def test_a_metric_with_the_name_of_a_final_result_has_its_extremes_in_each_step():
    def rule(peer, x):
        for step in peer.steps():
            peer.report(x, distance=10.0 * step + peer.rank)

    assert run(quadratic(3), rule, steps=3).curves.distance_max[1:].tolist() == [2, 12, 22]


def test_an_undefined_metric_of_a_task_is_not_replaced_by_an_earlier_value():
    def progress(outputs, targets):
        return (outputs * targets).sum() / targets.square().sum()

    def early(outputs, targets):
        """The first peer has it only at the start, and the second always."""
        if targets[0, 0] < 0:
            return 1
        return 100 if progress(outputs, targets) < 0.15 else math.nan

    shards = [(torch.ones(1, 1), torch.tensor([row])) for row in ([1.0, 1, 1], [-0.01, 1, 1])]
    task = quadratic(2)
    task = dataclasses.replace(
        task, model=task.model.float(), train=shards, test=shards, metrics={"early": early}
    )
    assert run(task, "d-psgd", steps=4).curves.early.tolist() == [50.5, 50.5, 1, 1, 1]


@pytest.mark.parametrize("peers", [1, 4], ids=["alone", "stacked"])
def test_a_metric_does_not_see_changes_that_the_loss_or_another_metric_makes(peers):
    def loss(outputs, targets):
        return torch.nn.functional.cross_entropy(outputs.div_(2), targets)

    def still(peer, x):
        for _ in peer.steps():
            peer.report(x)

    metrics = {"low": lambda outputs, _: outputs.sub_(100).min(), "high": lambda outputs, _: outputs.max()}
    task = dataclasses.replace(classifier(), loss=loss, metrics=metrics)
    final = run(task, still, peers, steps=1).curves.iloc[-1]
    highest = task.model(task.test[0]).max().item()
    assert (final.high, final.averaged_high) == pytest.approx((highest, highest), rel=1e-5)


def test_fetch_takes_a_list_of_tensors():
    def body(peer, x):
        picks = [(peer.rank + 1) % 4, 0]
        return peer.fetch(peer.rank, ranks=picks), peer.fetch(x, ranks=[])

    for rank, (fetched, nothing) in enumerate(run(quadratic(4), returning(body), steps=1).values):
        assert fetched.tolist() == [(rank + 1) % 4, 0]
        assert nothing.shape == (0, 3)


@pytest.mark.parametrize(
    ("dtype", "fill"),
    [(torch.bool, math.nan), (torch.int64, math.nan), (torch.int64, 0.5), (torch.uint8, -1)],
)
def test_a_fill_must_fit_the_type(dtype, fill):
    rule = returning(lambda peer, x: peer.neighbours(x, peer.rank.to(dtype), fill=fill))
    with pytest.raises(ConfigError, match=f"{dtype} cannot have the `fill`"):
        run(quadratic(4), rule, steps=1, topology="star")


@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated")
def test_forward_mode_gets_the_same_advice_as_backward():
    rule = returning(lambda peer, x: torch.func.jvp(peer.gradient, (x,), (x,)))
    with pytest.raises(ConfigError, match="cannot be differentiated"):
        run(quadratic(2), rule, steps=1)


@dataclasses.dataclass
class Outcome:
    value: object


def test_a_returned_object_cannot_hide_the_tensors_of_all_peers():
    assert run(quadratic(2), returning(lambda peer, x: Outcome(3)), steps=1).values == [Outcome(3)] * 2
    with pytest.raises(ConfigError, match="Outcome that the rule has returned cannot be copied"):
        run(quadratic(2), returning(lambda peer, x: Outcome(x)), steps=1)
