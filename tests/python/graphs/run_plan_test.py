"""The plan that the default makes on a slow link, compared with runs that have explicit settings."""

import re

import pytest
import torch
import yaml
from torch import nn

import gossamer

STEPS = 56
# A round of two hops sends about 4 MB, which takes 3.2 s.
SLOW = {
    "nic_bandwidth": "10 Mbit/s",
    "latency": "10 ms",
    "compute": "1 s",
    "emulated_model": {"parameters": 15_000_000},
}
FAST = SLOW | {"nic_bandwidth": "10 Gbit/s"}
# Peer 1, which is the middle of the default graph of three peers, has a slow uplink.
SLOW_HUB = FAST | {
    "routed": False,
    "links": [{"from": 1, "to": other, "bandwidth": "10 Mbit/s"} for other in (0, 2)],
}
UNPLANNED = {
    "exact_steps": 25,
    "synchronization": {"fragments": 1},
    "topology": "matchings",
    "preset": "tuned",
}


def run(network, peers=3, *, steps=STEPS, prepare=lambda gossip: None, faults=None, **settings):
    """Returns each peer's weights, its steps of the exact start, and the bytes of its last eight steps."""

    def train():
        model = nn.ParameterList([torch.ones(128, 256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        exact_steps, sent = 0, []
        with gossamer.join(model, optimizer, out=None, **settings) as gossip:
            prepare(gossip)
            for step in gossip.steps(steps):
                exact_steps += gossip.in_exact_start
                target = torch.arange(128 * 256).view(128, 256).mul(1 + gossip.rank).add(step).sin()
                optimizer.zero_grad()
                (model[0] - target).square().sum().backward()
                optimizer.step()
                sent.append(gossip.stats()["bytes_sent"])
        weights = hash(model[0].detach().numpy().tobytes())
        return {"weights": weights, "exact_steps": exact_steps, "bytes": sent[-1] - sent[-9]}

    values = gossamer.simulate(train, peers, network=network, faults=faults).values
    return {key: [value[key] for value in values] for key in values[0]}


def logged_plan(capfd):
    [line] = re.findall("plan: .*", capfd.readouterr().err)
    return line


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("network, peers, fragments", [(SLOW, 4, 4), (SLOW_HUB, 3, 2)])
def test_logged_settings_reproduce_the_run(network, peers, fragments, capfd):
    planned = run(network, peers)
    line = logged_plan(capfd)
    assert planned["exact_steps"] == [3] * peers
    assert planned["bytes"][1] < 1.2 * min(planned["bytes"])
    assert f"a step should take 1 s, with 1 s of computation; {fragments} fragments trade" in line
    settings = yaml.safe_load(line.partition("add ")[2])
    assert run(FAST, peers, **settings)["weights"] == planned["weights"]


def test_explicit_settings_win_and_a_fast_link_changes_nothing(capfd):
    assert run(SLOW_HUB, steps=30, **UNPLANNED)["weights"] == run(FAST, steps=30)["weights"]
    assert "the link still limits the job, so set synchronization.fragments to 4" in logged_plan(capfd)


@pytest.mark.parametrize("first, second, step", [(SLOW_HUB, FAST, 30), (FAST, SLOW_HUB, 30), (SLOW, SLOW, 2)])
def test_checkpoint_keeps_the_plan(first, second, step):
    whole = run(
        first,
        steps=40,
        prepare=lambda gossip: gossip.resume("first"),
        checkpoint={"every": f"{step} steps", "keep": 100},
    )
    source = f"first/{step}"
    resumed = run(second, steps=40, prepare=lambda gossip: gossip.resume(source, read_only=True))
    assert resumed["weights"] == whole["weights"]


def test_checkpoint_keeps_its_order_if_the_config_names_the_default_graph():
    def resume(gossip):
        gossip.resume("first/6", read_only=True)

    checkpoint = {"every": "6 steps", "keep": 100}
    whole = run(SLOW_HUB, steps=16, prepare=lambda gossip: gossip.resume("first"), checkpoint=checkpoint)
    resumed = run(FAST, steps=16, prepare=resume, topology="matchings", preset="tuned")
    assert resumed["weights"] == whole["weights"]


def test_default_values_override_the_plan_of_a_checkpoint():
    def resume(gossip):
        gossip.resume("first/10", read_only=True)

    run(SLOW, steps=11, prepare=lambda gossip: gossip.resume("first"), checkpoint={"every": "10 steps"})
    assert run(FAST, steps=20, prepare=resume, synchronization={"fragments": 1})["exact_steps"] == [0] * 3
    assert run(FAST, steps=20, prepare=resume, exact_steps=25)["exact_steps"] == [10] * 3


@pytest.mark.parametrize("crash_at", ["1 s", "60 s", "140 s"], ids=["probes", "exact start", "gossip"])
def test_returning_peer_gets_the_plan(crash_at):
    faults = {"crashes": [{"peer": 2, "at": crash_at, "restart_after": "2 s"}]}
    result = run(SLOW, 4, steps=200, faults=faults, membership={"mode": "elastic"})
    assert result["exact_steps"][0] == 3
    assert len(set(result["weights"])) == 1
    assert result["bytes"] == pytest.approx([result["bytes"][0]] * 4, rel=0.2)
