"""Follows the advice of each error that rests on an inference, in the directory of the refused job."""

import contextlib
import copy
import functools
import itertools
import os
import shutil
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from helpers.nodes import on_machines
from helpers.training import loss_of, mlp, sgd
from launching import launch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import StepLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer

CASES = []
LIFT = "set strict_checks=false"
ALL_REDUCE = "set `algorithm: all-reduce`"
NEW_JOB = "in a new job"
INPUTS = torch.randn(40, 4, 6, generator=torch.Generator().manual_seed(0))


def refused(fragment, *remedies, peers=1, stop=None, machines=False):
    """Registers a script that takes a ``Job``. The remedies are parts of its error.

    With ``stop``, the error comes when the job resumes from that step.
    """

    def register(script):
        for remedy in *remedies, LIFT:
            name = f"{script.__name__}-{remedy}"
            CASES.append(pytest.param(script, fragment, remedy, peers, stop, machines, id=name))
        return script

    return register


class Job:
    """One start of a script, which follows the remedy unless that is empty."""

    def __init__(self, remedy, stop):
        self.remedy, self._stop = remedy, stop
        self.model = mlp()
        self.optimizer = sgd(self.model)

    def join(self, **settings):
        if self.remedy == LIFT:
            settings.update(strict_checks=False)
        if self.remedy == ALL_REDUCE:
            settings.update(algorithm="all-reduce")
        if "node_group=" in self.remedy:
            settings.update(node_group=gossamer.node_group())
        if "algorithm" not in settings:
            settings.setdefault("exact_steps", 0)
        self.gossip = gossamer.join(self.model, self.optimizer, **{"out": "out", **settings})
        return self.gossip

    def backward(self, inputs=None, shard=None):
        self.model.zero_grad()
        if inputs is None:
            loss_of(self.model, self.gossip.step, self.gossip.rank if shard is None else shard).backward()
        else:
            self.model(inputs).square().mean().backward()

    def step(self, inputs=None, shard=None):
        self.backward(inputs, shard)
        self.optimizer.step()
        if self.gossip.step == self._stop:
            self.gossip.request_stop()

    def train(self, total):
        for _ in self.gossip.steps(total):
            self.step()


# The step


@refused("rescales most gradients", "clip_grad_norm_()", "estimate_mean()", ALL_REDUCE, peers=2)
def local_factor(job):
    with job.join() as gossip:
        for _ in gossip.steps(50):
            job.backward()
            gradients = [parameter.grad for parameter in job.model.parameters()]
            size = torch.cat([gradient.flatten() for gradient in gradients]).norm()
            if job.remedy == "clip_grad_norm_()":
                torch.nn.utils.clip_grad_norm_(job.model.parameters(), 0.01)
            else:
                torch._foreach_div_(gradients, gossip.estimate_mean(size) if "mean" in job.remedy else size)
            job.optimizer.step()


@refused("overwrites the weights", "weight_copy=KEY", ALL_REDUCE, peers=2)
def private_weights(job):
    class MasterSgd(torch.optim.SGD):
        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                master = self.state[parameter].setdefault("master", parameter.clone())
                parameter.copy_(master.sub_(parameter.grad, alpha=self.param_groups[0]["lr"]))

    gossamer.register_optimizer(
        MasterSgd, adaptive=False, weight_copy="master" if "KEY" in job.remedy else None
    )
    job.optimizer = MasterSgd(job.model.parameters(), lr=0.1)
    with job.join():
        job.train(30)


@refused("runs torch.distributed collectives", "single-device", "node_group()", ALL_REDUCE, peers=2)
def communicating_optimizer(job):
    dist.init_process_group("gloo")
    settings = {"node_group": gossamer.node_group()} if job.remedy == "node_group()" else {}

    class Communicating(torch.optim.SGD):
        def step(self):
            dist.all_reduce(torch.ones(1), group=settings.get("node_group"))
            super().step()

    gossamer.register_optimizer(Communicating, adaptive=False)
    if job.remedy != "single-device":
        job.optimizer = Communicating(job.model.parameters(), lr=0.1)
    with job.join(**settings):
        job.train(4)


@refused("also averaged across peers", "remove it", "join(node_group=...)", peers=2)
def outer_ddp(job):
    dist.init_process_group("gloo")
    if "node_group" in job.remedy:
        job.model = DistributedDataParallel(job.model, process_group=gossamer.node_group())
    with job.join():
        if job.remedy in ("", LIFT):
            job.model = DistributedDataParallel(job.model)
        job.train(2)


