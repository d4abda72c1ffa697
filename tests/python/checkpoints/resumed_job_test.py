"""Nothing in a resumed job silently starts over, or silently keeps a value that the script has changed."""

import contextlib
import copy
import itertools
import math
import warnings

import pytest
import torch
from helpers.resumable import job, run
from helpers.training import raises, scalar_model
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def accept(monkeypatch):
    """Returns a function after which jobs have the setting checkpoint.accept_changed_job, or lack it."""
    return lambda value=True: monkeypatch.setenv("GOSSAMER_CHECKPOINT_ACCEPT_CHANGED_JOB", str(value).lower())


def take_step(gossip, optimizer, stop=None, x=1.0):
    optimizer.zero_grad()
    (gossip.model(torch.full((1,), float(x))) - 1).square().sum().backward()
    optimizer.step()
    if gossip.step == stop:
        gossip.request_stop()


# Hyperparameters

SCHEDULES = {
    "none": lambda optimizer, period: None,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "sequential": lambda optimizer, period: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, period)],
        [3],
    ),
    "one-cycle": lambda optimizer, period: lr_scheduler.OneCycleLR(
        optimizer, optimizer.defaults["lr"], total_steps=period
    ),
}


def scheduled(kind, lr=0.01, period=20, decay=0.1, stop=None, order="before", out="out"):
    """Returns the learning rate and the weight decay of each step."""
    model, values = scalar_model(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, weight_decay=decay, momentum=0.9)
    if order == "before":
        scheduler = SCHEDULES[kind](optimizer, period)
    with job(model, optimizer, out=out) as gossip:
        if order == "after":
            gossip.resume("checkpoints")
            scheduler = SCHEDULES[kind](optimizer, period)
        if scheduler:
            gossip.register_state(scheduler=scheduler)
        for _ in gossip.steps(15):
            values += [optimizer.param_groups[0][name] for name in ("lr", "weight_decay")]
            take_step(gossip, optimizer, stop)
            if scheduler:
                scheduler.step()
    return values


@pytest.mark.parametrize(
    ("kind", "order", "change", "words"),
    [
        ("none", "before", {"lr": 0.02}, "lr of SGD is 0.02 here, but 0.01 in the checkpoint"),
        ("cosine", "before", {"decay": 0.2}, "weight_decay of SGD is 0.2 here"),
        ("cosine", "before", {"period": 30}, "T_max of CosineAnnealingLR is 30 here, but 20"),
        ("cosine", "after", {"lr": 0.02, "period": 30}, "T_max"),
        ("sequential", "before", {"lr": 0.02, "period": 30}, "CosineAnnealingLR.T_max"),
        ("sequential", "after", {"lr": 0.02}, "lr of SGD"),
        ("one-cycle", "before", {"lr": 0.02, "period": 30}, "total_steps"),
    ],
)
def test_changed_hyperparameter_is_refused_until_it_is_accepted(kind, order, change, words, accept):
    expected = run(scheduled, kind, **change, out=None)
    run(scheduled, kind, order=order, stop=5)
    for _ in range(2):  # the refused job has left the checkpoint as it was
        with raises("ConfigError", words, "checkpoint.accept_changed_job"):
            run(scheduled, kind, order=order, **change)
    accept()
    assert run(scheduled, kind, order=order, **change, stop=9) == pytest.approx(expected[10:18])
    accept(False)
    assert run(scheduled, kind, order=order, **change) == pytest.approx(expected[18:])


@pytest.mark.parametrize(
    ("order", "change", "words"),
    [
        ("before", {"lr": 0.02}, "lr of SGD is 0.02 here, but 0.01"),
        ("after", {"period": 30}, "T_max of CosineAnnealingLR is 30 here, but 20"),
    ],
)
def test_job_without_steps_left_does_not_pass_for_one_with_other_values(order, change, words, accept):
    run(scheduled, "cosine", order=order)
    for _ in range(2):
        with raises("ConfigError", "no steps left", words):
            run(scheduled, "cosine", order=order, **change)
    assert run(scheduled, "cosine", order=order) == []
    accept()

    def warned():
        with pytest.warns(UserWarning, match=words):
            return scheduled("cosine", order=order, **change)

    assert run(warned) == []


