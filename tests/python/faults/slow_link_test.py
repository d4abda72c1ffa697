"""What one peer's absence costs the others, if sending a model takes as long as a hundred steps."""

import numpy
import pytest

import gossamer

SIZE = 2**16
# The ratio of model to link is that of GPT-2 at 40 Mbit/s, where its weights take 100 s.
NETWORK = {"nic_bandwidth": f"{40 * SIZE / 124e6} Mbit/s", "latency": "20 ms", "compute": "1 s"}
NOISE = 1e-4 * numpy.random.default_rng(0).standard_normal(SIZE + 999, numpy.float32)
STEADY, LAST = 80, 320  # the number of fragments has settled well before the first of these steps


def seconds_by_step(algorithm, fragments, peers, steps, faults=None):
    """Returns the times at which peers 0 and 1 complete every eighth step."""

    def train():
        model = 1e3 * NOISE[:SIZE]
        settings = {"exact_steps": 0, "membership": "elastic", "synchronization": {"fragments": fragments}}
        session = gossamer.Session(
            model, algorithm, preset="tuned", checkpoint={"every": "never"}, **settings
        )
        offsets = numpy.random.default_rng(session.rank)
        for _ in session.steps(steps + 8):
            model += NOISE[offsets.integers(999) :][:SIZE]
            session.exchange(model, 0.01)
        session.finish(model)

    report = {"interval_steps": 8}
    metrics = gossamer.simulate(train, peers, network=NETWORK, faults=faults, report=report).metrics
    return [metrics[metrics.peer == peer].set_index("step").seconds for peer in (0, 1)]


@pytest.mark.long
@pytest.mark.parametrize(
    "algorithm, fragments, peers, fault",
    [("auto", 16, 3, "pauses"), ("auto", 16, 4, "crashes"), ("choco-sgd", 8, 4, "crashes")],
)
def test_no_step_waits_for_a_whole_model(algorithm, fragments, peers, fault):
    undisturbed, _ = seconds_by_step(algorithm, fragments, peers, STEADY)
    step_seconds = (undisturbed[STEADY] - undisturbed[STEADY - 16]) / 16
    event = {"peer": 1, "at": f"{undisturbed[STEADY] + 8} s", "restart_after": "10 s"}
    if fault == "pauses":
        event["length"] = "20 s"
    survivor, returned = seconds_by_step(algorithm, fragments, peers, LAST, {fault: [event]})
    lost = survivor[LAST] - survivor[STEADY] - (LAST - STEADY) * step_seconds
    assert STEADY in returned.index and STEADY + 16 not in returned.index and LAST - 32 in returned.index
    # The detection takes 10 s, and the state 100 s of the donor's link. A model per new edge would add 50 s.
    assert lost <= 10 + 100 + 20