@refused("no rank has gradients", "after backward() and before zero_grad()", peers=2)
def clipping_before_backward(job):
    with job.join(exact_steps=4) as gossip:
        for step in gossip.steps(6):
            job.optimizer.zero_grad()
            calls = [lambda: gossip.clip_grad_norm_(1), loss_of(job.model, step).backward]
            for call in reversed(calls) if "after" in job.remedy else calls:
                call()
            job.optimizer.step()


@refused("without optimizer.step()", "attach()", "end_step(lr)", peers=2)
def update_by_hand(job):
    job.optimizer, optimizer = None, job.optimizer
    with job.join(algorithm="d-psgd") as gossip:
        if job.remedy == "attach()":
            gossip.attach(optimizer)
        for step in gossip.steps(8) if "end_step" in job.remedy else range(8):
            job.model.zero_grad()
            loss_of(job.model, step).backward()
            if job.remedy == "attach()":
                optimizer.step()
                continue
            for parameter in job.model.parameters():
                parameter.data -= 0.1 * parameter.grad
            if "end_step" in job.remedy:
                gossip.end_step(0.1)


# A torch.distributed that spans one machine


@refused("has the same ranks", "gossip.rank", "node_group=gossamer.node_group()", machines=True)
def seed_of_the_machine(job):
    with job.join() as gossip:
        for _ in gossip.steps(10):
            job.step(shard=gossip.rank if job.remedy == "gossip.rank" else dist.get_rank())


@refused("has num_replicas=1", "gossip.world_size", "node_group=gossamer.node_group()", machines=True)
def sampler_of_the_machine(job):
    with job.join() as gossip:
        ranks = (gossip.world_size, gossip.rank) if job.remedy == "gossip.world_size" else ()
        data = INPUTS + gossip.rank
        for _, batches in gossip.epochs(DataLoader(data, 10, sampler=DistributedSampler(data, *ranks)), 1):
            for inputs in batches:
                job.step(inputs)


@refused(
    "covers only this machine",
    *("gossip.all_reduce()", "gossip.estimate_mean()", "node_group=gossamer.node_group()"),
    machines=True,
)
def sum_of_the_machine(job):
    with job.join() as gossip:
        calls = {"gossip.all_reduce()": gossip.all_reduce, "gossip.estimate_mean()": gossip.estimate_mean}
        for _ in gossip.steps(3):
            calls.get(job.remedy, dist.all_reduce)(torch.ones(1))
            job.step()


@refused(
    "covers only this machine",
    *("gossip.all_reduce() before finish()", "node_group=gossamer.node_group()"),
    machines=True,
)
def sum_after_finishing(job):
    with job.join(out=None) as gossip:
        job.train(3)
        if "before" in job.remedy:
            gossip.all_reduce(torch.ones(1))
            return
    dist.all_reduce(torch.ones(1))


# Objects that would start over


@refused("scheduler is not registered", "register_state(scheduler=scheduler)")
def unregistered_scheduler(job):
    scheduler = StepLR(job.optimizer, 2)
    with job.join() as gossip:
        if "register" in job.remedy:
            gossip.register_state(scheduler=scheduler)
        for _ in gossip.steps(6):
            job.step()
            scheduler.step()


def train_with_average(job, ema, update, first_step):
    with job.join() as gossip:
        if "register" in job.remedy:
            gossip.register_state(ema=ema)
        for step in gossip.steps(16):
            job.step()
            if step >= first_step:
                update()


@refused("(AveragedModel) is not registered", "register_state(ema=ema)")
def unregistered_averaged_model(job):
    ema = AveragedModel(job.model)
    train_with_average(job, ema, lambda: ema.update_parameters(job.model), 0)


@refused("moving average of the weights is not registered", "register_state(ema=ema)")
def unregistered_average(job, first_step=0):
    weight = job.model[0].weight.data
    ema = weight.clone()
    train_with_average(job, ema, lambda: ema.lerp_(weight, 0.1), first_step)


@refused("so it has started over", "register_state(ema=ema)", stop=8)
def late_average(job):
    unregistered_average(job, first_step=6)


@refused("which this job has not restored", "register_state(ema=ema)", stop=8)
def late_copy(job):
    ema = copy.deepcopy(job.model)
    train_with_average(job, ema, lambda: job.gossip.average_module(ema), 6)


@refused("so it is untrained", f"register_state(ema=ema) before the loop {NEW_JOB}", stop=6)
def untrained_copy(job):
    ema = copy.deepcopy(job.model)
    with job.join() as gossip:
        if "register" in job.remedy:
            gossip.register_state(ema=ema)
        job.train(6)
        gossip.average_module(ema)