def test_other_class_of_scheduler_is_refused():
    run(scheduled, "cosine", stop=5)
    with raises("ConfigError", "is OneCycleLR here, but CosineAnnealingLR in the checkpoint"):
        run(scheduled, "one-cycle")


def test_script_that_assigns_its_rate_is_not_refused():
    def train(lr, stop=None):
        model, rates = scalar_model(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=lr)
        with job(model, optimizer) as gossip:
            for step in gossip.steps(6):
                optimizer.param_groups[0]["lr"] = lr / (step + 1)
                take_step(gossip, optimizer, stop)
                rates.append(optimizer.param_groups[0]["lr"])
        return rates

    run(train, 0.03, stop=3)
    assert run(train, 0.04) == [0.04 / 4, 0.04 / 5, 0.04 / 6]  # the first of them is the saved rate


# The code between loops


def phases(stop=None, second_lr=0.02, leaves_first=False, saves=False, out="out", first_lr=0.05):
    """The second phase has a new head and a new optimizer, which the script does not attach."""
    model = scalar_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=first_lr, momentum=0.5)
    with job(model, optimizer, algorithm="d-psgd", out=out) as gossip:
        for step in gossip.steps(100 if leaves_first else 4):
            take_step(gossip, optimizer, stop)
            if step == 3 and leaves_first:
                break
        model.load_state_dict({"weight": torch.zeros(1, 1)})
        if saves:
            gossip.save(f"{out}/checkpoints")
        optimizer = torch.optim.SGD(model.parameters(), lr=second_lr, momentum=0.9)
        for _ in gossip.steps(12):
            take_step(gossip, optimizer, stop)
    return model.weight.item()


@pytest.mark.parametrize(
    ("options", "stops"), [({}, [2, 4, 7, 9]), ({"leaves_first": True}, [7]), ({"saves": True}, [7, 9])]
)
def test_second_phase_keeps_its_progress(options, stops):
    for stop in stops:
        run(phases, stop, **options)
    assert run(phases, **options) == run(phases, **options, out="whole")


def test_optimizer_of_a_later_loop_is_no_change_in_a_job_without_steps_left():
    run(phases, 4)
    assert run(phases) == run(phases)
    with raises("ConfigError", "no steps left", "lr of SGD is 0.07 here"):
        run(phases, first_lr=0.07)


def test_rate_that_the_script_sets_between_loops_applies():
    def train(second_lr, stop=None):
        model, rates = scalar_model(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with job(model, optimizer) as gossip:
            for total in 2, 8:
                for _ in gossip.steps(total):
                    rates.append(optimizer.param_groups[0]["lr"])
                    take_step(gossip, optimizer, stop)
                    optimizer.param_groups[0]["lr"] /= 2
                optimizer.param_groups[0]["lr"] = second_lr
        return rates

    run(train, 0.04, stop=4)
    assert run(train, 0.04, stop=5) == [0.01]
    assert run(train, 0.08, stop=6) == [0.08]
    assert run(train, 0.08) == [0.04, 0.02]


def test_code_between_loops_draws_the_same_random_numbers():
    def train(stop=None):
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with job(model, optimizer) as gossip:
            for total in 2, 8:
                split = torch.randperm(20).tolist()
                for _ in gossip.steps(total):
                    take_step(gossip, optimizer, stop, torch.rand(()))
        return split

    assert run(train, stop=4) == run(train, stop=6) == run(train)


def stages(kind, stop=None, first_lr=0.05, out="out"):
    model = torch.nn.Sequential(scalar_model(0.5), scalar_model(0.5))
    optimizer = torch.optim.SGD(model[1].parameters(), lr=0.1, momentum=0.5)
    with job(model, optimizer, out=out) as gossip:
        gossip.resume(f"{out}/checkpoints")
        for total, lr in (4, first_lr), (8, 0.01), (12, 0.002):
            optimizer.param_groups[0]["lr"] = lr
            if (kind, total) == ("unfreezes", 8):
                optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.03})
            if kind == "breaks":
                model[1].weight.data *= 0.5 if total > 4 else 1
            for step in gossip.steps(12 if kind == "breaks" else total):
                if step >= total:
                    break
                model.zero_grad()
                take_step(gossip, optimizer, stop)
    return [layer.weight.item() for layer in model]


