"""Trains a workload with one method, and returns its validation loss.

The results do not depend on timing.
"""

import functools
import gc
import importlib
import itertools
import math
import os
import statistics
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer
from benchmarks.scaling_workloads import SCALING_WORKLOADS
from benchmarks.workloads import WORKLOADS, Workload

from .cache import Cache
from .methods import METHODS, Rank
from .timing import share_cores

MAX_TRIALS = 6
SEEDS = 3  # tuning always uses all of them, because a rate that suits one seed may diverge on another


class Result(NamedTuple):
    """The outcome of one run."""

    loss: float
    initial_loss: float | None  # the same for all methods, so only DDP's run measures it
    rate: float | None  # the final model's mean of ``Workload.rate``
    accuracy: float | None = None
    bytes_sent: float | None = None  # per peer; known only for simulated ones


@dataclass(frozen=True)
class Case:
    """A workload at one scale."""

    workload: str
    peers: int
    steps: int
    lr: float  # also where a search for the best learning rate starts


CASES = {
    "minilm": Case("minilm", 8, 120, 5e-5),
    "distilgpt2": Case("distilgpt2", 4, 120, 5e-5),
    "lora": Case("lora", 4, 120, 5e-4),
    "vit": Case("vit", 8, 120, 1e-4),
    "embedding": Case("embedding", 4, 100, 5e-4),
    "recommender": Case("recommender", 8, 500, 0.04),
    "gpt": Case("gpt", 8, 400, 0.002),
    "muon": Case("muon", 8, 200, 0.04),
    "transformer-8": Case("transformer", 8, 800, 0.01),
    "transformer-16": Case("transformer", 16, 800, 0.02),
    "transformer-64": Case("transformer", 64, 500, 0.02),
    "small-gpt": Case("small_gpt", 4, 720, 0.004),
    "tiny-gpt": Case("tiny_gpt", 8, 400, 0.005),
    "unequal-gpt": Case("unequal_gpt", 3, 400, 0.005),
    "long": Case("transformer", 4, 4000, 0.01),
    "large-batch": Case("large_batch", 4, 400, 0.02),
    "words": Case("words", 8, 400, 0.01),
    "skewed-sgd": Case("skewed_sgd", 5, 600, 0.1),
    "skewed-adamw": Case("skewed_adamw", 5, 600, 0.01),
    "cnn": Case("cnn", 4, 400, 0.2),
    "source-gpt": Case("source_gpt", 32, 600, 0.02),
    "source-muon": Case("source_muon", 32, 600, 0.02),
    "fashion-cnn": Case("fashion_cnn", 32, 600, 0.1),
}


@functools.cache
def load(name: str) -> Workload:
    return (WORKLOADS | SCALING_WORKLOADS)[name]()


@functools.lru_cache(maxsize=1)  # the simulated peers share it
def _order_of_samples(case: Case, seed: int) -> Tensor:
    """Returns the indices of the total batch of each step."""
    workload, generator = load(case.workload), torch.Generator().manual_seed(seed)
    size, needed = len(workload.training[0]), case.steps * workload.total_batch
    if not workload.reads_once:
        return torch.randint(size, (needed,), generator=generator).view(case.steps, -1)
    if needed > size:
        raise ValueError(f"the text suffices for {size // workload.total_batch} steps; install more packages")
    return torch.randperm(size, generator=generator)[:needed].view(case.steps, -1)


def batches(case: Case, seed: int, rank: int, ranks: int) -> Iterator[list[Tensor]]:
    """Yields a rank's batches without end. Together, any number of ranks draw the same samples."""
    workload, generator = load(case.workload), torch.Generator().manual_seed(seed)
    if workload.total_batch:
        # Only an asynchronous rank that is faster than the others begins again.
        for indices in itertools.cycle(_order_of_samples(case, seed)):
            yield [tensor[indices[rank::ranks]] for tensor in workload.training]
    size, shape = len(workload.training[0]), (case.peers, workload.batch_size)
    starts = torch.zeros(case.peers, 1, dtype=torch.long)
    if workload.sharded:
        size //= case.peers
        starts += size * torch.arange(case.peers)[:, None]
    while True:
        indices = (starts + torch.randint(size, shape, generator=generator)).view(ranks, -1)[rank]
        yield [tensor[indices] for tensor in workload.training]


