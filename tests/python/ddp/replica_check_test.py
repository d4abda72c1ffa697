"""Replicas that diverge in the exact start are an error, whatever else happens in the run."""

import itertools
import random

import numpy
import pytest
import torch
from helpers.training import assert_identical, flat, loss_of, mlp, raises, scalar_model, sgd
from torch import nn

import gossamer

FIRST_FAULTY_STEP = 6  # between the comparisons of steps 4 and 16
STEPS = 9
FAULTS = ["local gradient", "learning rate", "one weight"]
EVENTS = ["none", "overflow", "all skip", "one skips", "resume", "resume after a skip", "uneven end"]
OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    "nesterov": lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9, nesterov=True, foreach=True),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.03),
}


def scenario(fault, event):
    """Draws the remaining choices. They do not depend on the fault, so each run has a healthy twin."""
    for seed in itertools.count():
        draw = random.Random(f"{event} {seed}").choice
        peers = draw([2, 3])
        yield {
            "fault": fault,
            "event": event,
            "peers": peers,
            "faulty": draw(range(peers)),
            "mode": "fixed" if event == "resume" and seed % 2 == 0 else draw(["fixed", "elastic"]),
            "algorithm": draw(["auto", "choco-sgd", "ad-psgd"]),
            "optimizer": draw(list(OPTIMIZERS)),
            "dtype": draw([torch.float32, torch.float32, torch.bfloat16]),
            "large": draw([1.0, 1e6]),
        }


def simulate(directory, fault, event, peers, faulty, mode, algorithm, optimizer, dtype, large):
    def run(steps):
        model = mlp(device="cpu")
        model.register_parameter("unused", nn.Parameter(torch.full((300,), large)))
        model.to(dtype)
        inner = OPTIMIZERS[optimizer](model.parameters())
        scheduler = torch.optim.lr_scheduler.StepLR(inner, 4, 0.7)
        with gossamer.join(model, inner) as gossip:
            is_faulty = gossip.rank == faulty
            gossip.register_state(scheduler=scheduler)
            gossip.resume(directory)
            for step in gossip.steps(steps - (event == "uneven end" and is_faulty)):
                inner.zero_grad()
                if step == 1 and (event == "all skip" or ("skip" in event and gossip.rank == 0)):
                    continue
                overflows = event == "overflow" and step == 1
                loss = loss_of(model, step, gossip.rank)
                (loss * (torch.inf if overflows and is_faulty else 1)).backward()
                if overflows and not model[0].weight.grad.isfinite().all():
                    continue
                nn.utils.clip_grad_norm_(model.parameters(), 1)
                # As if this peer's kernels rounded differently.
                inner.param_groups[0]["lr"] *= 1 + 1e-7 * gossip.rank
                if is_faulty and step + 1 >= FIRST_FAULTY_STEP:
                    inject(fault, model, inner)
                inner.step()
                scheduler.step()
            if steps < STEPS:
                gossip.save(directory)
        return flat(model)

    settings = {"algorithm": algorithm, "exact_steps": 20, "membership": {"mode": mode}}
    if "resume" in event:
        gossamer.simulate(lambda: run(3), peers, **settings)
    return gossamer.simulate(lambda: run(STEPS), peers, **settings).values


@torch.no_grad()
def inject(fault, model, optimizer):
    if fault == "local gradient":
        for parameter in model[0].parameters():
            parameter.grad = torch.randn_like(parameter)
    elif fault == "learning rate":
        optimizer.param_groups[0]["lr"] *= 3
    elif fault == "one weight":  # which leaves the largest one as it is
        weights = model[0].weight.view(-1)
        weights[weights.abs().argsort()[len(weights) // 2]] *= 0.5


@pytest.mark.long_except("all skip")
@pytest.mark.parametrize("event", EVENTS)
def test_healthy_runs_pass(event, tmp_path):
    for index, case in enumerate(itertools.islice(scenario(None, event), 3)):
        models = simulate(tmp_path / str(index), **case)
        assert_identical(models[1:], models[:-1])


@pytest.mark.long_except("all skip-local gradient")
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("event", EVENTS)
def test_diverged_replicas_are_an_error(event, fault, tmp_path):
    for index, case in enumerate(itertools.islice(scenario(fault, event), 2)):
        # Such runs average their models after every step, so these cannot diverge.
        states_may_differ = event in ("one skips", "resume after a skip") or (
            event == "resume" and case["mode"] == "elastic"
        )
        if fault != "local gradient" and states_may_differ:
            continue
        if fault == "one weight" and event == "uneven end":  # the peer leaves only its digest behind
            continue
        with raises("replicas have diverged", "reduced gradients", "exact_steps=0"):
            simulate(tmp_path / str(index), **case)


@pytest.mark.long_except("1-fixed")
@pytest.mark.filterwarnings("ignore:all peers appear to train on identical batches")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("first_local_step", [1, 2, 17, 20])
def test_error_names_the_step_and_the_tensor(first_local_step, mode):
    """The loop replaces the averaged gradient with a local one, as Opacus does."""

    def run():
        model = scalar_model(1)
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(25):
                model.weight.sum().backward()
                model.weight.grad.fill_(gossip.rank == 2 and step + 1 >= first_local_step)
                optimizer.step()

    with raises(f"diverged by step {first_local_step} ('weight' differs by 0.1 between peers 0 and 2)"):
        gossamer.simulate(run, 3, exact_steps=20, membership={"mode": mode})
    gossamer.simulate(run, 3, exact_steps=0, membership={"mode": mode})


def test_peers_are_compared_before_a_finished_one_copies_their_model():
    def run():
        model = numpy.array([9, 0], numpy.float32)
        session = gossamer.Session(model)
        for step in session.steps(9 if session.rank else 2):
            session.gradient(numpy.zeros_like(model), 0.1)
            model[1] += step == 6 and session.rank == 2
            session.exchange(model, 0.1)
        session.finish(model)

    with raises("diverged by step 7 ", "peers 1 and 2"):
        gossamer.simulate(run, 3, exact_steps=20)


@pytest.mark.sampled
@pytest.mark.parametrize("large", [1, 1e4, 1e8])
@pytest.mark.parametrize(("steps", "error"), [(3, 1e-4), (7, 1e-2)])
def test_large_weights_hide_nothing_in_a_single_tensor(large, steps, error):
    """The last step is not one that compares the models."""

    def run(error):
        model = numpy.repeat(numpy.float32([large, 0.01]), 20)
        session = gossamer.Session(model)
        for step in session.steps(steps):
            session.gradient(numpy.zeros_like(model), 0.1)
            if step == steps - 1 and session.rank:
                model[:] = numpy.nextafter(model, numpy.inf)
                model[-1] += error
            session.exchange(model, 0.1)
        session.finish(model)

    gossamer.simulate(lambda: run(0), 2, exact_steps=20)
    with raises(f"diverged by step {steps} ", "exact_steps=0"):
        gossamer.simulate(lambda: run(error), 2, exact_steps=20)


def test_loss_scales_may_differ_after_a_skipped_step():
    def run():
        model = mlp(device="cpu")
        optimizer, scaler = sgd(model), torch.amp.GradScaler("cpu")
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(4):
                optimizer.zero_grad()
                if (step, gossip.rank) != (0, 0):
                    scaler.scale(loss_of(model, step, gossip.rank) * (1 if step else torch.inf)).backward()
                    scaler.unscale_(optimizer)
                    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                    scaler.step(optimizer)
                    scaler.update()
        return scaler.get_scale()

    assert gossamer.simulate(run, 2).values == [65536, 32768]
