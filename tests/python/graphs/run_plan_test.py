"""The plan that a run makes on a slow link, compared with runs that have explicit settings."""

import contextlib
import math
import os
import re
import socket
import stat
import struct
import time

import numpy
import pytest
import torch
import yaml
from launching import launch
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
# Constant gradients look like skewed shards, whose repair has a traffic budget of its own.
UNSHARED = {"optimizer_state_every": 10**6}
UNPLANNED = {
    "exact_steps": 25,
    "synchronization": {"fragments": 1},
    "topology": "matchings",
}
TUNED = ["auto", "d-psgd", "ad-psgd", "choco-sgd"]


def run(network, peers=3, *, steps=STEPS, prepare=lambda gossip: None, faults=None, **settings):
    """Returns each peer's weights, its steps of the exact start, and the bytes of its last eight steps."""

    def train():
        model = nn.ParameterList([torch.ones(128, 256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        exact_steps, sent = 0, []
        with gossamer.join(model, optimizer, out=None, **settings) as gossip:
            prepare(gossip)
            for step in gossip.steps(steps):
                target = torch.arange(128 * 256).view(128, 256).mul(1 + gossip.rank).add(step).sin()
                optimizer.zero_grad()
                (model[0] - target).square().sum().backward()
                exact_steps += gossip.in_exact_start
                optimizer.step()
                sent.append(gossip.stats()["bytes_sent"])
        weights = hash(model[0].detach().numpy().tobytes())
        return {"weights": weights, "exact_steps": exact_steps, "bytes": sent[-1] - sent[-9]}

    values = gossamer.simulate(train, peers, network=network, faults=faults).values
    return {key: [value[key] for value in values] for key in values[0]}


def logged_plan(capfd):
    return "\n".join(re.findall("plan: (.*)", capfd.readouterr().err))


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("network, peers, fragments", [(SLOW, 4, 4), (SLOW_HUB, 3, 2)])
def test_logged_settings_reproduce_the_run(network, peers, fragments, capfd):
    planned = run(network, peers)
    table = logged_plan(capfd)
    assert re.search(r"from peer \d \(.+?\) to peer \d \(.+?\)", table), table
    assert planned["exact_steps"] == [0] * peers
    assert planned["bytes"][1] < 1.2 * min(planned["bytes"])
    assert re.search("expected step +1 s +with 1 s of computation", table), table
    assert re.search(f"fragments +{fragments} ", table), table
    assert f"full effect after {16 * (fragments.bit_length() - 1)} gossip steps" in table
    settings = yaml.safe_load(table.partition("add ")[2])
    assert run(FAST, peers, **settings)["weights"] == planned["weights"]


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_evaluation_before_the_first_step_is_not_its_computation(membership, capfd):
    def plan_after_evaluation(seconds):
        def evaluate(gossip):
            with gossip.averaged_model():
                for _ in range(100_000 * seconds):  # polling the clock takes virtual time
                    gossip.time()

        with pytest.warns(UserWarning, match="the simulated times are approximate"):
            run(SLOW, steps=9, prepare=evaluate, membership={"mode": membership})
        return re.search(r"with (\S+) s of computation", logged_plan(capfd))[1]

    assert plan_after_evaluation(seconds=2) == plan_after_evaluation(seconds=0)


def timed_run(rate, parameters, peers=4, steps=64, stragglers=(), **settings):
    """Returns the seconds of a job that computes for 1 s per step, those of a late step, and its plan."""

    def train():
        model = numpy.zeros(2**16, "float32")
        with gossamer.Session(model, **settings) as session:
            noise = numpy.random.default_rng(session.rank).normal(0, 1e-2, model.size).astype("float32")
            for _ in session.steps(steps):
                gradient = model - 1 + noise
                session.gradient(gradient, 0.1)
                model -= 0.1 * gradient
                session.exchange(model, 0.1)
            session.finish(model)
        assert model.mean() == pytest.approx(1, abs=0.02)
        return session.plan

    network = SLOW | {"nic_bandwidth": rate, "emulated_model": {"parameters": parameters}}
    network["stragglers"] = list(stragglers)
    results = gossamer.simulate(train, peers, network=network, report={"interval_steps": 1})
    plan = results.values[0]
    if settings.get("algorithm") != "ad-psgd":  # whose peers choose their own fragments
        assert results.values == [plan] * peers
    seconds = results.metrics.groupby("step").seconds.max()
    return seconds[steps - 1], (seconds[steps - 1] - seconds[steps - 9]) / 8, plan


def test_ring_from_a_file_hides_its_exchange(tmp_path):
    (tmp_path / "ring.yaml").write_text("{peers: 4, edges: [[0, 1], [1, 2], [2, 3], [3, 0]]}")
    _, step, plan = timed_run("40 Mbit/s", 124_000_000, topology="ring.yaml")
    assert step <= 1.1, plan


def test_hub_with_five_neighbours_keeps_the_default_and_its_plan():
    _, step, plan = timed_run("40 Mbit/s", 50_000_000, peers=6, topology="star")
    assert re.match("algorithm +one-bit-gossip", plan)
    assert step <= 1.1, plan


def test_gigabit_is_slow_only_for_a_large_model():
    total, step, _ = timed_run("940 Mbit/s", 10**9)
    assert total <= timed_run("400 Mbit/s", 10**9)[0] and step <= 1.1
    assert re.search(
        "exact_steps +25 .*\noverlap +none .*\n.*\nfragments +1 ", timed_run("940 Mbit/s", 10**7)[2]
    )


def test_ad_psgd_beats_the_default_with_stragglers_on_a_slow_link():
    stragglers = [{"peer": 1, "factor": 2}, {"peer": 2, "factor": 4}]
    job = "40 Mbit/s", 82_000_000, 3, 200, stragglers
    assert timed_run(*job, algorithm="ad-psgd", preset="tuned")[0] < timed_run(*job)[0]


@pytest.mark.long
@pytest.mark.parametrize("topology", [None, "ring"])
@pytest.mark.parametrize("algorithm", TUNED)
def test_faster_link_never_makes_a_job_much_slower(algorithm, topology):
    shortest = math.inf
    for megabits in 10, 100, 300, 1000, 2100, 2900, 3100, 100_000:
        settings = {"algorithm": algorithm, "preset": "tuned", "topology": topology}
        total, step, plan = timed_run(f"{megabits} Mbit/s", 124_000_000, steps=100, **settings)
        total += 900 * max(step, 1)  # a few asynchronous steps may seem shorter than their computation
        assert total <= 1.1 * shortest, plan
        shortest = min(shortest, total)


@pytest.mark.parametrize("algorithm, fragments", [("d-psgd", 16), ("choco-sgd", 8)])
def test_tuned_presets_get_a_plan(algorithm, fragments):
    tuned = {"algorithm": algorithm, "preset": "tuned", "steps": 24}
    planned = run(SLOW, exact_steps="auto", synchronization={"fragments": "auto"}, **tuned)
    by_hand = run(FAST, exact_steps=0, synchronization={"fragments": fragments}, **tuned)
    assert planned["weights"] == by_hand["weights"]


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_explicit_fragments_need_no_exact_step(membership):
    """The step that ends the exact start clips and scales its update as any other gossip step does."""

    def train(**settings):
        torch.manual_seed(0)
        model = nn.Linear(128, 256)
        optimizer = torch.optim.AdamW(model.parameters())
        norms = []
        with gossamer.join(model, optimizer, membership=membership, **settings) as gossip:
            torch.manual_seed(gossip.rank)
            for _ in gossip.steps(10):
                optimizer.zero_grad()
                model(torch.randn(4, 128)).square().mean().backward()
                norms.append(gossip.clip_grad_norm_(0.1))
                optimizer.step()
        return norms, model.weight.detach()

    planned, by_hand = (
        gossamer.simulate(train, 3, params=params, network=SLOW, synchronization={"fragments": 4}).values
        for params in ({}, {"exact_steps": 0})
    )
    torch.testing.assert_close(planned, by_hand, rtol=0, atol=0)


@pytest.mark.sampled
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize("step", [0, 1, 2])
@pytest.mark.parametrize("action", ["skips", "finishes"])
@pytest.mark.parametrize("algorithm", TUNED)
def test_peer_may_drop_out_of_a_timed_step(algorithm, action, step, membership):
    def train():
        model = numpy.zeros(2**15, "float32")
        with gossamer.Session(model, algorithm, preset="tuned", membership=membership) as session:
            for index in session.steps(step if (session.rank, action) == (1, "finishes") else 8):
                if (session.rank, index) != (1, step):
                    session.gradient(gradient := model - 1, 0.1)
                    model -= 0.1 * gradient
                session.exchange(model, 0.1)
            session.finish(model)
        return model.mean(), session.plan

    [(mean, plan)] = set(gossamer.simulate(train, 3, network=SLOW_HUB).values)
    assert 0.3 < mean < 0.7
    assert re.search("exact_steps +[012] ", plan), plan


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_order_of_the_peers_follows_the_timed_computation(membership):
    settings = {"steps": 36, "membership": membership}
    assert run(SLOW_HUB | {"compute": "100 s"}, **settings)["weights"] == run(FAST, **settings)["weights"]
    short_steps = SLOW_HUB | {"compute": "30 ms", "emulated_model": {"parameters": 500_000}}
    sent = run(short_steps, **settings)["bytes"]
    assert sent[1] < 0.75 * max(sent)


@pytest.mark.long_except("ad-psgd-400 s")
@pytest.mark.parametrize("crash_at", ["30 s", "400 s"])
@pytest.mark.parametrize("algorithm", TUNED[1:])
def test_tuned_preset_keeps_its_plan_through_a_return_and_a_resume(algorithm, crash_at):
    def train(steps):
        model = numpy.zeros(2**15, "float32")
        with gossamer.Session(model, algorithm, preset="tuned", membership="elastic") as session:
            session.resume("saved")
            for _ in session.steps(steps):
                session.gradient(gradient := model - 1, 0.1)
                model -= 0.1 * gradient
                session.exchange(model, 0.1)
            session.finish(model)
        numpy.testing.assert_allclose(model, 1, atol=0.02)
        # On the fast network, the fragments may already have begun to fall from their first number.
        return re.search(r"add {exact_steps: (\d+),.*fragments: (?:\[\[0, )?(\d+)", session.plan).groups()

    faults = {"crashes": [{"peer": 2, "at": crash_at, "restart_after": "2 s"}]}
    first = gossamer.simulate(lambda: train(500), 3, network=SLOW, faults=faults).values
    [choices] = {*first, *gossamer.simulate(lambda: train(520), 3, network=FAST).values}
    assert choices == ("0", "16" if algorithm == "d-psgd" else "8")


@pytest.mark.parametrize("sizes", [[16], [16, 10_000]])
@pytest.mark.parametrize("network, dtype", [(SLOW, "bf16"), (FAST, "fp32")], ids=["bf16", "fp32"])
def test_exact_start_does_not_round_buffers(network, dtype, sizes):
    expected = [torch.randn(size) for size in sizes] + [torch.arange(-999, 999, 37), torch.randn(9) > 0]

    def train():
        model = nn.Linear(128, 256)
        for index, buffer in enumerate(expected):
            model.register_buffer(f"buffer{index}", buffer.clone(), persistent=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, out=None, exact_steps=4, exact_dtype=dtype) as gossip:
            if gossip.rank > 0:
                for buffer in model.buffers():
                    buffer.zero_()
            for _ in gossip.steps(4):
                optimizer.zero_grad()
                model(torch.ones(128) + gossip.rank).sum().backward()
                optimizer.step()
            return all(map(torch.equal, model.buffers(), expected))

    assert all(gossamer.simulate(train, 3, network=network).values)


def test_explicit_settings_win_and_a_fast_link_changes_nothing(capfd):
    assert (
        run(SLOW_HUB, steps=30, **UNPLANNED)["weights"] == run(FAST, steps=30, overlap="delayed")["weights"]
    )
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


@pytest.mark.parametrize("slow_before, slow_now", [(0, 1), (1, 2)])
def test_job_that_continues_from_the_average_orders_its_peers_anew(slow_before, slow_now):
    def network(slow):
        links = [{"from": slow, "to": other, "bandwidth": "10 Mbit/s"} for other in range(3) if other != slow]
        return SLOW_HUB | {"links": links}

    def resume(gossip):
        gossip.resume("first", read_only=True)

    run(network(slow_before), steps=10, prepare=lambda gossip: gossip.resume("first"))
    sent = run(network(slow_now), steps=22, prepare=resume, synchronization={"fragments": 4})["bytes"]
    assert sent[slow_now] < 1.2 * min(sent)


def test_default_values_override_the_plan_of_a_checkpoint():
    def resume(gossip):
        gossip.resume("first/10", read_only=True)

    run(SLOW, steps=11, prepare=lambda gossip: gossip.resume("first"), checkpoint={"every": "10 steps"})
    assert run(FAST, steps=20, prepare=resume, synchronization={"fragments": 1})["exact_steps"] == [0] * 3
    assert run(FAST, steps=20, prepare=resume, exact_steps=25)["exact_steps"] == [10] * 3


@pytest.mark.parametrize("crash_at", ["1 s", "30 s", "140 s"], ids=["probes", "exact start", "gossip"])
def test_returning_peer_gets_the_plan(crash_at):
    faults = {"crashes": [{"peer": 2, "at": crash_at, "restart_after": "2 s"}]}
    exact_steps = 1 if crash_at == "30 s" else "auto"
    steps = 500 if crash_at == "140 s" else 200  # the download yields to gossip
    result = run(SLOW, 4, steps=steps, faults=faults, membership="elastic", exact_steps=exact_steps)
    assert result["exact_steps"][0] == (exact_steps == 1)
    assert len(set(result["weights"])) == 1
    assert result["bytes"] == pytest.approx([result["bytes"][0]] * 4, rel=0.2)


def payloads_per_step(network, peers, steps, faults=None, **settings):
    """Returns how many models' signs each peer sends in a late step, or None for one that has crashed."""

    def train():
        model, sent = numpy.zeros(2**15, "float32"), []
        session = gossamer.Session(model, exact_steps=0, **settings)
        for _ in session.steps(steps):
            model += 0.01 * (session.rank - model)
            session.exchange(model, 0.01)
            sent.append(session.stats()["bytes_sent"])
        session.finish(model)
        return round((sent[-1] - sent[-9]) / 8 / (34 / 256 * network["emulated_model"]["parameters"]))

    return gossamer.simulate(train, peers, network=network, faults=faults).values


def with_slow_uplink(peers):
    """Returns a network in which only peer 1 is slow."""
    others = [peer for peer in range(peers) if peer != 1]
    links = [{"from": 1, "to": other, "bandwidth": "10 Mbit/s", "both_ways": False} for other in others]
    return SLOW_HUB | {"links": links}


@pytest.mark.parametrize(
    "peers, crash, survivors",
    [
        (3, None, [1, 1, 2]),
        (3, {"peer": 1, "restart_after": "2 s"}, [1, 1, 2]),
        (3, {"peer": 0, "restart_after": "2 s"}, [1, 1, 2]),
        (3, {"peer": 2}, [1, 1]),
        (4, {"peer": 3}, [1, 1, 2]),
    ],
)
def test_slowest_member_of_an_elastic_run_sends_once(peers, crash, survivors):
    faults = crash and {"crashes": [crash | {"at": "20 s"}]}
    payloads = payloads_per_step(with_slow_uplink(peers), peers, 60, faults, membership={"mode": "elastic"})
    assert payloads[1] == 1
    assert sorted(count for count in payloads if count is not None) == survivors


@pytest.mark.parametrize("peers", [9, pytest.param(19, marks=pytest.mark.long)])
def test_slowest_of_many_peers_sends_least(peers):
    payloads = payloads_per_step(with_slow_uplink(peers), peers, 12)
    assert payloads[1] == min(payloads) < max(payloads)


def test_output_directory_shows_the_plan(tmp_path):
    def train():
        model = numpy.zeros(2**15, "float32")
        session = gossamer.Session(model)
        session.exchange(model, 0.01)
        session.finish(model)

    def picture(name, network, **settings):
        gossamer.simulate(train, 3, network=network, out=name, **settings)
        return (tmp_path / name / "topology.svg").read_text()

    ordered = picture("ordered", FAST, preset="tuned", topology={"family": "matchings", "order": [0, 2, 1]})
    assert picture("planned", SLOW_HUB) == ordered != picture("unplanned", FAST)
    assert "spares the slowest links" in (tmp_path / "planned" / "report.html").read_text()
    config = yaml.safe_load((tmp_path / "planned" / "run.yaml").read_text())
    assert config["exact_steps"] == config["synchronization"]["fragments"] == "auto"


def test_auto_leaves_a_setting_to_the_plan():
    assert run(SLOW, steps=24, exact_steps="auto", synchronization={"fragments": "auto"}) == run(
        SLOW, steps=24
    )


@pytest.mark.parametrize("first, second, is_local", [(SLOW, FAST, True), (FAST, SLOW, False)])
def test_new_peer_drops_a_momentum_that_was_local_under_the_saved_plan(first, second, is_local):
    def has_momentum():
        model = nn.ParameterList([torch.ones(128, 256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        with gossamer.join(model, optimizer, out=None) as gossip:
            gossip.resume("first/10", read_only=True)
            return bool(optimizer.state[model[0]]["momentum_buffer"].any())

    run(first, 2, steps=11, prepare=lambda gossip: gossip.resume("first"), checkpoint={"every": "10 steps"})
    assert gossamer.simulate(has_momentum, 3, network=second).values == [True, True, not is_local]


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_equal_initial_weights_are_not_sent(membership):
    """The counters of traffic begin after the start, so a crash at a simulated time shows who got how far."""

    def start(weights, seconds=15):
        started = []

        def join():
            model = numpy.full(2**15, weights.pop(), "float32")
            session = gossamer.Session(model, membership={"mode": membership})
            started.append(session.rank)
            for _ in session.steps(100):
                session.exchange(model, 0.01)

        # Sending the model once takes 48 s.
        crashes = [{"peer": peer, "at": f"{seconds} s"} for peer in range(3)]
        with contextlib.suppress(gossamer.Error):  # a run without any step has no results
            gossamer.simulate(join, 3, network=SLOW, faults={"crashes": crashes})
        return len(started)

    assert start([1, 1, 1]) == 3
    assert start([1, 2, 3]) == 0
    assert start([2, 1, 1]) < 3
    assert start([2, 1, 1], 15 + 48) == 3  # only one peer receives them


@pytest.mark.long
@pytest.mark.parametrize("peers, fragments", [(3, 16), (4, 16), (3, 2), (3, 1)])
def test_statistics_add_at_most_a_tenth_from_ten_million_parameters(peers, fragments):
    def train():
        shapes = [(512, 512), (512,)] * 39
        model = nn.ParameterList(torch.ones(shape) for shape in shapes)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
        sent = []
        with gossamer.join(
            model, optimizer, exact_steps=0, mixing=UNSHARED, synchronization={"fragments": fragments}
        ) as gossip:
            torch.manual_seed(gossip.rank)
            gradients = [1e-4 * torch.randn(shape) for shape in shapes]
            for _ in gossip.steps(16 * fragments.bit_length() + 2):
                for parameter, gradient in zip(model, gradients):
                    parameter.grad = gradient
                gossip.clip_grad_norm_(1.0)
                optimizer.step()
                sent.append(gossip.stats()["bytes_sent"])
        signs = 34 / 256 * sum(parameter.numel() for parameter in model) / fragments
        return (sent[-1] - sent[-17]) / 16 / signs

    payloads = {3: [1, 2, 1], 4: [2] * 4}[peers]
    assert gossamer.simulate(train, peers).values == pytest.approx(payloads, rel=0.1)


def tcp_bytes_sent():
    """Returns the acknowledged bytes of this process's open TCP connections."""
    tcp_info = struct.Struct("120xQ")  # up to tcpi_bytes_acked
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # it is something else
            if stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, tcp_info.size)
                    total += tcp_info.unpack(info)[0]
    return total


@pytest.mark.long
def test_statistics_and_metrics_add_at_most_a_tenth_to_sixteen_fragments(tmp_path):
    """On one host, payloads use shared memory, so TCP carries just statistics, metrics and heartbeats."""
    shapes = [(512, 512), (512,)] * 39
    ramp, counted = 66, 32  # steps

    def train():
        model = nn.ParameterList(torch.ones(shape) for shape in shapes)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
        counters = []
        settings = {"synchronization": {"fragments": 16}, "report": {"interval_steps": 8}}  # as for 800 steps
        with gossamer.join(
            model, optimizer, exact_steps=0, mixing=UNSHARED, out=str(tmp_path / "out"), **settings
        ) as gossip:
            torch.manual_seed(gossip.rank)
            for parameter in model:
                parameter.grad = 1e-4 * torch.randn_like(parameter)
            for _ in gossip.steps(ramp + counted):
                gossip.clip_grad_norm_(1.0)
                optimizer.step()
                gossip.log(loss=1.0)
                counters.append([tcp_bytes_sent(), time.monotonic()])
        sent, seconds = numpy.subtract(counters[-1], counters[-1 - counted])
        print(f"peer {gossip.rank} sent {sent:.0f} bytes in {counted} steps and {seconds:.0f} s")
        # Heartbeats and status reports follow the clock. The bound is for steps of up to a second.
        return sent / max(counted, seconds)

    signs = 4 * 34 / 256 * sum(map(math.prod, shapes)) / 16  # three peers send four payloads per step
    assert 0 < sum(launch(train, 3)) < signs / 10