def balanced_batches(case: Case, seed: int, gossip: "gossamer.Gossip") -> Iterator[list[Tensor]]:
    """Yields a rank's share of the batches that ``batches()`` gives to all ranks together."""
    if load(case.workload).sharded:
        raise ValueError("balance would mix the shards of this case")
    for batch in batches(case, seed, 0, 1):
        counts = gossip.all_gather(gossip.micro_batches)
        first = sum(counts[: gossip.rank])
        indices = torch.arange(first, first + counts[gossip.rank]) % len(batch[0])  # the total may be larger
        yield [tensor[indices] for tensor in batch]


def _weights(model: nn.Module) -> list[Tensor]:
    """Returns the parameters, and the statistics of BatchNorm."""
    return [*model.parameters(), *(buffer for buffer in model.buffers() if buffer.is_floating_point())]


class _Run:
    """The state that all ranks share."""

    def __init__(self, method: str, case: Case, lr: float, seed: int, settings: dict[str, Any]) -> None:
        self.method, self.case, self.lr, self.seed = METHODS[method], case, lr, seed
        self.settings = settings
        self.workload = load(case.workload)
        self.ranks = 1 if self.method.linear and not self.workload.batch_norm else case.peers

    def train(self) -> Tensor:
        """Runs one rank, and returns its final parameters."""
        if self.method.package != "gossamer":
            share_cores()
        torch.manual_seed(self.seed)
        workload, steps = self.workload, self.case.steps
        model = workload.make_model()
        if workload.trainer:
            self.run_trainer(model)
        else:
            optimizers = workload.make_optimizers(model)
            rank = Rank(
                model, optimizers, self.loss, steps, self.settings, workload.max_norm, workload.batch_size
            )
            stream = batches(self.case, self.seed, int(os.environ["RANK"]), self.ranks)
            with self.method.start(rank) as loop:
                if loop.balanced:
                    stream = balanced_batches(self.case, self.seed, loop.balanced)
                for index in loop.steps(steps):
                    loop.step(next(stream), self.lr * workload.lr_factor(index, steps))
        return parameters_to_vector(_weights(model)).detach()

    def loss(self, model: nn.Module, *batch: Tensor) -> Tensor:
        """Gives all samples the same weight, even if the ranks cannot divide the total batch evenly."""
        loss, total = self.workload.loss(model, *batch), self.workload.total_batch
        return loss * (len(batch[0]) * self.ranks / total) if total and total % self.ranks else loss

    def run_trainer(self, model: nn.Module) -> None:
        from transformers import Trainer, TrainingArguments

        from gossamer.integrations.transformers import GossipTrainer

        gossip = {"out": None, **self.method.settings, **self.settings}
        make_trainer = Trainer if self.ranks == 1 else functools.partial(GossipTrainer, gossip=gossip)
        with tempfile.TemporaryDirectory() as directory:
            arguments = TrainingArguments(
                directory,
                use_cpu=True,
                max_steps=self.case.steps,
                warmup_steps=self.workload.warmup,
                per_device_train_batch_size=self.case.peers * self.workload.batch_size // self.ranks,
                learning_rate=self.lr,
                seed=self.seed,
                save_strategy="no",
                ddp_find_unused_parameters=False,
                disable_tqdm=True,
            )
            data = [{"hidden": hidden, "labels": labels} for hidden, labels in zip(*self.workload.training)]
            make_trainer(model=model, args=arguments, train_dataset=data).train()


