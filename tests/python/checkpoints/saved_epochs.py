"""Jobs that earlier commits have stopped within an epoch, which saved_epochs_test.py resumes.

saved_epochs/ has their checkpoints, and the samples that each job read when that same commit resumed it. Add
a generation whenever the saved position changes. After `tests/run`:

    PYTHONPATH=build/release/tests/python/site:tests build/python/bin/python \
        tests/python/checkpoints/saved_epochs.py NAME

Never change or remove a generation, or change what this script reads: they stand for the users' jobs.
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
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import gossamer

GENERATIONS = Path(__file__).with_suffix("")
PEERS, EPOCHS = 2, 3
DATA = range(96)
BATCH_SIZE, BATCHES_PER_STEP = 2, 2  # 12 steps per epoch
STOP_STEP = 15

SETTINGS = {
    "dealt": {},
    "dealt-by-batch-sampler": {},
    "own-pace": {},
    "balanced": {"balance": [3, 1]},
    "balanced-own-pace": {"balance": [3, 1]},
    "balanced-accelerate": {"balance": [3, 1]},
    "asynchronous": {"algorithm": "ad-psgd"},
    "elastic": {"membership": {"mode": "elastic"}},
}


def create_loader(case, rank):
    if case.endswith("own-pace"):
        generator = torch.Generator().manual_seed(torch.initial_seed() + rank)
        return DataLoader(DATA[rank::PEERS], BATCH_SIZE, shuffle=True, generator=generator)
    # Which samples of a shuffled shard an asynchronous peer takes depends on its speed.
    sampler = DistributedSampler(DATA, PEERS, rank, shuffle=case != "asynchronous")
    if case == "dealt-by-batch-sampler":
        return DataLoader(DATA, batch_sampler=BatchSampler(sampler, BATCH_SIZE, drop_last=False))
    return DataLoader(DATA, BATCH_SIZE, sampler=sampler)


def join(case, model, optimizer):
    """Returns the handle and the loader."""
    settings = {"out": None, "exact_steps": 0, **SETTINGS[case]}
    if case != "balanced-accelerate":
        gossip = gossamer.join(model, optimizer, **settings)
        return gossip, create_loader(case, gossip.rank)

    from gossamer.integrations.accelerate import GossipAccelerator

    accelerator = GossipAccelerator(cpu=True, gradient_accumulation_steps=BATCHES_PER_STEP, gossip=settings)
    _, loader = accelerator.prepare(model, DataLoader(DATA, BATCH_SIZE, shuffle=True))
    accelerator.gossip.attach(optimizer)
    return accelerator.gossip, loader


def train(case, directory, resumes):
    """Stops in the second epoch, or resumes from there. Returns the epoch and the samples of each step."""
    torch.manual_seed(int(resumes))  # a job without a fixed seed gets another one whenever it starts
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    gossip, loader = join(case, model, optimizer)
    read = []
    with contextlib.suppress(SystemExit), gossip:
        gossip.resume(directory, read_only=resumes)
        for epoch, steps in gossip.epochs(loader, EPOCHS, batches_per_step=BATCHES_PER_STEP):
            for batches in steps:
                optimizer.zero_grad()
                for batch in batches:
                    model(batch[:, None] / len(DATA)).mean().backward()
                optimizer.step()
                read.append([epoch, torch.cat(batches).tolist()])
                if gossip.step == STOP_STEP and not resumes:
                    gossip.barrier()
                    gossip.request_stop()
    return read


def main():
    parser = argparse.ArgumentParser(description="Adds a generation of checkpoints to saved_epochs/.")
    parser.add_argument("name", help="of the generation, such as a release or a commit")
    generation = GENERATIONS.resolve() / parser.parse_args().name
    if generation.exists():
        parser.error(f"{generation} exists, and must stay as it is; choose another name")

    for case in SETTINGS:
        with tempfile.TemporaryDirectory() as directory:
            os.chdir(directory)
            launch(train, PEERS, case, "checkpoints", resumes=False)
            (step,) = (path for path in Path("checkpoints").iterdir() if path.name.isdigit())
            shutil.copytree(step, generation / case)
            read = launch(train, PEERS, case, generation / case, resumes=True)
        lines = ",\n".join(json.dumps(of_peer) for of_peer in read)
        (generation / case / "expected.json").write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main()
