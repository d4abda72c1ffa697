"""Calls that only measure the gradient, compared with the norm of the mean of all ranks' gradients."""

import math
import warnings

import numpy
import pytest
import torch
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import adamw, assert_identical, flat, needs_sparse_norm, sgd
from torch import nn
from torch.nn.utils import clip_grad_norm_, get_total_norm

import gossamer

PEERS = 4
WARM_UP = 5
TEACHER = torch.randn(12, 5, generator=torch.Generator().manual_seed(3))


def classifier():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(12, 24), nn.Tanh(), nn.Linear(24, 5))


def classifier_loss(model, generator):
    inputs = torch.randn(8, 12, generator=generator)
    labels = (inputs @ TEACHER + 3 * torch.randn(8, 5, generator=generator)).argmax(1)
    return nn.functional.cross_entropy(model(inputs), labels)


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def by_total_norm(_, parameters):
    return whole(get_total_norm([parameter.grad for parameter in parameters if parameter.grad is not None]))


def by_infinite_bound(_, parameters):
    return clip_grad_norm_(parameters, math.inf)


def fit(measure, subsets=(slice(None),), *, model=None, loss=classifier_loss, steps=40, **options):
    """Returns each step's measurements and gradients, and the weights. ``measure`` may return None."""
    model = model or classifier()
    optimizer = options.pop("optimizer", sgd)(model)
    bound, before_step = options.pop("bound", None), options.pop("before_step", None)
    norms, gradients = [], []
    with gossamer.join(model, optimizer, **{"out": None, "exact_steps": WARM_UP} | options) as gossip:
        parameters = list(model.parameters())
        if before_step:
            before_step(gossip)
        for step in range(gossip.step, steps):
            optimizer.zero_grad()
            loss(model, torch.Generator().manual_seed(100 * step + gossip.rank)).backward()
            found = [torch.zeros(p.shape) if p.grad is None else whole(p.grad).to_dense() for p in parameters]
            gradients.append([gradient.flatten().clone() for gradient in found])
            measured = [measure(gossip, parameters[subset]) for subset in subsets]
            norms.append([math.nan if norm is None else norm.item() for norm in measured])
            if bound:
                clip_grad_norm_(parameters, bound)
            optimizer.step()
            if before_step:
                before_step(gossip)
    return numpy.array(norms), gradients, flat(model)


def simulate(*args, peers=PEERS, model=classifier, **options):
    return gossamer.simulate(lambda: fit(*args, model=model(), **options), peers, seed=1).values


def errors_of(results, subsets=(slice(None),)):
    """Returns the logarithms of rank 0's measurements over the true norms, by step and subset."""
    true = [
        [torch.stack([torch.cat(own[subset]) for own in step]).mean(0).norm().item() for subset in subsets]
        for step in zip(*(gradients for _, gradients, _ in results), strict=True)
    ]
    return numpy.log(results[0][0] / numpy.array(true))


def assert_accurate(errors, bias=0.15, noise=0.3):
    """A peer's own norm would have a bias of about 0.6."""
    assert abs(errors[:WARM_UP]).max() < 1e-5
    assert abs(errors[WARM_UP:].mean(0)).max() < bias
    assert errors[WARM_UP:].std(0).max() < noise


def only_on_rank_0(measure):
    return lambda gossip, parameters: measure(gossip, parameters) if gossip.rank == 0 else None


SUBSETS = slice(None), slice(0, 2), slice(2, 3)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.quick),
        {"bound": 0.1},
        {"optimizer": adamw},
        {"optimizer": adamw, "bound": 0.1},
        {"optimizer": adamw, "lr_scale": 1},
        {"algorithm": "d-psgd", "preset": "tuned"},
        {"algorithm": "ad-psgd", "preset": "tuned"},
        {"synchronization": {"local_steps": 2}},
    ],
    ids=lambda options: ",".join(
        f"{key}={getattr(value, '__name__', value)}" for key, value in options.items()
    ),
)
def test_one_rank_gets_the_norm_of_the_mean(options):
    assert_accurate(errors_of(simulate(only_on_rank_0(by_total_norm), SUBSETS, **options), SUBSETS))