def train(method: str, case: Case, lr: float, seed: int, settings: dict[str, Any]) -> Result:
    """Trains, and evaluates the mean of the ranks' models.

    Gossamer's peers are simulated, which gives bitwise the same weights as real processes unless the method
    is asynchronous.

    Args:
        method: A key of METHODS.
        case: What to train.
        lr: The peak learning rate.
        seed: Selects the initial weights and the batches.
        settings: Config keys that override those of a Gossamer method.
    """
    run = _Run(method, case, lr, seed, settings)
    gc.freeze()  # a collection would copy the pages of forked ranks
    if run.workload.trainer:
        if method != "ddp" and run.method.package != "gossamer":
            raise ValueError(f"{method} does not support the Hugging Face Trainer")
        importlib.import_module("gossamer.integrations.transformers")  # once, instead of in every process
    if run.method.package == "gossamer" and not run.workload.trainer:
        # With a bound method, each peer would get its own copy of the run and its data.
        results = gossamer.simulate(lambda: run.train(), run.ranks, seed=seed)
        vectors, bytes_sent = list(results.peers.value), results.runs.bytes_sent.item()
    else:
        vectors, bytes_sent = gossamer.launch(run.train, run.ranks).values, None
    torch.manual_seed(seed)
    workload, model = run.workload, run.workload.make_model().eval()
    initial_loss = workload.validate(workload.loss, model) if method == "ddp" else None
    vector_to_parameters(torch.stack(vectors).mean(0), _weights(model))
    rate = workload.validate(workload.rate, model) if workload.rate else None
    accuracy = workload.validate(workload.accuracy, model) if workload.accuracy else None
    return Result(workload.validate(workload.loss, model), initial_loss, rate, accuracy, bytes_sent)


def tune(final_loss: Callable[[float], float], lr: float) -> dict[float, float]:
    """Doubles or halves ``lr`` until both neighbours of the best value are worse, and returns all losses.

    Raises:
        RuntimeError: MAX_TRIALS values do not bracket an optimum.
    """
    trials: dict[float, float] = {}
    while len(trials) < MAX_TRIALS:
        loss = final_loss(lr)
        trials[lr] = loss if math.isfinite(loss) else math.inf
        best = min(sorted(trials), key=trials.__getitem__)
        untried = [value for value in (2 * best, best / 2) if value not in trials]
        if not untried:
            return trials
        lr = untried[0]
    raise RuntimeError(f"the best learning rate is at the edge of {sorted(trials)}; start from another one")


@dataclass
class Quality:
    """The results of one method in one case."""

    lr: float
    runs: list[Result]  # by seed

    @property
    def loss(self) -> float:
        return statistics.mean(run.loss for run in self.runs)


@dataclass
class QualityBenchmark:
    """Trains with several seeds, at the case's learning rate or, if ``tunes``, at the best one."""

    cache: Cache
    seeds: int = SEEDS
    tunes: bool = False

    def quality(self, method: str, case: Case) -> Quality:
        return self.quality_at(
            method, case, self.best_lr(method, case) if self.tunes else case.lr, self.seeds
        )

    def best_lr(self, method: str, case: Case) -> float:
        """Minimizes the mean final loss. The search of other methods starts at DDP's learning rate."""
        lr = case.lr if method == "ddp" else self.best_lr("ddp", case)
        if not METHODS[method].tuned:
            return lr
        first_losses = [math.inf]

        def mean_loss(lr: float) -> float:
            first_losses.append(self.result(method, case, lr, 1).loss)
            leads = first_losses[-1] == min(first_losses)  # only then are the other seeds worth running
            return self.quality_at(method, case, lr, SEEDS).loss if leads else math.inf

        trials = tune(mean_loss, lr)
        return min(trials, key=trials.__getitem__)

    def quality_at(self, method: str, case: Case, lr: float, seeds: int) -> Quality:
        return Quality(lr, [self.result(method, case, lr, seed + 1) for seed in range(seeds)])

    def result(self, method: str, case: Case, lr: float, seed: int) -> Result:
        if method == "ddp" and case.workload in SCALING_WORKLOADS:
            case = replace(case, peers=1)  # all numbers of peers share this run
        key = [case.workload, case.peers, case.steps, lr, seed]
        return Result(*self.cache.get(method, key, lambda settings: train(method, case, lr, seed, settings)))
