"""Follows the advice of the warnings about a training script. Each script warns until it takes a remedy."""

import contextlib
import copy
import functools
import re
import tempfile
import warnings
from pathlib import Path

import pytest
import torch
from helpers.training import adamw, batch, flat, loss_of, mlp, sgd
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer

CASES = []
LONG = pytest.mark.long
ALL_REDUCE = "set `algorithm: all-reduce`"


def warns(fragment, *remedies, marks=()):
    """Registers a script. It takes None or a remedy, which is a part of the warning, and a directory."""

    def register(script):
        CASES.append(pytest.param(script, fragment, remedies, id=script.__name__, marks=marks))
        return script

    return register


def start(make_optimizer=sgd, **settings):
    model = mlp(device="cpu")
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


@warns("identical batches", "DistributedSampler")
def same_loader(remedy, _):
    gossip, model, optimizer = start()
    data = batch(0, 0, device="cpu")[0]
    sampler = DistributedSampler(data, 2, gossip.rank) if remedy else None
    with gossip:
        for inputs in DataLoader(data, 2, sampler=sampler):
            model(inputs).square().mean().backward()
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


class SetsItsRate(torch.optim.AdamW):
    def step(self):
        for group in self.param_groups:
            group["lr"] = group["lr"] * 0.99
        super().step()


gossamer.register_optimizer(SetsItsRate, adaptive=True, weight_decay="decoupled")


@warns("multiplier is disabled", "lr_scale=1", "use a scheduler outside step()")
def optimizer_with_a_schedule(remedy, _):
    settings = {"lr_scale": 1} if remedy == "lr_scale=1" else {}
    has_scheduler = remedy == "use a scheduler outside step()"
    kind = torch.optim.AdamW if has_scheduler else SetsItsRate
    gossip, _, optimizer = start(lambda model: kind(model.parameters()), **settings)
    scheduler = has_scheduler and torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    with gossip:
        for _ in train(gossip, optimizer):
            if scheduler:
                scheduler.step()


def new_optimizer_class():
    class Descent(torch.optim.Optimizer):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.data -= 0.01 * parameter.grad

    return Descent


@pytest.mark.sampled
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"topology": "star"},
        {"exact_steps": 2, "synchronization": {"fragments": 2}},
        {"overlap": "delayed"},
        {"algorithm": "ad-psgd", "preset": "tuned"},
        {"algorithm": "choco-sgd", "preset": "tuned", "compression": "top-k"},
    ],
    ids=str,
)
def test_recommended_settings_are_accepted(settings, membership):
    def warnings_of(settings):
        def run():
            model = mlp(device="cpu")
            optimizer = torch.optim.Adadelta(model.parameters())
            with gossamer.join(model, optimizer, out=None, **settings) as gossip:
                list(train(gossip, optimizer, 27))

        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            gossamer.simulate(run, 3)
        return [str(warning.message) for warning in caught if "Adadelta" in str(warning.message)]

    settings = copy.deepcopy(settings) | {"membership": membership}
    for change in re.findall("`(.*?)`", warnings_of(settings)[0]):
        key, _, value = change.partition(": ")
        section = key.split(".")[0]  # each section of these settings has a single key
        settings.pop(section, None)
        if value:
            settings[section] = value
    assert settings["algorithm"] == "all-reduce"
    assert not warnings_of(settings)


@warns("the way Adadelta sizes its steps", "lr_scale=1", "AdamW", ALL_REDUCE)
def optimizer_without_a_correction(remedy, _):
    kind = torch.optim.AdamW if remedy == "AdamW" else torch.optim.Adadelta
    settings = {"lr_scale=1": {"lr_scale": 1}, ALL_REDUCE: {"algorithm": "all-reduce"}}
    gossip, _, optimizer = start(lambda model: kind(model.parameters()), **settings.get(remedy, {}))
    with gossip:
        list(train(gossip, optimizer))


