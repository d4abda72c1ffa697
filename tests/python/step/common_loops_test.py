"""Training loops as they appear in scripts, with two networks. composed_loops_test.py has generated ones.

Each loop runs under DDP and under Gossamer. Where it has a mishap, that strikes all ranks while gradients are
averaged, and only one rank under gossip.
"""

import contextlib
import functools
import itertools
import math

import pytest
import torch
import torch.distributed as dist
from helpers.hosts import move_to, on_hosts
from helpers.training import batch, flat, long, raises, rank
from launching import launch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW
from torch.utils.checkpoint import checkpoint

import gossamer

STEPS = 8
LOOPS, SAMPLE = [], []


def loop(dtype=torch.float32, sample=(), explicit=(False, True), **settings):
    """Registers a loop. ``explicit`` tells whether it runs in ``steps()``, and ``settings`` go to join().

    Only the values of ``explicit`` in ``sample`` also run outside the suite `long`.
    """

    def register(function):
        LOOPS.extend((function, dtype, in_steps, settings) for in_steps in explicit)
        SAMPLE.extend((function, dtype, in_steps, settings) for in_steps in sample)
        return function

    return register


class Network(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.first, self.optional, self.last = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, outputs)
        self.register_buffer("centre", torch.zeros(6))

    def forward(self, x, uses_optional=True, reentrant=None, adapts=False):
        if adapts:
            self.centre.lerp_(x.detach().mean(0), 0.5)
        hidden = self.first(x - self.centre).tanh()
        if reentrant is not None:
            hidden = checkpoint(self.optional, hidden, use_reentrant=reentrant)
        elif uses_optional:
            hidden = self.optional(hidden)
        return self.last(hidden)


class Job:
    """What a loop needs, under DDP if ``settings`` is None, and otherwise under Gossamer."""

    def __init__(self, dtype, explicit, settings, finds_unused=False, alone=False):
        torch.manual_seed(0)
        self.model = nn.ModuleList([Network(6), Network(1)]).to(dtype)
        self.dtype, self.explicit, self.alone = dtype, explicit, alone
        self.body, self.head = self.model
        self.gossip, self.reductions, self.has_reduced = None, 0, False
        if settings is None:
            self.rank = rank()
            self.body, self.head = (
                DistributedDataParallel(part, find_unused_parameters=finds_unused) for part in self.model
            )
            for part in self.body, self.head:
                part.register_comm_hook(None, self.reduce_bucket)
            return
        self.gossip = gossamer.join(self.model, out=None, **settings)
        self.rank = self.gossip.rank
        average = self.gossip._comm.average_gradient

        def count(segments):
            self.reductions += 1
            average(segments)

        self.gossip._comm.average_gradient = count

    def reduce_bucket(self, state, bucket):
        self.has_reduced = True
        return allreduce_hook(state, bucket)

    def backward(self, loss, **options):
        """Counts a pass through both of DDP's wrappers as one reduction."""
        loss.backward(**options)
        self.reductions += self.has_reduced
        self.has_reduced = False

    def steps(self):
        # An asynchronous run's step number may repeat or jump, so this loop has its own.
        steps = self.gossip.steps(1000) if self.gossip and self.explicit else itertools.count()
        for step, _ in enumerate(steps):
            yield step
            if self.alone and step % 4 == 3:
                with self.gossip.averaged_model():
                    assert flat(self.model).isfinite().all()
            if step == STEPS - 1:
                break

    def inputs(self, number):
        return batch(self.rank, number, device="cpu")[0].to(self.dtype)

    def loss(self, number, **options):
        return (self.head(self.body(self.inputs(number), **options)) - 1).square().mean()

    def is_struck(self, step):
        return step in (3, 4, 6) and (not self.alone or self.rank == 1)

    def clip(self, module=None):
        parameters = (module or self.model).parameters()
        if self.gossip:
            return self.gossip.clip_grad_norm_(0.2, parameters=parameters)
        return nn.utils.clip_grad_norm_(parameters, 0.2)

    @contextlib.contextmanager
    def no_sync(self, enabled=True):
        with contextlib.ExitStack() as stack:
            if enabled:
                for owner in [self.gossip] if self.gossip else [self.body, self.head]:
                    stack.enter_context(owner.no_sync())
            yield

    def optimizer(self):
        return SGD(self.model.parameters(), 0.05, momentum=0.5)

    def optimizers(self):
        return SGD(self.body.parameters(), 0.05, momentum=0.5), SGD(self.head.parameters(), 0.1, momentum=0.9)

    def attached(self):
        optimizers = self.optimizers()
        if self.gossip:
            self.gossip.attach(*optimizers)
        return optimizers


