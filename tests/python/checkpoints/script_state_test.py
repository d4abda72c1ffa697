"""A job that has stopped and resumed ends like an uninterrupted one, whatever its script keeps state in."""

import collections
import contextlib
import copy
import functools
import math
import random

import numpy
import pytest
import torch
from helpers.training import flat, raises
from torch import nn
from torch.optim import lr_scheduler

import gossamer


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Job:
    """One peer's part of a script, which stops after the step ``stop``."""

    def __init__(self, directory, stop, closing):
        self.directory, self.stop, self._closing = directory, stop, closing
        self.model = nn.Linear(4, 4)

    def join(self, optimizer=None, **state):
        self.optimizer = optimizer or self.sgd()
        self.gossip = self._closing.enter_context(gossamer.join(self.model, self.optimizer, exact_steps=2))
        self.gossip.register_state(**state)
        self.gossip.resume(self.directory)
        return self.gossip

    def sgd(self):
        return torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)

    def loss(self, shift=0.0):
        self.optimizer.zero_grad()
        return (self.model(torch.randn(8, 4)) - shift).square().mean()

    def step(self, shift=0.0):
        self.loss(shift).backward()
        self.optimizer.step()

    def steps(self, total):
        for step in self.gossip.steps(total):
            yield step
            if step == self.stop:
                self.gossip.request_stop()


def run(script, directory, stop=None, peers=2, **settings):
    def peer():
        with contextlib.suppress(SystemExit), contextlib.ExitStack() as closing:
            job = Job(directory, stop, closing)
            return script(job), flat(job.model).tolist()

    return gossamer.simulate(peer, peers, seed=1, **settings).values


def check_resumes(script, *stops):
    """Returns what the script has returned on each peer."""
    for stop in stops:
        assert run(script, "stopped", stop) == [None, None]
    resumed = run(script, "stopped")
    assert resumed == run(script, "whole")
    return [result for result, _ in resumed]


# Generators


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randn((), generator=generator).item()
    if isinstance(generator, random.Random):
        return generator.gauss(0, 1)
    return generator.standard_normal() + generator.random()


def generators(seed):
    kinds = numpy.random.PCG64, numpy.random.MT19937, numpy.random.Philox, numpy.random.SFC64
    of_numpy = [numpy.random.Generator(kind(seed)) for kind in kinds]
    return [
        torch.Generator().manual_seed(seed),
        random.Random(seed),
        numpy.random.RandomState(seed),
        *of_numpy,
    ]


@pytest.mark.parametrize("stops", [[2], [6]], ids=["first loop", "second loop"])
def test_generators_continue(stops):
    def script(job):
        gossip = job.join()
        first, *rest = own = generators(gossip.rank)
        gossip.register_state(first=first, rest=rest, unused=None)
        for total in 5, 9:
            split = sum(map(draw, own))
            for _ in job.steps(total):
                job.step(sum(map(draw, own)) + (split if total == 9 else 0))
        return split, list(map(draw, own))

    first, second = check_resumes(script, *stops)
    assert first != second


def test_new_rank_keeps_its_own_generator():
    def script(job):
        gossip = job.join()
        own = generators(gossip.rank)
        gossip.register_state(own=own)
        for _ in job.steps(6):
            job.step(sum(map(draw, own)))
        return list(map(draw, own))

    run(script, "out", 2)
    with pytest.warns(match="rank 2 has no state of its own for own.0"):
        *kept, (new, _) = run(script, "out", peers=3)
    assert [draws for draws, _ in kept] == [draws for draws, _ in run(script, "whole")]
    assert new == [[draw(generator) for _ in range(4)][-1] for generator in generators(2)]


@pytest.mark.parametrize("stop", [5, 7])
def test_generators_may_serve_both_the_loader_and_the_script(stop):
    class Stream(torch.utils.data.IterableDataset):
        def __init__(self, generator):
            self.generator = generator

        def __iter__(self):
            return (index + self.generator.random() for index in self.generator.permutation(4))

    def script(job):
        shuffling, streaming = torch.Generator().manual_seed(1), numpy.random.default_rng(1)
        gossip = job.join(shuffling=shuffling, streaming=streaming)
        for _, batches in gossip.epochs(make_loader(shuffling, streaming), 3):
            for batch in batches:
                job.step(batch.item() + draw(shuffling))
                if gossip.step - 1 == job.stop:
                    gossip.request_stop()

    for index, make_loader in enumerate(  # noqa: B007
        [
            lambda shuffling, _: torch.utils.data.DataLoader(range(4), shuffle=True, generator=shuffling),
            lambda _, streaming: torch.utils.data.DataLoader(Stream(streaming)),
        ]
    ):
        run(script, f"stopped-{index}", stop)
        assert run(script, f"stopped-{index}") == run(script, f"whole-{index}")


