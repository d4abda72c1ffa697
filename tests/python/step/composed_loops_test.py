"""Generates training loops from common features, and compares them with the same loops under real DDP."""

import contextlib
import dataclasses
import functools
import itertools
import random

import pytest
import torch
import torch.distributed as dist
from helpers.hosts import move_to
from helpers.loop_parts import Container, Model
from helpers.training import assert_close, batch, flat, long, rank
from launching import launch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

import gossamer
from gossamer import GossipDataParallel
from gossamer._checks.all_checks import Checks

WINDOWS = [3, 2, 3, 1, 3, 3]  # the micro-batches of each step, if the loop accumulates
SKIPPED, RETRIED, EXTRA = 2, (0, 3), (1, 4)  # steps
FEATURES = {
    "entry": ["join", "wrapper"],
    "loop": ["plain", "steps"],
    "accumulation": ["none", "no_sync", "every pass", "argument"],
    "clipping": ["none", "gossip", "torch", "after the step", "before and after"],
    "gradients": ["backward", "closure", "assigned"],
    "extra": ["none", "one rank", "all ranks"],
    "skips": [False, True],
    "retries": ["never", "in except", "afterwards"],
    "optimizers": ["one", "two", "container", "parts", "subclass", "hooks"],
    "buffers": ["none", "in forward", "between steps"],
}
GOSSIP_CLIPS = ("gossip", "before and after")  # call gossip.clip_grad_norm_() before the update
Loop = dataclasses.make_dataclass("Loop", FEATURES, frozen=True)


def is_meaningful(loop):
    """DDP does not reduce assigned gradients, so only Gossamer's own calls can do so."""
    if loop.gradients != "assigned":
        return True
    return loop.clipping != "torch" and loop.accumulation == "none" and loop.extra != "all ranks"


def skips_without_reducing(loop):
    """Assigned gradients are reduced only when they are clipped or applied."""
    return loop.skips and loop.gradients == "assigned" and loop.clipping not in GOSSIP_CLIPS


def must_announce_skip(loop):
    """Returns whether nothing but skip_step() reveals a skipped step before the other peers need to know."""
    if loop.clipping in GOSSIP_CLIPS:
        return loop.loop == "plain"
    # Without a backward pass, a collective after the skip looks like one that precedes the step.
    return loop.loop == "plain" or (loop.gradients == "assigned" and loop.buffers == "between steps")


def pairs_of(loop):
    return set(itertools.combinations(dataclasses.asdict(loop).items(), 2))


def random_loops(seed, count):
    draw = random.Random(seed).choice
    loops = (Loop(*map(draw, FEATURES.values())) for _ in itertools.count())
    return list(itertools.islice(filter(is_meaningful, loops), count))


def covering_loops():
    """Returns few loops, among which each pair of features occurs."""
    candidates = {loop: pairs_of(loop) for loop in random_loops(0, 600)}
    missing, chosen = set().union(*candidates.values()), []
    while missing:
        chosen.append(max(candidates, key=lambda loop: len(candidates[loop] & missing)))
        missing -= candidates[chosen[-1]]
    return chosen


def loops_of(seed):
    return random_loops(seed, 60) if seed else covering_loops()


