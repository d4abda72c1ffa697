"""Compares SPICE (examples/research/spice.py) with the default and DDP on `source-gpt`, by loss and traffic.

All three have the same text, initial weights and batches. SPICE's learning rate is tuned for each number of
peers, and its outer momentum for the first. Finished runs are kept in OUTPUT, so the same command continues
after an interruption.
"""

import argparse
import dataclasses
import inspect
import json
import math
import runpy
import tempfile
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from gossamer._core import TaskConfig, TaskPlan
from torch import Tensor

import gossamer
from gossamer._experiments.task_data import describe_samples, to_rows
from gossamer._runtime.peer import to_arguments

from .training.cache import Cache
from .training.quality import CASES, Case, QualityBenchmark, batches, load, tune

Row = dict[str, Any]

EXAMPLE = runpy.run_path(str(Path(__file__).resolve().parents[1] / "examples" / "research" / "spice.py"))
CASE, PEERS, SEED = "source-gpt", (8, 32), 1
# Where the search starts. The momentum is in the published range.
FIRST_LR, FIRST_MOMENTUM, MOMENTUM_STEP = 0.005, 0.25, 0.25


def make_task(case: Case, seed: int) -> gossamer.Task:
    """Returns a task whose peers draw the batches of ``quality.batches()``, given the same ``seed``."""
    workload = load(case.workload)
    torch.manual_seed(seed)
    model = workload.make_model()

    def task_of(shards: Tensor) -> gossamer.Task:
        train = [(shard, torch.zeros(len(shard))) for shard in shards]
        # The model returns its loss. It is validated afterwards, in the same way as those of the others.
        return gossamer.Task(model, lambda loss, _: loss, train, (shards[0, :1], torch.zeros(1)))

    streams = [batches(case, seed, rank, case.peers) for rank in range(case.peers)]
    wanted = torch.stack([torch.cat([next(each)[0] for _ in range(case.steps)]) for each in streams]).long()
    # Each peer shuffles its shard, so put every sequence where it will be drawn at the right time.
    settings = {"seed": seed, "trainer.task": "pytorch", "trainer.batch_size": len(wanted[0]) // case.steps}
    config = TaskConfig.load("", to_arguments(settings), case.peers, simulated=True, checks=False)
    plan, ranks = TaskPlan.create(config, describe_samples(task_of(wanted))), list(range(case.peers))
    drawn = torch.cat([to_rows(plan.batches(ranks, step)[0], case.peers) for step in range(case.steps)], 1)
    shards = torch.empty_like(wanted)
    shards.flatten(0, 1)[drawn] = wanted
    return task_of(shards)


def train_spice(case: Case, lr: float, momentum: float, seed: int) -> Row:
    """Returns the validation loss of the averaged model, or None if it has diverged, and a peer's traffic."""
    workload, task = load(case.workload), make_task(case, seed)
    batch_size = len(task.train[0][0]) // case.steps
    with tempfile.TemporaryDirectory() as out:
        try:
            results = gossamer.simulate(
                task,
                algorithm=EXAMPLE["spice"],
                params={"momentum": momentum, "schedule": lambda step: workload.lr_factor(step, case.steps)},
                topology=EXAMPLE["circles"](case.peers, case.steps),
                trainer={"steps": case.steps, "batch_size": batch_size, "optimizer": {"learning_rate": lr}},
                report={"evaluate_every_epochs": 0, "save_models": False},
                seed=seed,
                out=out,
            )
        except gossamer.Error as error:
            if error.results is None:
                raise
            return {"loss": None, "bytes_sent": None}
        model = workload.make_model().eval()
        safetensors.torch.load_model(model, Path(out, "model.safetensors"))
    return {"loss": workload.validate(workload.loss, model), "bytes_sent": results.runs.bytes_sent.item()}


def tune_spice(cache: Cache, case: Case, start: Row | None) -> list[Row]:
    """Searches the learning rate from an earlier result, or else both rates. Returns all runs."""
    trials: dict[tuple[float, float], Row] = {}
    version = zlib.crc32(inspect.getsource(EXAMPLE["spice"]).encode())

    def final_loss(lr: float, momentum: float) -> float:
        key = [case.workload, case.peers, case.steps, lr, momentum, SEED, f"{version:08x}"]
        result = cache.get("spice", key, lambda _: train_spice(case, lr, momentum, SEED))
        trials[lr, momentum] = {"lr": lr, "momentum": momentum} | result
        return math.inf if result["loss"] is None else float(result["loss"])

    first_lr, momentum = (start["lr"], start["momentum"]) if start else (FIRST_LR, FIRST_MOMENTUM)
    by_lr = tune(lambda lr: final_loss(lr, momentum), first_lr)
    lr = min(by_lr, key=by_lr.__getitem__)
    for step in () if start else (MOMENTUM_STEP, -MOMENTUM_STEP):
        while 0 <= momentum + step < 1 and final_loss(lr, momentum + step) < final_loss(lr, momentum):
            momentum += step
    return list(trials.values())


def compare(cache: Cache, case: Case, start: Row | None) -> Row:
    """The traffic is what a peer sends per parameter and step. That of DDP is a float32 ring all-reduce's."""
    trials = tune_spice(cache, case, start)
    spice = min((each for each in trials if each["loss"] is not None), key=lambda each: each["loss"])
    ddp, default = (QualityBenchmark(cache).result(each, case, case.lr, SEED) for each in ("ddp", "default"))
    assert default.bytes_sent is not None
    units = case.steps * sum(each.numel() for each in load(case.workload).make_model().parameters())
    return {
        "peers": case.peers,
        "steps": case.steps,
        "ddp": {"loss": ddp.loss, "bytes": 8 * (case.peers - 1) / case.peers},
        "default": {"loss": default.loss, "bytes": default.bytes_sent / units},
        "spice": {name: spice[name] for name in ("loss", "lr", "momentum")}
        | {"bytes": spice["bytes_sent"] / units},
        "trials": [[each["lr"], each["momentum"], each["loss"]] for each in trials],
    }


def measure_spice(cache: Cache, peers: Sequence[int] = PEERS) -> list[Row]:
    rows: list[Row] = []
    for each in peers:
        rows.append(
            compare(cache, dataclasses.replace(CASES[CASE], peers=each), rows[-1]["spice"] if rows else None)
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser("python -m benchmarks.spice", description=__doc__)
    parser.add_argument("output", type=Path, help="also gets spice.json")
    parser.add_argument("--peers", type=int, nargs="+", default=PEERS, choices=(8, 16, 32, 64, 128))
    arguments = parser.parse_args()
    torch.set_num_threads(1)  # thread pools do not survive fork()
    torch.backends.mkldnn.set_flags(False)  # slower than the native kernels for small tensors
    text = json.dumps(measure_spice(Cache(arguments.output), arguments.peers), indent=1)
    (arguments.output / "spice.json").write_text(text + "\n")
    print(text)


if __name__ == "__main__":
    main()
