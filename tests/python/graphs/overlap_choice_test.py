"""The plan's choice between blocking and delayed hops, in whole runs."""

import re

import pytest
import torch
import yaml
from helpers.training import adamw, assert_identical, flat, long, loss_of, mlp

import gossamer

FAST = {"latency": "1 ms", "compute": "1 s"}
DISTANT = {"latency": "200 ms", "compute": "1 s"}
VARYING = {"compute": {"lognormal": "1 s", "sigma": 0.3}}
STRAGGLER = FAST | {"stragglers": [{"peer": 1, "factor": 2}]}
WARM_UP = 14


def train(steps=20, directory=None, **settings):
    """Returns the peer's own weights, and the plan. The model is too small for any other choice."""
    model = mlp()
    optimizer = adamw(model)
    with gossamer.join(model, optimizer, out=None, **{"exact_steps": WARM_UP} | settings) as gossip:
        if directory:
            gossip.resume(directory)
        for step in gossip.steps(steps):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            gossip.clip_grad_norm_(1.0)
            optimizer.step()
        if directory:
            gossip.save(directory)
        return flat(model), gossip.plan


def simulate(network, peers=6, **arguments):
    values = gossamer.simulate(lambda: train(**arguments), peers, network=network).values
    assert len({plan for _, plan in values}) == 1
    return [weights for weights, _ in values], values[0][1]


def overlap_of(plan):
    return re.search(r"^overlap +(\w+) +(.*)", plan, re.M).groups()


def printed_settings(plan):
    return yaml.safe_load(re.search("to repeat these choices, add (.*)", plan)[1])


@pytest.mark.parametrize(
    ("network", "settings", "overlap", "reason"),
    [
        (None, {}, "none", "one host"),
        (None, {"exact_steps": 0}, "none", "one host"),
        (FAST, {}, "none", "a blocking step takes 1 s"),
        (FAST, {"exact_steps": 0}, "delayed", "too few steps"),
        (FAST, {"exact_steps": 2}, "delayed", "too few steps"),
        (DISTANT, {}, "delayed", "a blocking step takes 1.6 s"),
        (VARYING, {}, "delayed", r"waits 0\.[2-5]\d* s for slower peers"),
        (STRAGGLER, {}, "none", "a blocking step takes 2 s$"),
        (FAST, {"algorithm": "d-psgd", "preset": "tuned"}, "none", "a blocking step takes 1 s"),
    ],
    ids=[
        "host",
        "host-without-warm-up",
        "fast",
        "without-warm-up",
        "short-warm-up",
        "distant",
        "varying",
        "straggler",
        "d-psgd",
    ],
)
def test_choice_and_its_printed_settings(network, settings, overlap, reason):
    weights, plan = simulate(network, **settings)
    assert overlap_of(plan)[0] == overlap and re.search(reason, overlap_of(plan)[1])
    other_network = DISTANT if overlap == "none" else None
    assert_identical(simulate(other_network, **settings | printed_settings(plan))[0], weights)


@pytest.mark.parametrize("stop", [5, WARM_UP + 3])
@pytest.mark.parametrize("network", [None, FAST, DISTANT], ids=["host", "fast", "distant"])
def test_resumed_job_is_bitwise_the_same(network, stop, tmp_path):
    simulate(network, steps=stop, directory=tmp_path)
    assert_identical(simulate(network, steps=24, directory=tmp_path)[0], simulate(network, steps=24)[0])


@pytest.mark.parametrize("stop", [8, 22])
def test_stop_within_the_warm_up_does_not_hide_the_spread(stop, tmp_path):
    for steps in stop, 27:
        _, plan = simulate(VARYING, steps=steps, directory=tmp_path, exact_steps=25)
        assert overlap_of(plan)[0] == ("auto" if steps == stop else "delayed")


@pytest.mark.parametrize(("network", "overlap"), [(None, "none"), (DISTANT, "delayed")])
def test_naming_the_saved_choice_continues_bitwise(network, overlap, tmp_path):
    simulate(network, directory=tmp_path)
    assert_identical(
        simulate(network, steps=24, directory=tmp_path, overlap=overlap)[0], simulate(network, steps=24)[0]
    )


def test_job_keeps_saved_hops_that_its_settings_no_longer_name(tmp_path):
    named = {"overlap": "none", "mixing": {"hops": 3}}
    simulate(None, directory=tmp_path, **named)
    assert_identical(
        simulate(None, steps=24, directory=tmp_path, overlap="none")[0], simulate(None, steps=24, **named)[0]
    )