@pytest.mark.parametrize("kind", [numpy.random.MT19937, numpy.random.Philox])
def test_generator_state_that_points_beyond_itself_is_refused(kind):
    def script(job):
        gossip = job.join(generator=numpy.random.Generator(kind(0)))
        state = gossip.state_dict()
        saved = state["objects"]["generator"]["numpy"]
        saved["state"]["pos"] = saved["buffer_pos"] = -(10**6)
        gossip.load_state_dict(state)

    with raises("random number generator is corrupt"):
        run(script, "out", peers=1)


# Containers


@pytest.mark.parametrize("stop", [2, 6])
def test_containers_are_restored_in_place(stop):
    def script(job):
        optimizer, teacher = job.sgd(), nn.Linear(1, 1)
        schedulers = lr_scheduler.StepLR(optimizer, 2, 0.9), None, lr_scheduler.ExponentialLR(optimizer, 0.9)
        history, recent = [], collections.deque(maxlen=2)
        total, counts = torch.zeros(2), numpy.zeros(2)
        progress = {"best": math.inf, "weights": job.model.state_dict(), "new": True, "teacher": teacher}
        progress["sums"] = {"history": history, "recent": recent, "total": total, "counts": counts}
        seen = collections.Counter()
        job.join(optimizer, schedulers=schedulers, progress=progress, seen=seen)
        progress.setdefault("stage", 0)
        for last in 4, 9:
            for step in job.steps(last):
                job.step(teacher.bias.item() + sum(recent))
                for scheduler in filter(None, schedulers):
                    scheduler.step()
                teacher.bias.data += 0.1
                total += step
                counts += step
                history.append(step)
                recent.append(step / 10)
                seen[step % 2] += 1
                progress["stage"] += 1
                progress.pop("new", None)
                if step == 1:
                    progress.update(best=0.5, weights=copy.deepcopy(job.model.state_dict()))
            progress["stage"] = -last if last < 9 else progress["stage"]
        assert progress["teacher"] is teacher and progress["sums"]["history"] is history
        return repr([progress | {"weights": dict(progress["weights"])}, seen, total, counts])

    check_resumes(script, stop)


Sample = collections.namedtuple("Sample", "value step")


def test_containers_that_appear_during_training_keep_their_behaviour():
    def script(job):
        windows = collections.defaultdict(lambda: collections.deque(maxlen=3))
        tables = collections.defaultdict(lambda: collections.defaultdict(lambda: 10))
        state = {"replay": []}
        job.join(windows=windows, tables=tables, state=state)
        for step in job.steps(8):
            windows["steps"].append(step)
            tables["train"][step % 7] += 1
            state.setdefault("window", collections.deque(maxlen=2)).append(step)
            state.setdefault("sums", collections.defaultdict(float))[step] += 1
            state.setdefault("recent", collections.OrderedDict(a=1, b=2)).move_to_end("ab"[step % 2])
            state["replay"].append(Sample(torch.tensor(float(step)), step))
            job.step(sum(sample.value for sample in state["replay"]) / 10)
        return list(windows["steps"]), dict(tables["train"]), list(state["window"]), list(state["recent"])

    counts = {0: 12, **dict.fromkeys(range(1, 7), 11)}
    assert check_resumes(script, 2, 4) == 2 * [([5, 6, 7], counts, [6, 7], ["a", "b"])]


def test_container_of_tensors_may_gain_other_values():
    def script(job):
        best, recent = {"loss": torch.tensor(math.inf)}, [torch.zeros(2)]
        job.join(best=best, recent=recent)
        for step in job.steps(6):
            job.step()
            recent.append(recent[-1] + 1)
            if step == 1:
                best.update(loss=0.5, step=step)
        return best, torch.stack(recent).tolist()

    assert check_resumes(script, 3)[0][0] == {"loss": 0.5, "step": 1}


