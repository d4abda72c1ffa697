"""A spike is settled one step late. Over both steps, it gets the weight that DDP gives it in one."""

import math

import numpy
import pytest
import torch
from helpers.nodes import needs_fsdp, on_nodes, shard, unwrapped
from helpers.training import adamw, assert_identical, flat, join, loss_of, mlp, rank, sgd
from launching import launch
from torch import nn

import gossamer

PEERS, SIZE = 4, 1024
SPIKE = 12  # the step; the first four calls after the exact start are settled at once
DIRECTION = numpy.random.default_rng(1000).choice([-1, 1], SIZE) / math.sqrt(SIZE)
# DDP clips a spike to a vector of length 1 in that direction. The norm from a sketch has an error of 3 %,
# and so has the share of an ordinary step's gradient in that direction.
TOLERANCE = 0.15


def gradient_of(step, peer, spiking):
    noise = numpy.random.default_rng(PEERS * step + peer).normal(size=SIZE)
    return torch.tensor(noise + 3000 * DIRECTION * (step == SPIKE and peer in spiking), dtype=torch.float32)


def plain_step(gossip, model, optimizer, step, loss):
    loss.backward()
    gossip.clip_grad_norm_(1.0)
    optimizer.step()


def applied_gradients(take_step, spiking, steps, directory=None, save_at=None):
    """Returns what the optimizer has got in each step, which is zero if it has not run."""
    model = nn.ParameterList([torch.zeros(24, 32), torch.zeros(256)])
    optimizer, applied = sgd(model, lr=1e-3), numpy.zeros((steps, SIZE))

    def record(*_):
        applied[step] = torch.cat([parameter.grad.flatten() for parameter in model]).numpy()

    optimizer.register_step_pre_hook(record)
    with gossamer.join(model, optimizer, exact_steps=2, out=None) as gossip:
        if directory and not save_at:
            gossip.resume(directory, read_only=True)
        for step in gossip.steps(steps):
            optimizer.zero_grad()
            loss = nn.utils.parameters_to_vector(model).dot(gradient_of(step, gossip.rank, spiking))
            take_step(gossip, model, optimizer, step, loss)
            if gossip.step == save_at:
                gossip.save(directory)
    return applied


def weights_of_spike(take_step, spiking, steps=SPIKE + 4, **settings):
    """Returns the mean gradient's component in the spike's direction, for each step from the spike on."""
    results = gossamer.simulate(lambda: applied_gradients(take_step, spiking, steps), PEERS, **settings)
    return (numpy.mean(results.values, 0) @ DIRECTION)[SPIKE:]


def torch_step(gossip, model, optimizer, step, loss):
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


@pytest.mark.parametrize(
    ("take_step", "spiking"), [(plain_step, [1]), (torch_step, [0, 2]), (plain_step, [0, 1, 2, 3])]
)
def test_next_step_makes_up_the_weight_of_a_spike(take_step, spiking):
    share = len(spiking) / PEERS  # each peer first clips its spike as if all had it
    assert weights_of_spike(take_step, spiking) == pytest.approx([share, 1 - share, 0, 0], abs=TOLERANCE)


def skipping(skipped, clips):
    def take_step(gossip, model, optimizer, step, loss):
        if (step, gossip.rank) != (skipped, 1):
            return plain_step(gossip, model, optimizer, step, loss)
        loss.backward()
        if clips:
            gossip.clip_grad_norm_(1.0)
        optimizer.zero_grad()
        gossip.skip_step()

    return take_step


def test_spike_that_the_script_skips_leaves_nothing():
    assert weights_of_spike(skipping(SPIKE, clips=True), [1]) == pytest.approx([0] * 4, abs=TOLERANCE)


def test_spike_that_the_script_replaces_within_its_step_leaves_nothing():
    def take_step(gossip, model, optimizer, step, loss):
        if step == SPIKE:
            loss.backward()
            gossip.clip_grad_norm_(1.0)
            optimizer.zero_grad()
            loss = nn.utils.parameters_to_vector(model).dot(gradient_of(step, gossip.rank, []))
        plain_step(gossip, model, optimizer, step, loss)

    assert weights_of_spike(take_step, [1]) == pytest.approx([0] * 4, abs=TOLERANCE)


