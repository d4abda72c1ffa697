"""Rules compute what the built-in algorithms and NumPy compute, however they are run."""

import functools
import json
import math
from pathlib import Path

import numpy
import pytest
import torch
from helpers.rules import (
    GRAPHS,
    IRREGULAR,
    all_reduce,
    choco_sgd,
    classifier,
    d_psgd,
    every_call,
    gradient_tracking,
    optima,
    quadratic,
    run,
    values_of,
)
from numpy.testing import assert_allclose
from safetensors.torch import load_file
from torch import nn

import gossamer

PEERS, LR = 7, 0.1
TOP_K = {"codec": "top-k", "ratio": 0.3}
ON_ENGINE = {"network": {"in_order": False}}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_same_run(ours, theirs):
    """Takes two output directories."""
    files = sorted(file.name for file in Path(theirs).glob("*.safetensors"))
    assert len(files) > 2 and files == sorted(file.name for file in Path(ours).glob("*.safetensors"))
    for file in files:
        actual, expected = load_file(Path(ours, file)), load_file(Path(theirs, file))
        torch.testing.assert_close(actual, expected, atol=2e-5, rtol=0)
    columns = ["step", "epoch", "round", "learning_rate", "loss", "test_loss", "local_test_loss"]
    actual, expected = (gossamer.results(out).curves for out in (ours, theirs))
    actual = actual[actual.step.isin(expected.step)].reset_index()
    for column in *columns, "consensus_distance":
        known = expected[column].notna()
        assert_allclose(actual[column][known], expected[column][known], atol=2e-4, err_msg=column)


def compare(task, rule, built_in, peers=PEERS, steps=30, params=None, own=(), **settings):
    run(task, rule, peers, steps, params=params, out="rule", **settings)
    run(task, built_in, peers, steps, out="built-in", **settings, **dict(own))
    assert_same_run("rule", "built-in")


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("rule", [d_psgd, gradient_tracking])
def test_rule_equals_the_built_in_algorithm(rule, graph):
    compare(classifier(), rule, rule.__name__.replace("_", "-"), topology=GRAPHS[graph])


CODECS = ["fp16", "bf16", "fp8", "int8", "int4", "qsgd", "terngrad", "natural", "random-k", "threshold"]


@pytest.mark.parametrize(
    ("graph", "codec"),
    [("irregular", TOP_K), ("directed", TOP_K), ("irregular", "sign"), ("irregular", "low-rank")],
)
def test_choco_sgd_equals_the_built_in_algorithm(graph, codec):
    own = {"mixing": {"step_size": 0.3}}
    compare(classifier(), choco_sgd, "choco-sgd", own=own, topology=GRAPHS[graph], compression=codec)


def test_choco_sgd_on_a_schedule_equals_the_built_in_algorithm():
    schedule = {"schedule": [{"edges": [[0, 1], [2, 3]]}, {"edges": [[1, 2], [3, 0]]}]}
    own, params = {"mixing": {"step_size": 0.3}}, {"period": 2}
    compare(classifier(), choco_sgd, "choco-sgd", 4, 30, params, own, topology=schedule, compression=TOP_K)


@pytest.mark.parametrize("codec", CODECS)
def test_first_round_of_each_codec_equals_the_built_in_one(codec):
    """Later, a difference in rounding may select another level."""
    own = {"mixing": {"step_size": 0.3}}
    compare(classifier(), choco_sgd, "choco-sgd", 3, steps=1, own=own, compression=codec)


def test_schedule_moves_on_only_in_steps_that_use_it():
    own = {"synchronization": {"local_steps": 3}}
    compare(classifier(), d_psgd, "d-psgd", 8, 30, {"local_steps": 3}, own, topology="one-peer-exponential")


def test_trainer_settings_buffers_and_dropout_equal_those_of_the_built_in_algorithm():
    trainer = {
        "batch_size": 16,  # more than some shards have
        "gradient_accumulation_steps": 2,
        "partition": {"scheme": "dirichlet", "alpha": 2},
        "optimizer": {"learning_rate": 0.05},
        "schedule": {"kind": "cosine", "warmup_epochs": 2},
    }
    compare(classifier(nn.BatchNorm1d(8), nn.Dropout()), d_psgd, "d-psgd", steps=10, trainer=trainer, seed=3)


def test_average_equals_all_reduce():
    task = classifier()
    ours = run(task, all_reduce, PEERS, 30)
    theirs = gossamer.simulate(task, PEERS, algorithm="all-reduce", trainer={"steps": 30, "batch_size": 4})
    assert ours.runs.test_loss.item() == pytest.approx(theirs.runs.test_loss.item(), abs=1e-5)
    assert ours.runs.consensus_distance.item() < 1e-6


