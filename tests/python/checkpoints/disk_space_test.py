"""A job states the size of its checkpoints, and a new one is refused if not even one fits."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from helpers.training import long, rank
from launching import launch
from torch import nn

import gossamer

MODEL_BYTES = 1_000_000
# Multiples of the model that one peer saves: the weights, Adam's two moments, and the algorithm's state.
WITH_ADAM = 3
WITH_DEFAULT = 4.5
REFUSAL = "not even one checkpoint fits"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def disk():
    """Returns a function that mounts a file system with room for that many models."""
    mounted = []

    def mount(name, models):
        Path(name).mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={int(models * MODEL_BYTES)}", "tmpfs", name]
        if subprocess.run(command, capture_output=True).returncode != 0:
            pytest.skip("needs permission to mount a tmpfs (root)")
        mounted.append(Path(name).absolute())

    yield mount
    for path in mounted:
        subprocess.run(["umount", "--lazy", path], check=True)


def train(directory, steps=2, algorithm="d-psgd", **settings):
    """Returns the step that the job has reached, and its error."""
    torch.manual_seed(0)
    model = nn.Linear(500, MODEL_BYTES // 4 // 500, bias=False)
    optimizer = torch.optim.Adam(model.parameters())
    gossip = gossamer.join(model, optimizer, algorithm, out=None, **settings)
    reached = 0
    try:
        with gossip:
            gossip.resume(directory.format(rank=rank()))
            for step in gossip.steps(steps):
                optimizer.zero_grad()
                model(torch.randn(2, 500)).square().mean().backward()
                optimizer.step()
                reached = step + 1
    except gossamer.Error as error:
        return reached, str(error)
    return reached, ""


def saved_bytes(step_directory):
    return sum(path.stat().st_size for path in Path(step_directory).glob("*.safetensors"))


@pytest.mark.parametrize(
    ("peers", "settings"),
    [
        (2, {"algorithm": None, "exact_steps": 2}),
        pytest.param(4, {"algorithm": None, "exact_steps": 2, "node_group": 2}, marks=pytest.mark.long),
        pytest.param(2, {"algorithm": None, "membership": {"mode": "elastic"}}, marks=pytest.mark.long),
        *(
            pytest.param(3, {"algorithm": name}, marks=pytest.mark.long)
            for name in ("d-psgd", "ad-psgd", "choco-sgd", "diloco", "all-reduce")
        ),
    ],
)
def test_stated_size_is_that_of_the_files(peers, settings, capfd):
    def run():
        node = {"node_group": gossamer.node_group(settings["node_group"])} if "node_group" in settings else {}
        return train("saved", 8, **settings | node)

    assert {error for _, error in launch(run, peers)} == {""}
    [stated] = re.findall(r"a checkpoint takes about ([\d.]+) MB\n", "".join(capfd.readouterr()))
    actual = max(saved_bytes(step) for step in Path("saved").glob("[0-9]*")) / 1e6
    assert 0.95 * actual < float(stated) < 1.005 * actual  # it has three digits


@pytest.mark.parametrize("mode", ["fixed", *long("elastic")])
def test_peers_that_share_a_disk_are_refused_after_the_first_step(disk, mode):
    """Each peer's file would fit, and so would all weights without the optimizer's state."""
    disk("shared", 2 * WITH_ADAM - 0.5)
    for _ in range(2):  # nothing that the first attempt leaves behind lets the second one pass
        results = launch(train, 2, "shared/saved", 1000, membership={"mode": mode})
        assert all(step == 1 and REFUSAL in error and "6.00 MB" in error for step, error in results), results


def test_job_with_room_for_one_checkpoint_runs(disk):
    disk("shared", 2 * WITH_ADAM + 0.3)
    assert launch(train, 2, "shared/saved") == [(2, "")] * 2
    assert saved_bytes("shared/saved/2") > 2 * WITH_ADAM * MODEL_BYTES
    assert os.listdir("shared") == ["saved"] and not list(Path("shared/saved").glob(".gossamer-*"))


def test_each_disk_needs_room_only_for_its_own_peers(disk, capfd):
    for peer in range(2):
        disk(f"disk-{peer}", WITH_ADAM + 0.3)
    assert launch(train, 2, "disk-{rank}/saved") == [(2, "")] * 2
    assert "about 6.00 MB, of which 3.00 MB go to this disk" in "".join(capfd.readouterr())


def test_one_small_disk_ends_the_job(disk):
    disk("disk-1", WITH_ADAM - 0.5)
    (_, first), (step, second) = launch(train, 2, "disk-{rank}/saved", 1000)
    assert step == 1 and REFUSAL in second and "disk-1/saved" in second and first


def test_state_of_the_algorithm_counts_once_gossip_begins(disk):
    disk("shared", 2 * WITH_DEFAULT - 0.5)
    results = launch(train, 2, "shared/saved", 1000, None, exact_steps=3, overlap="delayed")
    assert all(step == 4 and REFUSAL in error for step, error in results), results


def test_job_without_checkpoints_needs_no_room(disk):
    disk("small", 0.5)
    assert launch(train, 1, "small/saved", checkpoint={"every": "never"}) == [(2, "")]


def test_resumed_job_continues_on_a_full_disk(disk):
    disk("shared", WITH_ADAM + 0.3)
    assert launch(train, 1, "shared/saved") == [(2, "")]
    [(step, error)] = launch(train, 1, "shared/saved", 5)
    assert step == 5 and REFUSAL not in error


QUOTA = """
#include <cerrno>
extern "C" int fallocate64(int, int, long, long size) { return size > 50000 ? (errno = EDQUOT, -1) : 0; }
extern "C" int fallocate(int, int, long, long size) { return fallocate64(0, 0, 0, size); }
"""
UNDER_QUOTA = """
import gossamer, numpy, sys
model = numpy.zeros(int(sys.argv[1]) // 4, "float32")
session = gossamer.Session(model, algorithm="d-psgd", out=None)
session.resume(sys.argv[1])
for _ in session.steps(2):
    session.exchange(model, 0.1)
session.finish(model)
"""


@pytest.mark.parametrize(("model_bytes", "fits"), [(40_000, True), (60_000, False)])
def test_quota_counts_although_the_disk_has_room(model_bytes, fits):
    subprocess.run("c++ -shared -fPIC -xc++ - -o quota.so".split(), input=QUOTA, text=True, check=True)
    environment = os.environ | {"LD_PRELOAD": str(Path("quota.so").absolute())}
    command = [sys.executable, "-c", UNDER_QUOTA, str(model_bytes)]
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (result.returncode == 0, "exceeds the disk quota" in result.stderr) == (fits, not fits), (
        result.stderr
    )


@pytest.mark.parametrize("models", [3.5, pytest.param(4.5, marks=pytest.mark.long)])
def test_weights_at_the_end_of_a_loop_leave_room_for_the_final_model(models, disk):
    """Two peers save one model each. Of their copies for a further loop, one or both fit as well."""

    def run():
        model = nn.Linear(500, MODEL_BYTES // 4 // 500, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, "all-reduce", out="small/out") as gossip:
            for _ in gossip.steps(2):
                model(torch.randn(2, 500)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()

    disk("small", models)
    launch(run, 2)
    assert Path("small/out/model.safetensors").stat().st_size > MODEL_BYTES