def with_scaler(overflow):
    """Returns a step function in which one peer has an overflow. `overflow` is its step and its rank."""
    scalers = {}

    def take_step(gossip, model, optimizer, step, loss):
        scaler = scalers.setdefault(gossip.rank, torch.amp.GradScaler("cpu", 4))
        scaler.scale(loss * (math.inf if (step, gossip.rank) == overflow else 1)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()

    return take_step


@pytest.mark.parametrize(
    "take_step",
    [skipping(SPIKE + 1, clips=True), skipping(SPIKE + 1, clips=False), with_scaler((SPIKE + 1, 1))],
    ids=["after clipping", "without clipping", "overflow"],
)
def test_remainder_outlasts_a_skipped_step(take_step):
    assert weights_of_spike(take_step, [1]) == pytest.approx([0.25, 0, 0.75, 0], abs=TOLERANCE)


def test_peer_with_an_overflow_still_tells_that_it_has_shared_the_spike():
    weights = weights_of_spike(with_scaler((SPIKE + 1, 3)), range(PEERS))
    assert weights == pytest.approx([1, 0, 0, 0], abs=TOLERANCE)


def test_calls_for_different_parameters_have_their_own_remainders():
    def take_step(gossip, model, optimizer, step, loss):
        loss.backward()
        for parameter in model:  # these limits add up to 1
            gossip.clip_grad_norm_(math.sqrt(parameter.numel() / SIZE), parameters=parameter)
        optimizer.step()

    assert weights_of_spike(take_step, [1]) == pytest.approx([0.25, 0.75, 0, 0], abs=TOLERANCE)


@pytest.mark.parametrize("limits", [(1, 1), (1e6, 1), (math.inf, 1, math.inf)], ids=str)
@pytest.mark.parametrize("spiking", [[1], [0, 1, 2, 3]], ids=str)
def test_repeated_calls_give_a_spike_the_weight_of_the_strictest(limits, spiking):
    def take_step(gossip, model, optimizer, step, loss):
        loss.backward()
        for limit in limits:
            gossip.clip_grad_norm_(limit)
        optimizer.step()

    weights = weights_of_spike(take_step, spiking)
    # A second call clips the remainder together with that step's gradient, as DDP would clip their sum.
    lowest = 0.25 + 0.75 / math.hypot(0.75, 1) if limits == (1, 1) else 1
    assert lowest - TOLERANCE < weights.sum() < 1 + TOLERANCE


def test_spike_in_the_last_step_is_clipped():
    assert weights_of_spike(plain_step, range(PEERS), SPIKE + 1) == pytest.approx([1], abs=TOLERANCE)


def test_limit_that_is_never_reached_leaves_sgd_alone():
    def take_step(gossip, model, optimizer, step, loss):
        loss.backward()
        gossip.clip_grad_norm_(1e6)
        optimizer.step()

    results = gossamer.simulate(lambda: applied_gradients(take_step, [1], SPIKE + 2), PEERS).values
    expected = [gradient_of(step, 1, [1]).numpy() for step in range(2, SPIKE + 2)]
    assert numpy.array_equal(results[1][2:], expected)


@pytest.mark.parametrize("save_at", [SPIKE + 1, SPIKE + 2])
def test_remainder_resumes_bitwise(save_at, tmp_path):
    """The first checkpoint has an unsettled spike, and the second a remainder that a skip has left."""

    def run(save_at):
        return applied_gradients(skipping(SPIKE + 1, clips=True), [1, 2], SPIKE + 4, tmp_path, save_at)

    expected, resumed = (
        numpy.array(gossamer.simulate(lambda s=s: run(s), 3).values) for s in (save_at, None)
    )
    assert expected[1, SPIKE + 2] @ DIRECTION > 0.3
    assert numpy.array_equal(resumed[:, save_at:], expected[:, save_at:])


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", [unwrapped, pytest.param(shard, marks=needs_fsdp)])
def test_nodes_resume_a_spike_bitwise(wrap, tmp_path):
    def run(node, resumes):
        model = wrap(mlp(), node)
        optimizer = adamw(model)
        with join(model, optimizer, node_group=node) as gossip:
            if resumes:
                gossip.resume(tmp_path, read_only=True)
            for step in gossip.steps(11):
                optimizer.zero_grad()
                (loss_of(model, step) * (100 if (step, rank()) == (8, 1) else 1)).backward()
                gossip.clip_grad_norm_(0.1)
                optimizer.step()
                if step == 8 and not resumes:
                    gossip.save(tmp_path)
        return flat(model)

    expected = on_nodes(run, False)
    assert_identical(on_nodes(run, True), expected)


@pytest.mark.long
@pytest.mark.parametrize("overflow", [(SPIKE - 1, 0), (SPIKE, 0), (SPIKE + 1, 0), (SPIKE + 1, 1)], ids=str)
def test_spike_near_an_overflow_does_not_wait_for_a_collective_of_the_script(overflow, capfd):
    scaled_step = with_scaler(overflow)

    def take_step(gossip, model, optimizer, step, loss):
        scaled_step(gossip, model, optimizer, step, loss)
        torch.distributed.barrier()

    def run():
        torch.distributed.init_process_group("gloo")
        applied_gradients(take_step, [1], SPIKE + 3)

    launch(run, 2)
    assert "clipping without" not in "".join(capfd.readouterr())
