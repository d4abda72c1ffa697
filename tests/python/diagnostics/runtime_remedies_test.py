"""Follows the advice of the runtime's warnings. Each run warns until it takes a remedy."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import numpy
import pytest
from helpers.logs import log_messages
from launching import launch

import gossamer

CASES = []
STRAGGLER = {"stragglers": [{"peer": 1, "factor": 3}]}


def warns(fragment, *remedies):
    """Registers a job. It takes None or a remedy, which is a part of the warning."""

    def register(job):
        CASES.append(pytest.param(job, fragment, remedies, id=job.__name__))
        return job

    return register


@contextlib.contextmanager
def peer(algorithm="d-psgd", **settings):
    """Yields a session, and a function that takes one step."""
    model = numpy.zeros(4, "float32")
    with gossamer.Session(model, algorithm, **settings) as session:
        yield session, lambda: session.exchange(model, 0.1)
        session.finish(model)


def train(*totals, network=None, directory=None, **settings):
    """Simulates one peer for each total."""

    def run():
        with peer(**settings) as (session, step):
            if directory:
                session.resume(directory)
            for _ in session.steps(totals[session.rank]):
                step()

    gossamer.simulate(run, len(totals), network=network)


@warns("part of the exact start", "train for more than 5 steps", "set exact_steps=0")
def only_exact_steps(remedy):
    total = 6 if remedy == "train for more than 5 steps" else 5
    exact_steps = 0 if remedy == "set exact_steps=0" else 5

    def run():
        with peer(topology="ring", exact_steps=exact_steps) as (session, step):
            for _ in session.steps(total):
                session.gradient(numpy.ones(4, "float32"), 0.1)
                step()

    gossamer.simulate(run, 2)


@warns("before its first exchange", "train for longer", "lower synchronization.local_steps")
def only_local_steps(remedy):
    total = 8 if remedy == "train for longer" else 4
    local_steps = 2 if remedy == "lower synchronization.local_steps" else 8
    train(total, total, topology="ring", synchronization={"local_steps": local_steps})


@warns("the graph has no edges", "remove it")
def codec_without_edges(remedy):
    train(2, 2, topology="empty", compression="auto" if remedy else "fp16")


@warns("trains on alone", "give all peers the same number of steps")
def unequal_steps(remedy):
    train(12, 12 if remedy else 4)


@warns("% of all steps", "use a synchronous algorithm")
def unequal_shares(remedy):
    train(30, 30, algorithm="d-psgd" if remedy else "ad-psgd", network=STRAGGLER)


@warns("loops have different lengths", "give all peers the same total")
def unequal_asynchronous_loops(remedy):
    train(20, 20 if remedy else 30, algorithm="ad-psgd")


@warns("has trained nothing", "raise the total")
def complete_run(remedy):
    for total in 3, 4 if remedy else 3:
        train(total, total, directory="checkpoints")


@warns("each on its own", "remove the directories after step 2")
def survivor_of_a_failure(remedy):
    def fail():
        with pytest.raises((NameError, gossamer.PeerLostError)), peer(out=None) as (session, step):
            session.resume("checkpoints")
            for number in session.steps(9):
                if number == 5 and session.rank == 1:
                    raise NameError("a bug")
                step()

    train(2, 2, directory="checkpoints")
    launch(fail, 2)
    for path in Path("checkpoints").glob("[0-9]*"):
        if remedy and int(path.name.split("-")[0]) > 2:
            shutil.rmtree(path)
    train(9, 9, directory="checkpoints")


ELASTIC = {"membership": {"mode": "elastic"}}


@warns("if they belong to different jobs", "its own name", "output directory")
def members_of_two_jobs(remedy):
    """Each job has started one peer at the same address. With a remedy, they do not train together."""

    def run():
        job = f"job-{os.environ['RANK']}"
        name = job if remedy == "its own name" else "job"
        out = job if remedy == "output directory" else None
        with peer(name=name, out=out, **ELASTIC) as (session, _):
            session.resume(f"{job}-checkpoints")

    with pytest.raises(gossamer.Error, match="the job's") if remedy else contextlib.nullcontext():
        launch(run, 2)


@warns("from an earlier run", "remove the other checkpoints")
def longer_earlier_run(remedy):
    """A job continues from step 2 while the disk with an elastic job's step 6 is missing."""

    def run(total, settings):
        with peer(out=None, checkpoint={"keep": 9}, **settings) as (session, step):
            session.resume("checkpoints")
            numbers = []
            for number in session.steps(total):
                numbers.append(number)
                step()
            return numbers[0]

    for total in 2, 6:
        launch(run, 2, total, ELASTIC)
    os.rename("checkpoints/6", "missing")
    launch(run, 2, 3, {})
    os.rename("missing", "checkpoints/6")
    for name in ("2", "3") if remedy else ():
        shutil.rmtree(f"checkpoints/{name}")
    assert launch(run, 2, 7, ELASTIC) == [6 if remedy else 3] * 2