def test_edited_script_may_add_a_key_but_not_change_the_type():
    def script(progress, job):
        job.join(progress=(progress := copy.copy(progress)))
        for _ in job.steps(4):
            job.step()
            progress["steps"] += 1
        return progress

    run(functools.partial(script, {"steps": 0}), "out", 1)
    with raises("'progress' has another type"):
        run(functools.partial(script, [0]), "out")
    assert run(functools.partial(script, {"steps": 0, "best": 7}), "out")[0][0] == {"steps": 4, "best": 7}


def test_list_may_gain_objects_between_loops():
    def script(job):
        heads = []
        job.join(heads=heads)
        for total in 3, 8:
            heads.append(nn.Linear(1, 1))
            for _ in job.steps(total):
                job.step(sum(head.bias.item() for head in heads))
                heads[-1].bias.data += 0.1
        return [head.bias.item() for head in heads]

    check_resumes(script, 5)


@pytest.mark.parametrize("value", [3, (1, 2), object()], ids=["number", "tuple", "object"])
def test_value_that_cannot_change_in_place_is_refused(value):
    with raises("TypeError", "best", "in a dict"):
        run(lambda job: job.join(best=value), "out", peers=1)


def test_value_that_would_need_pickling_is_refused():
    with raises("cannot serialize", "object"):
        run(lambda job: job.join(values={"best": object()}), "out", peers=1)


# Schedulers that hold others


class Countdown:
    def __init__(self):
        self.factor = 1.0

    def __call__(self):
        self.factor *= 0.99
        return self.factor


class Phases(lr_scheduler.LRScheduler):
    """Inherits state_dict(), and counts only the steps of its own warm-up."""

    def __init__(self, optimizer, period=12):
        self.current = first = lr_scheduler.CosineAnnealingLR(optimizer, period)
        self.first, self.second = first, lr_scheduler.CosineAnnealingLR(optimizer, 2 * period)
        self.shape, self.power, self.countdown = lambda x: x / 3, functools.partial(pow, exp=2), Countdown()
        super().__init__(optimizer)

    def get_lr(self):
        return [
            rate * self.power(self.shape(self.last_epoch + 1)) * self.countdown() for rate in self.base_lrs
        ]

    def step(self):
        if self.last_epoch < 2:
            super().step()
            return
        self.current.step()
        if self.first.last_epoch == 3:
            self.current = self.second


def follow_phases(job, period=12, totals=(4, 10)):
    scheduler = Phases(optimizer := job.sgd(), period)
    job.join(optimizer, scheduler=scheduler)
    for total in totals:
        for _ in job.steps(total):
            job.step()
            scheduler.step()
    return optimizer.param_groups[0]["lr"], scheduler.first.last_epoch, scheduler.second.last_epoch


def test_scheduler_may_hold_schedulers_and_functions():
    assert check_resumes(follow_phases, 0, 3, 7)[0][1:] == (3, 5)


def test_changed_setting_of_a_held_scheduler_is_refused_or_applied(monkeypatch):
    run(follow_phases, "out", 7)
    longer = functools.partial(follow_phases, period=20)
    with raises("CosineAnnealingLR.T_max", "accept_changed_job"):
        run(longer, "out")
    accepted = run(longer, "out", checkpoint={"accept_changed_job": True})
    assert accepted[0][0] == pytest.approx(run(longer, "whole")[0][0])


def test_scheduler_that_lacks_a_saved_part_is_refused():
    def script(job):
        scheduler = lr_scheduler.StepLR(optimizer := job.sgd(), 2)
        job.join(optimizer, scheduler=scheduler)
        for _ in job.steps(4):
            scheduler.later = Countdown()
            job.step()

    run(script, "out", 1)
    with raises("Countdown in 'later'", "before register_state()"):
        run(script, "out")


def test_scheduler_with_a_function_follows_an_asynchronous_job():
    class Decay(lr_scheduler.LRScheduler):
        def __init__(self, optimizer):
            self.function = lambda step: 0.9**step
            super().__init__(optimizer)

        def get_lr(self):
            return [rate * self.function(self.last_epoch) for rate in self.base_lrs]

    def script(job):
        scheduler = Decay(optimizer := job.sgd())
        job.join(optimizer, scheduler=scheduler)
        for step in job.steps(16):
            assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.9**step)
            job.step()
            scheduler.step()

    network = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 3}]}
    assert None in run(script, "out", 8, algorithm="ad-psgd", network=network)
    assert None not in run(script, "out", algorithm="ad-psgd", network=network)