def test_all_functions_agree():
    def measure(gossip, parameters):
        expected = by_total_norm(gossip, parameters)
        views = [parameter.grad.detach().view(-1) for parameter in parameters]
        results = [
            by_infinite_bound(gossip, parameters),
            gossip.clip_grad_norm_(math.inf, parameters=parameters),
            get_total_norm(tensors=iter(views)),
            (get_total_norm([*views, torch.tensor([0.3, 0.4])]).square() - 0.25).sqrt(),
        ]
        assert [result.item() for result in results] == pytest.approx([expected.item()] * 4, rel=1e-4)
        return expected

    simulate(measure, SUBSETS, steps=12, peers=2)


@pytest.mark.parametrize("options", [{}, {"optimizer": adamw, "bound": 0.1}], ids=["sgd", "clipped adamw"])
def test_lone_calls_change_nothing(options):
    def with_lone_calls(gossip, parameters):
        if gossip.rank == gossip.step % 3:
            by_infinite_bound(gossip, parameters[1:])
            gossip.clip_grad_norm_(math.inf)
            by_total_norm(gossip, parameters)
        return by_infinite_bound(gossip, parameters)

    def only_late(gossip, parameters):
        return by_infinite_bound(gossip, parameters) if gossip.step == 19 else None

    runs = [
        simulate(measure, steps=20, **options)
        for measure in (by_infinite_bound, with_lone_calls, only_late, lambda *_: None)
    ]
    for usual, lone, late, never in zip(*runs, strict=True):
        assert numpy.array_equal(lone[0], usual[0])
        assert late[0][-1] == usual[0][-1]
        for _, _, weights in usual, lone, late:
            assert_identical(weights, never[2])


def by_loose_bound(_, parameters):
    return clip_grad_norm_(parameters, 1e4)


@pytest.mark.long_except("before-adamw", "after-sgd")
@pytest.mark.parametrize("optimizer", [sgd, adamw])
@pytest.mark.parametrize("place", ["before", "between", "after", "after the step"])
def test_lone_call_with_a_loose_bound_changes_nothing(place, optimizer):
    def run(lone_steps):
        def alone(here, gossip):
            if here == place and gossip.rank == 0 and gossip.step in lone_steps:
                by_loose_bound(gossip, list(model.parameters()))

        def clip_each_layer(gossip, parameters):
            alone("before", gossip)
            first = clip_grad_norm_(parameters[:2], 0.1)
            alone("between", gossip)
            second = clip_grad_norm_(parameters[2:], 0.2)
            alone("after", gossip)
            return first + second

        def after_step(gossip):
            if gossip.step:
                alone("after the step", gossip)

        model = classifier()
        return fit(clip_each_layer, model=model, steps=25, optimizer=optimizer, before_step=after_step)

    def results(lone_steps):
        return gossamer.simulate(lambda: run(lone_steps), 3, seed=1).values

    usual = results(())
    for lone_steps in range(25), (12, 13, 20):
        for (norms, _, weights), expected in zip(results(lone_steps), usual, strict=True):
            assert numpy.array_equal(norms, expected[0])
            assert_identical(weights, expected[2])


def test_loose_bound_gives_the_norm_of_the_mean_also_after_a_resume(tmp_path):
    def saves(gossip):
        if gossip.step == 21:
            gossip.save(tmp_path)

    def resumes(gossip):
        if gossip.step == 0:
            gossip.resume(tmp_path)

    measure = only_on_rank_0(by_loose_bound)
    first, resumed = (simulate(measure, bound=0.1, before_step=action) for action in (saves, resumes))
    assert_accurate(errors_of(first))
    assert numpy.array_equal(resumed[0][0], first[0][0][21:])