@warns("has no explicit learning rate", "set one", "lr_scale=1")
def optimizer_without_a_rate(remedy, _):
    kind = new_optimizer_class()
    gossamer.register_optimizer(kind, adaptive=True, weight_decay="decoupled")
    defaults = {"lr": 0.01 if remedy == "set one" else None}
    settings = {"lr_scale": 1} if remedy == "lr_scale=1" else {}
    gossip, _, optimizer = start(lambda model: kind(model.parameters(), defaults), **settings)
    with gossip:
        list(train(gossip, optimizer))


@warns("will fail to catch up", "in every iteration", "between the epochs", "LambdaLR")
def irregular_scheduler(remedy, _):
    gossip, model, optimizer = start(membership={"mode": "elastic"})
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    if remedy == "LambdaLR":
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 ** min(step, 2))
    with gossip:
        gossip.register_state(scheduler=scheduler)
        if remedy != "between the epochs":
            for step in train(gossip, optimizer, 5):
                if remedy or step < 2:
                    scheduler.step()
            return
        for _, batches in gossip.epochs(range(3), 2):
            for number in batches:
                loss_of(model, number, gossip.rank).backward()
                optimizer.step()
            scheduler.step()


@warns("the learning rate at step", "register_state()")
def schedule_by_the_own_steps_of_a_slow_peer(remedy, _):
    gossip, _, optimizer = start(algorithm="ad-psgd", exact_steps=1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 40)
    with gossip:
        if remedy:
            gossip.register_state(scheduler=scheduler)
        for _ in train(gossip, optimizer, 50):
            scheduler.step()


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


@warns("mostly of embedding rows", "sparse=True", "SparseAdam", ALL_REDUCE)
def dense_table(remedy, _):
    model = nn.Embedding(256, 2, sparse=remedy in ("sparse=True", "SparseAdam"))
    optimizer = (torch.optim.SparseAdam if remedy == "SparseAdam" else torch.optim.Adagrad)(
        model.parameters()
    )
    settings = {"algorithm": "all-reduce"} if remedy == ALL_REDUCE else {"exact_steps": 1}
    with gossamer.join(model, optimizer, **settings) as gossip:
        for step in gossip.steps(3):
            optimizer.zero_grad()
            model(torch.tensor([2 * step + gossip.rank])).exp().sum().backward()
            optimizer.step()


def join_for(remedy, model, optimizers):
    settings = {"algorithm": "all-reduce"} if remedy == ALL_REDUCE else {"exact_steps": 0}
    return gossamer.join(model, optimizers, **settings)


def train_tables(remedy, count, choose_rows, steps):
    """``choose_rows`` takes the rank, its own generator and a common one. It returns each table's rows."""
    model = nn.ModuleList(nn.Embedding(512, 1, sparse=True) for _ in range(count))
    optimizer = torch.optim.Adagrad(model.parameters())
    with join_for(remedy, model, optimizer) as gossip:
        own, common = (torch.Generator().manual_seed(seed) for seed in (1 + gossip.rank, 0))
        for _ in gossip.steps(steps):
            optimizer.zero_grad()
            rows = choose_rows(gossip.rank, own, common)
            sum(table(used).sum() for table, used in zip(model, rows, strict=True)).backward()
            optimizer.step()


@warns("use different rows", "shuffle the data across the peers", ALL_REDUCE)
def rows_of_one_peer(remedy, _):
    def choose_rows(rank, own, _):
        if remedy == "shuffle the data across the peers":
            return [torch.randint(512, (16,), generator=own)]
        return [torch.randint(256, (16,), generator=own) + 256 * rank]

    train_tables(remedy, 1, choose_rows, 52)


@warns("share some rows", "draw negatives per peer", "a table for each kind of row", ALL_REDUCE, marks=LONG)
def common_negatives(remedy, _):
    is_split = remedy == "a table for each kind of row"

    def choose_rows(_, own, common):
        positives = torch.randint(512, (48,), generator=own)
        negatives = torch.randint(
            512, (24,), generator=own if remedy == "draw negatives per peer" else common
        )
        return [positives, negatives] if is_split else [torch.cat([positives, negatives])]

    train_tables(remedy, 1 + is_split, choose_rows, 70)