# Objects that load by advancing


class Advancing:
    """Loads a state by repeating its steps, which is right only for a new object."""

    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] *= 0.9

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        for _ in range(state.pop("count")):
            self.step()


@pytest.mark.parametrize("between", ["nothing", "step", "reset", "save", "register"])
def test_object_that_loads_by_advancing_does_so_once(between):
    def script(job):
        schedule = Advancing(optimizer := job.sgd())
        gossip = job.join(optimizer, schedule=schedule)
        for total in 3, 6, 10:
            for _ in job.steps(total):
                job.step()
                schedule.step()
            if between == "step":
                schedule.step()
            elif between == "reset" and total < 10:
                schedule.count = 0
            elif between == "register":
                schedule.step()
                gossip.register_state(schedule=schedule)
            elif between == "save":
                gossip.save(job.directory)
        return schedule.count, optimizer.param_groups[0]["lr"]

    check_resumes(script, 4, 7)


@pytest.mark.parametrize("method", ["add_", "copy_"])
def test_count_may_be_a_tensor_that_is_also_in_the_state_dict(method):
    class Counter:
        def __init__(self):
            self.count = torch.tensor(0)

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, state):
            getattr(self.count, method)(state["count"])

    def script(job):
        job.join(counter=(counter := Counter()))
        for total in 3, 8:
            for _ in job.steps(total):
                job.step()
                counter.count += 1
            counter.count += 100
        return counter.count.item()

    assert check_resumes(script, 5) == [208, 208]


def test_peer_that_rejoins_does_not_add_the_count_of_another_to_its_own():
    class Counter:
        def __init__(self):
            self.count = 0

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, state):
            self.count += state["count"]

    def script(job):
        gossip = job.join(counter=(counter := Counter()))
        for step in job.steps(40):
            assert counter.count <= step
            if (gossip.rank, step, gossip.rejoined) == (2, 15, False):
                job.model.weight.data.fill_(math.nan)
            job.step()
            counter.count += 1
        return gossip.rejoined

    elastic = {"membership": {"mode": "elastic"}, "timeouts": {"heartbeat": "3 s"}}
    assert run(script, "out", peers=3, network={"compute": "500 ms"}, **elastic)[2][0]


# What is saved without registration


@pytest.mark.parametrize("count", [1, 2])
def test_scalers_are_saved(count):
    def script(job):
        optimizers = [torch.optim.SGD([weights], lr=0.1) for weights in job.model.parameters()]
        scalers = [
            torch.amp.GradScaler("cpu", 4.0**index, growth_interval=3 + index) for index in range(count)
        ]
        job.optimizer = optimizers[0]
        with gossamer.join(job.model, optimizers, exact_steps=2) as job.gossip:
            job.gossip.resume(job.directory)
            for step in job.steps(12):
                job.model.zero_grad()
                scaler = scalers[step % count]
                scaler.scale(job.loss() * (math.inf if step == 3 else 1)).backward()
                for optimizer in optimizers if count == 1 else [optimizers[step % 2]]:
                    scaler.step(optimizer)
                scaler.update()
        return [scaler.state_dict() for scaler in scalers]

    check_resumes(script, 6)


class Outer(torch.optim.Optimizer):
    """Leaves the bias, or a second update of the weights, to an inner AdamW, whose rate follows its own."""

    def __init__(self, model, inner):
        super().__init__([model.weight], {"lr": 0.05})
        self.inner = torch.optim.AdamW([getattr(model, inner)])

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        group["params"][0].sub_(group["params"][0].grad, alpha=group["lr"])
        group["lr"] *= 0.9
        self.inner.param_groups[0]["lr"] = group["lr"]
        self.inner.step()

    def zero_grad(self):
        super().zero_grad()
        self.inner.zero_grad()


