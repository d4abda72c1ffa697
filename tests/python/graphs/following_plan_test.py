"""The number of fragments follows the links, the computation, the members and the models' distance."""

import functools
import gzip
import itertools
import re
from dataclasses import dataclass
from pathlib import Path

import numpy
import pandas
import pytest
import torch
import yaml
from torch import nn

import gossamer

# With these sizes, each algorithm needs two fragments on NETWORK.
PARAMETERS = {"auto": 7_000_000, "d-psgd": 900_000, "choco-sgd": 500_000, "ad-psgd": 900_000}
SYNCHRONOUS = ["auto", "d-psgd", "choco-sgd"]
NETWORK = {"nic_bandwidth": "10 Mbit/s", "latency": "10 ms", "compute": "1 s"}
SLOWER_LINKS = {"at": "60 s", "bandwidth_factor": 0.25}


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@dataclass
class Outcome:
    fragments: list[int]  # after each step of the peer that took the most
    seconds: pandas.Series  # by step
    weights: bytes
    plan: str

    def step_time(self, last):
        return (self.seconds[last] - self.seconds[last - 16]) / 16

    def choices(self):
        return [now for before, now in zip([0, *self.fragments], self.fragments) if now != before]


def run(steps, algorithm="auto", *, peers=4, network=None, faults=None, prepare=None, **settings):
    """Minimizes a quadratic with a different optimum on each peer. `steps` may be a list, by rank."""

    def train():
        model = nn.ParameterList([torch.ones(128, 256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        fragments = []
        with gossamer.join(model, optimizer, algorithm, preset="tuned", **settings) as gossip:
            if prepare:
                prepare(gossip)
            target = 2 + 0.01 * torch.arange(128 * 256).view(128, 256).mul(1 + gossip.rank).sin()
            for _ in gossip.steps(steps if isinstance(steps, int) else steps[gossip.rank]):
                optimizer.zero_grad()
                ((model[0] - target).square().sum() / 2).backward()
                optimizer.step()
                fragments.append(int(re.search(r"\nfragments +(\d+)", gossip.plan)[1]))
        assert (model[0] - 2).abs().max() < 0.1
        return fragments, model[0].detach().numpy().tobytes(), gossip.plan

    network = NETWORK | {"emulated_model": {"parameters": PARAMETERS[algorithm]}} | (network or {})
    results = gossamer.simulate(train, peers, network=network, faults=faults, report={"interval_steps": 1})
    fragments, weights, plan = max(filter(None, results.values), key=lambda value: len(value[0]))
    return Outcome(fragments, results.metrics.groupby("step").seconds.max(), weights, plan)


@functools.cache
def changed_and_fresh(algorithm, key, factor):
    """Returns a run during which the network changes, and one that begins with the changed network."""
    changed = run(145, algorithm, network={"changes": [{"at": "40 s", key: factor}]})
    fresh = run(80, algorithm, network={"changes": [{"at": "0 s", key: factor}]})
    return changed, fresh


LASTING_CHANGES = list(itertools.product(SYNCHRONOUS, ["bandwidth_factor", "compute_factor"], [0.25, 4]))


@pytest.mark.long_except("auto-bandwidth_factor-0.25")
@pytest.mark.parametrize(("algorithm", "key", "factor"), LASTING_CHANGES)
def test_lasting_change_ends_as_fast_as_a_fresh_plan(algorithm, key, factor):
    changed, fresh = changed_and_fresh(algorithm, key, factor)
    first_step = (changed.seconds < 40).sum()
    assert changed.step_time(first_step + 100) <= 1.15 * fresh.step_time(79)
    assert changed.choices() == sorted(changed.choices(), reverse=factor > 1)
    assert changed.fragments[0] != changed.fragments[-1]


@pytest.mark.long_except("auto-bandwidth_factor-0.25")
@pytest.mark.parametrize(("algorithm", "key", "factor"), LASTING_CHANGES)
def test_lasting_change_ends_with_the_first_choice_of_a_fresh_plan(algorithm, key, factor):
    changed, fresh = changed_and_fresh(algorithm, key, factor)
    assert fresh.choices() == changed.fragments[-1:]


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", SYNCHRONOUS)
def test_stragglers_and_noise_on_a_sufficient_link_change_nothing(algorithm):
    network = {
        "nic_bandwidth": "40 Mbit/s",
        "compute": {"uniform": ["0.7 s", "1.5 s"]},
        "stragglers": [{"peer": 1, "factor": 1.2}],
    }
    settings = {"network": network, "exact_steps": 3}
    by_hand = run(100, algorithm, synchronization={"fragments": 1}, **settings)
    assert run(100, algorithm, **settings).weights == by_hand.weights


@pytest.mark.long_except("bandwidth_factor-0.25")
@pytest.mark.parametrize("factor", [0.25, 4])
@pytest.mark.parametrize("key", ["bandwidth_factor", "compute_factor"])
def test_asynchronous_peers_follow_a_lasting_change(key, factor):
    changed = run(260, "ad-psgd", network={"changes": [{"at": "40 s", key: factor}]})
    fresh = run(80, "ad-psgd", network={"changes": [{"at": "0 s", key: factor}]})
    first_step = (changed.seconds < 40).sum()
    assert changed.step_time(first_step + 100) <= 1.15 * fresh.step_time(79)
    assert changed.choices() == sorted(changed.choices(), reverse=factor > 1)
    assert changed.fragments[0] != changed.fragments[-1] == fresh.fragments[-1]


def test_asynchronous_peers_resume_with_their_last_fragments():
    def resume(gossip):
        gossip.resume("saved")

    first = run(220, "ad-psgd", network={"changes": [SLOWER_LINKS]}, prepare=resume)
    second = run(240, "ad-psgd", network={"nic_bandwidth": "2.5 Mbit/s"}, prepare=resume)
    assert first.fragments[0] < first.fragments[-1] == second.fragments[0]


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", SYNCHRONOUS)
def test_logged_settings_replay_the_changes_on_any_network(algorithm):
    def resume(gossip):
        gossip.resume("replay/100", read_only=True)

    steps = 170  # the fragments fall two whole blocks of 16 steps after the links have recovered
    changes = [{"at": "10 s", "bandwidth_factor": 0.25}, {"at": "150 s", "bandwidth_factor": 4}]
    planned = run(steps, algorithm, network={"changes": changes})
    assert planned.choices()[0] < max(planned.choices()) > planned.choices()[-1]

    settings = yaml.safe_load(planned.plan.partition("add ")[2])
    settings |= {"network": {"nic_bandwidth": "100 Gbit/s"}, "checkpoint": {"every": "100 steps", "keep": 9}}
    replay = run(steps, algorithm, prepare=lambda gossip: gossip.resume("replay"), **settings)
    assert replay.fragments == planned.fragments
    assert replay.weights == planned.weights
    assert run(steps, algorithm, prepare=resume, **settings).weights == planned.weights


@pytest.mark.long_except("450000-ring")
@pytest.mark.parametrize("topology", ["ring", "matchings"])
@pytest.mark.parametrize("parameters", [450_000, 2_500_000, 20_000_000])
def test_room_for_more_fragments_costs_no_round_trips(parameters, topology):
    network = {
        "emulated_model": {"parameters": parameters},
        "nic_bandwidth": f"{20 * parameters / 450_000} Mbit/s",
        "compute": "50 ms",
    }
    planned = run(80, topology=topology, network=network)
    (fragments,) = planned.choices()
    by_hand = run(
        80, topology=topology, network=network, exact_steps=0, synchronization={"fragments": fragments}
    )
    assert planned.step_time(79) < 1.05 * by_hand.step_time(79)
    # If the budget of the buffers allows for all chunks, the ramp is as fast too.
    if parameters < 10_000_000:
        assert planned.seconds[79] - planned.seconds[2] < 1.1 * (by_hand.seconds[79] - by_hand.seconds[2])


def test_simulation_logs_each_change_on_request(monkeypatch, capfd):
    monkeypatch.setenv("GOSSAMER_LOG", "info")
    assert run(110, network={"changes": [SLOWER_LINKS]}).choices() == [2, 8]
    assert "".join(capfd.readouterr()).count("the number of fragments is now 8") == 4


@pytest.mark.long_except("4-10")
@pytest.mark.parametrize(("peers", "latency"), [(3, 10), (4, 10), (4, 25), (6, 10)])
def test_fragments_return_to_one_after_a_slowdown(peers, latency):
    network = {
        "latency": f"{latency} ms",
        "emulated_model": {"parameters": 2_800_000 if peers == 4 else 1_400_000},
        "changes": [{"at": "60 s", "bandwidth_factor": 0.125}, {"at": "250 s"}],
    }
    choices = run(330, peers=peers, network=network).choices()
    assert choices[0] == choices[-1] == 1 < max(choices)


def absent_ranks():
    for peers in 3, 4, 5:
        for count in range(1, peers - 1):
            for absent in itertools.combinations(range(1, peers), count):
                yield pytest.param(peers, absent, id=f"{peers}-{''.join(map(str, absent))}")


@pytest.mark.long_except("3-1", "4-12")
@pytest.mark.parametrize(("peers", "absent"), list(absent_ranks()))
def test_only_slow_member_is_found_whichever_ranks_are_absent(peers, absent):
    slow = max(set(range(peers)) - set(absent))
    others = [peer for peer in range(peers) if peer != slow]
    racks = [{"peers": others, "uplink": "100 Gbit/s"}, {"peers": [slow], "uplink": "10 Mbit/s"}]
    outcome = run(
        80,
        peers=peers,
        network={"nic_bandwidth": "100 Gbit/s", "racks": racks},
        faults={"late_starts": [{"peer": peer, "at": "100000 s"} for peer in absent]},
        membership={"mode": "elastic", "min_peers": 2, "last_call": "2 s"},
    )
    assert re.search(r"\nexact_steps +0 ", outcome.plan)


def test_explicit_fragments_stay():
    outcome = run(100, network={"changes": [SLOWER_LINKS]}, synchronization={"fragments": 2})
    assert outcome.choices() == [2]
    assert outcome.step_time(99) > 2.5


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", SYNCHRONOUS)
def test_checkpoint_keeps_the_changes(algorithm):
    def resume(gossip):
        gossip.resume("first/110", read_only=True)

    # It begins with whole exchanges, and so without an outer momentum.
    network = {"changes": [{"at": "0 s", "bandwidth_factor": 2}, {"at": "40 s", "bandwidth_factor": 0.5}]}
    checkpoint = {"every": "110 steps", "keep": 9}
    whole = run(140, algorithm, network=network, prepare=lambda g: g.resume("first"), checkpoint=checkpoint)
    assert whole.fragments[0] == 1 < whole.fragments[109]
    assert run(140, algorithm, network={"nic_bandwidth": "5 Mbit/s"}, prepare=resume).weights == whole.weights
    assert run(120, algorithm, peers=3, prepare=resume).choices() == whole.fragments[-1:]
    assert run(120, algorithm, prepare=resume, synchronization={"fragments": 2}).choices() == [2]


@pytest.mark.long
def test_finished_peer_serves_the_changed_rounds():
    network = {"changes": [SLOWER_LINKS]}
    change = run(110, network=network).fragments.index(8)
    assert run([change - 5, 110, change - 3, 110], network=network).choices() == [2, 8]


@pytest.mark.long_except("auto-0-5")
@pytest.mark.parametrize("steps_before", [7, 5, 0])
@pytest.mark.parametrize("peer", [0, 2])
@pytest.mark.parametrize("algorithm", SYNCHRONOUS)
def test_member_may_fail_and_return_during_a_change(algorithm, peer, steps_before):
    settings = {"network": {"changes": [SLOWER_LINKS]}, "membership": "elastic"}
    calm = run(110, algorithm, **settings)
    change = calm.fragments.index(calm.choices()[1]) + 1
    crash = {"peer": peer, "at": f"{calm.seconds[change - steps_before]} s", "restart_after": "2 s"}
    outcome = run(320, algorithm, faults={"crashes": [crash]}, **settings)
    assert outcome.fragments[change + 64] == outcome.fragments[-1] == calm.fragments[-1]


def test_peer_whose_download_outlasts_the_job_leaves_without_an_error():
    crash = {"peer": 0, "at": "90 s", "restart_after": "2 s"}
    outcome = run(130, network={"changes": [SLOWER_LINKS]}, faults={"crashes": [crash]}, membership="elastic")
    assert len(outcome.fragments) == 130


def test_late_site_gets_fragments():
    size = 260_000

    def train():
        model = numpy.ones(size, "float32")
        session = gossamer.Session(model, membership={"mode": "elastic", "min_peers": 2})
        for _ in session.steps(240):
            model += 1e-4 * session.rank
            session.exchange(model, 0.01)
        session.finish(model)

    # The model is as large for the last uplink as GPT-2 is for 40 Mbit/s.
    racks = [{"peers": "0-1", "uplink": "10 Gbit/s"}, {"peers": [2], "uplink": f"{40 * size / 124e6} Mbit/s"}]
    network = {"latency": "20 ms", "compute": "1 s", "racks": racks}
    faults = {"late_starts": [{"peer": 2, "at": "60 s"}]}
    results = gossamer.simulate(train, 3, network=network, faults=faults, report={"interval_steps": 10})
    seconds = results.metrics.query("peer == 2").set_index("step").seconds
    assert seconds[230] - seconds[210] < 1.1 * 20


@pytest.mark.long
def test_distance_keeps_sixteen_peers_from_diverging():
    def read(name, offset):
        path = Path(__file__).parents[3] / "examples" / "data" / f"digits-{name}.gz"
        return torch.tensor(numpy.frombuffer(gzip.decompress(path.read_bytes()), numpy.uint8, offset=offset))

    images, labels = read("images.idx3", 16).view(-1, 64).float(), read("labels.idx1", 8).long()
    images = (images - images.mean()) / images.std()

    def train():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU(), nn.Linear(96, 10))
        optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.9)
        with gossamer.join(model, optimizer) as gossip:
            torch.manual_seed(1 + gossip.rank)
            for step in gossip.steps(150):
                optimizer.param_groups[0]["lr"] = 0.2 * min(1, (step + 1) / 40, (150 - step) / 40)
                chosen = torch.randint(len(labels), (4,))
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(images[chosen]), labels[chosen]).backward()
                optimizer.step()
        return (model(images).argmax(1) == labels).float().mean().item(), gossip.plan

    network = {"nic_bandwidth": "40 Mbit/s", "latency": "20 ms", "compute": "200 ms"}
    network["emulated_model"] = {"parameters": 25_000_000}
    accuracy, plan = gossamer.simulate(train, 16, network=network).values[0]
    assert "fragments: [[0, 16], " in plan
    assert accuracy > 0.9