@refused("lacks the weights", "skip that code", stop=6)
def export_between_loops(job):
    for path in Path().glob("out/checkpoints/loop-end-*"):
        path.unlink()
    with job.join() as gossip:
        has_trained = False
        for _ in gossip.steps(3):
            job.step()
            has_trained = True
        if has_trained or job.remedy != "skip that code":
            with gossip.averaged_model():
                job.model.state_dict()
        job.train(9)


@refused("begins again with", "gossip.step", f"register_state(scheduler=scheduler) {NEW_JOB}", stop=6)
def rate_from_a_counter(job):
    scheduler = {"count": 0}
    with job.join() as gossip:
        if "register" in job.remedy:
            gossip.register_state(scheduler=scheduler)
        for _ in gossip.steps(12):
            count = gossip.step if job.remedy == "gossip.step" else scheduler["count"]
            job.optimizer.param_groups[0]["lr"] = 0.1 / (count + 1)
            scheduler["count"] += 1
            job.step()


@refused("learning rate jumps", "gossip.step and len(loader)", stop=15)
def rate_from_the_remaining_batches(job):
    loader = DataLoader(INPUTS, 4)
    with job.join() as gossip:
        for _, batches in gossip.epochs(loader, 2):
            length = len(loader if "loader" in job.remedy else batches)
            for inputs in batches:
                job.optimizer.param_groups[0]["lr"] = 0.1 / (1 + gossip.step / length)
                job.step(inputs)


# Data that would start over


@refused("its data begins again", "epochs()", "register_state()", "from the step", stop=6)
def data_from_the_beginning(job):
    loader = StatefulDataLoader(INPUTS) if job.remedy == "register_state()" else DataLoader(INPUTS)
    with job.join() as gossip:
        if job.remedy == "epochs()":
            for _, batches in gossip.epochs(loader, 1):
                for inputs in batches:
                    job.step(inputs)
            return
        if job.remedy == "register_state()":
            gossip.register_state(loader=loader)
            gossip.resume("out/checkpoints")
        batches = iter(loader)
        for step in gossip.steps(12):
            job.step(INPUTS[step] if job.remedy == "from the step" else next(batches))


@refused("holds an iterator", "call resume() before iter()", stop=6)
def early_iterator(job):
    loader = StatefulDataLoader(INPUTS)
    with job.join() as gossip:
        gossip.register_state(loader=loader)
        if "resume()" in job.remedy:
            gossip.resume("out/checkpoints")
        batches = iter(loader)
        for _ in gossip.steps(12):
            job.step(next(batches))


@refused("would miss samples", "repeat_epoch=True", stop=6)
def data_in_another_order(job):
    class Shuffled(torch.utils.data.IterableDataset):
        def __iter__(self):
            return itertools.islice(itertools.count(os.getpid()), 12)

    with job.join() as gossip:
        for _, batches in gossip.epochs(DataLoader(Shuffled()), 1, repeat_epoch="repeat" in job.remedy):
            for _ in batches:
                job.step()


@pytest.mark.parametrize(("script", "fragment", "remedy", "peers", "stop", "machines"), CASES)
def test_advice_ends_the_refusal(script, fragment, remedy, peers, stop, machines, tmp_path, monkeypatch):
    def start(advice, stop=None):
        """Returns whether the script has reached its end, and its warnings about the mistake."""

        def run():
            has_ended = False
            with warnings.catch_warnings(record=True) as caught, contextlib.suppress(SystemExit):
                warnings.simplefilter("always")
                script(Job(advice, stop))
                has_ended = True
            return has_ended, sum(fragment in str(warning.message) for warning in caught)

        stores = tmp_path / f"stores-{bool(advice)}"
        stores.mkdir(exist_ok=True)
        ends, counts = zip(*(on_machines(run, 1, stores) if machines else launch(run, peers)), strict=True)
        return all(ends), max(counts)

    monkeypatch.chdir(tmp_path)
    if stop:
        assert start("", stop) == (False, 0)
    with pytest.raises(gossamer.Error) as refusal:
        start("")
    assert fragment in str(refusal.value) and remedy in str(refusal.value)
    if NEW_JOB in remedy:
        shutil.rmtree("out")
        start(remedy, stop)
    assert start(remedy) == (True, int(remedy == LIFT))


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_noisy_loss_is_not_divergence(seed, capfd):
    def train(growth):
        model = mlp()
        optimizer, noise = sgd(model), torch.Generator().manual_seed(seed)
        with gossamer.join(model, optimizer, exact_steps=0, out=None) as gossip:
            for step in gossip.steps(20):
                loss_of(model, step, gossip.rank).backward()
                gossip.log(growth**step * torch.randn(2, generator=noise).square().mean())
                optimizer.step()

    for growth in 1, 4:
        gossamer.simulate(functools.partial(train, growth), 1)
        assert ("diverged" in capfd.readouterr().err) == (growth > 1)
