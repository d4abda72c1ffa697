"""The training script of the chaos test. Each process logs one JSON line per step."""

import dataclasses
import hashlib
import itertools
import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
import workloads
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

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
    node_size: int = 1  # processes per peer, over which FSDP2 shards the model
    batch_size: int = workloads.BATCH_SIZE  # per process
    seed: int = 0  # selects the batches, but not the initial weights
    fail_export: bool = False  # kills rank 0 when it is about to write the final model


def digest(*tensors: torch.Tensor) -> str:
    return hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]


def own_part(parameter: torch.Tensor) -> torch.Tensor:
    return parameter.data.to_local() if isinstance(parameter, DTensor) else parameter.data


def whole(parameter: torch.Tensor) -> torch.Tensor:
    return parameter.data.full_tensor() if isinstance(parameter, DTensor) else parameter.data


def make_model(corpus: workloads.Corpus, node_size: int) -> tuple[torch.nn.Module, dist.ProcessGroup | None]:
    """Returns the model, and the argument ``node_group`` of ``join()``."""
    model = workloads.SmallTransformer(corpus.vocab_size)
    if node_size == 1:
        return model, None
    node = gossamer.node_group(node_size)
    fully_shard(model, mesh=dist.DeviceMesh.from_group(node, "cpu"))
    return model, node


def save_foreign_run(corpus: workloads.Corpus, directory: Path, node_size: int = 1) -> None:
    """Saves a checkpoint of another run."""
    model, node = make_model(corpus, node_size)
    optimizer = workloads.make_optimizer(model, LEARNING_RATE)
    with gossamer.join(model, optimizer, node_group=node, out=None) as gossip:
        optimizer.step()
        gossip.save(directory)


def train(recipe: Recipe, corpus: workloads.Corpus) -> float:
    """Runs one process of a peer, and returns the validation loss of the final model."""
    faults = set()
    for number in HANG_SIGNAL, CORRUPT_SIGNAL:
        signal.signal(number, lambda number, _: faults.add(number))
    rank = int(os.environ["GOSSAMER_RANK"])
    local_rank = int(os.environ["LOCAL_RANK"]) if recipe.node_size > 1 else 0
    identity = {"rank": rank, "local_rank": local_rank, "pid": os.getpid()}
    disk = recipe.directory / f"disk-{rank}"

    def log(**values) -> None:
        with open(recipe.directory / "steps.jsonl", "a") as file:
            file.write(json.dumps({**identity, "time": time.time(), **values}) + "\n")

    exports = itertools.count()

    def fail_export(*_) -> None:
        if next(exports) == 1:  # the first one is the local model
            log(failed_export=True)
            signal.raise_signal(signal.SIGKILL)

    torch.manual_seed(rank)
    model, node = make_model(corpus, recipe.node_size)
    # A restarted script draws the same batches, unless Gossamer prevents it.
    torch.manual_seed(1000 * recipe.seed + rank * recipe.node_size + local_rank)
    optimizer = workloads.make_optimizer(model, LEARNING_RATE)
    scheduler = workloads.make_scheduler(optimizer, recipe.steps)
    with gossamer.join(
        model,
        optimizer,
        node_group=node,
        out=recipe.directory / "out",
        force=True,
        checkpoint={"every": f"{CHECKPOINT_EVERY_S} s"},
        **recipe.settings,
    ) as gossip:
        gossip.register_state(scheduler=scheduler)
        gossip.resume(disk)
        for step in gossip.steps(recipe.steps):
            ready = time.monotonic() + recipe.step_time
            batch = corpus.training[torch.randint(len(corpus.training), [recipe.batch_size])]
            optimizer.zero_grad()
            loss = model(batch)
            loss.backward()
            gossip.log(loss)
            if not gossip.in_dry_run:
                log(step=step, lr=optimizer.param_groups[0]["lr"], batch=digest(batch))
            time.sleep(max(0, ready - time.monotonic()))
            while HANG_SIGNAL in faults:
                time.sleep(1)
            if CORRUPT_SIGNAL in faults:
                faults.remove(CORRUPT_SIGNAL)
                own_part(model.head.weight)[0, 0] = 1e6
            optimizer.step()
            scheduler.step()
            if gossip.step % AVERAGE_EVERY_STEPS == 0:
                with gossip.averaged_model():
                    shards = gossip.all_gather((local_rank, digest(*map(own_part, model.parameters()))))
                    log(averages=[shard for holder, shard in shards if holder == local_rank])
        if recipe.fail_export and gossip.rank == 0:
            model.register_state_dict_pre_hook(fail_export)
    final_model = digest(*map(whole, model.parameters()))
    loss = corpus.validation_loss(model)
    log(loss=loss, model=final_model)
    return loss
