"""Asynchronous peers share the steps of a job, and do not wait for a slow or frozen one."""

import functools
import itertools
import json
import math
import multiprocessing
import operator
import os
import random
import signal
import subprocess
import sys
import time

import numpy
import pytest
import torch
from helpers.training import long, scalar_model, sgd
from launching import launch
from safetensors.numpy import load_file
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

import gossamer
from gossamer._state.state import TrainingState

AD_PSGD = {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 0}
SLOWEST_DECIDES = "the slowest peer will decide"


def with_straggler(peer, factor=2):
    return {"compute": "100 ms", "stragglers": [{"peer": peer, "factor": factor}]}


def count_up(total):
    """Each step adds 1 to the model. Returns the step numbers, the counters and the final weight."""
    model, numbers = numpy.zeros(8, numpy.float32), []
    session = gossamer.Session(model)
    for step in session.steps(total):
        numbers.append(step)
        model += 1
        session.exchange(model, 0.1)
    stats = session.stats()
    session.finish(model)
    return numbers, stats, float(model[0])


def simulate_counting(total, peers, **settings):
    return gossamer.simulate(lambda: count_up(total), peers, **{**AD_PSGD, **settings})


@pytest.mark.long
def test_fast_peers_take_over_from_a_straggler(capfd):
    results = simulate_counting(500, 8, network=with_straggler(7))
    assert results.runs.seconds.item() <= 0.62 * 500 * 0.2  # all-reduce takes every step of the straggler
    assert results.peers.steps.sum() == pytest.approx(8 * 500, rel=0.01)
    assert list(results.peers.step_share) == pytest.approx([2 / 15] * 7 + [1 / 15], rel=0.02)
    for numbers, stats, weight in results.values:
        assert numbers == sorted(numbers) and numbers[-2] < numbers[-1] == 499
        assert (stats["step"], stats["steps_taken"]) == (500, len(numbers))
        assert weight == pytest.approx(results.peers.steps.mean(), rel=1e-4)
    # All peers are at the same point of a schedule at the same time.
    late = results.metrics.query("step >= 100")
    assert list(late.step / late.seconds) == pytest.approx([75 / 8] * len(late), rel=0.03)
    assert results.curves.step.is_monotonic_increasing and results.curves.step.iloc[-1] == 500
    assert SLOWEST_DECIDES not in capfd.readouterr().err


def test_warns_if_a_straggler_has_less_than_half_of_the_weight(capfd):
    simulate_counting(200, 4, network=with_straggler(3, factor=4))
    log = capfd.readouterr().err
    assert "and peer 3 only 7." in log and "whole dataset" in log  # 1 of 13 steps


@pytest.mark.long_except("16-slow")
@pytest.mark.parametrize("trouble", ["slow", "frozen"])
@pytest.mark.parametrize("peers", [16, 32])
def test_one_slow_peer_among_many_does_not_delay_the_end(peers, trouble):
    """It misses half of its steps, which keeps the mean within a few steps of the others' counts."""
    total, step_s = 6 * peers, 0.1
    settings = {"network": with_straggler(5)}
    if trouble == "frozen":
        pause = {"peer": 5, "at": "2 s", "length": f"{total * step_s / 2:g} s"}
        settings = {"network": {"compute": "100 ms"}, "faults": {"pauses": [pause]}}
    results = simulate_counting(total, peers, timeouts={"heartbeat": "1 min"}, **settings)
    assert results.runs.seconds.item() == pytest.approx(total * step_s * peers / (peers - 0.5), rel=0.03)
    assert results.peers.steps.mean() == pytest.approx(total, rel=0.01)


@pytest.mark.parametrize("peers", [2, 5, 16])
def test_equally_fast_peers_take_every_step(peers, capfd):
    results = simulate_counting(30, peers)
    assert [numbers for numbers, _, _ in results.values] == [list(range(30))] * peers
    assert "of all steps" not in capfd.readouterr().err


@pytest.mark.long_except("2-{'latency': '50 ms'}-ad-psgd")
@pytest.mark.parametrize("algorithm", ["ad-psgd", "gosgd"])
@pytest.mark.parametrize(
    ("peers", "network"),
    [
        (2, {"latency": "50 ms"}),
        (3, {"latency": "300 ms", "stragglers": [{"peer": 0, "factor": 5}]}),
        (8, {"control": "20 ms", "stragglers": [{"peer": 5, "factor": 2}]}),
        (8, {"latency": {"lognormal": "10 ms", "sigma": 0.5}}),
        pytest.param(32, {"latency": "20 ms"}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_total_is_accurate_if_steps_are_faster_than_messages(algorithm, peers, network):
    settings = {"algorithm": algorithm, "exact_steps": 0, "network": {"compute": "100 us", **network}}
    # The weights count steps, so they grow as in a run that diverges.
    results = gossamer.simulate(lambda: count_up(500), peers, max_weight_growth=0, **settings)
    assert results.peers.steps.mean() == pytest.approx(500, rel=0.01)


@pytest.mark.long_except("100 ms-2")
@pytest.mark.parametrize("peers", [2, 4])
@pytest.mark.parametrize("frozen_at", ["100 ms", "450 ms"])
def test_fast_steps_end_without_a_frozen_peer_which_then_adds_few(peers, frozen_at):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        for _ in session.steps(500):
            session.exchange(model, 0.1)
        waited = session.stats()["waited_s"]
        session.finish(model)
        return waited

    faults = {"pauses": [{"peer": 1, "at": frozen_at, "length": "20 s"}]}
    settings = {"network": {"compute": "1 ms", "control": "2 ms"}, "timeouts": {"heartbeat": "1 min"}}
    settings["synchronization"] = {"max_skips": 10**6}  # peer 0 may have no other neighbour
    results = gossamer.simulate(run, peers, faults=faults, **AD_PSGD, **settings)
    assert results.values[0] < 0.5
    assert results.peers.steps.mean() == pytest.approx(500, rel=0.01)


def test_total_is_accurate_with_processes_that_hardly_compute():
    def run():
        session = gossamer.Session(model := numpy.zeros(8, numpy.float32), **AD_PSGD, out=None)
        for _ in session.steps(1000):
            session.exchange(model, 0.1)
        session.finish(model)
        return session.stats()["steps_taken"]

    assert sum(launch(run, 4)) == pytest.approx(4 * 1000, rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("peers", [32, *long(64, 256)])
def test_random_pauses_delay_only_their_peer(peers):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        for _ in session.steps(steps):
            session.exchange(model, 0.1)
        session.finish(model)

    steps, faults = 150 if peers == 32 else 500, {"pauses": [{"every": "20 s", "length": "500 ms"}]}
    settings = {"network": {"compute": "100 ms"}, "report": {"interval_steps": steps}, **AD_PSGD}
    results = gossamer.simulate(run, peers, faults=faults, **settings)
    assert results.runs.seconds.item() <= 1.1 * steps * 0.1
    assert results.peers.steps.mean() == pytest.approx(steps, rel=0.01)


@pytest.mark.long
def test_straggler_does_not_decide_the_model():
    """Each peer pulls the model toward its own unit vector, so a coordinate is one peer's weight."""

    def run():
        session = gossamer.Session(model := numpy.zeros(8, numpy.float32))
        for step in session.steps(200):
            lr = 0.2 * math.cos(math.pi / 2 * step / 200) ** 2
            model -= lr * (model - numpy.eye(8, dtype=numpy.float32)[session.rank])
            session.exchange(model, lr)
        session.finish(model)
        return model

    results = gossamer.simulate(run, 8, network=with_straggler(7), **AD_PSGD)
    assert list(results.values[0]) == pytest.approx(list(results.peers.step_share), abs=0.015)


SCHEDULERS = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 60),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=60),
    "sequence": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LambdaLR(optimizer, lambda step: step / 30), lr_scheduler.StepLR(optimizer, 3, 0.5)],
        [30],
    ),
}


