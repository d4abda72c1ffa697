"""Whole jobs that earlier commits have stopped within an epoch, which saved_jobs_test.py resumes.

saved_jobs/ has their checkpoint directories, and what each job loaded and reached when that same commit
resumed it. To add a generation, after `tests/run`:

    PYTHONPATH=build/release/tests/python/site:tests build/python/bin/python \
        tests/python/checkpoints/saved_jobs.py NAME

Never change or remove a generation, or change what this script computes: they stand for the users' jobs. Like
saved_runs.py, it trains only with operations that every CPU rounds in the same way.
"""

import argparse
import contextlib
import json
import os
import shutil
import tempfile
from pathlib import Path

import torch
from launching import launch
from saved_runs import PortableAdam, checksum
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler

import gossamer

GENERATIONS = Path(__file__).with_suffix("")
SHAPE = 16, 16
BATCH_SIZE, STEPS_PER_EPOCH = 2, 12
STOP_STEP = 41  # in the fourth epoch, and 16 steps after the all-reduce warm-up
PEERS = {"eight-peers": 8, "two-loops": 2, "no-overlap": 6, "d-psgd": 9}
SETTINGS = {"no-overlap": {"overlap": "none"}, "d-psgd": {"algorithm": "d-psgd", "preset": "tuned"}}


class Job:
    """The default with Adam and clipping. `record` describes the first step of this process, and the end."""

    def __init__(self, stops, **settings):
        self.model = nn.ParameterDict({"weight": torch.zeros(SHAPE)})
        self.weight = self.model["weight"]
        self.optimizer = PortableAdam([self.weight], lr=2**-8)
        self.gossip = gossamer.join(self.model, self.optimizer, out="job", **settings)
        torch.manual_seed(self.gossip.rank)
        data = range(BATCH_SIZE * STEPS_PER_EPOCH * self.gossip.world_size)
        sampler = DistributedSampler(data, self.gossip.world_size, self.gossip.rank)
        self.loader = DataLoader(data, BATCH_SIZE, sampler=sampler)
        self.stops = stops
        self.record = {"samples": []}

    def step(self, batch, **further_state):
        if "loaded" not in self.record:
            moments = {name: checksum(value) for name, value in self.optimizer.state[self.weight].items()}
            self.record["loaded"] = {
                "step": self.gossip.step,
                "weight": checksum(self.weight),
                "generator": checksum(torch.get_rng_state()),
                "lr": self.optimizer.param_groups[0]["lr"],
                "optimizer": moments,
                **further_state,
            }
        self.record["samples"].append(batch.tolist())
        target = torch.rand(SHAPE) + (batch.sum() % 4) / 8
        gradient = ((self.weight.detach() - target) * 32).round() / 32
        self.optimizer.zero_grad()
        (self.weight * gradient).sum().backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 8)
        self.optimizer.step()
        if self.stops and self.gossip.step == STOP_STEP:
            self.gossip.barrier()
            self.gossip.request_stop()


def train_one_loop(job):
    for _, batches in job.gossip.epochs(job.loader, 5):
        for batch in batches:
            job.step(batch)


def train_two_loops(job):
    scheduler = torch.optim.lr_scheduler.StepLR(job.optimizer, 16, gamma=0.5)
    ema = AveragedModel(job.model, multi_avg_fn=get_ema_multi_avg_fn(0.875))
    job.gossip.register_state(scheduler=scheduler, ema=ema)
    average = ema.module["weight"]

    def loop(epochs):
        for _, batches in job.gossip.epochs(job.loader, epochs):
            for batch in batches:
                counts = {"scheduled": scheduler.last_epoch, "averaged": ema.n_averaged.item()}
                job.step(batch, ema=checksum(average), **counts)
                scheduler.step()
                ema.update_parameters(job.model)

    loop(3)
    job.record["between loops"] = checksum(job.weight)
    loop(5)
    job.record["ema"] = average[::4, 0].tolist()


def train(case, stops):
    """Runs in the working directory, where it stops in the fourth epoch, or continues to the end."""
    job = Job(stops, **SETTINGS.get(case, {}))
    with contextlib.suppress(SystemExit), job.gossip:
        (train_two_loops if case == "two-loops" else train_one_loop)(job)
        job.record["local"] = job.weight[::4, 0].tolist()
    job.record["final"] = job.weight[::4, 0].tolist()
    return job.record


def resume(saved):
    """Continues a copy of a saved job in the working directory."""
    shutil.copytree(saved / "checkpoints", "job/checkpoints")
    return launch(train, PEERS[saved.name], saved.name, stops=False)


def main():
    parser = argparse.ArgumentParser(description="Adds a generation of jobs to saved_jobs/.")
    parser.add_argument("name", help="of the generation, such as a release or a commit")
    generation = GENERATIONS.resolve() / parser.parse_args().name
    if generation.exists():
        parser.error(f"{generation} exists, and must stay as it is; choose another name")

    for case, peers in PEERS.items():
        with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second:
            os.chdir(first)
            launch(train, peers, case, stops=True)
            shutil.copytree("job/checkpoints", generation / case / "checkpoints")
            os.chdir(second)
            records = resume(generation / case)
        lines = ",\n".join(json.dumps(record) for record in records)
        (generation / case / "expected.json").write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main()
