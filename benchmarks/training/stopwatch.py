"""Trains a GPT with real processes on emulated hosts, and records its validation loss against wall time.

During a run, each rank only copies its weights every few steps. Their means are evaluated afterwards.
"""

import dataclasses
import math
import mmap
import multiprocessing
import os
import random
import signal
import sys
import time
import traceback
import zlib
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils import vector_to_parameters

import gossamer
from benchmarks.workloads import Workload, lr_factor

from .cache import Cache
from .methods import DILOCO_PERIOD, METHODS, Rank, TrafficOption
from .quality import CASES, Case, batches, load, tune
from .timing import launch_on_hosts, sent_bytes

MARGIN = 0.05  # the target loss, above DDP's final loss
TUNING_SEED = 1
SNAPSHOT_STEPS = DILOCO_PERIOD  # so that DiLoCo is evaluated right after its outer steps
FAST_MEGABITS = 5000
WAITING_SHARE = 0.8  # of a step of DDP with the bf16 hook, on the slow link
PACE = 3  # the duration of a paced forward and backward pass, in unpaced steps without communication
PAUSE_SECONDS = 0.5
CALIBRATION_STEPS = 24
TRIAL_STEPS = 96  # its second half has a whole number of exchanges for intervals up to 48
NOT_REACHED = 1e6  # in a search, ranks a run that misses the target behind all steps and seconds
HANG_SECONDS = 60  # without a step, after which a run fails


@dataclass(frozen=True)
class Scenario:
    """The hosts, their links, and the methods that are compared on them."""

    case: Case  # has one peer per host
    methods: tuple[str, ...]
    megabits: float | None = FAST_MEGABITS  # None derives the rate from WAITING_SHARE
    rate_divisor: int = 1  # of a derived rate
    round_trip_ms: float = 0
    searches_option: bool = False  # each method gets the rank or interval that is fastest here
    paced: bool = False  # see _Accelerator
    slowdowns: tuple[float, ...] = ()  # of the last paced hosts
    pause_interval: float = 0  # mean seconds between the pauses of each paced host; 0 for none
    reference: str = "fast"  # the scenario with this case in which DDP sets the target, and methods are tuned
    seed: int = TUNING_SEED  # of the initial weights and the batches


_LINK_METHODS = "default", "ddp-bf16", "torchft", "streaming", "fp8", "powersgd"
_PACED_METHODS = "ad-psgd", "ddp", "default"
SCENARIOS = {  # in the order in which they run
    "slow": Scenario(CASES["small-gpt"], _LINK_METHODS, megabits=None),
    "fast": Scenario(CASES["small-gpt"], ("ddp", *_LINK_METHODS, "fragments")),
    "very-slow": Scenario(
        CASES["small-gpt"],
        ("default", "streaming", "torchft", "powersgd"),
        megabits=None,
        rate_divisor=16,
        round_trip_ms=40,
        searches_option=True,
    ),
    "straggler": Scenario(
        CASES["tiny-gpt"], _PACED_METHODS, paced=True, slowdowns=(2,), reference="straggler"
    ),
    "undisturbed": Scenario(CASES["tiny-gpt"], ("ad-psgd", "ddp"), paced=True, reference="undisturbed"),
    "latency": Scenario(CASES["small-gpt"], _LINK_METHODS, megabits=1000, round_trip_ms=20),
    "pauses": Scenario(CASES["tiny-gpt"], _PACED_METHODS, paced=True, pause_interval=20, reference="pauses"),
    "unequal": Scenario(
        CASES["unequal-gpt"],
        ("balance", "alone", "torchft", "hivemind", "default", "ddp-bf16"),
        megabits=None,
        searches_option=True,
        paced=True,
        slowdowns=(2, 4),
        reference="unequal-reference",
    ),
    "unequal-reference": Scenario(CASES["unequal-gpt"], (), reference="unequal-reference"),
}


def with_seed(scenarios: dict[str, Scenario], seed: int) -> dict[str, Scenario]:
    return {name: dataclasses.replace(scenario, seed=seed) for name, scenario in scenarios.items()}