def adversarial(job, optimizers, period=1):
    """The generator's forward pass precedes the critic's update, as in PyTorch's DCGAN example."""
    generator, critic = optimizers
    for step in job.steps():
        critic.zero_grad()
        job.backward((job.head(job.inputs(step)) - 1).square().mean())
        with torch.set_grad_enabled(step % period == 0):
            fake = job.body(job.inputs(50 + step))
        job.backward(job.head(fake.detach()).square().mean())
        job.clip(job.head)
        critic.step()
        if step % period == 0:
            generator.zero_grad()
            job.backward((job.head(fake) - 1).square().mean())
            job.clip(job.body)
            generator.step()


@loop()
@loop(torch.bfloat16)
def gan(job):
    adversarial(job, job.attached())


@loop(sample=[True])
def gan_with_unannounced_optimizers(job):
    adversarial(job, job.optimizers())


@loop(sample=[False])
@loop(torch.bfloat16, explicit=[True])
def gan_with_a_slow_generator(job):
    adversarial(job, job.attached(), period=3)


@loop(sample=[False])
def slow_optimizer_that_accumulates_and_steps_first(job):
    slow, fast = job.attached()
    for step in job.steps():
        job.backward(job.loss(step))
        for optimizer in [slow, fast] if step % 3 == 1 else [fast]:
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)


@loop(sample=[False])
def slow_optimizer_that_steps_first_in_every_other_step(job):
    slow, fast = job.attached()
    for step in job.steps():
        job.model.zero_grad()
        job.backward(job.loss(step))
        if step % 2 == 1:
            job.clip(job.body)
            slow.step()
        job.clip(job.head)
        fast.step()


@loop(sample=[False, True])
def clipping_after_the_step_of_gradients_that_accumulate(job):
    optimizer = job.optimizer()
    for step in job.steps():
        job.backward(job.loss(step))
        optimizer.step()
        job.clip()


@loop(sample=[False, True])
def second_optimizer_skips(job):
    first, second = job.attached()
    for step in job.steps():
        job.model.zero_grad()
        job.backward(job.loss(step))
        first.step()
        if not job.is_struck(step):
            second.step()
        elif job.gossip and not job.explicit:
            job.gossip.skip_step()


def scaled(job, optimizers, window, clips, overflows_at=0, uses_no_sync=False):
    scaler = torch.amp.GradScaler("cpu", init_scale=4)
    for step in job.steps():
        job.model.zero_grad(set_to_none=step != 3)
        for index in range(window(step)):
            with job.no_sync(uses_no_sync and index < window(step) - 1):
                factor = math.inf if job.is_struck(step) and index == overflows_at else 1
                job.backward(scaler.scale(factor * job.loss(10 * step + index)))
        if clips:
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            job.clip()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()


@loop(sample=[False])
def scaler_with_clipping(job):
    scaled(job, [job.optimizer()], lambda _: 1, clips=True)


@loop()
def scaler_with_two_optimizers(job):
    scaled(job, job.attached(), lambda _: 2, clips=True, uses_no_sync=True)


@loop()
def scaler_that_overflows_early_in_a_window(job):
    scaled(job, [job.optimizer()], lambda _: 3, clips=True)


