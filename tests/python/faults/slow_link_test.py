"""What one peer's absence costs the others, if sending a model takes as long as a hundred steps."""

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


def seconds_by_step(algorithm, peers, steps, faults, min_peers):
    """Returns the times at which each peer has recorded its steps."""

    def train():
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
        for _ in session.steps(steps + 8):
            model += NOISE[offsets.integers(999) :][:SIZE]
            session.exchange(model, 0.01)
        session.finish(model)

    membership = {"mode": "elastic", "min_peers": min_peers, "last_call": "1 s"}
    metrics = gossamer.simulate(
        train,
        peers,
        network=NETWORK,
        faults=faults,
        membership=membership,
        report={"interval_steps": INTERVAL},
    ).metrics
    return [metrics[metrics.peer == peer].set_index("step").seconds for peer in range(peers)]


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


@pytest.mark.long_except("auto-3-suspension", "auto-2-crash")
@pytest.mark.parametrize("kind", ["suspension", "crash", "power cut", "late join"])
@pytest.mark.parametrize("peers", [2, 3, 4, 7, 16])
@pytest.mark.parametrize("algorithm", FRAGMENTS)
def test_fault_costs_the_survivors_its_detection_and_twenty_steps(algorithm, peers, kind):
    generator = random.Random(f"{algorithm} {peers} {kind}")
    victim = generator.randrange(1, peers)
    # The fragments take full effect after 32 exchanges. Until then, an asynchronous peer skips most of them.
    steady = 288 if algorithm == "ad-psgd" else 48
    initial = peers - 1 if kind == "late join" else peers
    undisturbed = seconds_by_step(algorithm, initial, steady, None, min_peers=initial)[0]
    at = undisturbed.loc[steady:].iloc[0] + generator.uniform(30, 40)  # the records' times omit the start
    faults, detection = draw_fault(generator, kind, victim, at)
    steps = steady + (112 if kind == "suspension" else 400)
    times = seconds_by_step(algorithm, peers, steps, faults, min_peers=peers - 1)
    present = times[victim].index
    assert (present[0] <= steady) != (kind == "late join"), "the fault precedes the measured steps"
    assert present[-3] >= steps - 4 * INTERVAL, "the peer has not returned in time"

    survivor = times[0].loc[steady:steps]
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
    assert lost <= allowed