class Subclass(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


gossamer.register_optimizer(Subclass, adaptive=False)


def create_optimizers(kind, model):
    """Returns those to step, those to pass to join(), and the first that updates parameters."""
    first = torch.optim.SGD(model.first.parameters(), 0.1, momentum=0.5)
    second = torch.optim.AdamW(model.second.parameters(), 0.01)
    if kind == "two":
        return [first, second], [first, second], first
    if kind in ("container", "parts"):
        container = Container([first, second])
        return [container], [container] if kind == "container" else [first, second], first
    only = (Subclass if kind == "subclass" else torch.optim.SGD)(model.parameters(), 0.1, momentum=0.5)
    if kind == "hooks":
        only.register_step_pre_hook(lambda *_: only.param_groups[0].update(weight_decay=0.01))
        only.register_step_post_hook(lambda *_: only.param_groups[0].update(weight_decay=0))
    return [only], [only], only


class Trainer:
    """Runs a loop under DDP if ``settings`` is None, and otherwise under Gossamer."""

    def __init__(self, loop, settings):
        self.loop, self.module, self.reductions, self.gossip = loop, Model(loop.buffers), 0, None
        self.optimizers, named, innermost = create_optimizers(loop.optimizers, self.module)
        self.failures, self.errors, self.late_norms = [], [], []
        if loop.retries != "never":
            innermost.register_step_pre_hook(self.fail)
        if settings is None:
            self.model = DistributedDataParallel(self.module)
            self.model.register_comm_hook(None, self.count_bucket)
            return
        if loop.accumulation == "argument":
            settings = {**settings, "gradient_accumulation_steps": max(WINDOWS)}
        if loop.entry == "wrapper":
            self.model = GossipDataParallel(self.module, out=None, **settings)
            self.gossip = self.model.gossip
        else:
            self.model, self.gossip = self.module, gossamer.join(self.module, named, out=None, **settings)
        average = self.gossip._comm.average_gradient
        self.gossip._comm.average_gradient = lambda segments: (self.count(), average(segments))

    def count(self):
        self.reductions += 1

    def count_bucket(self, state, bucket):
        self.reductions += bucket.is_last()
        return allreduce_hook(state, bucket)

    def fail(self, *_):
        if self.failures:
            raise self.failures.pop()

    def loss(self, model, number):
        x, y = batch(self.gossip.rank if self.gossip else rank(), number, device="cpu")
        return nn.functional.cross_entropy(model(x), y)

    def compute_gradients(self, step):
        self.module.zero_grad(set_to_none=step % 2 == 0)
        if self.loop.gradients == "assigned":
            self.assign_gradients(step)
        else:
            self.accumulate(step)
        if self.loop.clipping == "torch":
            nn.utils.clip_grad_norm_(self.module.parameters(), 0.2)
        elif self.loop.clipping in GOSSIP_CLIPS:
            self.clip(0.2)

    def clip(self, max_norm):
        if self.gossip:
            return self.gossip.clip_grad_norm_(max_norm)
        return nn.utils.clip_grad_norm_(self.module.parameters(), max_norm)

    def accumulate(self, step):
        window = 1 if self.loop.accumulation == "none" else WINDOWS[step]
        uses_no_sync = self.loop.accumulation == "no_sync" or (
            self.loop.accumulation == "argument" and not self.gossip
        )
        for index in range(window):
            is_local = uses_no_sync and index < window - 1
            with (self.gossip or self.model).no_sync() if is_local else contextlib.nullcontext():
                self.loss(self.model, 10 * step + index).backward()

    def assign_gradients(self, step):
        """Under DDP, the script communicates by hand. An unreduced step is like a pass under no_sync()."""
        parameters = list(self.module.parameters())
        unreduced = [SKIPPED] if skips_without_reducing(self.loop) else []
        if not self.gossip and step - 1 not in unreduced:
            for buffer in self.module.buffers():
                dist.broadcast(buffer, 0)
        loss = self.loss(self.model if self.gossip else self.module, step)
        for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            parameter.grad = gradient
        if not self.gossip and step not in unreduced:
            self.count()
            for parameter in parameters:
                dist.all_reduce(parameter.grad.div_(dist.get_world_size()))

    def extra_pass(self):
        """Computes gradients that are not for training, and discards them."""
        if self.loop.extra == "all ranks":
            # With gradient_accumulation_steps, a single pass is not reduced.
            is_local = self.loop.accumulation == "argument"
            with (self.gossip or self.model).no_sync() if is_local else contextlib.nullcontext():
                self.loss(self.model, 99).backward()
        elif (self.gossip.rank if self.gossip else rank()) == 0:
            self.module.eval()
            with self.gossip.no_sync() if self.model is self.module else contextlib.nullcontext():
                (100 * self.loss(self.module, 99)).backward()
            self.module.train()
        self.module.zero_grad()

    def update(self, step):
        closure = None
        if self.loop.gradients == "closure":
            closure = torch.enable_grad()(lambda: self.compute_gradients(step))
        else:
            self.compute_gradients(step)
        # A container runs its closure before its parts fail, and DDP needs all ranks in a closure.
        all_fail = closure and self.loop.optimizers in ("container", "parts")
        if self.loop.retries != "never" and step in RETRIED:
            if all_fail or (self.gossip.rank if self.gossip else rank()) == 1:
                self.failures.append(torch.OutOfMemoryError())
        for optimizer in self.optimizers:
            self.step_with_retry(optimizer, closure)
            closure = None
        if self.loop.clipping in ("after the step", "before and after"):
            self.late_norms.append(self.clip(0.1))

    def step_with_retry(self, optimizer, closure):
        try:
            optimizer.step(closure)
            return
        except torch.OutOfMemoryError as error:
            if self.loop.retries == "in except":
                optimizer.step(closure)
                return
            self.errors.append(error)  # keeps the frames of the failed call alive
        optimizer.step(closure)

    def change_buffers(self):
        """Balances the load as a mixture of experts does, from the counts of all ranks."""
        counts = self.module.counts.clone()
        if self.gossip:
            counts = self.gossip.all_reduce(counts, "sum")
        else:
            dist.all_reduce(counts)
        self.module.balance += 0.01 * (counts.mean() - counts)
        self.module.counts.zero_()
        self.module.centre.data.mul_(0.9)

    def train(self, skips_alone=False):
        """Returns the weights followed by the norms after the steps, and the number of reductions."""
        is_explicit = self.gossip and self.loop.loop == "steps"
        # An asynchronous run's step number may repeat or jump, so this loop has its own.
        for step, _ in enumerate(self.gossip.steps(1000) if is_explicit else WINDOWS):
            if step in EXTRA and self.loop.extra != "none":
                self.extra_pass()
            if self.loop.skips and step == SKIPPED and (not skips_alone or self.gossip.rank == 1):
                self.compute_gradients(step)
                self.module.zero_grad()
                if skips_alone and must_announce_skip(self.loop):
                    self.gossip.skip_step()
            else:
                self.update(step)
            if self.loop.buffers == "between steps":
                self.change_buffers()
            if step == len(WINDOWS) - 1:
                break
        return torch.cat([flat(self.module), torch.tensor(self.late_norms)]), self.reductions


def expected_error(loop, settings):
    # Without the update rule, PyTorch's clipping cannot wait for the reduction of a window that is short.
    if loop.accumulation == "argument" and loop.clipping == "torch" and "algorithm" in settings:
        return "fewer backward passes than gradient_accumulation_steps"
    # An unannounced skip looks like the clipping of single samples, whose bound gossip would not keep.
    is_plain = (loop.loop, loop.gradients, loop.clipping) == ("plain", "backward", "torch")
    if is_plain and loop.skips and "exact_steps" in settings:
        return "skip_step"
    # Each iteration is a step, and a step of all-reduce is its reduction.
    if loop.loop == "steps" and skips_without_reducing(loop) and settings.get("algorithm") == "all-reduce":
        return "did not reduce gradients"
    return None


@pytest.mark.long_except("0-aa")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("hosts", ["aa", "aabb"])
@pytest.mark.parametrize("seed", [0, *long(1, 2)])
def test_weights_and_reductions_are_those_of_ddp(hosts, seed):
    def run():
        move_to(hosts)
        dist.init_process_group("gloo")
        differences = []
        all_reduce = {
            "algorithm": "all-reduce",
            "node_group": gossamer.node_group(2) if "b" in hosts else None,
        }
        for number, loop in enumerate(loops_of(seed)):
            expected = Trainer(loop, None).train()
            modes = [all_reduce, {"exact_steps": 50}]
            for settings in modes if seed else [modes[(number + len(hosts) // 2) % 2]]:
                trainer = Trainer(loop, settings)
                with trainer.gossip:
                    assert trainer.gossip.num_nodes == 2
                    if error := expected_error(loop, settings):
                        with pytest.raises(gossamer.ConfigError, match=error):
                            trainer.train()
                        continue
                    weights, reductions = trainer.train()
                distance = (weights - expected[0]).abs().max().item()
                if reductions != expected[1] or not distance < 1e-5:
                    differences.append(f"{loop}, {settings}: {distance}, {reductions} for {expected[1]}")
        return differences

    differences = sum(launch(run, len(hosts)), [])
    assert not differences, "\n".join(sorted(set(differences)))


GOSSIP = [{"exact_steps": 1}, {"algorithm": "choco-sgd"}, {"algorithm": "ad-psgd"}]


def count_steps(loop, settings):
    trainer = Trainer(loop, settings)
    with trainer.gossip as gossip:
        trainer.train(skips_alone=True)
        with gossip.averaged_model():
            assert flat(trainer.module).isfinite().all()
        return gossip.stats()["steps_taken"]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", [0, *long(1, 2)])
def test_gossiping_peers_count_every_step_although_one_skips(seed):
    for loop, settings in zip(loops_of(seed), itertools.cycle(GOSSIP)):
        counts = gossamer.simulate(functools.partial(count_steps, loop, settings), 3).values
        assert counts == [len(WINDOWS)] * 3, (loop, settings)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", [0, *long(1)])
def test_gossiping_nodes_count_every_step_although_one_process_skips(seed):
    def run():
        move_to("aabb")
        for loop in loops_of(seed):
            if loop.skips and not expected_error(loop, {}):
                assert count_steps(loop, {"exact_steps": 1}) == len(WINDOWS), loop

    launch(run, 4)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_checks_do_not_change_the_weights(monkeypatch):
    def train(loop):
        trainer = Trainer(loop, {"exact_steps": 1})
        with trainer.gossip:
            return trainer.train(skips_alone=True)[0]

    def results():
        loops = [loop for loop in covering_loops() if loop.optimizers != "subclass"][:6]
        return [gossamer.simulate(lambda loop=loop: train(loop), 2).values for loop in loops]

    expected = results()
    monkeypatch.setattr(Checks, "__iter__", lambda _: iter(()))
    monkeypatch.setattr(Checks, "per_gradient", property(lambda _: [], lambda *_: None), raising=False)
    assert_close(results(), expected, atol=0)