@warns("in different steps", "shuffle the data", ALL_REDUCE, marks=LONG)
def head_of_one_peer(remedy, _):
    is_shuffled = remedy == "shuffle the data"
    model = nn.ParameterList([torch.zeros(512), torch.zeros(4)])
    optimizer = torch.optim.Adam(model.parameters())
    with join_for(remedy, model, optimizer) as gossip:
        generator = torch.Generator().manual_seed(gossip.rank)
        for _ in gossip.steps(100):
            is_used = torch.rand((), generator=generator) < 0.25 if is_shuffled else gossip.rank == 1
            model[0].grad, model[1].grad = torch.ones(512), torch.ones(4) if is_used else None
            optimizer.step()


@warns("in different steps", "step() in every iteration", marks=LONG)
def optimizer_that_steps_only_with_gradients(remedy, _):
    model = nn.ParameterList([torch.zeros(64), torch.zeros(64)])
    trunk, head = (torch.optim.Adam([parameter]) for parameter in model)
    with join_for(remedy, model, [trunk, head]) as gossip:
        for step in gossip.steps(132):
            is_used = step % 4 == gossip.rank
            model[0].grad, model[1].grad = torch.ones(64), torch.ones(64) if is_used else None
            if is_used or remedy:
                head.step()
            trunk.step()


# The scripts that need more than two equal peers.
SIMULATIONS = {
    schedule_by_the_own_steps_of_a_slow_peer: {"network": {"stragglers": [{"peer": 1, "factor": 3}]}},
    common_negatives: {"peers": 4},
    head_of_one_peer: {"peers": 4},
    optimizer_that_steps_only_with_gradients: {"peers": 4},
}