@loop()
def scaler_with_a_fused_optimizer(job):
    scaled(job, [SGD(job.model.parameters(), 0.05, fused=True)], lambda _: 1, clips=False)


@loop(sample=[False], gradient_accumulation_steps=3)
def scaler_in_short_windows(job):
    scaled(job, [job.optimizer()], lambda step: 3 - step % 3, clips=False, uses_no_sync=not job.gossip)


@loop(sample=[True], gradient_accumulation_steps=3)
def scaler_with_clipping_in_short_windows(job):
    scaled(job, [job.optimizer()], lambda step: 3 - step % 3, clips=True, uses_no_sync=not job.gossip)


@loop(gradient_accumulation_steps=3)
def scaler_with_a_fused_optimizer_in_short_windows(job):
    optimizer = SGD(job.model.parameters(), 0.05, fused=True)
    scaled(job, [optimizer], lambda step: 3 - step % 3, clips=False, uses_no_sync=not job.gossip)


@loop(sample=[True], gradient_accumulation_steps=3)
def overflow_in_a_short_window(job):
    optimizer = job.optimizer()
    for step in job.steps():
        optimizer.zero_grad()
        window = 3 - step % 3
        for index in range(window):
            with job.no_sync(not job.gossip and index < window - 1):
                job.backward((math.inf if job.is_struck(step) else 1) * job.loss(10 * step + index))
        if job.clip().isfinite():
            optimizer.step()


@loop(sample=[True])
def activation_checkpointing(job):
    optimizer = job.optimizer()
    for step in job.steps():
        for index in range(2):
            with job.no_sync(index == 0):
                job.backward(job.loss(10 * step + index, reentrant=step % 2 == 0, adapts=True))
        job.clip()
        optimizer.step()
        optimizer.zero_grad()


@loop(finds_unused=True)
def unused_parameters(job):
    optimizer = job.optimizer()
    for step in job.steps():
        loss = job.loss(step, uses_optional=step % 4 == job.rank + 1)
        optimizer.zero_grad(set_to_none=step < 5)
        job.backward(loss)
        job.clip()
        optimizer.step()


@loop()
def gradient_penalty(job):
    optimizer = job.optimizer()
    for step in job.steps():
        optimizer.zero_grad()
        inputs = job.inputs(step).requires_grad_()
        outputs = job.head(job.body(inputs))
        [slopes] = torch.autograd.grad(outputs.sum(), inputs, create_graph=True)
        job.backward(outputs.square().mean() + slopes.square().sum())
        optimizer.step()


