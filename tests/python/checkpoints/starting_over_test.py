"""Averages, learning rates and data that a script keeps by hand, and that a resume could start over."""

import collections
import copy
import itertools
import math

import numpy
import pytest
import torch
from helpers.resumable import job, run
from helpers.training import flat, mlp, raises
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.overrides import _get_current_function_mode_stack
from torch.utils.data import DataLoader, DistributedSampler

INPUTS = torch.randn(80, 6, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(
        torch._dynamo.utils.counters, "stats", collections.Counter()
    )  # an earlier test may have compiled


def take_step(gossip, optimizer, stop, inputs=INPUTS[:4], before_update=lambda: None, model=None):
    optimizer.zero_grad()
    (model or gossip.model)(inputs).square().mean().backward()
    before_update()
    optimizer.step()
    if gossip.step == stop:
        gossip.request_stop()


# Averages. Each function takes a dict of tensors and a list of the parameters.


def interpolate(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        shadow[key].lerp_(parameter, 1e-9)  # rounding undoes it


def replace(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        shadow[key] = 0.9 * shadow[key] + (1 - 0.9) * parameter


def subtract_difference(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        difference = shadow[key] - parameter
        shadow[key].sub_(difference.mul_(torch.tensor(0.1)))


def scale_and_add_all(shadow, parameters):
    torch._foreach_mul_(list(shadow.values()), 0.9)
    torch._foreach_add_(list(shadow.values()), parameters, alpha=0.1)


def interpolate_all(shadow, parameters):
    torch._foreach_lerp_(list(shadow.values()), parameters, weight=0.1)


def assign_data_through_double(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        shadow[key].data = (shadow[key].double() * 0.9 + parameter.data.to(torch.float64) / 10).float()


def add_up(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        shadow[key] += parameter


def interpolate_vector(shadow, parameters):
    vector = parameters_to_vector(parameters)
    shadow["vector"] = torch.lerp(shadow.get("vector", vector), vector, 0.1)


def overwrite(shadow, parameters):
    for key, parameter in zip(shadow, parameters, strict=True):
        shadow[key].mul_(0).add_(parameter)


def measure_update(shadow, parameters):
    shadow["update"] = parameters[0] - shadow[0]
    shadow[0] = parameters[0].clone()


def blend_with_fixed_weights(shadow, parameters):
    shadow["blend"] = (shadow[0] + parameters[0]) / 2


def perturb(shadow, parameters):
    shadow[0].normal_().add_(parameters[0])
    shadow[1] = parameters[1] + torch.randn_like(parameters[1])


def decay_gradient(shadow, parameters):
    if parameters[0].grad is not None:
        shadow[0] = parameters[0].grad.add_(parameters[0], alpha=0.1)


def perturb_with_numpy(shadow, parameters):
    shadow[0] = parameters[0] + torch.from_numpy(numpy.ones(parameters[0].shape, "float32"))


def ascend_once(shadow, parameters):
    if "ascended" not in shadow:
        with torch.enable_grad():
            (gradient,) = torch.autograd.grad(parameters[0].square().sum(), parameters[0])
        shadow["ascended"] = parameters[0] + 0.05 * gradient


def attend_with_latents_once(shadow, parameters):
    if "features" not in shadow:
        latents = parameters[0].expand(3, -1, -1)
        shadow["features"] = latents + latents.tanh()


def add_to_noise(shadow, parameters):
    shadow["noisy"] = torch.from_numpy(numpy.ones(parameters[0].shape, "float32")).add_(parameters[0])


def replace_once(shadow, parameters):
    if "updated" not in shadow:
        replace(shadow, parameters)
        shadow["updated"] = torch.ones(1)


class Copies:
    def __init__(self, shadow):
        self.shadow = shadow

    def state_dict(self):
        return {key: value.clone() for key, value in self.shadow.items()}

    def load_state_dict(self, state):
        self.shadow.update(state)


def averaging(update, when="after", register=None, stop=None, first=0, **settings):
    model = mlp()
    optimizer, parameters = torch.optim.AdamW(model.parameters(), lr=0.01), list(model.parameters())
    shadow = {index: parameter.detach().clone() for index, parameter in enumerate(parameters)}

    @torch.no_grad()
    def update_at(place):
        if when == place and step >= first:
            update(shadow, parameters)

    optimizer.register_step_post_hook(lambda *_: update_at("hook"))
    with job(model, optimizer, **settings) as gossip:
        if register:
            gossip.register_state(ema=register(shadow))
        for iteration, step in enumerate(gossip.steps(30)):  # noqa: B007
            assert iteration < 4 or not _get_current_function_mode_stack()
            update_at("start")
            take_step(gossip, optimizer, stop, before_update=lambda: update_at("before"))
            update_at("after")
    assert not _get_current_function_mode_stack()
    return [value.tolist() for value in shadow.values()]


AVERAGES = [interpolate, replace, subtract_difference, scale_and_add_all, interpolate_all]
AVERAGES += [assign_data_through_double, add_up, interpolate_vector]


@pytest.mark.parametrize(
    ("update", "when"),
    [*((update, "after") for update in AVERAGES), *((replace, when) for when in ("start", "before", "hook"))],
)
def test_average_in_plain_tensors_is_refused_in_the_first_steps(update, when):
    with raises("ConfigError", "moving average", "register_state(ema=ema)"):
        run(averaging, update, when, stop=4)


@pytest.mark.parametrize(
    ("update", "when"),
    [
        *((update, "before") for update in (overwrite, measure_update, blend_with_fixed_weights, perturb)),
        *((update, "before") for update in (decay_gradient, perturb_with_numpy, add_to_noise)),
        *((update, "after") for update in (ascend_once, attend_with_latents_once)),
    ],
)
def test_other_arithmetic_on_the_weights_is_not_refused(update, when):
    run(averaging, update, when, stop=6)


class Offset(nn.Module):
    def __init__(self):
        super().__init__()
        self.offset, self.head = nn.Parameter(torch.zeros(6)), nn.Linear(6, 1)

    def forward(self, inputs):
        inputs += self.offset
        return self.head(inputs)


@pytest.mark.parametrize("use", ["training", "method", "evaluation"])
def test_parameter_that_is_added_to_a_batch_is_no_average(use):
    def train():
        model, batches = Offset(), [row.clone() for row in INPUTS]  # they outlive their steps
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with job(model, optimizer) as gossip:
            for step in gossip.steps(8):
                take_step(
                    gossip, optimizer, None, batches[step], model=model.forward if use == "method" else None
                )
                if use == "evaluation":
                    with torch.no_grad():
                        model(batches[-1 - step])
        return gossip.step

    assert run(train) == 8


def test_sum_that_begins_in_the_last_observed_step_is_refused():
    with raises("ConfigError", "moving average"):
        run(averaging, add_up, first=3, stop=6)


def test_average_with_rare_updates_is_refused():
    with raises("ConfigError", "moving average"):
        run(averaging, replace_once, stop=4)


@pytest.mark.parametrize(
    ("update", "register"),
    [
        (replace, lambda shadow: shadow),
        (replace, Copies),
        (interpolate_all, lambda shadow: [*shadow.values()]),
    ],
)
def test_registered_tensors_continue_their_average(update, register):
    run(averaging, update, register=register, stop=27)
    assert run(averaging, update, register=register) == run(averaging, update, out=None)


@pytest.mark.parametrize(
    ("initial", "assigns_data"),
    [
        pytest.param(lambda weights: weights, False, id="parameter"),
        pytest.param(torch.Tensor.detach, True, id="alias"),
        pytest.param(lambda weights: torch.zeros_like(weights, dtype=torch.int64), False, id="integer"),
    ],
)
def test_resume_does_not_write_into_tensors_that_the_script_replaces(initial, assigns_data):
    def train(stop=None, **settings):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with job(model, optimizer, **settings) as gossip:
            shadow = list(map(initial, model.parameters()))
            gossip.register_state(ema=shadow)
            for _ in gossip.steps(10):
                take_step(gossip, optimizer, stop)
                for index, parameter in enumerate(model.parameters()):
                    average = (0.9 * shadow[index] + 0.1 * parameter).detach()
                    if assigns_data:
                        shadow[index].data = average
                    else:
                        shadow[index] = average
        return flat(model).tolist(), [value.tolist() for value in shadow]

    run(train, 6)
    assert run(train) == run(train, out=None)


def test_average_that_begins_late_is_refused_on_the_resume(monkeypatch):
    run(averaging, replace, first=10, stop=15)
    with raises("ConfigError", "has started over", "register_state(ema=ema)"):
        run(averaging, replace, first=10)
    monkeypatch.setenv("GOSSAMER_CHECKPOINT_ACCEPT_CHANGED_JOB", "true")
    run(averaging, replace, first=10)


def test_observer_changes_no_result_and_stays_out_of_data_workers():
    def train(**settings):
        model, layer = mlp(), nn.TransformerEncoderLayer(6, 2, 8, batch_first=True).eval()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        loader = DataLoader([0], num_workers=1, collate_fn=lambda _: len(_get_current_function_mode_stack()))
        with job(model, optimizer, **settings) as gossip:
            for step in gossip.steps(5):
                assert step != 1 or list(loader) == [0]
                with torch.no_grad():
                    inputs = layer(INPUTS.view(4, 20, 6))
                with torch.device("cpu"):
                    take_step(gossip, optimizer, None, inputs)
        return flat(model).tolist()

    assert run(train) == run(train, out=None)


@pytest.mark.long
def test_compiled_model_is_compiled_once_and_its_average_is_found():
    def train():
        model, graphs = mlp(), []
        optimizer, other = torch.optim.SGD(model.parameters(), lr=0.01), copy.deepcopy(model)
        compiled = torch.compile(
            model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True
        )
        with job(model, optimizer) as gossip:
            for step in gossip.steps(8):
                take_step(gossip, optimizer, None, model=compiled)
                assert len(graphs) == 1
                if step == 3:
                    other[0].weight.data.lerp_(model[0].weight.data, 0.1)

    with raises("ConfigError", "register_state(ema=ema)"):
        run(train)


# Learning rates


def warm_up(count):
    return 0.01 * min((count + 1) / 10, 10 / (count + 1))


def cycle(count):
    return 0.01 * (1 + math.cos(math.pi * (count % 8) / 8))


def triangle(count):
    return 0.001 * (1 + abs(count % 8 - 4))


def staircase(count):
    return 0.01 * 0.9 ** (count // 5)


def restarts_after_warm_up(count):
    return 0.001 * (count + 1) if count < 3 else cycle(count - 3)


def scheduling(schedule, counter, order, stop=None, out="out", epochs=4):
    """Returns the rate of each step. ``counter`` says what the schedule is a function of."""
    model, rates, own = mlp(), [], itertools.count()
    optimizer = torch.optim.SGD(model.parameters(), lr=schedule(0))
    group = optimizer.param_groups[0]

    def count():
        return {
            "step": gossip.step,
            "own": next(own) + (order == "after"),
            "own-epoch": epoch - first_epoch + (order == "after" and index == length - 1),
            "enumerate": epoch * 10 + index + (order == "after"),
            "length": epoch * length + index + (order == "after"),
            "progress": gossip.step * 10 / length,
        }[counter]

    with job(model, optimizer, out=out) as gossip:
        first_epoch = None
        for epoch, batches in gossip.epochs(DataLoader(INPUTS, 8), epochs):
            first_epoch, length = epoch if first_epoch is None else first_epoch, len(batches)
            for index, inputs in enumerate(batches):  # noqa: B007
                if order == "before":
                    group["lr"] = schedule(count())
                rates.append(group["lr"])
                take_step(gossip, optimizer, stop, inputs)
                if order == "after":
                    group["lr"] = schedule(count())
    return rates


@pytest.mark.parametrize("order", ["before", "after"])
@pytest.mark.parametrize(
    ("counter", "stop", "words"),
    [
        ("own", 20, "register_state(scheduler=scheduler)"),
        ("enumerate", 25, "gossip.step"),
        ("length", 25, "len(batches)"),
        ("progress", 25, "len(batches)"),
    ],
)
def test_rate_that_does_not_continue_is_refused(counter, stop, words, order):
    run(scheduling, warm_up, counter, order, stop)
    with raises("ConfigError", words, "strict_checks=false"):
        run(scheduling, warm_up, counter, order, stop + 4)


def test_rate_per_epoch_that_starts_over_is_refused():
    run(scheduling, warm_up, "own-epoch", "before", 20)
    with raises("ConfigError", "begins again with 0.001 and 0.002"):
        run(scheduling, warm_up, "own-epoch", "before")


@pytest.mark.parametrize(
    ("schedule", "order", "stops"),
    [
        (warm_up, "before", [2, 9, 25]),
        (staircase, "before", [5, 14, 25]),
        (restarts_after_warm_up, "before", [26, 35]),
        (cycle, "before", [12, 16, 23, 28]),
        (cycle, "after", [10, 20, 34]),
        (triangle, "before", [4, 7, 16]),
        (triangle, "after", [8, 15, 16]),
    ],
)
def test_rate_from_the_step_continues(schedule, order, stops):
    parts = [run(scheduling, schedule, "step", order, stop) for stop in [*stops, None]]
    assert list(itertools.chain(*parts)) == [schedule(step) for step in range(40)]


DECAYS = {
    "root": lambda count: 0.01 / math.sqrt(count + 1),
    "linear": lambda count: 0.01 * (1 - count / 100),
    "cosine": lambda count: 0.01 * (1 + math.cos(math.pi * count / 60)),
    "exponential": lambda count: 0.01 * 0.98**count,
}


@pytest.mark.long_except("root-0.1-25", "cosine-0.5-24")
@pytest.mark.parametrize(("factor", "stop"), [(0.1, 25), (0.5, 24), (0.3, 25)])
@pytest.mark.parametrize("decay", DECAYS)
def test_rate_may_drop_at_the_resume_although_the_script_has_taken_the_length(decay, factor, stop):
    def schedule(count):
        return DECAYS[decay](count) * (factor if count >= 25 else 1)

    parts = [run(scheduling, schedule, "step", "before", each) for each in (stop, None)]
    assert parts[0] + parts[1] == [schedule(step) for step in range(40)]


@pytest.mark.long_except("cosine-progress")
@pytest.mark.parametrize("counter", ["length", "progress"])
@pytest.mark.parametrize("decay", DECAYS)
def test_decay_that_follows_the_remaining_length_is_refused(decay, counter):
    run(scheduling, DECAYS[decay], counter, "before", 23)
    with raises("ConfigError", "len(batches)"):
        run(scheduling, DECAYS[decay], counter, "before", 27)


def test_rate_may_jump_when_the_job_is_extended():
    def longer(count):
        return 0.01 * (1 - count / 80)

    run(scheduling, lambda count: 0.01 * (1 - count / 40), "step", "before", 25)
    assert run(scheduling, longer, "step", "before", 30, epochs=8) == list(map(longer, range(25, 30)))


# Data

SOURCES = {
    "loader": lambda: itertools.chain.from_iterable(itertools.repeat(DataLoader(INPUTS, 4))),
    "sampler": lambda: itertools.cycle(
        DataLoader(INPUTS, 2, sampler=DistributedSampler(INPUTS, 2, 0, shuffle=False))
    ),
    "slices": lambda: (INPUTS[start % 80 :][:4] for start in itertools.count(0, 4)),
}


def reading(source, per_step=1, stop=None, out="out"):
    model, batches = mlp(), SOURCES[source]()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with job(model, optimizer, out=out) as gossip:
        for _ in gossip.steps(27):
            take_step(gossip, optimizer, stop, [next(batches) for _ in range(per_step)][0])
            list(DataLoader(INPUTS, 30))  # an evaluation
    return flat(model).tolist()


@pytest.mark.parametrize(
    ("source", "per_step"), [("loader", 1), ("loader", 2), ("sampler", 1), ("slices", 1)]
)
def test_unshuffled_data_may_start_over_only_at_the_end_of_a_pass(source, per_step):
    run(reading, source, per_step, stop=20 // per_step)
    assert run(reading, source, per_step) == run(reading, source, per_step, out=None)
    run(reading, source, per_step, stop=5, out="early")
    with raises("ConfigError", "its data begins again"):
        run(reading, source, per_step, out="early")