@pytest.mark.parametrize(
    ("kind", "first_lr"), [("rates", 0.05), ("rates", 0.07), ("unfreezes", 0.05), ("breaks", 0.05)]
)
def test_stages_that_set_up_their_optimizer_resume_in_the_right_one(kind, first_lr):
    run(stages, kind, 6)
    run(stages, kind, 10, first_lr)
    assert run(stages, kind, None, first_lr) == run(stages, kind, out="whole")


# Data that starts over


def cycle(period, stop=None, follows_step=False, total=12):
    model, seen = scalar_model(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    batches = itertools.cycle(range(period))
    with job(model, optimizer) as gossip:
        for step in gossip.steps(total):
            with gossip.averaged_model():  # an evaluation precedes the first batch
                pass
            seen.append(step % period if follows_step else next(batches))
            take_step(gossip, optimizer, stop, x=seen[-1] / period)
    return seen


def test_data_that_starts_over_is_refused_until_that_is_accepted(accept):
    run(cycle, 100, stop=8)
    with raises("ConfigError", "step 8", "epochs()", "register_state()", "strict_checks=false"):
        run(cycle, 100)
    accept()
    assert run(cycle, 100)[:3] == [0, 1, 2]


def test_job_of_several_long_passes_can_be_extended():
    run(cycle, 70, total=140)
    assert run(cycle, 70, total=143) == [0, 1, 2]


def test_batch_that_the_script_has_fetched_ahead_is_not_refused():
    def train(stop=None):
        torch.manual_seed(0)
        model, x = scalar_model(), torch.rand(())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with job(model, optimizer) as gossip:
            for _ in gossip.steps(12):
                take_step(gossip, optimizer, stop, x)
                x = torch.rand(())
        return gossip.step

    assert [run(train, stop=8), run(train)] == [8, 12]


@pytest.mark.parametrize(("period", "follows_step"), [(1, False), (4, False), (4, True), (5, True)])
def test_data_that_would_return_to_its_first_batch_continues(period, follows_step):
    run(cycle, period, 8, follows_step)
    assert run(cycle, period, None, follows_step) == [step % period for step in range(8, 12)]


# Unregistered objects


@pytest.mark.parametrize("settings", [{"out": None}, {"checkpoint": {"every": "never"}}])
def test_job_without_checkpoints_needs_no_registration(settings):
    def train():
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        scheduler, ema = lr_scheduler.StepLR(optimizer, 1, 0.5), AveragedModel(model)
        with warnings.catch_warnings(), job(model, optimizer, **settings) as gossip:
            warnings.simplefilter("error")
            for _ in gossip.steps(3):
                take_step(gossip, optimizer)
                scheduler.step()
                ema.update_parameters(model)
        return scheduler.get_last_lr()

    assert run(train) == [0.01 / 8]


@pytest.mark.parametrize("is_kept", [False, True])
def test_scheduler_of_an_earlier_search_for_the_rate_needs_no_registration(is_kept):
    def train(stop=None):
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
        search = lr_scheduler.ExponentialLR(optimizer, 2)
        for _ in range(4):
            optimizer.step()
            search.step()
        if is_kept:
            optimizer.param_groups[0]["lr"] = 0.004
        else:
            del search
        with job(model, optimizer) as gossip:
            for _ in gossip.steps(12):
                take_step(gossip, optimizer, stop)
        return model.weight.item()

    run(train, stop=6)
    assert run(train) == pytest.approx(1 - (1 - 2 * (0.004 if is_kept else 0.016)) ** 12)


def test_scheduler_that_steps_only_between_epochs_is_refused_before_that():
    def train():
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        scheduler = lr_scheduler.StepLR(optimizer, 1)
        with job(model, optimizer) as gossip:
            for _ in gossip.steps(3):
                take_step(gossip, optimizer)
            scheduler.step()

    with raises("ConfigError", "scheduler is not registered"):
        run(train)


def test_one_registered_scheduler_does_not_hide_another():
    def train():
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        warm_up, decay = lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 100)
        with job(model, optimizer) as gossip:
            gossip.register_state(decay=decay)
            for step in gossip.steps(3):
                assert step == 0
                take_step(gossip, optimizer)
                warm_up.step()

    with raises("ConfigError", "the LinearLR is not registered", "register_state(scheduler=scheduler)"):
        run(train)