class SavingOuter(Outer):
    def state_dict(self):
        return {**super().state_dict(), "inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        super().load_state_dict({key: state[key] for key in ("state", "param_groups")})


@pytest.mark.parametrize("inner", ["bias", "weight"])
@pytest.mark.parametrize("kind", [Outer, SavingOuter])
def test_optimizer_inside_another_is_saved(kind, inner):
    gossamer.register_optimizer(Outer, adaptive=False)

    def script(job):
        job.join(kind(job.model, inner))
        for total in 4, 10:
            for _ in job.steps(total):
                job.step()

    check_resumes(script, 2, 6)


# The code before the batches of an epoch


def train_epochs(job, before_batches, per_step=lambda: None):
    for epoch, batches in job.gossip.epochs(range(4), 3):
        shift_of = before_batches(epoch)
        for index in batches:
            job.step(shift_of(index))
            per_step()
            if job.gossip.step == job.stop:
                job.gossip.request_stop()


@pytest.mark.long_except("stops0")
@pytest.mark.parametrize("stops", [(2, 5, 6), (4, 8), (11,)])
def test_code_before_the_batches_draws_the_same_numbers_and_lowers_the_rate_once(stops):
    def script(job):
        generator = random.Random(1)
        job.join(generator=generator)

        def before_batches(epoch):
            if epoch > 0:
                job.optimizer.param_groups[0]["lr"] *= 0.5
            return torch.randperm(4)[generator.sample(range(4), 4)].__getitem__

        train_epochs(job, before_batches, generator.random)
        return job.optimizer.param_groups[0]["lr"]

    assert check_resumes(script, *stops) == [0.025] * 2


@pytest.mark.parametrize(("peers", "repeats"), [(3, False), (2, True)])
def test_rate_is_lowered_once_on_a_new_rank_and_in_a_repeated_epoch(peers, repeats):
    def script(job):
        gossip, data = job.join(), range(24)
        sampler = torch.utils.data.DistributedSampler(data, gossip.world_size, gossip.rank)
        loader = torch.utils.data.DataLoader(data, 3, sampler=sampler)
        for _, batches in gossip.epochs(loader, 2, repeat_epoch=repeats):
            job.optimizer.param_groups[0]["lr"] *= 0.5
            for _ in batches:
                job.step()
                if gossip.step == job.stop:
                    gossip.request_stop()
        return job.optimizer.param_groups[0]["lr"]

    assert run(script, "job", 6) == [None, None]
    assert [rate for rate, _ in run(script, "job", peers=peers)] == [0.025] * peers


def test_checkpoint_before_the_remaining_batches_has_the_resumed_state():
    def script(job, crashes=False):
        job.join()

        def before_batches(_):
            job.gossip.save(job.directory)
            if crashes:
                raise SystemExit
            return float

        train_epochs(job, before_batches)

    run(script, "stopped", 6)
    assert run(functools.partial(script, crashes=True), "stopped") == [None, None]
    assert run(script, "stopped") == run(script, "whole")


def test_values_that_are_stored_before_the_remaining_batches_stay():
    def script(job):
        evaluated = []
        job.join(evaluated=evaluated)
        train_epochs(job, lambda _: evaluated.append(job.gossip.step) or float)
        return evaluated

    run(script, "job", 6)
    assert [evaluated for evaluated, _ in run(script, "job")] == [[0, 4, 6, 8]] * 2


def test_edited_rate_of_an_epoch_applies_to_its_remaining_batches():
    def script(job, base):
        job.join()
        rates = []

        def before_batches(epoch):
            job.optimizer.param_groups[0]["lr"] = base / (1 + epoch)
            return float

        train_epochs(job, before_batches, lambda: rates.append(job.optimizer.param_groups[0]["lr"]))
        return rates

    assert run(functools.partial(script, base=0.1), "job", 6) == [None, None]
    rates, _ = run(functools.partial(script, base=0.06), "job")[0]
    assert rates[-5:] == [0.03, *[0.02] * 4]


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("make", "rate"),
    [
        (functools.partial(lr_scheduler.MultiStepLR, milestones=[3], gamma=0.5), 0.05),
        (functools.partial(lr_scheduler.LambdaLR, lr_lambda=lambda epoch: 0.5**epoch), 0.0125),
    ],
    ids=["recursive", "closed form"],
)
def test_scheduler_may_step_before_the_batches(make, rate):
    def script(job):
        optimizer = job.sgd()
        scheduler = make(optimizer)
        job.join(optimizer, scheduler=scheduler)

        def before_batches(_):
            scheduler.step()
            return float

        train_epochs(job, before_batches)
        return scheduler.last_epoch, optimizer.param_groups[0]["lr"]

    assert check_resumes(script, 6, 10) == 2 * [(3, rate)]