def test_loose_bound_that_clips_in_every_step_is_not_taken_for_the_scripts_own_scaling():
    def measure(_, parameters):
        return clip_grad_norm_(parameters, 50)

    def large_loss(model, generator):
        return 1e4 * classifier_loss(model, generator)

    norms, _, _ = simulate(measure, loss=large_loss, bound=0.1, steps=60, peers=2)[0]
    assert norms.min() > 50


def test_loose_bound_still_clips():
    def run():
        model = classifier()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, out=None, exact_steps=WARM_UP):
            for step in range(16):
                optimizer.zero_grad()
                scale, bound = (1e6, 50) if step == 15 else (1, 0.1)
                (scale * classifier_loss(model, torch.Generator().manual_seed(step))).backward()
                clip_grad_norm_(model.parameters(), bound)
                clipped = torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).norm()
                optimizer.step()
        return clipped.item()

    assert gossamer.simulate(run, 2, seed=1).values == pytest.approx([50, 50], rel=0.2)  # their batches agree


@pytest.mark.parametrize("exact_steps", [1, 25])
def test_first_call_right_after_the_warm_up(exact_steps):
    def measure(gossip, parameters):
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            return by_total_norm(gossip, parameters) if gossip.step >= exact_steps else None

    errors = errors_of(simulate(measure, steps=exact_steps + 4, exact_steps=exact_steps, peers=8))
    assert abs(errors[exact_steps:].mean()) < 0.3  # a peer's own norm would have 0.9


def test_warns_until_gradients_have_been_compared():
    def run(exact_steps):
        warned = []

        def measure(gossip, parameters):
            if gossip.rank == 0:
                with warnings.catch_warnings(record=True) as caught:
                    warnings.simplefilter("always")
                    by_total_norm(gossip, parameters)
                warned.extend((gossip.step, str(warning.message)) for warning in caught)

        fit(measure, steps=8, exact_steps=exact_steps)
        return warned

    warned = gossamer.simulate(lambda: run(0), 2).values[0]
    assert [step for step, _ in warned] == [0, 1]
    assert all("get_total_norm()" in message and "exact_steps=1" in message for _, message in warned)
    assert gossamer.simulate(lambda: run(1), 2).values[0] == []


def test_follows_what_the_script_does_to_the_gradients():
    def measure(gossip, parameters):
        before = by_total_norm(gossip, parameters)
        for parameter in parameters:
            parameter.grad /= 64
        assert by_total_norm(gossip, parameters) == pytest.approx(before / 64)

    simulate(measure, steps=16, peers=2)


def test_gradients_of_the_last_step_and_of_a_short_window():
    def run():
        model, norms, gradients = classifier(), [], []
        optimizer = sgd(model)
        with gossamer.join(
            model, optimizer, out=None, exact_steps=3, gradient_accumulation_steps=2
        ) as gossip:
            for step in range(30):
                optimizer.zero_grad()
                for part in range(2):
                    generator = torch.Generator().manual_seed(100 * step + 10 * part + gossip.rank)
                    classifier_loss(model, generator).backward()
                    if gossip.rank == 0 and step and not part:  # this must not reduce
                        norms.append([by_infinite_bound(gossip, model.parameters()).item()])
                    if step:
                        gradients.append(
                            [parameter.grad.flatten().clone() for parameter in model.parameters()]
                        )
                optimizer.step()
                if gossip.rank == 0 and step:
                    norms.append([by_total_norm(gossip, model.parameters()).item()])
        return numpy.array(norms), gradients, None

    errors = errors_of(gossamer.simulate(run, PEERS).values)
    in_window, after_step = errors[::2], errors[1::2]
    assert abs(after_step[:2]).max() < 1e-5
    assert abs(in_window.mean()) < 0.2 and abs(after_step.mean()) < 0.15


