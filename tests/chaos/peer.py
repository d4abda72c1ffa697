"""The training script of the chaos test. It logs one JSON line per step."""

import dataclasses
import hashlib
import itertools
import json
import os
import signal
import time
from pathlib import Path

import torch
import workloads

import gossamer

HANG_SIGNAL = signal.SIGUSR2
CORRUPT_SIGNAL = signal.SIGWINCH
LEARNING_RATE = 0.01
AVERAGE_EVERY_STEPS = 20
CHECKPOINT_EVERY_S = 20


@dataclasses.dataclass
class Recipe:
    steps: int
    step_time: float  # seconds; sleeping emulates an accelerator
    directory: Path
    settings: dict
    fail_export: bool = False  # kills rank 0 when it is about to write the final model


def digest(*tensors: torch.Tensor) -> str:
    return hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]


def save_foreign_run(corpus: workloads.Corpus, directory: Path) -> None:
    """Saves a checkpoint of another run. Also triggers slow imports, so that forked peers need not."""
    model = workloads.SmallTransformer(corpus.vocab_size)
    optimizer = workloads.make_optimizer(model, LEARNING_RATE)
    with gossamer.join(model, optimizer, out=None) as gossip:
        optimizer.step()
        gossip.save(directory)


def train(recipe: Recipe, corpus: workloads.Corpus) -> float:
    """Trains one peer and returns the validation loss of the final model."""
    faults = set()
    for number in HANG_SIGNAL, CORRUPT_SIGNAL:
        signal.signal(number, lambda number, _: faults.add(number))
    rank = int(os.environ["GOSSAMER_RANK"])
    disk = recipe.directory / f"disk-{rank}"

    def log(**values) -> None:
        with open(recipe.directory / "steps.jsonl", "a") as file:
            file.write(json.dumps({"rank": rank, "pid": os.getpid(), "time": time.time(), **values}) + "\n")

    exports = itertools.count()

    def fail_export(*_) -> None:
        if next(exports) == 1:  # the first one is the local model
            log(failed_export=True)
            signal.raise_signal(signal.SIGKILL)

    torch.manual_seed(rank)  # a restarted script draws the same batches, unless Gossamer prevents it
    model = workloads.SmallTransformer(corpus.vocab_size)
    optimizer = workloads.make_optimizer(model, LEARNING_RATE)
    scheduler = workloads.make_scheduler(optimizer, recipe.steps)
    with gossamer.join(
        model,
        optimizer,
        out=recipe.directory / "out",
        force=True,
        checkpoint={"every": f"{CHECKPOINT_EVERY_S} s"},
        **recipe.settings,
    ) as gossip:
        gossip.register_state(scheduler=scheduler)
        gossip.resume(disk)
        for step in gossip.steps(recipe.steps):
            ready = time.monotonic() + recipe.step_time
            batch = corpus.training[torch.randint(len(corpus.training), [workloads.BATCH_SIZE])]
            optimizer.zero_grad()
            loss = model(batch)
            loss.backward()
            gossip.log(loss)
            log(step=step, lr=optimizer.param_groups[0]["lr"], batch=digest(batch))
            time.sleep(max(0, ready - time.monotonic()))
            while HANG_SIGNAL in faults:
                time.sleep(1)
            if CORRUPT_SIGNAL in faults:
                faults.remove(CORRUPT_SIGNAL)
                model.head.weight.data[0, 0] = 1e6
            optimizer.step()
            scheduler.step()
            if gossip.step % AVERAGE_EVERY_STEPS == 0:
                with gossip.averaged_model():
                    log(averages=gossip.all_gather(digest(*model.parameters())))
        if recipe.fail_export and rank == 0:
            model.register_state_dict_pre_hook(fail_export)
    loss = corpus.validation_loss(model)
    log(loss=loss, model=digest(*model.parameters()))
    return loss
