"""The exact start and the switch to gossip. ddp_test.py and node_test.py compare its steps with DDP's."""

import gc

import numpy
import pytest
import torch
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    loss_of,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn

import gossamer


def test_default_switches_to_gossip_after_25_steps():
    def run():
        model = mlp(seed=rank())
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, out=None) as gossip:
            train(model, optimizer, 24)
            assert gossip.in_exact_start
            train(model, optimizer, 1, 24)
            common, metrics = flat(model), gossip.metrics()
            assert not gossip.in_exact_start and (metrics["rounds"], metrics["lr_scale"]) == (0, 1)
            assert metrics["bytes_sent"] >= 25 * 4 * len(common)
            train(model, optimizer, 20, 25)
            assert gossip.stats()["rounds"] >= 19 and gossip.metrics()["lr_scale"] > 1.05
            return common, flat(model)

    (common, local), (other_common, other_local) = launch(run, 2)
    assert_identical(common, other_common)
    assert not torch.equal(local, other_local)


@pytest.mark.long_except("diloco")
@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "diloco"])
@pytest.mark.any_device
def test_resumes_bitwise_before_at_and_after_the_switch(algorithm, tmp_path):
    def run(resume_from):
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, algorithm, exact_steps=4) as gossip:
            if resume_from:
                gossip.resume(tmp_path / str(resume_from), read_only=True)
            assert gossip.step == resume_from
            for step in gossip.steps(20):
                train(model, optimizer, 1, step)
                if not resume_from and gossip.step in (2, 4, 9):
                    gossip.save(tmp_path / str(gossip.step))
            return flat(model)

    expected = launch(run, 3, 0)
    for step in 2, 4, 9:
        assert_identical(launch(run, 3, step), expected)


@pytest.mark.parametrize(("exact_steps", "seed"), [(12, 1), (12, 5), (12, 6), (0, 6)])
def test_asynchronous_peers_save_before_at_and_after_the_switch(exact_steps, seed, tmp_path):
    def run():
        model = numpy.zeros(8, numpy.float32)
        session = gossamer.Session(model)
        session.resume(tmp_path)
        for _ in session.steps(20):
            session.exchange(model, 0.1)
        session.finish(model)

    network = {"compute": {"lognormal": "2 ms", "sigma": 1}, "latency": {"lognormal": "1 ms", "sigma": 1}}
    settings = {"exact_steps": exact_steps, "checkpoint": {"every": "2 steps"}, "seed": seed}
    gossamer.simulate(run, 3, algorithm="ad-psgd", network=network, **settings)
    assert list(tmp_path.glob("*/*.safetensors"))


@pytest.mark.long_except("all finish early-elastic")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("steps", [(0, 2, 3), (1, 6, 6)], ids=["all finish early", "others reach gossip"])
@pytest.mark.any_device
def test_finished_peers_contribute_zeros(steps, mode):
    def run():
        model = scalar_model()
        optimizer = sgd(model, lr=1)
        settings = {"membership": {"mode": mode}, "job": {"steps": max(steps)}}
        with join(model, optimizer, "d-psgd", exact_steps=4, **settings) as gossip:
            for _ in gossip.steps(steps[rank()]):
                optimizer.zero_grad()
                (-3 * model.weight).sum().backward()
                optimizer.step()
        return model.weight.item()

    assert_close(launch(run, 3), [float(sum(steps))] * 3, 1e-5)


@pytest.mark.quick
@pytest.mark.any_device
def test_skipped_steps_keep_the_models_equal():
    def run():
        model = scalar_model()
        optimizer = sgd(model, lr=1)
        history = []
        with join(model, optimizer, exact_steps=9) as gossip:
            for step in gossip.steps(4):
                optimizer.zero_grad()
                passes = [(1, 1), (0, 1), (0, 3), (2, 2)][step][rank()]
                for _ in range(passes):
                    (-2 * model.weight).sum().backward()
                if passes:
                    optimizer.step()
                history.append(model.weight.item())
        return history, model.weight.item()

    # Rank 0's skipped steps end after it has recorded its weight.
    assert launch(run, 2) == [([2, 2, 3, 10], 10), ([2, 3, 6, 10], 10)]