def simulate(script, *args):
    """Returns the messages of the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gossamer.simulate(functools.partial(script, *args), **{"peers": 2, **SIMULATIONS.get(script, {})})
    return [str(warning.message) for warning in caught]


def check_remedies(script, fragment, remedies, prepare):
    [message, *_] = [text for text in simulate(script, None, prepare("plain")) if fragment in text]
    for number, remedy in enumerate(remedies):
        assert remedy in message
        assert not [text for text in simulate(script, remedy, prepare(str(number))) if fragment in text], (
            remedy
        )


@pytest.mark.long_except(
    "optimizer_with_a_schedule",
    "optimizer_without_a_correction",
    "optimizer_without_a_rate",
    "dense_table",
    "rows_of_one_peer",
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


@pytest.mark.long_except("False")
@pytest.mark.parametrize("has_scheduler", [False, True])
def test_remedies_apply_a_new_learning_rate(has_scheduler, tmp_path):
    def script(remedy, directory):
        changes_groups = remedy == "change param_groups"
        gossip, _, optimizer = start(functools.partial(adamw, lr=0.5))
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

    simulate(save_run, tmp_path, has_scheduler)
    with pytest.raises(gossamer.ConfigError, match="assign them after resume"):
        simulate(script, None, tmp_path)
    for remedy in "start_from()", "change param_groups":
        simulate(script, remedy, tmp_path)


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


def test_another_temporary_directory_takes_the_local_model(tmp_path, monkeypatch):
    def script(remedy, directory):
        gossip, _, optimizer = start()
        with gossip:
            list(train(gossip, optimizer))
            with gossip.averaged_model():
                pass

    def prepare(name):
        """Also clears the directory that the standard library has cached."""
        (tmp_path / name).mkdir()
        monkeypatch.setenv("TMPDIR", str(tmp_path / name))
        monkeypatch.setattr(tempfile, "tempdir", None)

    def create_file(create=tempfile.TemporaryFile):
        is_full = tempfile.gettempdir().endswith("plain")
        return Path("/dev/full").open("r+b") if is_full else create()

    monkeypatch.setattr("gossamer._state.backup.MIN_FILE_BYTES", 0)
    monkeypatch.setattr(tempfile, "TemporaryFile", create_file)
    check_remedies(script, "a temporary file failed", ["set TMPDIR"], prepare)


class Drifting:
    """A loader whose order depends on a seed that no checkpoint has."""

    def __init__(self, seed):
        self.seed = seed

    def __iter__(self):
        return iter(torch.randperm(6, generator=torch.Generator().manual_seed(self.seed)).float()[:, None])


class SeededByEpoch(Drifting):
    def set_epoch(self, epoch):
        self.seed = epoch


def interrupt_and_resume(directory, create_loader, algorithms=("d-psgd", "d-psgd"), **options):
    """Returns the samples that each of two jobs has used. The first one stops after two steps."""

    def run(job):
        gossip, model, optimizer = start(algorithm=algorithms[job])
        with contextlib.suppress(SystemExit), gossip:
            gossip.resume(directory)
            for _, batches in gossip.epochs(create_loader(gossip, job), 1, **options):
                for samples in batches:
                    loss_of(model, gossip.step, gossip.rank).backward()
                    optimizer.step()
                    used[job] += samples.tolist()
                    if (job, gossip.step) == (0, 2):
                        gossip.request_stop()

    used = [[], []]
    for job in range(2):
        gossamer.simulate(functools.partial(run, job), 2)
    return used


@pytest.mark.long_except("repeat_epoch=True")
@pytest.mark.parametrize("remedy", [None, "set_epoch()", "StatefulDataLoader", "repeat_epoch=True"])
def test_remedies_make_a_resumed_epoch_use_every_sample(remedy, tmp_path, caplog):
    def create_loader(_, job):
        if remedy == "StatefulDataLoader":
            generator = torch.Generator().manual_seed(job)
            return StatefulDataLoader(torch.arange(6.0), shuffle=True, generator=generator)
        return (SeededByEpoch if remedy == "set_epoch()" else Drifting)(job)

    first, second = interrupt_and_resume(tmp_path, create_loader, repeat_epoch=remedy == "repeat_epoch=True")
    assert ("other floating-point values" in caplog.text) == (remedy is None)
    assert (set(first + second) == set(range(6))) == (remedy is not None)


@pytest.mark.parametrize("has_sampler", [False, True])
def test_distributed_sampler_needs_no_saved_data_position(has_sampler, tmp_path, caplog):
    """Another algorithm resumes from the averaged model, without the state of each rank."""

    def create_loader(gossip, _):
        sampler = DistributedSampler(range(28), gossip.world_size, gossip.rank) if has_sampler else None
        return DataLoader(range(28), sampler=sampler)

    first, second = interrupt_and_resume(tmp_path, create_loader, algorithms=("d-psgd", "all-reduce"))
    assert ("has no data position" in caplog.text) != has_sampler
    assert set(first + second) == set(range(28))


@pytest.mark.long_except("steps(N)")
@pytest.mark.parametrize("remedy", [None, "steps(N)", "between loops", "inside the loop"])
def test_remedies_let_fast_peers_take_over(remedy, capfd):
    """The runtime writes these warnings. A collective inside the loop is another cause of them."""

    def run():
        gossip, model, optimizer = start(algorithm="ad-psgd", exact_steps=1)
        with gossip:
            if remedy is None:
                for step in range(30):
                    loss_of(model, step, gossip.rank).backward()
                    optimizer.step()
            for total in {None: [], "between loops": [4, 30]}.get(remedy, [30]):
                for step in train(gossip, optimizer, total):
                    if (remedy, step) == ("inside the loop", 3):
                        gossip.barrier()
                gossip.barrier()
            return gossip.stats()["steps_taken"]

    fast, slow = gossamer.simulate(run, 2, network={"stragglers": [{"peer": 1, "factor": 3}]}).values
    takes_over = remedy in ("steps(N)", "between loops")
    assert (fast > slow) == takes_over
    assert ("to let fast peers take over" in capfd.readouterr().err) != takes_over