def interpolate(other, model):
    for theirs, own in zip(other.parameters(), model.parameters(), strict=True):
        theirs.data.lerp_(own.data, 0.1)


def interpolate_state(other, model):
    for theirs, own in zip(other.state_dict().values(), model.state_dict().values(), strict=True):
        theirs.copy_(0.9 * theirs + 0.1 * own)


def overwrite(other, model):
    other.load_state_dict(model.state_dict())


def overwrite_in_bfloat16(other, model):
    for theirs, own in zip(other.bfloat16().parameters(), model.parameters(), strict=True):
        theirs.data.copy_(own)


def overwrite_with_rounding(other, model):
    for theirs, own in zip(other.parameters(), model.parameters(), strict=True):
        theirs.data.copy_((own * 64).ceil() / 64)


def only_read(other, model):
    sum(parameter.sum() for parameter in other.parameters())


@pytest.mark.parametrize(
    ("update", "registers", "is_refused"),
    [
        (interpolate, False, True),
        (interpolate_state, False, True),
        (interpolate, True, False),
        (overwrite, False, False),
        (overwrite_in_bfloat16, False, False),
        (overwrite_with_rounding, False, False),
        (only_read, False, False),
        (
            lambda _, model: interpolate(copy.deepcopy(model).apply(torch.nn.Linear.reset_parameters), model),
            False,
            False,
        ),
    ],
)
def test_copy_that_the_script_updates_by_hand_must_be_registered(update, registers, is_refused):
    def train():
        model = scalar_model()
        optimizer, other = torch.optim.SGD(model.parameters(), lr=0.01), copy.deepcopy(model)
        with job(model, optimizer) as gossip:
            if registers:
                gossip.register_state(ema=torch.nn.ModuleList([other]))
            for step in gossip.steps(8):
                assert not (is_refused and step > 0)
                take_step(gossip, optimizer)
                update(other, model)

    with raises("ConfigError", "register_state(ema=ema)") if is_refused else contextlib.nullcontext():
        run(train)


def own_average(stop=None, registers=False, every=10, fails=False):
    """Returns the sum of the weights of all steps, which a copy of the model keeps."""
    model = scalar_model()
    optimizer, total = torch.optim.SGD(model.parameters(), lr=0.01), copy.deepcopy(model)
    with job(model, optimizer) as gossip:
        if registers:
            gossip.register_state(ema=total)
        for _ in gossip.steps(20):
            take_step(gossip, optimizer, stop)
            total.weight.data += model.weight.item()  # which no observer of tensors can follow
            if gossip.step % every == 0:
                gossip.average_module(total)
        if fails:
            raise OSError("the disk is full")
        gossip.average_module(total)
    return total.weight.item()


def test_copy_that_comes_into_use_late_is_saved_for_its_registration():
    run(own_average, stop=12)
    with raises("ConfigError", "register_state(ema=ema)"):
        run(own_average)
    assert run(own_average, registers=True) == pytest.approx(sum(1 - 0.98**step for step in range(1, 21)))


def test_copy_that_a_requeued_job_has_not_trained_is_not_exported():
    with raises("the disk is full"):
        run(own_average, every=math.inf, fails=True)
    with raises("ConfigError", "untrained", "register_state(ema=ema)"):
        run(own_average, every=math.inf)


@pytest.mark.parametrize("are_alike", [False, True])
def test_late_averages_keep_their_own_states(are_alike):
    def train(stop=None, registers=False, out="out"):
        model = scalar_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        rare = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5) if are_alike else None)
        frequent = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        with job(model, optimizer, out=out) as gossip:
            if registers:
                gossip.register_state(rare=rare, frequent=frequent)
            for step in gossip.steps(20):
                take_step(gossip, optimizer, stop)
                if step >= 7 and step % 4 == 3:
                    rare.update_parameters(model)
                if step >= 8:
                    frequent.update_parameters(model)
        return rare.module.weight.item(), frequent.module.weight.item()

    run(train, stop=13)
    if are_alike:
        with raises("ConfigError", "in the order of their first use"):
            run(train)
    assert run(train, registers=are_alike) == run(train, out="whole")