def test_float64_reaches_the_optimum_and_records_it():
    results = run(
        quadratic(4), gradient_tracking, steps=120, trainer={"optimizer": {"learning_rate": 0.3}}, out="o"
    )
    assert_allclose(values_of(results), [optima(4).mean(0)] * 4, atol=1e-13, rtol=0)
    assert_allclose(
        load_file("o/model.safetensors")["weight"].flatten(), optima(4).mean(0), atol=1e-13, rtol=0
    )
    distances = results.curves.consensus_distance
    assert ((1e-13 < distances) & (distances < 1e-9)).sum() > 5 and distances.iloc[-1] < 1e-13


def test_push_sum_equals_numpy():
    def push_sum(peer, x):
        z, weight = x, 1.0
        for _ in peer.steps():
            x, weight = peer.mix(x - peer.lr * peer.gradient(z), weight)
            z = x / weight
            peer.report(z)
        return z

    matrix = numpy.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])
    x, z, weights = numpy.zeros((3, 3)), numpy.zeros((3, 3)), numpy.ones((3, 1))
    for _ in range(6):
        x, weights = matrix @ (x - LR * (z - optima(3))), matrix @ weights
        z = x / weights
    assert_allclose(values_of(run(quadratic(3), push_sum, topology=matrix)), z, atol=1e-12)


def test_median_of_unequally_many_neighbours_equals_numpy():
    def median(peer, x):
        for _ in peer.steps():
            x = x - peer.lr * peer.gradient(x)
            x = torch.cat([x[None], peer.neighbours(x, fill=math.nan)]).nanmedian(0).values
            peer.report(x)
        return x

    x = numpy.zeros((PEERS, 3))
    for _ in range(6):
        x = x - LR * (x - optima(PEERS))
        x = numpy.stack([numpy.quantile(x[[i, *IRREGULAR[i]]], 0.5, 0, method="lower") for i in range(PEERS)])
    assert_allclose(values_of(run(quadratic(PEERS), median, topology=IRREGULAR)), x, atol=1e-12)


@pytest.mark.parametrize("graph", ["irregular", "directed", "periodic"])
def test_neighbours_and_edges_describe_what_mix_does(graph):
    def by_hand(peer, x):
        for _ in peer.steps():
            x = x - peer.lr * peer.gradient(x)
            theirs, ranks = peer.neighbours(x, peer.rank, fill="own")
            edges = peer.edges
            x = edges.self_weight * x + edges.weights @ theirs + (ranks != edges.ranks).sum()
            peer.report(x)
        return x

    actual, expected = (run(quadratic(PEERS), rule, topology=GRAPHS[graph]) for rule in (by_hand, d_psgd))
    assert_allclose(values_of(actual), values_of(expected), atol=1e-12)


def test_teleportation_equals_numpy():
    """Takezawa and Stich, arXiv 2501.15259: three models gossip on a ring, and move to other peers."""

    def teleportation(peer, x):
        holders = torch.arange(3)
        for step in peer.steps():
            previous, holders = (
                holders,
                torch.from_numpy(numpy.random.default_rng(step).permutation(PEERS)[:3]),
            )
            is_holder = holders == peer.rank
            source = torch.where(is_holder.any(), (previous * is_holder).sum(), peer.rank)
            x = peer.fetch(x, ranks=source)
            x = x - peer.lr * peer.gradient(x)
            x = peer.fetch(x, ranks=torch.where(is_holder.any(), holders, peer.rank)).mean(0)
            peer.report(x, excluded=~is_holder.any())

    model = numpy.zeros(3)
    for step in range(6):
        holders = numpy.random.default_rng(step).permutation(PEERS)[:3]
        model = model - LR * (model - optima(PEERS)[holders]).mean(0)
    results = run(quadratic(PEERS), teleportation, out="o")
    assert_allclose(load_file("o/model.safetensors")["weight"].flatten(), model, atol=1e-12)
    assert set(results.peers.query("not excluded").peer) == set(holders)
    assert results.runs.consensus_distance.item() < 1e-12