def test_own_norm_where_ddp_has_that():
    def own_norm(tensors):
        return pytest.approx(torch.cat([tensor.flatten() for tensor in tensors]).norm().item())

    def measure(gossip, parameters):
        gradients = [parameter.grad for parameter in parameters]
        assert get_total_norm(parameters).item() == own_norm(parameters)
        with gossip.no_sync():
            assert get_total_norm(gradients).item() == own_norm(gradients)
            assert clip_grad_norm_(parameters, 100).item() == own_norm(gradients)
        copies = [nn.Parameter(parameter.detach().clone()) for parameter in parameters]
        for copy, gradient in zip(copies, gradients, strict=True):
            copy.grad = gradient
        assert clip_grad_norm_(copies, 100).item() == own_norm(gradients)

    simulate(measure, steps=8, peers=2)


@pytest.mark.parametrize("sparse", [False, pytest.param(True, marks=needs_sparse_norm)])
def test_table_whose_norm_comes_from_a_few_rows(sparse):
    """The peers share the gradients of the frequent rows, and not those of the others."""

    def table():
        torch.manual_seed(1)
        return nn.Embedding(4000, 16, sparse=sparse)

    def loss(model, generator):
        rare = torch.randint(4000, (64,), generator=generator)
        return (model(torch.cat([torch.tensor([3, 17, 17, 1234]).repeat(4), rare])) - 1).square().mean()

    results = simulate(
        by_total_norm, model=table, loss=loss, steps=20, optimizer=lambda model: sgd(model, 0.01)
    )
    assert abs(errors_of(results)[WARM_UP:]).max() < 0.15


def test_output_layer_of_a_language_model():
    frequencies = 1 / torch.randperm(3000, generator=torch.Generator().manual_seed(0)).add(1)

    def language_model():
        torch.manual_seed(1)
        return nn.Sequential(nn.Embedding(3000, 8), nn.Linear(8, 3000))

    def loss(model, generator):
        inputs, labels = torch.multinomial(frequencies, 128, True, generator=generator).split(64)
        return nn.functional.cross_entropy(model(inputs), labels)

    subsets = slice(None), slice(1, 2), slice(2, 3)
    assert_accurate(errors_of(simulate(by_total_norm, subsets, model=language_model, loss=loss), subsets))


@pytest.mark.filterwarnings("ignore:all peers appear to train on identical batches")
def test_parameter_for_which_only_other_ranks_have_a_gradient():
    def run():
        def loss(model, generator):
            return model[min(ranks[0], 1)](torch.ones(6)).sum()

        ranks = []
        model = nn.ModuleList([nn.Linear(6, 6), nn.Linear(6, 6)])
        note = {"before_step": lambda gossip: ranks.append(gossip.rank)}
        return fit(by_infinite_bound, subsets, model=model, loss=loss, steps=16, **note)

    subsets = slice(None), slice(2, 4)
    assert abs(errors_of(gossamer.simulate(run, PEERS).values, subsets)).max() < 0.02


@pytest.mark.parametrize("stop", [WARM_UP, 21, 22])
def test_resumes_bitwise(stop, tmp_path):
    def saves(gossip):
        if gossip.step == stop:
            gossip.save(tmp_path)

    def resumes(gossip):
        if gossip.step == 0:
            gossip.resume(tmp_path)

    options = {"steps": 32, "optimizer": adamw, "bound": 0.1}
    runs = [simulate(by_total_norm, SUBSETS, before_step=action, **options) for action in (saves, resumes)]
    for first, resumed in zip(*runs, strict=True):
        assert numpy.array_equal(resumed[0], first[0][stop:])


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)])
def test_nodes(wrap):
    def measure(gossip, parameters):

        norm = by_total_norm(gossip, parameters)
        if gossip.rank < (2 if wrap is shard else 1):
            assert by_infinite_bound(gossip, parameters).item() == pytest.approx(norm.item(), rel=1e-4)
        return norm

    results = on_nodes(lambda node: fit(measure, SUBSETS, model=wrap(classifier(), node), node_group=node))
    assert_accurate(errors_of(results, SUBSETS))
    assert numpy.array_equal(results[0][0], results[1][0])  # or an adaptive bound would split the node
