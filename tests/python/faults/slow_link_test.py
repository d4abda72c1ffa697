"""What one peer's absence costs the others, if sending a model takes as long as a hundred steps."""

import functools
import itertools
import math
import random

import numpy
import pytest

import gossamer

pytestmark = pytest.mark.filterwarnings("ignore:the simulated times are approximate")

SIZE = 2**15
# GPT-2 at 40 Mbit/s.
NETWORK = {
    "nic_bandwidth": "40 Mbit/s",
    "latency": "20 ms",
    "compute": "1 s",
    "emulated_model": {"parameters": 124_000_000},
}
STATE_SECONDS = 124e6 * 32 / 40e6
HEARTBEAT_SECONDS = 10
NOISE = 1e-4 * numpy.random.default_rng(0).standard_normal(SIZE + 999, numpy.float32)
FRAGMENTS = {"auto": 16, "d-psgd": 16, "ad-psgd": 8, "choco-sgd": 8}  # the most that each would choose
INTERVAL = 16  # steps; the mean over fewer would depend on the fragments
PEERS = [2, 3, 4, 7, 16]
KINDS = ["suspension", "crash", "power cut", "late join"]
CLOSED_SHARES = {"all open": 0, "some open": 2 / 3, "one open": 1}  # of the ports besides that of rank 0

KNOWN_MISSES = {
    ("auto", 16, "power cut", "all open"): (
        "costs 93 s instead of 30: the exchanges leave less than the quarter of a link that a download takes"
    ),
    ("ad-psgd", 7, "late join", "one open"): "costs a fraction of a step too much on a hub with 6 neighbours",
    ("choco-sgd", 7, "suspension", "all open"): "costs 21 steps instead of 20 on full links",
    ("d-psgd", 16, "suspension", "one open"): "costs 27 steps instead of 20 on a hub with 15 neighbours",
}


class CostTooHigh(AssertionError):
    """The only way in which the known misses may fail."""


def generate_cases():
    """The ports take turns, so that each of their values meets every pair of the other factors' values."""
    for numbered in itertools.product(enumerate(FRAGMENTS), enumerate(PEERS), enumerate(KINDS)):
        numbers, values = zip(*numbered, strict=True)
        case = *values, list(CLOSED_SHARES)[sum(numbers) % len(CLOSED_SHARES)]
        reason = KNOWN_MISSES.get(case)
        marks = [pytest.mark.xfail(reason=reason, raises=CostTooHigh)] if reason else []
        yield pytest.param(*case, marks=marks)


def seconds_by_step(algorithm, peers, steps, faults, min_peers):
    """Returns the times at which each peer has recorded its steps, on the clock of the faults.

    The run ends early, four intervals after a new process has become a member.
    """
    last_step = steps

    def train():
        nonlocal last_step
        model = 1e3 * NOISE[:SIZE]
        session = gossamer.Session(
            model,
            algorithm,
            preset="tuned",
            exact_steps=0,
            synchronization={"fragments": FRAGMENTS[algorithm]},
            checkpoint={"every": "never"},
        )
        offsets = numpy.random.default_rng(session.rank)
        taken = []
        for step in session.steps(steps + 8):
            model += NOISE[offsets.integers(999) :][:SIZE]
            session.exchange(model, 0.01)
            taken.append(step)
            if taken[0] >= INTERVAL and len(taken) == 2:  # the first iteration was a dry run
                last_step = min(last_step, (step // INTERVAL + 4) * INTERVAL)
            if step + 1 >= last_step + 8:
                break
        session.finish(model)

    results = gossamer.simulate(
        train,
        peers,
        network=NETWORK,
        faults=faults,
        membership={"mode": "elastic", "min_peers": min_peers, "last_call": "1 s"},
        report={"interval_steps": INTERVAL},
    )
    metrics = results.metrics.assign(seconds=results.metrics.seconds + results.peers.job_start_s[0])
    return [metrics[metrics.peer == peer].set_index("step").seconds for peer in range(peers)]


@functools.cache
def time_without_fault(algorithm, peers, closed_ports, absent, step):
    """Returns when rank 0 reaches `step` without the `absent` ranks, and the seconds per step before that."""
    late_starts = [{"peer": peer, "at": "100000 s"} for peer in absent]
    faults = {"closed_ports": list(closed_ports), "late_starts": late_starts}
    times = seconds_by_step(algorithm, peers, step, faults, min_peers=peers - len(absent))[0]
    before, after = times.index[-3:-1]  # the last record is that of the finish
    return times[after], (times[after] - times[before]) / (after - before)


def draw_fault(generator, kind, peer, at):
    """Returns the faults, and the seconds until the others notice."""
    event = {"peer": peer, "at": f"{at:.3f} s"}
    absence = f"{generator.uniform(12, 40):.3f} s"
    if kind == "late join":
        return {"late_starts": [event]}, 0
    if kind == "suspension":
        return {"pauses": [event | {"length": absence}]}, HEARTBEAT_SECONDS
    event["restart_after"] = absence
    if kind == "crash":
        return {"crashes": [event]}, 0
    return {"crashes": [event | {"noticed_after": "never"}]}, HEARTBEAT_SECONDS


@pytest.mark.long_except("auto-3-suspension-some open", "auto-2-crash-some open")
@pytest.mark.parametrize(("algorithm", "peers", "kind", "ports"), list(generate_cases()))
def test_fault_costs_the_survivors_its_detection_and_twenty_steps(algorithm, peers, kind, ports):
    generator = random.Random(f"{algorithm} {peers} {kind}")
    victim = generator.randrange(1, peers)
    closed_count = math.ceil(CLOSED_SHARES[ports] * (peers - 1))
    closed_ports = sorted(random.Random(peers).sample(range(1, peers), closed_count))
    # The fragments take full effect after 32 exchanges. Until then, an asynchronous peer skips most of them.
    steady = 288 if algorithm == "ad-psgd" else 48
    absent = (victim,) if kind == "late join" else ()
    steady_at, step_length = time_without_fault(algorithm, peers, tuple(closed_ports), absent, steady)
    at = steady_at + step_length * generator.uniform(1, INTERVAL)
    faults, detection = draw_fault(generator, kind, victim, at)
    # A download gets at least a quarter of a link.
    steps = steady + (112 if kind == "suspension" else 528)
    times = seconds_by_step(algorithm, peers, steps, faults | {"closed_ports": closed_ports}, peers - 1)
    survivor = times[0].loc[steady:].iloc[:-1]
    present = times[victim].index
    assert survivor.iloc[0] < at, "the fault precedes the measured steps"
    assert (present[0] <= steady) != (kind == "late join")
    assert present[-3] >= survivor.index[-1] - 4 * INTERVAL, "the peer has not returned in time"

    lengths = numpy.diff(survivor.index)
    step_seconds = numpy.diff(survivor) / lengths
    usual = numpy.median(step_seconds[-3:])  # with all members
    expected = numpy.full(len(lengths), usual)
    if algorithm == "ad-psgd":  # the others take over the steps of an absent peer
        recorded = present // INTERVAL
        is_present = numpy.isin(survivor.index // INTERVAL, recorded)
        expected[~(is_present[:-1] & is_present[1:])] *= peers / (peers - 1)
    lost = (lengths * (step_seconds - expected)).clip(min=0).sum()
    allowed = detection + 20 * usual
    if usual > 1.01 and kind != "suspension":  # the links limit the steps
        allowed += STATE_SECONDS
    if not lost <= allowed:
        raise CostTooHigh(f"the survivors lose {lost:.1f} s, but {allowed:.1f} s are allowed")