def clipped_gossip(peer, x, sent):
    """He et al., arXiv 2202.01545. Peers 2 and 5 attack, and their own models are not finite either."""
    attacks = (peer.rank == 2) | (peer.rank == 5)
    for _ in peer.steps():
        x = x - peer.lr * peer.gradient(x)
        differences = (peer.neighbours(torch.where(attacks, sent, x)) - x).nan_to_num(0)
        scales = (0.3 / differences.norm(dim=1)).clamp(max=1)
        x = torch.where(attacks, math.nan, x + (peer.edges.weights * scales) @ differences)
        peer.report(x, excluded=attacks)
    return x


@pytest.mark.parametrize("sent", [50.0, math.nan])
def test_clipped_gossip_equals_numpy(sent):
    honest = numpy.delete(numpy.arange(PEERS), [2, 5])
    models = numpy.zeros((len(honest), 3))
    for _ in range(6):
        models -= LR * (models - optima(PEERS)[honest])
        differences = numpy.vstack([models, numpy.full((2 * math.isfinite(sent), 3), sent)]) - models[:, None]
        lengths = numpy.linalg.norm(differences, axis=2, keepdims=True)
        models += (differences * 0.3 / numpy.maximum(lengths, 0.3)).sum(1) / PEERS
    results = run(quadratic(PEERS), clipped_gossip, params={"sent": sent}, topology="complete")
    assert_allclose(values_of(results)[honest], models, atol=1e-12)
    expected = numpy.square(models.mean(0) - optima(PEERS)).sum(1).mean() / 2
    assert results.runs.test_loss.item() == pytest.approx(expected)
    assert results.curves[1:][["loss", "consensus_distance"]].notna().all(axis=None)


def test_nan_reaches_only_the_neighbours():
    def rule(peer, x):
        for _ in peer.steps():
            peer.report(x)
        return peer.mix(torch.where(peer.rank == 0, math.nan, 1.0)).isnan()

    assert list(values_of(run(quadratic(5), rule, steps=1))) == [True, True, False, False, True]


def test_batches_and_losses_equal_plain_pytorch():
    shards = [(torch.randn(size, 2), torch.randn(size, 1)) for size in (9, 6, 9)]
    task = gossamer.Task(nn.Linear(2, 1, bias=False), nn.functional.mse_loss, shards, shards)
    points = torch.randn(4, 2)

    def rule(peer, x):
        for _ in peer.steps():
            peer.report(x)
        first = peer.gradient(x)
        repeated, following = peer.gradient(x, batch="same"), peer.gradient(x)
        whole = peer.gradient(points[0], batch="all")
        return peer.samples, peer.loss(points), peer.loss(points[0]), whole, first, repeated, following

    for (inputs, targets), value in zip(shards, run(task, rule, steps=1).values, strict=True):
        samples, losses, loss, whole, first, repeated, following = value
        errors = inputs @ points.T - targets
        assert samples == len(inputs) and first.equal(repeated) and not first.equal(following)
        torch.testing.assert_close((losses, loss), (errors.square().mean(0), errors[:, 0].square().mean()))
        torch.testing.assert_close(whole, 2 * errors[:, 0] @ inputs / len(inputs))


def test_changes_in_place_reach_neither_a_report_nor_another_peer():
    def rule(peer, x):
        for _ in peer.steps():
            x -= peer.lr * peer.gradient(x)
            x = peer.mix(x)
            kept = x.clone()
            peer.report(x, first=x[0])
            for result in x, peer.average(kept), peer.fetch(kept, ranks=0), *peer.edges, peer.rank:
                result += 100
            x = kept

    actual, expected = run(quadratic(4), rule), run(quadratic(4), d_psgd)
    assert_allclose(actual.peers.test_loss, expected.peers.test_loss)
    assert_allclose(actual.peers["first"], values_of(expected)[:, 0])


def noisy(peer, x):
    draws = []
    for _ in peer.steps():
        peer.gradient(x, batch="all")
        draws.append(torch.rand(()))
        peer.report(x)
    return torch.stack(draws)


@pytest.mark.parametrize("settings", [{}, ON_ENGINE])
def test_random_numbers_differ_by_peer_step_and_seed_only(settings):
    task, state = classifier(nn.Dropout()), torch.get_rng_state()
    first, other = (values_of(run(task, noisy, 3, 3, seed=seed, **settings)) for seed in (1, 2))
    assert len({*first.flatten(), *other.flatten()}) == 18
    again = run(task, noisy, 3, 3, seed=1, report={"evaluate_every_epochs": 0.01}, **settings)
    assert (values_of(again) == first).all()
    assert torch.get_rng_state().equal(state)


