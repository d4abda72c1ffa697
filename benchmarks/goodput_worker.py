"""One process of goodput.py. It trains until it is killed, and its node logs one JSON line per step."""

import contextlib
import datetime
import itertools
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYERS = 8
EXACT_STEPS = 2
# A survivor whose all-reduce does not notice the kill waits this long, and by default for 60 s.
GLOO_TIMEOUT = datetime.timedelta(seconds=10)


def sleep_until(deadline: float) -> None:
    time.sleep(max(0, deadline - time.monotonic()))


class Training:
    """The sharded model and its optimizer."""

    def __init__(self, job: dict[str, Any]) -> None:
        self.job = job
        if job["system"] == "hsdp":
            shape = job["nodes"], job["processes"]
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
        else:
            mesh = init_device_mesh("cpu", (job["processes"],))
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(job["width"], job["width"]) for _ in range(LAYERS)))
        for module in *self.model, self.model:
            fully_shard(module, mesh=mesh, reshard_after_forward=False)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-5, fused=True)
        torch.seed()

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Runs the forward and backward pass and then the block, and pads them to the time on a GPU."""
        ready = time.monotonic() + self.job["step_time"]
        inputs = torch.randn(1, self.job["width"])
        self.optimizer.zero_grad()
        (self.model(inputs) - inputs).square().mean().backward()
        yield
        sleep_until(ready)

    def backward(self) -> None:
        with self.computing():
            pass

    def log(self, step: int, ended: float | None = None) -> None:
        if os.environ["LOCAL_RANK"] == "0":
            with open("steps.jsonl", "a") as file:
                file.write(json.dumps([ended or time.time(), self.job["node"], step]) + "\n")

    def sample_weights(self) -> torch.Tensor:
        return self.optimizer.param_groups[0]["params"][-1].detach().to_local().clone()

    def shards(self) -> list[torch.Tensor]:
        """Returns this process's part of the weights and of the optimizer's state, which it may create."""
        tensors = []
        # During a pass, when torchft may call this, the model has its unsharded parameters instead.
        for parameter in self.optimizer.param_groups[0]["params"]:
            state = self.optimizer.state[parameter]
            if not state:
                zeros = torch.zeros_like(parameter)
                state.update(step=torch.zeros(()), exp_avg=zeros, exp_avg_sq=zeros.clone())
            sharded = parameter.detach(), state["exp_avg"], state["exp_avg_sq"]
            tensors += [state["step"], *(tensor.to_local() for tensor in sharded)]
        return tensors

    @torch.no_grad()
    def load_shards(self, tensors: list[torch.Tensor]) -> None:
        for own, saved in zip(self.shards(), tensors, strict=True):
            own.copy_(saved)


class DryRun(NamedTuple):
    step: int
    ended: float
    weights: torch.Tensor  # a sample, after the update


def train_gossamer(training: Training, job: dict[str, Any]) -> None:
    import gossamer

    os.environ.update(
        GOSSAMER_RANK=str(job["node"]),
        GOSSAMER_PEERS=str(job["nodes"]),
        GOSSAMER_RENDEZVOUS=job["rendezvous"],
    )
    settings = {"membership": {"mode": "elastic"}, "exact_steps": EXACT_STEPS, "out": "out"}
    with gossamer.join(training.model, training.optimizer, node_group=dist.group.WORLD, **settings) as gossip:
        gossip.resume("checkpoints")
        dry_run = None
        for step in gossip.steps(sys.maxsize):
            # A dry run counts only if no download has replaced its update.
            if dry_run and dry_run.weights.equal(training.sample_weights()):
                training.log(dry_run.step, dry_run.ended)
            dry_run = None
            training.backward()
            training.optimizer.step()
            if gossip.in_dry_run:
                dry_run = DryRun(step, time.time(), training.sample_weights())
            else:
                training.log(step)


def train_torchft(training: Training, job: dict[str, Any]) -> None:
    from torchft import Manager, ProcessGroupGloo

    training.shards()  # creates the optimizer's state before another thread can ask for it
    manager = Manager(
        ProcessGroupGloo(timeout=GLOO_TIMEOUT),
        load_state_dict=training.load_shards,
        state_dict=training.shards,
        min_replica_size=1,
        lighthouse_addr=job["lighthouse"],
        replica_id=str(job["node"]),
        hostname="127.0.0.1",
        init_sync=False,
    )

    def reduce(module: nn.Module) -> list[Any]:
        return [manager.allreduce(parameter.grad.to_local()) for parameter in module.parameters()]

    def backward() -> None:
        # As with FSDP2's all-reduce hook, all layers but the first overlap with the backward pass.
        with training.computing():
            works = reduce(nn.ModuleList(list(training.model)[1:]))
        for work in works + reduce(training.model[0]):
            work.wait()

    while True:
        manager.start_quorum()
        backward()
        contributes = manager.is_participating()  # a node that heals sends zeros
        if manager.should_commit():
            training.optimizer.step()
            if contributes:
                training.log(manager.current_step() - 1)


def train_hsdp(training: Training, job: dict[str, Any]) -> None:
    """Node 0 saves, and a checkpoint counts once all of its shards are complete."""
    latest, first = Path("latest"), 0
    local_rank = os.environ["LOCAL_RANK"]
    if latest.exists():
        first = int(latest.read_text())
        training.load_shards(torch.load(f"{first}-{local_rank}.pt"))
    for step in itertools.count(first):
        training.backward()
        training.optimizer.step()
        training.log(step)
        if (step + 1) % job["checkpoint_steps"] != 0:
            continue
        if job["node"] == 0:
            torch.save(training.shards(), f"{step + 1}-{local_rank}.pt")
        dist.barrier()
        if dist.get_rank() == 0:
            Path("next").write_text(str(step + 1))
            Path("next").replace(latest)
            for path in Path().glob(f"{step + 1 - job['checkpoint_steps']}-*.pt"):
                path.unlink()


def main(job: dict[str, Any]) -> None:
    """Joins ``job["delay"]`` seconds after the call, which stands for starting Python and loading a model."""
    started = time.monotonic()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    training = Training(job)
    sleep_until(started + job["delay"])
    train = {"gossamer": train_gossamer, "torchft": train_torchft, "hsdp": train_hsdp}[job["system"]]
    train(training, job)