@pytest.mark.filterwarnings("ignore:with balance, each peer reads")
def test_new_shares_are_no_sign_of_random_step_times():
    def run():
        model = mlp()
        optimizer = adamw(model)
        with gossamer.join(
            model, optimizer, out=None, balance="auto", gradient_accumulation_steps=4
        ) as gossip:
            for step in gossip.steps(27):
                optimizer.zero_grad()
                for _ in range(gossip.micro_batches):
                    loss_of(model, step).backward()
                optimizer.step()
            return gossip.micro_batches, gossip.plan

    count, plan = gossamer.simulate(run, 4, network=STRAGGLER).values[1]
    assert count == 2 and overlap_of(plan)[0] == "none" and "for slower peers" not in plan


def test_graph_set_during_the_warm_up_takes_delayed_hops():
    def run():
        model = mlp()
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, out=None, exact_steps=WARM_UP) as gossip:
            for step in gossip.steps(WARM_UP + 2):
                if step == 2:
                    gossip.set_topology("ring")
                loss_of(model, step).backward()
                optimizer.step()
            return gossip.plan

    overlap, reason = overlap_of(gossamer.simulate(run, 4, network=FAST).values[0])
    assert overlap == "delayed" and "changed the graph" in reason


@pytest.mark.parametrize(("first", "second"), [(None, DISTANT), (DISTANT, None)], ids=["blocking", "delayed"])
def test_job_keeps_its_hops_on_another_network(first, second, tmp_path):
    simulate(first, directory=tmp_path)
    weights, plan = simulate(second, steps=24, directory=tmp_path)
    assert overlap_of(plan)[1] == "kept from the checkpoint"
    assert_identical(weights, simulate(first, steps=24)[0])


@pytest.mark.parametrize(("network", "overlap"), [(None, "delayed"), (DISTANT, "none")])
def test_setting_overrides_the_saved_choice(network, overlap, tmp_path):
    simulate(network, directory=tmp_path)
    weights = torch.stack(simulate(network, steps=30, directory=tmp_path, overlap=overlap)[0])
    _, plan = simulate(network, steps=32, directory=tmp_path)
    assert overlap_of(plan)[0] == overlap
    expected = torch.stack(simulate(None, steps=30)[0]).mean(0)
    assert (weights.mean(0) - expected).norm() < 0.2 * (expected - flat(mlp())).norm()


@pytest.mark.parametrize("peers", [3, *long(5, 24)])
def test_blocking_step_reaches_every_peer(peers):
    settings = {"preset": "tuned", "compression": "none", "exact_steps": 0, "out": None}

    def run():
        model = torch.nn.ParameterList([torch.zeros(peers, 64)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with gossamer.join(model, optimizer, "one-bit-gossip", **settings) as gossip:
            model[0].grad = -torch.eye(peers)[gossip.rank, :, None].repeat(1, 64)
            optimizer.step()
            return model[0].detach()[:, 0].clone()

    shares = torch.stack(gossamer.simulate(run, peers).values)
    assert shares.min() > 0 and (shares - 1 / peers).square().sum() <= 0.126


def random_walk(**settings):
    """Returns the weights after each step, and the plan."""
    model = torch.nn.ParameterList([torch.zeros(2048)])
    optimizer, weights = torch.optim.SGD(model.parameters(), lr=1), {}
    with gossamer.join(model, optimizer, exact_steps=3, out=None, **settings) as gossip:
        for step in gossip.steps(150):
            generator = torch.Generator().manual_seed(6 * step + gossip.rank)
            model[0].grad = torch.randn(2048, generator=generator)
            optimizer.step()
            weights[step] = model[0].detach().clone()
        return weights, gossip.plan


def variance(results, step, peers):
    models = torch.stack([weights[step] for weights, _ in results if step in weights])
    assert len(models) == peers
    return models.var(0).mean().item()


@pytest.mark.parametrize("network", [None, FAST], ids=["host", "fast"])
def test_elastic_run_blocks_without_a_peer_and_after_its_return(network):
    seconds = 1 if network else 0.01
    faults = {"crashes": [{"peer": 2, "at": f"{20 * seconds} s", "restart_after": f"{50 * seconds} s"}]}
    results = gossamer.simulate(
        lambda: random_walk(membership="elastic"), 6, network=network, faults=faults
    ).values
    assert [overlap_of(plan)[0] for _, plan in results] == ["none"] * 6
    # The five keep the three hops of six peers, whereas a job of five would take four.
    delayed = gossamer.simulate(lambda: random_walk(overlap="delayed"), 5).values
    assert variance(results, 60, 5) < 0.5 * variance(delayed, 60, 5)
    assert variance(results, 149, 6) < 1.1 * variance(gossamer.simulate(random_walk, 6).values, 149, 6)
