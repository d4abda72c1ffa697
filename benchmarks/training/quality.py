"""Trains a workload with one method, and returns its validation losses.

The results do not depend on timing.
"""

import functools
import gc
import importlib
import itertools
import math
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from benchmarks.workloads import WORKLOADS, Workload, lr_factor
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

from .methods import EXACT_STEPS, METHODS, Rank
from .timing import SCENARIOS, share_cores

Curve = list[tuple[int, float]]  # step and validation loss


class Result(NamedTuple):
    """The outcome of one run."""

    curve: Curve
    initial_loss: float
    rate: float | None  # the final model's mean of ``Workload.rate``


@dataclass(frozen=True)
class Case:
    """A workload at one scale."""

    workload: str
    peers: int
    steps: int
    lr: float  # where the search for the best learning rate starts
    tuned: bool = True  # False keeps ``lr``
    points: int = 1  # evaluations, at equal distances
    exact_steps: int | None = None  # of the methods that start like DDP; by default, their own


def _real(workload: str, peers: int, steps: int, lr: float) -> Case:
    """A case with a usual learning rate, and an exact start of a tenth of the run."""
    return Case(workload, peers, steps, lr, tuned=False, exact_steps=steps // 10)


CASES = {
    "minilm": _real("minilm", 8, 120, 5e-5),
    "distilgpt2": _real("distilgpt2", 4, 120, 5e-5),
    "lora": _real("lora", 4, 120, 5e-4),
    "vit": _real("vit", 8, 120, 1e-4),
    "recommender": _real("recommender", 8, 500, 0.04),
    "gpt": _real("gpt", 8, 400, 0.001),
    "transformer-8": Case("transformer", 8, 800, 0.01, points=10),
    "transformer-16": Case("transformer", 16, 800, 0.02),
    "transformer-64": Case("transformer", 64, 500, 0.04),
}


@functools.cache
def _load(name: str) -> Workload:
    return WORKLOADS[name]()


class _Run:
    """The state that all ranks share. They draw the same samples as one process with the combined batch."""

    def __init__(self, method: str, case: Case, lr: float, seed: int, settings: dict[str, Any]) -> None:
        self.method, self.case, self.lr, self.seed, self.settings = METHODS[method], case, lr, seed, settings
        if case.exact_steps is not None and self.method.package == "gossamer" and self.method.exact_start:
            self.settings = {"exact_steps": case.exact_steps} | settings
        self.workload = workload = _load(case.workload)
        self.ranks = 1 if self.method.linear else case.peers
        shape = case.steps, self.ranks, case.peers * workload.batch_size // self.ranks
        generator = torch.Generator().manual_seed(seed)
        self.indices = torch.randint(len(workload.training[0]), shape, generator=generator)
        self.marks = [math.ceil(case.steps * (i + 1) / case.points) for i in range(case.points)]
        self.tickets = itertools.count()

    def batches(self) -> Iterator[tuple[int, int]]:
        """Yields the step and position of this rank's batches. Asynchronous ranks take the next free one."""
        if self.method.asynchronous:
            free = (divmod(ticket, self.ranks) for ticket in self.tickets)
            return itertools.takewhile(lambda batch: batch[0] < self.case.steps, free)
        return zip(range(self.case.steps), itertools.repeat(int(os.environ["RANK"])))

    def train(self) -> list[Tensor]:
        """Runs one rank, and returns its parameters at each mark."""
        if self.method.package != "gossamer":
            share_cores()
        torch.manual_seed(self.seed)
        workload, models = self.workload, []
        model = workload.make_model()
        if workload.trainer:
            self.run_trainer(model)
        else:
            optimizers, exact_steps = workload.make_optimizers(model), self.case.exact_steps or EXACT_STEPS
            rank = Rank(model, optimizers, workload.loss, exact_steps, self.settings, workload.max_norm)
            with self.method.start(rank) as step:
                for index, position in self.batches():
                    while index >= self.marks[len(models)]:
                        models.append(parameters_to_vector(model.parameters()).detach())
                    batch = [tensor[self.indices[index, position]] for tensor in workload.training]
                    step(batch, self.lr * lr_factor(index, self.case.steps, workload.warmup))
        final = parameters_to_vector(model.parameters()).detach()
        return models + [final] * (len(self.marks) - len(models))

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
                per_device_train_batch_size=self.indices.shape[2],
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
    is asynchronous. It then has the straggler of the timing runs.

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
        straggler = {"peer": case.peers - 1, "factor": SCENARIOS["straggler"].slowdown}
        network = {"stragglers": [straggler]} if run.method.asynchronous else None
        # With a bound method, each peer would get its own copy of the run, and so take all batches.
        results = gossamer.simulate(lambda: run.train(), run.ranks, network=network, seed=seed)
        ranks = list(results.peers.value)
    else:
        ranks = gossamer.launch(run.train, run.ranks)
    torch.manual_seed(seed)
    workload, model, curve = run.workload, run.workload.make_model(), []
    initial_loss = workload.validate(workload.loss, model)
    for step, vectors in zip(run.marks, zip(*ranks), strict=True):
        vector_to_parameters(torch.stack(vectors).mean(0), model.parameters())
        curve.append((step, workload.validate(workload.loss, model)))
    return Result(curve, initial_loss, workload.validate(workload.rate, model) if workload.rate else None)