def test_models_stay_equal_when_optimizer_states_differ(tmp_path):
    def run():
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, exact_steps=20, checkpoint={"every": "never"}) as gossip:
            gossip.resume(tmp_path)
            for step in gossip.steps(8):
                if (step, rank()) != (0, 0):
                    train(model, optimizer, 1, step)
                if gossip.step == 4:
                    gossip.save(tmp_path)
            return flat(model)

    uninterrupted, resumed = launch(run, 2), launch(run, 2)
    assert_identical([uninterrupted[1], *resumed], uninterrupted[:1] * 3)


@pytest.mark.long_except("2-1")
@pytest.mark.parametrize("remaining", [1, 2])
@pytest.mark.parametrize("step", range(4))
def test_backward_pass_on_one_peer_is_an_error(step, remaining):
    """The other peers would apply a part of that gradient."""

    def run():
        model = mlp()
        optimizer = sgd(model)
        with (
            raises(f"different numbers of backward passes in step {step + 1}", "no_sync()"),
            join(model, exact_steps=9),
        ):
            train(model, optimizer, step)
            if rank() == 0:
                loss_of(model, 9).backward()
            train(model, optimizer, remaining, step)

    launch(run, 2)


def test_mismatched_collective_is_an_error():
    def run():
        model = mlp()
        with raises("barrier()", "a training step"), join(model, exact_steps=5) as gossip:
            train(model, sgd(model), 1)
            gossip.barrier() if rank() else loss_of(model, 1).backward()

    launch(run, 2)


def test_keeps_no_copy_of_the_gradients():
    def large_tensors():
        gc.collect()
        tensors = [item for item in gc.get_objects() if type(item) is torch.Tensor and not item.is_meta]
        return {tensor.data_ptr() for tensor in tensors if tensor.numel() >= 2**14}

    def run():
        model = nn.Sequential(nn.Linear(6, 2**12), nn.Linear(2**12, 3))
        optimizer = sgd(model)
        with join(model, optimizer, exact_steps=2):
            before = large_tensors()
            for step in range(3):
                train(model, optimizer, 1, step)
                optimizer.zero_grad()
                assert large_tensors() == before

    launch(run, 2)


@pytest.mark.parametrize("passes_gradients", [False, True])
def test_numpy_session_equals_gradient_descent_on_the_mean(passes_gradients):
    def run():
        model = numpy.zeros(3, numpy.float32)
        session = gossamer.Session(model, out=None)
        for _ in session.steps(3):
            gradient = model - 1000 * session.rank
            if passes_gradients:
                session.gradient(gradient, 0.5)
            model -= 0.5 * gradient
            session.exchange(model, 0.5)
        local = float(model[0])
        session.finish(model)
        return local

    assert launch(run, 3) == pytest.approx([875] * 3)


@pytest.mark.long_except("ad-psgd")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
def test_peer_that_rejoins_during_the_start_gets_the_common_model(algorithm):
    def run():
        model = mlp()
        optimizer = adamw(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(40):
                train(model, optimizer, 1, step)
                if gossip.step == 20:
                    common = flat(model)
            return common, gossip.rejoined, gossip.metrics()["lr_scale"]

    crashes = [{"peer": 0, "at": "55 ms", "restart_after": "30 ms"}]
    settings = {"algorithm": algorithm, "exact_steps": 20, "lr_scale": "auto", "membership": "elastic"}
    models, rejoined, scales = zip(
        *gossamer.simulate(run, 3, faults={"crashes": crashes}, **settings).values, strict=True
    )
    assert rejoined == (True, False, False) and min(scales) > 1.05
    assert_identical(models[1:], models[:-1])


def test_ordinary_step_ends_without_a_message():
    """Counts one-way latencies in simulated time. Steps 4 and 16 compare the models."""

    def hops(steps):
        def run():
            model = mlp()
            with join(model, exact_steps=50):
                train(model, sgd(model), steps)

        return gossamer.simulate(run, 2, network={"compute": "0 s", "latency": "1 s"}).runs.seconds[0]

    assert (hops(14) - hops(6)) / 8 == pytest.approx(3, abs=0.1)
