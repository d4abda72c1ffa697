"""Follows the advice of the warnings about a training script. Each script warns until it takes a remedy."""

import copy
import functools
import warnings

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from training import adamw, batch, flat, loss_of, mlp, sgd

import gossamer

CASES = []


def warns(fragment, *remedies):
    """Registers a script. It takes None or a remedy, which is a part of the warning, and a directory."""

    def register(script):
        CASES.append(pytest.param(script, fragment, remedies, id=script.__name__))
        return script

    return register


def start(make_optimizer=sgd, norm=False, **settings):
    model = mlp(norm=norm, device="cpu")
    optimizer = make_optimizer(model)
    if "algorithm" not in settings:
        settings["exact_steps"] = 1
    return gossamer.join(model, optimizer, **settings), model, optimizer


def train(gossip, optimizer, total=4):
    """Yields after each step."""
    for step in gossip.steps(total):
        optimizer.zero_grad()
        loss_of(gossip.model, step, gossip.rank).backward()
        optimizer.step()
        yield step


@warns("identical batches", "seed each rank differently")
def same_seed(remedy, _):
    gossip, model, optimizer = start()
    with gossip:
        torch.manual_seed(gossip.rank if remedy else 0)
        for _ in gossip.steps(3):
            model(torch.randn(4, 6)).square().mean().backward()
            optimizer.step()


@warns("rescales most gradients", "gossip.clip_grad_norm_()")
def local_clipping(remedy, _):
    gossip, model, optimizer = start()
    with gossip:
        for step in gossip.steps(20):
            optimizer.zero_grad()
            loss_of(model, step, gossip.rank).backward()
            if remedy:
                gossip.clip_grad_norm_(0.01)
            else:
                nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            optimizer.step()


@warns("one peer's local model", "with averaged_model():", "after finish()", "evaluate_every")
def evaluation(remedy, _):
    @torch.no_grad()
    def evaluate():
        loss = loss_of(model.eval(), 99, 0).item()
        model.train()
        return loss

    settings = {"evaluate": evaluate, "evaluate_every": 4} if remedy == "evaluate_every" else {}
    gossip, model, optimizer = start(**settings)
    with gossip:
        list(train(gossip, optimizer))
        if remedy is None:
            evaluate()
        elif remedy == "with averaged_model():":
            with gossip.averaged_model():
                evaluate()
    evaluate()


@warns("as an EMA does", "gossip.average_module(ema)")
def moving_average(remedy, _):
    gossip, model, optimizer = start()
    ema = copy.deepcopy(model)
    with gossip:
        for _ in train(gossip, optimizer):
            ema.load_state_dict(model.state_dict())
        if remedy:
            gossip.average_module(ema)
            assert torch.equal(*gossip.all_gather(flat(ema)))


@warns("a view of a parameter", "clone it", "state_dict()")
def kept_view(remedy, _):
    gossip, model, optimizer = start()
    with gossip:
        list(train(gossip, optimizer))
        with gossip.averaged_model():
            kept = model.state_dict()["0.weight"] if remedy == "state_dict()" else model[0].weight.detach()
            if remedy == "clone it":
                kept = kept.clone()
        assert torch.equal(*gossip.all_gather(kept)) == bool(remedy)


@warns("differs between peers", "pruning inside averaged_model()")
def pruning(remedy, _):
    model = nn.Linear(6, 64)
    prune.identity(model, "weight")
    optimizer = sgd(model, lr=5)
    with gossamer.join(model, optimizer, exact_steps=1) as gossip:
        list(train(gossip, optimizer))
        with gossip.averaged_model() if remedy else torch.no_grad():
            prune.l1_unstructured(model, "weight", 0.5, importance_scores=model.weight_orig.detach())


@warns("scheduler is not registered", "register_state(scheduler=scheduler)")
def unregistered_scheduler(remedy, directory):
    gossip, _, optimizer = start()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    with gossip:
        if remedy:
            gossip.register_state(scheduler=scheduler)
        gossip.resume(directory)
        for _ in train(gossip, optimizer):
            scheduler.step()


@warns("outside the joined model", "gossip.register_state()")
def personal_module(remedy, _):
    own = nn.Linear(6, 1)
    personal = sgd(own)
    gossip, _, optimizer = start(evaluate=lambda: 0.0)
    with gossip:
        if remedy:
            gossip.register_state(own=own)
        for step in train(gossip, optimizer):
            own(batch(0, step, device="cpu")[0]).sum().backward()
            personal.step()


@warns("broadcast_buffers=True applies only", "Remove the argument")
def broadcast_under_gossip(remedy, _):
    start(norm=True, **({} if remedy else {"broadcast_buffers": True}))[0].finish()


class SetsItsRate(torch.optim.AdamW):
    def step(self):
        for group in self.param_groups:
            group["lr"] = group["lr"] * 0.99
        super().step()