@warns("to use each sample exactly once", "use fixed membership")
def member_that_left(remedy):
    """Peer 1 is asked to stop long before peer 0, and the job is then restarted."""
    settings = {"algorithm": "ad-psgd", **({} if remedy else ELASTIC)}

    def run():
        with contextlib.suppress(SystemExit), peer(**settings) as (session, step):
            session.resume("checkpoints")
            for number in session.steps(60):
                if number >= (30, 3)[session.rank]:
                    session.request_stop()
                step()

    gossamer.simulate(run, 2)
    train(60, 60, directory="checkpoints", **settings)


DIGITS = Path(__file__).resolve().parents[3] / "examples/digits/d-psgd.yaml"
SMALL_AND_SKEWED = (
    "topology.peers=4 transport.backend=tcp report.evaluate_every_epochs=0 trainer.steps=80 "
    "trainer.hidden=[8] trainer.schedule.kind=constant trainer.partition.scheme=by-label"
)
RATE = "trainer.optimizer.learning_rate"


def trainer_warns(name, fragment, settings, remedies, exit_code=0):
    """Registers a run of the built-in trainer. ``remedies`` has the settings that follow each remedy."""

    def job(remedy):
        words = f"{SMALL_AND_SKEWED} {settings} {remedies.get(remedy, '')}".split()
        run = subprocess.run(["gossamer", "run", DIGITS, *(f"--set={word}" for word in words)], check=False)
        assert run.returncode == (0 if remedy else exit_code)

    CASES.append(pytest.param(job, fragment, remedies, id=name))


trainer_warns(
    "drift_of_local_steps",
    "drifting apart",
    "synchronization.local_steps=20 trainer.steps=160",
    {"lower synchronization.local_steps": "synchronization.local_steps=2", "learning rate": f"{RATE}=0.002"},
)
trainer_warns(
    "drift_of_a_large_step_size",
    "keep growing",
    f"algorithm=choco-sgd compression=top-k mixing.step_size=1 {RATE}=0.002",
    {"set mixing.step_size to auto": "mixing.step_size=auto", "compress less": "compression.ratio=0.9"},
    exit_code=10,
)
trainer_warns("large_learning_rate", "training diverged", f"{RATE}=20", {RATE: f"{RATE}=0.1"})
trainer_warns(
    "large_outer_momentum",
    "training diverged",
    f"{RATE}=0.01 outer.lr=3 outer.momentum=0.99",
    {"outer.momentum": "outer.momentum=0.1"},
)
trainer_warns(
    "collectives_of_an_asynchronous_run",
    "at fixed steps",
    "algorithm=ad-psgd synchronization.mode=async synchronization.local_steps=2 trainer.adapt_every=10",
    {"trainer.adapt_every": "trainer.adapt_every=0"},
)


@pytest.mark.long_except("codec_without_edges")
@pytest.mark.parametrize(("job", "fragment", "remedies"), CASES)
def test_remedy_ends_the_warning(job, fragment, remedies, tmp_path_factory, monkeypatch, capfd):
    def messages(remedy):
        monkeypatch.chdir(tmp_path_factory.mktemp("job"))
        job(remedy)
        return log_messages("".join(capfd.readouterr()), fragment)

    [message, *_] = messages(None)
    for remedy in remedies:
        assert remedy in message
        assert not messages(remedy), remedy
