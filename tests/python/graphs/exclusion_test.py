"""Who counts in an experiment: exclude(), init_sync=False, and the results of a diverged run."""

import math
import re

import numpy as np
import pytest
import safetensors.torch
import torch
from helpers.training import (
    assert_close,
    assert_identical,
    flat,
    join,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)

import gossamer
from gossamer import ConfigError, Topology

PEERS = 5


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fill(model, value):
    with torch.no_grad():
        for tensor in model.state_dict().values():
            if tensor.is_floating_point():
                tensor.fill_(value)


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
@pytest.mark.parametrize("spoilt", [1e6, math.inf, math.nan])
def test_averages_and_metrics_have_only_the_peers_that_count(spoilt, start):
    excluded_by_step = [[0, 3], [], [1], [0, 4]]

    def evaluate(model):
        return {"accuracy": model[0].bias[0].item(), "statistic": model[1].running_mean[0].item()}

    def peer():
        model = mlp(norm=True)
        with gossamer.join(model, None, "custom", evaluate=evaluate, evaluate_every=1) as gossip:
            for step in gossip.steps(len(excluded_by_step)):
                gossip.exclude(excluded_by_step[step])
                value = spoilt if gossip.rank in gossip.excluded else gossip.rank**2 + step
                fill(model, value)
                gossip.end_step(0.1)
                gossip.log(loss=value, mark=value)
        return flat(model), model[1].running_mean

    results = start(peer, PEERS)
    values = [np.delete(np.arange(PEERS) ** 2 + step, out) for step, out in enumerate(excluded_by_step)]
    means = [each.mean() for each in values]
    curves = results.curves.set_index("step").loc[1:]
    for column in "accuracy", "averaged_statistic", "local_accuracy", "loss", "mark":
        np.testing.assert_allclose(curves[column], means, rtol=1e-6, err_msg=column)
    for weights, statistics in results.values:
        np.testing.assert_allclose(torch.cat([weights, statistics]), means[-1], rtol=1e-6)
    distance = values[-1].std() * len(weights) ** 0.5
    assert results.runs.consensus_distance.item() == pytest.approx(distance, rel=1e-5)
    assert list(results.peers.peer[results.peers.excluded]) == excluded_by_step[-1]


@pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "ad-psgd", "choco-sgd", "sgp"])
def test_built_in_algorithms_average_the_peers_that_count(algorithm):
    def peer():
        optimizer = sgd(model := mlp())
        settings = {"exact_steps": 2} if algorithm == "auto" else {}
        with join(model, optimizer, algorithm, "ring", **settings) as gossip:
            gossip.exclude([0, 2])
            for step in gossip.steps(8):
                train(model, optimizer, 1, step)
        return flat(model)

    results = gossamer.simulate(peer, PEERS, out="run", report={"save_models": True})
    local = [flat(load(f"run/model-{rank}.safetensors")) for rank in (1, 3, 4)]
    assert_close(results.values, [torch.stack(local).mean(0)] * PEERS)


def load(path):
    safetensors.torch.load_model(model := mlp(), path)
    return model


@pytest.mark.parametrize("compression", [None, "fp16"])
@pytest.mark.parametrize("attack", ["noise", math.inf, math.nan])
def test_clipped_gossip_survives_an_attacker(attack, compression):
    radius, steps = 0.5, 30

    def peer():
        model = scalar_model()
        with join(model, None, "clipped-gossip", compression=compression, mixing={"clip": radius}) as gossip:
            gossip.exclude([0])
            for step in gossip.steps(steps):
                fill(model, model.weight.item() / 2 + gossip.rank)
                if gossip.rank == 0:
                    fill(model, (-1.5) ** step * 1e6 if attack == "noise" else attack)
                gossip.end_step(0.1)
        return model.weight.item()

    honest = np.zeros(PEERS - 1)
    for step in range(steps):
        honest = honest / 2 + np.arange(1, PEERS)
        pull = np.clip(honest - honest[:, None], -radius, radius).sum(1)
        if attack == "noise":  # a payload that is not finite is ignored
            pull += (-1) ** step * radius
        honest += pull / PEERS
    assert gossamer.simulate(peer, PEERS).values == pytest.approx([honest.mean()] * PEERS, abs=5e-3)


def test_peers_that_count_may_still_not_diverge():
    def peer():
        with join(model := mlp(), None, "custom") as gossip:
            gossip.exclude([0])
            for _ in gossip.steps(3):
                fill(model, math.inf if gossip.rank == 1 else 1)
                gossip.end_step(0.1)

    with raises("diverged"):
        gossamer.simulate(peer, 3)


@pytest.mark.parametrize(
    ("calls", "algorithm", "message"),
    [
        (lambda rank, step: [rank] if step == 1 else None, "d-psgd", "disagree in call number 1"),
        (lambda rank, step: [0] if step == min(rank, 1) else None, "d-psgd", "disagree in call number 1"),
        (lambda rank, step: [0] if rank == 1 else None, "d-psgd", "exclude()"),
        (lambda rank, step: range(3), "d-psgd", "no peer"),
        (lambda rank, step: [3], "d-psgd", "ranks from 0 to 2"),
        (lambda rank, step: [0], "all-reduce", "use a gossip algorithm"),
    ],
)
def test_invalid_exclusions(calls, algorithm, message):
    def peer():
        optimizer = sgd(model := mlp())
        with join(model, optimizer, algorithm) as gossip:
            for step in gossip.steps(3):
                if (ranks := calls(gossip.rank, step)) is not None:
                    gossip.exclude(ranks)
                train(model, optimizer, 1, step)

    with raises(message):
        gossamer.simulate(peer, 3)


