"""A job that is refused after it has resumed leaves the checkpoint from which it began."""

import itertools
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.resumable import job
from helpers.training import raises, scalar_model
from launching import launch

EVERY_STEP = {"every": "1 steps", "keep": 1}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(mistake: str = "", stop: int = 0, own_disks: bool = False, **settings: Any) -> tuple[int, float]:
    """Returns the first step and the weight. With a ``mistake``, that part starts over after a resume."""
    model, steps = scalar_model(), []
    average = torch.zeros(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with job(model, optimizer, algorithm="all-reduce", checkpoint=EVERY_STEP, **settings) as gossip:
        if own_disks:
            gossip.resume(f"disk-{gossip.rank}")
        for step, counter in zip(gossip.steps(24), itertools.count()):
            steps.append(step)
            optimizer.param_groups[0]["lr"] = 0.1 / 2 ** ((counter if mistake == "rate" else step) // 3)
            optimizer.zero_grad()
            model(torch.full((1,), 1.0 + (counter if mistake == "data" else step))).sum().backward()
            optimizer.step()
            if mistake == "average" and step > 6:
                average.lerp_(model.weight.detach(), 0.1)
            if gossip.step == stop:
                gossip.request_stop()
    return steps[0], model.weight.item()


def saved_steps() -> list[int]:
    return sorted(int(path.parent.name) for path in Path("out/checkpoints").glob("*/manifest.json"))


@pytest.mark.parametrize(
    ("mistake", "peers", "mode"),
    [("rate", 2, "fixed"), ("rate", 1, "elastic"), ("data", 1, "fixed"), ("average", 1, "fixed")],
)
def test_corrected_script_continues_from_the_same_checkpoint(mistake, peers, mode):
    settings = {"membership": {"mode": mode, **({"min_peers": 1} if mode == "elastic" else {})}}
    launch(train, peers, mistake, stop=10, **settings)
    for _ in range(2):
        with raises("the job has resumed"):
            launch(train, peers, mistake, **settings)
    first, weight = launch(train, peers, **settings)[0]
    assert first in (10, 11)
    assert weight == pytest.approx(launch(train, 1, out="whole")[0][1])


def test_refusal_on_one_disk_counts_for_all():
    launch(train, 2, stop=10, own_disks=True)
    with raises("the job has resumed"):
        launch(train, 2, "rate", own_disks=True)
    refusals = list(Path().glob("disk-*/.refused-*"))
    kept = shutil.copy(refusals[0], ".")
    for refusal in refusals:
        refusal.unlink()
    os.rename(kept, f"disk-1/{refusals[0].name}")
    assert launch(train, 2, own_disks=True)[0][0] in (10, 11)


def test_checkpoint_is_kept_only_until_the_checks_have_passed():
    launch(train, 1, stop=10)
    launch(train, 1, stop=12)
    assert saved_steps() == [10, 12]
    assert launch(train, 1, stop=22)[0][0] == 12  # a stop is no refusal
    assert saved_steps() == [22]
    launch(train, 1)
    assert saved_steps() == [24]
    assert not list(Path("out/checkpoints").glob(".probation-*"))