def test_results_have_the_metrics_the_last_report_and_the_values():
    def rule(peer, x, scale):
        for step in peer.steps():
            peer.report(x, always=scale * step + peer.rank, **({"rare": step} if step == 6 else {}))
            if step == 10:
                break
        peer.report(torch.ones_like(x))
        return {"rank": peer.rank, "text": "done"}

    named = functools.partial(rule, scale=2)
    results = run(quadratic(3), named, steps=100, report={"interval_steps": 5}, out="o")
    curves = results.curves.set_index("step")
    assert curves.always[1:].to_dict() == {1: 1, 5: 9, 7: 13, 10: 19, 11: 21}
    assert curves.rare.dropna().to_dict() == {7: 6} and curves.always_max[11] == 22
    assert_allclose(results.peers.test_loss, numpy.square(1 - optima(3)).sum(1) / 2)
    assert results.values == [{"rank": rank, "text": "done"} for rank in range(3)]
    assert results.runs.algorithm.item() == gossamer.results("o").runs.algorithm.item() == "rule(scale=2)"
    assert Path("o/report.html").stat().st_size > 1000


def test_own_metrics_and_graph_of_a_task_equal_those_of_the_built_in_algorithm():
    given = classifier()
    metrics = {"confidence": lambda outputs, _: outputs.softmax(1).amax(1).mean()}
    task = gossamer.Task(lambda: nn.Linear(6, 3), given.loss, given.train, given.test, metrics=metrics)
    ours, theirs = (
        run(task, each, PEERS, topology=lambda _: IRREGULAR, seed=4) for each in (d_psgd, "d-psgd")
    )
    assert_allclose(ours.peers.confidence, theirs.peers.confidence, atol=1e-5)
    assert_allclose(ours.runs.averaged_confidence, theirs.runs.averaged_confidence, atol=1e-5)


OTHER_WAYS = {
    "engine": ON_ENGINE,
    "faults": {"faults": {"loss": 0.05}},
    "launch": {"start": gossamer.launch},
}


@pytest.mark.long_except("engine", "launch")
@pytest.mark.parametrize("way", OTHER_WAYS)
def test_one_function_per_peer_equals_lockstep(way):
    task = classifier(nn.BatchNorm1d(8))
    task.model.double()
    task = gossamer.Task(
        task.model, task.loss, *[(inputs.double(), y) for inputs, y in (task.train, task.test)]
    )
    settings = {"topology": {"edges": [[0, 1], [1, 2]]}, "compression": TOP_K}
    expected = run(task, every_call, 3, out="lockstep", **settings)
    actual = run(task, every_call, 3, out="other", **settings, **OTHER_WAYS[way])
    torch.testing.assert_close(load_file("other/model.safetensors"), load_file("lockstep/model.safetensors"))
    assert_allclose(values_of(actual), values_of(expected), atol=1e-10)
    columns = ["step", "loss", "local_test_loss", "consensus_distance", "total"]
    assert_allclose(actual.curves[columns], expected.curves[columns], atol=1e-9)
    assert actual.runs.test_loss.item() == pytest.approx(expected.runs.test_loss.item(), abs=1e-9)
    assert "lockstep" not in json.loads(Path("other/summary.json").read_text())["transport"]
    assert (actual.peers.bytes_sent > 0).all() and (actual.peers.seconds > 0).all()


@pytest.mark.parametrize("peers", [1, 2, 5, 6])
def test_all_reduce_between_functions_equals_numpy(peers):
    def rule(peer, x):
        for _ in peer.steps():
            peer.report(x)
        return peer.average(torch.arange(11.0) * peer.rank, peer.rank.double() ** 2)

    for vector, scalar in run(quadratic(peers), rule, steps=1, **ON_ENGINE).values:
        assert_allclose(vector, numpy.arange(11) * (peers - 1) / 2, rtol=1e-6)
        assert_allclose(scalar, numpy.square(range(peers)).mean())


def test_sweep_runs_rules_next_to_built_in_algorithms_and_tells_them_apart():
    def sweep(rule):
        grid = {"algorithm": {"ours": rule, "theirs": "d-psgd"}}
        trainer = {"steps": 6, "batch_size": 4}
        rows = gossamer.sweep(
            classifier(), grid=grid, peers=3, topology="ring", trainer=trainer, seeds=1, out="s", depends=[]
        )
        return rows.query("final").set_index("algorithm").test_loss

    losses = sweep(d_psgd)
    assert losses["ours"] == pytest.approx(losses["theirs"], abs=1e-5)
    assert abs(sweep(functools.partial(d_psgd, local_steps=6))["ours"] - losses["ours"]) > 1e-5