@pytest.mark.long_except("sequence")
@pytest.mark.parametrize("name", SCHEDULERS)
def test_schedulers_checkpoints_and_evaluations_follow_the_job(name, tmp_path, capfd):
    def setup():
        optimizer = sgd(model := scalar_model(), momentum=0.9)
        return model, optimizer, SCHEDULERS[name](optimizer)

    def train(model, optimizer, scheduler):
        """Returns the hyperparameters of the step."""
        values = [optimizer.param_groups[0][key] for key in ("lr", "momentum")]
        optimizer.zero_grad()
        model(torch.rand(1, 1)).sum().backward()
        optimizer.step()
        scheduler.step()
        return values

    def run():
        model, optimizer, scheduler = setup()
        taken = 0
        with gossamer.join(model, optimizer, evaluate=lambda: gossip.step, evaluate_every=10) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume(tmp_path)
            for step in gossip.steps(60):
                assert train(model, optimizer, scheduler) == pytest.approx(expected[step]), step
                taken += 1
                if stops and step >= 40:
                    gossip.request_stop()
        return taken

    alone = setup()
    expected = [train(*alone) for _ in range(60)]
    settings = {"network": with_straggler(1, 4), "checkpoint": {"every": "15 steps", "keep": 9}, **AD_PSGD}
    stops = True
    with pytest.raises((gossamer.Error, SystemExit)):
        gossamer.simulate(run, 3, **settings)
    first, second, last = sorted(int(path.name) for path in tmp_path.glob("[0-9]*"))
    assert 15 <= first < 25 and 30 <= second < 40
    assert 40 <= last < 50  # the peers that stop may be about to repeat that number
    stops = False
    results = gossamer.simulate(run, 3, **settings)
    assert results.peers.steps.mean() == pytest.approx(60, abs=2)
    assert sum(results.values) / 3 == pytest.approx(60 - last, abs=3)
    for _, steps in results.metrics.dropna(subset="test_loss").query("step > 49").groupby("peer").step:
        assert list(steps // 10) == [5, 6]
    assert SLOWEST_DECIDES not in capfd.readouterr().err


@pytest.mark.long_except("24")
@pytest.mark.parametrize("stop", [16, 20, 24])
def test_scheduler_resumes_from_a_checkpoint_whose_step_is_repeated(stop, tmp_path):
    def run():
        optimizer = sgd(model := scalar_model())
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
        with gossamer.join(model, optimizer) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume(tmp_path)
            for taken, step in enumerate(gossip.steps(24)):
                assert scheduler.get_last_lr() == pytest.approx([scheduler.base_lrs[0] * 0.9**step]), step
                optimizer.zero_grad()
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
                scheduler.step()
                if stops and gossip.rank == 0 and taken == stop:
                    gossip.request_stop()

    stops = True
    with pytest.raises((gossamer.Error, SystemExit)):
        gossamer.simulate(run, 2, network=with_straggler(1, 4), **AD_PSGD)
    stops = False
    gossamer.simulate(run, 2, network=with_straggler(1, 4), **AD_PSGD)


def test_unregistered_scheduler_is_reported():
    def run():
        optimizer = sgd(model := scalar_model())
        scheduler = lr_scheduler.StepLR(optimizer, 1)
        with gossamer.join(model, optimizer) as gossip:
            for _ in gossip.steps(3):
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
                scheduler.step()

    with pytest.warns(UserWarning, match="scheduler is not registered"):
        gossamer.simulate(run, 2, **AD_PSGD)


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_collectives_between_loops_meet_at_the_step_of_the_job(mode, capfd):
    def run():
        session, means = gossamer.Session(model := numpy.zeros(1, numpy.float32)), []
        for end in 40, 80, 120:
            for _ in session.steps(end):
                model += 1
                session.exchange(model, 0.1)
            with session.averaged_model() as mean:
                means.append(mean.item())
        session.finish(model)
        return means

    results = gossamer.simulate(run, 4, network=with_straggler(0, 3), membership={"mode": mode}, **AD_PSGD)
    assert results.values == [pytest.approx([40, 80, 120], abs=2)] * 4
    assert results.runs.seconds.item() < 0.5 * 120 * 0.3
    assert SLOWEST_DECIDES not in capfd.readouterr().err


@pytest.mark.long_except("[59]-fixed")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("calls", [[0, 20, 40], [30, 45], [31], [31, 32], [32, 33], [59]], ids=str)
def test_collectives_inside_a_loop_reach_every_peer(calls, mode, capfd):
    def run():
        session, means = gossamer.Session(model := numpy.zeros(1, numpy.float32)), []
        for step in session.steps(60):
            session.exchange(model, 0.1)
            if step in calls:
                means.append(session.average(numpy.full(1, step, numpy.float32)).item())
        session.finish(model)
        return means

    results = gossamer.simulate(run, 4, network=with_straggler(2, 3), membership={"mode": mode}, **AD_PSGD)
    assert results.values == [calls] * 4
    assert capfd.readouterr().err.count(SLOWEST_DECIDES) == 1


def average_at(calls, is_due, ends):
    """Returns the mean of the step numbers in each call, which is that number if the calls match."""
    session, means = gossamer.Session(model := numpy.zeros(1, numpy.float32)), []
    for end in ends:
        for step in session.steps(end):
            session.exchange(model, 0.1)
            if len(means) < len(calls) and is_due(step, calls[len(means)]):
                means.append(session.average(numpy.float32([step])).item())
        assert session.average(numpy.float32([-end])) == -end
    session.finish(model)
    return means


@pytest.mark.long_except("range(0, 20)")
@pytest.mark.parametrize("seeds", [range(first, first + 20) for first in range(0, 400, 20)], ids=str)
def test_slow_peers_do_not_jump_past_a_collective(seeds):
    for seed in seeds:
        generator = random.Random(seed)
        draw, peers = generator.choice, generator.choice([2, 3, 4, 8])
        ends = draw([[80], [40, 80], [38, 40, 80]])
        first = draw([draw(range(5, 78)), draw(range(36, 42)), 77])
        calls, is_due = [first, first + draw([1, 2])], draw([operator.eq, operator.ge])
        slow = generator.sample(range(peers), draw([1, peers // 2]))
        network = {
            "compute": {"lognormal": "100 ms", "sigma": draw([0.01, 0.2])},
            "control": draw(["50 us", "100 ms"]),
            "stragglers": [{"peer": peer, "factor": draw([1.3, 2, 3, 10])} for peer in slow],
        }
        settings = {**AD_PSGD, "seed": seed, "membership": {"mode": draw(["fixed", "elastic"])}}
        run = functools.partial(average_at, calls, is_due, ends)
        assert gossamer.simulate(run, peers, network=network, **settings).values == [calls] * peers, seed


@pytest.mark.long_except("38")
@pytest.mark.parametrize("due", range(30, 40))
def test_slow_peer_does_not_skip_the_step_in_which_the_others_validate(due):
    def run():
        optimizer, means = sgd(model := scalar_model()), []
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(40):
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
                if step >= due and not means:
                    validated_at = gossip.time() + 0.02  # polling the clock takes virtual time
                    while gossip.time() < validated_at:
                        pass
                    means.append(gossip.all_reduce(float(step)))
            return [*means, gossip.all_reduce(-1.0)]

    network = {**with_straggler(1), "compute": "2 ms"}
    assert gossamer.simulate(run, 4, network=network, **AD_PSGD).values == [[due, -1]] * 4


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_no_peer_jumps_into_a_later_collective_if_messages_take_ten_steps(mode):
    for first in range(32, 44):
        calls, network = [first, first + 1], {**with_straggler(1, 3), "control": "1 s"}
        run = functools.partial(average_at, calls, operator.ge, ends=[40, 80])
        results = gossamer.simulate(run, 4, network=network, membership={"mode": mode}, **AD_PSGD)
        assert results.values == [calls] * 4


@pytest.mark.parametrize("seeds", [range(6), *long(range(6, 60))], ids=str)
def test_some_peer_takes_every_step_number(seeds):
    for seed in seeds:
        draw = random.Random(seed).choice
        peers = draw([2, 3, 4, 8])
        network = {
            "compute": {"lognormal": "10 ms", "sigma": draw([0.01, 0.5])},
            "control": {"lognormal": draw(["1 ms", "30 ms", "100 ms"]), "sigma": draw([0.1, 1])},
            "stragglers": [{"peer": 1, "factor": draw([1, 3])}],
        }
        results = simulate_counting(200, peers, network=network, seed=seed, max_weight_growth=0)
        assert {number for numbers, _, _ in results.values for number in numbers} == set(range(200)), seed
        if network["control"]["sigma"] < 1:  # a message that takes seconds makes its sender count as frozen
            assert results.peers.steps.mean() == pytest.approx(200, rel=0.03), seed


@pytest.mark.parametrize("holds_iterator", [False, True])
def test_collective_after_a_break_is_not_one_of_the_loop(holds_iterator, capfd):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        loops = [session.steps(100)]
        for step in loops[0] if holds_iterator else loops.pop():
            session.exchange(model, 0.1)
            if step >= 40 + 3 * session.rank:
                break
        mean = session.average(numpy.float32([session.rank])).item()
        taken = 0
        for _ in session.steps(200):
            session.exchange(model, 0.1)
            taken += 1
        session.finish(model)
        return mean, taken

    means, taken = zip(*gossamer.simulate(run, 4, network=with_straggler(1), **AD_PSGD).values)
    assert means == (1.5,) * 4
    assert taken[1] < 0.7 * taken[0]  # the second loop still shares its steps
    assert SLOWEST_DECIDES not in capfd.readouterr().err


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_collective_that_a_peer_selects_by_its_own_count_is_rejected(mode):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        for taken, _ in enumerate(session.steps(100)):
            session.exchange(model, 0.1)
            if taken == 29:
                session.barrier()
        session.finish(model)

    with pytest.raises(gossamer.ConfigError, match="not by a count of iterations"):
        gossamer.simulate(run, 4, network=with_straggler(1), membership={"mode": mode}, **AD_PSGD)


@pytest.mark.long_except("43")
@pytest.mark.parametrize("stop", range(40, 50))
def test_peers_that_stop_at_different_steps_resume_at_one_and_make_each_collective_once(stop, tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(tmp_path)
        for taken, step in enumerate(session.steps(80)):
            if taken == 0:
                assert session.average(numpy.float32([step])) == pytest.approx(step)
            session.exchange(model, 0.1)
            if step % 10 == 0:
                means[session.rank].append(session.average(numpy.float32([step])).item())
            if stops and session.rank == 0 and step >= stop:
                session.request_stop()
        session.finish(model)

    stops, means = True, [[], [], []]
    with pytest.raises((gossamer.Error, SystemExit)):
        gossamer.simulate(run, 3, network=with_straggler(2, 3), **AD_PSGD)
    stops = False
    gossamer.simulate(run, 3, network=with_straggler(2, 3), **AD_PSGD)
    assert means == [list(range(0, 80, 10))] * 3


@pytest.mark.long_except("42-fixed")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("last", range(40, 46))
def test_slow_peer_does_not_skip_the_step_in_which_the_others_leave_a_loop(last, mode):
    def run():
        session, means = gossamer.Session(model := numpy.zeros(1, numpy.float32)), []
        for step in session.steps(100):
            session.exchange(model, 0.1)
            if step >= last:
                break
        for step in session.steps(50):
            session.exchange(model, 0.1)
            means.append(session.average(numpy.float32([step])).item())
        session.finish(model)
        return means

    results = gossamer.simulate(run, 4, network=with_straggler(1), membership={"mode": mode}, **AD_PSGD)
    assert results.values == [list(range(last + 1, 50))] * 4


def test_collectives_in_loops_of_different_lengths_match_by_their_order():
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        total = (40, 40, 52)[session.rank]
        for step in session.steps(total):
            session.exchange(model, 0.1)
            if step == total - 1:
                mean = session.average(numpy.float32([total])).item()
        session.finish(model)
        return mean

    results = gossamer.simulate(run, 3, network=with_straggler(1), **AD_PSGD)
    assert results.values == pytest.approx([44] * 3)
    assert list(results.peers.steps) == [40, 40, 52]


def test_peers_with_different_totals_resume_at_their_own_steps(tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(tmp_path)
        for step in session.steps(totals[session.rank]):
            session.exchange(model, 0.1)
            numbers[session.rank].append(step)
            if stops and session.rank == 0 and step >= 30:
                session.request_stop()
        session.finish(model)

    totals, numbers, stops = (60, 50, 40), [[], [], []], True
    with pytest.raises((gossamer.Error, SystemExit)):
        gossamer.simulate(run, 3, network=with_straggler(2, 3), **AD_PSGD)
    stops = False
    gossamer.simulate(run, 3, network=with_straggler(2, 3), **AD_PSGD)
    assert numbers == [list(range(total)) for total in totals]


@pytest.mark.long_except("4000")
@pytest.mark.parametrize("cut_off_ms", range(3400, 5000, 200))
def test_peer_that_is_cut_off_around_the_first_collective_takes_part_in_the_later_ones(cut_off_ms):
    def run():
        session, means = gossamer.Session(model := numpy.zeros(1, numpy.float32)), []
        for step in session.steps(120):
            session.exchange(model, 0.1)
            if step in calls:
                means.append(session.average(numpy.float32([step, session.rank])).tolist())
        session.finish(model)
        return means

    calls = [39, 79, 119]
    partition = {"peers": [3], "from": f"{cut_off_ms} ms", "until": f"{cut_off_ms + 6000} ms"}
    settings = {**AD_PSGD, "membership": {"mode": "elastic"}, "timeouts": {"heartbeat": "3 s"}}
    settings |= {"network": with_straggler(1, 3), "faults": {"partitions": [partition]}}
    for means in gossamer.simulate(run, 4, **settings).values:
        assert [step for step, _ in means] == calls
        assert means[-1] == [119, 1.5]


@pytest.mark.long
@pytest.mark.parametrize(("factor", "mode"), [(1, "fixed"), (3, "fixed"), (3, "elastic")])
def test_epochs_count_the_samples_of_all_peers(factor, mode, tmp_path, capfd):
    def run(total):
        optimizer = sgd(model := scalar_model())
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
        with gossamer.join(model, optimizer) as gossip:
            gossip.register_state(scheduler=scheduler)
            gossip.resume(tmp_path)
            loader = DataLoader(range(240), 2, sampler=DistributedSampler(range(240), 3, gossip.rank))
            for epoch, batches in gossip.epochs(loader, total):
                for batch in batches:
                    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.5**epoch)
                    used[epoch] += batch.tolist()
                    model(batch[:, None].float()).mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                scheduler.step()
                assert gossip.all_reduce(gossip.step) == 40 * (epoch + 1)

    used = [[], [], []]
    settings = {"network": with_straggler(1, factor), "membership": {"mode": mode}, **AD_PSGD}
    assert gossamer.simulate(lambda: run(2), 3, **settings).runs.seconds.item() < 1.5 * 80 * 0.1
    gossamer.simulate(lambda: run(3), 3, **settings)
    for samples in used:
        assert len(samples) == pytest.approx(240, rel=0.05) and max(map(samples.count, samples)) <= 2
        assert (sorted(samples) == list(range(240))) == (factor == 1)
    assert SLOWEST_DECIDES not in capfd.readouterr().err


@pytest.mark.parametrize("loop", ["plain", "epochs"])
def test_loop_that_cannot_follow_the_job_warns_once(loop, capfd):
    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer) as gossip:
            for _, batches in gossip.epochs(range(10), 2) if loop == "epochs" else [(0, range(20))]:
                for _ in batches:
                    model(torch.rand(1, 1)).sum().backward()
                    optimizer.step()

    results = gossamer.simulate(run, 3, network=with_straggler(1, 4), **AD_PSGD)
    assert list(results.peers.steps) == [20] * 3
    assert capfd.readouterr().err.count(SLOWEST_DECIDES) == 1


@pytest.mark.sampled
@pytest.mark.parametrize(("mode", "exact_steps"), [("fixed", 0), ("fixed", 10), ("elastic", 0)])
@pytest.mark.parametrize("totals", [(40, 40, 40, 50), (5, 40, 40, 40), (0, 30, 0, 30)], ids=str)
def test_peers_with_different_totals_take_their_own_steps(totals, mode, exact_steps, capfd):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        numbers = []
        for step in session.steps(totals[session.rank]):
            numbers.append(step)
            session.exchange(model, 0.1)
        session.finish(model)
        return numbers

    settings = {**AD_PSGD, "membership": {"mode": mode}, "exact_steps": exact_steps}
    results = gossamer.simulate(run, 4, network=with_straggler(1), **settings)
    assert results.values == [list(range(total)) for total in totals]
    assert capfd.readouterr().err.count(SLOWEST_DECIDES) == 1


def test_peer_whose_loop_was_complete_before_a_resume_leaves_no_steps_to_the_others(tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(tmp_path)
        taken = 0
        for _ in session.steps(totals[session.rank]):
            session.exchange(model, 0.1)
            taken += 1
        session.finish(model)
        return taken

    for totals, expected in ([10, 10, 10], [10, 10, 10]), ([10, 10, 40], [0, 0, 30]):
        assert gossamer.simulate(run, 3, **AD_PSGD).values == expected, totals


@pytest.mark.parametrize("meets", [False, True])
def test_epochs_of_different_lengths_use_each_sample_once(meets, capfd):
    def run():
        optimizer, used = sgd(model := scalar_model()), []
        with gossamer.join(model, optimizer) as gossip:
            data = range(sizes[gossip.rank])
            for _, batches in gossip.epochs(DataLoader(data, sampler=DistributedSampler(data, 1, 0)), 2):
                for batch in batches:
                    used.append(batch.item())
                    model(torch.rand(1, 1)).sum().backward()
                    optimizer.step()
                if meets:
                    gossip.all_reduce(1)
        return sorted(used)

    sizes = 8, 8, 20
    results = gossamer.simulate(run, 3, network=with_straggler(1), **AD_PSGD)
    assert results.values == [sorted(2 * list(range(size))) for size in sizes]
    assert capfd.readouterr().err.count(SLOWEST_DECIDES) == 1


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_peers_in_different_loops_of_one_script_keep_sharing(mode, capfd):
    """The frozen peer lags by several loops, and all leave one of them early."""

    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        for end in 10, 20, 30, 60, 100:
            for step in session.steps(end):
                session.exchange(model, 0.1)
                if end == 60 and step >= 40:
                    break
        session.finish(model)

    faults = {"pauses": [{"peer": 2, "at": "500 ms", "length": "6 s"}]}
    settings = {"network": with_straggler(1), "membership": {"mode": mode}, **AD_PSGD}
    results = gossamer.simulate(run, 4, faults=faults, **settings)
    assert results.peers.steps.mean() == pytest.approx(100, abs=2)
    assert SLOWEST_DECIDES not in capfd.readouterr().err


@pytest.mark.long_except("3-3 s")
@pytest.mark.parametrize(("peers", "frozen_at"), [(4, "3 s"), (3, "3 s"), (4, "1 s")])
def test_work_is_counted_across_checkpoints_that_lack_a_frozen_peer(peers, frozen_at, tmp_path):
    """A peer that freezes after 1 s has never saved."""

    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(tmp_path)
        for step in session.steps(300):
            session.exchange(model, 0.1)
            work[session.rank] += not fails
            if fails and session.rank == 0 and step >= 150:
                raise LookupError
        session.finish(model)

    work, fails = [0] * 4, True
    faults = {"pauses": [{"peer": 2, "at": frozen_at, "length": "100 s"}]}
    settings = {"network": {"compute": "100 ms"}, "timeouts": {"heartbeat": "5 min"}, **AD_PSGD}
    settings["exact_steps"] = 3
    with pytest.raises(gossamer.Error, match="LookupError"):
        gossamer.simulate(run, 4, faults=faults, checkpoint={"every": "2 s"}, **settings)
    fails = False
    saved = max(int(path.name) for path in tmp_path.glob("[0-9]*") if list(path.glob("manifest*")))
    gossamer.simulate(run, peers, **settings)
    assert saved > 120 and sum(work) / peers == pytest.approx(300 - saved, abs=4)


@pytest.mark.long_except("3900 ms-100")
@pytest.mark.parametrize("total", [100, sys.maxsize])
@pytest.mark.parametrize("frozen_at", ["3900 ms", "5 s"])
def test_resume_does_not_split_a_collective(total, frozen_at, tmp_path):
    """The others save alone, possibly after a collective that the frozen peer's last checkpoint precedes."""

    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(tmp_path)
        for step in itertools.takewhile(lambda step: step < 100, session.steps(total)):
            session.exchange(model, 0.1)
            if step % 35 == 34:
                assert session.average(numpy.float32([step])) == pytest.approx(step)
        session.finish(model)

    settings = {**AD_PSGD, "network": {"compute": "100 ms"}, "timeouts": {"stall": "2 s"}}
    settings["checkpoint"] = {"every": "2 s"}
    faults = {"pauses": [{"peer": 2, "at": frozen_at, "length": "60 s"}]}
    faults["crashes"] = [{"peer": peer, "at": "9 s"} for peer in range(3)]
    with pytest.raises(gossamer.PeerLostError, match="no peer has completed the run"):
        gossamer.simulate(run, 3, faults=faults, **settings)
    assert list(tmp_path.glob("*/manifest*"))
    gossamer.simulate(run, 3, **settings)


@pytest.mark.long
@pytest.mark.parametrize(
    ("frozen", "settings"),
    [
        ([3], {}),
        ([0], {"checkpoint": {"every": "50 steps"}}),
        ([3], {"checkpoint": {"every": "50 steps"}, "topology": "ring", "buffer_mib": 0.0005}),
    ],
    ids=str,
)
def test_others_keep_their_pace_while_a_peer_is_frozen(frozen, settings):
    def run():
        session = gossamer.Session(model := numpy.zeros(1000, numpy.float32))
        model[session.rank :: 8] = 0.008
        for _ in session.steps(200):
            session.exchange(model, 0.1)
        stats = session.stats()
        session.finish(model)
        return stats, model

    faults = {"pauses": [{"peer": peer, "at": "2 s", "length": "20 s"} for peer in frozen]}
    settings = {**AD_PSGD, "timeouts": {"heartbeat": "1 min"}, **settings}
    results = gossamer.simulate(run, 8, network={"compute": "100 ms"}, faults=faults, **settings)
    for peer, (stats, model) in enumerate(results.values):
        numpy.testing.assert_allclose(model, 0.001, rtol=1e-4)
        if peer not in frozen:
            assert stats["waited_s"] < 1 and stats["rounds"] > 0.9 * stats["steps_taken"]
    assert results.peers.steps.mean() == pytest.approx(200, rel=0.01)


@pytest.mark.long_except("3")
@pytest.mark.parametrize("frozen", range(4))
def test_exact_start_outlasts_a_frozen_peer(frozen):
    def run():
        session = gossamer.Session(model := numpy.zeros(16, numpy.float32))
        for _ in session.steps(10):
            model += session.rank
            session.exchange(model, 0.1)
        session.finish(model)
        return model

    settings = {**AD_PSGD, "exact_steps": 4, "compression": "none", "timeouts": {"stall": "1 s"}}
    for moment in range(100, 2200, 400):
        faults = {"pauses": [{"peer": frozen, "at": f"{moment} ms", "length": "3 s"}]}
        results = gossamer.simulate(run, 4, network=with_straggler(1, 7), faults=faults, **settings)
        assert results.values[0] == pytest.approx((results.peers.steps * numpy.arange(4)).mean(), rel=1e-4)


@pytest.mark.long_except("range(0, 600, 60)-0")
@pytest.mark.parametrize("frozen", [0, 2])
@pytest.mark.parametrize("moments", [range(0, 600, 60), *long(range(5, 600, 7))], ids=str)
def test_peer_that_freezes_during_a_checkpoint_stalls_nobody(frozen, moments, tmp_path):
    """Checkpoints follow each other without a break, so the moments fall into all of their phases."""

    def run():
        session = gossamer.Session(model := numpy.zeros(4, numpy.float32))
        session.resume(directory)
        waits = [0.0]
        for _ in session.steps(60):
            model[session.rank] += 1
            session.exchange(model, 0.1)
            waits.append(session.stats()["waited_s"])
        session.finish(model)
        return numpy.diff(waits).max()

    settings = {**AD_PSGD, "compression": "none", "topology": "complete"}
    settings["network"] = {"compute": "100 ms", "control": "20 ms"}
    settings["checkpoint"] = {"every": "1 steps", "keep": 1000}
    longest = []
    for moment in moments:
        directory = tmp_path / str(moment)
        faults = {"pauses": [{"peer": frozen, "at": f"{1000 + moment} ms", "length": "5 s"}]}
        waits = gossamer.simulate(run, 4, faults=faults, **settings).values
        longest += waits[:frozen] + waits[frozen + 1 :]
        manifests = list(directory.glob("*/manifest.json"))
        assert len(manifests) > 2, moment
        for manifest in manifests:
            files = [manifest.parent / file["name"] for file in json.loads(manifest.read_text())["files"]]
            # The models add up to the peers' step counts, unless only one side of an exchange is saved.
            total = sum(load_file(path)["model"] for path in files)
            assert total == pytest.approx(total.round(), abs=0.001), manifest
    assert 0.5 < max(longest) < 2


@pytest.mark.long_except("True-2")
@pytest.mark.parametrize("frozen", [0, 2])
@pytest.mark.parametrize("stops", [False, True])
def test_others_save_if_a_peer_freezes_before_the_commit(frozen, stops, tmp_path, capfd):
    """The moments cover the first checkpoint, which is periodic or follows a stop request."""

    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        session.resume(directory)
        for taken, _ in enumerate(session.steps(1000)):
            session.exchange(model, 0.1)
            if stops and taken == 9:
                session.request_stop()

    settings = {**AD_PSGD, "network": {"compute": "100 ms", "control": "30 ms"}}
    settings["checkpoint"] = {"every": "1 min" if stops else "1 s"}
    settings["timeouts"] = {"stall": "500 ms", "stop": "2 s"}
    crashes = [{"peer": peer, "at": "30 s" if stops else "6 s"} for peer in range(3)]
    for moment in range(1400, 2000, 50):
        directory = tmp_path / str(moment)
        faults = {"pauses": [{"peer": frozen, "at": f"{moment} ms", "length": "60 s"}], "crashes": crashes}
        ending = "^130$|no peer has completed" if stops else "no peer has completed"
        with pytest.raises((gossamer.Error, SystemExit), match=ending):
            gossamer.simulate(run, 3, faults=faults, **settings)
        saved = max((int(path.parent.name) for path in directory.glob("*/manifest*.json")), default=0)
        assert saved >= (9 if stops else 30), moment
    assert stops or f"peer {frozen} has not confirmed it in time" in capfd.readouterr().err


@pytest.mark.long_except("10")
@pytest.mark.parametrize("frozen", [[1, 2, 4], list(range(1, 11))], ids=len)
def test_requests_that_are_set_aside_are_limited(frozen):
    faults = {"pauses": [{"peer": peer, "at": "1 s", "length": "60 s"} for peer in frozen]}
    settings = {"topology": "complete", "timeouts": {"heartbeat": "2 min"}, "network": {"compute": "100 ms"}}
    _, stats, weight = (results := simulate_counting(80, 12, faults=faults, **settings)).values[0]
    assert (stats["waited_s"] > 1) == (len(frozen) > 8)
    assert weight == pytest.approx(results.peers.steps.mean(), rel=1e-4)


def test_processes_finish_the_job_of_a_stopped_one(tmp_path):
    """The stopped process is continued only after the others have ended their loops."""
    context = multiprocessing.get_context("fork")
    pid, ended = context.Value("i"), context.Barrier(3)

    def run():
        settings = {"checkpoint": {"every": "100 steps"}, "timeouts": {"stall": "10 min"}, "out": None}
        settings["max_weight_growth"] = 0  # the weights count the steps, so they grow a hundredfold meanwhile
        session = gossamer.Session(model := numpy.zeros(100_000, numpy.float32), **AD_PSGD, **settings)
        session.resume(tmp_path)
        for _ in session.steps(300):
            if (session.rank, session.stats()["steps_taken"]) == (2, 3):
                pid.value = os.getpid()
                signal.raise_signal(signal.SIGSTOP)
            while session.stats()["steps_taken"] == 5 and not pid.value:
                time.sleep(0.01)
            model += 1
            session.exchange(model, 0.1)
            time.sleep(0.002)
        if session.rank != 2 and ended.wait() == 0:
            os.kill(pid.value, signal.SIGCONT)
        session.finish(model)
        return session.stats()["steps_taken"], float(model.mean())

    taken, weights = zip(*launch(run, 4), strict=True)
    assert taken[2] < 30 and sum(taken) >= 4 * (300 - 6)
    assert weights == pytest.approx([sum(taken) / 4] * 4, rel=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_processes_of_a_node_follow_the_job_together(mode):
    def run():
        optimizer, numbers = sgd(model := torch.nn.Linear(1, 1)), []
        settings = {"node_group": gossamer.node_group(2), "membership": {"mode": mode}, "out": None}
        with gossamer.join(model, optimizer, **AD_PSGD, **settings) as gossip:
            for step in gossip.steps(40):
                numbers.append(step)
                optimizer.zero_grad()
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
                assert gossip.rank < 2 or len(numbers) != 2 or ahead.wait(60)
                if len(numbers) == 30:
                    ahead.set()
        return numbers

    ahead = multiprocessing.Event()
    fast, fast_twin, slow, slow_twin = launch(run, 4)
    assert (fast, slow) == (fast_twin, slow_twin) and fast[-1] == slow[-1] == 39
    assert len(set(fast)) < len(fast) and len(fast) + len(slow) >= 2 * (40 - 2)


@pytest.mark.long
@pytest.mark.parametrize("totals", [(60, 60), (60, 45)], ids=str)
def test_processes_of_a_node_resume_at_the_same_step(totals, tmp_path):
    def run(stops):
        optimizer, numbers = sgd(model := torch.nn.Linear(1, 1)), []
        with gossamer.join(
            model, optimizer, **AD_PSGD, node_group=gossamer.node_group(2), out=None
        ) as gossip:
            gossip.resume(tmp_path)
            for step in gossip.steps(totals[gossip.rank // 2]):
                numbers.append(step)
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
                time.sleep(0.02 if gossip.rank < 2 else 0.08)
                if stops and gossip.rank == 0 and step >= 25:
                    gossip.request_stop()
        return numbers

    with pytest.raises((gossamer.Error, SystemExit)):
        launch(run, 4, True)
    fast, fast_twin, slow, slow_twin = launch(run, 4, False)
    assert (fast, slow) == (fast_twin, slow_twin) and fast[0] >= 25
    if totals[0] == totals[1]:
        assert slow[0] == fast[0]


def zero_weights():
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def test_checkpoint_that_is_given_up_loses_no_update(tmp_path):
    def run():
        optimizer = torch.optim.SGD((model := zero_weights()).parameters(), lr=1)
        with gossamer.join(model, optimizer) as gossip:
            model.share_memory()  # the worker now exchanges a copy, whose changes must be copied back
            gossip.resume(tmp_path / str(moment))
            for _ in gossip.steps(24):
                optimizer.zero_grad()
                model.weight.sum().mul(-gossip.rank).backward()
                optimizer.step()
        return model.weight.detach().numpy()

    settings = {**AD_PSGD, "compression": "none", "checkpoint": {"every": "1 steps"}}
    settings["network"] = {"compute": "100 ms", "control": "100 ms"}
    for moment in range(1500, 2700, 150):
        faults = {"pauses": [{"peer": 1, "at": f"{moment} ms", "length": "1500 ms"}]}
        results = gossamer.simulate(run, 2, faults=faults, **settings)
        numpy.testing.assert_allclose(results.values, results.peers.steps[1] / 2, atol=1e-4)


@pytest.mark.long
def test_nodes_give_up_a_checkpoint_if_one_process_blocks(tmp_path, monkeypatch):
    """One process stops responding inside a checkpoint, until the other node has taken ten steps."""
    update_model = TrainingState.update_model
    blocked, released = multiprocessing.Event(), multiprocessing.Event()

    def block_once(state):
        if os.environ["RANK"] == "3" and not blocked.is_set():
            blocked.set()
            assert released.wait(120)
        update_model(state)

    def run():
        model = zero_weights()
        optimizer, since_blocked = torch.optim.SGD(model.parameters(), lr=1), 0
        settings = {"node_group": gossamer.node_group(2), "compression": "none", "out": None}
        settings["checkpoint"] = {"every": "10 steps"}
        with gossamer.join(model, optimizer, **AD_PSGD, **settings) as gossip:
            gossip.resume(tmp_path)
            for _ in gossip.steps(60):
                optimizer.zero_grad()
                model.weight.sum().mul(-1 - gossip.rank // 2).backward()
                optimizer.step()
                since_blocked += blocked.is_set()
                if gossip.rank == 0 and since_blocked >= 10:
                    released.set()
                time.sleep(0.02)
            released.set()
        return gossip.stats()["steps_taken"], model.weight.detach().numpy()

    monkeypatch.setattr(TrainingState, "update_model", block_once)
    steps, weights = zip(*launch(run, 4), strict=True)
    assert blocked.is_set()
    numpy.testing.assert_allclose(weights, (steps[0] + 2 * steps[2]) / 2, atol=1e-3)


SLOW_DISK = """
#include <unistd.h>
int fsync(int file) { return usleep(500000); }
int fdatasync(int file) { return fsync(file); }
"""

SAVES_ALONE_AND_THEN_TOGETHER = """
import time, numpy, gossamer
settings = {"checkpoint": {"every": "1 s"}, "timeouts": {"stall": "1 s"}, "exact_steps": 0, "out": None}
with gossamer.Session(model := numpy.zeros(4, numpy.float32), "ad-psgd", **settings) as session:
    session.resume("checkpoints")
    for taken, _ in enumerate(session.steps(600)):
        session.exchange(model, 0.1)
        time.sleep(2.1 if (session.rank, taken) == (2, 5) else 0.02)
    session.finish(model)
"""


@pytest.mark.long
def test_common_checkpoint_may_follow_one_that_a_slow_disk_is_still_writing(tmp_path):
    (tmp_path / "disk.c").write_text(SLOW_DISK)
    (tmp_path / "train.py").write_text(SAVES_ALONE_AND_THEN_TOGETHER)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "disk.so", "disk.c"], cwd=tmp_path, check=True)
    script = f'[ "$GOSSAMER_RANK" = 0 ] && export LD_PRELOAD=./disk.so; exec {sys.executable} train.py'
    command = [sys.executable, "-m", "gossamer", "run", "--peers", "3", "--", "sh", "-c", script]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=300)


def draw_job(seed):
    """Returns the number of peers, the settings, and whether a peer dies."""
    generator = random.Random(seed)
    draw, peers = generator.choice, generator.choice([2, 3, 5, 8])
    slow = generator.sample(range(peers), draw([0, 1, 2]))
    settings = {
        "algorithm": "ad-psgd",
        "seed": seed,
        "compression": draw(["none", "dither8"]),
        "topology": draw(["ring", "path", "complete", "one-peer-exponential"]),
        "synchronization": {"local_steps": draw([1, 1, 3])},
        "exact_steps": draw([0, 0, 4]),
        "membership": {"mode": draw(["fixed", "elastic"])},
        "checkpoint": {"every": draw(["7 steps", "2 s", "1 h"])},
        "network": {
            "compute": {"lognormal": "100 ms", "sigma": draw([0.01, 0.3])},
            "stragglers": [{"peer": peer, "factor": draw([1.2, 2, 7])} for peer in slow],
        },
        "faults": {"pauses": [{"every": draw(["5 s", "1 h"]), "length": draw(["300 ms", "3 s"])}]},
    }
    dies = settings["membership"]["mode"] == "elastic" and peers > 2 and draw([False, True])
    if dies:
        crash = {"peer": draw(range(peers)), "at": "4 s", **draw([{}, {"restart_after": "1 s"}])}
        settings["faults"]["crashes"] = [crash]
    return peers, settings, dies


@pytest.mark.long_except("[48]")  # a periodic checkpoint falls due at the last step of some peers
@pytest.mark.parametrize("seeds", [[48], *(range(first, first + 20) for first in range(0, 200, 20))], ids=str)
def test_generated_jobs_count_their_work_and_keep_the_mean(seeds, tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(16, numpy.float32))
        if not session.resume(tmp_path / str(seed)):
            model[session.rank] = session.world_size / 100
        starts.append(model.copy())
        for _ in session.steps(total):
            session.exchange(model, 0.1)
            work.append(session.rank)
        assert session.stats()["step"] == total
        session.finish(model)
        return model

    for seed in seeds:
        peers, settings, dies = draw_job(seed)
        totals = [0, 80] if seed % 2 else [0, 50, 100]  # the second job resumes and extends the first
        for done, total in itertools.pairwise(totals):
            work, starts = [], []
            results = gossamer.simulate(run, peers, **settings)
            assert len(work) / peers == pytest.approx(total - done, abs=5), (seed, settings)
            # The members of an elastic run save without waiting for the exchanges in flight.
            is_elastic = settings["membership"]["mode"] == "elastic"
            mean = numpy.mean(starts, axis=0) if is_elastic else (numpy.arange(16) < peers) / 100
            for model in () if dies else results.values:
                numpy.testing.assert_allclose(model, mean, atol=1e-7, err_msg=f"seed {seed}")


@pytest.mark.parametrize("crash", [{}, {"restart_after": "2 s"}], ids=str)
def test_steps_that_are_missed_in_the_exact_start_are_made_up(crash):
    def run():
        session = gossamer.Session(model := numpy.zeros(1, numpy.float32))
        for step in session.steps(100):
            session.exchange(model, 0.1)
            work.append(step)
        session.finish(model)

    work, faults = [], {"crashes": [{"peer": 1, "at": "200 ms", **crash}]}
    settings = {**AD_PSGD, "exact_steps": 50, "membership": {"mode": "elastic"}}
    gossamer.simulate(run, 4, network={"compute": "100 ms"}, faults=faults, **settings)
    assert len(work) / 4 == pytest.approx(100, abs=2)


def test_built_in_trainer_makes_up_the_steps_of_an_absent_peer(tmp_path):
    trainer = {
        "task": "quadratic",
        "steps": 120,
        "optimizer": {"learning_rate": 0.1},
        "schedule": {"kind": "cosine"},
    }
    files = {
        "run": {
            "topology": {"family": "complete", "peers": 4},
            "trainer": trainer,
            "exact_steps": 5,
            "algorithm": "ad-psgd",
            "membership": {"mode": "elastic"},
        },
        "network": {"compute": "100 ms"},
        "faults": {"crashes": [{"peer": 3, "at": "2 s"}]},
    }
    for name, contents in files.items():
        (tmp_path / f"{name}.yaml").write_text(json.dumps(contents))
    command = "gossamer simulate run.yaml --network network.yaml --faults faults.yaml --out out"
    subprocess.run(command.split(), cwd=tmp_path, check=True)

    results = gossamer.results(tmp_path / "out")
    survivors = results.peers.query("peer < 3")
    assert (survivors.steps.sum() + 20) / 4 == pytest.approx(120, abs=2)
    steps = results.curves.step
    assert steps.is_monotonic_increasing and steps.iloc[-2] > 110 and steps.iloc[-1] == 120
    rows = results.metrics.dropna(subset="learning_rate")
    schedule = 0.05 * (1 + numpy.cos(numpy.pi * rows.step / 120))
    assert rows.step.nunique() > 3 and list(rows.learning_rate) == pytest.approx(list(schedule), abs=0.002)


def test_simulated_exact_steps_last_as_long_as_the_slowest_peer():
    network = {"compute": {"lognormal": "100 ms", "sigma": 0.2}}
    assert simulate_counting(50, 8, network=network, exact_steps=50, seed=1).runs.seconds.item() < 1.5 * 5
