"""Peers that finish, or call a collective, at different steps never block each other."""

import random

import numpy
import pytest
from helpers.training import raises

import gossamer

ASYNCHRONOUS = ["ad-psgd", "gosgd", "parameter-server-async"]
COLLECTIVES = ["barrier", "average", "averaged_model"]


def simulate(steps, call=None, **settings):
    """Each step adds 1 to the model. Returns the final models and the mean number of steps."""

    taken = []

    def run():
        model = numpy.zeros(4, numpy.float32)
        session = gossamer.Session(model)
        count = steps[session.rank]
        for _ in range(count) if call else session.steps(count):  # elastic runs require steps()
            model += 1
            taken.append(1)
            session.exchange(model, 0.1)
        if call == "barrier":
            session.barrier()
        elif call == "average":
            session.average(model)
        elif call == "averaged_model":
            with session.averaged_model():
                pass
        session.finish(model)
        return model

    results = gossamer.simulate(run, len(steps), compression="none", **{"exact_steps": 0, **settings})
    return results.values, sum(taken) / len(steps)


@pytest.mark.parametrize("seed", range(6))
def test_finish_with_a_chain_of_peers_that_have_never_exchanged(seed):
    settings = {"algorithm": "ad-psgd", "topology": "path", "synchronization.local_steps": 5}
    numpy.testing.assert_allclose(simulate([6] + [2] * 9, seed=seed, **settings)[0], 2.4, rtol=1e-5)


@pytest.mark.long_except("barrier-ad-psgd")
@pytest.mark.parametrize("algorithm", ASYNCHRONOUS)
@pytest.mark.parametrize("call", [None, *COLLECTIVES])
def test_asynchronous_peers_take_any_number_of_steps(algorithm, call):
    for seed in range(6 if call is None else 2):
        draw = random.Random(f"{algorithm} {call} {seed}").choice
        steps = [draw([1, 2, 6, 70] if call else [0, 1, 2, 6, 70]) for _ in range(draw([2, 3, 7]))]
        settings = {
            "synchronization.local_steps": draw([1, 5]),
            "exact_steps": 0 if call else draw([0, 0, 1]),
        }
        if "server" not in algorithm:
            settings["topology"] = draw(["path", "ring", "complete"])
        if not call:
            settings["membership.mode"] = draw(["fixed", "elastic"])
        models, mean_steps = simulate(steps, call, algorithm=algorithm, seed=seed, **settings)
        assert all((model == models[0]).all() for model in models)
        if algorithm == "ad-psgd":  # which preserves the mean
            numpy.testing.assert_allclose(models, mean_steps, rtol=1e-4)


@pytest.mark.parametrize("call", COLLECTIVES)
@pytest.mark.parametrize("steps", [[0, 30], [30, 0], [0, 30, 0]])
def test_collective_before_the_first_step_that_blocks_a_neighbour_is_an_error(steps, call):
    with raises("waits for its model", "take a step before this call"):
        simulate(steps, call, algorithm="ad-psgd")


def test_collective_before_the_first_step_with_a_request_that_is_set_aside():
    """Peer 1 mixes with peer 0, and so reaches the call. Only average() waits for peer 2's reply."""
    with raises("waits for its model", "take a step before this call"):
        simulate([1, 30, 0], "average", algorithm="ad-psgd")
    for call in "barrier", "averaged_model":
        models, mean_steps = simulate([1, 30, 0], call, algorithm="ad-psgd")
        numpy.testing.assert_allclose(models, mean_steps, rtol=1e-4)


@pytest.mark.long_except("1-barrier")
@pytest.mark.parametrize("call", COLLECTIVES)
@pytest.mark.parametrize("stale", [1, 4])
def test_stale_peers_must_call_collectives_at_the_same_step(stale, call):
    settings = {
        "algorithm": "d-psgd",
        "topology": "ring",
        "synchronization": {"mode": "stale", "stale": stale},
    }
    for steps in [2, 12], [12, 12, 0, 12], [3, 3, 3, 12]:
        with raises("same collective calls at the same step"):
            simulate(steps, call, **settings)
    slow = {"compute": "8 s", "stragglers": [{"peer": 1, "factor": 3}]}  # the others report stalls
    numpy.testing.assert_allclose(simulate([6] * 4, call, network=slow, **settings)[0], 6, rtol=1e-5)
