"""PyTorch's functions for clipping, which see the mean gradient under DDP."""

import contextlib
import math

import pytest
import torch
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import assert_identical, flat, loss_of, mlp, raises, sgd
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, clip_grads_with_norm_, get_total_norm

import gossamer


def fit(clip, model=None, scales=False, **settings):
    """Returns the norms and the final weights. ``clip`` takes the handle and a list of parameters."""
    model = model or mlp(device="cpu")
    optimizer, scaler, norms = sgd(model), torch.amp.GradScaler("cpu", enabled=scales), []
    with gossamer.join(model, optimizer, out=None, **(settings or {"exact_steps": 2})) as gossip:
        for step in gossip.steps(8):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step, gossip.rank)).backward()
            scaler.unscale_(optimizer)
            norms.append(clip(gossip, list(model.parameters())))
            scaler.step(optimizer)
            scaler.update()
    return norms, flat(model)


def simulate(clip, dtype=torch.float32, **arguments):
    return gossamer.simulate(lambda: fit(clip, mlp(device="cpu").to(dtype), **arguments), 2).values


def ours(gossip, parameters):
    return gossip.clip_grad_norm_(0.1, parameters=parameters)


def pytorchs(_, parameters):
    return clip_grad_norm_(iter(parameters), max_norm=0.1)


def by_hand(_, parameters):
    norm = get_total_norm([parameter.grad for parameter in parameters])
    for parameter in parameters:
        parameter.grad *= (0.1 / (norm + 1e-6)).clamp(max=1)
    return norm


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({}, marks=pytest.mark.quick),
        {"dtype": torch.bfloat16},
        {"scales": True},
        {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 2},
    ],
    ids=str,
)
def test_does_what_ours_does(arguments):
    assert_identical(simulate(pytorchs, **arguments), simulate(ours, **arguments))


def test_subset_and_single_tensor():
    def twice(clip):
        return lambda gossip, parameters: (clip(gossip, parameters[:2]), clip(gossip, parameters[2]))

    assert_identical(simulate(twice(lambda _, some: clip_grad_norm_(some, 0.1))), simulate(twice(ours)))


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
def test_nodes(wrap):
    def run(node):
        return [fit(clip, wrap(mlp(), node), node_group=node, exact_steps=2) for clip in (pytorchs, ours)]

    for actual, expected in on_nodes(run):
        assert_identical(actual, expected)


def test_compiled_function():
    compiled = torch.compile(pytorchs, backend="eager")
    assert_identical(simulate(compiled), simulate(ours))


def test_published_algorithm_clips_locally():
    assert_identical(simulate(pytorchs, algorithm="d-psgd"), simulate(by_hand, algorithm="d-psgd"))


def test_stays_local_under_no_sync_and_outside_the_model():
    def clip(gossip, parameters):
        own = nn.Parameter(torch.zeros(2))
        own.grad = torch.tensor([3.0, 4.0]) * (1 + gossip.rank)
        assert clip_grad_norm_(own, 1.0, norm_type=1) == 7 * (1 + gossip.rank)
        clip_grad_value_(own, 0.25)
        assert own.grad.tolist() == [0.25, 0.25]
        with gossip.no_sync():
            assert clip_grad_norm_(parameters, math.inf) == get_total_norm([p.grad for p in parameters])

    simulate(clip)


def test_is_pytorchs_own_again_after_the_run():
    model = mlp(device="cpu")
    gossamer.simulate(lambda: fit(pytorchs), 2)
    assert clip_grad_norm_.__closure__[0].cell_contents is clip_grad_norm_.__wrapped__
    loss_of(model, 0).backward()
    clip_grad_value_(model.parameters(), 1e-3)
    assert model[0].weight.grad.abs().max() == pytest.approx(1e-3)


def test_error_if_nonfinite():
    def clip(_, parameters):
        parameters[0].grad.fill_(math.nan)
        clip_grad_norm_(parameters, 1.0, error_if_nonfinite=True)

    with raises("non-finite", kind=Exception):
        simulate(clip)


@pytest.mark.parametrize(
    ("clip", "fragment"),
    [
        (lambda parameters: clip_grad_value_(parameters, 0.1), "clipping by value"),
        (lambda parameters: clip_grad_norm_(parameters, 0.1, math.inf), "norm_type=inf"),
        (
            lambda parameters: clip_grads_with_norm_(parameters, 0.1, torch.tensor(1.0)),
            "clip_grads_with_norm_",
        ),
    ],
)
def test_refuses_in_the_first_step_what_needs_the_whole_mean(clip, fragment):
    steps = []

    def noted(gossip, parameters):
        steps.append(gossip.step)
        clip(parameters)

    with raises(fragment, "all-reduce"):
        simulate(noted)
    assert set(steps) == {0}
    simulate(noted, algorithm="all-reduce")


def test_measures_other_norms_locally():
    def measure(_, parameters):
        largest = max(parameter.grad.abs().max() for parameter in parameters)
        assert clip_grad_norm_(parameters, math.inf, norm_type=math.inf) == largest

    simulate(measure)


def test_bounds_each_samples_gradient_only_under_no_sync():
    def per_sample(block):
        def clip(gossip, parameters):
            for sample in range(3):
                gossip.model.zero_grad()
                with block(gossip):
                    loss_of(gossip.model, sample, gossip.rank).backward()
                    clip_grad_norm_(parameters, 0.01)
                assert get_total_norm([parameter.grad for parameter in parameters]) <= 0.01
            gossip.model.zero_grad()
            loss_of(gossip.model, 0, gossip.rank).backward()

        return clip

    simulate(per_sample(lambda gossip: gossip.no_sync()))
    with raises("several gradients", "no_sync()"):
        simulate(per_sample(lambda _: contextlib.nullcontext()))


@pytest.mark.filterwarnings("error")
def test_clipping_after_each_micro_batch_is_no_undeclared_accumulation():
    def clip(gossip, parameters):
        pytorchs(gossip, parameters)
        loss_of(gossip.model, 9, gossip.rank).backward()
        pytorchs(gossip, parameters)

    simulate(clip, exact_steps=2, gradient_accumulation_steps=2)