class Hyperparameters(NamedTuple):
    """What the stopwatch tunes for the alternatives. Gossip and plain DDP keep the case's learning rate."""

    lr: float
    option: TrafficOption | None = None


class Point(NamedTuple):
    """The mean of the ranks' models after some steps."""

    step: int
    seconds: float  # from the start of the first step until the last rank got here
    sent: float  # bytes per parameter and host so far
    loss: float
    checksum: int  # of the weights


class Run(NamedTuple):
    """The outcome of one method in one scenario."""

    curve: list[Point]
    final: Point  # when all ranks have left the job
    steps_taken: float  # the mean of the ranks
    cpu_load: float  # the share of the machine's CPU time that the ranks used
    late: float  # the share of the paced passes that took longer than intended

    def reach(self, target: float) -> tuple[float, float] | None:
        """Returns the interpolated step and seconds at which the loss first falls to ``target``, or None."""
        for before, after in zip([self.curve[0], *self.curve], self.curve):
            if after.loss <= target:
                rest = (target - after.loss) / (before.loss - after.loss) if before is not after else 0
                return (
                    after.step - rest * (after.step - before.step),
                    after.seconds - rest * (after.seconds - before.seconds),
                )
        return None

    def step_seconds(self) -> float:
        """Returns the mean duration of a step in the second half of the run."""
        middle, last = self.curve[(len(self.curve) - 1) // 2], self.curve[-1]
        return (last.seconds - middle.seconds) / (last.step - middle.step)

    def traffic(self) -> float:
        """Returns the bytes per parameter, host and step in the second half of the run."""
        middle, last = self.curve[(len(self.curve) - 1) // 2], self.curve[-1]
        return (last.sent - middle.sent) / (last.step - middle.step)


class _Accelerator:
    """Extends a GPT's forward and backward pass to a fixed time per sample, and adds random pauses.

    The ranks share the machine's cores. Without a fixed time, ranks that wait for a straggler would give it
    their cores, which would hide most of its cost.
    """

    def __init__(self, model: Any, sample_seconds: float, pause_interval: float, seed: int) -> None:
        self.late = 0
        self._sample_seconds, self._pause_interval = sample_seconds, pause_interval
        self._random = random.Random(seed)
        self._deadline = 0.0
        self._next_pause: float | None = None
        model.token.register_forward_hook(self._begin_pass)  # the first layer

    def _begin_pass(self, module: nn.Module, inputs: Any, output: Tensor) -> None:
        now = time.monotonic()
        self._deadline = now + self._sample_seconds * len(output)
        if self._next_pause is None:
            self._next_pause = now + self._draw_interval()
        if now >= self._next_pause:
            self._deadline += PAUSE_SECONDS
            self._next_pause += self._draw_interval()
        output.register_hook(self._end_pass)

    def _end_pass(self, gradient: Tensor) -> None:
        remaining = self._deadline - time.monotonic()
        self.late += remaining < 0
        time.sleep(max(0, remaining))

    def _draw_interval(self) -> float:
        return self._random.expovariate(1 / self._pause_interval) if self._pause_interval else math.inf


class _Log(NamedTuple):
    """What one rank has measured. The lists have an entry for each snapshot."""

    times: list[float]
    sent: list[int]
    cpu_seconds: float
    steps: int
    late: int


class _Job:
    """The first ``stop`` steps of a run. ``pace`` is the time of a pass in seconds, or 0 for no limit."""

    def __init__(
        self,
        name: str,
        scenario: Scenario,
        stop: int,
        pace: float,
        settings: dict[str, Any],
        option: TrafficOption | None = None,
    ) -> None:
        self.method, self.scenario, self.stop, self.pace = METHODS[name], scenario, stop, pace
        self.settings = {"transport": "tcp"} | settings
        self.options = {option.name: option.value} if option else {}
        self.workload, self.hosts = (
            load(scenario.case.workload),
            1 if self.method.alone else scenario.case.peers,
        )
        self.marks = [*range(0, stop, SNAPSHOT_STEPS), stop]
        self.barrier = multiprocessing.get_context("fork").Barrier(self.hosts)
        shape = self.hosts, len(self.marks) + 1, count_parameters(scenario.case)
        shared = mmap.mmap(-1, 4 * math.prod(shape))
        self.snapshots = torch.frombuffer(shared, dtype=torch.float32).view(shape)

    def launch(self) -> list[_Log]:
        assert self.scenario.megabits
        return launch_on_hosts(self._train, self.hosts, self.scenario.megabits, self.scenario.round_trip_ms)

    def _train(self, index: int) -> _Log:
        """The script of all methods."""
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(HANG_SECONDS)
        workload, scenario, case = self.workload, self.scenario, self.scenario.case
        torch.manual_seed(scenario.seed)
        model = workload.make_model()
        parameters, snapshots = list(model.parameters()), self.snapshots[index]
        # Page faults of the new process are not part of training.
        snapshots.zero_()
        workload.loss(model, *next(batches(case, scenario.seed, index, self.hosts))).backward()
        model.zero_grad()
        slowdowns = (1,) * case.peers + scenario.slowdowns
        pace = self.pace / workload.batch_size * slowdowns[index - case.peers]
        accelerator = _Accelerator(model, pace, scenario.pause_interval, index) if pace else None
        times: list[float] = []
        sent: list[int] = []

        @torch.no_grad()
        def take_snapshots(count: int) -> None:
            while len(times) < count:
                times.append(time.monotonic())
                sent.append(sent_bytes())
                torch.cat([parameter.flatten() for parameter in parameters], out=snapshots[len(times) - 1])

        optimizers = workload.make_optimizers(model)
        rank = Rank(
            model,
            optimizers,
            workload.loss,
            case.steps,
            self.settings,
            workload.max_norm,
            workload.batch_size,
        )
        stream, steps = batches(case, scenario.seed, index, self.hosts), 0
        with self.method.start(rank, **self.options) as loop:
            if gossip := loop.balanced:  # each rank reads a stream of its own, which needs no collective
                whole = batches(case, scenario.seed + index, 0, 1)
                stream = ([tensor[: gossip.micro_batches] for tensor in batch] for batch in whole)
            self.barrier.wait()
            cpu_start = time.process_time()
            take_snapshots(1)
            for step in loop.steps(case.steps):
                if step >= self.stop:
                    break
                signal.alarm(HANG_SECONDS)
                take_snapshots(step // SNAPSHOT_STEPS + 1)
                loop.step(next(stream), case.lr * lr_factor(step, case.steps, workload.warmup))
                steps += 1
            take_snapshots(len(self.marks))
        take_snapshots(len(self.marks) + 1)
        return _Log(
            times, sent, time.process_time() - cpu_start, steps, accelerator.late if accelerator else 0
        )


def count_parameters(case: Case) -> int:
    return sum(parameter.numel() for parameter in load(case.workload).make_model().parameters())


def _cores() -> int:
    return len(os.sched_getaffinity(0))


def _evaluate(workload: Workload, vectors: dict[int, Tensor]) -> dict[int, float]:
    """Returns the validation loss of each vector of weights, computed on all cores."""
    processes = min(_cores(), len(vectors))

    def evaluate_share() -> dict[int, float]:
        model, losses = workload.make_model(), {}
        for key in list(vectors)[int(os.environ["RANK"]) :: processes]:
            vector_to_parameters(vectors[key], model.parameters())
            losses[key] = workload.validate(workload.loss, model)
        return losses

    shares = gossamer.launch(evaluate_share, processes).values if vectors else []
    return {key: loss for share in shares for key, loss in share.items()}


class _TimeIsUpError(Exception):
    """A run is not in the cache, and it is too late to start it."""


class Stopwatch:
    """Performs runs, and collects them in ``runs`` by scenario and method.

    Args:
        cache: Holds the finished runs.
        scenarios: Like SCENARIOS.
        seconds: After this time, only cached runs are returned.
    """

    def __init__(self, cache: Cache, scenarios: dict[str, Scenario], seconds: float = math.inf) -> None:
        self.scenarios = scenarios
        self.runs: dict[tuple[str, str], Run] = {}
        self.hyperparameters: dict[tuple[str, str], Hyperparameters] = {}  # of those runs
        self.failures: set[tuple[str, str]] = set()
        self._cache, self._deadline = cache, time.monotonic() + seconds
        self._losses: dict[int, float] = {}  # by checksum

    def run(self, name: str, method: str) -> Run | None:
        """Returns a method's run in a scenario, or None if it has failed or the time is up."""
        if (name, method) not in self.runs and (name, method) not in self.failures:
            try:
                self._add_run(name, method)
            except _TimeIsUpError:
                print(f"skipping {method} {name}: the time is up", file=sys.stderr)
            except Exception:
                traceback.print_exc()
                self.failures.add((name, method))
        return self.runs.get((name, method))

    def target(self, name: str) -> float:
        """Returns a scenario's target loss. DDP's final loss is the same on all links."""
        case = self.scenarios[name].case
        baseline = self.scenarios[name].reference
        return self._cached_run(baseline, "ddp", Hyperparameters(case.lr), case.steps).final.loss + MARGIN

    def compute_seconds(self, case: Case) -> float:
        """Returns the time of a step without communication, while all ranks share the cores."""

        def measure(settings: dict[str, Any]) -> float:
            steps = min(CALIBRATION_STEPS, case.steps)
            logs = _Job("local", Scenario(case, ()), steps, 0, settings).launch()
            return sum(log.cpu_seconds for log in logs) / steps / min(_cores(), case.peers)

        return self._cache.get("local", ["compute", case.workload, case.peers, case.steps], measure)

    def megabits(self, name: str) -> float:
        """Returns the rate of a scenario's links."""
        scenario = self.scenarios[name]
        if scenario.megabits:
            return scenario.megabits
        hosts = scenario.case.peers
        bits = 16 * count_parameters(scenario.case) * 2 * (hosts - 1) / hosts  # of a ring all-reduce
        waiting = (
            (self.pace(name) or self.compute_seconds(scenario.case)) * WAITING_SHARE / (1 - WAITING_SHARE)
        )
        return max(1, round(bits / waiting / 1e6)) / scenario.rate_divisor

    def pace(self, name: str) -> float:
        """Returns the seconds of a forward and backward pass in a paced scenario, or else 0."""
        scenario = self.scenarios[name]
        return round(PACE * self.compute_seconds(scenario.case), 3) if scenario.paced else 0

    def _add_run(self, name: str, method: str) -> None:
        target = self.target(name)
        chosen = self._tune(name, method)
        run = self._run_to_target(name, method, chosen)
        self.runs[name, method] = run
        self.hyperparameters[name, method] = chosen
        reached = run.reach(target)
        summary = f"loss {run.final.loss:.3f} after {run.final.step} steps and {run.final.seconds:.1f} s"
        summary += f", target after {reached[1]:.1f} s" if reached else ", target not reached"
        print(f"result: {name}, {METHODS[method].label}: {summary}", file=sys.stderr, flush=True)

    def _tune(self, name: str, method: str) -> Hyperparameters:
        """Searches the learning rate and the traffic option in turns, until neither changes."""
        scenario = self.scenarios[name]
        option = METHODS[method].option
        if not option:
            return Hyperparameters(scenario.case.lr)
        if scenario.seed != TUNING_SEED:
            return Stopwatch(self._cache, with_seed(self.scenarios, TUNING_SEED))._tune(name, method)
        best = Hyperparameters(scenario.case.lr / 2, option)  # the second trial has DDP's learning rate
        visited = set()
        while best not in visited:
            visited.add(best)
            best = self._with_best_lr(self._tuning_scenario(name, method), method, best)
            if scenario.searches_option:
                best = self._with_best_option(name, method, best)
        return best

    def _tuning_scenario(self, name: str, method: str) -> str:
        """Returns the fastest scenario in which a method needs as many steps as in ``name``."""
        return name if METHODS[method].follows_clock else self.scenarios[name].reference

    def _with_best_lr(self, reference: str, method: str, start: Hyperparameters) -> Hyperparameters:
        """Minimizes the steps to the target, or else the final loss."""

        def score(lr: float) -> float:
            run = self._run_to_target(reference, method, start._replace(lr=lr))
            reached = run.reach(self.target(reference))
            return reached[0] if reached else NOT_REACHED + run.final.loss

        trials = tune(score, start.lr)
        return start._replace(lr=min(trials, key=trials.__getitem__))

    def _with_best_option(self, name: str, method: str, start: Hyperparameters) -> Hyperparameters:
        """Minimizes the seconds to the target in a scenario, or else the final loss.

        A whole run on a very slow link takes minutes. So the search takes the steps from the fast link, and
        their duration from a short run. Only the reported run goes to the target on the scenario's link.
        """
        option, target = start.option, self.target(name)
        assert option

        def with_value(value: float) -> Hyperparameters:
            return start._replace(option=option._replace(value=int(value)))

        def score(value: float) -> float:
            if value != int(value):
                return math.inf
            tuning_scenario = self._tuning_scenario(name, method)
            whole = self._run_to_target(tuning_scenario, method, with_value(value))
            reached = whole.reach(target)
            if not reached:
                return NOT_REACHED + whole.final.loss
            if tuning_scenario == name:
                return reached[1]
            trial = self._cached_run(name, method, with_value(value), min(TRIAL_STEPS, whole.final.step))
            return reached[0] * trial.step_seconds()

        trials = tune(score, option.value)
        return with_value(min(trials, key=trials.__getitem__))

    def _run_to_target(self, name: str, method: str, chosen: Hyperparameters) -> Run:
        """Returns a whole run or, on a slow link, one that ends where the fast link's reached the target."""
        scenario = self.scenarios[name]
        steps = scenario.case.steps
        # Gossip fits itself to the link, so its run on the fast link does not predict its steps.
        if name == self._tuning_scenario(name, method) or METHODS[method].exact_start:
            return self._cached_run(name, method, chosen, steps)
        target = self.target(name)
        whole = self._cached_run(scenario.reference, method, chosen, steps)
        stop = next((point.step for point in whole.curve[1:] if point.loss <= target), steps)
        return self._cached_run(name, method, chosen, stop)

    def _cached_run(self, name: str, method: str, chosen: Hyperparameters, stop: int) -> Run:
        pace, megabits = self.pace(name), self.megabits(name)
        case = dataclasses.replace(self.scenarios[name].case, lr=chosen.lr)
        scenario = dataclasses.replace(self.scenarios[name], case=case, megabits=megabits)
        key = [name, *dataclasses.astuple(case), megabits, scenario.round_trip_ms, pace, stop, scenario.seed]
        key += chosen.option or []
        if time.monotonic() >= self._deadline and not self._cache.path(method, key).exists():
            raise _TimeIsUpError
        curve, final, *rest = self._cache.get(
            method,
            key,
            lambda settings: self._measure(_Job(method, scenario, stop, pace, settings, chosen.option)),
        )
        run = Run([Point(*point) for point in curve], Point(*final), *rest)
        self._losses.update((point.checksum, point.loss) for point in run.curve)
        return run

    def _measure(self, job: _Job) -> Run:
        logs = job.launch()
        means = job.snapshots.mean(0)
        checksums = [zlib.crc32(mean.numpy()) for mean in means]
        unknown = {key: mean for key, mean in zip(checksums, means) if key not in self._losses}
        self._losses.update(_evaluate(job.workload, unknown))
        start, points = min(log.times[0] for log in logs), []
        for index, (step, checksum) in enumerate(zip([*job.marks, job.stop], checksums, strict=True)):
            seconds = max(log.times[index] for log in logs) - start
            sent = sum(log.sent[index] - log.sent[0] for log in logs) / job.hosts / means.shape[1]
            points.append(Point(step, seconds, sent, self._losses[checksum], checksum))
        steps = sum(log.steps for log in logs)
        return Run(
            curve=points[:-1],
            final=points[-1],
            steps_taken=steps / job.hosts,
            cpu_load=sum(log.cpu_seconds for log in logs) / points[-1].seconds / _cores(),
            late=sum(log.late for log in logs) / steps,
        )