def test_elastic_run_cannot_exclude():
    def peer():
        with join(mlp(), membership="elastic") as gossip, raises("elastic", kind=ConfigError):
            gossip.exclude([0])

    gossamer.simulate(peer, 2)


def test_checkpoint_keeps_the_exclusion(tmp_path):
    def peer(steps):
        with join(model := scalar_model(), None, "custom") as gossip:
            gossip.resume(tmp_path / "checkpoints")
            for step in gossip.steps(steps):
                if step == 0:
                    gossip.exclude([0])
                    fill(model, gossip.rank or math.inf)
                gossip.end_step(0.1)
            excluded = gossip.excluded
        return excluded, model.weight.item()

    for steps in 2, 4:
        assert gossamer.simulate(peer, 3, params={"steps": steps}).values == [([0], 1.5)] * 3


def attacked_job(directory, steps, load="resume", algorithm="custom"):
    """Rank 0 is excluded and has a huge weight. Returns the weight and the exclusion after loading."""
    with join(model := scalar_model(), None, algorithm, **{"checkpoint.every": "4 steps"}) as gossip:
        fill(model, 1)
        getattr(gossip, load)(directory)
        loaded = model.weight.item(), gossip.excluded
        gossip.exclude([0])
        for _ in gossip.steps(steps):
            gossip.end_step(0.1)
            fill(model, 1 if gossip.rank else 1000)
    return loaded


@pytest.mark.parametrize(("load", "peers"), [("start_from", 4), ("resume", 3), ("resume", 5)])
def test_average_of_a_checkpoint_leaves_out_the_excluded(load, peers, tmp_path):
    gossamer.simulate(attacked_job, 4, params={"directory": str(tmp_path / "saved"), "steps": 6})
    params = {"directory": str(tmp_path / "saved"), "steps": 8, "load": load}
    assert gossamer.simulate(attacked_job, peers, params=params).values == [(1, [])] * peers


def test_resume_after_a_crash_keeps_the_exclusion(tmp_path):
    params = {"directory": str(tmp_path / "saved"), "steps": 10, "algorithm": "clipped-gossip"}
    faults = {"crashes": [{"peer": 2, "at": "6.5 s"}]}
    with pytest.raises(gossamer.Error):
        gossamer.simulate(attacked_job, 4, params=params, network={"compute": "1 s"}, faults=faults)
    for weight, excluded in gossamer.simulate(attacked_job, 4, params=params).values:
        assert weight < 10 and excluded == [0]


def from_own_weights(rank_of_seed=True, **settings):
    model = mlp(seed=rank() if rank_of_seed else 0)
    with join(model, init_sync=False, topology="ring", **settings) as gossip:
        start = flat(model)
        for _ in gossip.steps(3):
            gossip.end_step(0.0)
        return start, flat(model)


@pytest.mark.parametrize("algorithm", ["d-psgd", "sgp", "custom", "ad-psgd"])
def test_peers_keep_their_initial_weights(algorithm):
    results = gossamer.simulate(from_own_weights, PEERS, algorithm=algorithm)
    starts, ends = (torch.stack(each) for each in zip(*results.values))
    assert_identical(starts, torch.stack([flat(mlp(seed)) for seed in range(PEERS)]))
    if algorithm != "ad-psgd":
        matrix = np.eye(PEERS) if algorithm == "custom" else Topology("ring", PEERS).matrices()[0]
        assert_close(ends, torch.tensor(np.linalg.matrix_power(matrix, 3)).float() @ starts)
    assert results.runs.consensus_distance.item() > 0


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"algorithm": "choco-sgd"},
        {"algorithm": "d-psgd", "exact_steps": 2},
        {"algorithm": "d-psgd", "outer": {"lr": 0.7, "momentum": 0.9}},
    ],
    ids=str,
)
def test_algorithms_that_need_a_common_start_refuse_unequal_weights(settings):
    with raises("common start", kind=ConfigError):
        gossamer.simulate(lambda: from_own_weights(**settings), 3)
    gossamer.simulate(lambda: from_own_weights(False, **settings), 3)


def explode(lr):
    optimizer = sgd(model := scalar_model(1.0), lr)
    with gossamer.join(model, optimizer, "d-psgd") as gossip:
        for _ in gossip.steps(60):
            optimizer.zero_grad()
            (loss := model.weight.square().sum()).backward()
            optimizer.step()
            gossip.log(loss=loss)


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_diverged_run_keeps_its_curve(start):
    with pytest.raises(gossamer.Error, match="diverged") as caught:
        start(explode, 2, params={"lr": 1.5})
    results = caught.value.results
    assert not results.runs.finished.item()
    np.testing.assert_allclose(results.curves.set_index("step").loss.loc[1:10], 4 ** np.arange(10))


def test_sweep_keeps_the_curve_of_a_diverged_run():
    rows = gossamer.sweep(explode, peers=2, grid={"lr": [0.1, 1.5]}, seeds=1, progress=False)
    diverged = rows[rows.lr == 1.5]
    assert diverged.error.str.contains("diverged").any()
    np.testing.assert_allclose(diverged.set_index("step").loss.loc[1:10], 4 ** np.arange(10))


def test_report_leaves_out_the_final_values_of_excluded_peers(tmp_path):
    def peer():
        def evaluate(model):
            return {"score": 900.0 if gossip.rank == 0 else 3.0}

        with gossamer.join(scalar_model(), None, "d-psgd", evaluate=evaluate) as gossip:
            gossip.exclude([0])
            for _ in gossip.steps(4):
                gossip.end_step(0.1)

    gossamer.simulate(peer, 3, out=tmp_path / "run")
    report = re.sub(r"<[^>]*>", " ", (tmp_path / "run/report.html").read_text())
    assert re.findall(r"(\S+) +final score", report) == ["3"]