gossamer.register_optimizer(SetsItsRate, adaptive=True, weight_decay="decoupled")


@warns("multiplier is disabled", "lr_scale=1")
def optimizer_with_a_schedule(remedy, _):
    settings = {"lr_scale": 1} if remedy else {}
    gossip, _, optimizer = start(lambda model: SetsItsRate(model.parameters()), **settings)
    with gossip:
        list(train(gossip, optimizer))


@warns("the learning rate at step", "gossip.all_reduce()", "averaged_model()")
def plateau(remedy, _):
    gossip, model, optimizer = start()
    with gossip:
        for _ in train(gossip, optimizer):
            optimizer.param_groups[0]["lr"] = 10 ** -(1 + 1e4 * metric(gossip, remedy) % 1)


@torch.no_grad()
def metric(gossip, remedy):
    with gossip.averaged_model() if remedy == "averaged_model()" else torch.no_grad():
        loss = loss_of(gossip.model, 99, 0).item()
    return gossip.all_reduce(loss) if remedy == "gossip.all_reduce()" else loss


@warns("left its training loop", "gossip.all_reduce()", "averaged_model()")
def early_stopping(remedy, _):
    gossip, _, optimizer = start()
    with gossip:
        for step in train(gossip, optimizer, 6):
            # The threshold lies between the peers' own values.
            if step == 3 and metric(gossip, remedy) <= metric(gossip, "gossip.all_reduce()"):
                break


@warns("left its training loop", "pass its own total to steps()")
def less_data(remedy, _):
    gossip, _, optimizer = start()
    with gossip:
        own = 3 + gossip.rank
        for step in train(gossip, optimizer, own if remedy else 9):
            if not remedy and step + 1 == own:
                break


@warns("mostly of embedding rows", "sparse=True", "algorithm='all-reduce'")
def dense_table(remedy, _):
    model = nn.Embedding(256, 2, sparse=remedy == "sparse=True")
    optimizer = torch.optim.Adagrad(model.parameters())
    settings = {"algorithm": "all-reduce"} if remedy == "algorithm='all-reduce'" else {"exact_steps": 1}
    with gossamer.join(model, optimizer, **settings) as gossip:
        for step in gossip.steps(3):
            optimizer.zero_grad()
            model(torch.tensor([2 * step + gossip.rank])).exp().sum().backward()
            optimizer.step()


def simulate(script, *args):
    """Returns the messages of the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gossamer.simulate(functools.partial(script, *args), 2)
    return [str(warning.message) for warning in caught]


def check_remedies(script, fragment, remedies, prepare):
    [message, *_] = [text for text in simulate(script, None, prepare("plain")) if fragment in text]
    for number, remedy in enumerate(remedies):
        assert remedy in message
        assert not [text for text in simulate(script, remedy, prepare(str(number))) if fragment in text], (
            remedy
        )


@pytest.mark.parametrize(("script", "fragment", "remedies"), CASES)
def test_remedy_ends_the_warning(script, fragment, remedies, tmp_path):
    check_remedies(script, fragment, remedies, tmp_path.joinpath)


def save_run(directory, has_scheduler):
    gossip, _, optimizer = start(adamw)
    with gossip:
        if has_scheduler:
            gossip.register_state(scheduler=torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1))
        gossip.resume(directory)
        list(train(gossip, optimizer, 2))


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_remedies_apply_a_new_learning_rate(has_scheduler, tmp_path):
    def script(remedy, directory):
        changes_groups = remedy == "change param_groups"
        gossip, _, optimizer = start(functools.partial(adamw, lr=0.01 if changes_groups else 0.5))
        with gossip:
            if has_scheduler:
                scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1)
                gossip.register_state(scheduler=scheduler)
            if remedy == "start_from()":
                gossip.start_from(directory)
            else:
                gossip.resume(directory)
            if changes_groups:
                optimizer.param_groups[0]["lr"] = 0.5
            if changes_groups and has_scheduler:
                scheduler.base_lrs = [0.5]
            for _ in train(gossip, optimizer):
                assert optimizer.param_groups[0]["lr"] == (0.5 if remedy else 0.01)
                if has_scheduler:
                    scheduler.step()

    def prepare(name):
        simulate(save_run, tmp_path / name, has_scheduler)
        return tmp_path / name

    check_remedies(script, "has no effect", ["change param_groups", "start_from()"], prepare)


def test_registering_the_same_objects_restores_all_state(tmp_path):
    def script(remedy, directory):
        gossip, _, optimizer = start(adamw)
        with gossip:
            if remedy:
                gossip.register_state(scheduler=torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1))
            gossip.resume(directory)
            list(train(gossip, optimizer))

    def prepare(name):
        simulate(save_run, tmp_path / name, True)
        return tmp_path / name

    check_remedies(script, "has not been restored", ["register_state() calls"], prepare)
