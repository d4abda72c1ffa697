"""Lists what a job replaces in PyTorch, by comparing its modules, classes and closure cells."""

import contextlib
import sys
import types

import pytest
import torch.distributed as dist
from helpers.resumable import job
from helpers.training import adamw, loss_of, mlp, sgd, train
from launching import launch
from torch import nn
from torch.amp import GradScaler
from torch.optim import lr_scheduler

import gossamer

STEADY_STEP = 6
IN_EVERY_JOB = {
    "AutogradCompilerInstance.end_capture",
    "GradScaler.scale",
    "GradScaler.step",
    "record_function.__exit__",
}
FOR_THE_UPDATE_RULE = {
    "cell of clip_grad_norm_",
    "cell of clip_grad_value_",
    "cell of _clip_grads_with_norm_",
    "cell of _get_total_norm",
}
FOR_UNREGISTERED_OBJECTS = {
    "AveragedModel.update_parameters",
    "ReduceLROnPlateau.step",
    "_enable_get_lr_call.__enter__",
}
PLAIN = IN_EVERY_JOB | FOR_THE_UPDATE_RULE | FOR_UNREGISTERED_OBJECTS


class Attributes:
    """The functions and classes that PyTorch's modules, classes and closure cells hold at its creation."""

    def __init__(self):
        self._attributes, self._cells, self._visited = [], [], set()
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == "torch":
                self._visit(module, name)

    def _visit(self, owner, name):
        if id(owner) in self._visited:
            return
        self._visited.add(id(owner))
        if type(owner) is types.FunctionType:
            for cell in owner.__closure__ or ():
                with contextlib.suppress(ValueError):  # it is empty
                    if callable(cell.cell_contents):
                        self._cells.append((name, cell, cell.cell_contents))
            return
        members = {key: value for key, value in vars(owner).items() if callable(value)}
        self._attributes.append((name, owner, members))
        for value in members.values():
            is_owner = type(value) is types.FunctionType or issubclass(type(value), type)
            if is_owner and str(value.__module__).startswith("torch"):
                self._visit(value, value.__qualname__)

    def replaced(self):
        names = {f"cell of {name}" for name, cell, value in self._cells if cell.cell_contents is not value}
        for name, owner, members in self._attributes:
            now = vars(owner)
            names |= {f"{name}.{key}" for key, value in members.items() if now.get(key) is not value}
        return names


def replaced_in_job(*, scaler=None, has_loop=True, has_group=False, total=STEADY_STEP + 1, **settings):
    """Returns what is replaced in the last step of two peers. Nothing may stay so after finish()."""

    def run():
        if has_group:
            dist.init_process_group("gloo")
        model = mlp(device="cpu")
        optimizer = adamw(model)
        parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]
        scheduler = lr_scheduler.SequentialLR(optimizer, parts, [3])
        pytorch = Attributes()
        with gossamer.join(model, optimizer, **{"out": None, **settings}) as gossip:
            gossip.register_state(scheduler=scheduler)
            for step in gossip.steps(total) if has_loop else range(total):
                optimizer.zero_grad()
                for _ in range(gossip.micro_batches):
                    loss = loss_of(model, step)
                    (scaler.scale(loss) if scaler else loss).backward()
                if step == total - 1:
                    names = pytorch.replaced()
                if scaler:
                    scaler.step(optimizer)
                    scaler.update()
                else:
                    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                scheduler.step()
        assert pytorch.replaced() == set()
        return sorted(names)

    first, second = launch(run, 2)
    assert first == second
    return set(first)


@pytest.mark.parametrize("has_group", [False, True], ids=["alone", "with torch.distributed"])
def test_plain_job_replaces_at_most_12_attributes(has_group, tmp_path):
    names = replaced_in_job(out=tmp_path, has_group=has_group)
    assert names == PLAIN and len(names) <= 12


def test_scaler_adds_one():
    names = replaced_in_job(scaler=GradScaler("cpu"))
    assert names == PLAIN | {"GradScaler.unscale_"} and len(names) <= 12


def test_plain_loop_with_all_reduce_needs_the_fewest():
    assert replaced_in_job(has_loop=False, algorithm="all-reduce") == IN_EVERY_JOB


def test_balance_needs_the_collectives():
    added = replaced_in_job(balance="auto", gradient_accumulation_steps=2) - PLAIN
    assert {name.partition(".")[0] for name in added} == {"ProcessGroup"}


LATE_SCHEDULERS = {
    "exponential": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.9),
    "restarts": lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 4),
    "chained": lambda optimizer: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 3)]
    ),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.StepLR(optimizer, 2)], [3]
    ),
}


@pytest.mark.parametrize("kind", LATE_SCHEDULERS)
def test_late_scheduler_is_restored_by_patches_that_go_afterwards(kind, tmp_path):
    """The job stops right after that scheduler's first step."""

    def prepare():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        return model, optimizer, lr_scheduler.ExponentialLR(optimizer, 0.99), LATE_SCHEDULERS[kind](optimizer)

    def take_step(step, model, optimizer, early, late):
        train(model, optimizer, 1, step)
        (early if step < STEADY_STEP else late).step()
        return optimizer.param_groups[0]["lr"]

    def run(stop):
        model, optimizer, early, _ = parts = prepare()
        pytorch, rates = Attributes(), []
        with job(model, optimizer, out=tmp_path) as gossip:
            gossip.register_state(early=early)
            for step in gossip.steps(16):
                rates.append(take_step(step, *parts))
                if step == stop:
                    gossip.request_stop()
            assert pytorch.replaced() == IN_EVERY_JOB | FOR_UNREGISTERED_OBJECTS
        return rates

    parts = prepare()
    expected = [take_step(step, *parts) for step in range(16)]
    before, after = (launch(run, 1, stop)[0] for stop in (STEADY_STEP, None))
    assert len(before) == STEADY_STEP + 1 and before + after == pytest.approx(expected)


def test_patch_that_the_script_adds_on_top_stays():
    model, calls = mlp(), []
    original = GradScaler.unscale_
    try:
        with gossamer.join(model, optimizer := adamw(model), out=None):
            GradScaler.unscale_ = calls.append
            loss_of(model, 0).backward()
            optimizer.step()
        assert GradScaler.unscale_ == calls.append
    finally:
        GradScaler.unscale_ = original
