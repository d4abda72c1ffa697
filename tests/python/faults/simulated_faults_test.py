"""Simulated peers go through crashes, pauses and outages as real processes do."""

import random

import numpy
import pytest
from helpers.training import raises

import gossamer

ELASTIC = {"membership": {"mode": "elastic"}}
ALGORITHMS = {
    "auto": {"exact_steps": 3},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 3},
    "choco-sgd": {"algorithm": "choco-sgd", "preset": "tuned", "exact_steps": 3},
}


def train(steps, checkpoints=None):
    """Returns the steps that this process has taken, and the final model."""
    model = numpy.zeros(64, numpy.float32)
    session = gossamer.Session(model)
    if checkpoints:
        session.resume(checkpoints)
    taken = []
    for step in session.steps(steps):
        model -= 0.2 * (model - 1 + 0.01 * numpy.random.randn(64).astype(numpy.float32))
        session.exchange(model, 0.2)
        taken.append(step)
    session.finish(model)
    return taken, model


def simulate(peers, steps, faults, compute=1, latency="50 us", checkpoints=None, **settings):
    network = {"compute": f"{compute} s", "latency": latency}
    params = {"steps": steps, "checkpoints": checkpoints}
    return gossamer.simulate(train, peers, params=params, network=network, faults=faults, **settings)


def assert_all_completed(results):
    assert results.peers.finished.all()
    for _, model in results.values:
        numpy.testing.assert_array_equal(model, results.values[0][1])
        numpy.testing.assert_allclose(model, 1, atol=0.1)


@pytest.mark.parametrize(
    ("pauses", "cost"),
    [
        ([(2.2, 0.5)], 0.5),
        ([(2.2, 3)], 3),
        ([(2.2, 0.2), (2.5, 0.3)], 0.5),
        ([(2.2, 0.5), (2.4, 0.6), (2.5, 0.1)], 0.8),
    ],
    ids=["within a step", "over several steps", "twice in a step", "overlapping"],
)
def test_pause_stops_the_computation(pauses, cost):
    def seconds(pauses):
        faults = {"pauses": [{"peer": 1, "at": f"{at} s", "length": f"{length} s"} for at, length in pauses]}
        return simulate(2, 5, faults, algorithm="d-psgd").metrics.seconds.max()

    assert seconds(pauses) - seconds([]) == pytest.approx(cost, abs=0.01)


@pytest.mark.parametrize("seconds", [10, 40, 400])
def test_members_admit_a_peer_while_they_compute(seconds):
    crash = {"peer": 2, "at": f"{20.3 * seconds} s", "restart_after": f"{3 * seconds} s"}
    results = simulate(3, 30, {"crashes": [crash]}, compute=seconds, exact_steps=3, **ELASTIC)
    assert_all_completed(results)
    taken, _ = results.values[2]
    assert 23 < taken[0] <= 26


def test_restarted_peers_retry_in_virtual_time():
    """The only survivor loses its quorum while the new processes are joining it."""
    crashes = [
        {"peer": 2, "at": "21.19 s", "restart_after": "9.5 s"},
        {"peer": 0, "at": "26.46 s", "restart_after": "9.9 s", "noticed_after": "never"},
    ]
    assert_all_completed(simulate(3, 50, {"crashes": crashes}, latency="20 ms", exact_steps=3, **ELASTIC))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_evicted_peer_returns_as_the_same_process(algorithm):
    pause = {"peer": 1, "at": "10.5 s", "length": "20 s"}
    results = simulate(3, 60, {"pauses": [pause]}, **ALGORITHMS[algorithm], **ELASTIC)
    assert_all_completed(results)
    taken, _ = results.values[1]
    assert taken[0] == 0 and taken[-1] >= 57 and len(taken) < 58