class Sharpness(torch.optim.Optimizer):
    """Sharpness-aware minimization (Foret et al., ICLR 2021)."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base = SGD(self.param_groups, 0.05, momentum=0.5)
        self.param_groups = self.base.param_groups

    @torch.no_grad()
    def ascend(self):
        self.moves = {p: 0.01 * p.grad for p in self.param_groups[0]["params"]}
        for parameter, move in self.moves.items():
            parameter += move
        self.zero_grad()

    @torch.no_grad()
    def descend(self):
        for parameter, move in self.moves.items():
            parameter -= move
        self.base.step()

    def step(self, closure):
        self.ascend()
        closure()
        self.descend()


@loop()
def sharpness_in_two_calls(job):
    optimizer = Sharpness(job.model.parameters())
    for step in job.steps():
        optimizer.zero_grad()
        job.backward(job.loss(step))
        optimizer.ascend()
        job.backward(job.loss(step))
        optimizer.descend()


@loop()
def sharpness_with_a_closure(job):
    optimizer = Sharpness(job.model.parameters())
    for step in job.steps():
        optimizer.zero_grad()
        job.backward(job.loss(step))
        optimizer.step(lambda step=step: job.backward(job.loss(step)))


@loop()
def lbfgs(job):
    optimizer = torch.optim.LBFGS(job.model.parameters(), 0.05, max_iter=2, tolerance_change=0)
    for step in job.steps():

        def closure(step=step):
            optimizer.zero_grad()
            loss = job.loss(step)
            job.backward(loss)
            return loss

        optimizer.step(closure)


@loop()
def optimizer_that_is_replaced_and_extended(job):
    optimizer = SGD(job.head.parameters(), 0.05, momentum=0.5)
    for step in job.steps():
        if step == 2:
            optimizer.add_param_group({"params": list(job.body.parameters())})
        if step == 4:
            optimizer = AdamW(job.model.parameters(), 1e-3, eps=1e-3)
        if step == 6:
            optimizer = job.optimizer()
        job.model.zero_grad()
        job.backward(job.loss(step))
        optimizer.step()


@loop()
def optimizer_per_parameter(job):
    optimizers = [SGD([parameter], 0.05, momentum=0.5) for parameter in job.model.parameters()]
    for step in job.steps():
        job.backward(job.loss(step))
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


@loop(sample=[False])
def assigned_gradients_that_are_clipped_per_optimizer(job):
    optimizers = job.attached()
    parameters = list(job.model.parameters())
    for step in job.steps():
        loss = job.model[1](job.model[0](job.inputs(step))).square().mean()
        for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            parameter.grad = gradient.clone()
            if not job.gossip:
                dist.all_reduce(parameter.grad.div_(dist.get_world_size()))
        job.reductions += not job.gossip
        for part, optimizer in zip(job.model, optimizers, strict=True):
            job.clip(part)
            optimizer.step()
            optimizer.zero_grad(set_to_none=step % 2 == 0)


@loop()
def spike_that_is_cleared_in_the_next_iteration(job):
    optimizer = job.optimizer()
    for step in job.steps():
        optimizer.zero_grad()
        job.backward(job.loss(step))
        job.clip()
        if not job.is_struck(step):
            optimizer.step()
        elif job.gossip:
            job.gossip.skip_step()


class Fragile(SGD):
    fails = False

    def step(self, closure=None):
        if self.fails:
            self.fails = False
            raise torch.OutOfMemoryError
        return super().step(closure)


gossamer.register_optimizer(Fragile, adaptive=False)


@loop()
def failed_step_that_is_repeated_with_another_batch(job):
    optimizer = Fragile(job.model.parameters(), 0.05, momentum=0.5)
    for step in job.steps():
        optimizer.fails = job.is_struck(step)
        for attempt in range(2):
            optimizer.zero_grad()
            job.backward(job.loss(10 * step + attempt))
            job.clip()
            with contextlib.suppress(torch.OutOfMemoryError):
                optimizer.step()
                break


@loop(sample=[True])
def failed_step_that_is_given_up(job):
    optimizer = Fragile(job.model.parameters(), 0.05, momentum=0.5)
    for step in job.steps():
        optimizer.fails = job.is_struck(step)
        job.backward(job.loss(step))
        try:
            optimizer.step()
        except torch.OutOfMemoryError:
            if job.gossip and not job.explicit:
                job.gossip.skip_step()
        optimizer.zero_grad()


@loop()
def failed_backward_pass_that_is_repeated(job):
    def fail(_):
        raise torch.OutOfMemoryError

    optimizer = job.optimizer()
    for step in job.steps():
        if job.gossip and job.is_struck(step):  # DDP cannot continue after that
            hidden = job.body(job.inputs(99))
            hidden.register_hook(fail)
            with pytest.raises(torch.OutOfMemoryError):
                job.head(hidden).sum().backward()
        optimizer.zero_grad()
        job.backward(job.loss(step))
        job.clip()
        optimizer.step()


def run(function, dtype, explicit, extras, settings, alone=False):
    """Returns the weights, the number of reductions and the number of steps."""
    extras = dict(extras)
    finds_unused = extras.pop("finds_unused", False)
    job = Job(dtype, explicit, settings and {**settings, **extras}, finds_unused, alone)
    with job.gossip or contextlib.nullcontext():
        function(job)
        weights = flat(job.model).float()
        return weights, job.reductions, job.gossip and job.gossip.stats()["steps_taken"]


def describe(function, dtype, explicit, *_):
    return f"{function.__name__}, {dtype}, {'steps()' if explicit else 'plain'}"


SELECTIONS = {"sample": SAMPLE, "all": LOOPS}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("hosts", ["aa", *long("aabb")])
@pytest.mark.parametrize("selection", ["sample", *long("all")])
def test_weights_and_reductions_are_those_of_ddp(hosts, selection):
    def compare():
        move_to(hosts)
        dist.init_process_group("gloo")
        node = gossamer.node_group(2) if "b" in hosts else None
        differences = []
        for case in SELECTIONS[selection]:
            _, dtype, _, extras = case
            expected, expected_reductions, _ = run(*case, None)
            for settings in {"algorithm": "all-reduce", "node_group": node}, {"exact_steps": 50}:
                weights, reductions, _ = run(*case, settings)
                distance = (weights - expected).abs().max().item()
                tolerance = (
                    1e-5 if dtype == torch.float32 else 2**-7
                )  # the order of a sum changes its rounding
                if reductions != expected_reductions or not distance < tolerance:
                    differences.append(
                        f"{describe(*case)}, {settings}: {distance}, {reductions} for {expected_reductions}"
                    )
        return differences

    differences = sum(launch(compare, len(hosts)), [])
    assert not differences, "\n".join(sorted(set(differences)))


GOSSIP = [{"exact_steps": 1}, {"algorithm": "choco-sgd"}, {"algorithm": "ad-psgd"}]
# A node averages the gradients of its processes, so none of them can decide about its own alone.
ONLY_FOR_SINGLE_PROCESSES = (failed_step_that_is_repeated_with_another_batch,)


@pytest.mark.long_except("sample-{'algorithm': 'choco-sgd'}")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("settings", GOSSIP, ids=str)
@pytest.mark.parametrize("selection", ["sample", *long("all")])
def test_gossiping_peers_count_every_step(settings, selection):
    for case in SELECTIONS[selection]:
        results = gossamer.simulate(functools.partial(run, *case, settings, alone=True), 2).values
        assert [steps for *_, steps in results] == [STEPS] * 2, describe(*case)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("selection", ["sample", *long("all")])
def test_gossiping_nodes_count_every_step(selection):
    def count():
        move_to("aabb")
        for case in SELECTIONS[selection]:
            if case[0] not in ONLY_FOR_SINGLE_PROCESSES:
                assert run(*case, GOSSIP[0], alone=True)[2] == STEPS, describe(*case)

    launch(count, 4)


@pytest.mark.long_except("aabb-{'exact_steps': 1}")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("settings", GOSSIP, ids=str)
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_overflow_counts_as_one_step_in_a_window_of_any_length(hosts, settings):
    def count():
        options = {**settings, "gradient_accumulation_steps": 3, "node_group": hosts == "aabb"}
        job = Job(torch.float32, False, options, alone=True)
        assert job.gossip.num_nodes == 2
        optimizer = job.optimizer()
        counts = []
        with job.gossip:
            # The first overflow precedes the first call of the optimizer.
            for step, window in enumerate([2, 3, 1, 1, 2, 2, 3, 3]):
                factor = math.inf if step % 2 == 0 and job.rank == 1 else 1
                optimizer.zero_grad()
                for index in range(window):
                    job.backward(factor * job.loss(10 * step + index))
                if job.clip().isfinite():
                    optimizer.step()
                counts.append(job.gossip.stats()["steps_taken"])
        return counts

    assert on_hosts(hosts, count) == [list(range(1, 9))] * len(hosts)


@pytest.mark.filterwarnings("ignore")
def test_process_of_a_node_cannot_repeat_a_step_with_another_batch():
    case = failed_step_that_is_repeated_with_another_batch, torch.float32, False, {}
    with raises("has discarded a backward pass"):
        on_hosts("aabb", lambda: run(*case, GOSSIP[0], alone=True))