def test_peers_that_are_suspended_together_evict_nobody():
    pauses = [{"peer": peer, "at": "10.5 s", "length": f"{60 + peer} s"} for peer in range(3)]
    results = simulate(3, 30, {"pauses": pauses}, exact_steps=3, **ELASTIC)
    assert [taken for taken, _ in results.values] == [list(range(30))] * 3
    assert results.peers.seconds.max() == pytest.approx(30 + 62, abs=1)


def outage(peers, at=25.5, **restart):
    return [{"peer": peer, "at": f"{at} s", **restart} for peer in range(peers)]


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_job_resumes_after_a_total_outage(algorithm, tmp_path, capfd):
    settings = {"checkpoint": {"every": "10 steps"}, **ALGORITHMS[algorithm], **ELASTIC}
    results = simulate(4, 40, {"crashes": outage(4, restart_after="30 s")}, checkpoints=tmp_path, **settings)
    assert_all_completed(results)
    for taken, _ in results.values:
        assert 20 <= taken[0] <= 25
    assert capfd.readouterr().err.count("the job starts again at 55.5") == 1


def test_job_without_checkpoints_begins_again_after_a_total_outage():
    results = simulate(2, 30, {"crashes": outage(2, restart_after="30 s")}, exact_steps=3, **ELASTIC)
    assert [taken for taken, _ in results.values] == [list(range(30))] * 2


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_total_outage_without_restarts_is_an_error(mode):
    with raises("no peer has completed the run", kind=gossamer.PeerLostError):
        simulate(3, 40, {"crashes": outage(3)}, membership={"mode": mode})


def draw_faults(generator, peers, steps):
    """Returns faults after which every peer comes back. They often overlap, and may hit all peers."""
    faults = {"crashes": [], "pauses": []}
    at = generator.uniform(5, 10)
    while at < steps / 2:
        count = generator.choice([1, 1, 1, 2, peers // 2, peers])
        for peer in generator.sample(range(peers), count):
            fault = {"peer": peer, "at": f"{at + generator.choice([0, generator.uniform(0, 3)]):.3f} s"}
            fault["restart_after"] = f"{generator.uniform(0.1, 15):.3f} s"
            if generator.random() < 0.6:
                faults["crashes"].append(fault | {"noticed_after": generator.choice(["10 ms", "never"])})
            else:
                faults["pauses"].append(fault | {"length": f"{generator.uniform(0.1, 25):.3f} s"})
        at += generator.uniform(1, 30)
    return faults


@pytest.mark.long_except("auto-2-0", "auto-5-0", "ad-psgd-3-0", "choco-sgd-4-0")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("peers", [2, 3, 4, 5, 8, 16])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_no_combination_of_faults_hangs_or_ends_silently(algorithm, peers, seed, tmp_path):
    steps = 80
    faults = draw_faults(random.Random(f"{algorithm} {peers} {seed}"), peers, steps)
    settings = {"checkpoint": {"every": "10 steps"}, **ALGORITHMS[algorithm], **ELASTIC}
    results = simulate(peers, steps, faults, latency="20 ms", checkpoints=tmp_path, **settings)
    assert_all_completed(results)
    assert max(taken[-1] for taken, _ in results.values if taken) >= steps - 2


@pytest.mark.parametrize(
    ("faults", "cause"),
    [
        ({"crashes": [{"peer": 2, "at": "5 s"}]}, "connection reset"),
        ({"pauses": [{"peer": 2, "at": "5 s", "length": "8 s"}]}, "heartbeat timeout, silent for 4.0 s"),
        (
            {"partitions": [{"peers": [2], "from": "5 s", "until": "13 s", "control": True}]},
            "heartbeat timeout, silent for 4.0 s",
        ),
    ],
    ids=["crash", "pause", "partition"],
)
def test_lost_peer_is_reported_with_the_length_of_its_silence(faults, cause, capfd):
    simulate(3, 30, faults, timeouts={"heartbeat": "4 s"}, **ELASTIC, **ALGORITHMS["auto"])
    assert f"peer 2 on simulated (pid 3) is gone: {cause}; continuing" in capfd.readouterr().err
